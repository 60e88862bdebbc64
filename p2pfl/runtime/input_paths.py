"""Finds the files that the user's settings name, also on a cluster node that has received copies of them.

A node keeps each copy under its full original path inside one folder, and works in the copy of the working directory.
The settings stay as the user wrote them, so a run has the same key and the same recipe on every machine.
"""

import os
from dataclasses import dataclass, field
from pathlib import Path


@dataclass
class Copies:
    """The copies of another machine's files.

    Attributes:
        root: The folder that stands for the root of that machine's file system.
        home: The user's home folder on that machine.
        missed: The original paths that a run has asked for, and that have no copy.
    """

    root: Path
    home: Path
    missed: set[Path] = field(default_factory=set)

    def copy_of(self, original: Path) -> Path:
        """Return the place for the copy of an absolute path."""
        return self.root.joinpath(*original.parts[1:])

    def original_of(self, path: Path) -> Path:
        """Return the path that a copy has on the other machine. Any other path is returned unchanged."""
        return Path(self.home.anchor, path.relative_to(self.root)) if path.is_relative_to(self.root) else path

    def find(self, path: Path) -> Path:
        """Return the copy of a path if there is one, and otherwise the path itself."""
        is_original = path.is_absolute() and not path.is_relative_to(self.root)
        copy = self.copy_of(path) if is_original else path
        if os.path.exists(copy):  # noqa: PTH110 (it is false for an invalid name)
            return copy
        self.missed.add(self.original_of(path.absolute()))
        return path


_copies: Copies | None = None


def use_copies(copies: Copies) -> None:
    """Make this process read the copies from now on."""
    global _copies
    _copies = copies


def input_path(name: str | os.PathLike[str]) -> Path:
    """Return the path from which to read a file or folder that the user has named. A leading ~ is expanded."""
    path = Path(name)
    if _copies is not None and path.parts[:1] == ("~",):
        path = _copies.home.joinpath(*path.parts[1:])
    return find_copy(path.expanduser())


def find_copy(path: Path) -> Path:
    """Return the copy of a path on a cluster node, and the path itself elsewhere."""
    return path if _copies is None else _copies.find(path)


def original_path(path: Path) -> Path:
    """Return the path that a file has on the user's machine."""
    return path if _copies is None else _copies.original_of(path)
