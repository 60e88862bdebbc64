"""Finds the members through whose port another site can reach this machine, and chooses the address to send."""

from collections.abc import Mapping, Sequence
from contextlib import suppress

from p2pfl.errors import UsageError
from p2pfl.network.addresses.host_port import parse_host, split_address, validate_seed_addresses
from p2pfl.network.addresses.source_binding import is_lan_host, is_local_address, is_on_local_subnet
from p2pfl.storage.keys.identities import running_peers
from p2pfl.storage.keys.known_peers import load_join_addresses, load_known_peers
from p2pfl.trust.network_key import GRID_PURPOSE, companion_network_name

_MAX_CANDIDATES = 12


def local_members(network: str) -> list[str]:
    """Return an address of each member that is running on this machine."""
    return [peer.addresses[0].replace("0.0.0.0:", "127.0.0.1:") for peer in running_peers(network) if peer.addresses]


def remote_members(network: str) -> list[str]:
    """Return the addresses that this machine was given for a network, and those of known members with a public one."""
    known = (*load_known_peers(network), *load_known_peers(companion_network_name(network, GRID_PURPOSE)))
    addresses = [address for peer in running_peers(network) for address in peer.addresses[1:]]
    addresses += [*load_join_addresses(network), *(address for peer in known for address in peer.given)]
    for peer in known:
        if peer.addresses and is_public(peer.addresses[0]) and not _is_nearby(peer.addresses[0]):
            addresses += [peer.addresses[0], *filter(_is_nearby, peer.addresses[1:2])]
    return list(dict.fromkeys(addresses))[:_MAX_CANDIDATES]


def choose_address(reached: Mapping[str, Sequence[str]]) -> str:
    """Return the address that another site can most probably dial, or "", given the result of `accept_guests`."""
    choices = []
    for dialed, reported in reached.items():
        # Most home networks have public IPv6 addresses behind a firewall, so only a preferred one counts.
        usable = (dialed, *reported[:1], *(address for address in reported if not address.startswith("[")))
        choices.append(next(filter(is_public, usable), "" if _is_nearby(dialed) else dialed))

    def rank(address: str) -> tuple[bool, bool, int]:
        host, port = split_address(address)
        return is_lan_host(host), is_local_address(host), port  # this machine's own port may be behind a firewall

    return min(filter(None, choices), key=rank, default="")


def is_public(address: str) -> bool:
    """Return whether a host:port address has a host name or a public IP address."""
    with suppress(UsageError):
        validate_seed_addresses((address,))  # the address may come from another peer
        return not is_lan_host(parse_host(address))
    return False


def _is_nearby(address: str) -> bool:
    return parse_host(address) == "localhost" or is_on_local_subnet(parse_host(address))
