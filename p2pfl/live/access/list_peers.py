"""Finds peers by mDNS or by address, and queries their status.

Peers of an encrypted network only answer clients that have the network key. Other clients can count these peers but
cannot see their names.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import takewhile
from typing import TYPE_CHECKING

from p2pfl.errors import Unreachable
from p2pfl.live.access.reported_status import ReportedLink, parse_status
from p2pfl.printable import format_path
from p2pfl.types import PeerId

if TYPE_CHECKING:
    from p2pfl.network.discovery.candidates import PeerCandidate
    from p2pfl.network.http.tls import TlsCredentials
    from p2pfl.protocol.messages import AdmissionRecord
    from p2pfl.trust.network_key import KeyRing

NO_ANSWER = "no answer"
NOT_A_PEER = "not a p2pfl peer"

_MAX_CONCURRENT_QUERIES = 32  # maximum number of concurrent status queries
_ADDRESS_TIMEOUT_S = 1.5  # timeout for one address
_PEER_TIMEOUT_S = 4.0  # time after which no further address of a peer is tried
_ALIAS_LENGTH = 26  # length of the alias that replaces a peer id in an encrypted network


@dataclass(frozen=True)
class ListedPeer:
    """A row of the peer list: a peer that answered or has a link to one, or an address or peer that did not answer."""

    name: str
    id: str
    addresses: tuple[str, ...]
    network: str
    model: str
    round: int | None
    state: str
    answered: bool
    encrypted: bool | None = None  # None if unknown
    attacks: str = ""  # the attack that the peer's user enabled, if any
    isolated: bool = False  # whether the peer has trained for several rounds without averaging
    version: str = ""  # p2pfl version, if reported
    links: tuple[ReportedLink, ...] = ()
    linked_to: str = ""  # for a peer that did not answer, the name of a peer that has a link to it

    @property
    def link_summary(self) -> str:
        return describe_links(self.links)


def describe_links(links: Iterable[ReportedLink]) -> str:
    """Group the names of linked peers by path, as in "ann (direct, 10.0.0.2:7470); ben, cat (forwarded by hub)"."""
    names_by_path: dict[str, list[str]] = {}
    for link in links:
        names_by_path.setdefault(format_path(link.kind, link.forwarder, link.address), []).append(link.name)
    return "; ".join(f"{', '.join(names)} ({path})" for path, names in names_by_path.items())


def admissions_by_peer(rows: Iterable[ListedPeer]) -> "Mapping[PeerId, Sequence[AdmissionRecord]]":
    """Return the admission records of the listed peers by peer id, which show who admitted each peer.

    Only peers that answered over an encrypted connection and that have a record are included.
    """
    from p2pfl.storage.keys.admissions import group_by_admitted_peer, load_admissions

    authenticated = {row.id: row.network for row in rows if row.answered and row.encrypted}
    admissions = {network: group_by_admitted_peer(load_admissions(network)) for network in set(authenticated.values())}
    return {peer: admissions[network][peer] for peer, network in authenticated.items() if peer in admissions[network]}


def merge_duplicates(rows: Sequence[ListedPeer]) -> list[ListedPeer]:
    """Merge duplicate rows of the same peer, and sort peers that did not answer last."""
    answered: dict[str, ListedPeer] = {}
    for row in rows:
        if row.answered:
            existing = answered.get(row.id, row)
            answered[row.id] = replace(existing, addresses=tuple(dict.fromkeys((*existing.addresses, *row.addresses))))
    reached = {address for row in answered.values() for address in row.addresses}
    unanswered = {
        (row.id, row.addresses): row
        for row in rows
        if not row.answered and row.id not in answered and (row.linked_to or not reached.issuperset(row.addresses))
    }
    return sorted((*answered.values(), *unanswered.values()), key=lambda row: (not row.answered, row.network, row.name))


def add_linked_peers(rows: Sequence[ListedPeer], networks: "Sequence[KnownNetwork]") -> list[ListedPeer]:
    """Add a row for each peer that did not answer but has a link to one that did, such as a peer behind NAT."""
    linked = {
        link.id: ListedPeer(
            link.name, link.id, (), row.network, "", None, f"linked to {row.name}", False, linked_to=row.name
        )
        for row in rows
        for link in row.links
    }
    labels = {*linked, *(key.alias(peer) for access in networks for key in access.ring.keys for peer in linked)}
    return [*(row for row in rows if row.answered or row.id not in labels), *linked.values()]


@dataclass(frozen=True)
class PeerScan:
    """The result of scanning the local network for peers."""

    peers: list[ListedPeer]
    other_networks: list[str]  # names of the unencrypted networks that were seen but not requested
    unknown_peer_count: int  # number of peers in networks for which this machine has no key


@dataclass(frozen=True)
class KnownNetwork:
    """A network whose key is stored on this machine, with credentials for querying its peers."""

    name: str
    ring: "KeyRing"
    credentials: "TlsCredentials"


@dataclass(frozen=True)
class _QueryContext:
    """The network interface for status queries (None for any), and a limit on concurrent queries."""

    interface: str | None
    slots: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(_MAX_CONCURRENT_QUERIES))


def known_networks(network: str | None) -> list[KnownNetwork]:
    """Return credentials with a temporary identity for a stored network, or for all if `network` is None."""
    import secrets

    from p2pfl.storage.keys.network_keys import networks
    from p2pfl.trust.identity import SECRET_BYTES, Identity

    rings = [ring for ring in networks() if network in (None, ring.name)]
    if not rings:
        return []
    from p2pfl.network.http.tls import TlsCredentials

    identity = Identity(secrets.token_bytes(SECRET_BYTES))
    named_rings = [(ring.name, variant) for ring in rings for variant in (ring, ring.beside("grid"))]
    return [KnownNetwork(name, ring, TlsCredentials(identity, ring)) for name, ring in named_rings]


async def scan_network(
    seconds: float,
    interface: str | None,
    networks: Sequence[KnownNetwork],
    network: str | None,
    addresses: Sequence[str],
    warn: Callable[[str], None],
) -> PeerScan:
    """Scan the local network for peer announcements, and query the status of every accessible peer.

    Args:
        seconds: How long to listen for announcements. With 0, only `addresses` are queried.
        interface: The name or address of the network interface to use, or None for all interfaces.
        networks: The networks for which this machine has a key, with their credentials.
        network: The only network to list, or None for all networks.
        addresses: Additional peer addresses to query.
        warn: Callback that receives a one-line warning if discovery does not work.
    """
    from p2pfl.network.discovery.mdns import discover_peers

    candidates = await discover_peers(seconds, interface, warn) if seconds > 0 else ()
    return await query_peers(candidates, interface, networks, network, addresses)


async def query_peers(
    candidates: "Sequence[PeerCandidate]",
    interface: str | None,
    networks: Sequence[KnownNetwork],
    network: str | None = None,
    addresses: Sequence[str] = (),
) -> PeerScan:
    """Query the status of discovered peers and of those at `addresses`. See `scan_network` for the arguments."""
    context = _QueryContext(interface)
    async with asyncio.TaskGroup() as group:
        tasks = []
        unknown_count = 0
        for entry in candidates:
            access = _find_network_by_tag(entry.network, networks)
            if access is not None:
                tasks.append(group.create_task(_query_encrypted(entry.addresses, entry.peer, access, context)))
            elif len(entry.peer) == _ALIAS_LENGTH:  # an encrypted network whose key is not among `networks`
                unknown_count += 1
            elif network in (None, entry.network):
                tasks.append(group.create_task(_query_unencrypted(entry.addresses, entry.peer, entry.network, context)))
        tasks += [group.create_task(_query_address(address, networks, context)) for address in addresses]

    rows = [task.result() for task in tasks]
    selected = [entry for entry in rows if not entry.answered or network in (None, entry.network)]
    network_names = {entry.network for entry in candidates if len(entry.peer) != _ALIAS_LENGTH}
    other_networks = sorted((network_names | {entry.network for entry in rows if entry.answered}) - {network})
    return PeerScan(merge_duplicates(add_linked_peers(selected, networks)), other_networks, unknown_count)


def _find_network_by_tag(tag: str, networks: Sequence[KnownNetwork]) -> KnownNetwork | None:
    """Return the first network that has a key with the announced `tag`, or None."""
    for network in networks:
        if tag in {key.tag for key in network.ring.keys}:
            return network
    return None


async def _query_encrypted(
    addresses: tuple[str, ...], alias: str, access: KnownNetwork, context: _QueryContext
) -> ListedPeer:
    """Query the status of a peer over an encrypted connection, using a network key stored on this machine."""

    def matches_alias(peer_id: str) -> bool:
        return alias in ("", *(key.alias(peer_id) for key in access.ring.keys))

    row = await _try_addresses(addresses, matches_alias, access.credentials, context)
    return row or ListedPeer("", alias, addresses, access.name, "", None, NO_ANSWER, False, True)


async def _query_unencrypted(addresses: tuple[str, ...], peer: str, network: str, context: _QueryContext) -> ListedPeer:
    """Query the status of a peer in an unencrypted network."""
    row = await _try_addresses(addresses, lambda peer_id: peer == peer_id, None, context)
    return row or ListedPeer("", peer, addresses, network, "", None, NO_ANSWER, False, False)


async def _query_address(address: str, networks: Sequence[KnownNetwork], context: _QueryContext) -> ListedPeer:
    """Query the status of the peer at an address, trying each stored network key and then no encryption."""
    state = NO_ANSWER
    for credentials in (*(access.credentials for access in networks), None):
        row = await _try_addresses((address,), lambda _: True, credentials, context)
        if row is not None and row.answered:
            addresses = tuple(dict.fromkeys((*row.addresses, address)))
            return replace(row, addresses=addresses)
        if row is not None:
            state = row.state
    return ListedPeer("", "", (address,), "", "", None, state, False)


async def _try_addresses(
    addresses: tuple[str, ...],
    is_expected: Callable[[str], bool],
    credentials: "TlsCredentials | None",
    context: _QueryContext,
) -> ListedPeer | None:
    """Query each address in turn, and return the list row of the expected peer as soon as it answers.

    If the peer does not answer, the result is None, or a row that reports an unknown host name or another program.
    """
    from p2pfl.network.addresses.dns import UNKNOWN_NAME
    from p2pfl.network.http.transport import fetch_status

    fallback = None
    async with context.slots:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _PEER_TIMEOUT_S
        for address in takewhile(lambda _: loop.time() < deadline, addresses):
            try:
                status = parse_status(await fetch_status(address, _ADDRESS_TIMEOUT_S, credentials, context.interface))
            except Unreachable as error:
                status = None
                if error.reason == UNKNOWN_NAME:
                    return ListedPeer("", "", addresses, "", "", None, UNKNOWN_NAME, False)
                if error.symptom != "other program":
                    continue
            if status is None:
                fallback = ListedPeer("", "", addresses, "", "", None, NOT_A_PEER, False)
            # An address such as 172.17.0.1 leads to a different host on every machine, so the peer that answers
            # may not be the announced one.
            elif is_expected(status.id):
                return ListedPeer(
                    status.name,
                    status.id,
                    addresses,
                    status.network,
                    status.model,
                    status.round,
                    status.state,
                    True,
                    credentials is not None,
                    status.attacks,
                    status.isolated,
                    status.version,
                    status.links,
                )
    return fallback
