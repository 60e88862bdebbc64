"""Writes files atomically, so that after a crash a file has either its complete old or its complete new content."""

import contextlib
import hashlib
import itertools
import os
import secrets
import socket
import sys
import time
from functools import cache
from pathlib import Path

from p2pfl.errors import UsageError
from p2pfl.storage.files.sharing import replace_path

if sys.platform == "darwin":
    import fcntl

# Identifies this process together with the PID, which is often reused after a container restarts.
_PROCESS_TAG = secrets.token_hex(4)
_ABANDONED_AFTER_S = 3600.0  # age from which another machine's temporary file counts as left by a crash
_temporary_numbers = itertools.cycle(range(256))  # reuse names, because Python 3.12 keeps all path components in memory


def write(path: Path, *parts: bytes | memoryview, mode: int = 0o644, previous: Path | None = None) -> None:
    """Atomically replace a file with the concatenation of `parts`, and sync the new file to disk.

    The data is written to a temporary file in the same folder, which is synced and renamed before the folder is synced.
    A crash of the process or the machine therefore leaves either the old or the new file. Temporary files left by
    crashed processes are removed. If several threads or processes write concurrently, the last to finish wins.

    Args:
        path: The file to write. Its folder must exist.
        parts: The buffers to write, in order. They are not copied, so they must not change during the call.
        mode: The permissions of the new file before the umask is applied. They are set before any data is written.
        previous: A path in the same folder at which to keep the old file. On a file system without hard links, a crash
            may leave the old file only at this path.

    Raises:
        OSError: The file could not be written. The old file is unchanged, and no temporary file remains.
    """
    remove_stale_temporaries(path)
    temporary = _temporary_path(path)
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | getattr(os, "O_BINARY", 0), mode)
    try:
        try:
            for part in parts:
                write_all(descriptor, memoryview(part))
            sync(descriptor)
        finally:
            os.close(descriptor)
        if previous is not None:
            _back_up(path, previous)
        replace_path(temporary, path)
    except BaseException:
        with contextlib.suppress(OSError):  # do not hide the original error
            temporary.unlink()
        raise
    sync_folder(path.parent)


def write_output(path: Path, data: bytes, mode: int = 0o644) -> None:
    """Atomically write a file that the user has named. Raise `UsageError` on failure."""
    try:
        write(path, data, mode=mode)
    except OSError as error:
        raise UsageError(f"cannot write {path}: {error.strerror}. Choose a different path.") from error


def sync(descriptor: int) -> None:
    """Sync an open file to disk, so that its content survives a power failure. Raises OSError."""
    if sys.platform == "darwin":
        # On macOS, fsync may leave the data in the drive's cache.
        with contextlib.suppress(OSError):  # network drives only support fsync
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
    os.fsync(descriptor)


def sync_folder(folder: Path) -> None:
    """Sync a directory to disk, so that file creations, renames and deletions in it are durable. Raises OSError."""
    if os.name == "nt":
        return  # Windows cannot open directories, and its file system keeps renames in order
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def remove_stale_temporaries(path: Path) -> int:
    """Try to delete the temporary files of `path` left by crashed processes, and return the number deleted."""
    removed = 0
    prefix, suffix = f".{path.name}.", ".tmp"
    try:
        names = [entry.name for entry in path.parent.iterdir()]
    except OSError:
        return 0
    for name in names:
        if name.startswith(prefix) and name.endswith(suffix):
            with contextlib.suppress(OSError):
                if _is_abandoned(path.with_name(name), name[len(prefix) : -len(suffix)]):
                    path.with_name(name).unlink()
                    removed += 1
    return removed


def _is_abandoned(temporary: Path, writer_id: str) -> bool:
    """Return whether the writer of a temporary file has exited. A PID is meaningless on another machine."""
    match writer_id.split("-"):
        case [pid, _, _, machine] if pid.isdecimal() and machine != _machine_tag():
            return time.time() - temporary.stat().st_mtime > _ABANDONED_AFTER_S
        case [pid, tag, *_] if pid.isdecimal():
            return not _is_process_alive(int(pid), tag)
    return False


@cache
def _machine_tag() -> str:
    """Return a name that only the processes which see the same PIDs have in common. Each container has its own."""
    parts = [socket.gethostname()]
    with contextlib.suppress(OSError):  # only Linux has these
        parts.append(str(Path("/proc/self/ns/pid").readlink()))
        parts.append(Path("/proc/sys/kernel/random/boot_id").read_text(encoding="utf-8"))
    return hashlib.blake2b(repr(parts).encode(), digest_size=4).hexdigest()


def _temporary_path(path: Path) -> Path:
    writer_id = f"{os.getpid()}-{_PROCESS_TAG}-{next(_temporary_numbers)}-{_machine_tag()}"
    return path.with_name(f".{path.name}.{writer_id}.tmp")


def _back_up(path: Path, previous: Path) -> None:
    """Preserve the file at `path`, if it exists, under the backup name `previous`."""
    link = _temporary_path(path)
    try:
        try:
            link.hardlink_to(path)
        except OSError:  # the file system has no hard links, or the file does not exist yet
            with contextlib.suppress(FileNotFoundError):
                replace_path(path, previous)
        else:
            replace_path(link, previous)
    finally:
        link.unlink(missing_ok=True)  # `replace` leaves the link if `previous` already links to the same file


def write_all(descriptor: int, data: memoryview) -> None:
    """Write an entire buffer to a file descriptor, continuing after partial writes. Raises OSError."""
    if data.nbytes:  # an empty multidimensional view cannot be cast
        data = data.cast("B")
    while data.nbytes:
        data = data[os.write(descriptor, data) :]


def _is_process_alive(pid: int, tag: str) -> bool:
    """Return whether the process that created a temporary file may still be running."""
    if pid == os.getpid():
        return tag == _PROCESS_TAG
    return _is_running(pid)


if sys.platform == "win32":

    def _is_running(pid: int) -> bool:
        try:
            import _winapi
        except ImportError:
            return True  # keeps the temporary files of the process
        try:
            process = _winapi.OpenProcess(_winapi.SYNCHRONIZE, False, pid)  # signal 0 would be Ctrl-C
        except PermissionError:
            return True  # the process belongs to another user
        except OSError, OverflowError:
            return False
        try:
            return _winapi.WaitForSingleObject(process, 0) == _winapi.WAIT_TIMEOUT
        finally:
            _winapi.CloseHandle(process)

else:

    def _is_running(pid: int) -> bool:
        try:
            os.kill(pid, 0)
        except ProcessLookupError, OverflowError:
            return False
        except OSError:
            pass  # the process belongs to another user
        return True
