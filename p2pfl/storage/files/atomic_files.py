"""Writes files atomically, so that after a crash a file has either its complete old or its complete new content."""

import contextlib
import errno
import os
import stat
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

from p2pfl.errors import UsageError
from p2pfl.storage.files.permissions import PRIVATE_FILE_MODE, SHARED_FILE_MODE
from p2pfl.storage.files.sharing import is_deleted, replace_path
from p2pfl.storage.files.temporaries import temporary_path

if sys.platform == "darwin":
    import fcntl

# How file systems say that they cannot sync. Other errors, such as EIO and ENOSPC, mean that data was lost.
_UNSUPPORTED_ERRORS = frozenset(
    {errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS, errno.ENOTTY, errno.EBADF, errno.EISDIR}
)
# Why a writable file may not be replaceable: its folder is protected, it is a mount point, or its name is very long.
_NOT_REPLACEABLE_ERRORS = frozenset({errno.EACCES, errno.EPERM, errno.EROFS, errno.EBUSY, errno.ENAMETOOLONG})
_CLAIM_ATTEMPTS = 500
_CLAIM_DELAY_S = 0.02


def write(path: Path, *parts: bytes | memoryview, mode: int = PRIVATE_FILE_MODE, previous: Path | None = None) -> None:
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

    def replace(temporary: Path) -> bool:
        if previous is not None:
            _back_up(path, previous)
        replace_path(temporary, path)
        return True

    _write_then_place(path, parts, mode, replace)


def create(path: Path, data: bytes, mode: int = PRIVATE_FILE_MODE) -> bool:
    """Atomically write a file unless it exists, and return whether this call has written it. Raises OSError.

    Of several concurrent writers, the first wins. That needs no lock, so it also holds between machines whose shared
    folder has no working locks.
    """
    return _write_then_place(path, [data], mode, partial(_place_unless_exists, path))


def overwrite(path: Path, data: bytes) -> None:
    """Write a file as `Path.write_bytes` does, but atomically where that is possible. Raises OSError.

    Unlike `write`, this follows a symbolic link, respects the file's permissions, and accepts a pipe or a device.
    """
    try:
        mode = path.stat().st_mode
    except FileNotFoundError:
        mode = stat.S_IFREG | 0o666
    if stat.S_ISREG(mode) and mode & stat.S_IWUSR:
        try:
            write(path.resolve(), data, mode=stat.S_IMODE(mode))
            return
        except OSError as error:
            if error.errno not in _NOT_REPLACEABLE_ERRORS:
                raise
    path.write_bytes(data)


def write_output(path: Path, data: bytes, mode: int = SHARED_FILE_MODE) -> None:
    """Atomically write a file that the user has named. Raise `UsageError` on failure."""
    try:
        write(path, data, mode=mode)
    except OSError as error:
        raise UsageError(f"cannot write {path}: {error.strerror}. Choose a different path.") from error


def sync(descriptor: int) -> None:
    """Sync an open file to disk if the file system can, so that it survives a power failure. Raises OSError."""
    if sys.platform == "darwin":
        # On macOS, fsync may leave the data in the drive's cache.
        with contextlib.suppress(OSError):  # network drives only support fsync
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
    _sync_if_supported(descriptor)


def sync_folder(folder: Path) -> None:
    """Sync a directory to disk if the file system can, so that changes to its entries are durable. Raises OSError."""
    if os.name == "nt":
        return  # Windows cannot open directories, and its file system keeps renames in order
    with contextlib.suppress(PermissionError):  # a folder may be writable but not readable
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        try:
            _sync_if_supported(descriptor)
        finally:
            os.close(descriptor)


def _sync_if_supported(descriptor: int) -> None:
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in _UNSUPPORTED_ERRORS:
            raise


def _write_then_place(
    path: Path, parts: Sequence[bytes | memoryview], mode: int, place: Callable[[Path], bool]
) -> bool:
    """Write a temporary file, and return the result of `place`, which gives that file its name."""

    def attempt() -> bool:
        with temporary_path(path) as temporary:
            descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | getattr(os, "O_BINARY", 0), mode)
            try:
                for part in parts:
                    write_all(descriptor, memoryview(part))
                sync(descriptor)
            finally:
                os.close(descriptor)
            return place(temporary)

    try:
        is_placed = attempt()
    except OSError as error:
        if not is_deleted(error):
            raise
        is_placed = attempt()  # to another machine, the temporary file of a suspended process looks abandoned
    sync_folder(path.parent)
    return is_placed


def _back_up(path: Path, previous: Path) -> None:
    """Preserve the file at `path`, if it exists, under the backup name `previous`."""
    with temporary_path(path) as link:
        try:
            link.hardlink_to(path)
        except OSError:  # the file system has no hard links, or the file does not exist yet
            with contextlib.suppress(FileNotFoundError):
                replace_path(path, previous)
        else:
            replace_path(link, previous)


def _place_unless_exists(path: Path, temporary: Path) -> bool:
    """Make a temporary file the file at `path` if there is none, and return whether that happened."""
    try:
        path.hardlink_to(temporary)  # unlike a rename, this never replaces a file
    except FileExistsError:
        return False
    except OSError:  # the file system has no hard links
        with _claim(path):
            if path.exists():
                return False
            replace_path(temporary, path)
    return True


@contextlib.contextmanager
def _claim(path: Path) -> Iterator[None]:
    """Keep other processes out of a very short block. Only one can create a folder, even where locks do not work."""
    claim = path.with_name(f".{path.name}.claim")
    for _ in range(_CLAIM_ATTEMPTS):  # a claim that outlasts these was left by a crash
        with contextlib.suppress(FileExistsError):
            claim.mkdir()
            break
        time.sleep(_CLAIM_DELAY_S)
    try:
        yield
    finally:
        with contextlib.suppress(OSError):
            claim.rmdir()


def write_all(descriptor: int, data: memoryview) -> None:
    """Write an entire buffer to a file descriptor, continuing after partial writes. Raises OSError."""
    if data.nbytes:  # an empty multidimensional view cannot be cast
        data = data.cast("B")
    while data.nbytes:
        data = data[os.write(descriptor, data) :]
