"""Locates, reads and locks files in `P2PFL_HOME`, the folder in which a machine stores its networks.

    networks/NAME/key                     the network key as a one-line token, for copying to other machines
    networks/NAME/ring.json               the epoch, key, accepted former keys, retired key tags and banned peers
    networks/NAME/identities/PEER.json    a peer's private key and start count
    networks/NAME/identities/PEER.former.json    a duplicated identity that was replaced, kept to resume its runs
    networks/NAME/peers.json              the IDs, names and addresses of the members of recent runs
    networks/NAME/addresses.json          the addresses through which this machine joined the network
    networks/NAME/ledgers.json            the latest known state of each member's privacy ledger
    networks/NAME/admissions.json         signed records of which member admitted which peer
    training/                             keyed hashes of the rows that runs trained on (see `training_records`)
    frames/                               a placeholder without rows for each DataFrame that was passed as a table
    tried-codes.json                      the invitation codes used on this machine, and the networks joined

Only the user can read these files (mode 0600, and 0700 for folders). They are written atomically.
"""

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pfl.errors import UsageError
from p2pfl.storage.files.file_lock import FileLock
from p2pfl.storage.files.permissions import PRIVATE_FOLDER_MODE
from p2pfl.trust.network_key import check_network_name

DEFAULT_LOCK_NAME = ".lock"  # default name of a folder's lock file


class DamagedFile(UsageError):
    """Raised when a stored file cannot be read or has invalid contents.

    Attributes:
        problem: What is wrong, including the file's path, without a final period.
        fix: The sentences that explain the repair, or an empty string.
        path: The file.
    """

    def __init__(self, problem: str, fix: str = "", path: Path | None = None) -> None:
        super().__init__(f"{problem}. {fix}" if fix else problem)
        self.problem = problem
        self.fix = fix
        self.path = path


def home() -> Path:
    """Return the p2pfl data folder: `P2PFL_HOME` if set, otherwise the platform's user data folder."""
    configured = os.environ.get("P2PFL_HOME")
    if configured:
        return Path(configured).expanduser()
    from platformdirs import user_data_path

    return user_data_path("p2pfl", appauthor=False)


def network_folder(network: str) -> Path:
    """Return the folder that stores a network's files. Raises UsageError if the network name is invalid."""
    check_network_name(network)
    return home() / "networks" / network


def make_private_folder(folder: Path) -> None:
    """Create a folder inside `P2PFL_HOME` that only the user can access. Raises UsageError on failure."""
    root = home()
    with explain_write_errors(folder):
        for directory in (*reversed([p for p in folder.parents if p.is_relative_to(root)]), folder):
            directory.mkdir(mode=PRIVATE_FOLDER_MODE, parents=directory == root, exist_ok=True)


@contextmanager
def explain_write_errors(path: Path) -> Iterator[None]:
    """Convert any OSError raised in the `with` block into a UsageError that explains how to fix the failed write."""
    try:
        yield
    except OSError as error:
        cause = error.strerror or str(error)
        raise UsageError(
            f"cannot write to {error.filename or path} ({cause}). Free up disk space, fix the permissions, or set "
            "P2PFL_HOME to another folder."
        ) from error


def read_text(path: Path) -> str | None:
    """Return the content of a UTF-8 text file, or None if it does not exist. Raises UsageError if it is unreadable."""
    try:
        return path.read_text(encoding="utf-8")
    except FileNotFoundError:
        return None
    except (OSError, UnicodeDecodeError) as error:
        cause = error.strerror if isinstance(error, OSError) else "it is not a UTF-8 text file"
        raise DamagedFile(f"{path} cannot be read: {cause}", path=path) from error


def is_readable_by_others(path: Path) -> bool:
    """Return whether other users of this machine can read a file, or False if its permissions are unknown."""
    if os.name == "nt":
        return False  # Windows uses access control lists instead of permission bits
    try:
        return bool(path.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO))
    except OSError:
        return False


def is_writable_by_others(folder: Path) -> bool:
    """Return whether other users own or can write to a folder, or False if its permissions are unknown."""
    if os.name == "nt":
        return False
    try:
        status = folder.stat()
    except OSError:
        return False
    return status.st_uid not in (os.geteuid(), 0) or bool(status.st_mode & (stat.S_IWGRP | stat.S_IWOTH))


@contextmanager
def lock_folder(folder: Path, name: str = DEFAULT_LOCK_NAME) -> Iterator[None]:
    """Hold the lock file `name` in a folder during the `with` block, waiting a limited time for it.

    Raises:
        UsageError: The lock file cannot be created, or another process does not release it.
    """
    lock = FileLock(folder / name)
    with explain_write_errors(folder):
        lock.wait_and_acquire()
    try:
        yield
    finally:
        lock.release()


@contextmanager
def create_and_lock_folder(folder: Path, name: str = DEFAULT_LOCK_NAME) -> Iterator[None]:
    """Create a folder if necessary and hold its lock file `name` during the `with` block. Raises UsageError."""
    make_private_folder(folder)
    with lock_folder(folder, name):
        yield
