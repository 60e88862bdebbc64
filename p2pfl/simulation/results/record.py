"""Records a running simulation in memory, and writes the same run files as live peers."""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import msgspec
import numpy as np
import numpy.typing as npt
import torch

from p2pfl.averaging.attacks.selection import select_byzantine_peers
from p2pfl.events import Finished, RunEvent, Started, Warned
from p2pfl.graphs import named
from p2pfl.learning.decision import class_counts, rare_classes
from p2pfl.recipe.saved_rounds import BestRound, Row
from p2pfl.recipe.topology_writing import topology_to_toml
from p2pfl.recipe.user_code.fresh_state import StateMark
from p2pfl.simulation.results.csv_rows import (
    ColumnValues,
    columns_to_rows,
    format_edge_lines,
    format_round_columns,
    format_round_row,
    objective_metrics,
    peer_metric_columns,
    prefix_with_round,
    round_metrics,
    span_column,
    span_peer_columns,
    span_round_columns,
)
from p2pfl.simulation.results.custom_metrics import CustomMetricEvaluator, CustomMetricValues
from p2pfl.simulation.results.long_run import LongRunNotice
from p2pfl.simulation.results.model_snapshots import ModelSnapshotWriter
from p2pfl.simulation.results.optimality import OptimalityMonitor
from p2pfl.simulation.results.own_tests import OwnTestEvaluator
from p2pfl.simulation.results.progress import DisplayCallback, ProgressEstimator, SimulationProgress
from p2pfl.simulation.results.train_objective import ObjectiveMonitor
from p2pfl.simulation.setup.data_split import partition_class_counts
from p2pfl.simulation.setup.engine_interface import (
    PeerCounts,
    PeerFloats,
    RoundReport,
    RoundSpan,
    StateTensors,
    no_training_losses,
)
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.state import checkpoints
from p2pfl.simulation.state.function_memory import pack_memories
from p2pfl.specs import parse_name
from p2pfl.storage.files import atomic_files
from p2pfl.storage.run_layout import (
    EDGES_FILE,
    METRICS_FILE,
    RECIPE_FILE,
    ROUNDS_FILE,
    TOPOLOGY_FILE,
    VALIDATION_COLUMNS,
)
from p2pfl.telemetry.csv_text import format_csv_cell
from p2pfl.telemetry.run_folder.folder import SIMULATION, RunFolder
from p2pfl.telemetry.run_folder.tables import (
    EDGES_COLUMNS,
    METRICS_COLUMNS,
    OBJECTIVE_COLUMNS,
    ROUNDS_COLUMNS,
    TRAIN_OBJECTIVE,
    extra_columns,
    read_header,
)
from p2pfl.telemetry.run_folder.truncation import truncate_simulation
from p2pfl.telemetry.run_folder.writer import RunWriter, format_recipe_file
from p2pfl.telemetry.trackers.tracker import TrackedRun, Tracker, TrackerThread
from p2pfl.vectors.layout import ModelLayout

# The per-peer columns that also exist as network-wide columns.
_SHARED_COLUMNS = frozenset(METRICS_COLUMNS) & frozenset(ROUNDS_COLUMNS) | {*VALIDATION_COLUMNS, TRAIN_OBJECTIVE}
_MAX_EDGE_ROWS = 10_000_000  # row limit of edges.csv (metrics.csv always has each peer's byte counts)
_MAX_DIAGNOSTICS_FRACTION = 0.1  # of a run's time, above which a note names the switch
_MIN_NOTED_RUN_S = 2.0  # a shorter run counts as this long, so that a few milliseconds cause no note
_MAX_CACHED_GRAPHS = 32  # whose lines of edges.csv are kept, which covers the period of most schedules
_MIN_CHECKPOINT_INTERVAL_S = 10.0  # minimum time between checkpoints
_CHECKPOINT_INTERVAL_FACTOR = 20.0  # minimum time between checkpoints, as a multiple of the time needed to write one


