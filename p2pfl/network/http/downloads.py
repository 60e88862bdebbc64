"""Receives an HTTP body directly into the destination buffer, without copying.

aiohttp returns a body in chunks, which requires allocating memory and copying every byte. Instead, once aiohttp has
read the headers, a separate protocol takes over the connection and passes the destination buffer to the system call.
When the body is complete, the connection is handed back to aiohttp for the next request.

On a slow link, every packet would wake the process. At 25 MB/s with TLS, that uses more than half of a CPU core. On
Linux, the socket's low-water mark is therefore raised so that the kernel delivers the data in larger batches. That
slows a fast link, so it starts only after several small reads in a row.
"""

import asyncio
import socket
import ssl
import sys
from contextlib import suppress

import aiohttp

from p2pfl.errors import FetchError

_LOW_WATER_BYTES = 1 << 17  # bytes that the kernel collects before waking the process; more saves little
_SMALL_READ_BYTES = 1 << 15
_SMALL_READS_BEFORE_BATCHING = 4
_TLS_SLACK_BYTES = 1 << 15  # allowance for bytes received but not yet counted (an incomplete TLS record)
_DISCARD_BYTES = 1 << 16  # size of the buffer for bytes beyond the announced length
_POLL_INTERVAL_S = 1.0  # idle time before reading data below the low-water mark, such as a TLS close notification
_ALTERED_REASONS = ("bad record mac", "record layer failure")  # the texts of older and newer versions of OpenSSL


class _BodyReceiver(asyncio.BufferedProtocol):
    """An asyncio protocol that reads from a transport directly into a buffer.

    The future `done` resolves to True if the buffer was filled, and to False if the connection ended first.
    """

    def __init__(self, transport: asyncio.Transport, into: memoryview, done: "asyncio.Future[bool]") -> None:
        self._transport = transport
        self._original_protocol = transport.get_protocol()  # original protocol, notified when the connection ends
        self._into = into
        self._position = 0
        self._done = done
        self.is_altered = False  # whether TLS has rejected a record
        self._is_batching = False
        self._small_reads = 0  # consecutive ones

    @property
    def position(self) -> int:
        """The number of bytes received so far."""
        return self._position

    def release_buffer(self) -> None:
        """Drop the reference to the buffer, because a TLS transport keeps references to its previous protocols."""
        self._into = memoryview(b"")

    def get_buffer(self, sizehint: int) -> memoryview:
        if self._position >= len(
            self._into
        ):  # on Windows, asyncio still delivers the rest of the chunk that it has read
            return memoryview(bytearray(_DISCARD_BYTES))
        return self._into[self._position :]

    def buffer_updated(self, nbytes: int) -> None:
        self._position += nbytes
        self._small_reads = self._small_reads + 1 if nbytes <= _SMALL_READ_BYTES else 0
        self._set_batching(self._is_batching or self._small_reads >= _SMALL_READS_BEFORE_BATCHING)
        if self._position == len(self._into) and not self._done.done():
            self._transport.pause_reading()  # further bytes are not part of the body
            self._done.set_result(True)

    def read_pending_bytes(self) -> None:
        """Reset the socket's low-water mark so that any pending bytes are read, however few there are."""
        self._set_batching(False)

    def _set_batching(self, enabled: bool) -> None:
        """Enable or disable batched socket reads by setting the low-water mark (`SO_RCVLOWAT`) on Linux.

        Batching is only enabled while enough bytes are outstanding to reach the mark.
        """
        batching = enabled and len(self._into) - self._position >= _LOW_WATER_BYTES + _TLS_SLACK_BYTES
        if sys.platform == "linux" and batching != self._is_batching:
            self._is_batching = batching
            with suppress(OSError):  # the connection has closed, which is reported separately
                sock = self._transport.get_extra_info("socket")
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, _LOW_WATER_BYTES if batching else 1)

    def eof_received(self) -> None:
        self._mark_incomplete()

    def connection_lost(self, error: Exception | None) -> None:
        self.is_altered = isinstance(error, ssl.SSLError) and any(reason in str(error) for reason in _ALTERED_REASONS)
        self._mark_incomplete()
        self._original_protocol.connection_lost(error)

    def _mark_incomplete(self) -> None:
        if not self._done.done():
            self._done.set_result(False)


async def receive_body(response: aiohttp.ClientResponse, into: memoryview, stall_s: float) -> None:
    """Receive the rest of an HTTP response body directly into the buffer `into`.

    The connection is closed on failure, and otherwise stays open for reuse.

    Args:
        response: Response whose headers have been read. Its Content-Length equals the length of `into`.
        into: Destination buffer.
        stall_s: Maximum time to wait without receiving any data.

    Raises:
        FetchError: The body is longer than announced or ends early.
        TimeoutError: No data was received for `stall_s` seconds.
    """
    connection = response.connection
    prefix = response.content.read_nowait() if response.content.total_bytes else b""
    if len(prefix) > len(into):
        raise FetchError("wrong size", "the peer sent more bytes than it announced")
    into[: len(prefix)] = prefix
    if len(prefix) == len(into):
        return
    if connection is None or connection.transport is None:  # the connection has closed
        raise FetchError("broken off", f"the connection closed after {len(prefix)} of {len(into)} bytes")
    transport = connection.transport
    original_protocol = transport.get_protocol()
    done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
    receiver = _BodyReceiver(transport, into[len(prefix) :], done)
    transport.set_protocol(receiver)
    transport.resume_reading()
    try:
        loop = asyncio.get_running_loop()
        last_position, last_progress_at = -1, loop.time()
        while not done.done():
            if receiver.position != last_position:
                last_position, last_progress_at = receiver.position, loop.time()
            elif loop.time() - last_progress_at >= stall_s:
                raise TimeoutError(f"the download received no data for {stall_s:g} s")
            else:
                receiver.read_pending_bytes()
            await asyncio.wait([done], timeout=min(_POLL_INTERVAL_S, stall_s / 4))
        # Raise the error here. Setting it on `done` would keep the traceback, and therefore the buffer, alive.
        if not done.result():
            problem = "TLS detected altered data" if receiver.is_altered else "the connection closed"
            raise FetchError("broken off", f"{problem} after {len(prefix) + receiver.position} of {len(into)} bytes")
    except BaseException:
        transport.set_protocol(original_protocol)
        transport.abort()
        raise
    finally:
        receiver.release_buffer()
    transport.set_protocol(original_protocol)
    response.content.feed_eof()  # lets aiohttp resume reading and reuse the connection
