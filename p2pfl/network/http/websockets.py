"""Implements control connections over WebSockets, for both client and server."""

import asyncio
import logging
import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

import aiohttp
from aiohttp import WSCloseCode, WSMsgType, web

from p2pfl.errors import LinkClosed
from p2pfl.types import PeerId

CLOSED_BY_REMOTE = "closed by the other end: "  # followed by the reason that the remote peer sent
CLOSE_TIMEOUT_S = 1.0  # time to wait for the remote end when closing


class WebSocketLink:
    """A `Link` (control connection between two peers) that runs over a WebSocket.

    Attributes:
        on_signal: Callback that receives text frames during `receive`. If None, a text frame closes the link.
        on_close: Callback that is called once, as soon as the link is known to be closed.
        closed: Set at the same time.
    """

    def __init__(
        self,
        socket: aiohttp.ClientWebSocketResponse | web.WebSocketResponse,
        remote: str,
        authenticated_peer: PeerId = "",
        context: ssl.SSLContext | None = None,
    ) -> None:
        self._socket = socket
        self._close_reason = ""  # empty while the connection is open
        self.context = context  # TLS context of the network key that the connection uses
        self.remote = remote
        self.authenticated_peer = authenticated_peer
        self.on_signal: Callable[[str], None] | None = None
        self.on_close: Callable[[], None] | None = None
        self.closed = asyncio.Event()

    @property
    def is_closed(self) -> bool:
        """Whether the connection is known to be closed."""
        return bool(self._close_reason)

    async def send(self, data: bytes | str) -> None:
        """Send a control message, or a signal if `data` is text. Raise `LinkClosed` if the connection is closed."""
        try:
            await (self._socket.send_str(data) if isinstance(data, str) else self._socket.send_bytes(data))
        except (ConnectionError, RuntimeError, aiohttp.ClientError) as error:
            raise LinkClosed(self._close_reason or str(error) or "reset") from error

    async def receive(self) -> bytes:
        if self._close_reason:  # aiohttp raises a different error if `receive` is called repeatedly after closing
            raise LinkClosed(self._close_reason)
        try:
            while (message := await self._socket.receive()).type is WSMsgType.TEXT and self.on_signal is not None:
                self.on_signal(message.data)
        except ConnectionError as error:  # raised by aiohttp's automatic reply to a ping if the remote end has closed
            self._mark_closed("the connection was reset by the other end")
            raise LinkClosed(self._close_reason) from error
        if message.type is WSMsgType.BINARY:
            return bytes(message.data)
        self._mark_closed(_describe_close(message))
        if message.type is WSMsgType.TEXT:
            await self._close(WSCloseCode.UNSUPPORTED_DATA, "only binary WebSocket messages are supported")
        raise LinkClosed(self._close_reason)

    async def close(self, reason: str) -> None:
        self._mark_closed(f"closed locally: {reason}")
        await self._close(WSCloseCode.OK, reason)

    def _mark_closed(self, reason: str) -> None:
        if not self._close_reason:
            self._close_reason = reason
            self.closed.set()
            on_close = self.on_close
            self.on_close = None
            self.on_signal = None
            if on_close is not None:
                on_close()

    async def _close(self, code: int, text: str) -> None:
        reason = text.encode()[:120].decode(errors="ignore").encode()  # truncate without splitting a character
        with suppress(TimeoutError, ConnectionError):
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                await self._socket.close(code=code, message=reason)


_LOST_CONNECTION_WARNINGS = ("socket.send() raised exception.", "SSL connection is closed")


@contextmanager
def hide_lost_connection_warnings() -> Iterator[None]:
    """Hide asyncio's log warnings about sending on a lost connection, which this module handles.

    In Python 3.11, a TLS transport detects a lost connection late and logs a warning when data is sent on it.
    """

    def should_log(record: logging.LogRecord) -> bool:
        return record.msg not in _LOST_CONNECTION_WARNINGS

    logging.getLogger("asyncio").addFilter(should_log)
    try:
        yield
    finally:
        logging.getLogger("asyncio").removeFilter(should_log)


def _describe_close(message: aiohttp.WSMessage) -> str:
    """Return the reason why a control connection closed, based on the last WebSocket message received."""
    match message.type:
        case WSMsgType.TEXT:
            return "received a text WebSocket message instead of a binary one"
        case WSMsgType.ERROR:
            too_big = getattr(message.data, "code", None) == WSCloseCode.MESSAGE_TOO_BIG
            return "message too long" if too_big else str(message.data) or "broken"
        case WSMsgType.CLOSE:
            return f"{CLOSED_BY_REMOTE}{message.extra or message.data}"
        case _:
            return "the connection was reset by the other end"
