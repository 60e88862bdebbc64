"""Manages the control connections of a live peer, each with a reader task and a writer task.

The send queue and the rate of incoming messages are bounded, so a remote peer cannot make this peer use much memory. A
peer that exceeds a limit is disconnected, and a `Refusal` event is emitted.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TypeAlias

from p2pfl.errors import LinkClosed, ProtocolError, Unreachable
from p2pfl.events import Refusal, RunEvent, Warned
from p2pfl.network.addresses.host_port import join_address, parse_host, split_address
from p2pfl.network.addresses.origins import AddressOrigins
from p2pfl.network.addresses.seed_addresses import SeedFailureReporter
from p2pfl.network.addresses.setup_times import extra_time_s
from p2pfl.network.http.websockets import CLOSED_BY_REMOTE
from p2pfl.network.paths.dialing import connect_to_any, connect_to_peer
from p2pfl.network.paths.finder import paths_of
from p2pfl.network.transport import Link, Transport
from p2pfl.protocol.membership.overlay import LINK_UNNEEDED
from p2pfl.protocol.messages import Ack, Hello, Message, Ping, decode, encode
from p2pfl.protocol.participant import DialFailed, Event, LinkId, LinkLost, LinkOpened, MessageReceived, PeerDiscovered
from p2pfl.types import PeerId

_HELLO_TIMEOUT_S = 5.0  # time allowed for the hello message before the connection is closed
_MEMBER_PATIENCE = 3  # factor for an authenticated peer, which is more likely busy than hostile
_HELLO_WAIT_STEPS = 5  # the hello timeout is split into this many waits, so that a suspended process loses only one
_MAX_UNREACHABLE = 1024  # maximum number of addresses and peers remembered as reported unreachable
_MAX_RATE_LIMITERS = 1024  # maximum number of peers whose rate limiter is retained
_FLUSH_TIMEOUT_S = 0.5  # time allowed for the last messages when a connection closes
_PATH_CHECK_INTERVAL_S = 2.0
# Checks between attempts to replace a forwarded link; the number doubles. The protocol prefers the newer of two links
# only after 15 seconds.
_MIN_DIRECT_RETRY, _MAX_DIRECT_RETRY = 8, 256

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class ControlLinkLimits:
    """The limits on the send queue of a control connection and on the rate of messages from one peer."""

    max_queued_bytes: int = 8 << 20  # maximum size of the send queue (larger values tolerate longer receiver pauses)
    # Sustained limit on messages per second. A lower value saves CPU time, but disconnects peers whose rounds take
    # about a millisecond.
    messages_per_s: float = 2000.0
    burst: float = 10_000.0  # maximum burst of messages, for example after this process was paused
    message_bytes: int = 4096  # longer messages count as several messages


@dataclass
class TrafficCounters:
    """The bytes that a peer has sent and received since it started, for models and for control messages."""

    sent: int = 0
    received: int = 0
    control_sent: int = 0
    control_received: int = 0
    offers: int = 0  # number of models that were offered to neighbors


# Takes a message and its recipient, and returns None if the message can be sent immediately. Otherwise it returns an
# async function that decides whether the message may be sent. Later messages, except pings, wait for that decision.
Clearance: TypeAlias = Callable[[Message, PeerId], Callable[[], Awaitable[bool]] | None]
_Outgoing: TypeAlias = tuple[bytes, Callable[[], Awaitable[bool]] | None]


@dataclass
class _ControlLink:
    """The local state of one control connection."""

    link: Link
    aborted: asyncio.Future[str]  # resolves to the reason when the connection is closed without flushing
    outbox: asyncio.Queue[_Outgoing | str] = field(default_factory=asyncio.Queue)  # messages, then the close reason
    ping_outbox: asyncio.Queue[_Outgoing | str] | None = None  # set while the outbox waits for a clearance
    queued_bytes: int = 0  # bytes in both outboxes
    peer: PeerId = ""  # the id from the remote peer's hello
    dial_key: str | None = None  # the dialed peer id, or address if the id is unknown (None for incoming connections)
    dialed: Sequence[str] = ()  # the addresses that were dialed
    address: str = ""  # the remote peer's listening address


class ControlLinks:
    """The manager of a peer's control connections. Connection events are passed to `handle` on the event loop."""

    def __init__(
        self,
        me: PeerId,
        transport: Transport,
        handle: Callable[[Event], None],
        traffic: TrafficCounters,
        emit: Callable[[RunEvent], None],
        limits: ControlLinkLimits | None = None,
        origins: AddressOrigins | None = None,
        clearance: Clearance = lambda message, peer: None,
    ) -> None:
        """Create the manager, with no open connections.

        Args:
            emit: Callback that receives refusal and warning events.
            origins: The record of where each address came from. It is updated when a peer answers.
            clearance: Callback that delays messages until they have passed the release gate.
        """
        self._me = me
        self._transport = transport
        self._handle = handle
        self._traffic = traffic
        self._emit = emit
        self._clearance = clearance
        self._limits = limits or ControlLinkLimits()
        self._origins = origins or AddressOrigins()
        self._warn_once = lru_cache(_MAX_UNREACHABLE)(lambda text: emit(Warned(peer=me, text=text)))
        self._unanswered = SeedFailureReporter(self._warn_once)
        self._connections: dict[LinkId, _ControlLink] = {}
        self._buckets: dict[PeerId, _TokenBucket] = {}
        self._last_link_id = 0
        self._dial_errors: dict[str, str] = {}  # last reported dial error, by peer id or address
        self._all_closed = asyncio.Event()
        self._all_closed.set()
        self.is_open = True  # whether new connections are accepted
        self.is_authenticated = False  # whether the transport authenticates peers, as its first connection shows
        # The remote address of the latest connection to each peer. It is known to work, unlike an announced address.
        self.remote_addresses: dict[PeerId, str] = {}

    async def accept(self, link: Link) -> None:
        """Serve an incoming connection until it closes."""
        if self.is_open:
            await self._serve_connection(link, None)

    async def dial(self, key: str, addresses: Sequence[str]) -> None:
        """Connect to the first address that answers, and serve the connection until it closes.

        Args:
            key: The id of the peer that must answer, or the address itself if the peer is unknown.
        """
        expected_peer = "" if ":" in key else key
        start_time = asyncio.get_running_loop().time()
        try:
            if expected_peer:
                link = await connect_to_peer(self._transport, expected_peer, addresses)
            else:
                link = await connect_to_any(self._transport, addresses, subnet_only=self._origins.is_subnet_only(key))
        except Unreachable as error:
            # A refused TCP connection only means that nothing is listening, so it is not reported. Other errors are
            # reported once per peer and reason.
            if not error.refused and self._dial_errors.get(key) != error.reason:
                if len(self._dial_errors) >= _MAX_UNREACHABLE:
                    self._dial_errors.clear()
                self._dial_errors[key] = error.reason
                self._report_refusal(
                    "dial", error.reason, other=expected_peer, remote=", ".join(addresses), detail=str(error)
                )
            paths = paths_of(self._transport)
            if (forwarder := paths.forwarder_link(key) if paths is not None else None) is not None:
                self._origins.mark_reached(forwarder.peer, addresses)
            if key in self._origins.provided_this_run and not (forwarder and self._connections):
                self._unanswered.record_failure(key, error, start_time, asyncio.get_running_loop().time())
            self._handle(DialFailed(key, error.refused, str(error)))
            return
        self._dial_errors.pop(key, None)
        if self.is_open:
            await self._serve_connection(link, key, addresses)
        else:
            await link.close("left")

    async def maintain_paths(self) -> None:
        """Replace forwarded links by direct ones, and redial lost members that cannot dial this peer, until canceled.

        A direct link replaces the forwarded one, like any newer link. A lost member is redialed even if it has said
        goodbye, because it could not reconnect by itself after a restart.
        """
        paths = paths_of(self._transport)
        checks: dict[PeerId, int] = {}  # number of checks for which each peer has been forwarded
        async with asyncio.TaskGroup() as group:
            while paths is not None:
                await asyncio.sleep(_PATH_CHECK_INTERVAL_S)
                for address in paths.lost_entry_addresses():
                    self._origins.mark_announced((address,))
                    self._handle(PeerDiscovered("", (address,)))
                forwarded = paths.forwarded_peers()
                checks = {peer: checks.get(peer, -1) + 1 for peer in forwarded}
                for peer, count in checks.items():
                    if count >= _MIN_DIRECT_RETRY and (count.bit_count() == 1 or count % _MAX_DIRECT_RETRY == 0):
                        group.create_task(self._dial_directly(peer, forwarded[peer]))

    async def _dial_directly(self, peer: PeerId, addresses: Sequence[str]) -> None:
        with suppress(Unreachable):
            link = await connect_to_any(self._transport, addresses, expected_peer=peer)
            await (self._serve_connection(link, peer, addresses) if self.is_open else link.close("left"))

    def send(self, link: LinkId, message: Message) -> None:
        """Queue a message for sending, in order. Do nothing if the connection is closed."""
        connection = self._connections.get(link)
        if connection is None or connection.aborted.done():
            return
        data = encode(message)
        connection.queued_bytes += len(data)
        if connection.queued_bytes > self._limits.max_queued_bytes:
            connection.aborted.set_result("does not read")
            detail = f"{connection.queued_bytes} bytes were queued for the remote peer"
            self._report_refusal("connection", "does not read", link, connection, detail)
            return
        outbox = (connection.ping_outbox if isinstance(message, Ping | Ack) else None) or connection.outbox
        outbox.put_nowait((data, self._clearance(message, connection.peer or connection.link.authenticated_peer)))

    def close(self, link: LinkId, reason: str) -> None:
        """Close a connection after its queued messages are sent, or immediately if the remote peer is banned."""
        connection = self._connections.get(link)
        if connection is not None and reason == "self" and connection.dial_key in self._origins.provided_this_run:
            self._unanswered.report_self_connection(connection.dial_key)
        if connection is not None and reason == "banned" and not connection.aborted.done():
            connection.aborted.set_result(reason)
        elif connection is not None:
            connection.outbox.put_nowait(reason)

    @property
    def dialed_addresses(self) -> dict[PeerId, Sequence[str]]:
        """The dialed addresses of each peer with an outgoing connection, by peer id."""
        return {
            connection.peer: connection.dialed
            for connection in self._connections.values()
            if connection.peer and connection.dialed
        }

    def needs_hash(self, recipients: Sequence[PeerId]) -> bool:
        """Return whether a model share needs a hash, because TLS may not protect it on its way to a recipient."""
        if not recipients or not self.is_authenticated:  # pairwise exchanges choose the recipient later
            return True
        connected = {connection.peer for connection in self._connections.values()}
        return not connected.issuperset(recipients)

    async def wait_closed(self) -> None:
        """Wait until all control connections are closed."""
        await self._all_closed.wait()

    async def _serve_connection(self, link: Link, dialed: str | None, addresses: Sequence[str] = ()) -> None:
        """Run the reader and writer tasks of a connection until it closes, then clean up."""
        self._last_link_id += 1
        link_id = self._last_link_id
        connection = _ControlLink(link, asyncio.get_running_loop().create_future(), dial_key=dialed, dialed=addresses)
        self._connections[link_id] = connection
        self._all_closed.clear()
        if link.authenticated_peer:
            self.is_authenticated = True
        try:
            self._handle(LinkOpened(link_id, dialed, link.authenticated_peer))
        except BaseException:  # internal error: unregister the connection, or `wait_closed` would wait forever
            self._unregister(link_id)
            await link.close("broken")
            raise
        reader = asyncio.create_task(self._read_loop(link_id, connection))
        writer = asyncio.create_task(self._write_loop(connection, connection.outbox))
        futures = (connection.aborted, reader, writer)
        try:
            await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
            if reader.done() and not writer.done():
                connection.outbox.put_nowait(reader.result())
                await asyncio.wait({writer}, timeout=_FLUSH_TIMEOUT_S)
            elif writer.done() and isinstance(writer.exception(), LinkClosed):
                await asyncio.wait({reader}, timeout=_FLUSH_TIMEOUT_S)  # the peer's last messages may give the reason
        finally:
            # Stop the reader before closing, so that the closing handshake can drain the data in flight. Closing a
            # socket with unread data resets the connection, and the remote peer would lose this peer's last messages.
            for future in futures:
                future.cancel()
            results = await asyncio.gather(*futures, return_exceptions=True)
            reason = next((str(result) for result in results if isinstance(result, str | LinkClosed)), "broken")
            if reason == CLOSED_BY_REMOTE + "banned" and link.authenticated_peer:
                self._report_refusal("connection", "banned there", link_id, connection)
            self._handle(LinkLost(link_id, reason))
            try:
                await link.close(reason)
            finally:
                self._unregister(link_id)
                # The other peer sends this code only in the text of the WebSocket close frame.
                if reason.endswith(LINK_UNNEEDED) and (paths := paths_of(self._transport)) is not None:
                    paths.forget_entry(connection.peer)
                remaining = [other.address for other in self._connections.values() if other.peer == connection.peer]
                self.remote_addresses.pop(connection.peer, None)
                if remaining and connection.peer:
                    self.remote_addresses[connection.peer] = remaining[-1]

    def _unregister(self, link_id: LinkId) -> None:
        del self._connections[link_id]
        if not self._connections:
            self._all_closed.set()

    async def _read_loop(self, link_id: LinkId, connection: _ControlLink) -> str:
        """Read and dispatch incoming messages until the connection ends, and return the reason that it ended."""
        bucket = self._rate_limiter(connection.link.authenticated_peer)
        try:
            if not await self._read_hello(link_id, connection, bucket):
                raise ProtocolError("said nothing")
            while True:
                await self._read_message(link_id, connection, bucket)
        except ProtocolError as error:
            self._report_refusal("message", error.reason, link_id, connection, str(error))
            return error.reason
        except LinkClosed as error:
            return str(error)

    def _rate_limiter(self, peer: PeerId) -> "_TokenBucket":
        """Return the rate limiter of a peer, which is shared by its current and future connections."""
        bucket = self._buckets.pop(peer, None) or _TokenBucket(self._limits, asyncio.get_running_loop().time())
        if peer:
            self._buckets[peer] = bucket
            if len(self._buckets) > _MAX_RATE_LIMITERS:
                del self._buckets[next(iter(self._buckets))]
        return bucket

    async def _read_hello(self, link_id: LinkId, connection: _ControlLink, bucket: "_TokenBucket") -> bool:
        """Read and dispatch the first message of a connection, and return whether it arrived before the timeout."""
        timeout_s = _HELLO_TIMEOUT_S * (_MEMBER_PATIENCE if connection.link.authenticated_peer else 1)
        first = asyncio.create_task(self._read_message(link_id, connection, bucket))
        try:
            for _ in range(_HELLO_WAIT_STEPS):
                done, _ = await asyncio.wait({first}, timeout=(timeout_s + extra_time_s()) / _HELLO_WAIT_STEPS)
                if done:
                    first.result()
                    return True
            return False
        finally:
            first.cancel()
            await asyncio.wait({first})  # only one task may read at a time, and closing also reads

    async def _read_message(self, link_id: LinkId, connection: _ControlLink, bucket: "_TokenBucket") -> None:
        link = connection.link
        data = await link.receive()
        self._traffic.control_received += len(data)
        if not bucket.consume(len(data), asyncio.get_running_loop().time()):
            raise ProtocolError("too many messages", f"more than {self._limits.messages_per_s:g} messages per second")
        message = decode(data)
        if isinstance(message, Hello) and not connection.peer and link.authenticated_peer in ("", message.me.peer):
            connection.peer = message.me.peer
            self._origins.mark_reached(connection.peer, connection.dialed)
            connection.address = _listening_address(message, link.remote, connection.dialed)
            self.remote_addresses[connection.peer] = connection.address
            if (paths := paths_of(self._transport)) is not None:
                paths.compare_addresses(link, message.me.addresses)
        try:
            self._handle(MessageReceived(link_id, message))
        except Exception as error:  # a bug triggered by a remote message closes only this connection
            _log.exception("error while handling a message from %s", link.remote)
            raise ProtocolError("not understood", type(error).__name__) from error

    async def _write_loop(self, connection: _ControlLink, outbox: asyncio.Queue[_Outgoing | str]) -> str:
        """Send queued messages until the connection is to be closed, and return the reason for closing it.

        Raises:
            LinkClosed: If the connection is lost.
        """
        is_hello = True  # nothing may overtake the first message
        while not isinstance(outgoing := await outbox.get(), str):
            data, cleared = outgoing
            if cleared is not None and not await (cleared() if is_hello else self._ping_until(cleared, connection)):
                return "left"
            is_hello = False
            await connection.link.send(data)
            connection.queued_bytes -= len(data)
            self._traffic.control_sent += len(data)
        return outgoing

    async def _ping_until(self, cleared: Callable[[], Awaitable[bool]], connection: _ControlLink) -> bool:
        """Wait for a clearance and let pings and their replies pass, so that a slow disk does not look like a death."""
        pings = connection.ping_outbox = asyncio.Queue()

        def finish(_: object) -> None:
            connection.ping_outbox = None
            pings.put_nowait("decided")

        (decision := asyncio.ensure_future(cleared())).add_done_callback(finish)
        try:
            await self._write_loop(connection, pings)
            return decision.result()
        finally:
            decision.cancel()

    def _report_refusal(
        self,
        kind: str,
        reason: str,
        link_id: LinkId = 0,
        connection: _ControlLink | None = None,
        detail: str = "",
        *,
        other: PeerId = "",
        remote: str = "",
    ) -> None:
        if connection is not None:
            other, remote = connection.link.authenticated_peer or connection.peer, connection.link.remote
        refusal = Refusal(
            peer=self._me, what=kind, reason=reason, other=other, remote=remote, connection=link_id, detail=detail
        )
        self._emit(refusal)


