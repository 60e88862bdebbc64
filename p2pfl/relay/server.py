"""Implements the relay server, which stores members' uploads and sums their encrypted models without a key.

    GET /v1/GROUP                             the cards (public key records) of the members
    GET /v1/GROUP/rounds/N                    the opening record, and the members whose models are in the sum
    GET /v1/GROUP/rounds/N/sum                the sum, once it is complete
    PUT /v1/GROUP/members/PEER                a card, signed with the group key
    PUT /v1/GROUP/rounds/N/opening            the opening record, signed by a member
    PUT /v1/GROUP/rounds/N/shares/PEER        an encrypted model, signed by that member

The headers of an upload are validated before its body is read. The length must be specified and within the limit, and
the signer must be authorized to upload the item. Repeating an upload has no effect.
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import msgspec
from aiohttp import web

from p2pfl.errors import NetworkError, ProtocolError, UsageError, is_port_taken
from p2pfl.network.addresses.host_port import join_address
from p2pfl.network.http.admission import ConnectionAcceptor
from p2pfl.network.http.uploads import error_response, retry_later_response
from p2pfl.network.http.web_server import create_runner
from p2pfl.network.limits import SenderRateLimiter, SlotLimiter, TransportLimits, site_key
from p2pfl.network.transport import ignore_rejection
from p2pfl.privacy.provenance import MAX_PROVENANCE_BYTES
from p2pfl.relay.messages import (
    ADDRESS_PATTERN,
    MAX_ROUND,
    MemberCard,
    RoundOpening,
    SignedHeader,
    SignedItem,
    card_path,
    decode,
    key_from_address,
    opening_path,
    provenance_path,
    share_path,
    verify_header,
)
from p2pfl.relay.store import RelayStore
from p2pfl.storage.files.file_lock import FileLock

MAX_SHARE_BYTES = 16 << 20  # enough for half a million parameters
_MAX_CARD_BYTES = 1 << 10
_MAX_OPENING_BYTES = 1 << 18
_MAX_MODEL_UPLOADS = (4, 2)  # limits on concurrent model uploads in memory: (total, per host)
_MAX_METADATA_UPLOADS = (32, 4)  # separate limits for cards and opening records, so that slow ones cannot block models
_STATUS_BY_REASON = {
    "not signed": 401,
    "no address": 404,
    "no round": 404,
    "no length": 411,
    "too large": 413,
    "compressed": 415,
    "busy": 503,
    "full": 507,
}

LogCallback = Callable[[str], None]


class RelayServer:
    """An HTTP server that sums the encrypted models uploaded by members, without being able to decrypt them."""

    def __init__(
        self,
        folder: Path,
        log: LogCallback,
        *,
        groups: frozenset[str] = frozenset(),
        max_share_bytes: int = MAX_SHARE_BYTES,
        limits: TransportLimits | None = None,
    ) -> None:
        """Configure the relay server. No files or sockets are opened until `serve` is entered.

        Args:
            folder: The storage folder, which is created if needed and must not be shared with another relay.
            log: A callback that receives one log line per event.
            groups: The addresses of the groups that may use the relay. By default, all groups may use it.

        Raises:
            UsageError: If a group address is malformed.
        """
        malformed = sorted(group for group in groups if not ADDRESS_PATTERN.fullmatch(group))
        if malformed:
            raise UsageError(
                f"{malformed[0]!r} is not a valid group address. Use the address of 52 letters and digits that is "
                "printed by p2pfl relay average."
            )
        self._folder = folder
        self._log = log
        self._groups = groups
        self._max_share_bytes = max_share_bytes
        self._limits = limits or TransportLimits()
        self._store = RelayStore(folder, groups)
        self._lock = asyncio.Lock()  # serializes access to the stored files
        self._rate_limiter = SenderRateLimiter(self._limits.max_requests_per_s, 5 * self._limits.max_requests_per_s)
        self._model_slots, self._metadata_slots = SlotLimiter(*_MAX_MODEL_UPLOADS), SlotLimiter(*_MAX_METADATA_UPLOADS)
        self._admission: ConnectionAcceptor | None = None

    @asynccontextmanager
    async def serve(self, host: str, port: int) -> AsyncIterator[str]:
        """Serve requests for the duration of the context, and yield the bound host:port address.

        Raises:
            NetworkError: If the port is in use, or `host` is not an address of this machine.
            UsageError: If another relay is using the storage folder.
        """
        app = web.Application(middlewares=[self._admission_middleware])
        app.router.add_get("/v1/{group}", self._get_cards, allow_head=False)
        app.router.add_get("/v1/{group}/rounds/{number}", self._get_status, allow_head=False)
        app.router.add_get("/v1/{group}/rounds/{number}/sum", self._get_sum, allow_head=False)
        app.router.add_get("/v1/{group}/rounds/{number}/provenance", self._get_provenance, allow_head=False)
        for path, handler in (
            ("members/{peer}", self._put_card),
            ("rounds/{number}/opening", self._put_opening),
            ("rounds/{number}/shares/{peer}", self._put_share),
            ("rounds/{number}/provenance/{peer}", self._put_provenance),
        ):
            app.router.add_put(f"/v1/{{group}}/{path}", handler, expect_handler=_defer_continue)
        runner = create_runner(app, __name__, self._limits)
        async with AsyncExitStack() as stack:
            stack.callback(_lock_folder(self._folder).release)
            listener = _create_listener(host, port)
            stack.callback(listener.close)
            await runner.setup()
            stack.push_async_callback(runner.cleanup)
            protocol = runner.server
            assert protocol is not None  # set by `runner.setup()`
            self._admission = ConnectionAcceptor(self._limits, None, protocol, ignore_rejection)
            await stack.enter_async_context(self._admission.open([listener]))
            yield join_address(host, int(listener.getsockname()[1]))

    @web.middleware
    async def _admission_middleware(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        client = self._admission.connections.get(request.protocol) if self._admission is not None else None
        if client is None:
            return error_response(503, "the relay is shutting down")
        client.idle_since, client.has_sent_request = None, True
        loop = asyncio.get_running_loop()
        try:
            if not self._rate_limiter.try_acquire(client.host, loop.time()):
                return retry_later_response("too many requests", 429)
            group = request.match_info.get("group", "")
            if not ADDRESS_PATTERN.fullmatch(group):
                return error_response(404, "not found")
            if self._groups and group not in self._groups:
                return error_response(
                    403, f"this group is not allowed to use the relay. Ask the relay's operator to add --group {group}."
                )
            return await handler(request)
        except ProtocolError as error:
            return error_response(_STATUS_BY_REASON.get(error.reason, 403), str(error))
        except OSError as error:
            self._log(f"cannot access the storage folder {self._folder}: {error.strerror}")
            return error_response(507, "the relay cannot access its storage")
        finally:
            client.idle_since = loop.time()

    async def _get_cards(self, request: web.Request) -> web.StreamResponse:
        return _msgpack_response(await self._call_store(self._store.get_cards, request.match_info["group"]))

    async def _get_status(self, request: web.Request) -> web.StreamResponse:
        return _msgpack_response(await self._call_store(self._store.get_status, *_parse_round(request)))

    async def _get_sum(self, request: web.Request) -> web.StreamResponse:
        total = await self._call_store(self._store.get_complete_sum, *_parse_round(request))
        return (
            error_response(404, "the sum does not contain the models of all members yet")
            if total is None
            else web.Response(body=total)
        )

    async def _put_card(self, request: web.Request) -> web.StreamResponse:
        group, peer = request.match_info["group"], key_from_address(request.match_info["peer"])
        path = card_path(group, peer)
        header = _validate_upload_headers(request, path, _MAX_CARD_BYTES)
        if header.signer != key_from_address(group):
            raise ProtocolError("a stranger")
        if await self._call_store(self._store.has_card, group, peer):
            return _duplicate_response()
        item = await self._read_upload(request, header, self._metadata_slots)
        if decode(item.body, MemberCard).peer != peer:
            raise ProtocolError("another's card")
        await self._call_store(self._store.add_card, group, peer, item)
        self._log(f"group {group[:8]}: a member uploaded its public key")
        return web.Response()

    async def _put_opening(self, request: web.Request) -> web.StreamResponse:
        group, round_number = _parse_round(request)
        header = _validate_upload_headers(request, opening_path(group, round_number), _MAX_OPENING_BYTES)
        if not await self._call_store(self._store.has_card, group, header.signer):
            raise ProtocolError("a stranger")
        if not await self._call_store(self._store.can_open, group, round_number):
            return _duplicate_response()
        item = await self._read_upload(request, header, self._metadata_slots)
        opening = decode(item.body, RoundOpening)
        if await self._call_store(self._store.open_round, group, round_number, item):
            self._log(f"group {group[:8]}: round {round_number} started with {len(opening.members)} members")
        return web.Response()  # members query the status to learn whose opening record was accepted

    async def _put_share(self, request: web.Request) -> web.StreamResponse:
        group, round_number = _parse_round(request)
        peer = key_from_address(request.match_info["peer"])
        header = _validate_upload_headers(request, share_path(group, round_number, peer), self._max_share_bytes)
        members = await self._check_member(group, round_number, peer, header)
        if peer in (await self._call_store(self._store.get_status, group, round_number)).added:
            return _duplicate_response()
        item = await self._read_upload(request, header, self._model_slots)
        num_added = await self._call_store(self._store.add_share, group, round_number, peer, item.body)
        self._log(f"group {group[:8]}: received {num_added} of {len(members)} models for round {round_number}")
        return web.Response()

    async def _get_provenance(self, request: web.Request) -> web.StreamResponse:
        return _msgpack_response(await self._call_store(self._store.get_provenance, *_parse_round(request)))

    async def _put_provenance(self, request: web.Request) -> web.StreamResponse:
        group, round_number = _parse_round(request)
        peer = key_from_address(request.match_info["peer"])
        header = _validate_upload_headers(request, provenance_path(group, round_number, peer), MAX_PROVENANCE_BYTES)
        await self._check_member(group, round_number, peer, header)
        if peer in (await self._call_store(self._store.get_status, group, round_number)).added:
            return _duplicate_response()
        item = await self._read_upload(request, header, self._model_slots)  # the model's upload depends on it
        await self._call_store(self._store.add_provenance, group, round_number, item)
        return web.Response()

    async def _check_member(
        self, group: str, round_number: int, peer: bytes, header: SignedHeader
    ) -> tuple[bytes, ...]:
        """Return a round's members, or raise `ProtocolError` unless `peer` is one and has signed the upload."""
        members = await self._call_store(self._store.get_members, group, round_number)
        if header.signer != peer or peer not in members:
            raise ProtocolError("a stranger")
        return members

    async def _read_upload(self, request: web.Request, header: SignedHeader, slots: SlotLimiter) -> SignedItem:
        """Read the body of an upload whose headers were accepted, and verify it against the signed hash."""
        site, length = site_key(request.remote or ""), request.content_length or 0
        if not slots.try_acquire(site):
            raise ProtocolError("busy", "too many uploads are in progress. Try again later.")
        try:
            if "Expect" in request.headers:
                await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
                request.writer.output_size = 0  # aiohttp must not treat the final response as already started
            body = bytearray()
            async with asyncio.timeout(self._limits.stall_s + length / self._limits.min_bytes_per_s):
                while chunk := await asyncio.wait_for(request.content.readany(), self._limits.stall_s):
                    body += chunk
        except TimeoutError as error:
            raise ProtocolError("too slow") from error
        except (ConnectionError, web.RequestPayloadError) as error:
            raise ProtocolError("cut off") from error
        finally:
            slots.release(site)
        item = SignedItem(header.signer, header.signature, bytes(body))
        if not header.matches(item.body):
            raise ProtocolError("another body")
        return item

    async def _call_store[T](self, method: Callable[..., T], *args: object) -> T:
        """Call a storage method under the lock in a worker thread, because adding large ciphertexts is slow."""
        async with self._lock:
            return await asyncio.to_thread(method, *args)


