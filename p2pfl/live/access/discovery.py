"""Announces a peer and discovers other peers, using HTTP and mDNS by default."""

import asyncio
from collections.abc import Callable, Container, Sequence
from contextlib import suppress
from functools import partial
from typing import TypeAlias

from p2pfl.errors import UsageError
from p2pfl.live.access.credentials import NetworkAccess
from p2pfl.network.addresses.interfaces import listening_hosts, local_addresses
from p2pfl.network.discovery.candidates import Discovery, FoundCallback, NoDiscovery, PeerCandidate, ignore
from p2pfl.network.discovery.mdns import MdnsDiscovery
from p2pfl.network.http.in_process_shortcut import InProcessHttpTransport, InProcessRegistry
from p2pfl.network.http.tls import TlsCredentials
from p2pfl.network.http.transport import HttpTransport
from p2pfl.protocol.messages import MemberRecord
from p2pfl.protocol.participant import PeerDiscovered as FoundEvent
from p2pfl.storage.keys.network_keys import networks, other_networks_hint
from p2pfl.trust.network_key import GRID_PURPOSE
from p2pfl.types import PeerId

_WRONG_NETWORK_HINT_S = 15.0  # time without members before warning that the peer may be in the wrong network

DiscoveryFactory: TypeAlias = Callable[[FoundCallback, Callable[[str], None]], Discovery]


class DiscoveryService:
    """A service that announces a running peer on its network and reports the peers it discovers."""

    def __init__(
        self,
        access: NetworkAccess,
        handle: Callable[[FoundEvent], None],
        warn: Callable[[str], None],
        members: Callable[[], tuple[MemberRecord, ...]],
        get_addresses: Callable[[], tuple[str, ...]],
    ) -> None:
        """Create the service. Discovery starts when `run` is called.

        Args:
            handle: Callback that receives each candidate peer.
            warn: Callback that receives a one-line warning if discovery cannot work.
            members: Function that returns the currently known members.
            get_addresses: Function that returns the addresses to announce.
        """
        self._access = access
        self._handle = handle
        self._warn = warn
        self._members = members
        self._get_addresses = get_addresses
        self._on_verified: Callable[[PeerId], None] = ignore  # marks a discovery candidate as authenticated
        self._discovery: Discovery | None = None
        self._has_met_member = False  # whether any other member has joined

    async def run(self, make_discovery: DiscoveryFactory) -> None:
        """Discover other peers and announce this peer until canceled, announcing again after each key change."""
        access = self._access
        async with make_discovery(self._on_candidate, self._warn) as discovery:
            self._discovery = discovery
            self._on_verified = discovery.mark_verified
            hint_task = asyncio.create_task(self._warn_about_other_networks(discovery))
            try:
                while True:
                    access.changed.clear()
                    access.record_addresses(self._get_addresses())
                    discovery.set_network_filter(access.tags)
                    await discovery.announce(access.announcement(self._get_addresses()))
                    await access.changed.wait()
            finally:
                hint_task.cancel()

    async def _warn_about_other_networks(self, discovery: Discovery) -> None:
        """Warn if no member has joined after a delay, but peers of another network are visible.

        Likely causes are that each user created a separate network, or chose the wrong one of several.
        """
        await asyncio.sleep(_WRONG_NETWORK_HINT_S)
        if self._has_met_member or not self._access.encrypted or not isinstance(discovery, MdnsDiscovery):
            return
        network = self._access.network
        visible: set[str] = set()  # the names of this machine's networks that have peers nearby
        with suppress(UsageError):  # a corrupt key is reported where it is used
            for ring in networks():
                if any(key.tag in discovery.other_networks for key in (*ring.keys, *ring.beside(GRID_PURPOSE).keys)):
                    visible.add(ring.name)
        if visible and network not in visible:
            self._warn(
                f"no other member of network {network!r} was found, but there are peers of network "
                f"{min(visible)!r}.{other_networks_hint(network)}"
            )
        elif discovery.other_networks and not visible:
            self._warn(
                f"no other member of network {network!r} was found, but there are peers of another "
                "network, for which this machine has no key. To join that network, run  p2pfl network invite  on one "
                "of its machines. Then run  p2pfl network join --replace  on this machine with the invitation code."
            )

    def candidates(self) -> Sequence[PeerCandidate]:
        """Return the peers that are currently announced for this network."""
        return () if self._discovery is None else self._discovery.candidates()

    def mark_verified(self, peer: PeerId) -> None:
        """Notify discovery that a peer has been authenticated."""
        self._has_met_member = True
        for name in self._access.aliases(peer):
            self._on_verified(name)

    def _on_candidate(self, candidate: PeerCandidate) -> None:
        self._access.origins.mark_announced(candidate.addresses)
        member = self._access.find_member(candidate.peer, self._members())
        if candidate.peer in self._access.aliases(self._access.peer):
            self._handle(FoundEvent(self._access.peer, candidate.addresses))
        elif member is not None:
            self._on_verified(candidate.peer)  # the member may have become known by gossip before its announcement
            # Signed addresses come first. LAN announcements can add addresses but never remove any.
            addresses = tuple(dict.fromkeys((*member.addresses, *candidate.addresses)))
            self._handle(FoundEvent(member.peer, addresses))
        else:
            self._handle(FoundEvent("" if self._access.encrypted else candidate.peer, candidate.addresses))


def lan_transport(
    interface: str | None,
    port: int | None,
    credentials: TlsCredentials | None,
    process: InProcessRegistry | None = None,
    *,
    announced: Sequence[str] = (),
    forwards: bool = True,
    user_addresses: Container[str] = (),
) -> HttpTransport:
    """Create an HTTP transport that listens on one network interface, or on all if `interface` is None.

    Peers that share the same `process` communicate without sockets. See `HttpTransport` for the other arguments.
    """
    hosts = listening_hosts(interface)
    make_transport = HttpTransport if process is None else partial(InProcessHttpTransport, process)
    return make_transport(
        hosts,
        port,
        advertised=lambda: local_addresses(interface),
        credentials=credentials,
        interface=interface,
        present=None if interface is None else lambda: listening_hosts(interface),
        announced=announced,
        forwards=forwards,
        user_addresses=user_addresses,
    )


def mdns_factory(tags: tuple[str, ...], interface: str | None) -> DiscoveryFactory:
    return lambda on_found, warn: MdnsDiscovery(tags, on_found, warn, interface=interface)


def no_discovery(on_found: FoundCallback, warn: Callable[[str], None]) -> Discovery:
    """Return a discovery service that does nothing, for peers that connect only to explicit addresses."""
    return NoDiscovery()