class _TokenBucket:
    """A token bucket that limits the rate of messages from one peer."""

    def __init__(self, limits: ControlLinkLimits, now: float) -> None:
        self._limits = limits
        self._tokens = limits.burst
        self._last_refill = now

    def consume(self, length: int, now: float) -> bool:
        """Consume the tokens for a message of `length` bytes, and return whether it is within the rate limit."""
        limits = self._limits
        self._tokens = min(limits.burst, self._tokens + (now - self._last_refill) * limits.messages_per_s)
        self._last_refill = now
        self._tokens -= 1 + length // limits.message_bytes
        return self._tokens >= 0


def _listening_address(hello: Hello, remote: str, dialed: Sequence[str]) -> str:
    """Return the listening address of the remote peer of a connection, or an empty string if it is unknown.

    Args:
        hello: The peer's first message, which contains its port. The port that was dialed takes precedence, since it
            may differ.
        remote: The remote address of the connection.
        dialed: The addresses that this peer dialed.
    """
    if remote in (*dialed, *hello.me.addresses):  # a custom transport may use another address format
        return remote
    same_host = [address for address in dialed if parse_host(address) == remote.partition("%")[0]]
    for address in (*same_host, *hello.me.addresses):
        with suppress(ValueError):
            return join_address(remote, split_address(address)[1]) if remote else ""
    return ""