class SimulationRecorder:
    """A `Recorder` that stores a simulation's round reports and events, and writes them to the run folder.

    A disk error does not stop the run. It is reported through `warn`, and the data is written once there is space.
    """

    def __init__(
        self,
        problem: Problem,
        layout: ModelLayout,
        *,
        folder: Path | None = None,
        name: str = "",
        progress: Callable[[SimulationProgress], None] | None = None,
        warn: Callable[[str], None] | None = None,
        log: Callable[[str], None] | None = None,
        stopped: Callable[[], bool] | None = None,
        checkpointed: bool = True,
        snapshots: ModelSnapshotWriter | None = None,
        tracker: Tracker | None = None,
    ) -> None:
        """Create the recorder. No files are written until `open` is called.

        Args:
            folder: The run folder, or None to record in memory only.
            name: The name of a baseline run, which is included in progress updates.
            progress: The callback that receives the progress after every round.
            warn: The callback that receives warnings for the user.
            log: The callback that receives notes for the user.
            stopped: A function that returns whether a stop was requested. Calling `stop` has the same effect.
            checkpointed: Whether to write checkpoints. This requires `folder`.
            snapshots: The writer that saves the models of selected rounds.
            tracker: The experiment tracker that receives the metrics of each round.
        """
        self.problem = problem
        self.folder = folder
        self.warnings: list[str] = []
        self.rounds: list[dict[str, int | float | None]] = []
        self.metrics: list[tuple[dict[str, ColumnValues], npt.NDArray[np.str_]]] = []
        self.edges: list[tuple[int, npt.NDArray[np.int64], int | PeerCounts]] = []
        self.last: RoundReport | None = None
        self.last_evaluated: RoundReport | None = None
        self.extra: tuple[str, ...] | None = None  # names of the metric columns after the standard ones
        self.first_round = 0
        self.has_converged = False  # whether the run has ended because of `stop_after`
        self.has_replaced_models = False  # whether the run ends with other models than those of its last round
        self.models_saved = True  # False if saving the models failed
        self.unsaved_state = ""  # the name of a variable of the user's code that checkpoints lack

        self._stop_requested = False
        self._should_stop = stopped
        self._layout = layout
        self._progress = progress
        self._on_warning = warn
        self._writes_checkpoints = checkpointed and folder is not None
        self.steps = np.zeros(problem.peers, dtype=np.int64)  # of each peer, in the whole run
        self._names = np.array(problem.names)
        self._quoted_names = [format_csv_cell(name) for name in problem.names]
        self._writer = RunWriter(folder, self.warn, is_simulated=True) if folder is not None else None
        self._is_open = False
        self._known_arcs: dict[bytes, npt.NDArray[np.int64]] = {}  # so that a recurring graph is stored once
        self._cached_edge_lines: dict[tuple[int, bytes], str] = {}  # by the ID of the known arcs, and the share sizes
        self._edge_rows = 0

        recipe = problem.recipe
        self.optimality = OptimalityMonitor(problem)
        self._header: Sequence[str] = ROUNDS_COLUMNS
        self._byzantine_mask = (
            select_byzantine_peers(problem.peers, recipe.attackers, recipe.seed) if recipe.attack else None
        )
        self.own = CustomMetricEvaluator(problem, layout, self.warn)
        self._user_state = StateMark()  # after the trial of the metrics
        self.own_tests = OwnTestEvaluator(problem, layout)
        # A custom metric with the name of an objective's column keeps that column.
        is_name_free = {*self.own.peer_columns, *self.own.network_columns}.isdisjoint(OBJECTIVE_COLUMNS)
        self._records_objective = recipe.diagnostics and is_name_free
        self.objective = ObjectiveMonitor(problem, layout, self._records_objective, self.warn)
        self.round_columns = (*ROUNDS_COLUMNS, *self.own.network_columns)
        if self._records_objective:
            self.round_columns += OBJECTIVE_COLUMNS
        self.best: BestRound | None = None  # the round with the best validation score
        self._has_rare_class = bool(rare_classes(class_counts(problem.data.train)))
        self.final_objective: RoundReport | None = None  # a report with the objective at the final models
        self.figures: dict[str, float] = {}  # latest additional metrics, averaged over peers
        self._snapshots = snapshots
        self._long_run = LongRunNotice(log, recipe.stops_early)
        self._tracking = None if tracker is None else TrackerThread(tracker, self.warn)
        self._start_time = time.monotonic()
        self._last_save_time = self._start_time
        self._save_duration_s = self._diagnostics_s = 0.0
        self._contents_written = False
        self._estimator = ProgressEstimator(name, recipe.rounds)

    def open(self, begin: int = 0, steps: npt.NDArray[np.int64] | None = None, events: int | None = None) -> None:
        """Create the run folder and its files, or reopen the files of a resumed run.

        Args:
            begin: The first round that will be reported. Existing rows from this round on are removed.
            steps: The number of gradient steps that each peer took before `begin`, with shape [peers].
            events: The number of existing peer events to retain. See `truncate_simulation`.

        Raises:
            OSError: The folder is not writable.
            UsageError: The experiment tracker cannot be started.
        """
        if self._tracking is not None:
            settings = msgspec.structs.asdict(self.problem.recipe)
            name = time.strftime("simulation-%Y%m%d-%H%M%S") if self.folder is None else self.folder.resolve().name
            self._tracking.start(TrackedRun(name, settings, self.folder, begin))
        self.first_round = begin
        if steps is not None:
            self.steps = steps.copy()
        recipe, problem = self.problem.recipe, self.problem
        self._start_time = self._last_save_time = time.monotonic()
        if self.folder is None or self._writer is None:
            return

        self.folder.mkdir(parents=True, exist_ok=True)
        truncate_simulation(self.folder, begin, events)
        self.extra = extra_columns(self.folder / METRICS_FILE)
        self._header = read_header(self.folder / ROUNDS_FILE) or self.round_columns  # a resumed file keeps its own
        if begin and problem.validation is not None:
            for row in checkpoints.read_rounds_before(self.folder, begin):
                self._update_best_round(row)

        self._writer.open()
        self._writer.write_header(ROUNDS_FILE, self.round_columns)
        self._writer.write_header(EDGES_FILE, EDGES_COLUMNS)
        atomic_files.write(
            self.folder / RECIPE_FILE, format_recipe_file(recipe, has_secret_noise=problem.has_secret_noise)
        )
        if parse_name(recipe.topology) not in named.NAMES and problem.schedule.static:  # the recipe only has its name
            atomic_files.write(self.folder / TOPOLOGY_FILE, topology_to_toml(problem.schedule.at(0)).encode())
        RunFolder(self.folder).write_partition(self._partition_rows())
        self._is_open = True

        peer_columns = self.own.peer_columns if self.extra is None else self.extra
        missing = set(self.own.peer_columns).difference(peer_columns)
        missing |= set(self.own.network_columns).difference(self._header)
        if missing:
            self.warn(
                f"the CSV files in {self.folder} were created without columns for {', '.join(sorted(missing))}, so "
                "these metrics appear only in the summary and in trackers. Start a new run to include them in the "
                "CSV files."
            )
        settings = msgspec.structs.asdict(recipe)
        self.take(Started(peer=SIMULATION, settings=settings, round=begin, members=problem.names))

    def report(self, report: RoundReport, validation: Mapping[str, float] | None = None) -> None:
        """Record a finished round. With `stop_after`, `validation` has the scores over all peers' validation sets."""
        custom, models = self._compute_custom_metrics(report), report.models
        custom = replace(custom, network={**custom.network, **(validation or {})})
        report = replace(report, metrics={**report.metrics, **custom.per_peer})
        figures = {**mean_extra_metrics(report.metrics, report.present), **custom.network}
        if self.own_tests.columns and report.evaluated and models is not None:
            own_scores = self.own_tests.per_peer(models(), self.honest_peers(report))
            report = replace(report, metrics={**report.metrics, **own_scores})
        if self._byzantine_mask is not None:
            report = _mask_byzantine_peers(report, self._byzantine_mask)

        # Add the diagnostics. The report is kept after this round, so its callbacks are then removed.
        start_time = time.monotonic()
        if models is not None and self.objective.is_due(report.round):
            report = self.objective.add_to(report, models(), self.honest_peers(report))
        report = self.optimality.add_metrics(report, is_stopping=self._stop_requested)
        report = replace(report, models=None, memory=dict, training_losses=no_training_losses)
        self._diagnostics_s += time.monotonic() - start_time

        # Store the round in memory.
        self.steps += np.where(report.present, report.steps, 0)
        if self.extra is None:
            # Also derive the columns from the dataset, because the first round may not be evaluated.
            usual = {*self.problem.task_metrics} - {"accuracy"}  # accuracy has a standard column
            self.extra = tuple(sorted(usual.union(report.metrics, self.own.peer_columns, self.own_tests.columns)))
            if self._records_objective:
                self.extra += (TRAIN_OBJECTIVE,)
        self.last = report
        if report.evaluated:
            self.last_evaluated = report
        cells = peer_metric_columns(report, self.steps)
        self.metrics.append((cells, self._names[report.present]))
        row = round_metrics(report) | {name: custom.network.get(name) for name in self.own.network_columns}
        self.rounds.append(row | objective_metrics(report) if self._records_objective else row)
        self.figures = figures or self.figures
        is_best = self._update_best_round(self.rounds[-1])

        # Pass the round on to the files, the tracker and the progress display.
        if self._snapshots is not None:
            present = np.flatnonzero(report.present).tolist()
            if warning := self._snapshots.save_if_selected(report.round + 1, present, models, is_best):
                self.warn(warning)
        self._record_edges(report.round, report.arcs, report.share_bytes)
        if self._writer is not None and self._is_open:
            self._write_round(report, cells, self._writer)
            self._writer.flush()  # so that no round is lost if the process is killed
        if self._tracking is not None:
            self._tracking.log(report.round + 1, _tracker_metrics(self.rounds[-1], cells))
        self._note_long_run()
        if self._progress is not None:
            self._progress(self._estimator.progress(self.rounds, len(self.rounds), self.first_round, self.elapsed_s))

    def _note_long_run(self) -> None:
        done = len(self.rounds)
        self._long_run.after_rounds(done, self.problem.recipe.rounds - self.first_round - done, self.elapsed_s)

    def can_defer(self, round: int) -> bool:
        if not self.rounds or self._tracking is not None:  # the first round determines the columns
            return False
        if self._snapshots is not None and self._snapshots.is_selected(round + 1):
            return False
        if (round + 1) % self.problem.recipe.evaluate_every == 0 and self._needs_evaluated_report(round):
            return False
        return self._progress is None or isinstance(self._progress, DisplayCallback)

    def _needs_evaluated_report(self, round: int) -> bool:
        """Return whether an evaluation round has measurements that a `RoundSpan` does not provide for."""
        problem = self.problem
        if self.own or self.own_tests.columns or self._byzantine_mask is not None:
            return True
        return problem.test is None or problem.objective is not None or self.objective.is_due(round)

    def report_span(self, span: RoundSpan) -> None:
        """Record several consecutive rounds at once, which is faster than calling `report` for each."""
        count = len(span.rounds)
        cells = span_peer_columns(span, self.steps)
        columns = span_round_columns(span)
        self.steps += span.steps.sum(axis=0)
        self.last = span.report_at(count - 1)
        if span.evaluations:
            columns |= self._record_evaluations(span)
        self.metrics.append((cells, np.tile(self._names, count)))
        self.rounds += columns_to_rows(columns, header=self.rounds[-1])
        for round, traffic in zip(span.rounds, span.traffic, strict=True):
            self._record_edges(round, traffic.arcs, traffic.share_bytes)
        if self._writer is not None and self._is_open:
            self._write_peer_rows(cells, self._quoted_names * count, self._writer)
            self._writer.write_columns(ROUNDS_FILE, format_round_columns(columns, self._header))
            self._writer[EDGES_FILE].write("".join([self._edge_lines(*edges) for edges in self.edges[-count:]]))
            self._writer.flush()
        self._note_long_run()
        if self._progress is not None:
            for round in span.rounds:
                done = round + 1 - self.first_round
                self._progress(self._estimator.progress(self.rounds, done, self.first_round, self.elapsed_s))

    def _record_evaluations(self, span: RoundSpan) -> dict[str, npt.NDArray[np.float64]]:
        """Keep the report of a span's last evaluation, and return the span's columns of `Optimality`."""
        start_time = time.monotonic()
        found = {
            index: optimality
            for index, evaluation in span.evaluations.items()
            if (optimality := self.optimality.measure(span.rounds[index], evaluation.average)) is not None
        }
        self._diagnostics_s += time.monotonic() - start_time
        index = max(span.evaluations)
        self.last_evaluated = replace(span.report_at(index), **(found[index]._asdict() if index in found else {}))
        if index == len(span.rounds) - 1:
            self.last = self.last_evaluated
        return {
            "suboptimality": span_column(span, {index: each.suboptimality for index, each in found.items()}),
            "gradient_norm": span_column(span, {index: each.gradient_norm for index, each in found.items()}),
        }

    def _record_edges(self, round: int, arcs: npt.NDArray[np.int64], share_bytes: int | PeerCounts) -> None:
        content = arcs.astype(np.int64, copy=False).tobytes()
        if content not in self._known_arcs:
            self._known_arcs[content] = np.frombuffer(content, dtype=np.int64).reshape(-1, 2)
        self.edges.append((round, self._known_arcs[content], share_bytes))

    def _compute_custom_metrics(self, report: RoundReport) -> CustomMetricValues:
        """Compute the custom metrics and validation scores for a round, if they are due."""
        if not self.own or not self.own.is_due(report, is_stopping=self._stop_requested):
            return CustomMetricValues()
        if report.models is None:
            self.warn(
                "this simulation engine does not provide intermediate models, so custom metrics and validation are "
                "skipped"
            )
            return CustomMetricValues()
        present = np.flatnonzero(report.present).tolist()
        return self.own.evaluate(report.round + 1, present, report.models(), self.honest_peers(report))

    @property
    def final_best_round(self) -> int:
        """The round that `stop_after` has taken the final models from, or 0."""
        return self.best.round if self.best is not None and self.best.is_final else 0

    def honest_peers(self, report: RoundReport) -> list[int]:
        """Return the peers that finished a round and are not Byzantine, whose scores count."""
        is_honest = report.present if self._byzantine_mask is None else report.present & ~self._byzantine_mask
        peers: list[int] = np.flatnonzero(is_honest).tolist()
        return peers

    def _update_best_round(self, row: Row) -> bool:
        """Record the round as the best if its validation score is the best so far, and return whether it is."""
        candidate = BestRound.of(row)
        if candidate is None or not candidate.beats(self.best, by_loss=self._has_rare_class):
            return False
        self.best = candidate
        return True

    def keep(self, round: int, vectors: Callable[[], torch.Tensor], memory: Callable[[], StateTensors] = dict) -> None:
        """Save a checkpoint if one is due, which is every ten seconds, or less often if saving is slow."""
        interval_s = max(_MIN_CHECKPOINT_INTERVAL_S, _CHECKPOINT_INTERVAL_FACTOR * self._save_duration_s)
        has_more_rounds = round < self.problem.recipe.rounds
        if (
            has_more_rounds
            and self._writes_checkpoints
            and self._is_open
            and time.monotonic() - self._last_save_time >= interval_s
        ):
            start_time = time.monotonic()
            self.save(round, vectors(), memory())
            self._save_duration_s = time.monotonic() - start_time

    def save(self, round: int, vectors: torch.Tensor, memory: StateTensors | None = None) -> None:
        """Flush the metrics of earlier rounds to disk, and then write the checkpoint from which `round` starts."""
        if not self._writes_checkpoints or self.folder is None or self._writer is None:
            return
        start_time = time.monotonic()
        try:
            if self._is_open:
                self._writer.sync()
            if not self._contents_written:
                checkpoints.write_digests(self.folder, checkpoints.input_digests(self.problem))
                atomic_files.sync_folder(self.folder)  # persist the directory entries of these files
                self._contents_written = True
            self.unsaved_state = self.unsaved_state or self._user_state.first_change()
            memory = {**(memory or {}), **pack_memories(self.problem.memories, self.unsaved_state)}
            checkpoints.write(self.folder, self.problem.recipe, self._layout, round, vectors, memory)
        except OSError as error:
            self.warn(f"could not save the checkpoint of round {round}: {error}. The run continues.")
        self._last_save_time = time.monotonic()
        self._save_duration_s = self._last_save_time - start_time

    def write_summary(self, summary: Mapping[str, object]) -> None:
        """Write summary.json if the run has a folder, and issue a warning if writing fails."""
        try:
            if self.folder is not None:
                RunFolder(self.folder).write_summary(summary)
        except OSError as error:
            self.warn(f"could not write the run summary: {error.strerror}")

    def warn(self, text: str) -> None:
        if text not in self.warnings:
            self.warnings.append(str(text))
            self.take(Warned(peer=SIMULATION, text=str(text)))
            if self._on_warning is not None:
                self._on_warning(text)

    @property
    def stopped(self) -> bool:
        if not self._stop_requested and self._should_stop is not None:
            self._stop_requested = self._should_stop()
        return self._stop_requested

    def stop(self) -> None:
        """Request that the simulation stop after the current round."""
        self._stop_requested = True

    def take(self, event: RunEvent) -> None:
        """Append an event to the run's events.jsonl file, if it is open."""
        if self._writer is not None and self._is_open:
            self._writer.write_event(event)

    def close(self, reason: str = "") -> None:
        """Close the run's files and its tracker. `reason` is "rounds", "stopped", or "" if the run was aborted."""
        if self._tracking is not None:
            self._tracking.close()
        if self._writer is None or not self._is_open:
            return
        if reason:
            completed_rounds = self.last.round + 1 if self.last is not None else self.first_round
            self.take(Finished(peer=SIMULATION, round=completed_rounds, reason=reason))
            try:
                self._writer.sync()  # the final checkpoint must not be written before these rows
            except OSError:
                self._writes_checkpoints = False  # a checkpoint cannot be resumed without these rows
        self._writer.close()
        self._is_open = False

    @property
    def elapsed_s(self) -> float:
        """The number of seconds since the run started."""
        return time.monotonic() - self._start_time

    @property
    def diagnostics_note(self) -> str:
        """A note that names the switch for diagnostics if they have taken much of the time, or an empty string."""
        if self.objective.note:
            return self.objective.note
        if self._diagnostics_s <= _MAX_DIAGNOSTICS_FRACTION * max(self.elapsed_s, _MIN_NOTED_RUN_S):
            return ""
        return (
            f"note: the measurements on all training data took {self._diagnostics_s:.1f} of {self.elapsed_s:.1f} s. To "
            "skip them, add --no-diagnostics."
        )

    def _write_round(self, report: RoundReport, cells: dict[str, ColumnValues], writer: RunWriter) -> None:
        self._write_peer_rows(cells, [self._quoted_names[peer] for peer in np.flatnonzero(report.present)], writer)
        writer.write_row(ROUNDS_FILE, format_round_row(self.rounds[-1], self._header))
        writer[EDGES_FILE].write(self._edge_lines(*self.edges[-1]))

    def _write_peer_rows(self, cells: dict[str, ColumnValues], names: list[str], writer: RunWriter) -> None:
        assert self.extra is not None
        rows = {**cells, "peer": names}
        writer.write_metrics(self.extra, [rows.get(name) for name in (*METRICS_COLUMNS, *self.extra)])

    def _edge_lines(self, round: int, arcs: npt.NDArray[np.int64], share_bytes: int | PeerCounts) -> str:
        """Count and return a round's lines of edges.csv, or return none once the file has reached its limit."""
        if self._edge_rows <= _MAX_EDGE_ROWS < self._edge_rows + len(arcs):
            self.warn(f"{EDGES_FILE} would exceed its limit of {_MAX_EDGE_ROWS:,} rows, so it ends with round {round}")
        self._edge_rows += len(arcs)
        if self._edge_rows > _MAX_EDGE_ROWS:
            return ""
        key = id(arcs), np.asarray(share_bytes).tobytes()
        if key not in self._cached_edge_lines:
            if len(self._cached_edge_lines) == _MAX_CACHED_GRAPHS:
                self._cached_edge_lines.clear()
            self._cached_edge_lines[key] = format_edge_lines(arcs, self._quoted_names, share_bytes)
        return prefix_with_round(round, self._cached_edge_lines[key])

    def _partition_rows(self) -> Iterator[tuple[str, str, int]]:
        """Yield (peer name, label, number of training samples) for every peer and label."""
        labels, counts = partition_class_counts(self.problem)
        for name, peer_counts in zip(self.problem.names, counts.tolist(), strict=True):
            for label, count in zip(labels, peer_counts, strict=True):
                yield name, label, count


