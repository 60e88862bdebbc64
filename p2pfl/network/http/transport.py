"""Implements the transport between machines with aiohttp, on a single port and encrypted by default.

    GET /v1/control        WebSocket that carries binary control messages
    GET /v1/forward        WebSocket that carries only signals, for other modes of the same network (see `paths`)
    GET /v1/body/TOKEN     body of known length, streamed into the receiver's buffer
    GET /v1/status         status of the peer as JSON, for commands that list the network

Models are always downloaded by the receiver, so a request that has a body is rejected without reading the body. A
connection that sends no complete request for a few seconds is closed. The module `admission` accepts connections,
`uploads` serves bodies, and `client` connects to other peers.
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from weakref import WeakKeyDictionary, WeakSet

from aiohttp import web

from p2pfl.errors import FetchError, Unreachable
from p2pfl.network.addresses.host_port import indirect_peer, join_address, parse_host
from p2pfl.network.addresses.interfaces import host_with_scope
from p2pfl.network.http.admission import ConnectionAcceptor, IncomingConnection
from p2pfl.network.http.client import MAX_STATUS_BYTES, PeerHttpClient, fetch_status, open_client
from p2pfl.network.http.connection_loss import suppress_double_close_errors
from p2pfl.network.http.listeners import DEFAULT_PORT, bind_listeners, local_port, track_address_changes
from p2pfl.network.http.rebinding import is_safe_host_header
from p2pfl.network.http.tls import TlsCredentials
from p2pfl.network.http.uploads import BodyUploader, error_response, retry_later_response
from p2pfl.network.http.web_server import SHUTDOWN_TIMEOUT_S, create_runner
from p2pfl.network.http.websockets import CLOSE_TIMEOUT_S, WebSocketLink
from p2pfl.network.limits import SenderRateLimiter, TransportLimits
from p2pfl.network.paths.finder import LocalEndpoint, PathFinder, serve_signals
from p2pfl.network.paths.signals import SIGNALS_HEADER
from p2pfl.network.transport import BANNED_STATUS, Link, Rejected, TransportHandlers

__all__ = ["DEFAULT_PORT", "HttpTransport", "TransportLimits", "fetch_status"]

_FORWARD_PATH = "/v1/forward"
_OTHER_MODE = "the peer belongs to this network, but is in a different mode (p2pfl start, serve or forward)"
_BURST_S = 5.0  # a burst may contain as many requests as the rate limit allows in this time


class HttpTransport:
    """A `Transport` that exchanges control messages and bodies with other peers over HTTP.

    Attributes:
        paths: The component that calls back and forwards. None without encryption, and until the transport is serving.
    """

    def __init__(
        self,
        hosts: tuple[str, ...] = ("0.0.0.0",),
        port: int | None = None,
        advertised: Callable[[], tuple[str, ...]] | None = None,
        limits: TransportLimits | None = None,
        credentials: TlsCredentials | None = None,
        interface: str | None = None,
        present: Callable[[], Sequence[str]] | None = None,
        *,
        announced: Sequence[str] = (),
        forwards: bool = True,
        user_addresses: Container[str] = (),
    ) -> None:
        """Configure the HTTP transport without opening any socket until `serve` is entered.

        Args:
            hosts: IP addresses to listen on.
            port: Port to listen on, which must be free. None selects the first free port starting at 7470, and 0 lets
                the system choose.
            advertised: Function that returns the addresses at which other peers can reach this machine. Needed if
                `hosts` contains a wildcard.
            limits: Limits on the connections, requests and transfers of other peers.
            credentials: Credentials for mutual TLS. None selects plain HTTP, which is open to anyone who can reach the
                port.
            interface: Name or address of the network interface for outgoing connections, or None for all interfaces.
            present: Function that returns the current addresses to listen on. Needed if `hosts` can change.
            announced: Addresses at which other sites reach this transport, as host:port, or host for the same port.
            forwards: Whether to forward connections for members that cannot dial each other.
            user_addresses: The peer addresses that the user gave, which may use a proxy even if they are private.
        """
        self._hosts, self._get_current_hosts = hosts, present
        self._requested_port = port
        self._advertised = advertised or (lambda: hosts)
        self._limits = limits or TransportLimits()
        self.interface = interface
        self.credentials = credentials
        self.paths: PathFinder | None = None
        self._announced = announced
        self._forwards = forwards
        self._user_addresses = user_addresses
        self._port = 0
        self._service: TransportHandlers | None = None  # None when not serving or when shutting down
        self._client: PeerHttpClient | None = None
        self._acceptor: ConnectionAcceptor | None = None
        self._links: WeakSet[WebSocketLink] = WeakSet()  # control connections, incoming and outgoing
        self._requests: set[asyncio.Task[object]] = set()  # tasks that are handling requests

    @property
    def port(self) -> int:
        """The port on which the transport listens while it is serving."""
        return self._port

    @property
    def addresses(self) -> tuple[str, ...]:
        return (*self._announced_addresses, *(join_address(host, self._port) for host in self._advertised()))

    @property
    def _announced_addresses(self) -> tuple[str, ...]:
        return tuple(
            address if parse_host(address) else join_address(address.strip("[]"), self._port)
            for address in self._announced
        )

    @property
    def admitted_count(self) -> int:
        """The number of incoming connections admitted since the server started."""
        return self._acceptor.admitted_count if self._acceptor is not None else 0

    # Serving

    @asynccontextmanager
    async def serve(self, service: TransportHandlers) -> AsyncIterator[None]:
        """Run the HTTP server and allow outgoing connections while the context is active.

        Raises:
            NetworkError: The requested port is in use, or an address cannot be bound.
        """
        limits = self._limits
        app = web.Application(middlewares=[self._check_request])
        app.router.add_get("/v1/control", self._serve_link, allow_head=False)
        app.router.add_get(_FORWARD_PATH, self._serve_link, allow_head=False)
        app.router.add_get("/v1/body/{token}", self._serve_body, allow_head=False)
        app.router.add_get("/v1/status", self._serve_status, allow_head=False)
        runner = create_runner(app, f"{__name__}.server", limits, limits.keep_s)
        async with AsyncExitStack() as stack:  # cleanup runs in reverse order
            stack.enter_context(suppress_double_close_errors())
            bound = bind_listeners(self._hosts, self._requested_port)
            stack.callback(_close_listeners, bound)
            self._port = local_port(next(iter(bound.values())))
            await runner.setup()
            stack.push_async_callback(runner.cleanup)
            protocol = runner.server
            assert protocol is not None  # set by `runner.setup`
            self._rate_limiter = SenderRateLimiter(limits.max_requests_per_s, _BURST_S * limits.max_requests_per_s)
            self._uploads = BodyUploader(limits)
            client = self._client = await stack.enter_async_context(
                open_client(
                    limits,
                    self.credentials,
                    self.interface,
                    user_addresses=self._user_addresses,
                    open_stream=self._open_stream,
                )
            )
            if self.credentials is not None:
                endpoint = self._local_endpoint(self.credentials, service)
                self.paths = PathFinder(endpoint, limits, client.open_forwarder_link, client.time_transfer)
            tickets = self.paths.tickets if self.paths is not None else None
            self._acceptor = ConnectionAcceptor(limits, self.credentials, protocol, service.on_rejected, tickets)
            await stack.enter_async_context(self._acceptor.open(bound.values()))
            if self.paths is not None:
                stack.push_async_callback(self.paths.close)
            if self._get_current_hosts is not None:
                stack.push_async_callback(
                    _cancel_and_wait,
                    asyncio.create_task(track_address_changes(bound, self._get_current_hosts, self._acceptor)),
                )
            stack.push_async_callback(self._shut_down)
            if self.credentials is not None:
                rekey_task = asyncio.create_task(self._close_retired_key_links(self.credentials))
                stack.push_async_callback(_cancel_and_wait, rekey_task)
            self._service = service
            yield

    def _local_endpoint(self, credentials: TlsCredentials, service: TransportHandlers) -> LocalEndpoint:
        def adopt(sock: socket.socket, host: str) -> None:
            assert self._acceptor is not None  # set before the first link is opened
            self._acceptor.adopt(sock, host)

        return LocalEndpoint(
            peer=credentials.peer,
            network=credentials.ring.name,
            is_banned=lambda peer: peer in credentials.ring.banned,
            adopt=adopt,
            interface=self.interface,
            port=self._port,
            announced=self._announced_addresses,
            addresses=lambda: self.addresses,
            forwards=self._forwards,
            on_found=service.on_found,
            on_rejected=service.on_rejected,
            on_unlinked=lambda peer: self._acceptor.stop_keeping(peer) if self._acceptor is not None else None,
        )

    async def _shut_down(self) -> None:
        """Shut down the server by aborting uploads, closing control connections cleanly and ending open requests."""
        self._service = None
        self._uploads.abort_all()
        await asyncio.gather(*(link.close("left") for link in tuple(self._links)))
        if self._requests:
            await asyncio.wait(self._requests, timeout=SHUTDOWN_TIMEOUT_S)
        for task in self._requests:
            task.cancel()
        await asyncio.gather(*self._requests, return_exceptions=True)

    @web.middleware
    async def _check_request(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        acceptor = self._acceptor
        service = self._service
        task = asyncio.current_task()
        connection = acceptor.connections.get(request.protocol) if acceptor is not None else None
        if acceptor is None or connection is None or task is None or service is None:
            return error_response(503, "this peer is shutting down")
        if acceptor.is_banned(connection):
            return error_response(BANNED_STATUS, "banned")
        if not acceptor.is_still_authorized(connection):  # opened before a key rotation, and would now be rejected
            connection.transport.abort()
            return error_response(403, "the network key has changed")
        has_forwarding_key = self.credentials is not None and self.credentials.is_forwarding_key(connection.context)
        if has_forwarding_key != (request.path == _FORWARD_PATH):
            return error_response(404, "this route needs another key")
        connection.idle_since, connection.has_sent_request = None, True
        self._requests.add(task)
        loop = asyncio.get_running_loop()
        try:
            error = _find_request_error(request, self.credentials is not None)
            if error is not None:
                status, reason, text = error
                service.on_rejected(Rejected("request", reason, connection.host, connection.peer))
                return error_response(status, text)
            if not self._rate_limiter.try_acquire(connection.peer or connection.host, loop.time()):
                service.on_rejected(Rejected("request", "too many requests", connection.host, connection.peer))
                return retry_later_response("too many requests. Try again later.", 429)
            return await handler(request)
        finally:
            self._requests.discard(task)
            connection.idle_since = loop.time()

    async def _serve_link(self, request: web.Request) -> web.StreamResponse:
        """Upgrade a request to a WebSocket, and serve it as a control link or a forwarder link until it closes."""
        is_control = request.path != _FORWARD_PATH
        response = web.WebSocketResponse(
            max_msg_size=self._limits.max_message_bytes + 1,  # aiohttp also rejects messages of exactly the limit
            compress=False,
            heartbeat=self._limits.heartbeat_for(is_control),
            timeout=CLOSE_TIMEOUT_S,
        )
        try:
            await response.prepare(request)
        except ConnectionError:  # the client closed the connection during the WebSocket upgrade
            return error_response(503, "the connection was closed")  # aiohttp cannot finish a half-prepared WebSocket
        connection = self._connection_for(request)
        peer, context = (connection.peer, connection.context) if connection is not None else ("", None)
        signals = request.headers.get(SIGNALS_HEADER)
        is_forwarded = signals == "forwarded"
        source = request.get_extra_info("peername")  # None if the client has already closed the connection
        host = host_with_scope(source) if source else request.remote or ""
        link = WebSocketLink(response, "" if is_forwarded else host, peer, context)
        self._links.add(link)
        try:
            if self.paths is not None and self.credentials is not None:
                network = self.credentials.ring.name if is_control else request.query.get("network", "")[:64]
                tracked = self.paths.add_link(link, network, is_control=is_control, is_forwarded=is_forwarded)
                if signals is not None:
                    await self.paths.greet(tracked)
            if self._service is not None:
                await (self._service.accept(link) if is_control else serve_signals(link))
        finally:
            await link.close("left")
        return response

    async def _serve_body(self, request: web.Request) -> web.StreamResponse:
        if self._service is None:
            return error_response(503, "this peer is shutting down")
        claimed_peer = request.query.get("peer", "")[:64]
        connection = self._connection_for(request)
        peer = claimed_peer if self.credentials is None else connection.peer if connection is not None else ""
        if connection is not None:
            connection.is_kept_open = bool(connection.peer)
        return await self._uploads.serve(self._service, request, peer)

    async def _serve_status(self, request: web.Request) -> web.StreamResponse:
        if self._service is None:
            return error_response(503, "this peer is shutting down")
        size = request.query.get("size", "")[:9]  # `doctor` asks for padding to test large packets
        status = self._service.get_status().ljust(min(int(size), MAX_STATUS_BYTES) if size.isdecimal() else 0)
        return web.Response(body=status, content_type="application/json")

    def _connection_for(self, request: web.Request) -> IncomingConnection | None:
        return (
            self._acceptor.connections.get(request.protocol)
            if self._acceptor is not None and request.protocol
            else None
        )

    async def _close_retired_key_links(self, credentials: TlsCredentials) -> None:
        """Periodically close control connections that use a retired network key, so that members reconnect.

        Connections are only closed after a delay, because members receive the new key over these same connections.
        """
        loop, grace_s = asyncio.get_running_loop(), self._limits.retired_key_grace_s
        outdated_since: WeakKeyDictionary[WebSocketLink, float] = WeakKeyDictionary()
        while True:
            await asyncio.sleep(min(1.0, grace_s / 4))
            now = loop.time()
            outdated = [
                link for link in tuple(self._links) if not (link.is_closed or credentials.is_key_accepted(link.context))
            ]
            overdue = [link for link in outdated if now - outdated_since.setdefault(link, now) >= grace_s]
            closings = (link.close("the network key has changed") for link in overdue)
            await asyncio.gather(*closings, return_exceptions=True)  # a link is closed even if closing it raises

    # Outgoing connections

    async def connect(self, address: str) -> Link:
        if self._service is None or self._client is None:
            raise Unreachable("this peer has left the network")
        paths, peer = self.paths, indirect_peer(address)
        self._raise_if_other_mode(address)
        try:
            link = await self._client.connect(address)
        except Unreachable as error:
            if paths is not None and peer:
                paths.report_failure(peer)
            elif error.reason == "other key":
                await self._check_other_modes(address)
            raise
        self._links.add(link)
        if paths is not None and self.credentials is not None:
            paths.add_link(link, self.credentials.ring.name, address=address, is_forwarded=bool(peer))
        return link

    async def _check_other_modes(self, address: str) -> None:
        """Raise `Unreachable` if a member in another mode answers at an address, and use that member to forward."""
        if self.paths is None or self.credentials is None:
            return
        with suppress(Unreachable):
            if self._service is not None and self._service.on_found is not None:
                await self.paths.connect_to_forwarder(address)
        self._raise_if_other_mode(address)
        credentials = self.credentials.for_other_mode()
        if credentials is not None:  # without a forwarder link, only a request with the other mode's key shows it
            try:
                await fetch_status(address, self._limits.connect_s, credentials, self.interface)
            except Unreachable:
                return
            raise Unreachable(_OTHER_MODE, address=address, answered=True, reason="other mode")

    def _raise_if_other_mode(self, address: str) -> None:
        link = self.paths.forwarder_link(address) if self.paths is not None else None
        greeting = link.greeting if link is not None else None
        if greeting is not None and self.credentials is not None and greeting.network != self.credentials.ring.name:
            use = ", so it only forwards connections to the other members" if greeting.forwards else ""
            raise Unreachable(f"{_OTHER_MODE}{use}", address=address, answered=True, reason="other mode")

    async def _open_stream(self, peer: str) -> socket.socket:
        if self.paths is None:
            raise OSError("indirect connections need encryption")
        return await self.paths.open_stream(peer)

    async def fetch(self, address: str, token: str, peer: str, into: memoryview, owner: str = "") -> None:
        if self._service is None or self._client is None:
            raise FetchError("unreachable", "this peer has left the network")
        try:
            await self._client.fetch(address, token, peer, into, owner)
        except FetchError as error:
            if self.paths is not None and error.reason in ("unreachable", "wrong peer", "broken off", "too slow"):
                self.paths.report_failure(indirect_peer(address))
            raise


def _close_listeners(bound: Mapping[str, socket.socket]) -> None:
    for listener in bound.values():
        listener.close()


async def _cancel_and_wait(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


def _find_request_error(request: web.Request, encrypted: bool) -> tuple[int, str, str] | None:
    """Check the headers of an HTTP request, and return the rejection details, or None if the request is valid.

    The details are the HTTP status, the reason code to count, and the message for the client.
    """
    if "Content-Encoding" in request.headers:
        return 415, "compressed", "compressed request bodies are not supported"
    if request.headers.get("Content-Length", "0") != "0" or "Transfer-Encoding" in request.headers:
        return 413, "has a body", "requests to this server must not have a body"
    if "Origin" in request.headers:
        return 403, "from a web page", ("requests from web pages are not allowed")  # blocks pages in a local browser
    if not encrypted and not is_safe_host_header(request.headers.get("Host")):  # with TLS, browsers lack a certificate
        return (
            421,
            "from a web page",
            (
                "this host name is not allowed because a web page could use it for DNS rebinding. Use the IP address "
                "instead."
            ),
        )
    return None
