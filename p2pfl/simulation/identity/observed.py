"""Stores the inputs that a sweep's run was seen to use: its opened files, and the hashes of its data and model."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from p2pfl.runtime.opened_files import FileState, read_state
from p2pfl.simulation.identity.model import ModelCall
from p2pfl.storage.files import atomic_files
from p2pfl.storage.run_layout import SWEEP_INPUTS_FILE


class ObservedInputs(msgspec.Struct, frozen=True):
    """The inputs of a run that neither its settings nor its code reveal.

    Attributes:
        data: The hash of the samples, by their source.
        files: The state of each file that was read, by its absolute path.
        directory: The working directory of the sweep.
        data_files: The entries of `files` that were read to load the samples.
        model_call: How the run called the user's model function, if it has one.
        model: The hash of the model that this call has built.
        is_released: Whether `migrations.sweeps` has inferred these inputs, and has yet to complete them.
    """

    data: dict[str, str] = {}
    files: dict[str, FileState] = {}
    directory: str = ""
    data_files: frozenset[str] = frozenset()
    model_call: ModelCall | None = None
    model: str = ""
    is_released: bool = False

    def with_files(self, files: Mapping[Path, FileState]) -> "ObservedInputs":
        """Return a copy with further files. A known file keeps its earlier state."""
        added = {str(path): state for path, state in dict(files).items()}
        return msgspec.structs.replace(self, files=added | self.files)

    def locate(self, name: str) -> Path:
        """Return the current path of a recorded file, given that the project may have been moved or copied.

        A file under the sweep's original directory is looked up under the working directory first.
        """
        path = Path(name)
        if self.directory and path.is_relative_to(self.directory):
            relative = path.relative_to(self.directory)
            missing_file = FileState()
            if read_state(relative, max_bytes=0) == missing_file:
                return path
            return relative
        return path


def read_inputs(folder: Path) -> ObservedInputs | None:
    """Return the observed inputs in a run's folder, or None if they are missing or corrupt."""
    try:
        return msgspec.json.decode((folder / SWEEP_INPUTS_FILE).read_bytes(), type=ObservedInputs)
    except OSError, msgspec.MsgspecError:
        return None


def write_inputs(folder: Path, inputs: ObservedInputs) -> None:
    """Write the observed inputs to a run's folder."""
    with suppress(OSError, UnicodeError):  # the next sweep reports a run without this file
        atomic_files.write(folder / SWEEP_INPUTS_FILE, msgspec.json.encode(inputs), b"\n")
