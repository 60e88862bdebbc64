"""Implements concurrent remote procedure calls (a request and its response) between grid nodes.

Small messages are sent inline on the control connection. For a large message, the control connection carries only the
length and a token. The receiver checks the length and then fetches the body over a separate connection. Large messages
therefore never delay small ones, and no node can push bulk data to another.
"""

import asyncio
import logging
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, TypeAlias, cast

from p2pfl.errors import Denied, FetchError, NetworkError, ProtocolError, UsageError
from p2pfl.grid.node.requests import (
    MAX_INLINE_BYTES,
    AnswerFrame,
    CancelFrame,
    Frame,
    RefusalFrame,
    Request,
    RequestFrame,
    decode,
    decode_frame,
    encode,
    response_type,
)
from p2pfl.network.transport import Body, body_from_blocks
from p2pfl.types import PeerId

MAX_OPEN_CALLS = 256  # concurrent requests served per peer; each one takes memory
MAX_INCOMING_BYTES = 1 << 30  # total size of the large requests and responses being fetched
_FETCH_TIMEOUT_S = 600.0  # time allowed to fetch a large response; the caller times out sooner and cancels

Handler: TypeAlias = Callable[[PeerId, Any], Awaitable[object]]  # Any: the request type that it handles
Handlers: TypeAlias = Mapping[str, tuple[type[Request[Any]], Handler]]  # keyed by request class name

_log = logging.getLogger(__name__)


@dataclass(eq=False)
class _OfferedBody:
    """A large message body that is waiting to be fetched by a specific peer."""

    peer: PeerId
    data: bytes
    fetched: "asyncio.Future[None]"


