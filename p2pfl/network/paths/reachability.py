"""Finds out by trying whether the dialer of a link can itself be dialed."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from p2pfl.network.addresses.host_port import join_address
from p2pfl.network.addresses.sockets import proxy_in_use
from p2pfl.network.limits import TransportLimits
from p2pfl.network.paths.signal_link import SignalLink
from p2pfl.network.paths.signals import Greeting, Probed
from p2pfl.network.paths.tickets import open_with_ticket


@dataclass(frozen=True)
class Reachability:
    """What the connected members report about this peer. If any are at other sites, only those count.

    Attributes:
        observed_hosts: The source addresses that they see when this peer dials them.
        addresses: The addresses at which they have reached this peer.
        is_dialable: Whether one of them has reached this peer, or None if none has tried yet.
        proxy: The proxy through which this peer dials them, or "".
    """

    observed_hosts: tuple[str, ...] = ()
    addresses: tuple[str, ...] = ()
    is_dialable: bool | None = None
    proxy: str = ""


def summarize_reachability(links: Sequence[SignalLink]) -> Reachability:
    """Combine the reports that arrived on the direct links to other members."""
    direct = [link for link in links if not link.is_forwarded]
    direct = [link for link in direct if not link.is_on_lan] or direct
    hosts: list[str | None] = []
    reached: list[str | None] = []
    attempts = []  # for each member that has tried to reach this peer, whether it has succeeded
    proxy = ""
    for link in direct:
        is_incoming = not link.address
        if link.greeting is not None and is_incoming:
            reached.append(link.greeting.observed)
        elif link.greeting is not None:
            hosts.append(link.greeting.observed)
            reached.append(link.probed_address)
        if link.probed_address is not None:
            attempts.append(is_incoming or bool(link.probed_address))
        if link.address and not proxy:
            proxy = str(proxy_in_use(link.address) or "")
    return Reachability(
        observed_hosts=tuple(dict.fromkeys(filter(None, hosts))),
        addresses=tuple(dict.fromkeys(filter(None, reached))),
        is_dialable=any(attempts) if attempts else None,
        proxy=proxy,
    )


async def probe_dialer(link: SignalLink, greeting: Greeting, ticket: str, limits: TransportLimits) -> None:
    """Try to dial the peer that opened a link, record the result in the link, and report it to that peer.

    The address is the one that the peer announces, or else its listening port at the source address of the link.
    """
    address = greeting.announced or (join_address(link.websocket.remote, greeting.port) if greeting.port else "")
    reached = ""
    with (
        suppress(OSError, ValueError),  # OSError includes TimeoutError
        await open_with_ticket(address, ticket, link.interface, is_user_address=False, connect_s=limits.connect_s),
    ):
        reached = address
    link.probed_address = reached
    await link.send(Probed(reached))
