"""Writes results.csv, which has one row for each run that any call or shard of a sweep has ended in its folder."""

import os
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from p2pfl.errors import UsageError
from p2pfl.simulation.baselines import baseline_scores
from p2pfl.simulation.sweeps.jobs import Row, SweepJob, lowered_lr
from p2pfl.simulation.sweeps.plan import Cell
from p2pfl.storage.files import atomic_files
from p2pfl.storage.run_layout import BASELINES_DIR, SWEEP_RECORD_FILE, SWEEP_RESULTS_FILE
from p2pfl.telemetry.csv_text import dataframe_to_csv
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.outcome_from_summary import read_outcome
from p2pfl.telemetry.run_folder.quantities import recorded_final_values
from p2pfl.telemetry.run_folder.sweep_plan import PlannedRun, SweepCall, add_call, read_plan
from p2pfl.telemetry.run_folder.sweep_record import SweepRecord, read_record, recorded_folders, write_record
from p2pfl.telemetry.run_folder.tables import OBJECTIVE_COLUMNS
from p2pfl.telemetry.run_folder.training_devices import describe_mixed_devices, training_device

if TYPE_CHECKING:
    import pandas as pd

_METRIC_COLUMNS: Mapping[str, tuple[str, ...]] = {
    "accuracy_mean": ("accuracy", "mean"),
    "accuracy_worst": ("accuracy", "worst"),
    "mean_model_accuracy": ("mean_model", "accuracy"),
    "loss_mean": ("loss", "mean"),
    "consensus_distance": ("consensus_distance",),
    "relative_distance": ("relative_distance",),
    "total_variation": ("heterogeneity", "total_variation"),
    "rounds": ("rounds",),
    "steps": ("steps",),
    "bytes_sent": ("bytes_sent",),
    "wall_s": ("wall_s",),
    "simulated_s": ("simulated_s",),
    "engine": ("engine",),
    "suboptimality": ("mean_model", "suboptimality"),
    "gradient_norm": ("mean_model", "gradient_norm"),
}
_OWN_TEST_COLUMNS: Mapping[str, tuple[str, ...]] = {  # only in sweeps whose clients have their own test data
    "own_accuracy_mean": ("own_test", "accuracy", "mean"),
    "own_accuracy_worst": ("own_test", "accuracy", "worst"),
    "own_loss_mean": ("own_test", "loss", "mean"),
}
# The scores of the saved models, for sweeps in which fine-tuning makes them differ from the columns named in the keys.
FINAL_COLUMNS = {
    "accuracy_mean": "final_accuracy_mean",
    "accuracy_worst": "final_accuracy_worst",
    "loss_mean": "final_loss_mean",
    "own_accuracy_mean": "final_own_accuracy_mean",
}
_FINAL_SCORES = dict(zip(FINAL_COLUMNS, ("accuracy", "accuracy_worst", "test_loss", "own_accuracy"), strict=True))
_OPTIONAL_COLUMNS = (*OBJECTIVE_COLUMNS, "excess_loss")  # only if a run has measured them
_DEVICE_COLUMN = "trained_on"  # only if a run has used a GPU
_REFRESH_S = 1.0
_MAX_REWRITES = 3  # of the last table of a shard, while other shards keep adding rows
_INTEGER_COLUMNS = ("rounds", "steps", "bytes_sent")
_STATUS_COLUMNS = ("stopped", "ended_early", "error", "folder")  # the last columns of results.csv
_BASELINE_STATISTICS: Mapping[str, tuple[str, ...]] = {
    "alone": ("mean", "worst"),
    "pooled": ("mean",),
    "fedavg": ("mean", "worst"),
}


class _Ended(NamedTuple):
    """A run that has ended. `stamp` is the modification time of its record, and `final` has its final values."""

    record: SweepRecord
    summary: dict[str, Any]
    stamp: int = 0
    final: Mapping[str, float | None] = {}

    @property
    def is_finished(self) -> bool:
        return bool(self.summary) and not self.summary.get("stopped")


