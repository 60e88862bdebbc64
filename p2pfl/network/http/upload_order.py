"""Gives a full network interface to the most urgent uploads of an exchange by slices.

Every member waits for the last upload of a phase. TCP shares a full link unevenly, and lets the next phase compete with
that upload. Many simultaneous uploads also lengthen the interface's queue, which delays the acknowledgments of this
peer's downloads. A member that is late once would then stay late in every phase.

An upload therefore pauses while more urgent uploads have packets in that queue, which only Linux reports. An upload to
a slow or frozen receiver normally leaves the queue empty. It may also fill a queue of its own, so a pause ends when the
total rate of the uploads falls to half of the highest rate that they have reached.
"""

import asyncio
import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from time import monotonic

_SO_MEMINFO = 55  # from Linux's asm-generic/socket.h; the `socket` module lacks this constant
_TCP_NOTSENT_LOWAT = 25  # from linux/tcp.h; conda's builds of Python lack this constant
_MEMINFO = struct.Struct("3I")  # receive queue, receive buffer, and packets that have not left the interface
_FULL_QUEUE_BYTES = 1 << 15  # more than a few retransmitted packets
_MIN_UTILIZATION = 0.5
_MAX_UNSENT_BYTES = 1 << 17
_POLL_INTERVAL_S = 0.01


class Upload:
    """An upload in progress. See `Body` for `phase`."""

    def __init__(self, transport: asyncio.Transport, phase: int) -> None:
        self._socket = transport.get_extra_info("socket") if sys.platform == "linux" else None
        self._unsent_limit = 0
        address = transport.get_extra_info("sockname")
        self.local_host = address[0] if address else ""
        self.phase = phase
        self.start_time = monotonic()
        self.sent_bytes = 0
        self.total_bytes = 0  # sent by all uploads since this one started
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

    def limit_unsent_bytes(self, limit: int) -> None:
        """Limit what the kernel buffers and would send during a pause, or restore its default with 0."""
        if self._socket is not None and limit != self._unsent_limit:
            self._unsent_limit = limit
            with suppress(OSError):  # the connection has closed, which is reported separately
                self._socket.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, limit)


class UploadOrder:
    """The uploads of one peer that have a phase. Earlier phases go first, and then the upload that has sent least."""

    def __init__(self, max_pause_s: float) -> None:
        self._max_pause_s = max_pause_s
        self._uploads: list[Upload] = []
        self._has_seen_queue = False  # stays False on loopback, which saves most system calls
        self._peak_bytes_per_s = 0.0  # the highest total rate over the duration of a complete upload

    @contextmanager
    def track(self, transport: asyncio.Transport, phase: int) -> Iterator[Upload]:
        """Register an upload. The block calls `wait_for_turn` before it sends each chunk."""
        upload = Upload(transport, phase)
        self._uploads.append(upload)
        try:
            yield upload
        finally:
            self._uploads.remove(upload)
            upload.limit_unsent_bytes(0)
        if (duration_s := monotonic() - upload.start_time) > 0:
            self._peak_bytes_per_s = max(self._peak_bytes_per_s, upload.total_bytes / duration_s)

    async def wait_for_turn(self, upload: Upload, size: int) -> None:
        """Wait until an upload may send a chunk of `size` bytes, and count that chunk as sent."""
        if upload.queued_bytes() > 0:
            self._has_seen_queue = True
            upload.limit_unsent_bytes(_MAX_UNSENT_BYTES)
        deadline = monotonic() + self._max_pause_s
        while self._has_seen_queue and self._should_pause(upload) and monotonic() < deadline:
            upload.is_paused = True
            await asyncio.sleep(_POLL_INTERVAL_S)  # the kernel does not signal that the queue has emptied
        upload.is_paused = False
        upload.sent_bytes += size
        for other in self._uploads:
            other.total_bytes += size

    def _should_pause(self, upload: Upload) -> bool:
        if not self._peak_bytes_per_s:  # the first uploads measure the rate without pauses
            return False
        possible_bytes = self._peak_bytes_per_s * (monotonic() - upload.start_time)
        if upload.total_bytes <= _MIN_UTILIZATION * possible_bytes:
            return False
        # Paused uploads do not count, or all could pause at once.
        urgent = (other for other in self._uploads if not other.is_paused and other.precedes(upload))
        return sum(other.queued_bytes() for other in urgent) >= _FULL_QUEUE_BYTES
