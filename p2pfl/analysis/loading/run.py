"""Provides cached access to the output files of a live or simulated run."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

from msgspec.structs import asdict

from p2pfl.errors import DataError
from p2pfl.events import RunEvent
from p2pfl.printable import escape_html
from p2pfl.recipe.from_settings import build_recorded_recipe
from p2pfl.recipe.recipe import Recipe
from p2pfl.storage.run_layout import (
    EDGES_FILE,
    EVENTS_FILE,
    METRICS_FILE,
    PARTITION_FILE,
    RECIPE_FILE,
    ROUNDS_FILE,
    SUMMARY_FILE,
)
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.outcome import Outcome
from p2pfl.telemetry.run_folder.outcome_from_folder import load_outcome
from p2pfl.telemetry.run_folder.summary import results_html

if TYPE_CHECKING:
    import pandas as pd
    from torch import nn


@dataclass(frozen=True)
class Run:
    """The output of a run, loaded lazily from its folder.

    Attributes:
        folder: The run's output folder, such as `runs/<name>/`.
    """

    folder: Path

    @cached_property
    def recipe(self) -> Recipe:
        """The settings of the run."""
        with self._open_folder(RECIPE_FILE) as files:
            settings = files.read_settings()
        return build_recorded_recipe(settings)

    @cached_property
    def summary(self) -> dict[str, Any]:
        """The final results as printed by `--json`, or an empty dict if the run was killed."""
        with self._open_folder(SUMMARY_FILE) as files:
            return files.read_summary() if files.has_summary else {}

    @cached_property
    def outcome(self) -> Outcome:
        """Why the run ended, which models it saved, and their scores. A killed run has its last checkpoint."""
        return load_outcome(self.folder, self.summary, asdict(self.recipe))

    @cached_property
    def metrics(self) -> "pd.DataFrame":
        """The metrics table, with one row per peer and round."""
        return self._read_table(METRICS_FILE)

    @cached_property
    def edges(self) -> "pd.DataFrame":
        """The traffic table, with one row per model sent and the columns round, from, to and bytes."""
        return self._read_table(EDGES_FILE)

    @cached_property
    def rounds(self) -> "pd.DataFrame | None":
        """The network-wide metrics of a simulation, with one row per round, or None for a live run."""
        return self._read_table(ROUNDS_FILE) if (self.folder / ROUNDS_FILE).exists() else None

    @cached_property
    def partition(self) -> "pd.DataFrame":
        """The number of training samples per peer and label."""
        return self._read_table(PARTITION_FILE)

    @cached_property
    def events(self) -> tuple[RunEvent, ...]:
        """All events of the run in order, ignoring the incomplete last line left by a killed run."""
        with self._open_folder(EVENTS_FILE) as files:
            return files.read_events()

    @property
    def peers(self) -> tuple[str, ...]:
        """The names of the peers that saved a model."""
        return tuple(sorted(unquote(path.stem) for path in RunFolder(self.folder).model_files()))

    def model(self, peer: str) -> "nn.Module":
        """Load the final model of a peer, or raise `ModelError` if it cannot be loaded."""
        from p2pfl.learning.inference.predictor import load_model

        return load_model(RunFolder(self.folder).model_file(peer))

    def _repr_html_(self) -> str:
        """Return the results as an HTML table for display in notebooks."""
        if not self.summary:
            return f"<div>Run {escape_html(str(self.folder))} has no summary. It is still running or was killed.</div>"
        return results_html(self.summary, self.outcome, str(self.folder))

    def _read_table(self, name: str) -> "pd.DataFrame":
        with self._open_folder(name) as files:
            return files.read_table(name)

    @contextmanager
    def _open_folder(self, name: str) -> Iterator[RunFolder]:
        """Yield the run folder, and convert an `OSError` from reading the file `name` into a `DataError`."""
        try:
            yield RunFolder(self.folder)
        except OSError as error:
            raise DataError(f"cannot read {name} in the run folder {self.folder}: {error.strerror}") from error


def load_run(folder: str | Path) -> Run:
    """Open the run stored in a folder, or raise `DataError` if the folder contains no run."""
    run = Run(Path(folder))
    if not RunFolder(run.folder).event_files():
        raise DataError(
            f"{folder} is not a run folder because it contains no {EVENTS_FILE}. Pass the output folder of a run."
        )
    return run
