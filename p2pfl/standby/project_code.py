"""Lists the code in a project folder without importing it."""

import ast
import hashlib
import os
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from p2pfl.standby.messages import MAX_CODE_FILES, MAX_FUNCTIONS, ProjectCode

_MAX_NAME_CHARS = 128
_MAX_FOLDERS = 1000


def read_project_code(folder: Path) -> ProjectCode:
    """Return the hashes of the Python files below a folder, and the functions that it offers.

    A project offers the public functions and classes that the files directly in its folder define. A name that a file
    only imports, such as `os.system`, is not offered.
    """
    digests = {}
    functions = []
    for file in islice(_python_files(folder), MAX_CODE_FILES):
        name = file.relative_to(folder).as_posix()
        with suppress(OSError, SyntaxError, ValueError):  # a run that needs the file is refused
            source = file.read_bytes().replace(b"\r\n", b"\n")
            digests[name[:_MAX_NAME_CHARS]] = hashlib.blake2b(source, digest_size=16).hexdigest()
            if file.parent == folder:
                functions += [f"{name}:{definition}" for definition in _public_definitions(source)]
    return ProjectCode(digests, tuple(name for name in functions if len(name) <= _MAX_NAME_CHARS)[:MAX_FUNCTIONS])


def _python_files(folder: Path) -> Iterator[Path]:
    """Yield the files in a folder first, and then those of its subfolders, except for runs and environments."""
    for directory, subfolders, names in islice(os.walk(folder), _MAX_FOLDERS):
        yield from (Path(directory, name) for name in sorted(names) if name.endswith(".py"))
        subfolders[:] = sorted(name for name in subfolders if _may_contain_code(Path(directory, name)))


def _may_contain_code(folder: Path) -> bool:
    return folder.name.isidentifier() and folder.name != "runs" and not (folder / "pyvenv.cfg").exists()


def _public_definitions(source: bytes) -> list[str]:
    definitions = (node for node in ast.parse(source).body if isinstance(node, ast.FunctionDef | ast.ClassDef))
    return [node.name for node in definitions if not node.name.startswith("_")]
