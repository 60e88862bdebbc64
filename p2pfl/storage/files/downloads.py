"""Downloads files into a folder that other processes and machines may be reading or filling at the same time.

A download goes into a temporary folder, and its files and folders are then renamed into place. No reader therefore
sees a part of one, even after a crash. A lock only saves repeated downloads, so this also works without locks.
"""

import errno
import filecmp
import logging
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from p2pfl.storage.files.file_lock import FileLock
from p2pfl.storage.files.sharing import replace_path
from p2pfl.storage.files.temporaries import temporary_path

_SILENT_WAIT_S = 15.0  # a longer wait is reported
_MAX_WAIT_S = 3600.0  # after this, the holder of the lock may be suspended, and a waiting process downloads too


@contextmanager
def lock_download(root: Path, name: str) -> Iterator[None]:
    """Wait while another process downloads `name` into `root`, and keep others waiting during the `with` block."""
    lock = FileLock(root / f".{name}.lock")
    with suppress(OSError):  # the lock file belongs to another user, or the download will report a read-only folder
        root.mkdir(parents=True, exist_ok=True)
        if not lock.acquire(_SILENT_WAIT_S):
            logging.getLogger("p2pfl").warning("waiting for another process to download %s into %s", name, root)
            lock.acquire(_MAX_WAIT_S)
    try:
        yield
    finally:
        lock.release(remove=True)


@contextmanager
def staging_folder(root: Path, name: str, archives: str) -> Iterator[Path]:
    """Yield a folder to download into, and move its content into `root` if the block succeeds. Raises OSError.

    Args:
        archives: A glob pattern for the files in `root` that need no download. The folder starts with copies of them.
    """
    with temporary_path(root / name) as staging:
        staging.mkdir()
        for archive in root.glob(archives):
            if archive.is_file():
                copy = staging / archive.relative_to(root)
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(archive, copy)  # a damaged archive is overwritten, so a link would not do
        yield staging
        _merge(staging, root)


def _merge(source: Path, target: Path) -> None:
    """Move a folder's content into another folder. Equal files stay, because another machine may be reading them."""
    for entry in sorted(source.iterdir()):
        destination = target / entry.name
        if not destination.exists():
            try:
                _move(entry, destination)
                continue
            except OSError:
                if not destination.exists():  # otherwise, another process was faster
                    raise
        if entry.is_dir():
            _merge(entry, destination)
        elif not filecmp.cmp(entry, destination, shallow=False):
            _move(entry, destination)


def _move(source: Path, target: Path) -> None:
    """Move a file or folder so that it appears at once, even if a link leads from the folder to another disk."""
    try:
        replace_path(source, target)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        with temporary_path(target) as copy:
            source.copy(copy)
            replace_path(copy, target)
