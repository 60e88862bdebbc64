"""Hashes files and folders by their content, including those that a piece of code names."""

import hashlib
import os
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from p2pfl.storage.run_layout import EVENTS_FILE, SWEEP_PLAN_FILE

MAX_READ_BYTES = 1 << 30  # beyond this total, files are identified by their size and modification time
_MAX_NAME_CHARS = 1024


def hash_parts(parts: Iterable[object]) -> str:
    """Return a hash of 32 hex digits of the parts' text."""
    return hashlib.blake2b("\0".join(map(str, parts)).encode(errors="replace"), digest_size=16).hexdigest()


class FileHasher:
    """A hasher that reads each file only once.

    Attributes:
        folders: Where `named` looks for relative names: the current directory, and the folders of the user's code.
    """

    def __init__(self) -> None:
        self.folders = {Path.cwd(): None}
        self._digests: dict[Path, str] = {}
        self._read_bytes = 0

    def path(self, path: Path) -> str:
        """Return the hash of a file, or of the names and contents of the files in a folder. May raise `OSError`."""
        if path not in self._digests:
            if path.is_dir():
                self._digests[path] = hash_parts((file.relative_to(path), self.path(file)) for file in _walk(path))
            else:
                self._digests[path] = self._file(path)
        return self._digests[path]

    def named(self, text: str, *, is_code: bool = False) -> str:
        """Return the hash of the existing files and folders that a string names, or "" if it names none.

        Args:
            is_code: Whether the string is a constant in code.
        """
        if len(text) > _MAX_NAME_CHARS or "\n" in text or not re.search(r"\w", text):
            return ""
        digests: list[str] = []
        for folder in self.folders:
            with suppress(OSError, ValueError, RuntimeError):  # most strings are not paths
                path = folder / Path(text).expanduser()
                paths = [path] if path.is_file() or (path.is_dir() and not folder.is_relative_to(path)) else []
                if not paths and is_code:
                    paths = self._computed_paths(folder, text)
                digests += map(self.path, paths)
        return "".join(dict.fromkeys(digests))

    def _computed_paths(self, folder: Path, text: str) -> list[Path]:
        """Return no files, because a run records those whose names it computes. See `released_keys`."""
        return []

    def _file(self, path: Path) -> str:
        status = path.stat()
        self._read_bytes += status.st_size
        if self._read_bytes > MAX_READ_BYTES or not path.is_file():
            return hash_parts((status.st_size, status.st_mtime_ns))
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()[:32]


def is_output_folder(folder: Path) -> bool:
    """Return whether a folder contains a run or a sweep."""
    return (folder / EVENTS_FILE).exists() or (folder / SWEEP_PLAN_FILE).exists()


def _walk(folder: Path) -> Iterator[Path]:
    """Yield the files in a folder in sorted order, without hidden files and the output of runs."""
    for root, folders, files in os.walk(folder, followlinks=True):
        is_output = is_output_folder(Path(root))
        folders[:] = sorted(name for name in folders if not is_output and not name.startswith((".", "__pycache__")))
        yield from (Path(root, name) for name in sorted(files) if not is_output and not name.startswith("."))
