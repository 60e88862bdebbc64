"""Keeps the final model of a run that is resumed, before a newer model replaces it."""

import filecmp
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from p2pfl.errors import ModelError
from p2pfl.storage.files.permissions import open_private
from p2pfl.storage.models.model_files import read_model_metadata

_MAX_RECENT = 3  # copies besides the first, so that a service that restarts often does not fill the disk


def keep_replaced_model(path: Path, warn: Callable[[str], None]) -> None:
    """Copy a model file to the folder `round-N` beside it. Models that `--keep` saved are never changed or deleted."""
    marker = f".{path.stem}.resumed"
    try:
        metadata = read_model_metadata(path)
        folder = path.parent / f"round-{metadata.rounds_done}"
        if (folder / path.name).exists():
            if filecmp.cmp(path, folder / path.name, shallow=False):
                return
            folder = folder.with_name(f"{folder.name}-final")
        folder.mkdir(exist_ok=True)
        with path.open("rb") as model, open(folder / path.name, "wb", opener=open_private) as copy:
            shutil.copyfileobj(model, copy)
        if metadata.common_model:
            return  # the result of a run is never deleted
        (folder / marker).touch()
        marked = [entry for entry in path.parent.glob("round-*") if (entry / marker).exists()]
        for old in sorted(marked, key=lambda entry: (len(entry.name.split("-")[1]), entry.name))[1:-_MAX_RECENT]:
            (old / path.name).unlink(missing_ok=True)
            (old / marker).unlink()
            with suppress(OSError):  # the folder has models of other peers
                old.rmdir()
    except ModelError:
        return  # the earlier run saved no model
    except OSError as error:
        warn(f"cannot keep a copy of {path}, the model from before the resume: {error.strerror or error}")
