"""Opens HTTP connections to other peers for control messages, body downloads and status requests.

With TLS, a connection uses the newest network key that both ends know.
"""

import asyncio
import re
import socket
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Container
from contextlib import AsyncExitStack, asynccontextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, TypeAlias
from urllib.parse import quote
from weakref import WeakSet, ref

import aiohttp
from aiohttp.client import ClientTimeout
from aiohttp.client_proto import ResponseHandler

from p2pfl.errors import FetchError, Unreachable
from p2pfl.network.addresses.host_port import indirect_peer, is_loopback_host, join_address, split_address
from p2pfl.network.addresses.setup_times import extra_time_s
from p2pfl.network.addresses.sockets import (
    CONNECT_S,
    connect_directly,
    open_socket,
    prefer_direct_route,
    proxy_in_use,
)
from p2pfl.network.http.connect_errors import (
    NOT_A_PEER,
    WrongPeerError,
    is_unknown_key_error,
    translate_connection_errors,
)
from p2pfl.network.http.connection_loss import enable_keepalive
from p2pfl.network.http.downloads import receive_body
from p2pfl.network.http.tls import TlsCredentials, authenticated_peer_id
from p2pfl.network.http.websockets import WebSocketLink
from p2pfl.network.limits import TransportLimits
from p2pfl.network.paths.signals import SIGNALS_HEADER
from p2pfl.network.transport import BANNED_STATUS
from p2pfl.seeds import derive_seed
from p2pfl.trust.network_key import KeyRing
from p2pfl.types import PeerId

MAX_STATUS_BYTES = 1 << 16
_PADDING_BYTES = 4096  # per header
_BODY_PATH_PREFIX = "/v1/body/"
_RETRY_STATUSES = (429, 503)  # HTTP status codes after which a download is retried
_MIN_WAIT_S, _MAX_WAIT_S = 0.2, 8.0  # bounds of the delay between two attempts
_MAX_TIMED_TRANSFERS, _MAX_TIMING_S = 4, 0.1  # `time_transfer` stops at whichever comes first
_OpenStream: TypeAlias = Callable[[PeerId], Awaitable[socket.socket]]

# ID of the peer that must answer the current task's request, or "" to accept any peer.
_expected_peer: ContextVar[PeerId] = ContextVar("owner", default="")


# A weak reference, because connections keep a copy of the context, and the timer refers to the task and its buffer.
_request_timer: ContextVar[ref[asyncio.Timeout]] = ContextVar("timer")


@asynccontextmanager
async def _request_timeout(seconds: float) -> AsyncIterator[None]:
    """Limit the time of the requests in the block, apart from opening a connection, which has limits of its own.

    If the connection was slow to open, the limit grows, because the handshake and the request cross the same path.
    """
    async with asyncio.timeout(seconds) as timer:
        token = _request_timer.set(ref(timer))
        try:
            yield
        finally:
            _request_timer.reset(token)