def _tracker_metrics(network: Row, per_peer: Mapping[str, ColumnValues]) -> dict[str, float | None]:
    """Return a round's metrics for an experiment tracker: network-wide values and the means of per-peer values."""
    metrics = {name: value for name, value in network.items() if name != "round"}
    for name, cells in per_peer.items():
        if cells is None or not np.size(cells) or name in ("round", "step", *_SHARED_COLUMNS):
            continue
        # Only the largest epsilon holds for all peers.
        summary = np.nanmax(cells) if name == "epsilon" else np.nanmean(cells)
        metrics[f"{name}_of_peers" if name in metrics else name] = float(summary)
    return metrics


def mean_extra_metrics(metrics: Mapping[str, PeerFloats], present: npt.NDArray[np.bool_]) -> dict[str, float]:
    """Return the mean of each additional per-peer metric, ignoring absent peers and NaN values."""
    valid = {name: values[present & ~np.isnan(values)] for name, values in metrics.items()}
    return {name: float(values.mean()) for name, values in valid.items() if len(values)}


def _mask_byzantine_peers(report: RoundReport, is_byzantine: npt.NDArray[np.bool_]) -> RoundReport:
    """Return the round report with the test loss and test accuracy of Byzantine peers set to NaN."""

    def mask(cells: PeerFloats | None) -> PeerFloats | None:
        return None if cells is None else np.where(is_byzantine, np.nan, cells)

    return replace(report, test_loss=mask(report.test_loss), test_accuracy=mask(report.test_accuracy))