def own_columns(frame: "pd.DataFrame") -> list[str]:
    """Return the names of the custom metric columns in a sweep's results table."""
    built_in = {*_METRIC_COLUMNS, *_OWN_TEST_COLUMNS, *_baseline_columns(_BASELINE_STATISTICS), *_STATUS_COLUMNS}
    built_in |= {*FINAL_COLUMNS.values(), *_OPTIONAL_COLUMNS, _DEVICE_COLUMN}
    first_metric = list(frame.columns).index(next(iter(_METRIC_COLUMNS)))  # earlier columns are the sweep axes
    return [name for name in frame.columns[first_metric:] if name not in built_in]


class ResultsTable:
    """The sweep's results.csv and plan.json.

    Shards share them without a lock, which some cluster file systems apply only within one machine. All shards write
    the same plan, and each replaces the whole table with the rows in the runs' records.
    """

    def __init__(
        self,
        out: Path,
        cells: Sequence[Cell],
        axes: Sequence[str],
        references: Sequence[str],
        *,
        has_current_defaults: bool = True,
    ) -> None:
        self._out = out
        self._cells = cells
        self._axes = [*axes]
        self._references = references
        self._settings = {cell.job.folder: dict(cell.settings) for cell in cells}
        self._planned = {Path(job.folder) for cell in cells for job in (cell.job, *cell.baselines.values())}
        self._ended: dict[Path, _Ended] = {}
        self._unrecorded: dict[Path, _Ended] = {}  # runs whose folder was in use
        self._next_write_time = 0.0
        self._earlier_axes = read_plan(out).grid
        add_call(out, _describe_call(cells, out), axes, has_current_defaults=has_current_defaults)

    @property
    def folder(self) -> Path:
        """The sweep's folder."""
        return self._out

    @property
    def jobs(self) -> list[SweepJob]:
        """The jobs of all shards, including the baselines."""
        return [job for cell in self._cells for job in (cell.job, *cell.baselines.values())]

    @property
    def device_note(self) -> str:
        """A note if the runs and baselines of the last table have used different devices, unless the grid asks so."""
        return "" if "device" in self._axes else describe_mixed_devices(each.summary for each in self._ended.values())

    def add(self, job: SweepJob, row: Row) -> None:
        """Record the result of a job."""
        folder = Path(job.folder)
        earlier = read_record(folder) or SweepRecord("", {}, time=time.time())
        settings = self._settings.get(job.folder, earlier.settings)
        record = SweepRecord(
            job.key,
            settings,
            job.identity,
            job.labels,
            earlier.time,
            error=row["error"],
            is_adopted=earlier.is_adopted,
            reason_code=row.get("reason_code"),
        )
        if row.get("is_busy"):
            self._unrecorded[folder] = _Ended(record, {})
        else:
            write_record(folder, record)
            self._ended.pop(folder, None)

    def refresh(self) -> None:
        """Rewrite results.csv, but rarely enough that a sweep of many short runs is not slowed down."""
        if (start := time.monotonic()) > self._next_write_time:
            self._write_rows(self._read_ended())
            self._next_write_time = time.monotonic() + max(_REFRESH_S, 20 * (time.monotonic() - start))

    def write(self) -> "pd.DataFrame":
        """Write results.csv for the last time in this process, and return the rows of the grid.

        This write may replace another shard's newer table, so it is repeated if more runs end during the write.
        """
        ended = self._read_ended()
        for rewrites in count():
            rows = self._write_rows(ended)
            latest = self._read_ended()
            will_others_write = not self._planned <= latest.keys() or any(
                each.summary.get("stopped") for path, each in latest.items() if path in self._planned
            )
            if _stamps(latest) == _stamps(ended) or (will_others_write and rewrites >= _MAX_REWRITES):
                break
            ended = latest
        return self._frame(rows, self._axes, ended)

    def _write_rows(self, ended: Mapping[Path, _Ended]) -> list[tuple[Mapping[str, Any], str]]:
        """Write results.csv, with earlier runs before those of the grid, and return the grid's settings and folders."""
        self._add_baselines(ended)
        rows = [(cell.settings, cell.job.folder) for cell in self._cells if Path(cell.job.folder) in ended]
        earlier = [
            (record.settings, str(folder))
            for folder, (record, *_) in sorted(ended.items(), key=lambda item: item[1].record.time)
            if record.settings and str(folder) not in self._settings
        ]
        varied = _varied_keys([settings for settings, _ in (*earlier, *rows)])
        axes = [*dict.fromkeys((*self._earlier_axes, *self._axes, *varied) if earlier else self._axes)]
        path = self._out / SWEEP_RESULTS_FILE
        try:
            atomic_files.write(path, dataframe_to_csv(self._frame([*earlier, *rows], axes, ended)).encode())
        except OSError as error:
            raise UsageError(f"cannot write {path}: {error.strerror}. Choose another output folder.") from error
        return rows

    def _read_ended(self) -> dict[Path, _Ended]:
        """Return the record and the summary of every run that has ended, and whose inputs have not changed since."""
        known = {folder: each for folder, each in self._ended.items() if each.is_finished}  # others may be resumed
        for folder in self._planned - known.keys():
            with suppress(OSError):  # NFS remembers that a file was missing, until its folder is opened
                os.scandir(folder).close()
        self._ended = {}
        for folder in recorded_folders(self._out):
            with suppress(OSError):  # another shard is repeating the run
                stamp = (folder / SWEEP_RECORD_FILE).stat().st_mtime_ns
                if folder in known and known[folder].stamp == stamp:
                    self._ended[folder] = known[folder]
                elif (record := read_record(folder)) and not record.is_outdated:
                    summary = {} if record.error else RunFolder(folder).summary_or_empty()
                    if record.error or summary:
                        final = recorded_final_values(read_outcome(summary, {}), summary)
                        self._ended[folder] = _Ended(record, summary, stamp, final)
        busy = {path: each for path, each in self._unrecorded.items() if not self._has_finished(path)}
        return self._ended | busy

    def _has_finished(self, folder: Path) -> bool:
        return folder in self._ended and self._ended[folder].is_finished

    def _add_baselines(self, ended: Mapping[Path, _Ended]) -> None:
        """Add the scores of finished baselines to the summaries of their runs, also on disk."""
        for cell in self._cells:
            folders = (Path(job.folder) for job in (cell.job, *cell.baselines.values()))
            summary, *baselines = (ended[folder].summary if folder in ended else {} for folder in folders)
            finished = {
                name: each for name, each in zip(cell.baselines, baselines, strict=True) if each and not each["stopped"]
            }
            paths = {name: f"../{BASELINES_DIR}/{Path(cell.baselines[name].folder).name}" for name in finished}
            if summary and not paths.items() <= summary.get("references", {}).items():
                summary |= {**baseline_scores(summary, finished), "references": summary.get("references", {}) | paths}
                if not summary.get("stopped"):  # otherwise, another shard may be resuming the run
                    with suppress(OSError):  # the scores are also in results.csv
                        RunFolder(Path(cell.job.folder)).write_summary(summary)

    def _frame(
        self, rows: Sequence[tuple[Mapping[str, Any], str]], axes: Sequence[str], ended: Mapping[Path, _Ended]
    ) -> "pd.DataFrame":
        """Return the table of results, with a line for each of `rows`, which are a run's settings and its folder."""
        import pandas as pd

        summaries = []
        for _, folder in rows:
            run = ended[Path(folder)]
            summaries.append({**run.summary, "final": run.final, _DEVICE_COLUMN: training_device(run.summary)})
        paths = self._standard_columns(summaries, axes)
        _add_optional_columns(paths, summaries, axes)
        lines = []
        for (settings, folder), summary in zip(rows, summaries, strict=True):
            lowered = lowered_lr(Path(folder), settings) if "lr" in axes else None
            shown = settings if lowered is None else {**settings, "lr": lowered}
            axis_values = [shown.get(axis) for axis in axes]
            results = [_get_nested(summary, path) for path in paths.values()]
            lines.append([*axis_values, *results, ended[Path(folder)].record.error, folder])
        frame = pd.DataFrame(lines, columns=[*axes, *paths, "error", "folder"])
        integer_columns = [name for name in _INTEGER_COLUMNS if name not in axes]
        frame[integer_columns] = frame[integer_columns].astype("Int64")  # nullable integers
        return frame

    def _standard_columns(
        self, summaries: Sequence[Mapping[str, Any]], axes: Sequence[str]
    ) -> dict[str, tuple[str, ...]]:
        """Return the columns of the scores and baselines, each with the path of its value in a summary."""
        paths = dict(_METRIC_COLUMNS)
        if any("own_test" in summary for summary in summaries):
            paths.update(_OWN_TEST_COLUMNS)
        if any(summary.get("tuned") for summary in summaries):
            for name, score in _FINAL_SCORES.items():
                if name in paths:
                    paths[FINAL_COLUMNS[name]] = ("final", score)
        references = list(self._references)
        for summary in summaries:
            references += summary.get("references", ())
        paths.update(_baseline_columns(dict.fromkeys(references)))
        return {name: path for name, path in paths.items() if name not in axes}