class _VerifyingConnector(aiohttp.TCPConnector):
    """An aiohttp connector that also uses proxies and indirect addresses, and verifies the remote peer's identity.

    See `open_client` for the arguments. `settings` are passed to aiohttp.
    """

    def __init__(
        self,
        credentials: TlsCredentials | None,
        interface: str | None,
        user_addresses: Container[str],
        open_stream: _OpenStream | None = None,
        handshake_s: float | None = None,
        **settings: Any,
    ) -> None:
        super().__init__(limit=0, **settings)
        self._credentials = credentials
        self._interface = interface
        self._user_addresses = user_addresses
        self._open_stream = open_stream
        self._handshake_s = handshake_s
        self._opened_transports: WeakSet[asyncio.Transport] = WeakSet()

    async def _create_connection(
        self, req: aiohttp.ClientRequest, traces: list[Any], timeout: ClientTimeout
    ) -> ResponseHandler:
        address = join_address(req.url.host or "", req.url.port or 0)
        loop, timer = asyncio.get_running_loop(), _request_timer.get()()
        assert timer is not None  # every request has a timer
        start_time, deadline = loop.time(), timer.when() or 0.0
        timer.reschedule(None)
        try:
            try:
                sock = await self._open_socket(address, req, timeout.sock_connect or CONNECT_S)
            finally:
                extra_s = extra_time_s(loop.time() - start_time)
                timer.reschedule(deadline + loop.time() - start_time + extra_s)
            async with asyncio.timeout(self._handshake_s and self._handshake_s + extra_s):
                return await self._start_tls(sock, req, address)
        except OSError as error:  # includes TimeoutError and ssl.SSLError
            raise aiohttp.ClientConnectorError(req.connection_key, error) from error

    async def _open_socket(self, address: str, req: aiohttp.ClientRequest, connect_s: float) -> socket.socket:
        if not isinstance(req.ssl, ssl.SSLContext):  # unencrypted traffic never passes a proxy or another member
            return await connect_directly(address, self._interface, connect_s)
        if (peer := indirect_peer(address)) and self._open_stream is not None:
            return await self._open_stream(peer)
        is_user_address = address in self._user_addresses
        return await open_socket(address, self._interface, is_user_address=is_user_address, connect_s=connect_s)

    async def _start_tls(self, sock: socket.socket, req: aiohttp.ClientRequest, address: str) -> ResponseHandler:
        """Perform the TLS handshake on a connected socket, or raise `ProxyError` if the proxy interferes with it."""
        loop = asyncio.get_running_loop()
        try:
            _, protocol = await loop.create_connection(
                lambda: ResponseHandler(loop=loop),
                sock=sock,
                ssl=req.ssl if isinstance(req.ssl, ssl.SSLContext) else None,
                server_hostname=req.server_hostname,
            )
        except (ssl.SSLError, ConnectionResetError) as error:
            if (proxy := proxy_in_use(address)) is None or is_unknown_key_error(error):
                raise
            prefer_direct_route(proxy, address)
            raise proxy.interception_error() from error
        return protocol

    async def connect(
        self, req: aiohttp.ClientRequest, traces: list[Any], timeout: ClientTimeout
    ) -> aiohttp.connector.Connection:
        host = req.url.host or ""
        if not hasattr(aiohttp.TCPConnector, "_create_connection") and not is_loopback_host(host):
            # aiohttp would open the socket itself, regardless of the chosen interface, proxies and forwarders.
            text = "this release of aiohttp lacks TCPConnector._create_connection, which p2pfl needs. Upgrade p2pfl."
            raise Unreachable(text, address=join_address(host, req.url.port or 0))
        connection = await super().connect(req, traces, timeout)
        if connection.transport is not None and connection.transport not in self._opened_transports:
            self._opened_transports.add(connection.transport)
            if req.url.path.startswith(_BODY_PATH_PREFIX):
                enable_keepalive(connection.transport)
        if self._credentials is not None:
            transport, expected_peer = connection.transport, _expected_peer.get()
            authenticated_peer = (
                authenticated_peer_id(transport.get_extra_info("ssl_object")) if transport is not None else ""
            )
            # A forwarder need not be one of the peers that may take part.
            credentials = self._credentials.forwarding if req.url.path == "/v1/forward" else self._credentials
            problem = "the peer at this address is banned" if credentials.is_banned(authenticated_peer) else ""
            if not authenticated_peer or (expected_peer and authenticated_peer != expected_peer):
                problem = f"{authenticated_peer or 'an unidentified peer'} answered instead of the expected peer"
            if problem:
                connection.close()
                raise WrongPeerError(problem)
        return connection

    def abort_all(self) -> None:
        """Abort all connections opened by this connector instead of waiting for them to close cleanly."""
        for transport in self._opened_transports:
            transport.abort()


