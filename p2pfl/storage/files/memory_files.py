"""Keeps the content of files in this process's memory, so that it ends with the process, even after a kill.

Only a placeholder is on disk. It gives the content a path, by which recipes, sweeps and the privacy ledger name it.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path

from p2pfl.errors import DataError
from p2pfl.storage.files import atomic_files

_PLACEHOLDER = b"p2pfl placeholder for rows that are kept only in memory: "
_contents: dict[str, bytes] = {}  # by file name, because a cluster's nodes have the placeholder in another folder


def keep_in_memory(path: Path, content: bytes) -> None:
    """Make `content` that of `path` for this process. The file's name must identify the content. Raises OSError."""
    _contents[path.name] = content
    if not path.exists():
        atomic_files.write(path, _PLACEHOLDER, path.name.encode(), b"\n")


def is_placeholder(path: Path) -> bool:
    """Return whether a file only stands for content that is, or was, in the memory of a process."""
    try:
        if not path.is_file():  # a pipe can be read only once
            return False
        with path.open("rb") as file:
            return file.read(len(_PLACEHOLDER)) == _PLACEHOLDER
    except OSError, ValueError:
        return False


def read_content(path: Path, max_bytes: int = -1) -> bytes:
    """Read a file, or the content that it is a placeholder for.

    Raises:
        OSError: The file cannot be read.
        DataError: The content was in the memory of another process.
    """
    with path.open("rb") as file:
        data = file.read(max_bytes)
    if not data.startswith(_PLACEHOLDER):
        return data
    if path.name not in _contents:
        raise DataError(
            f"{path.name} was a DataFrame, whose rows p2pfl does not store. Pass the same DataFrame again, or save it "
            "with to_csv and pass that file."
        )
    content = _contents[path.name]
    return content if max_bytes < 0 else content[:max_bytes]


def export_contents(paths: Iterable[str]) -> dict[str, bytes]:
    """Return the contents that another process needs to read the paths. See `import_contents`."""
    names = (Path(path).name for path in paths)
    return {name: _contents[name] for name in names if name in _contents}


def import_contents(contents: Mapping[str, bytes]) -> None:
    """Keep the result of another process's `export_contents` in this one."""
    _contents.update(contents)
