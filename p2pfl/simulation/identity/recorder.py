"""Records the inputs of a sweep's run while it trains, and saves them in the run's folder."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from msgspec.structs import replace

from p2pfl.learning.models.named import Builder
from p2pfl.runtime.input_paths import find_copy, original_path
from p2pfl.runtime.opened_files import FileState, OpenedFiles
from p2pfl.simulation.identity.files import MAX_READ_BYTES
from p2pfl.simulation.identity.model import ModelCall, hash_model
from p2pfl.simulation.identity.observed import ObservedInputs, read_inputs, write_inputs


class InputRecorder:
    """A recorder that extends the inputs that were known before a run, or those that a resumed run has saved."""

    def __init__(self, folder: Path, known: ObservedInputs) -> None:
        self._folder = folder
        self._known = known
        self._inputs = read_inputs(folder) or known
        self._opened = OpenedFiles(MAX_READ_BYTES)
        self._opened.states.update((find_copy(Path(name)), state) for name, state in self._inputs.files.items())
        self._saved_count: int | None = None

    @contextmanager
    def record(self, opened_earlier: set[Path]) -> Iterator[None]:
        """Record the files that are opened inside the block, and save all inputs at its end.

        Args:
            opened_earlier: The files that the same code has opened in earlier runs and may have cached, so they
                count as inputs. At the end, this run's new files are added to the set, for the next run.
        """
        for path in opened_earlier:
            self._opened.add(path)
        try:
            with self._opened.record():
                yield
        finally:
            opened_earlier.update(path for path in self._opened.states if str(path) not in self._known.files)
            self._save()

    def add_model(self, function: Builder, call: ModelCall) -> None:
        """Record the hash of the model that a function builds.

        The files that the function opens are removed from `data_files`, so that a change to them counts even if the
        samples are unchanged.
        """
        model_files = OpenedFiles()
        with model_files.record():
            digest = hash_model(function, call)
        data_files = self._inputs.data_files - {str(original_path(path)) for path in model_files.states}
        self._inputs = replace(self._inputs, model_call=call, model=digest, data_files=data_files)

    def save_new_files(self) -> None:
        """Save the inputs if further files were opened, because a run that is killed resumes from its checkpoint."""
        if len(self._opened.states) != self._saved_count:
            self._save()

    def _save(self) -> None:
        """Write the inputs to the run's folder, with the files that have been opened so far."""
        self._saved_count = len(self._opened.states)
        without_files = replace(self._inputs, files={})  # `_opened` also has those earlier files that are still inputs
        states: dict[Path, FileState] = {}
        for path, state in dict(self._opened.states).items():
            states.setdefault(original_path(path), state)
        write_inputs(self._folder, without_files.with_files(states))