class PeerHttpClient:
    """The client side of the HTTP transport, which connects to other peers and downloads bodies from them.

    Links and downloads use separate sessions, so that a link never takes over an idle download connection.
    """

    def __init__(
        self,
        limits: TransportLimits,
        credentials: TlsCredentials | None,
        link_session: aiohttp.ClientSession,
        session: aiohttp.ClientSession,
        create_connector: Callable[[], _VerifyingConnector],
    ) -> None:
        self._create_connector = create_connector
        self._link_session = link_session
        self._limits = limits
        self._credentials = credentials
        self._session = session

    async def connect(self, address: str) -> WebSocketLink:
        """Open a control connection, or raise `Unreachable`."""
        return await self._open_link(address, self._credentials, "control")

    async def open_forwarder_link(self, address: str, network: str, ring: KeyRing | None) -> WebSocketLink:
        """Open a forwarder link for a process of `network`, or raise `Unreachable`. See `PathFinder.use_forwarders`."""
        assert self._credentials is not None  # only encrypted transports have a `PathFinder`
        credentials = self._credentials.forwarding if ring is None else self._credentials.with_ring(ring)
        return await self._open_link(address, credentials, f"forward?network={quote(network, safe='')}")

    async def _open_link(self, address: str, credentials: TlsCredentials | None, path: str) -> WebSocketLink:
        limits, is_indirect = self._limits, bool(indirect_peer(address))
        signals = {SIGNALS_HEADER: "forwarded" if is_indirect else "direct"}

        async def open_websocket(options: _RequestOptions) -> aiohttp.ClientWebSocketResponse:
            websocket: aiohttp.ClientWebSocketResponse = await self._link_session.ws_connect(
                options.url(address, path),
                max_msg_size=limits.max_message_bytes + 1,  # aiohttp also rejects messages of exactly the limit
                compress=0,
                heartbeat=limits.heartbeat_for(path == "control"),
                **{"headers": signals, **options.settings},
            )
            return websocket

        async with (
            translate_connection_errors(address, credentials is not None),
            _request_timeout(limits.connect_s + (limits.handshake_s if credentials is not None else 0.0)),
        ):
            websocket = await _request_with_key_fallback(credentials, open_websocket)
        host = "" if is_indirect else split_address(address)[0]
        tls = websocket.get_extra_info("ssl_object") if credentials is not None else None
        return (
            WebSocketLink(websocket, host)
            if tls is None
            else WebSocketLink(websocket, host, authenticated_peer_id(tls), tls.context)
        )

    async def time_transfer(self, peer: PeerId, address: str) -> float:
        """Return the seconds that a status of `MAX_STATUS_BYTES` takes to arrive from a peer, or raise `Unreachable`.

        The time is the best of a few transfers. It excludes opening the connection, which is a new one, because an idle
        one may have been lost.
        """
        _expected_peer.set(peer)  # see `fetch`
        connect_s = self._limits.connect_s
        try:
            async with _status_session(address, connect_s, self._credentials, self._create_connector()) as request:
                await request(0)
                times: list[float] = []
                while len(times) < _MAX_TIMED_TRANSFERS and sum(times) < _MAX_TIMING_S:
                    start_time = time.perf_counter()  # the loop's clock is too coarse on Windows
                    await request(MAX_STATUS_BYTES)
                    times.append(time.perf_counter() - start_time)
                return min(times)
        finally:
            _expected_peer.set("")

    async def fetch(self, address: str, token: str, peer: str, into: memoryview, owner: PeerId = "") -> None:
        """Download a body from a peer into the buffer `into`, retrying with backoff while the peer is busy.

        See `Transport.fetch` for the arguments.
        """
        _expected_peer.set(owner)  # applies to this task only, so concurrent downloads must run in separate tasks
        path = f"body/{quote(token, safe='')}"
        busy = False  # whether the remote peer has asked for a later retry
        try:
            async with _request_timeout(self._limits.stall_s + len(into) / self._limits.min_bytes_per_s):
                attempt = 0
                while True:
                    wait_s = await _request_with_key_fallback(
                        self._credentials,
                        lambda options: self._fetch_once(options.url(address, path), options.settings, peer, into),
                    )
                    if wait_s is None:
                        return
                    jitter = 0.5 + derive_seed(0, "retry", peer, token, attempt) / 2**63
                    busy = True
                    await asyncio.sleep(min(wait_s * 2**attempt, _MAX_WAIT_S) * jitter)
                    attempt += 1
        except FetchError as error:
            _clear_tracebacks(error)
            raise
        except WrongPeerError as error:
            raise FetchError("wrong peer", str(error)) from _clear_tracebacks(error)
        except aiohttp.ClientConnectorError as error:
            route = "call back or forwarding" if indirect_peer(address) else address
            raise FetchError("unreachable", f"{route}: {str(error.os_error) or 'no answer'}") from _clear_tracebacks(
                error
            )
        except (Unreachable, aiohttp.ConnectionTimeoutError, ValueError) as error:
            raise FetchError("unreachable", str(error)) from _clear_tracebacks(error)
        except TimeoutError as error:
            raise FetchError("busy" if busy else "too slow", address) from _clear_tracebacks(error)
        except (aiohttp.ClientError, OSError, RuntimeError) as error:
            raise FetchError("broken off", str(error)) from _clear_tracebacks(error)
        finally:
            _expected_peer.set("")

    async def _fetch_once(self, url: str, settings: dict[str, Any], peer: str, into: memoryview) -> float | None:
        """Attempt one download, and return None on success or the number of seconds to wait before a retry."""
        async with self._session.get(url, params={"peer": peer}, allow_redirects=False, **settings) as response:
            if response.status in _RETRY_STATUSES:
                return _retry_after_s(response)
            _validate_response_headers(response, len(into))
            await receive_body(response, into, self._limits.stall_s)
        return None


