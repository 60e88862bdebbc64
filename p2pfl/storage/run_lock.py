"""Locks the output folder of a run, so that two runs cannot overwrite each other's models and tables."""

import os
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from p2pfl.errors import FolderInUse
from p2pfl.storage.files.file_lock import FileLock, read_lock_note
from p2pfl.storage.files.permissions import make_run_folder

_POLL_INTERVAL_S = 0.1

_locked_folders: set[int] = set()  # the descriptors of the folders that this process has locked


@contextmanager
def lock_run_folder(folder: Path | None) -> Iterator[None]:
    """Create a run's output folder and lock it until the `with` block ends or the process exits.

    Inspect the folder's contents only inside the block. Two locks are taken: one on a file next to the folder, which
    also works over NFS, and one on the folder itself, which also works if the parent is read-only. A folder created by
    this call is removed if it is still empty at the end. If the folder cannot be created, the error is left for the
    first write to report.

    Raises:
        FolderInUse: Another run has locked the folder.
    """
    if folder is None:
        yield
        return
    with ExitStack() as stack:
        is_new = False
        with suppress(OSError):
            folder.parent.mkdir(parents=True, exist_ok=True)
            lock = FileLock(_lock_path(folder))
            if not lock.acquire():
                raise _folder_in_use(folder)
            stack.callback(lock.release, remove=True)
        with suppress(OSError):
            make_run_folder(folder, exist_ok=False)
            is_new = True
        with suppress(OSError):  # Windows and NFS cannot lock a folder
            stack.enter_context(_lock_folder_itself(folder))
        try:
            yield
        finally:
            if is_new:
                with suppress(OSError):  # the folder is not empty
                    folder.rmdir()


@contextmanager
def _lock_folder_itself(folder: Path) -> Iterator[None]:
    """Lock a directory during the `with` block. Raises `FolderInUse` or OSError."""
    import filelock

    descriptor = os.open(folder, os.O_RDONLY | getattr(os, "O_DIRECTORY", 0))
    _locked_folders.add(descriptor)
    owner_pid = os.getpid()
    try:
        if not filelock.lock_descriptor(descriptor, blocking=False):
            raise _folder_in_use(folder)
        yield
    finally:
        if os.getpid() == owner_pid:
            with suppress(OSError):
                filelock.unlock_descriptor(descriptor)  # a newly forked process may still have the folder open
            _locked_folders.remove(descriptor)
            os.close(descriptor)


def _close_inherited_folders() -> None:
    """Close the locked folders in a forked child, which would otherwise keep the locks after its parent dies."""
    while _locked_folders:
        os.close(_locked_folders.pop())


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_inherited_folders)


def _folder_in_use(folder: Path) -> FolderInUse:
    return FolderInUse(
        f"another run is writing to {folder}. Wait for it to finish, or choose a different output folder with --out."
    )


def is_run_folder_locked(folder: Path) -> bool | None:
    """Return whether a run has locked an output folder, or None if this is unknown because there is no lock file.

    The lock file exists only while a run is in progress.
    """
    path = _lock_path(folder)
    return read_lock_note(path) is not None if path.exists() else None


def wait_until_unlocked(folders: Iterable[Path], timeout_s: float) -> None:
    """Wait until no run has locked any of the folders, but no longer than `timeout_s` in total."""
    deadline = time.monotonic() + timeout_s
    for folder in folders:
        while is_run_folder_locked(folder) and time.monotonic() < deadline:
            time.sleep(_POLL_INTERVAL_S)  # no event signals the release of a lock


def _lock_path(folder: Path) -> Path:
    """Return the path of a run folder's lock file, which is located next to the folder."""
    resolved = folder.resolve()
    return resolved.parent / f".{resolved.name}.lock"
