"""Provides exclusive file locks that the operating system releases when the process exits or crashes.

`filelock` does the locking. This module adds a note in which the holder describes itself, and the messages of a long
wait. `filelock` is imported at the first lock, because it would slow the start of every command.
"""

import errno
import logging
import os
import socket
import stat
import sys
import time
from contextlib import suppress
from math import inf
from pathlib import Path

from p2pfl.errors import UsageError
from p2pfl.printable import printable
from p2pfl.storage.files.permissions import PRIVATE_FILE_MODE
from p2pfl.storage.files.sharing import is_deleted

_NOTE_BYTES = 1024
_NOTE_OFFSET = 1 if sys.platform == "win32" else 0  # on Windows, only the holder can read the first byte
_INSPECTION_S = 0.1  # time for which a busy lock is always retried, because `read_lock_note` may hold it briefly
_SILENT_WAIT_S = 15.0  # a longer wait is reported
_MAX_WAIT_S = 60.0  # a larger value tolerates slower disks, but lets a suspended holder block others for longer
_POLL_INTERVAL_S = 0.005
_MAX_ATTEMPTS = 5  # on NFS, an attempt fails if the previous holder deletes the lock file at that moment
_ADVICE = "If that process is suspended, resume or end it. Do not delete the lock file."

_timed_out_at: dict[Path, float] = {}  # when this process last gave up waiting for each lock


class FileLock:
    """An exclusive inter-process file lock, whose holder can store a short note for other processes to read."""

    def __init__(self, path: Path) -> None:
        import filelock

        self.path = path
        self._holder_pid: int | None = None  # also set on a file system without locks
        self._descriptor = -1
        self._lock = filelock.FileLock(
            path,
            mode=PRIVATE_FILE_MODE,
            thread_local=False,
            poll_interval=_POLL_INTERVAL_S,
            preserve_lock_file=True,
            on_acquired=self._adopt_file,
        )

    def acquire(self, timeout_s: float = _INSPECTION_S) -> bool:
        """Try to acquire the lock for up to `timeout_s`, and return whether it was acquired.

        On file systems without lock support, this always succeeds.

        Raises:
            OSError: The lock file cannot be created, or is a link or a device instead of a regular file.
        """
        import filelock

        has_failed = False
        for _ in range(_MAX_ATTEMPTS):
            self.path.parent.stat()  # `filelock` would create a missing folder, and let everyone read it
            try:
                self._lock.acquire(timeout_s)
            except filelock.Timeout:
                if self.path.exists():
                    return False
                continue  # the holder has just left, or the file cannot be created, which `filelock` also waits for
            except OSError as error:
                if is_deleted(error):
                    continue
                if error.filename is not None:  # the file cannot be opened, or is not a lock file
                    raise
                # File systems without locks report many different errors. One that only cannot change the permissions
                # of a new file fails just once.
                if not has_failed:
                    has_failed = True
                    continue
            self._holder_pid = os.getpid()
            return True
        self.path.stat()  # raises an error if nobody can have locked the file
        return False

    def wait_and_acquire(self) -> None:
        """Wait a limited time for the lock, and name this process as its holder in the note. A long wait is logged.

        Raises:
            UsageError: The lock stays busy.
            OSError: As for `acquire`.
        """
        if not self._wait():
            raise UsageError(f"{self.path} is still locked by {self._holder()} after {_MAX_WAIT_S:g} s. {_ADVICE}")
        _timed_out_at.pop(self.path, None)
        with suppress(OSError):  # the lock also works on a full disk
            self.write_note(f"process {os.getpid()} on {socket.gethostname()}".encode(errors="replace"))

    def release(self, *, remove: bool = False) -> None:
        """Release the lock if this process holds it, and delete the lock file if `remove` is True."""
        if self._holder_pid != os.getpid():
            return
        self._holder_pid = None
        with suppress(OSError):
            self.write_note(b"")
        if remove and os.name != "nt":
            with suppress(OSError):
                self.path.unlink()
        with suppress(OSError):
            self._lock.release(force=True)
        if remove and os.name == "nt":
            with suppress(OSError):  # Windows cannot delete an open file, so the next holder's file is safe
                self.path.unlink()

    def write_note(self, text: bytes) -> None:
        """Write a note of up to 1,024 bytes to the held lock file, for other processes to read. Raises OSError."""
        if self._lock.is_locked:
            padded = text[:_NOTE_BYTES].ljust(_NOTE_BYTES)  # so that the file never needs to be truncated
            os.lseek(self._descriptor, 0, os.SEEK_SET)
            os.write(self._descriptor, b" " * _NOTE_OFFSET + padded)

    def _adopt_file(self, descriptor: int) -> None:
        """Keep the locked file for notes. Raise OSError if it was replaced, or if a note could overwrite other data."""
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode) or status.st_nlink > 1:
            raise OSError(errno.EEXIST, "the path exists but is not a p2pfl lock file", str(self.path))
        if not os.path.samestat(status, self.path.stat()):
            raise OSError(errno.ESTALE, "the lock file was replaced", str(self.path))
        self._descriptor = descriptor

    def _wait(self) -> bool:
        if time.monotonic() < _timed_out_at.get(self.path, -inf) + _MAX_WAIT_S:
            return self.acquire()  # otherwise each step of the shutdown after a timeout would wait again
        if self.acquire(_SILENT_WAIT_S):
            return True
        remaining_s = _MAX_WAIT_S - _SILENT_WAIT_S
        text = f"{self.path} is locked by {self._holder()}. Waiting up to {remaining_s:g} s more. {_ADVICE}"
        logging.getLogger("p2pfl").warning("%s", text)
        if self.acquire(remaining_s):
            return True
        _timed_out_at[self.path] = time.monotonic()
        return False

    def _holder(self) -> str:
        note = read_lock_note(self.path)
        return printable(note.decode(errors="replace")) if note else "another process"


def read_lock_note(path: Path) -> bytes | None:
    """Return the note written by the process that holds a file lock, or None if the lock is not held.

    The lock file is never created.
    """
    try:
        descriptor = os.open(path, os.O_RDWR | getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_BINARY", 0))
    except OSError:
        return None
    try:
        if not _is_locked(descriptor):
            return None
        os.lseek(descriptor, _NOTE_OFFSET, os.SEEK_SET)
        return os.read(descriptor, _NOTE_BYTES).rstrip()
    except OSError:  # SMB denies reading a locked file
        return b""
    finally:
        os.close(descriptor)


def _is_locked(descriptor: int) -> bool:
    """Return whether an open file is locked, by locking it for a moment."""
    try:
        if sys.platform == "win32":
            import filelock

            if not filelock.lock_descriptor(descriptor, blocking=False):
                return True
            filelock.unlock_descriptor(descriptor)
        else:
            import fcntl

            # With the exclusive lock of `filelock`, two readers would mistake each other for the holder.
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
            fcntl.flock(descriptor, fcntl.LOCK_UN)
    except OSError as error:
        return error.errno in (errno.EWOULDBLOCK, errno.EACCES)  # SMB reports a busy lock as EACCES
    return False