@asynccontextmanager
async def open_client(
    limits: TransportLimits,
    credentials: TlsCredentials | None,
    interface: str | None = None,
    *,
    user_addresses: Container[str] = (),
    open_stream: _OpenStream | None = None,
) -> AsyncIterator[PeerHttpClient]:
    """Open an HTTP client for outgoing connections to peers, as an async context manager.

    Connections for body downloads are reused.

    Args:
        limits: Timeouts and size limits.
        credentials: TLS credentials, or None for plain HTTP.
        interface: Name or address of the network interface to use, or None for all interfaces.
        user_addresses: The addresses that the user gave. See `open_socket`.
        open_stream: Function that opens the connection to the peer of an `indirect_address`.
    """
    keep_s = (limits.idle_s if credentials is None else limits.keep_s) / 2  # the client closes before the server does
    timeout = ClientTimeout(total=None, sock_connect=limits.connect_s, sock_read=limits.stall_s)
    async with AsyncExitStack() as stack:

        def create_connector() -> _VerifyingConnector:
            return _VerifyingConnector(
                credentials, interface, user_addresses, open_stream, limits.handshake_s, keepalive_timeout=keep_s
            )

        async def open_session() -> aiohttp.ClientSession:
            connector = create_connector()
            stack.callback(connector.abort_all)
            session = aiohttp.ClientSession(
                auto_decompress=False, connector=connector, cookie_jar=aiohttp.DummyCookieJar(), timeout=timeout
            )
            return await stack.enter_async_context(session)

        yield PeerHttpClient(limits, credentials, await open_session(), await open_session(), create_connector)


async def fetch_status(
    address: str,
    timeout_s: float = 2.0,
    credentials: TlsCredentials | None = None,
    interface: str | None = None,
    *,
    send_bytes: int = 0,
    receive_bytes: int = 0,
) -> bytes:
    """Fetch the status of the peer at an address, as a JSON document of at most 64 KiB.

    Args:
        address: Address of the peer, as host:port.
        timeout_s: Timeout for the TCP connection, and again for the request. Both grow on a slow path.
        credentials: TLS credentials, or None for plain HTTP.
        interface: Name or address of the network interface to use, or None for all interfaces.
        send_bytes: Padding to add to the request, in order to test the path.
        receive_bytes: Size to which the peer pads its response.

    Raises:
        Unreachable: No peer answers at the address, or the peer belongs to another network.
    """
    connector = _VerifyingConnector(credentials, interface, (address,))
    async with _status_session(address, timeout_s, credentials, connector, send_bytes) as request:
        return await request(receive_bytes)


