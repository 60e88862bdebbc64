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

    def __init__(self, transport: asyncio.Transport, phase: int, start_total_bytes: int = 0) -> None:
        self._socket = transport.get_extra_info("socket") if sys.platform == "linux" else None
        self._unsent_limit = 0
        address = transport.get_extra_info("sockname")
        self.local_host = address[0] if address else ""
        self.phase = phase
        self.start_time = monotonic()
        self.written_bytes = 0
        self.acked_bytes = 0  # at the last update; slightly too high, because of the overhead of HTTP and TLS
        self.start_total_bytes = start_total_bytes  # acknowledged bytes of all uploads before this one started
        self.pause_deadline = 0.0
        self.may_write = asyncio.Event()
        self.may_write.set()
        self.is_writing = True
        self._initial_acked_bytes = self.connection_acked_bytes() or 0

    @property
    def is_paused(self) -> bool:
        return not self.may_write.is_set()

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
        except OSError, struct.error:  # the connection has closed, or the kernel lacks the option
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
        self._acked_bytes = 0
        self._is_poll_scheduled = False
        self._has_seen_queue = False  # stays False on loopback, which saves most system calls
        self._peak_bytes_per_s = 0.0  # the highest total rate over the duration of a fully written upload

    @contextmanager
    def track(self, transport: asyncio.Transport, phase: int) -> Iterator[Upload]:
        """Register an upload. The block calls `wait_for_turn` before it writes each chunk."""
        self._update_progress()
        upload = Upload(transport, phase, self._acked_bytes)
        self._uploads.append(upload)
        try:
            yield upload
        finally:
            upload.is_writing = False
            upload.may_write.set()
            upload.limit_unsent_bytes(0)
            self._update_progress()

    async def wait_for_turn(self, upload: Upload, size: int) -> None:
        """Wait until an upload may write a chunk of `size` bytes, and count that chunk as written."""
        if upload.queued_bytes() > 0:
            self._has_seen_queue = True
            upload.limit_unsent_bytes(_MAX_UNSENT_BYTES)
        if self._has_seen_queue and self._should_pause(upload):
            upload.pause_deadline = monotonic() + self._max_pause_s
            upload.may_write.clear()
            self._schedule_poll()
            await upload.may_write.wait()
        upload.written_bytes += size

    def _schedule_poll(self) -> None:
        """Start the timer that all paused uploads share. The kernel does not signal that the queue has emptied."""
        if not self._is_poll_scheduled:
            self._is_poll_scheduled = True
            asyncio.get_running_loop().call_later(_POLL_INTERVAL_S, self._resume_uploads)

    def _resume_uploads(self) -> None:
        self._is_poll_scheduled = False
        for upload in self._uploads:
            if not upload.is_paused:
                continue
            if monotonic() < upload.pause_deadline and self._should_pause(upload):
                self._schedule_poll()
            else:
                upload.may_write.set()

    def _update_progress(self) -> None:
        """Count the newly acknowledged bytes, update the peak rate, and forget the finished uploads."""
        self._acked_bytes += sum(upload.update_acked_bytes() for upload in self._uploads)
        for upload in self._uploads:
            if not upload.is_writing and (bytes_per_s := self._total_rate(upload)) is not None:
                self._peak_bytes_per_s = max(self._peak_bytes_per_s, bytes_per_s)
        self._uploads = [upload for upload in self._uploads if not upload.is_finished]

    def _should_pause(self, upload: Upload) -> bool:
        if not self._peak_bytes_per_s:  # the first uploads measure the rate without pauses
            return False
        if not self._has_urgent_packets(upload):
            return False
        if self._is_link_underused(upload):
            self._update_progress()  # costs a system call per upload, and can only raise the rate
        return not self._is_link_underused(upload)

    def _has_urgent_packets(self, upload: Upload) -> bool:
        """Return whether more urgent uploads than this one fill the interface's queue."""
        total_bytes = 0
        for other in self._uploads:
            if other.is_paused or not other.precedes(upload):  # if paused uploads counted, all could pause at once
                continue
            if not other.is_writing:  # its connection may already carry the next phase
                self._acked_bytes += other.update_acked_bytes()
            queued_bytes = 0 if other.is_finished else other.queued_bytes()
            total_bytes += queued_bytes
            is_late = other.phase < upload.phase and queued_bytes >= _LATE_QUEUE_BYTES
            if is_late or total_bytes >= _FULL_QUEUE_BYTES:
                return True
        return False

    def _is_link_underused(self, upload: Upload) -> bool:
        bytes_per_s = self._total_rate(upload)
        return bytes_per_s is not None and bytes_per_s <= _MIN_UTILIZATION * self._peak_bytes_per_s

    def _total_rate(self, upload: Upload) -> float | None:
        """Return the bytes per second of all uploads since this one started, or None if it has only just started."""
        duration_s = monotonic() - upload.start_time
        if duration_s < _MIN_RATE_INTERVAL_S:
            return None
        return (self._acked_bytes - upload.start_total_bytes) / duration_s
