"""Hashes files and folders by their content."""

import hashlib
import os
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from p2pfl.runtime.input_paths import input_path
from p2pfl.storage.run_layout import EVENTS_FILE, SWEEP_PLAN_FILE

MAX_READ_BYTES = 1 << 30  # beyond this total, files are identified by their size and modification time
_MAX_NAME_CHARS = 1024


def hash_parts(parts: Iterable[object]) -> str:
    """Return a hash of 32 hex digits of the parts' text."""
    return hashlib.blake2b("\0".join(map(str, parts)).encode(errors="replace"), digest_size=16).hexdigest()


class FileHasher:
    """A hasher that reads each file only once.

    Attributes:
        follows_values: Whether the paths that an object contains count by their content, as for a Dataset.
    """

    def __init__(self) -> None:
        self._folders = [Path.cwd()]  # where relative names are looked up
        self.follows_values = False
        self._digests: dict[Path, str] = {}
        self._read_bytes = 0

    def add_folder_of(self, source_file: str) -> None:
        """Also look up relative names in the folder of this file of the user's code."""
        folder = Path(source_file).absolute().parent
        if folder not in self._folders:
            self._folders.append(folder)

    def hash_path(self, path: Path) -> str:
        """Return the hash of a file, or of the names and contents of the files in a folder. May raise `OSError`."""
        if path not in self._digests:
            if path.is_dir():
                entries = ((file.relative_to(path), self.hash_path(file)) for file in walk_files(path))
                self._digests[path] = hash_parts(entries)
            else:
                self._digests[path] = self._hash_file(path)
        return self._digests[path]

    def hash_named(self, text: str) -> str:
        """Return the hash of the existing files and folders at a path, or "" if there are none."""
        return self._hash_matches(text, existing_paths)

    def hash_named_by_value(self, text: str) -> str:
        """Return the hash of the files that a string in an object names, or "" unless `follows_values` is set."""
        return self.hash_named(text) if self.follows_values else ""

    def hash_named_by_constant(self, text: str) -> str:
        """Return "", because a file that a string in the code names does not count: a run records what it opens.

        Subclasses override this to find such files, as `needed` does for the files that a run takes to another machine.
        """
        return ""

    def read_variable(self, name: str) -> str:
        """Return the value of an environment variable that the code may read, or "" if it is not set."""
        return os.environ.get(name, "")

    def _hash_matches(self, text: str, find: Callable[[Path, str], list[Path]]) -> str:
        """Return the distinct hashes, concatenated, of the paths that `find` returns for `text` in each known folder.

        The result is "" if nothing is found, or if the text does not look like a file name.
        """
        if len(text) > _MAX_NAME_CHARS or "\n" in text or not re.search(r"\w", text):
            return ""
        digests: list[str] = []
        for folder in self._folders:
            with suppress(OSError, ValueError, RuntimeError):  # the text is not a valid path
                digests += map(self.hash_path, find(folder, text))
        return "".join(dict.fromkeys(digests))

    def _hash_file(self, path: Path) -> str:
        """Hash a file's content. A special file, or one beyond the read limit, counts by size and modification time."""
        status = path.stat()
        self._read_bytes += status.st_size
        if self._read_bytes > MAX_READ_BYTES or not path.is_file():
            return hash_parts((status.st_size, status.st_mtime_ns))
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()[:32]


def existing_paths(folder: Path, text: str) -> list[Path]:
    """Return `[folder / text]` if that file or folder exists, and is neither `folder` nor a parent. Else return []."""
    path = input_path(text) if is_absolute(text) else folder / text
    if folder.is_relative_to(path):  # the path covers the whole project, and so names no particular input
        return []
    return [path] if path.is_file() or path.is_dir() else []


def is_absolute(text: str) -> bool:
    """Return whether a path is independent of the working directory."""
    return text.startswith("~") or Path(text).is_absolute()


def is_output_folder(folder: Path) -> bool:
    """Return whether a folder contains a run or a sweep."""
    return (folder / EVENTS_FILE).exists() or (folder / SWEEP_PLAN_FILE).exists()


def walk_files(folder: Path) -> Iterator[Path]:
    """Yield the files in a folder in sorted order, without hidden files and the output of runs."""
    for root, folders, files in os.walk(folder, followlinks=True):
        if is_output_folder(Path(root)):
            folders.clear()  # `os.walk` enters only the folders that remain in this list
            continue
        folders[:] = sorted(name for name in folders if not name.startswith((".", "__pycache__")))
        yield from (Path(root, name) for name in sorted(files) if not name.startswith("."))
