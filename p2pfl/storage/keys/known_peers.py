"""Stores the addresses and privacy ledger states of peers from earlier runs."""

from collections.abc import Iterable, Mapping

import msgspec

from p2pfl.errors import UsageError
from p2pfl.limits import MAX_MEMBERS
from p2pfl.protocol.messages import SignedLedgerHead
from p2pfl.storage.files.home import create_and_lock_folder, network_folder
from p2pfl.storage.files.json_file import JsonFile
from p2pfl.storage.keys.network_keys import networks
from p2pfl.trust.network_key import GRID_PURPOSE, companion_network_name
from p2pfl.types import PeerId

_MAX_USER_ADDRESSES = 4  # user-provided addresses stored per peer, most recent first

_LIST_HINT = "Run p2pfl peers to list names and IDs, or pass the peer's full ID."


class KnownPeer(msgspec.Struct, frozen=True):
    """The ID, name and addresses of a peer from an earlier run."""

    peer: PeerId
    name: str = ""
    addresses: tuple[str, ...] = ()
    given: tuple[str, ...] = ()  # user-provided addresses, which may also work from other locations


def store_known_peers(network: str, peers: Iterable[KnownPeer]) -> None:
    """Store the peers of a run, so that later runs can find them again. Raises UsageError on failure."""
    by_id = {entry.peer: entry for entry in peers}
    with create_and_lock_folder(network_folder(network)):
        for entry in load_known_peers(network):
            known = by_id.setdefault(entry.peer, entry)
            user_addresses = tuple(dict.fromkeys((*known.given, *entry.given)))[:_MAX_USER_ADDRESSES]
            by_id[entry.peer] = msgspec.structs.replace(known, given=user_addresses)
        _peers_file(network).write(tuple(by_id.values())[:MAX_MEMBERS])  # those of the last run come first


def load_known_peers(network: str) -> tuple[KnownPeer, ...]:
    """Load the peers known from earlier runs in a network, starting with those of the most recent run.

    The file is optional, so a missing or damaged file gives an empty result.
    """
    try:
        return _peers_file(network).read() or ()
    except UsageError:
        return ()


def known_peer_names(network: str | None = None) -> dict[PeerId, str]:
    """Return the names of all peers known from earlier runs, keyed by ID, for one network or for all networks.

    Raises:
        UsageError: A network's key file cannot be read.
    """
    network_names = [network] if network is not None else [ring.name for ring in networks()]
    all_networks = (
        network_name for name in network_names for network_name in (companion_network_name(name, GRID_PURPOSE), name)
    )
    return {entry.peer: entry.name for network_name in all_networks for entry in load_known_peers(network_name)}


def resolve_peer_id(text: str, network: str | None, hint: str = _LIST_HINT) -> PeerId:
    """Resolve a peer name or ID prefix to the full ID of a known peer. A full ID is accepted even if it is unknown.

    Raises:
        UsageError: Several peers match, or none does. In that case, the message ends with `hint`.
    """
    known_peers = known_peer_names(network)
    matches = [peer for peer, name in known_peers.items() if name == text or (len(text) >= 4 and peer.startswith(text))]
    if len(matches) == 1:
        return matches[0]
    if len(text) == 52 and text.isalnum():
        return text
    if matches:
        raise UsageError(
            f"{text!r} matches several peers: {', '.join(peer[:16] for peer in matches)}. Use a longer prefix of the "
            "ID."
        )
    raise UsageError(f"this machine does not know a peer {text!r}. {hint}")


def store_join_address(network: str, address: str) -> None:
    """Store the address through which this machine joined a network, for all later commands. Raises UsageError."""
    addresses = tuple(dict.fromkeys((address, *load_join_addresses(network))))
    _join_addresses_file(network).write(addresses[:_MAX_USER_ADDRESSES])


def load_join_addresses(network: str) -> tuple[str, ...]:
    """Load the addresses through which this machine joined a network, or none if the file is missing or damaged."""
    try:
        return _join_addresses_file(network).read() or ()
    except UsageError:
        return ()


def store_ledger_states(network: str, states: Mapping[PeerId, SignedLedgerHead]) -> None:
    """Store the signed states of other peers' privacy ledgers, so that later runs can detect a modified ledger.

    Raises:
        UsageError: The file cannot be read or written.
    """
    file = _ledgers_file(network)
    with file.locked() as stored:
        previous = stored or {}
        # Another run on this machine may have stored a more recent state.
        latest = {
            peer: state for peer, state in states.items() if peer not in previous or state.count >= previous[peer].count
        }
        file.write({**previous, **latest})


def load_ledger_states(network: str) -> dict[PeerId, SignedLedgerHead]:
    """Load the latest signed state of each peer's privacy ledger seen in earlier runs. Raises UsageError."""
    return _ledgers_file(network).read() or {}


def _peers_file(network: str) -> JsonFile[tuple[KnownPeer, ...]]:
    path = network_folder(network) / "peers.json"
    return JsonFile(path, tuple[KnownPeer, ...], error_path=path)


def _join_addresses_file(network: str) -> JsonFile[tuple[str, ...]]:
    return JsonFile(network_folder(network) / "addresses.json", tuple[str, ...])


def _ledgers_file(network: str) -> JsonFile[dict[PeerId, SignedLedgerHead]]:
    path = network_folder(network) / "ledgers.json"
    return JsonFile(path, dict[PeerId, SignedLedgerHead], error_path=path)
