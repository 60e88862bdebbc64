"""Appends complete lines to a file, and buffers them in memory while the disk is full."""

import os
from collections import deque
from contextlib import suppress
from pathlib import Path

from p2pfl.storage.files import atomic_files
from p2pfl.storage.files.permissions import open_private
from p2pfl.storage.files.rotation import Rotation

_AUTO_FLUSH_BYTES = 1 << 20  # a larger buffer is flushed automatically
_MAX_BUFFER_BYTES = 8 << 20  # maximum buffer while the disk is full (tens of thousands of lines)
_TAIL_BYTES = 1 << 16


class LineAppender:
    """An append-only text file that contains only complete lines, even after a full disk or a killed process.

    Attributes:
        dropped_writes: The number of writes that were dropped because the buffer overflowed while the disk was full.
    """

    def __init__(self, path: Path, max_buffer_bytes: int = _MAX_BUFFER_BYTES, rotation: Rotation | None = None) -> None:
        """Create the line writer. The file is not opened until `open` or the first `flush`.

        If `rotation` is None, the file is never rotated.
        """
        self.path = path
        self.dropped_writes = 0
        self._max_buffer_bytes = max_buffer_bytes
        self._rotation = rotation
        self._descriptor: int | None = None
        self._size = 0  # bytes of complete lines on disk
        self._has_partial_line = False  # whether a partial line may follow them
        self._buffer: deque[bytes] = deque()
        self._buffer_bytes = 0

    def open(self) -> None:
        """Open or create the file, and discard any partial last line left by a killed process. Raises OSError."""
        if self._descriptor is None:
            flags = os.O_RDWR | os.O_CREAT | os.O_APPEND | getattr(os, "O_BINARY", 0)
            descriptor = open_private(self.path, flags)
            try:
                self._size = _complete_lines_size(descriptor)
                self._has_partial_line = self._size < os.fstat(descriptor).st_size
            except BaseException:
                os.close(descriptor)
                raise
            self._descriptor = descriptor

    def tell(self) -> int:
        """Return the size in bytes that the file will have once all buffered lines are written."""
        return self._size + self._buffer_bytes

    def write(self, lines: str) -> None:
        """Add complete lines to the buffer. They are written to the file by the next successful `flush`."""
        data = lines.encode("utf-8", "backslashreplace")
        self._buffer.append(data)
        self._buffer_bytes += len(data)
        if self._buffer_bytes > _AUTO_FLUSH_BYTES:
            with suppress(OSError):  # the next explicit `flush` raises the error
                self.flush()
        while self._buffer_bytes > self._max_buffer_bytes:  # drop the newest lines, because a table needs its header
            self._buffer_bytes -= len(self._buffer.pop())
            self.dropped_writes += 1

    def flush(self) -> None:
        """Write as many buffered lines to the file as the disk has room for.

        Raises:
            OSError: Some lines could not be written. They stay in the buffer for the next attempt.
        """
        self.open()
        while self._buffer or self._has_partial_line:
            assert self._descriptor is not None
            if self._has_partial_line:
                os.ftruncate(self._descriptor, self._size)
                self._has_partial_line = False
                continue
            lines = self._buffer[0]
            try:
                atomic_files.write_all(self._descriptor, memoryview(lines))
            except OSError:
                self._has_partial_line = True
                with suppress(OSError):
                    os.ftruncate(self._descriptor, self._size)
                    self._has_partial_line = False
                raise
            self._buffer.popleft()
            self._buffer_bytes -= len(lines)
            self._size += len(lines)
            if self._rotation is not None and self._size >= self._rotation.max_bytes:
                self._rotate(self._rotation)

    def _rotate(self, rotation: Rotation) -> None:
        """Rotate to a new file, or reopen the current file if rotation fails. Raises OSError if neither opens."""
        self._close()
        with suppress(OSError):
            rotation.rotate(self.path)
        self.open()

    def sync(self) -> None:
        """Flush all buffered lines and sync the file to disk, so that it survives a power failure. Raises OSError."""
        self.flush()
        assert self._descriptor is not None
        atomic_files.sync(self._descriptor)

    def close(self) -> None:
        """Flush the buffered lines and close the file, even if the flush fails.

        Raises:
            OSError: Some lines could not be written and are lost.
        """
        try:
            if self._buffer:
                self.flush()
        finally:
            self._close()

    def _close(self) -> None:
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            os.close(descriptor)


def _complete_lines_size(descriptor: int) -> int:
    """Return the length in bytes of a file up to the end of its last complete line."""
    end = os.lseek(descriptor, 0, os.SEEK_END)
    while end:
        start = max(0, end - _TAIL_BYTES)
        os.lseek(descriptor, start, os.SEEK_SET)
        last = os.read(descriptor, end - start).rfind(b"\n")
        if last >= 0:
            return start + last + 1
        end = start
    return 0
