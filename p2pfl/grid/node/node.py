"""Defines `GridNode`, through which a process joins the grid as a data owner or a scientist.

Grid nodes form a second network alongside the network of training peers. Both networks have the same members, keys,
bans and peer IDs.
"""

import asyncio
import json
import math
import secrets
import socket
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from types import TracebackType
from typing import Any, Self

from p2pfl.errors import NetworkError, ProtocolError, Unreachable, UsageError
from p2pfl.events import CallAnswered, CatalogChanged, Listening, PeerJoined, RunEvent, Sink, Told, Warned
from p2pfl.grid.catalog.cards import DatasetCard, ModelCard
from p2pfl.grid.catalog.catalog_table import CatalogTable
from p2pfl.grid.node.calls import Handler
from p2pfl.grid.node.catalog_exchange import CatalogExchange, Compare, Complete
from p2pfl.grid.node.connections import NodeConnections
from p2pfl.grid.node.event_dispatcher import NodeEventDispatcher
from p2pfl.grid.node.observer_roster import ObserverRoster
from p2pfl.grid.node.requests import Request
from p2pfl.grid.node.roster import Roster
from p2pfl.live.access.config import ConnectionConfig
from p2pfl.live.access.credentials import NetworkAccess, as_key_ring, require_key_ring
from p2pfl.live.access.discovery import DiscoveryFactory, DiscoveryService
from p2pfl.live.monitors.admission_monitor import watch_admissions
from p2pfl.live.monitors.link_monitor import LinkMonitor
from p2pfl.live.monitors.lockout_monitor import LOCKOUT_DELAY_S, LockoutDetector
from p2pfl.network.paths.dialing import dialable_addresses
from p2pfl.network.paths.finder import paths_of
from p2pfl.network.transport import Rejected, Transport, TransportHandlers
from p2pfl.protocol.membership.table import DEPARTED_STATES
from p2pfl.protocol.messages import AdmissionRecord, KeyChange, MemberRecord
from p2pfl.protocol.participant import LocalKeyChange, PeerDiscovered
from p2pfl.runtime.tasks import NamedTaskGroup
from p2pfl.storage.keys.identities import LockedIdentity, lock_identity
from p2pfl.telemetry.version import installed_version
from p2pfl.trust.identity import Identity
from p2pfl.trust.network_key import GRID_PURPOSE, KeyRing, NetworkKey
from p2pfl.types import PeerId

FORWARDER_SEAT = "forwarder"  # marks a node whose announced addresses lead to a member that only forwards
STANDBY_SEAT = "standby"  # marks a machine that waits for the runs of a sweep
_STATE_BY_SEAT = {FORWARDER_SEAT: "forwards", STANDBY_SEAT: "stands by"}
_FORWARDING_DELAY_S = 15.0  # additional time while a first connection is being opened, maybe through a slow proxy


def default_scientist_name() -> str:
    """Return the name under which this machine asks data owners and standby machines for work."""
    return f"{socket.gethostname().partition('.')[0] or 'a'}-scientist"[-64:]


