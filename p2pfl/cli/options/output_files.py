"""Checks and writes the files that a command derives from a model and its inputs."""

import os
from collections.abc import Iterable
from pathlib import Path

from p2pfl.errors import UsageError
from p2pfl.storage.files import atomic_files


def check_output_file(path: Path, suffix: str, inputs: Iterable[Path] = ()) -> None:
    """Raise `UsageError` if a path is one of the inputs under any name, or is not a file name with this suffix."""
    # An input may be a text that is too long for a path, for which only `os.path.exists` raises no error.
    if path.exists() and any(os.path.exists(each) and path.samefile(each) for each in inputs):  # noqa: PTH110
        raise UsageError(f"writing {path} would overwrite an input. Choose another file with --out.")
    if path.suffix.lower() != suffix or (path.exists() and not path.is_file()):
        raise UsageError(f"{path} is not a {suffix} file. Pass a file name that ends in {suffix} to --out.")


def write_output_file(path: Path, data: bytes) -> None:
    """Atomically write a file that, like a model file, only its owner can read. Raise `UsageError` on failure."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        atomic_files.write(path, data, mode=0o600)
    except OSError as error:
        raise UsageError(f"cannot write {path}: {error.strerror}. Choose another file with --out.") from error
