"""Gives a full network interface to the most urgent uploads of an exchange by slices.

Every member waits for the last upload of a phase. TCP shares a full link unevenly, and lets the next phase compete with
that upload. Many simultaneous uploads also lengthen the interface's queue, which delays the acknowledgments of this
peer's downloads. A member that is late once would then stay late in every phase.

An upload therefore pauses while more urgent uploads have packets in that queue. The link stays busy, because an upload
to a slow or frozen receiver leaves the queue empty. Only Linux reports the queue. On other systems, and if the
bottleneck is a router, no upload pauses.
"""

import asyncio
import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

_SO_MEMINFO = 55  # from Linux's asm-generic/socket.h; the `socket` module lacks this constant
_MEMINFO = struct.Struct("3I")  # receive queue, receive buffer, and packets that have not left the interface
_FULL_QUEUE_BYTES = 1 << 15  # more than the retransmissions to a receiver that has vanished
_MAX_UNSENT_BYTES = 1 << 17
_POLL_INTERVAL_S = 0.01


class Upload:
    """An upload in progress. See `Body` for `phase`."""

    def __init__(self, transport: asyncio.Transport, phase: int) -> None:
        self._socket = transport.get_extra_info("socket") if sys.platform == "linux" else None
        address = transport.get_extra_info("sockname")
        self.local_host = address[0] if address else ""
        self.phase = phase
        self.sent_bytes = 0
        self.is_paused = False

    def precedes(self, other: "Upload") -> bool:
        """Return whether this upload is more urgent than another one from the same local address."""
        is_behind = (self.phase, self.sent_bytes) < (other.phase, other.sent_bytes)
        return is_behind and self.local_host == other.local_host

    def queued_bytes(self) -> int:
        """Return the size of this upload's packets in the interface's queue, or 0 if it is unknown."""
        if self._socket is None or self._socket.family == socket.AF_UNIX:
            return 0
        try:
            _, _, queued = _MEMINFO.unpack(self._socket.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _MEMINFO.size))
        except (OSError, struct.error):  # the connection has closed, or the kernel lacks the option
            return 0
        return int(queued)

    def limit_unsent_bytes(self) -> None:
        """Keep the kernel from buffering megabytes that it would send during a pause. Bytes in flight have no limit."""
        if self._socket is not None:
            with suppress(OSError):  # the connection has closed, which is reported separately
                self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, _MAX_UNSENT_BYTES)


class UploadOrder:
    """The uploads of one peer that have a phase. Earlier phases go first, and then the upload that has sent least."""

    def __init__(self, max_pause_s: float) -> None:
        self._max_pause_s = max_pause_s
        self._uploads: list[Upload] = []

    @contextmanager
    def track(self, transport: asyncio.Transport, phase: int) -> Iterator[Upload]:
        """Register an upload. The block calls `wait_for_turn` before it sends each chunk."""
        upload = Upload(transport, phase)
        self._uploads.append(upload)
        try:
            yield upload
        finally:
            self._uploads.remove(upload)

    async def wait_for_turn(self, upload: Upload, size: int) -> None:
        """Wait until an upload may send a chunk of `size` bytes, and count that chunk as sent."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._max_pause_s
        while self._queued_ahead(upload) >= _FULL_QUEUE_BYTES and loop.time() < deadline:
            if not upload.is_paused:
                upload.is_paused = True
                upload.limit_unsent_bytes()
            await asyncio.sleep(_POLL_INTERVAL_S)  # the kernel does not signal that the queue has emptied
        upload.is_paused = False
        upload.sent_bytes += size

    def _queued_ahead(self, upload: Upload) -> int:
        """Return the queued bytes of more urgent uploads. Paused ones do not count, or all could pause at once."""
        return sum(other.queued_bytes() for other in self._uploads if not other.is_paused and other.precedes(upload))