class GridNode:
    """A node of the grid, the network of data owners and scientists.

    Use it as an async context manager, on a single event loop.

    Attributes:
        name: The name shown to other members.
        network: The name of the network that the node belongs to.
        table: The owners' catalogs that this node has received so far. Available once the node has started.
    """

    def __init__(
        self,
        name: str,
        *,
        network: str | None = None,
        key: str | NetworkKey | KeyRing | None = None,
        identity: Identity | LockedIdentity | None = None,
        observer: bool = False,
        next_if_taken: bool = False,
        interface: str | None = None,
        port: int | None = None,
        announce: tuple[str, ...] = (),
        forward: bool = True,
        peers: tuple[str, ...] = (),
        sinks: tuple[Sink, ...] = (),
        seed: int | None = None,
        transport: Transport | None = None,
        discovery: DiscoveryFactory | None = None,
        purpose: str = GRID_PURPOSE,
        seat: str = "",
    ) -> None:
        """Configure the node. It does not start until the `async with` block is entered.

        Args:
            name: The name shown to other members. The node's identity is stored on this machine under this name.
            network, key, interface, port, announce, forward, peers, transport, discovery: See `Peer`.
            identity: The identity to use. Defaults to the one stored under `name`, which only one process can use at a
                time.
            observer: If True, the node publishes nothing, so other nodes send it no requests.
            next_if_taken: If True and another process is using the identity of this name, use the next free one
                (`NAME-2`) instead of raising an error.
            sinks: Callbacks that receive events: members joining and leaving, refusals, warnings, handled requests and
                catalog changes.
            seed: Seed for choosing the nodes to exchange catalogs with. Random by default.
            purpose: The purpose of the network to join (see `KeyRing.beside`), or an empty string for the network of
                training peers.
            seat: The seat in the node's member record. Defaults to its peer ID.

        Raises:
            UsageError: An argument is invalid.
        """
        if not name or len(name) > 64:
            raise UsageError("a node name must have 1 to 64 characters")
        self.name = name
        self._config = ConnectionConfig(
            ring=as_key_ring(key),
            identity=identity,
            interface=interface,
            port=port,
            announce=announce,
            forwards=forward,
            peers=peers,
            transport=transport,
            discovery=discovery,
        ).resolve(network)
        self.network = self._config.network
        self._observer = observer
        self._next_if_taken = next_if_taken
        self._purpose, self._seat = purpose, seat
        self._sinks = sinks
        self._seed = secrets.randbits(63) if seed is None else seed
        self._handlers: dict[str, tuple[type[Request[Any]], Handler]] = {}
        self._stack = AsyncExitStack()

    @property
    def id(self) -> PeerId:
        """The node's persistent peer ID."""
        return self._access.peer

    @property
    def identity(self) -> Identity:
        """The key pair that this node uses to sign messages and to join training runs."""
        return self._access.identity

    @property
    def ring(self) -> KeyRing | None:
        """The current keys of the network. `KeyRing.beside` derives the keys of a related network from them."""
        return self._access.ring

    @property
    def banned(self) -> frozenset[PeerId]:
        """The IDs of the banned members. The set only grows, and `wait_until` notices each change."""
        return self._access.banned

    @property
    def admissions(self) -> Sequence[AdmissionRecord]:
        """The admission records that this node knows, including those that it has not stored yet."""
        return self._connections.roster.admissions

    @property
    def addresses(self) -> tuple[str, ...]:
        """The `host:port` addresses at which other nodes can reach this node."""
        return self._transport.addresses

    @property
    def forwarder_addresses(self) -> tuple[str, ...]:
        """The addresses of members that can forward for this node's child processes, including this node itself."""
        if (paths := paths_of(self._transport)) is None:
            return ()
        own = self._config.announced_addresses(self._transport)[:1] if self._config.forwards else ()
        own = own if self.interface else tuple(address.replace("0.0.0.0", "127.0.0.1") for address in own)
        return (*own, *paths.forwarder_addresses())

    @property
    def interface(self) -> str | None:
        """The network interface that this node uses, or None if it uses all interfaces."""
        return self._config.interface

    @property
    def peers(self) -> tuple[MemberRecord, ...]:
        """The other nodes that are online, excluding observers."""
        return tuple(member for member in self.peers_and_forwarders if member.state != "observer")

    @property
    def peers_and_forwarders(self) -> tuple[MemberRecord, ...]:
        """The `peers`, and the online members that only forward."""
        return tuple(m for m in self.online_members if m.state != "observer" or m.seat == FORWARDER_SEAT)

    @property
    def online_members(self) -> tuple[MemberRecord, ...]:
        """The other nodes that are online, including observers."""
        return tuple(m for m in self._connections.roster.members if m.peer != self.id and self.is_online(m.peer))

    @property
    def catalog_partners(self) -> list[PeerId]:
        """The connected nodes to compare catalogs with. In a large network, observers must pass catalogs on."""
        roster = self._connections.roster
        return [member.peer for member in roster.connected_members if roster.is_large or member.state != "observer"]

    @property
    def refusals(self) -> Counter[str]:
        """The number of rejected incoming messages and connections, by reason code."""
        return self._events.refusals

    @property
    def lockout_message(self) -> str:
        """The reason why the members reject this node, such as a ban, or an empty string."""
        return self._lockout.message

    @property
    def is_banned(self) -> bool:
        """Whether the members report that they have banned this node."""
        return self._lockout.is_banned

    def peer_name(self, peer: PeerId) -> str:
        """Return the name that a peer announced, or the first 8 characters of its ID if the peer is unknown."""
        return self._connections.peer_name(peer)

    def register_handler[R: Request[Any]](
        self, request_type: type[R], handler: Callable[[PeerId, R], Awaitable[object]]
    ) -> None:
        """Register the handler for incoming requests of the given type.

        Args:
            handler: Async function that receives the caller's verified peer ID and the request, and returns the
                response. Several calls may run concurrently. If it raises `Denied`, the caller receives that error with
                the same reason. It is canceled if the caller cancels the request or disconnects.
        """
        self._handlers[request_type.__name__] = (request_type, handler)

    async def ask[A](self, peer: PeerId, request: Request[A], *, timeout_s: float = 10.0) -> A:
        """Send a request to another node, connecting first if necessary, and return the response.

        Raises:
            Denied: The node refused the request. The error contains its reason.
            NetworkError: The node is unreachable, disconnects, or does not respond in time.
        """
        scope = asyncio.timeout(timeout_s)
        try:
            async with scope:
                if type(request) in (Compare, Complete):  # these constant requests must not keep a link open
                    return await self._connections.calls.ask(peer, request)
                async with self._use_link(peer, timeout_s):
                    if peer in self.banned:  # its link may still be closing
                        raise NetworkError(f"{self.peer_name(peer)} is banned from the network")
                    return await self._connections.calls.ask(peer, request)
        except TimeoutError:
            if not scope.expired():
                raise
            problem = "did not respond" if self.is_connected(peer) else "could not be reached"
            raise NetworkError(f"{self.peer_name(peer)} {problem} within {timeout_s:g} s") from None

    async def try_connect(self, peer: PeerId, timeout_s: float) -> bool:
        """Connect to another node if necessary, and return whether it is connected. See `wait_for_peers`."""
        async with self._use_link(peer, timeout_s):
            return self.is_connected(peer)

    @asynccontextmanager
    async def _use_link(self, peer: PeerId, timeout_s: float) -> AsyncIterator[None]:
        """Wait for a link to another node, and keep it open inside the `async with` block."""
        may_close = self._connections.roster.may_close_link(peer)
        with self._connections.hold_link(peer):
            if may_close:  # after one round trip, the other end has either closed the link or learned of the hold
                await self._catalogs.exchange(peer)
            await self._wait_for({peer}, lambda each: self.is_connected(each) or each in self.banned, timeout_s)
            yield

    async def wait_for_peers(self, peers: Collection[PeerId], timeout_s: float) -> frozenset[PeerId]:
        """Wait until the given nodes are online, and return those that are not.

        The timeout is extended for nodes that other members report as online, since they may need a forwarder.
        """
        await self._wait_for(peers, self.is_online, timeout_s)
        return frozenset(peer for peer in peers if not self.is_online(peer))

    async def _wait_for(self, peers: Collection[PeerId], is_ready: Callable[[PeerId], bool], timeout_s: float) -> None:
        is_connecting = self._connections.roster.is_connecting
        if not await self.wait_until(lambda: all(map(is_ready, peers)), timeout_s):
            await self.wait_until(lambda: all(is_ready(p) or not is_connecting(p) for p in peers), _FORWARDING_DELAY_S)

    def warn(self, text: str) -> None:
        """Emit a warning event about a problem that does not stop the node."""
        self._report(Warned(peer=self.id, text=text))

    def info(self, text: str) -> None:
        """Emit an informational event with a one-sentence status message from a service of this node."""
        self._report(Told(peer=self.id, text=text))

    def publish(self, entries: Iterable[DatasetCard], models: Iterable[ModelCard] = ()) -> None:
        """Publish the owner's catalog of datasets and models, replacing the previous catalog.

        Nothing is sent if the catalog is unchanged.

        Raises:
            UsageError: The catalog exceeds the size that other nodes accept.
        """
        if self.table.publish(entries, self.identity, time.time(), models):
            self._catalogs.push_updates()
            self._on_catalogs_changed((self.id,))

    def is_connected(self, peer: PeerId) -> bool:
        return self._connections.roster.is_connected(peer)

    def is_online(self, peer: PeerId) -> bool:
        """Return whether another node can be asked. In a large network, that does not require an open link."""
        return self._connections.roster.is_online(peer)

    def has_left(self, peer: PeerId) -> bool:
        """Return whether another node has announced that it leaves the network."""
        return any(member.peer == peer and member.state == "left" for member in self._connections.roster.members)

    async def wait_until(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        """Wait until `condition` is true, rechecking it after each event. Return False on timeout."""
        return await self._events.wait_until(condition, timeout_s)

    async def wait_for_ban(self, peers: Collection[PeerId]) -> PeerId:
        """Wait until one of the given members is banned, and return its ID."""
        await self.wait_until(lambda: not self.banned.isdisjoint(peers), math.inf)
        return min(self.banned.intersection(peers))

    def start_task(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background until the node stops. An exception in it stops the node."""
        self._tasks.start(work)

    async def wait_for_catalogs(self, timeout_s: float) -> bool:
        """Wait for the first completed catalog exchange with another node. Return False on timeout.

        The timeout is extended if only a forwarder has answered so far.
        """
        has_exchanged, paths = await self._catalogs.wait_for_exchange(timeout_s), paths_of(self._transport)
        if has_exchanged or paths is None or not paths.has_forwarders:
            return has_exchanged
        return await self._catalogs.wait_for_exchange(_FORWARDING_DELAY_S)

    def reject_peer(self, peer: PeerId, error: ProtocolError) -> None:
        """Disconnect a peer that violated the protocol, and emit a refusal event."""
        self._connections.reject_peer(peer, error)

    def add_peer(self, address: str) -> None:
        """Try to connect to a node at an additional `host:port` address."""
        addresses = self._config.resolve_address(address)
        self._access.origins.mark_announced(addresses)
        self._access.origins.provided_this_run.update(addresses)
        self._connections.handle(PeerDiscovered("", addresses, True))

    async def __aenter__(self) -> Self:
        """Lock the node's identity, start listening, and start discovering other nodes.

        Raises:
            UsageError: The network key is missing, or another process is using this node's identity.
            NetworkError: The port is already in use.
        """
        try:
            await self._start()
        except BaseException:
            await self._stack.aclose()
            raise
        return self

    async def _start(self) -> None:
        """Load the node's identity, listen for connections, and start the background tasks."""
        self._events = NodeEventDispatcher(self._sinks)
        config = self._config

        # Load the identity and the network key.
        identity_lock = None
        if config.identity is None and config.uses_http:
            ring = config.ring or require_key_ring(self.network)
            identity_lock = lock_identity(ring.name, self.name, strict=not self._next_if_taken)
            if self._next_if_taken:
                self.name = identity_lock.path.stem[:64]  # lets a later process find this identity by name
            self._stack.callback(identity_lock.release)
        access = self._access = NetworkAccess(
            self.network,
            self.name,
            key=config.ring,
            identity=identity_lock or config.identity,
            encrypted=config.needs_key,
            use_stored_identity=False,
            warn=self.warn,
            auxiliary=self._purpose,
        )
        self._stack.callback(access.release)

        # Start listening.
        self._transport = config.make_transport(access)
        access.origins.user_provided.update(config.peers)
        access.origins.provided_this_run.update(config.peers)
        connections = self._connections = NodeConnections(
            access.peer,
            self._transport,
            access.origins,
            self._handlers,
            report=self._report,
            on_link_change=self._events.wake_waiters,
            on_key_change=self._on_key_change,
            on_answered=self._on_request_handled,
        )
        links = connections.links
        calls = connections.calls
        service = TransportHandlers(
            links.accept,
            calls.offered_body,
            calls.mark_fetched,
            self._status_json,
            self._on_connection_rejected,
            lambda peer, addresses: connections.handle(PeerDiscovered(peer, addresses)),
        )
        await self._stack.enter_async_context(self._transport.serve(service))

        # Set up the list of members. No connection is accepted until the next `await` that yields to the event loop.
        local_member = MemberRecord(
            peer=access.peer,
            seat=self._seat or access.peer,
            name=self.name,
            addresses=self._transport.addresses[:16],
            incarnation=access.incarnation,
            state="observer" if self._observer else "lobby",
        )
        known_addresses = access.load_known_addresses()
        self._lockout = LockoutDetector(self.network, known_addresses, lambda peer: connections.roster.needs_link(peer))
        self._tasks = await self._stack.enter_async_context(NamedTaskGroup())
        roster_type = Roster if self._purpose else ObserverRoster
        connections.start(roster_type(access.member_config(local_member, secrets.token_hex(16))), self._tasks)
        self._stack.push_async_callback(self._leave)

        # Start exchanging catalogs and monitoring the connections.
        self.table = CatalogTable(self.network, self.id)
        self.table.set_banned(access.banned)
        self._catalogs = CatalogExchange(self, self.table, self._on_catalogs_changed, self._seed)
        if self._purpose:  # training peers have no catalogs
            self._tasks.start(self._catalogs.run())
        self._links = LinkMonitor(self.id, self._transport, lambda: connections.roster.connected_members, self._report)
        self._tasks.start(self._links.run(access.origins.user_provided))
        self._report(Listening(peer=self.id, name=self.name, seat=self.id, addresses=local_member.addresses))

        # Find other members: first at the configured and remembered addresses, then by discovery.
        for address in (*config.peers, *known_addresses):
            connections.handle(PeerDiscovered("", (address,), address in config.peers))
        self._presence = DiscoveryService(
            access,
            connections.handle,
            self.warn,
            lambda: connections.roster.members,
            lambda: config.announced_addresses(self._transport),
        )
        self._tasks.start(self._presence.run(config.make_discovery(access)))

        # Watch for key changes and admissions on this machine.
        self._tasks.start(
            access.watch_keys(lambda change: connections.handle(LocalKeyChange(change)), self._active_members)
        )
        if access.is_persistent:
            node_info = (self.network, self.identity, self.name)
            roster = connections.roster
            self._tasks.start(watch_admissions(*node_info, lambda: roster.admissions, connections.handle, self._report))

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Leave the network and release the node's identity for use by other processes.

        Raises:
            NetworkError: The node was banned while it ran, or another process is using its identity.
        """
        try:
            await self._stack.__aexit__(kind, error, trace)
        except BaseExceptionGroup as group:
            raise group.exceptions[0] from None

    async def _leave(self) -> None:
        # Run this in the current thread, because no thread can be started during interpreter shutdown.
        self._access.save_members(self._active_members())
        self._tasks.is_open = False
        await self._connections.leave()
        self._tasks.close()

    def _active_members(self) -> tuple[MemberRecord, ...]:
        return tuple(member for member in self._connections.roster.members if member.state not in DEPARTED_STATES)

    def _status_json(self) -> bytes:
        status = {
            "name": self.name,
            "id": self.id,
            "addresses": self.addresses,
            "network": self.network,
            "version": installed_version(),
            "state": _STATE_BY_SEAT.get(self._seat, "looks" if self._observer else "serves"),
            "encrypted": self._access.encrypted,
        }
        return json.dumps(status | self._links.status()).encode()

    def _on_key_change(self, change: KeyChange) -> None:
        self._access.rekey(change)
        self.table.set_banned(self.banned)
        for peer in self.banned:
            self._connections.calls.abort_peer_calls(peer)  # this also ends the queries that the peer has asked
        self._events.wake_waiters()

    def _report(self, event: RunEvent) -> None:
        """Update the node's state in response to an event, and forward the event to the sinks."""
        if isinstance(event, PeerJoined):
            self._presence.mark_verified(event.other)
            if self._purpose:
                self._tasks.start(self._catalogs.exchange(event.other))
                if event.seat == FORWARDER_SEAT:
                    self._tasks.start(self._use_forwarder(event.other))
        if self._lockout.observe(event) and self._tasks.is_open:
            asyncio.get_running_loop().call_later(LOCKOUT_DELAY_S, self._warn_about_lockout)
        self._events.report(event)

    async def _use_forwarder(self, peer: PeerId) -> None:
        """Keep a forwarder link to a member that only forwards, at the first of its addresses that answers."""
        paths, members = paths_of(self._transport), self._connections.roster.members
        addresses = [address for member in members if member.peer == peer for address in member.addresses]
        if paths is not None and not any(map(paths.forwarder_link, addresses)):
            for address in dialable_addresses(addresses, self._transport):
                with suppress(Unreachable):
                    await paths.connect_to_forwarder(address)
                    return

    def _on_request_handled(self, peer: PeerId, request: str, seconds: float, refusal_reason: str) -> None:
        """Emit an event for a handled request, except for successful catalog exchanges, which occur constantly."""
        if request not in (Compare.__name__, Complete.__name__) or refusal_reason:
            name = self.peer_name(peer)
            self._report(
                CallAnswered(
                    peer=self.id, other=peer, name=name, request=request, seconds=seconds, refused=refusal_reason
                )
            )

    def _on_catalogs_changed(self, owners: Iterable[PeerId]) -> None:
        for owner in owners:
            names = tuple(entry.name for entry in self.table.datasets if entry.owner == owner)
            models = tuple(card.name for card in self.table.models if card.owner == owner)
            name = self.peer_name(owner)
            self._report(CatalogChanged(peer=self.id, other=owner, name=name, datasets=names, models=models))

    def _warn_about_lockout(self) -> None:
        if self._tasks.is_open and (text := self._lockout.pop_warning()):
            self.warn(text)

    def _on_connection_rejected(self, rejection: Rejected) -> None:
        """Emit an event for an incoming connection that the transport rejected."""
        self._report(rejection.to_event(self.id))
