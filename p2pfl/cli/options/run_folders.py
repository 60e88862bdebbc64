"""Creates and locks the output folders of runs."""

import itertools
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import typer

from p2pfl.cli.options.proposals import find_proposal_model
from p2pfl.errors import UsageError
from p2pfl.printable import format_names, printable
from p2pfl.storage.files.home import home
from p2pfl.storage.files.permissions import make_run_folder
from p2pfl.storage.run_layout import MEAN_MODEL
from p2pfl.storage.run_lock import lock_run_folder


def create_run_folder(kind: str) -> Path:
    """Create a unique folder under `runs/`, named after the kind of run and the current time.

    Processes that start at the same time get different folders.

    Raises:
        UsageError: The folder cannot be created.
    """
    base = Path("runs") / f"{kind}-{time.strftime('%Y%m%d-%H%M%S')}"
    folder, suffixes = base, itertools.count(2)
    while True:
        try:
            make_run_folder(folder, exist_ok=False)
        except OSError as error:
            if isinstance(error, FileExistsError) and base.parent.is_dir():  # otherwise, `runs` itself is in the way
                folder = base.with_name(f"{base.name}-{next(suffixes)}")
                continue
            raise UsageError(
                f"cannot create the folder {folder}: {error.strerror}. Choose another folder with --out."
            ) from error
        else:
            return folder


def prepare_run_folder(folder: Path, advice: str = "Choose another folder with --out.") -> Path:
    """Create the requested output folder if necessary, and check that it does not already contain a run.

    Args:
        advice: The advice to add to the error message if the folder contains a run.

    Raises:
        UsageError: The folder contains a run or cannot be created.
    """
    from p2pfl.telemetry.run_folder.folder import RunFolder

    if RunFolder(folder).has_run:
        raise UsageError(f"{folder} already contains a run. {advice}")
    try:
        make_run_folder(folder)
    except OSError as error:
        raise UsageError(
            f"cannot create the folder {folder}: {error.strerror}. Choose another folder with --out."
        ) from error
    return folder


@contextmanager
def lock_new_run_folder(folder: Path, advice: str = "Choose another folder with --out.") -> Iterator[Path]:
    """Lock the output folder of a new run inside the `with` block, and check that it contains no run.

    The lock is acquired before `prepare_run_folder` checks the folder, so that no other run can start in between.

    Raises:
        UsageError: The folder is in use by another run, already contains a run, or cannot be created.
    """
    with lock_run_folder(folder):
        yield prepare_run_folder(folder, advice)


def safe_file_name(name: str) -> str:
    """Convert a name to a safe file name by replacing unsuitable characters with hyphens."""
    return re.sub(r"[^\w.-]+", "-", name).strip(".-") or "peer"


def select_model_file(path: Path) -> Path:
    """Return a model file unchanged. For a run folder, return and report its final model, or a simulation's average.

    For the ID or name of a proposal, return its trained model.

    Raises:
        UsageError: The folder has no such model or several, or the proposal has none.
    """
    if not path.exists() and not path.suffix and (home() / "proposals").is_dir():
        return find_proposal_model(str(path)) or path
    if not path.is_dir():
        return path
    from p2pfl.telemetry.run_folder.folder import RunFolder

    files = RunFolder(path).model_files()
    files = [file for file in files if file.stem == MEAN_MODEL] or files
    if len(files) != 1:
        found = format_names([*map(str, files)]) or "none"
        raise UsageError(
            f"{path} does not contain exactly one final model (found: {found}). Pass one run's folder or a model file."
        )
    typer.echo(printable(f"using {files[0]}"), err=True)
    return files[0]
