"""Provides the result of a simulation, with its metrics as DataFrames, and saves its final models to files."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from msgspec.structs import asdict
from torch import nn

from p2pfl.averaging.shares.frozen_weights import complete_vector
from p2pfl.budget.module_origin import ModuleOrigin, add_origin
from p2pfl.errors import UsageError
from p2pfl.recipe.recipe import Recipe
from p2pfl.simulation.results.csv_rows import edges_frame, metrics_frame
from p2pfl.simulation.results.fine_tuning import TunedModels
from p2pfl.simulation.results.record import SimulationRecorder
from p2pfl.simulation.setup.data_split import partition_class_counts
from p2pfl.simulation.setup.engine_interface import StateTensors
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.state.learner_state import integer_buffers
from p2pfl.simulation.state.one_model import is_repeated, stored_rows
from p2pfl.storage.models.replaced_models import keep_replaced_model
from p2pfl.storage.run_layout import (
    EDGES_FILE,
    MEAN_MODEL,
    METRICS_FILE,
    MODEL_SUFFIX,
    MODELS_DIR,
    PERSONALIZED_DIR,
    ROUNDS_FILE,
)
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.outcome import Outcome, format_score
from p2pfl.telemetry.run_folder.outcome_from_folder import model_files
from p2pfl.telemetry.run_folder.outcome_from_summary import read_outcome
from p2pfl.telemetry.run_folder.summary import describe_run, results_html
from p2pfl.telemetry.run_folder.tables import PARTITION_COLUMNS
from p2pfl.vectors.layout import ModelLayout, load_constants, load_vector_into_module

if TYPE_CHECKING:
    import pandas as pd

_AVERAGING_BLOCK_ELEMENTS = 1 << 22  # number of elements averaged at a time in float64
_MAX_PEERS_SAVED_BY_DEFAULT = 16  # maximum number of peers for which every peer's model is saved by default


@dataclass(frozen=True)
class SimulatedRun:
    """The result of a finished simulation. Its tables are built on first access.

    If the model has frozen parameters, `vectors` is also built on first access. The engine omits frozen parameters from
    its vectors and layout, because they are identical for all peers and may be large.

    Attributes:
        problem: The resolved recipe, data, model and topology that were simulated.
        summary: The summary of the run, as printed by `p2pfl simulate --json`.
        vectors: The peers' flat parameter vectors [peers, size] after the last completed round, on the CPU.
        layout: The positions of the model's tensors in a parameter vector.
        folder: The run folder, or None if no files were written.
        record: The recorded rows and warnings from which the tables are built.
        references: The baseline runs by name: alone, pooled or fedavg.
        own: The peers' locally fine-tuned models, or None if the run had no fine-tuning.
        memory: The final state of the algorithm and the learners, which includes each peer's integer buffers.
        personalized: The parameter vectors that `personalize` found, without frozen parameters, by peer index.
    """

    problem: Problem
    summary: Mapping[str, Any]
    vectors: torch.Tensor
    layout: ModelLayout
    folder: Path | None
    record: SimulationRecorder = field(repr=False)
    references: Mapping[str, "SimulatedRun"] = field(default_factory=dict)
    own: TunedModels | None = None
    memory: StateTensors = field(default_factory=dict, repr=False)
    personalized: Mapping[int, torch.Tensor] = field(default_factory=dict, repr=False)

    def __post_init__(self) -> None:
        attributes = self.__dict__
        attributes["_trained"] = self.vectors, self.layout
        if self.layout.whole is not None or is_repeated(self.vectors):
            attributes["layout"] = self.layout.whole or self.layout
            del attributes["vectors"]

    def __getattr__(self, name: str) -> torch.Tensor:
        """Build the `vectors` attribute, with frozen parameters and a row for every peer, on first access."""
        if name != "vectors":
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}", name=name, obj=self)
        vectors, layout = self.trained
        self.__dict__[name] = complete = complete_vector(layout, vectors).contiguous()
        return complete

    @property
    def trained(self) -> tuple[torch.Tensor, ModelLayout]:
        """The peers' parameter vectors without frozen parameters, and the layout of these vectors."""
        trained: tuple[torch.Tensor, ModelLayout] = self.__dict__["_trained"]
        return trained

    @property
    def recipe(self) -> Recipe:
        """The recipe (training settings) that the run used, with every setting resolved."""
        return self.problem.recipe

    @property
    def outcome(self) -> Outcome:
        """Why the run ended, which models it saved, and their scores."""
        files = () if self.folder is None or "outcome" in self.summary else model_files(self.folder)
        return read_outcome(self.summary, asdict(self.recipe), files)

    @property
    def peers(self) -> tuple[str, ...]:
        """The names of the peers, in the order of `vectors`."""
        return self.problem.names

    @cached_property
    def metrics(self) -> "pd.DataFrame":
        """A DataFrame with one row per peer and round, with the columns of metrics.csv."""
        return self._prepend_earlier_rounds(METRICS_FILE, metrics_frame(self.record.metrics, self.record.extra or ()))

    @cached_property
    def rounds(self) -> "pd.DataFrame":
        """A DataFrame with one row per round of network-wide values and means over peers, as in rounds.csv."""
        import pandas as pd

        # Use NaN for empty cells, because a column of None values would get the object dtype.
        rows = [[float("nan") if cell is None else cell for cell in cells.values()] for cells in self.record.rounds]
        return self._prepend_earlier_rounds(ROUNDS_FILE, pd.DataFrame(rows, columns=self.record.round_columns))

    @cached_property
    def edges(self) -> "pd.DataFrame":
        """A DataFrame with one row per model that a peer received, with the columns round, from, to and bytes."""
        import numpy as np

        return self._prepend_earlier_rounds(EDGES_FILE, edges_frame(self.record.edges, np.array(self.peers)))

    @cached_property
    def partition(self) -> "pd.DataFrame":
        """A DataFrame with the number of training samples for each peer and label."""
        import pandas as pd

        labels, counts = partition_class_counts(self.problem)
        rows = [
            (peer, label, count)
            for peer, row in zip(self.peers, counts.tolist(), strict=True)
            for label, count in zip(labels, row, strict=True)
        ]
        return pd.DataFrame(rows, columns=list(PARTITION_COLUMNS))

    def model(self, peer: str | int | None = None, *, personalized: bool = False) -> nn.Module:
        """Return a peer's final model as a module in evaluation mode, or the average model if `peer` is None.

        Args:
            peer: The name or index of the peer.
            personalized: Whether to return the peer's personalized model if it has one.

        Raises:
            UsageError: The peer does not exist.
        """
        index: str | int = 0  # the average model has the integer buffers of the first peer
        if peer is None:
            vector = self.mean_vector
        else:
            index = self.peers.index(peer) if peer in self.peers else peer
            if not isinstance(index, int) or not 0 <= index < len(self.peers):
                last = self.peers[-1]
                raise UsageError(
                    f"there is no peer {peer!r}. Choose a peer from {self.peers[0]} to {last}, or pass None for the "
                    "average model."
                )
            vector = (self.trained[0] if self.own is None else self.own.trained)[index]
            vector = self.personalized.get(index, vector) if personalized else vector
        module = self.problem.build()
        layout = self.layout if peer is None else self.trained[1]
        load_vector_into_module(module, layout, vector)
        load_constants(module, integer_buffers(self.memory, int(index)))
        add_origin(module, ModuleOrigin(datasets=self.problem.data_paths))
        return module.to(self.problem.model_device).eval()

    @cached_property
    def mean_vector(self) -> torch.Tensor:
        """The mean parameter vector [size] of the peers that were present in the last round, accumulated in float64."""
        last = self.record.last
        vectors, layout = self.trained
        if is_repeated(vectors):
            vectors = stored_rows(vectors)
        elif last is not None and not last.present.all():
            vectors = vectors[torch.from_numpy(last.present)]
        elif last is None and self.record.first_round:
            table = self.metrics  # the resumed run had no rounds left
            present = set(table.loc[table["round"] == self.record.first_round - 1, "peer"])
            vectors = vectors[[peer in present for peer in self.peers]]
        block_width = max(1, _AVERAGING_BLOCK_ELEMENTS // len(vectors))
        blocks = [
            vectors[:, start : start + block_width].double().mean(dim=0) for start in range(0, layout.size, block_width)
        ]
        return complete_vector(layout, torch.cat(blocks).to(layout.torch_dtype))

    def __repr__(self) -> str:
        """Return a one-line description of the run and its main result."""
        result = ""
        if name := next((name for name in ("accuracy", "loss") if name in self.outcome.scores), None):
            score = self.outcome.scores[name]
            worst = score.mean if score.worst is None else score.worst
            result = f", test {name} {format_score(name, score.mean)}, worst peer {format_score(name, worst)}"
        return f"SimulatedRun({describe_run(self.summary)}{result})"

    def _repr_html_(self) -> str:
        """Return the results as an HTML table for display in notebooks."""
        return results_html(self.summary, self.outcome, str(self.folder or ""))

    def _prepend_earlier_rounds(self, name: str, frame: "pd.DataFrame") -> "pd.DataFrame":
        """Prepend the rows of earlier rounds from the CSV file `name` to `frame`, if the run was resumed."""
        import pandas as pd

        if not self.record.first_round or self.folder is None:
            return frame
        earlier = RunFolder(self.folder).read_table(name)
        earlier = earlier[earlier["round"] < self.record.first_round]
        frames = [part for part in (earlier, frame) if len(part)]
        return pd.concat(frames, ignore_index=True) if frames else frame


def write_models(run: SimulatedRun, each: bool | None, outcome: Outcome) -> None:
    """Save the average model to the run folder, and each peer's model if `each_is_written` returns True.

    A disk error causes a warning instead of an exception.
    """
    if run.folder is None:
        return
    folder = RunFolder(run.folder)
    model_round = _model_round(outcome)
    for file in folder.model_files() if run.record.first_round and run.record.rounds else ():
        keep_replaced_model(file, run.record.warn)
    try:
        for stale in (run.folder / MODELS_DIR / PERSONALIZED_DIR).glob(f"*{MODEL_SUFFIX}"):
            stale.unlink()
        layout = _with_buffers(run.layout, run, 0)
        run.problem.save_model(folder.model_file(MEAN_MODEL), run.mean_vector, layout, outcome.rounds, "", model_round)
        for index, vector in run.personalized.items() if each is not False else ():
            name, layout = run.peers[index], _with_buffers(run.trained[1], run, index)
            file = folder.model_file(name, PERSONALIZED_DIR)
            run.problem.save_model(file, vector, layout, outcome.rounds, name, model_round)
    except OSError as error:
        run.record.models_saved = False
        run.record.warn(f"could not save the final models: {error.strerror}")
        return
    write_each(run, each, outcome, folder.model_file)


def _model_round(outcome: Outcome) -> int:
    return 0 if outcome.model is None else outcome.model.round


def write_each(run: SimulatedRun, each: bool | None, outcome: Outcome, file_of: Callable[[str], Path]) -> None:
    """Save each peer's final model to the path `file_of(peer_name)`, if `each_is_written` returns True."""
    names = run.problem.names
    if not each_is_written(run.problem, each):
        return
    vectors, layout = run.trained
    vectors = vectors if run.own is None else run.own.trained
    try:
        for index, (peer, vector) in enumerate(zip(names, vectors, strict=True)):
            run.problem.save_model(
                file_of(peer), vector, _with_buffers(layout, run, index), outcome.rounds, peer, _model_round(outcome)
            )
    except OSError as error:
        run.record.models_saved = False
        run.record.warn(f"could not save the final models: {error.strerror}")


def each_is_written(problem: Problem, asked: bool | None) -> bool:
    """Return whether to save every peer's model: `asked` if it is not None, or else True for up to 16 peers."""
    return asked if asked is not None else problem.peers <= _MAX_PEERS_SAVED_BY_DEFAULT


def _with_buffers(layout: ModelLayout, run: SimulatedRun, peer: int) -> ModelLayout:
    """Return a layout that saves a peer's final integer buffers instead of the initial ones."""
    buffers = {name: values for name, values in integer_buffers(run.memory, peer).items() if name in layout.rest}
    whole = None if layout.whole is None else _with_buffers(layout.whole, run, peer)
    return replace(layout, rest={**layout.rest, **buffers}, whole=whole) if buffers else layout