@asynccontextmanager
async def _status_session(
    address: str,
    timeout_s: float,
    credentials: TlsCredentials | None,
    connector: _VerifyingConnector,
    send_bytes: int = 0,
) -> AsyncIterator[Callable[[int], Awaitable[bytes]]]:
    """Yield a function that takes `receive_bytes` and requests the status, on one connection. See `fetch_status`."""

    async def request_status(receive_bytes: int, options: _RequestOptions) -> bytes:
        path = f"status?size={receive_bytes}" if receive_bytes else "status"
        async with session.get(options.url(address, path), allow_redirects=False, **options.settings) as response:
            if credentials is not None and response.status == BANNED_STATUS:
                raise Unreachable("the remote peer has banned this peer", address=address, reason="banned there")
            if response.status != 200 or "Content-Encoding" in response.headers:
                raise Unreachable(NOT_A_PEER, address=address, symptom="other program")
            status = bytearray()
            async for chunk in response.content.iter_any():
                status += chunk
                if len(status) > MAX_STATUS_BYTES:
                    raise Unreachable(NOT_A_PEER, address=address, symptom="other program")
            return bytes(status)

    padding = {f"Padding-{index}": "x" * _PADDING_BYTES for index in range(send_bytes // _PADDING_BYTES)}
    timeout = ClientTimeout(sock_connect=timeout_s)
    async with (
        translate_connection_errors(address, credentials is not None),
        _request_timeout(timeout_s),
        aiohttp.ClientSession(auto_decompress=False, connector=connector, headers=padding, timeout=timeout) as session,
    ):
        yield lambda receive_bytes: _request_with_key_fallback(credentials, partial(request_status, receive_bytes))


# Trying several network keys


class _RequestOptions:
    """The URL scheme and aiohttp settings for a request, either unencrypted or with one specific network key."""

    def __init__(self, tag: str = "", context: ssl.SSLContext | None = None) -> None:
        self._scheme = "http" if context is None else "https"
        plain: dict[str, Any] = {"headers": {"Host": "p2pfl"}}  # a Host that passes the DNS rebinding check
        self.settings = plain if context is None else {"ssl": context, "server_hostname": tag}

    def url(self, address: str, path: str) -> str:
        """Build the request URL from a peer address and a URL-encoded path.

        The address is validated because it may come from another peer.

        Raises:
            ValueError: The address is malformed.
        """
        host, port = split_address(address)
        if not re.fullmatch(r"[\w.:%-]+", host):
            raise ValueError(f"{host!r} is not a valid host name or IP address")
        return f"{self._scheme}://{join_address(host, port)}/v1/{path}"


async def _request_with_key_fallback[T](
    credentials: TlsCredentials | None, send_request: Callable[[_RequestOptions], Awaitable[T]]
) -> T:
    """Send a request with the newest network key, falling back to older keys if the server does not know it."""
    if credentials is None:
        return await send_request(_RequestOptions())
    *newer, oldest = (_RequestOptions(tag, context) for tag, context in credentials.client_contexts())
    for options in newer:
        try:
            return await send_request(options)
        except aiohttp.ClientConnectorError as error:
            if not is_unknown_key_error(error.os_error):
                raise
    return await send_request(oldest)


def _retry_after_s(response: aiohttp.ClientResponse) -> float:
    """Return the retry delay in seconds from the Retry-After header, or 1 if the header is missing or invalid.

    The delay is at least `_MIN_WAIT_S`, and values of more than two digits are treated as invalid.
    """
    text = response.headers.get("Retry-After", "1")
    return max(_MIN_WAIT_S, float(text)) if re.fullmatch(r"[0-9]{1,2}", text) else 1.0


def _clear_tracebacks(error: BaseException) -> BaseException:
    """Clear the tracebacks of an exception and its causes, because their frames refer to the download buffer.

    aiohttp and asyncio keep references to exceptions, so the buffer would stay in use until the next garbage
    collection.
    """
    current: BaseException | None = error
    while current is not None:
        current.__traceback__ = None
        current = current.__cause__ or current.__context__
    return error


def _validate_response_headers(response: aiohttp.ClientResponse, expected_bytes: int) -> None:
    """Raise `FetchError` unless the response status and headers describe a plain body of `expected_bytes` bytes."""
    if response.status == 404:
        raise FetchError("gone", "the peer no longer offers the requested data")
    if response.status != 200:
        raise FetchError("refused", f"the peer responded with HTTP status {response.status}")
    if "Content-Encoding" in response.headers or "Transfer-Encoding" in response.headers:
        raise FetchError(
            "encoded body", "the response is compressed or chunked, but must be unencoded and have a known length"
        )
    if response.headers.get("Content-Length") != str(expected_bytes):
        raise FetchError(
            "wrong size",
            f"expected {expected_bytes} bytes, but the response has Content-Length "
            f"{response.headers.get('Content-Length')}",
        )
