"""Gives a full network interface to the most urgent uploads of an exchange by slices.

Every member waits for the last upload of a phase. TCP shares a full link unevenly, and lets the next phase compete with
that upload. Many simultaneous uploads also lengthen the interface's queue, which delays the acknowledgments of this
peer's downloads. A member that is late once would then stay late in every phase.

An upload therefore pauses while more urgent uploads have packets in that queue, which only Linux reports. An upload to
a slow or frozen receiver normally leaves the queue empty. It may also fill a queue of its own, so a pause ends when the
total rate of the uploads falls to half of the highest rate that they have reached.

The buffers of asyncio and the kernel can hold a whole slice. Rates therefore count acknowledged bytes, and an upload
stays urgent after its last write, until the receiver has acknowledged it.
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
_TCP_INFO = 11  # from linux/tcp.h
_QUEUED_BYTES = struct.Struct("8xI")  # SK_MEMINFO_WMEM_ALLOC in the value of SO_MEMINFO
_ACKED_BYTES = struct.Struct("120xQ")  # tcpi_bytes_acked in the value of TCP_INFO
_FULL_QUEUE_BYTES = 1 << 15  # enough to keep the interface busy
_LATE_QUEUE_BYTES = 1 << 12  # for an earlier phase, whose last upload often has a small TCP window
_MIN_RATE_INTERVAL_S = 0.1  # acknowledgments arrive in bursts, so a shorter interval gives no reliable rate
_MIN_UTILIZATION = 0.5
_MAX_UNSENT_BYTES = 1 << 17
_POLL_INTERVAL_S = 0.01


class Upload:
    """An upload that its receiver has not fully acknowledged. See `Body` for `phase`."""

    def __init__(self, transport: asyncio.Transport, phase: int) -> None:
        self._socket = transport.get_extra_info("socket") if sys.platform == "linux" else None
        self._unsent_limit = 0
        address = transport.get_extra_info("sockname")
        self.local_host = address[0] if address else ""
        self.phase = phase
        self.start_time = monotonic()
        self.written_bytes = 0
        self.acked_bytes = 0  # at the last update; slightly too high, because of the overhead of HTTP and TLS
        self.total_acked_bytes = 0  # of all uploads since this one started
        self.is_paused = False
        self.is_writing = True
        self._initial_acked_bytes = self.connection_acked_bytes() or 0

    @property
    def is_finished(self) -> bool:
        return not self.is_writing and self.acked_bytes >= self.written_bytes

    def precedes(self, other: "Upload") -> bool:
        """Return whether this upload is more urgent than another one from the same local address."""
        is_behind = (self.phase, self.written_bytes) < (other.phase, other.written_bytes)
        return is_behind and self.local_host == other.local_host

    def queued_bytes(self) -> int:
        """Return the size of this upload's packets in the interface's queue, or 0 if it is unknown."""
        return self._read_option(socket.SOL_SOCKET, _SO_MEMINFO, _QUEUED_BYTES) or 0

    def connection_acked_bytes(self) -> int | None:
        """Return the number of bytes acknowledged since the connection was opened, or None if it is unknown."""
        return self._read_option(socket.IPPROTO_TCP, _TCP_INFO, _ACKED_BYTES)

    def update_acked_bytes(self) -> int:
        """Update `acked_bytes`, and return its increase."""
        counter = self.connection_acked_bytes()
        if counter is None:
            self.acked_bytes = self.written_bytes  # no acknowledgment can be awaited
            return 0
        previous = self.acked_bytes
        # The connection may already carry another body.
        self.acked_bytes = min(counter - self._initial_acked_bytes, self.written_bytes)
        return self.acked_bytes - previous

    def _read_option(self, level: int, option: int, field: struct.Struct) -> int | None:
        if self._socket is None or self._socket.family == socket.AF_UNIX:
            return None
        try:
            (value,) = field.unpack(self._socket.getsockopt(level, option, field.size))
        except (OSError, struct.error):  # the connection has closed, or the kernel lacks the option
            return None
        return int(value)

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
        self._peak_bytes_per_s = 0.0  # the highest total rate between the first and the last write of an upload

    @contextmanager
    def track(self, transport: asyncio.Transport, phase: int) -> Iterator[Upload]:
        """Register an upload. The block calls `wait_for_turn` before it writes each chunk."""
        self._update_progress()
        upload = Upload(transport, phase)
        self._uploads.append(upload)
        try:
            yield upload
        finally:
            upload.is_writing = False
            upload.is_paused = False
            upload.limit_unsent_bytes(0)
            self._update_progress()
        if (duration_s := monotonic() - upload.start_time) >= _MIN_RATE_INTERVAL_S:
            self._peak_bytes_per_s = max(self._peak_bytes_per_s, upload.total_acked_bytes / duration_s)

    async def wait_for_turn(self, upload: Upload, size: int) -> None:
        """Wait until an upload may write a chunk of `size` bytes, and count that chunk as written."""
        if upload.queued_bytes() > 0:
            self._has_seen_queue = True
            upload.limit_unsent_bytes(_MAX_UNSENT_BYTES)
        deadline = monotonic() + self._max_pause_s
        while self._has_seen_queue and self._should_pause(upload) and monotonic() < deadline:
            upload.is_paused = True
            await asyncio.sleep(_POLL_INTERVAL_S)  # the kernel does not signal that the queue has emptied
        upload.is_paused = False
        upload.written_bytes += size

    def _update_progress(self) -> None:
        """Count the newly acknowledged bytes, and forget the finished uploads."""
        new_bytes = sum(upload.update_acked_bytes() for upload in self._uploads)
        for upload in self._uploads:
            upload.total_acked_bytes += new_bytes
        self._uploads = [upload for upload in self._uploads if not upload.is_finished]

    def _should_pause(self, upload: Upload) -> bool:
        if not self._peak_bytes_per_s:  # the first uploads measure the rate without pauses
            return False
        self._update_progress()
        if self._is_link_underused(upload):
            return False
        # Paused uploads do not count, or all could pause at once.
        urgent = [other for other in self._uploads if not other.is_paused and other.precedes(upload)]
        if sum(other.queued_bytes() for other in urgent if other.phase < upload.phase) >= _LATE_QUEUE_BYTES:
            return True
        return sum(other.queued_bytes() for other in urgent) >= _FULL_QUEUE_BYTES

    def _is_link_underused(self, upload: Upload) -> bool:
        """Return whether the total rate since the start of an upload is far below the peak."""
        duration_s = monotonic() - upload.start_time
        if duration_s < _MIN_RATE_INTERVAL_S:
            return False
        return upload.total_acked_bytes / duration_s <= _MIN_UTILIZATION * self._peak_bytes_per_s