def _add_optional_columns(
    paths: dict[str, tuple[str, ...]], summaries: Sequence[Mapping[str, Any]], axes: Sequence[str]
) -> None:
    """Add the columns of further metrics and of the device if any run has them, and then the status columns."""
    metric_names: list[str] = []
    for summary in summaries:
        metric_names += summary.get("metrics") or {}
    for name in dict.fromkeys(metric_names):
        is_taken = name in (*axes, *paths, *_STATUS_COLUMNS)
        column = f"metric_{name}" if is_taken else name
        paths[column] = ("metrics", name)
    for name in _OPTIONAL_COLUMNS:
        if any(summary["final"].get(name) is not None for summary in summaries):
            paths.setdefault(name, ("final", name))
    if any(summary[_DEVICE_COLUMN] not in (None, "cpu") for summary in summaries):
        paths[_DEVICE_COLUMN] = (_DEVICE_COLUMN,)
    paths["stopped"] = ("stopped",)
    paths["ended_early"] = ("ended_early",)


def _stamps(ended: Mapping[Path, _Ended]) -> dict[Path, tuple[int, bool]]:
    return {folder: (each.stamp, each.is_finished) for folder, each in ended.items()}


def _describe_call(cells: Sequence[Cell], out: Path) -> SweepCall:
    """Return the entry of plan.json for the cells of a sweep and their baselines."""
    common = dict(cells[0].settings) if cells else {}
    runs = {}
    for cell in cells:
        folder = Path(cell.job.folder).relative_to(out).as_posix()
        settings = {key: value for key, value in cell.settings.items() if key not in common or common[key] != value}
        runs[folder] = PlannedRun(folder, settings, cell.job.identity, cell.job.labels)
    for cell in cells:
        for name, job in cell.baselines.items():
            folder = Path(job.folder).relative_to(out).as_posix()
            runs.setdefault(folder, PlannedRun(folder, baseline=name))
    return SweepCall(common, list(runs.values()))


def _varied_keys(settings: Sequence[Mapping[str, Any]]) -> list[str]:
    keys = dict.fromkeys(key for each in settings for key in each)
    return [key for key in keys if len({each[key] for each in settings if key in each}) > 1]


def _baseline_columns(names: Iterable[str]) -> dict[str, tuple[str, ...]]:
    return {f"{name}_{statistic}": (name, statistic) for name in names for statistic in _BASELINE_STATISTICS[name]}


def _get_nested(summary: Mapping[str, Any], path: Sequence[str]) -> Any:
    value: Any = summary
    for key in path:
        value = (value or {}).get(key)
    return value
