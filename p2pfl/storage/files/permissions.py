"""Defines who can read what p2pfl writes. Models, scores and logs describe private data, so only their owner can."""

import os
from pathlib import Path

PRIVATE_FILE_MODE = 0o600
PRIVATE_FOLDER_MODE = 0o700
SHARED_FILE_MODE = 0o644  # for a file that says nothing about the user's data, such as a topology


def open_private(path: str | Path, flags: int) -> int:
    """Open a file as `os.open` does, and make it private if it is new. Can be the `opener` of `open`."""
    return os.open(path, flags, PRIVATE_FILE_MODE)


def make_run_folder(folder: Path, *, exist_ok: bool = True) -> None:
    """Create a private output folder. Its parents, and a folder that exists, keep the usual permissions."""
    folder.mkdir(PRIVATE_FOLDER_MODE, parents=True, exist_ok=exist_ok)
