"""Serves the web page's static files and live update streams over HTTP from a background thread.

    /TOKEN/                The page.
    /TOKEN/FILE            Scripts and style sheets from `web/`.
    /TOKEN/home            Server-sent events with the content of the home page. See `Site.home`.
    /TOKEN/runs/ID         Server-sent events for one run. See `runs.run_view.RunViewUpdate`.
    /TOKEN/sweeps/ID       Server-sent events for one sweep. See `Site.sweep`.
    /TOKEN/runs/ID/ask     POST: An inference query for the run's models. See `Site.infer`.
    /TOKEN/runs/ID/closed  POST: A notification that the user has closed the page.
    /TOKEN/runs/ID/orders/NAME  POST: An order to start or end the run. See `RunView.orders`.
    /TOKEN/desk            Server-sent events for the data owner's console. See `ConsoleBackend.state`.
    /TOKEN/desk/PART/NAME  POST: A console action by a data owner or a scientist. See `ConsoleBackend.act`.

The viewer token grants access to the first five routes only, and `viewer` filters their responses. See `guard`.

Each stream sends a `beat` event every second, so a page detects an unresponsive process within three seconds. A slow
client blocks nothing else. It receives fewer, larger updates, because changes are merged until it is ready to read.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from hashlib import sha256
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Protocol

import msgspec
from aiohttp import web

from p2pfl.errors import NetworkError, P2pflError, is_port_taken
from p2pfl.network.addresses.host_port import join_address
from p2pfl.network.addresses.interfaces import local_addresses
from p2pfl.network.http.connection_loss import enable_keepalive
from p2pfl.network.http.web_server import WebRunner, should_log_record
from p2pfl.page.guard import SECURITY_HEADERS, NotFoundError, RequestGuard
from p2pfl.page.runs.run_view import RunView
from p2pfl.page.viewer import home_for_viewer, sweep_for_viewer, update_for_viewer
from p2pfl.runtime.run_sync import LoopThread
from p2pfl.runtime.worker_thread import run_in_daemon_thread

HEARTBEAT_INTERVAL_S = 1.0
_WEB_DIRS = {"": Path(__file__).with_name("web"), "desk/": Path(__file__).parents[1] / "desk/web"}  # by URL prefix
_MIN_UPDATE_INTERVAL_S = 0.3  # minimum time between updates of a page; shorter intervals slow the peer noticeably
_MAX_BODY_BYTES = 32 << 20  # maximum size of a request body, such as a photo
_MAX_CONCURRENT_UPLOADS = 4  # request bodies read concurrently; limited because each can be large
_UPLOAD_TIMEOUT_S = 120.0  # time allowed for receiving a request body
_MAX_CONNECTIONS = 160  # above this, the oldest connections without a stream are closed
_MAX_STREAMS = 128
_RESERVED_OWNER_STREAMS = 8  # streams reserved for the owner, so that viewers cannot use them all
_CHUNK_BYTES = 1 << 16  # bytes per write
_WRITE_TIMEOUT_S = 20.0  # time allowed for a client to read one chunk
_FINAL_UPDATE_TIMEOUT_S = 0.5  # time allowed for all clients to read the final update
_SHUTDOWN_TIMEOUT_S = 3.0  # time after which the process stops waiting for the server to close
_HEARTBEAT = b"event: beat\ndata: \n\n"
_CONTENT_TYPES = {".html": "text/html", ".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}
# Without X-Accel-Buffering, nginx buffers the events.
_STREAM_HEADERS = {**SECURITY_HEADERS, "Content-Type": "text/event-stream", "X-Accel-Buffering": "no"}

_log = logging.getLogger(__name__)
_log.addFilter(should_log_record)


class Site(Protocol):
    """The source of the content that a web page displays."""

    def home(self) -> Mapping[str, Any]:
        """Return the content of the home page. The server calls this once per second in a worker thread.

        The page accepts the keys that `machine.MachineSite.home` returns. It also accepts `soon`, a placeholder message
        to display until there is content.
        """
        ...

    def run(self, id: str) -> RunView | None:
        """Return a continuously updated view of a run, or None if the ID is unknown. Called in a worker thread."""
        ...

    def sweep(self, id: str) -> Mapping[str, Any] | None:
        """Return the comparison of a sweep's runs, or None if the ID is unknown.

        The server calls this once per second in a worker thread. The keys are title, compared (the settings that
        differ), measure ("accuracy" or "loss"), done, total, left_s and runs. Each run is {id, label, settings (only
        those that differ), state, round, rounds, curve: [[round, mean metric value], …], accuracy, loss, error}.
        metric is the key of the compared quantity, whose value is in loss unless it is the accuracy, and quantity is
        its definition. A run's own is its final score on the clients' own test data, and a difference below its
        rounding is a tie. absent has the lines that name the runs without a result, and warnings the sentences on
        the other runs. unranked says why no run can be called best, or is empty.
        """
        ...

    async def infer(self, run: str, query: Mapping[str, Any]) -> Mapping[str, Any]:
        """Run an inference query on the models of a run. The page displays any `P2pflError` that is raised."""
        ...


class ConsoleBackend(Protocol):
    """The backend of the console for managing datasets and networks (see `desk.desk`).

    All methods are called in worker threads.
    """

    def overview(self) -> Mapping[str, Any]:
        """Return the console summary for the home page. Called once per second while that page is open."""
        ...

    def state(self) -> Mapping[str, Any]:
        """Return the content of each console tab. Called once per second while the console is open."""
        ...

    def act(self, part: str, action: str, arguments: Mapping[str, Any]) -> Mapping[str, Any]:
        """Run an action of a console tab and return the response. The page displays any `P2pflError` raised."""
        ...


class InferenceBackend(Protocol):
    """An object that runs inference queries on the models of a run, such as `inference.client.InferenceClient`."""

    async def infer(self, query: Mapping[str, Any]) -> Mapping[str, Any]:
        """Run an inference query, as described in `Site.infer`."""
        ...


class SingleRunSite:
    """A `Site` that displays a single run.

    Attributes:
        models: The backend for inference queries. It can be set later, once a model is available.
    """

    def __init__(self, view: RunView, models: InferenceBackend | None = None) -> None:
        self._view = view
        self.models = models

    def home(self) -> Mapping[str, Any]:
        return {"only": self._view.id}

    def run(self, id: str) -> RunView | None:
        return self._view if id == self._view.id else None

    def sweep(self, id: str) -> Mapping[str, Any] | None:
        return None

    async def infer(self, run: str, query: Mapping[str, Any]) -> Mapping[str, Any]:
        if self.models is None and "models" in query:
            return {"models": []}
        if self.models is None or run != self._view.id:
            raise P2pflError("no model is available for predictions yet")
        return await self.models.infer(query)


@contextmanager
def serve_page(
    site: Site,
    host: str = "127.0.0.1",
    port: int = 0,
    desk: ConsoleBackend | None = None,
    *,
    allowed_hosts: Collection[str] = (),
    read_only: bool = False,
) -> Iterator[str]:
    """Serve a web page inside the `with` block, and yield the owner's URL.

    `guard.to_viewer_url` derives the read-only URL. Leaving the block takes at most one second, during which open
    pages receive their final update.

    Args:
        desk: The console backend for managing datasets and networks. If None, the page only displays runs.
        allowed_hosts: Host names other than `host` that browsers may use, such as the name of a reverse proxy.
        read_only: Whether to disable the owner token and yield the viewer's URL instead.

    Raises:
        NetworkError: The port is in use, or the address does not belong to this machine.
    """
    server = _Server(site, desk, host, allowed_hosts, read_only)
    thread = LoopThread("p2pfl-page")
    try:
        address = asyncio.run_coroutine_threadsafe(server.start(port), thread.loop).result()
        try:
            yield f"http://{address}/{server.guard.token}/"
        finally:
            with suppress(TimeoutError):
                asyncio.run_coroutine_threadsafe(server.stop(), thread.loop).result(_SHUTDOWN_TIMEOUT_S)
    finally:
        thread.close(_SHUTDOWN_TIMEOUT_S)


class _Server:
    def __init__(
        self, site: Site, desk: ConsoleBackend | None, host: str, allowed_hosts: Collection[str], read_only: bool
    ) -> None:
        viewer_handlers = (
            self._redirect_to_root,
            self._serve_file,
            self._stream_home,
            self._stream_sweep,
            self._stream_run,
        )
        self.guard = RequestGuard(viewer_handlers, host, allowed_hosts, read_only)
        self._host = "127.0.0.1" if host == "localhost" else host  # "localhost" can bind two different ports
        self._files = {
            prefix + path.relative_to(folder).as_posix(): path
            for prefix, folder in _WEB_DIRS.items()
            for path in folder.rglob("*")
            if path.suffix in _CONTENT_TYPES
        }
        self._site = site
        self._console = desk
        self._stopping = asyncio.Event()
        self._upload_slots = asyncio.Semaphore(_MAX_CONCURRENT_UPLOADS)
        self._streams: set[object] = set()  # connections with an open event stream
        self._listener: asyncio.Server | None = None
        app = web.Application(middlewares=[self.guard.check], client_max_size=_MAX_BODY_BYTES)
        app.router.add_get("/{token}", self._redirect_to_root)
        app.router.add_get("/{token}/", self._serve_file)
        app.router.add_get("/{token}/home", self._stream_home, allow_head=False)
        app.router.add_get("/{token}/sweeps/{id}", self._stream_sweep, allow_head=False)
        app.router.add_get("/{token}/runs/{id}", self._stream_run, allow_head=False)
        app.router.add_post("/{token}/runs/{id}/ask", self._handle_inference)
        app.router.add_post("/{token}/runs/{id}/closed", self._handle_page_closed)
        app.router.add_post("/{token}/runs/{id}/orders/{order}", self._handle_order)
        if desk is not None:
            app.router.add_get("/{token}/desk", self._stream_console, allow_head=False)
            app.router.add_post("/{token}/desk/{part}/{action}", self._handle_action)
        app.router.add_get(r"/{token}/{file:.+\.[a-z]+}", self._serve_file)
        self._runner = WebRunner(
            app, access_log=None, logger=_log, handle_signals=False, shutdown_timeout=_FINAL_UPDATE_TIMEOUT_S
        )

    async def start(self, port: int) -> str:
        """Start listening, and return the HOST:PORT part of the page's URL."""
        await self._runner.setup()
        host = self._host
        try:
            self._listener = await asyncio.get_running_loop().create_server(
                self._create_protocol, host, port, backlog=16
            )
        except ValueError as error:  # raised by the IDNA codec, for example for "a..b"
            await self._runner.cleanup()
            raise NetworkError(
                f"--page: {host!r} is not a valid host name. Use a name or address of this machine."
            ) from error
        except OSError as error:
            await self._runner.cleanup()
            if is_port_taken(error):
                raise NetworkError(
                    f"port {port} is already in use. "
                    "Choose another port with --page PORT, or use --page 0 for any free port."
                ) from error
            raise NetworkError(
                f"cannot serve the page at {join_address(host, port)}: {error.strerror or error}"
            ) from error
        return join_address(_url_host(host), int(self._listener.sockets[0].getsockname()[1]))

    async def stop(self) -> None:
        """Send the final update to open pages, and shut down the server."""
        if self._listener is not None:
            self._listener.close()
        self._stopping.set()
        await self._runner.cleanup()

    def _create_protocol(self) -> asyncio.BaseProtocol:
        """Return the protocol handler for a new connection, closing idle connections if the limit is reached."""
        assert self._runner.server is not None
        transports = {connection: connection.transport for connection in self._runner.server.connections}
        open_connections = [
            connection for connection, transport in transports.items() if transport and not transport.is_closing()
        ]
        idle = [connection for connection in open_connections if connection not in self._streams]
        for connection in idle[
            : max(0, len(open_connections) + 1 - _MAX_CONNECTIONS)
        ]:  # several may have arrived together
            if transport := transports[connection]:
                transport.abort()
        return self._runner.server()

    async def _redirect_to_root(self, request: web.Request) -> web.StreamResponse:
        return web.Response(status=308, headers={"Location": self.guard.page_path(request)})

    async def _serve_file(self, request: web.Request) -> web.StreamResponse:
        path = self._files.get(request.match_info.get("file", "index.html"))
        if path is None:
            raise web.HTTPNotFound
        body = path.read_bytes()
        etag = f'"{sha256(body).hexdigest()[:16]}"'
        headers = {"Cache-Control": "no-cache", "ETag": etag}  # the browser revalidates on every request
        if request.headers.get("If-None-Match") == etag:
            return web.Response(status=304, headers=headers)
        return web.Response(body=body, content_type=_CONTENT_TYPES[path.suffix], charset="utf-8", headers=headers)

    async def _stream_home(self, request: web.Request) -> web.StreamResponse:
        desk = self._console
        if not self.guard.is_owner(request):
            return await self._stream_changes(request, lambda: home_for_viewer(self._site.home()))
        if desk is None:
            return await self._stream_changes(request, self._site.home)
        return await self._stream_changes(request, lambda: {**self._site.home(), "desk": desk.overview()})

    async def _stream_sweep(self, request: web.Request) -> web.StreamResponse:
        id, is_owner = request.match_info["id"], self.guard.is_owner(request)

        def get_content() -> Mapping[str, Any] | None:
            sweep = self._site.sweep(id)
            return sweep if is_owner or sweep is None else sweep_for_viewer(sweep)

        if await run_in_daemon_thread(get_content) is None:
            raise web.HTTPNotFound(reason="sweep not found")
        return await self._stream_changes(request, get_content)

    async def _stream_changes(
        self, request: web.Request, get_content: Callable[[], Mapping[str, Any] | None]
    ) -> web.StreamResponse:
        """Stream the return value of `get_content` as JSON whenever it changes."""
        last_sent = b""

        async def next_update() -> bytes | None:
            nonlocal last_sent
            content = await run_in_daemon_thread(get_content)
            encoded = b"" if content is None else msgspec.json.encode(content)
            if encoded in (b"", last_sent):
                return None
            last_sent = encoded
            return encoded

        return await self._stream(request, next_update, asyncio.Event())

    async def _find_run(self, request: web.Request) -> RunView:
        view = await run_in_daemon_thread(lambda: self._site.run(request.match_info["id"]))
        if view is None:
            raise web.HTTPNotFound(reason="run not found")
        return view

    async def _stream_run(self, request: web.Request) -> web.StreamResponse:
        view = await self._find_run(request)
        loop = asyncio.get_running_loop()
        changed = asyncio.Event()
        cursor = None
        is_owner = self.guard.is_owner(request)

        async def next_update() -> bytes | None:
            nonlocal cursor
            changed.clear()
            update, cursor = view.changes_since(cursor)
            if update is None:
                return None
            return msgspec.json.encode(update if is_owner else update_for_viewer(update, view.run_metadata()))

        def wake() -> None:
            if not changed.is_set():
                with suppress(RuntimeError):  # the server is shutting down
                    loop.call_soon_threadsafe(changed.set)

        unsubscribe = view.subscribe(wake)
        try:
            return await self._stream(request, next_update, changed)
        finally:
            unsubscribe()

    async def _stream(
        self, request: web.Request, next_update: Callable[[], Awaitable[bytes | None]], changed: asyncio.Event
    ) -> web.StreamResponse:
        """Stream the updates from `next_update` as server-sent events until the client or the server closes.

        `next_update` is called immediately, after each change, and at least once per second.
        """
        if len(self._streams) >= _MAX_STREAMS - (0 if self.guard.is_owner(request) else _RESERVED_OWNER_STREAMS):
            raise web.HTTPServiceUnavailable(reason="too many browser tabs are connected. Close some of them.")
        response = web.StreamResponse(headers=_STREAM_HEADERS)
        stopping = asyncio.create_task(self._stopping.wait())
        self._streams.add(request.protocol)
        try:
            if request.transport is not None:
                enable_keepalive(request.transport)
            await response.prepare(request)
            while not stopping.done():
                payload = await _await_with_heartbeats(response, next_update)
                await _send(response, _HEARTBEAT if payload is None else b"data: " + payload + b"\n\n")
                waiting = asyncio.create_task(changed.wait())
                await asyncio.wait(
                    {stopping, waiting}, timeout=HEARTBEAT_INTERVAL_S, return_when=asyncio.FIRST_COMPLETED
                )
                waiting.cancel()
                await asyncio.wait({stopping}, timeout=_MIN_UPDATE_INTERVAL_S)
            if (payload := await next_update()) is not None:
                await _send(response, b"data: " + payload + b"\n\n")
            await _send(response, b"event: end\ndata: \n\n")
        except ConnectionError, TimeoutError, P2pflError:  # the client stopped reading, or the run was deleted
            if request.transport is not None:
                request.transport.abort()
        finally:
            self._streams.discard(request.protocol)
            stopping.cancel()
        return response

    async def _handle_page_closed(self, request: web.Request) -> web.StreamResponse:
        """Record that the user has closed the page of a run."""
        (await self._find_run(request)).is_closed = True
        return web.Response(status=204)

    async def _handle_order(self, request: web.Request) -> web.StreamResponse:
        if (order := (await self._find_run(request)).orders.get(request.match_info["order"])) is None:
            raise web.HTTPNotFound(reason="this run takes no such order")
        return await self._respond_json(request, lambda _: run_in_daemon_thread(lambda: order() or {}))

    async def _stream_console(self, request: web.Request) -> web.StreamResponse:
        assert self._console is not None
        return await self._stream_changes(request, self._console.state)

    async def _handle_inference(self, request: web.Request) -> web.StreamResponse:
        run = request.match_info["id"]
        return await self._respond_json(request, lambda query: self._site.infer(run, query))

    async def _handle_action(self, request: web.Request) -> web.StreamResponse:
        assert self._console is not None
        act = self._console.act
        part = request.match_info["part"]
        action = request.match_info["action"]
        return await self._respond_json(
            request, lambda arguments: run_in_daemon_thread(lambda: act(part, action, arguments))
        )

    async def _respond_json(
        self, request: web.Request, handler: Callable[[dict[str, Any]], Awaitable[Mapping[str, Any]]]
    ) -> web.StreamResponse:
        """Pass the JSON body of a request to a handler, and respond with its result or with {"error": message}."""
        try:
            async with self._upload_slots, asyncio.timeout(_UPLOAD_TIMEOUT_S):
                body = await request.read()
        except (ConnectionError, TimeoutError) as error:  # the page was closed, or the client went offline
            raise web.HTTPRequestTimeout(reason="the request was not received completely. Try again.") from error
        try:
            result, status = await handler(msgspec.json.decode(body, type=dict[str, Any])), 200
        except (P2pflError, msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            result, status = {"error": str(error)}, 404 if isinstance(error, NotFoundError) else 400
        return web.Response(body=msgspec.json.encode(result), status=status, content_type="application/json")


async def _await_with_heartbeats(
    response: web.StreamResponse, next_update: Callable[[], Awaitable[bytes | None]]
) -> bytes | None:
    """Wait for the next update, and send heartbeats while waiting.

    Reading a folder with many runs can take longer than the page's heartbeat timeout.
    """
    pending = asyncio.ensure_future(next_update())
    try:
        while not (await asyncio.wait({pending}, timeout=HEARTBEAT_INTERVAL_S))[0]:
            await _send(response, _HEARTBEAT)
        return pending.result()
    finally:
        pending.cancel()


async def _send(response: web.StreamResponse, data: bytes) -> None:
    """Send data in chunks as fast as the client reads. Raise `TimeoutError` if the client stops reading."""
    for offset in range(0, len(data), _CHUNK_BYTES):
        async with asyncio.timeout(_WRITE_TIMEOUT_S):
            await response.write(data[offset : offset + _CHUNK_BYTES])


def _url_host(host: str) -> str:
    """Return the host to use in the page's URL, replacing a wildcard address with an address of this machine."""
    try:
        is_wildcard = ip_address(host).is_unspecified
    except ValueError:
        return host
    if not is_wildcard:
        return host
    return next((address for address in local_addresses() if (":" in address) == (":" in host)), host)
