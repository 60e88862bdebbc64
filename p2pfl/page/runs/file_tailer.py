"""Incrementally reads files that another process appends to, like `tail -f`."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from p2pfl.storage.files.rotation import rotated_files

_CHUNK_BYTES = 1 << 22
_FINGERPRINT_BYTES = 64


class FileReplacedError(Exception):
    """Raised when a file was truncated or replaced since the last read and must be read again from the start."""


class FileTailer:
    """A reader that returns the complete lines appended to a file since the last read, a few MB at a time."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.offset = 0  # number of bytes read so far
        self._fingerprint = b""  # last bytes read, used to detect a replaced file
        self._last_stamp: tuple[int, int] | None = None

    def read_new_lines(self) -> Iterator[bytes]:
        """Yield chunks of newly appended lines. An incomplete last line is held back until it is complete.

        A missing or unreadable file yields nothing.

        Raises:
            FileReplacedError: The file was replaced or truncated since the last read.
        """
        try:
            stat = self.path.stat()
            if (stat.st_size, stat.st_mtime_ns) == self._last_stamp:
                return
            with self.path.open("rb") as file:
                if self.offset:
                    file.seek(self.offset - len(self._fingerprint))
                    if file.read(len(self._fingerprint)) != self._fingerprint:
                        raise FileReplacedError
                while chunk := file.read(_CHUNK_BYTES):
                    end = chunk.rfind(b"\n") + 1
                    if not end:
                        if len(chunk) < _CHUNK_BYTES:
                            break
                        end = len(chunk)  # p2pfl writes no line this long, so the parser will reject the pieces
                    lines = chunk[:end]
                    self.offset += end
                    self._fingerprint = lines[-_FINGERPRINT_BYTES:]
                    file.seek(self.offset)
                    yield lines
        except OSError:
            return
        self._last_stamp = (stat.st_size, stat.st_mtime_ns)


class RotatedFileTailer:
    """A reader that returns the lines appended to a file that `storage.files.rotation` splits into parts."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file: FileTailer | None = None
        self._inode = 0

    def read_new_lines(self) -> Iterator[bytes]:
        """Yield newly appended lines from all parts. Raise `FileReplacedError` if a file was replaced or truncated."""
        existing_parts = [(path, inode) for path in rotated_files(self._path) if (inode := _get_inode(path))]
        if self._file is not None:
            positions = [position for position, (_, inode) in enumerate(existing_parts) if inode == self._inode]
            if not positions:
                if existing_parts:
                    raise FileReplacedError
                return
            existing_parts = existing_parts[positions[0] :]
        for path, inode in existing_parts:
            if self._file is None or inode != self._inode:
                self._file, self._inode = FileTailer(path), inode
            self._file.path = path
            yield from self._file.read_new_lines()


def to_finite_float(value: Any) -> float | None:
    """Convert a value to a finite float, or return None if that is not possible."""
    try:
        result = float(value)
    except TypeError, ValueError:
        return None
    return result if abs(result) < float("inf") else None


def _get_inode(path: Path) -> int:
    try:
        return path.stat().st_ino
    except OSError:
        return 0
