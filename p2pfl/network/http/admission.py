"""Admits or rejects incoming connections, and reports the reason for each rejection.

The checks run in this order: free file descriptors, connection limits (total and per host), whether the first byte
starts a TLS handshake, a ticket or a free handshake slot, the handshake itself, whether the peer is banned, and the
connection limit per peer. No resources are allocated for a check until the previous checks have passed.

With encryption, a rejected connection receives at most a TLS alert, and only an authenticated peer learns that it is
banned. Without encryption, a rejected connection receives an empty 503 response.
"""

import asyncio
import errno
import os
import socket
import ssl
import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import cast

from p2pfl.network.addresses.setup_times import extra_time_s, sleep_and_record_lag
from p2pfl.network.http.handshake_slots import HandshakeSlots
from p2pfl.network.http.tls import TlsCredentials, authenticated_peer_id
from p2pfl.network.limits import TransportLimits, site_key
from p2pfl.network.paths.tickets import Tickets, find_ticket
from p2pfl.network.transport import Rejected
from p2pfl.types import PeerId

_SERVER_FULL_RESPONSE = (
    b"HTTP/1.1 503 Service Unavailable\r\nRetry-After: 1\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
)
_TLS_HANDSHAKE_BYTE = 0x16  # the first byte of every TLS connection
_TLS_REQUIRED_ALERT = (
    b"\x15\x03\x03\x00\x02\x02\x46"  # TLS alert "protocol version", sent to clients that do not use TLS
)
_RECORD_HEADER_BYTES = 5  # TLS record header: type, version and length
_MAX_RECORD_BYTES = 1 << 14
_PEEK_INTERVAL_S = 0.02  # polling interval while a ClientHello arrives in fragments
_ACCEPT_BATCH = 32  # connections accepted per pass of the event loop, whose passes are slow in a busy process
_SPARE_DESCRIPTORS = 16  # file descriptors reserved for files and outgoing connections
_SHUTDOWN_TIMEOUT_S = 0.25  # time to wait for the remote end when closing an encrypted connection
_OUT_OF_RESOURCES_ERRNOS = {errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM}
_REASONS = {  # maps OpenSSL handshake errors to reason codes
    "CALLBACK_FAILED": "other network",  # the client requested a network that the local peer is not in
    "UNSUPPORTED_PROTOCOL": "old TLS",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "no certificate",
    "CERTIFICATE_VERIFY_FAILED": "foreign certificate",
    "TLSV1_ALERT_UNKNOWN_CA": "foreign certificate",  # the client rejected the local certificate
}


@dataclass
class IncomingConnection:
    """The state of an incoming connection that was admitted."""

    host: str
    peer: PeerId  # peer ID from the client certificate; empty without encryption
    transport: asyncio.Transport
    idle_since: float | None  # None while a request is being handled
    context: ssl.SSLContext | None = None  # TLS context of the network key in use
    has_sent_request: bool = False  # whether the client has sent a request
    is_kept_open: bool = False  # whether an authenticated peer has used it for a download, and may do so again
    is_marked_for_removal: bool = False  # whether `_cleanup_loop` will drop the connection on its next pass
    was_rejected: bool = False  # whether the peer was banned when it connected, so that it only receives a ban notice


