"""Sends bodies to the peers that request them, and limits the number of concurrent transfers."""

import asyncio
import logging
from collections.abc import AsyncIterator, Iterator
from contextlib import nullcontext

from aiohttp import web

from p2pfl.network.http.upload_order import Upload, UploadOrder
from p2pfl.network.limits import SlotLimiter, TransportLimits
from p2pfl.network.transport import Body, Rejected, TransportHandlers
from p2pfl.types import PeerId

_FIRST_CHUNK_BYTES = 1 << 14  # bytes of a body that are sent together with the HTTP headers
_CHUNK_BYTES = 1 << 18  # bytes encrypted and sent per write; larger chunks no longer stay in the CPU cache
_TIMER_STEP_S = 0.05  # a timeout is extended at most this often, because a timer per chunk slows a fast upload
_RETRY_AFTER_S = 1  # Retry-After value when no slot is free, roughly the transfer time of a large body


class _BodyResponse(web.StreamResponse):
    """An HTTP response that sends its headers with the first body bytes, to avoid waking the receiver twice."""

    _send_headers_immediately = False


class BodyUploader:
    """A request handler that streams bodies to other peers and tracks the transfers in progress."""

    def __init__(self, limits: TransportLimits) -> None:
        self._limits = limits
        self._slots = SlotLimiter(limits.max_uploads, limits.max_uploads_per_peer)
        self._active_transports: set[asyncio.Transport] = set()
        self._order = UploadOrder(max_pause_s=limits.stall_s / 20)  # a receiver must not take a pause for a stall

    def abort_all(self) -> None:
        """Abort all uploads in progress."""
        for transport in self._active_transports:
            transport.abort()

    async def serve(self, service: TransportHandlers, request: web.Request, peer: PeerId) -> web.StreamResponse:
        """Handle a download request from `peer` by streaming the requested body, if an upload slot is free.

        The peer ID is only authenticated if the connection is encrypted.
        """
        transport, host = request.transport, request.remote or ""
        if transport is None:
            return error_response(404, "the requested data is not available")
        if not self._slots.try_acquire(peer):
            service.on_rejected(Rejected("body", "no free slot", host, peer))
            return retry_later_response("too many transfers are in progress. Try again later.")
        try:
            token = request.match_info["token"]
            body = service.get_body(token, peer)
            if body is None:
                return error_response(404, "the requested data is not available")
            response = _BodyResponse(headers={"Content-Type": "application/octet-stream"})
            response.content_length = body.length
            self._active_transports.add(transport)
            try:
                with nullcontext() if body.phase is None else self._order.track(transport, body.phase) as upload:
                    await self._stream(body, request, response, upload)
            except (TimeoutError, ConnectionError) as error:
                timed_out = isinstance(error, TimeoutError)
                _log.info("the upload to %s was aborted: %s", host, "the receiver is too slow" if timed_out else error)
                service.on_rejected(Rejected("body", "receiver too slow" if timed_out else "receiver gone", host, peer))
                transport.abort()
                return response
            finally:
                self._active_transports.discard(transport)
        finally:
            self._slots.release(peer)
        service.on_sent(token, peer, body.length)
        return response

    async def _stream(
        self, body: Body, request: web.Request, response: web.StreamResponse, upload: Upload | None
    ) -> None:
        """Stream a body in chunks, producing each chunk once most of the previous one has been sent."""
        loop = asyncio.get_running_loop()
        body_deadline = loop.time() + self._timeout_s(body.length)
        chunk_timeout_s = self._timeout_s(_CHUNK_BYTES) + _TIMER_STEP_S
        next_step_at = 0.0
        async with asyncio.timeout_at(body_deadline) as timer:
            await response.prepare(request)
            async for piece in _iter_chunks(body):
                # Yield to the event loop. In Python 3.11, a TLS transport silently discards data without blocking until
                # the loop has reported the lost connection.
                await asyncio.sleep(0)
                if loop.time() >= next_step_at:
                    next_step_at = loop.time() + _TIMER_STEP_S
                    timer.reschedule(min(body_deadline, loop.time() + chunk_timeout_s))
                if upload is not None:
                    await self._order.wait_for_turn(upload, len(piece))
                await response.write(piece)
            await response.write_eof()

    def _timeout_s(self, length: int) -> float:
        return self._limits.stall_s + length / self._limits.min_bytes_per_s


async def _iter_chunks(body: Body) -> AsyncIterator[memoryview]:
    """Yield a body in chunks of at most `_CHUNK_BYTES` bytes, generating expensive pieces in a worker thread."""
    pieces = merge_leading_pieces(body.pieces())
    while True:
        piece = await asyncio.to_thread(_next_piece, pieces) if body.is_expensive else _next_piece(pieces)
        if piece is None:
            return
        for start in range(0, len(piece), _CHUNK_BYTES):
            yield piece[start : start + _CHUNK_BYTES]


def merge_leading_pieces(pieces: Iterator[memoryview]) -> Iterator[memoryview]:
    """Merge the first `_FIRST_CHUNK_BYTES` bytes of a body into one chunk, and yield the rest without copying.

    The first chunk typically holds a header and the first tensor values. Merging helps because every chunk that is sent
    wakes the receiver. The chunk is short because aiohttp copies the first chunk.
    """
    first_chunk = bytearray()
    for piece in pieces:
        missing_bytes = _FIRST_CHUNK_BYTES - len(first_chunk)
        if missing_bytes > 0:
            first_chunk += piece[:missing_bytes]
            if len(first_chunk) < _FIRST_CHUNK_BYTES:
                continue
            yield memoryview(first_chunk)
            piece = piece[missing_bytes:]
        if piece:
            yield piece
    if 0 < len(first_chunk) < _FIRST_CHUNK_BYTES:
        yield memoryview(first_chunk)


def _next_piece(pieces: Iterator[memoryview]) -> memoryview | None:
    for piece in pieces:
        return piece
    return None


def error_response(status: int, text: str) -> web.Response:
    """Create an HTTP error response that closes the connection after it is sent."""
    response = web.Response(status=status, text=text + "\n")
    response.force_close()
    return response


def retry_later_response(text: str, status: int = 503) -> web.Response:
    """Create an HTTP response that asks the client to retry later and keeps the connection open."""
    return web.Response(status=status, text=text + "\n", headers={"Retry-After": str(_RETRY_AFTER_S)})


_log = logging.getLogger(__name__)