class CallManager:
    """The manager of a node's outgoing and incoming remote procedure calls."""

    def __init__(
        self,
        handlers: Handlers,
        send: Callable[[PeerId, bytes], bool],
        fetch: Callable[[PeerId, str, memoryview], Awaitable[None]],
        reject_peer: Callable[[PeerId, ProtocolError], None],
        on_answered: Callable[[PeerId, str, float, str], None],
        peer_name: Callable[[PeerId], str],
    ) -> None:
        """Create the manager, with no calls in progress.

        Args:
            handlers: The handlers for incoming requests. Entries may be added later.
            send: Callback that sends a frame to a peer and returns whether the peer is connected.
            fetch: Callback that fills a buffer with the body that a peer offers under a token, or raises `FetchError`.
            reject_peer: Callback that disconnects a peer that violated the protocol.
            on_answered: Callback invoked after each incoming request with the peer, the request name, the duration in
                seconds, and the refusal reason (empty on success).
            peer_name: Callback that returns a peer's display name, for error messages.
        """
        self._handlers = handlers
        self._send_bytes = send
        self._fetch = fetch
        self._reject_peer = reject_peer
        self._on_answered = on_answered
        self._peer_name = peer_name
        self._pending_responses: dict[tuple[PeerId, int], asyncio.Future[AnswerFrame | RefusalFrame]] = {}
        self._handler_tasks: dict[tuple[PeerId, int], asyncio.Task[None]] = {}
        self._handler_counts: Counter[PeerId] = Counter()
        self._offered_bodies: dict[str, _OfferedBody] = {}  # keyed by token
        self._incoming_bytes = 0
        self._last_call_number = 0

    async def ask[A](self, peer: PeerId, request: Request[A]) -> A:
        """Send a request to a connected peer and return the response.

        Canceling this coroutine also cancels the request on the peer.

        Raises:
            Denied: The peer refused the request.
            NetworkError: The peer disconnected, or its response cannot be decoded.
        """
        request_type = type(request)
        body = encode(request)
        if len(body) > request_type.max_bytes:
            raise UsageError(
                f"the {request_type.__name__} request has {len(body):,} bytes, but the limit is "
                f"{request_type.max_bytes:,}. Send less data."
            )
        self._last_call_number = number = self._last_call_number + 1
        finished = False  # whether the peer has finished its part of the call
        pending_response: asyncio.Future[AnswerFrame | RefusalFrame] = asyncio.get_running_loop().create_future()
        self._pending_responses[peer, number] = pending_response
        try:
            with self._offer_body(peer, body) as (inline, token, _):
                if not self._send(peer, RequestFrame(number, request_type.__name__, len(body), inline, token)):
                    raise NetworkError(f"{self._peer_name(peer)} has disconnected")
                response = await pending_response
                if isinstance(response, RefusalFrame):
                    finished = True
                    raise Denied(response.reason, response.detail)
                value = await self._read_body(
                    peer, response, response_type(request_type), request_type.max_response_bytes
                )
                finished = True
                return cast(A, value)
        except ProtocolError as error:
            self._reject_peer(peer, error)
            raise NetworkError(f"cannot decode the response from {self._peer_name(peer)}: {error}") from error
        finally:
            del self._pending_responses[peer, number]
            if not finished:
                self._send(peer, CancelFrame(number))

    def handle_frame(self, peer: PeerId, data: bytes) -> None:
        """Handle a frame received from a peer. Raise `ProtocolError` if it is malformed or unexpected."""
        frame = decode_frame(data)
        key = (peer, frame.number)
        match frame:
            case RequestFrame():
                if key in self._handler_tasks:
                    raise ProtocolError("malformed message", "the call number is already in use")
                if self._handler_counts[peer] >= MAX_OPEN_CALLS:
                    self._send_refusal(
                        peer, frame, "too many calls", f"{MAX_OPEN_CALLS} requests are already in progress"
                    )
                    return
                self._handler_tasks[key] = task = asyncio.create_task(self._serve(peer, frame))
                self._handler_counts[peer] += 1
                task.add_done_callback(lambda _: self._remove_handler_task(key))
            case CancelFrame():
                if key in self._handler_tasks:
                    self._handler_tasks[key].cancel()
            case _:
                pending_response = self._pending_responses.get(key)  # None if the request timed out or was canceled
                if pending_response is not None and not pending_response.done():
                    pending_response.set_result(frame)

    def abort_peer_calls(self, peer: PeerId) -> None:
        """Abort all calls to and from a peer after the last connection to that peer was lost."""
        for (callee, _), pending_response in self._pending_responses.items():
            if callee == peer and not pending_response.done():
                pending_response.set_exception(NetworkError(f"{self._peer_name(peer)} disconnected before responding"))
        for (caller, _), task in self._handler_tasks.items():
            if caller == peer:
                task.cancel()

    async def cancel_handlers(self) -> None:
        """Cancel all running request handlers and wait for them to finish."""
        tasks = tuple(self._handler_tasks.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def offered_body(self, token: str, peer: PeerId) -> Body | None:
        """Return the message body offered to a peer under a token, or None if there is none. See `Service`."""
        message = self._offered_bodies.get(token)
        return body_from_blocks(memoryview(message.data)) if message is not None and message.peer == peer else None

    def mark_fetched(self, token: str, peer: PeerId, size: int) -> None:
        """Mark the message body offered under a token as fetched. See `Service`."""
        message = self._offered_bodies.get(token)
        if message is not None and not message.fetched.done():
            message.fetched.set_result(None)

    async def _serve(self, peer: PeerId, frame: RequestFrame) -> None:
        clock = asyncio.get_running_loop().time
        start_time = clock()
        reason = ""
        try:
            request_type, handler = self._handlers.get(frame.name, (None, None))
            if request_type is None or handler is None:
                raise Denied("unknown request", frame.name)
            try:
                value = await self._read_body(peer, frame, request_type, request_type.max_bytes)
            except ProtocolError as error:
                self._reject_peer(peer, error)
                raise
            body = encode(await handler(peer, value))
            if len(body) > request_type.max_response_bytes:
                raise Denied("answer too long", f"{len(body):,} bytes")
            with self._offer_body(peer, body) as (inline, token, fetched):
                self._send(peer, AnswerFrame(frame.number, len(body), inline, token))
                if token:
                    await asyncio.wait([fetched], timeout=_FETCH_TIMEOUT_S)
        except (Denied, ProtocolError, FetchError) as error:
            reason = error.reason
            self._send_refusal(peer, frame, reason, error.detail)
        # A bug in a handler fails only this call. The error text may contain private data, so it is not sent.
        except Exception as error:
            _log.exception("failed to handle request %s from %s", frame.name, peer)
            reason = "not understood"
            self._send_refusal(peer, frame, reason, type(error).__name__)
        self._on_answered(peer, frame.name, clock() - start_time, reason)

    def _remove_handler_task(self, key: tuple[PeerId, int]) -> None:
        del self._handler_tasks[key]
        self._handler_counts[key[0]] -= 1
        if not self._handler_counts[key[0]]:
            del self._handler_counts[key[0]]

    async def _read_body(self, peer: PeerId, frame: RequestFrame | AnswerFrame, body_type: Any, max_bytes: int) -> Any:
        """Decode the body of a frame, fetching the body first if it was not sent inline.

        Raises:
            ProtocolError: The body exceeds `max_bytes` or is not of type `body_type`.
        """
        if frame.bytes > max_bytes or (not frame.token and frame.bytes != len(frame.body)):
            problem = f"the limit is {max_bytes}" if frame.bytes > max_bytes else f"it has {len(frame.body)}"
            raise ProtocolError("message too long", f"the body is declared as {frame.bytes} bytes, but {problem}")
        if not frame.token:
            return decode(frame.body, body_type)
        if self._incoming_bytes + frame.bytes > MAX_INCOMING_BYTES:
            raise Denied("too many calls", "too much data is already being transferred")
        self._incoming_bytes += frame.bytes
        try:
            buffer = memoryview(bytearray(frame.bytes))
            await self._fetch(peer, frame.token, buffer)
            return decode(buffer, body_type)
        finally:
            self._incoming_bytes -= frame.bytes

    @contextmanager
    def _offer_body(self, peer: PeerId, data: bytes) -> "Iterator[tuple[bytes, str, asyncio.Future[None]]]":
        """Yield the inline body, the fetch token and a future that completes once the data has been fetched.

        Small data is sent inline, with an empty token. Large data can be fetched until the `with` block exits.
        """
        fetched: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if len(data) <= MAX_INLINE_BYTES:
            yield data, "", fetched
            return
        token = secrets.token_urlsafe(16)
        self._offered_bodies[token] = _OfferedBody(peer, data, fetched)
        try:
            yield b"", token, fetched
        finally:
            del self._offered_bodies[token]

    def _send_refusal(self, peer: PeerId, frame: RequestFrame, reason: str, detail: str) -> None:
        self._send(peer, RefusalFrame(frame.number, reason[:128], detail[:500]))

    def _send(self, peer: PeerId, frame: Frame) -> bool:
        return self._send_bytes(peer, encode(frame))