class ConnectionAcceptor:
    """A connection acceptor that enforces limits, tracks the admitted connections and closes idle ones."""

    def __init__(
        self,
        limits: TransportLimits,
        credentials: TlsCredentials | None,
        protocol_factory: Callable[[], asyncio.Protocol],
        on_rejected: Callable[[Rejected], None],
        tickets: Tickets | None = None,
    ) -> None:
        """Create the connection acceptor without opening any socket.

        Args:
            limits: Connection limits and timeouts.
            credentials: TLS credentials, or None to admit unencrypted connections.
            protocol_factory: Factory for the protocol that serves an admitted connection.
            on_rejected: Callback that is called for each rejected connection.
            tickets: The tickets that a member's port accepts. Only such a port counts authenticated connections per
                peer instead of per host, because anyone can create an identity for an invitation.
        """
        self._tickets = tickets
        self._limits = limits
        self._credentials = credentials
        self._protocol_factory = protocol_factory
        self._on_rejected = on_rejected
        self.connections: dict[asyncio.Protocol, IncomingConnection] = {}
        self.admitted_count = 0  # number of connections admitted so far
        self._accept_tasks: dict[socket.socket, asyncio.Task[None]] = {}
        self._pending: dict[asyncio.Task[None], str] = {}  # remote host of each connection not yet admitted
        self._handshakes = HandshakeSlots(limits.max_handshakes, limits.max_handshakes_per_host)
        self._max_descriptor = _max_connection_descriptor()
        # Spare file descriptor. It is freed to accept and reject a connection when all others are in use.
        self._spare_descriptor: int | None = None

    @asynccontextmanager
    async def open(self, listeners: Iterable[socket.socket]) -> AsyncIterator[None]:
        """Accept connections on `listeners` while the context is active, and close all connections on exit."""
        self._reserve_descriptor()
        for listener in listeners:
            self.add_listener(listener)
        tasks = [asyncio.create_task(self._cleanup_loop())]
        try:
            yield
        finally:
            tasks += [*self._accept_tasks.values(), *self._pending]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            for connection in self.connections.values():
                connection.transport.abort()  # even if it is already closing and waiting for the remote end
            self.connections.clear()
            if self._spare_descriptor is not None:
                os.close(self._spare_descriptor)

    def add_listener(self, listener: socket.socket) -> None:
        """Start accepting connections on an additional listening socket while the `open` context is active."""
        self._accept_tasks[listener] = asyncio.create_task(self._accept_loop(listener))

    async def remove_listener(self, listener: socket.socket) -> None:
        """Stop accepting connections on a listening socket, leaving existing connections open."""
        task = self._accept_tasks.pop(listener)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    # Accepting connections

    async def _accept_loop(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                # Avoid `loop.sock_accept` if possible, because it can leak the new socket if this task is cancelled.
                if await _wait_readable(listener):
                    for _ in range(_ACCEPT_BATCH):  # ends with `BlockingIOError` if no connection is waiting
                        sock, address = listener.accept()
                        self.adopt(sock, str(address[0]))
                else:
                    sock, address = await loop.sock_accept(listener)
                    self.adopt(sock, str(address[0]))
            except OSError as error:
                if error.errno in _OUT_OF_RESOURCES_ERRNOS:
                    await self._reject_with_spare_descriptor(listener)
                # Other errors only affect one connection, which is already closed.
            await asyncio.sleep(0)  # lets other tasks run during a flood of connections

    def adopt(self, sock: socket.socket, host: str) -> None:
        """Admit or reject a socket as an incoming connection from `host`, whichever end has opened it."""
        sock.setblocking(False)
        reason = self._exceeded_limit(sock, host)
        if reason:
            self._reject(sock, host, reason)
        else:
            task = asyncio.create_task(self._admit(sock, host))
            self._pending[task] = host
            task.add_done_callback(partial(self._on_admission_done, sock))

    def _on_admission_done(self, sock: socket.socket, task: asyncio.Task[None]) -> None:
        """Remove a finished admission task from the pending list, and close its socket if it was cancelled.

        A task that is cancelled before it starts cannot close the socket itself.
        """
        self._pending.pop(task, None)
        if task.cancelled():
            sock.close()

    def _exceeded_limit(self, sock: socket.socket, host: str) -> str:
        """Return the reason code of the limit that a new connection from `host` would exceed, or "" if none.

        If the total limit is reached, a pending connection from another site may be dropped to make room.
        """
        if sock.fileno() > self._max_descriptor:
            return "no descriptors"
        connected = self._open_connections()
        connected_hosts = [other.host for other in connected if self._tickets is None or other.was_rejected]
        sites = [site_key(other_host) for other_host in (*connected_hosts, *self._pending.values())]
        site = site_key(host)
        if sites.count(site) >= self._limits.max_connections_per_host:
            return "too many connections"
        if len(connected) + len(self._pending) >= self._limits.max_connections:
            return "" if self._evict_pending_connection(site) else "too many connections"
        if len(self._pending) >= self._max_descriptor // 2:  # strangers must leave descriptors for the members
            return "" if self._evict_pending_connection(site) else "no descriptors"
        return ""

    def _open_connections(self) -> list[IncomingConnection]:
        return [connection for connection in self.connections.values() if not connection.transport.is_closing()]

    def _evict_pending_connection(self, site: str) -> bool:
        """Drop the oldest pending connection of the busiest site to make room, and return whether one was dropped.

        A site is an IPv4 address or an IPv6 /64 network. Nothing is dropped unless the busiest site has at least two
        more pending connections than `site`.
        """
        pending_by_site = Counter(map(site_key, self._pending.values()))
        if not pending_by_site:
            return False
        busiest_site, max_pending = pending_by_site.most_common(1)[0]
        if max_pending <= pending_by_site[site] + 1:
            return False
        oldest, host = next((task, host) for task, host in self._pending.items() if site_key(host) == busiest_site)
        del self._pending[oldest]
        oldest.cancel()
        self._on_rejected(Rejected("connection", "too many connections", host))
        return True

    async def _reject_with_spare_descriptor(self, listener: socket.socket) -> None:
        """Temporarily free the reserved file descriptor in order to accept and reject the next connection."""
        await _wait_readable(listener)  # without a free descriptor, `accept` fails even if no connection is waiting
        if self._spare_descriptor is None:
            await asyncio.sleep(0.1)  # the spare descriptor is in use elsewhere, so wait for another to be closed
        else:
            os.close(self._spare_descriptor)
            self._spare_descriptor = None
            with suppress(OSError):  # the client has disconnected, or the freed descriptor is already in use
                sock, address = listener.accept()
                self._reject(sock, str(address[0]), "no descriptors")
        self._reserve_descriptor()

    def _reserve_descriptor(self) -> None:
        """Reserve a spare file descriptor unless one is already reserved."""
        if self._spare_descriptor is None:
            with suppress(OSError):
                self._spare_descriptor = os.open(os.devnull, os.O_RDONLY)

    def _reject(self, sock: socket.socket, host: str, reason: str, response: bytes = b"", detail: str = "") -> None:
        """Reject and close an incoming connection, and report the reason."""
        response = response or (_SERVER_FULL_RESPONSE if self._credentials is None else b"")
        with sock, suppress(OSError):  # either end may already have closed the socket
            sock.setblocking(False)
            sock.send(response)
        self._on_rejected(Rejected("connection", reason, host, detail=detail))

    async def _admit(self, sock: socket.socket, host: str) -> None:
        """Perform the TLS handshake if encryption is enabled, and hand the connection over to its protocol."""
        loop = asyncio.get_running_loop()
        handover = _HandoverProtocol(lambda transport: self._register_connection(transport, host))
        if self._credentials is None:
            await loop.connect_accepted_socket(lambda: handover, sock)
            return
        slot = None
        first_byte = b""
        task = asyncio.current_task()
        alerting_context = _AlertingContext(self._credentials.server_context, sock)
        try:
            async with asyncio.timeout(self._limits.idle_s + extra_time_s()):
                first_byte = await _peek(sock, 1)
                if first_byte[0] != _TLS_HANDSHAKE_BYTE:
                    self._reject(sock, host, "no TLS", _TLS_REQUIRED_ALERT)
                    return
                # Wait for the complete ClientHello, up to one record, before taking a slot.
                header = await _peek(sock, _RECORD_HEADER_BYTES)
                hello = await _peek(sock, _RECORD_HEADER_BYTES + min(int.from_bytes(header[3:5]), _MAX_RECORD_BYTES))
                if self._tickets is not None and (ticket := find_ticket(hello)):
                    sock.recv(len(hello))
                    if not self._tickets.redeem(ticket, sock):
                        self._reject(sock, host, "unknown ticket")
                    return
            async with asyncio.timeout(self._limits.handshake_s + extra_time_s()):
                slot = await self._handshakes.acquire(site_key(host), lambda: self._cancel_handshake(task, host))
            await loop.connect_accepted_socket(
                lambda: handover,
                sock,
                ssl=cast(ssl.SSLContext, alerting_context),
                ssl_handshake_timeout=self._limits.handshake_s + extra_time_s(),
                ssl_shutdown_timeout=_SHUTDOWN_TIMEOUT_S,
            )
        except TimeoutError:
            with suppress(OSError):
                sock.recv(_MAX_RECORD_BYTES)  # closing with unread data would send a reset instead of the response
            self._reject(sock, host, "handshake too slow" if first_byte else "said nothing")
        except OSError as error:  # includes ssl.SSLError
            reason = (
                "former key"
                if self._credentials.requested_retired_key(alerting_context.tls)
                else _handshake_failure_reason(error)
            )
            self._reject(sock, host, reason, b"", str(error))
        finally:
            if slot is not None:
                self._handshakes.release(slot)

    def _cancel_handshake(self, task: asyncio.Task[None] | None, host: str) -> None:
        """Cancel a slow TLS handshake to free its slot for another connection."""
        if task is not None and self._pending.pop(task, None) is not None:
            task.cancel()
            self._on_rejected(Rejected("connection", "handshake too slow", host))

    def _register_connection(self, transport: asyncio.Transport, host: str) -> asyncio.Protocol | None:
        """Register a connection and return its protocol, or return None if its certificate identifies no peer."""
        peer = ""
        context = None
        banned = False
        if self._credentials is not None:
            tls = transport.get_extra_info("ssl_object")
            peer, context = authenticated_peer_id(tls), tls.context
            banned = self._credentials.is_banned(peer)
            if not peer or banned:
                self._on_rejected(Rejected("connection", "banned" if peer else "foreign certificate", host, peer))
            if not peer:
                return None
            if sum(other.peer == peer for other in self._open_connections()) >= self._limits.max_connections_per_peer:
                self._on_rejected(Rejected("connection", "too many connections", host, peer))
                return None
        protocol = self._protocol_factory()
        self.admitted_count += not banned
        now = asyncio.get_running_loop().time()
        self.connections[protocol] = IncomingConnection(host, peer, transport, now, context, was_rejected=banned)
        return protocol

    def stop_keeping(self, peer: PeerId) -> None:
        """Close a peer's download connections after the ordinary idle time, unless it downloads again."""
        for connection in self.connections.values():
            connection.is_kept_open &= connection.peer != peer

    def is_banned(self, connection: IncomingConnection) -> bool:
        """Return whether the peer of a connection is banned, in which case it only receives a ban notice."""
        return self._credentials is not None and self._credentials.is_banned(connection.peer)

    def is_still_authorized(self, connection: IncomingConnection) -> bool:
        """Return whether an open connection would still be admitted under the current network keys and bans."""
        if self._credentials is None:
            return True
        return not self._credentials.is_banned(connection.peer) and self._credentials.is_key_accepted(
            connection.context
        )

    # Admitted connections

    async def _cleanup_loop(self) -> None:
        """Close idle connections and the connections of banned peers, checking at least once per second."""
        loop = asyncio.get_running_loop()
        while True:
            await sleep_and_record_lag(min(1.0, self._limits.idle_s / 4))
            idle_s = self._limits.idle_s + extra_time_s()
            for protocol, connection in list(self.connections.items()):
                max_idle_s = self._limits.keep_s if connection.is_kept_open else idle_s
                if connection.transport.is_closing():
                    if connection.is_marked_for_removal:
                        del self.connections[protocol]
                    connection.is_marked_for_removal = (
                        True  # keep it for one more pass, since its socket may still be open
                    )
                elif self.is_banned(connection) and not connection.is_marked_for_removal:
                    connection.is_marked_for_removal = True  # give the peer time to receive the ban notice
                elif self.is_banned(connection):
                    connection.transport.abort()
                    if not connection.was_rejected:
                        self._on_rejected(Rejected("connection", "banned", connection.host, connection.peer))
                elif connection.idle_since is not None and not self.is_still_authorized(connection):
                    connection.transport.abort()
                elif connection.idle_since is not None and loop.time() - connection.idle_since > max_idle_s:
                    connection.transport.abort()
                    if not connection.has_sent_request:
                        self._on_rejected(Rejected("connection", "said nothing", connection.host, connection.peer))


class _HandoverProtocol(asyncio.Protocol):
    """A temporary protocol that hands a new connection to its real protocol, or aborts it before reading data."""

    def __init__(self, register: Callable[[asyncio.Transport], asyncio.Protocol | None]) -> None:
        self._register = register

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast(asyncio.Transport, transport)
        protocol = self._register(transport)
        if protocol is None:
            transport.abort()
        else:
            transport.set_protocol(protocol)
            protocol.connection_made(cast(asyncio.Transport, _CloseOnceTransport(transport)))


class _CloseOnceTransport:
    """A transport wrapper that ignores repeated `close` calls.

    asyncio cannot abort a TLS transport that was closed twice, and aiohttp closes every WebSocket twice. The socket
    would then stay open until the remote end closes it, even after the local peer has left. `loop.sendfile` does not
    accept this wrapper, but it is not used here.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport

    def __getattr__(self, name: str) -> object:
        return getattr(self._transport, name)

    def close(self) -> None:
        """Close the wrapped transport unless it is already closing."""
        if not self._transport.is_closing():
            self._transport.close()


class _AlertingContext:
    """An SSL context wrapper that sends the TLS alert of a failed handshake, which asyncio would discard."""

    def __init__(self, context: ssl.SSLContext, sock: socket.socket) -> None:
        self._context = context
        self._sock = sock
        self.tls: ssl.SSLObject | None = None  # set when the handshake starts

    def wrap_bio(
        self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, server_side: bool, server_hostname: str | None
    ) -> "_AlertingSslObject":
        """Call `ssl.SSLContext.wrap_bio`, and wrap the result so that a failed handshake sends its TLS alert."""

        def send_alert() -> None:
            with suppress(OSError):
                self._sock.send(outgoing.read())

        tls = self._context.wrap_bio(incoming, outgoing, server_side=server_side, server_hostname=server_hostname)
        self.tls = tls
        return _AlertingSslObject(tls, send_alert)


class _AlertingSslObject:
    """An `ssl.SSLObject` wrapper that sends the TLS alert when the handshake fails.

    The other methods that asyncio uses are delegated unchanged.
    """

    def __init__(self, tls: ssl.SSLObject, send_alert: Callable[[], None]) -> None:
        self._tls = tls
        self._send_alert = send_alert
        self.read = tls.read
        self.write = tls.write
        self.unwrap = tls.unwrap
        self.getpeercert = tls.getpeercert
        self.cipher = tls.cipher
        self.compression = tls.compression

    @property
    def context(self) -> ssl.SSLContext:
        """The TLS context of the network key that the remote end uses."""
        return self._tls.context

    def do_handshake(self) -> None:
        """Perform the TLS handshake, and send the TLS alert to the client if the handshake fails."""
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError, ssl.SSLSyscallError:
            raise
        except ssl.SSLError:
            self._send_alert()
            raise


async def _peek(sock: socket.socket, count: int) -> bytes:
    """Wait for the first `count` bytes on a socket, and return them without consuming them."""
    while True:
        try:
            if len(peeked := sock.recv(count, socket.MSG_PEEK)) >= count:
                return peeked
            if not peeked:
                raise ConnectionResetError(errno.ECONNRESET, "the client closed the connection without sending data")
        except BlockingIOError:
            if await _wait_readable(sock):
                continue
        await asyncio.sleep(_PEEK_INTERVAL_S)  # unread bytes keep the socket readable, so polling is required


async def _wait_readable(sock: socket.socket) -> bool:
    """Wait until a socket is readable and return True, or return False if the event loop does not support this."""
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    try:
        loop.add_reader(sock, readable.set)
    except NotImplementedError:
        return False
    try:
        await readable.wait()
    finally:
        loop.remove_reader(sock)
    return True


def _handshake_failure_reason(error: OSError) -> str:
    """Return the reason code under which a failed TLS handshake is counted."""
    if isinstance(error, ConnectionAbortedError):
        return "handshake too slow"  # raised by asyncio's handshake timeout
    reason = getattr(error, "reason", None)
    return _REASONS.get(reason or "", "broken handshake")


def _max_connection_descriptor() -> int:
    """Return the highest file descriptor number that an incoming connection may use.

    The system always assigns the lowest free number, so this bound keeps some descriptors free for other uses.
    """
    if sys.platform == "win32":
        return sys.maxsize
    import resource

    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return sys.maxsize if limit == resource.RLIM_INFINITY else max(0, limit - _SPARE_DESCRIPTORS)