async def _defer_continue(_: web.Request) -> None:
    """Defer the reply to `Expect: 100-continue`, which `_read_upload` sends after the headers have been validated."""


def _validate_upload_headers(request: web.Request, path: str, max_bytes: int) -> SignedHeader:
    """Validate an upload's encoding, length and signature headers, and raise `ProtocolError` if any is invalid."""
    if "Content-Encoding" in request.headers:
        raise ProtocolError("compressed", "compressed request bodies are not supported")
    if "Transfer-Encoding" in request.headers or request.content_length is None:
        raise ProtocolError("no length", "the request must specify a Content-Length")
    if request.content_length > max_bytes:
        raise ProtocolError(
            "too large",
            f"the upload has {request.content_length} bytes, but the limit is {max_bytes}. The relay's operator "
            "can raise the limit for models with p2pfl relay --max-mb.",
        )
    return verify_header(path, request.headers.get("Authorization", ""))


def _parse_round(request: web.Request) -> tuple[str, int]:
    text = request.match_info["number"]
    if not (text.isascii() and text.isdigit() and len(text) <= len(str(MAX_ROUND)) and str(int(text)) == text):
        raise ProtocolError("no round")
    return request.match_info["group"], int(text)


def _duplicate_response() -> web.Response:
    """Return a success response for a duplicate upload without reading its body.

    Anyone can replay an upload, and reading the body would delay other uploads.
    """
    return web.Response(text="already uploaded\n")


def _msgpack_response(content: object) -> web.Response:
    return web.Response(body=msgspec.msgpack.encode(content))


def _lock_folder(folder: Path) -> FileLock:
    """Create the storage folder if needed and lock it for this process, or raise `UsageError`."""
    lock = FileLock(folder / ".lock")
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        acquired = lock.acquire()
    except OSError as error:
        raise UsageError(
            f"cannot use the storage folder {folder}: {error.strerror}. Choose a different one with --folder."
        ) from error
    if not acquired:
        raise UsageError(f"another relay is using the storage folder {folder}. Choose a different one with --folder.")
    return lock


def _create_listener(host: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        listener = socket.create_server((host, port), family=family, backlog=128)
    except OSError as error:
        if is_port_taken(error):
            raise NetworkError(f"port {port} is in use. Choose a different one with --port.") from error
        raise NetworkError(
            f"cannot listen on {host}: {error.strerror or error}. Choose a different address with --host."
        ) from error
    listener.setblocking(False)
    return listener
