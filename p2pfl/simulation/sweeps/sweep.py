"""Implements `sweep`, which runs a parameter grid of simulations in parallel and skips finished runs."""

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from p2pfl.data.sources.load import check_default_model
from p2pfl.errors import UsageError
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.recipe.folds import expand_folds
from p2pfl.recipe.from_settings import recipe_to_settings
from p2pfl.recipe.recipe import Recipe
from p2pfl.recipe.toml import Sweep, read_sweep
from p2pfl.recipe.topology_files import as_topology
from p2pfl.recipe.topology_writing import portable_topology, save_topology
from p2pfl.recipe.user_code.loading import register_custom_functions, unload_modified_files
from p2pfl.runtime.signals import handle_interrupts
from p2pfl.runtime.worker_pool import available_cores
from p2pfl.simulation.ray.ship_code import ValueWithCode
from p2pfl.simulation.sweeps.jobs import (
    TOPOLOGIES_DIR,
    Row,
    SweepJob,
    create_baseline_job,
    create_job,
    hash_path,
    load_finished_result,
    run_remote_job,
)
from p2pfl.simulation.sweeps.processes import run_in_processes
from p2pfl.storage.files import atomic_files
from p2pfl.storage.run_layout import BASELINES_DIR, SWEEP_PLAN_FILE, SWEEP_RESULTS_FILE
from p2pfl.storage.run_lock import lock_run_folder
from p2pfl.telemetry.csv_text import dataframe_to_csv
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.trackers.resolve import resolve_tracker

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
_STOPPING_MESSAGE = "stopping after the current rounds and saving progress (press Ctrl-C again to quit immediately)"
_REFRESH_S = 1.0
_INTEGER_COLUMNS = ("rounds", "steps", "bytes_sent")
_STATUS_COLUMNS = ("stopped", "ended_early", "error", "folder")  # the last columns of results.csv
_BASELINE_STATISTICS: Mapping[str, tuple[str, ...]] = {
    "alone": ("mean", "worst"),
    "pooled": ("mean",),
    "fedavg": ("mean", "worst"),
}


@dataclass(frozen=True)
class Step:
    """The progress of a sweep, as passed to the `progress` callback.

    Attributes:
        done: The number of runs that have ended.
        total: The total number of runs, including baselines.
        repeated: The number of runs in `done` that were skipped because they had already finished.
        row: The result of the latest run, or None at the start.
        elapsed_s: The elapsed time in seconds.
        left_s: The estimated remaining time in seconds, or None before the first run ends.
    """

    done: int
    total: int
    repeated: int
    row: Row | None
    elapsed_s: float
    left_s: float | None


def sweep(
    base: Sweep | Recipe | Mapping[str, Any] | str | Path | None = None,
    grid: Mapping[str, Any] | None = None,
    *,
    out: str | Path,
    workers: int = 0,
    on: Literal["cores", "ray"] = "cores",
    address: str | None = None,
    track: str | None = None,
    references: Sequence[str] | None = None,
    folds: int | str = 0,
    progress: Callable[[Step], None] | None = None,
    say: Callable[[str], None] | None = None,
) -> "pd.DataFrame":
    """Simulate every combination of settings in a parameter grid, and write the results to `out`/results.csv.

    Each run gets its own folder, whose name is derived from its settings and from the contents of its data and topology
    files. Finished runs are skipped, and interrupted runs resume from their checkpoint. `out`/plan.json is written at
    the start, and lists the number of runs and the settings that vary.

    In the main thread, the first Ctrl-C stops the active runs after their current round and starts no new runs. A
    second Ctrl-C stops them immediately. Completed work is kept.

    Args:
        base: The settings common to all runs, as a recipe, a mapping, or the .toml file of a recipe or sweep.
        grid: The values of each setting that varies, such as {"topology": ["ring", "torus"], "seed": [0, 1, 2]}.
            `epochs` overrides the `steps` of `base`, and vice versa. Topologies may also be networkx graphs, NumPy
            matrices or p2pfl objects, which are saved in `out`/topologies.
        out: The folder for the runs and results.csv.
        workers: The number of concurrent runs, each on one core. Use 0 for one per core, or 1 to run in this process.
        on: "cores" to run on this machine, or "ray" to run on a Ray cluster, whose machines must all share `out`.
        address: The address of the Ray cluster. By default, a local cluster is started.
        track: A tracker that receives each run's per-round metrics: tensorboard:DIR, or a function such as
            mine.py:tracker.
        references: The baselines to run ("alone", "pooled" or "fedavg"). Runs that differ only in topology and mixing
            weights use the same baseline run.
        folds: The number of cross-validation folds. Each fold gets separate runs, so means and deviations also cover
            the folds. `5:by=patient` keeps rows with the same value in that column together. With 0, all runs use the
            same test set.
        progress: A callback that is called after every run.
        say: A callback that receives status messages for the user.

    Returns:
        The contents of results.csv. Each run that has ended has one row with its varied settings, final metrics, error
        and folder.

    Raises:
        RecipeError: A setting is unknown or has the wrong type. Errors within a run are reported in its row instead.
        UsageError: The folder is not writable or is in use by another run, or Ray is not installed.
    """
    if track is not None:
        resolve_tracker(track)  # fail early if the tracker is invalid
    folder = Path(out).resolve() if on == "ray" else Path(out)  # Ray workers have other working directories
    with lock_run_folder(folder):
        plan = _build_plan(base, grid, references, folds, folder)
        if not (folder / SWEEP_PLAN_FILE).exists():
            for data in plan.grid.get("data", [plan.base.get("data")]):
                check_default_model(
                    {**plan.base, **{key: values[0] for key, values in plan.grid.items()}, "data": data}
                )
        return _run_plan(plan, folder, workers, on, address, track, progress, say)


def _run_plan(
    plan: Sweep,
    folder: Path,
    workers: int,
    on: Literal["cores", "ray"],
    address: str | None,
    track: str | None,
    progress: Callable[[Step], None] | None,
    log: Callable[[str], None] | None,
) -> "pd.DataFrame":
    """Execute the unfinished runs of a sweep and return the results table. The caller must hold the folder's lock."""
    recipes = list(plan.recipes())
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UsageError(
            f"cannot create the folder {folder}: {error.strerror}. Choose another output folder."
        ) from error
    digest = cache(hash_path)  # hash each file only once for all runs
    grid_jobs = [create_job(recipe, folder, digest) for recipe in recipes]
    baseline_jobs = [
        {name: create_baseline_job(recipe, name, folder, digest) for name in plan.references} for recipe in recipes
    ]
    jobs = {
        job.folder: job for job in (*grid_jobs, *(job for baselines in baseline_jobs for job in baselines.values()))
    }
    rows = {name: row for name, job in jobs.items() if (row := load_finished_result(job)) is not None}
    with suppress(OSError):  # the plan file is needed only for monitoring
        plan_info = {"runs": len({job.folder for job in grid_jobs}), "grid": list(plan.grid)}
        atomic_files.write(folder / SWEEP_PLAN_FILE, msgspec.json.encode(plan_info) + b"\n")
    table = _ResultsTable(folder / SWEEP_RESULTS_FILE, plan, recipes, grid_jobs, baseline_jobs, rows)
    pending = [msgspec.structs.replace(job, track=track) for name, job in jobs.items() if name not in rows]
    reporter = _ProgressReporter(len(jobs), len(rows), progress)

    stopped = False

    def stop() -> bool:
        nonlocal stopped
        was_stopped, stopped = stopped, True
        return not was_stopped

    def on_result(row: Row) -> None:
        rows[row["folder"]] = row
        table.refresh()
        reporter.report(row)

    with handle_interrupts(stop, log, _STOPPING_MESSAGE):
        try:
            reporter.report(None)
            if on == "ray" and pending:
                _run_jobs_on_ray(pending, workers, address, on_result, lambda: stopped)
            else:
                with closing(run_in_processes(pending, workers or available_cores(), lambda: stopped)) as results:
                    for row in results:
                        on_result(row)
        finally:
            frame = table.write()
    return frame


def _build_plan(
    base: Sweep | Recipe | Mapping[str, Any] | str | Path | None,
    grid: Mapping[str, Any] | None,
    references: Sequence[str] | None,
    folds: int | str,
    out: Path,
) -> Sweep:
    if isinstance(base, str | Path):
        base = read_sweep(Path(base))
    if isinstance(base, Recipe):
        base = recipe_to_settings(base)
    for settings in (grid or {}, {} if isinstance(base, Sweep) else base or {}):
        metrics = settings.get("metrics", "")
        if not all(isinstance(metric, str) for metric in (metrics if isinstance(metrics, list | tuple) else [metrics])):
            raise UsageError(
                "a sweep accepts custom metrics only as names of functions in a file. Use metrics='mine.py:norm', "
                "for example."
            )
    unload_modified_files()
    plan = (
        base if isinstance(base, Sweep) else Sweep(register_custom_functions(_save_topology_objects(base or {}, out)))
    )
    axes = _save_topology_objects(grid or {}, out)
    plan = plan.with_overrides({}, {**axes, **({"fold": expand_folds(folds)} if folds else {})})
    baselines = plan.references if references is None else tuple(references)
    unknown = [name for name in baselines if name not in _BASELINE_STATISTICS]
    if unknown:
        raise UsageError(
            f"unknown baseline {unknown[0]!r} in references. Choose from: {', '.join(_BASELINE_STATISTICS)}."
        )
    return replace(plan, references=tuple(dict.fromkeys(baselines)))


def _save_topology_objects(settings: Mapping[str, Any], out: Path) -> dict[str, Any]:
    """Save topology objects as files in the sweep's folder, and return settings that refer to those files."""
    value = settings.get("topology")
    if value is None or isinstance(value, str):
        return dict(settings)

    def to_spec(topology: Any) -> Any:
        if callable(topology):
            return topology
        topology = as_topology(topology)
        if isinstance(topology, Schedule) and topology.static:
            topology = topology.at(0)
        if not isinstance(topology, Topology):
            return portable_topology(topology) if isinstance(topology, Schedule) else topology
        try:
            return str(save_topology(out / TOPOLOGIES_DIR, topology))
        except OSError as error:
            raise UsageError(
                f"cannot write to the folder {out}: {error.strerror}. Choose another output folder."
            ) from error

    return {
        **settings,
        "topology": [to_spec(item) for item in value] if isinstance(value, list | tuple) else to_spec(value),
    }


class _StopRequested(Exception):
    """Raised in the result callback to end a sweep on Ray after a stop request."""


def _run_jobs_on_ray(
    jobs: Sequence[SweepJob],
    workers: int,
    address: str | None,
    on_result: Callable[[Row], None],
    stopped: Callable[[], bool],
) -> None:
    from p2pfl.simulation.sweeps.on_ray import run_on_ray

    def on_job_done(job: ValueWithCode[SweepJob], row: Row) -> None:
        on_result(row)
        if stopped():
            raise _StopRequested

    with suppress(_StopRequested):
        run_on_ray([ValueWithCode(job, job.settings) for job in jobs], run_remote_job, address, on_job_done, workers)


def own_columns(frame: "pd.DataFrame") -> list[str]:
    """Return the names of the custom metric columns in a sweep's results table."""
    baseline_columns = {
        f"{name}_{statistic}" for name, statistics in _BASELINE_STATISTICS.items() for statistic in statistics
    }
    first_metric = list(frame.columns).index(next(iter(_METRIC_COLUMNS)))  # earlier columns are the sweep axes
    return [
        name
        for name in frame.columns[first_metric:]
        if name not in {*_METRIC_COLUMNS, *baseline_columns, *_STATUS_COLUMNS}
    ]


class _ResultsTable:
    """The sweep's results.csv, which is rewritten as runs finish."""

    def __init__(
        self,
        path: Path,
        plan: Sweep,
        recipes: Sequence[Recipe],
        grid_jobs: Sequence[SweepJob],
        baseline_jobs: Sequence[Mapping[str, SweepJob]],
        rows: Mapping[str, Row],
    ) -> None:
        self._path = path
        self._plan = plan
        self._runs = list(zip(recipes, grid_jobs, baseline_jobs, strict=True))
        self._rows = rows
        self._annotated_folders: set[str] = set()
        self._last_write_time = 0.0

    def refresh(self) -> None:
        """Rewrite results.csv at most once per second, because a sweep may have many short runs."""
        if time.monotonic() - self._last_write_time > _REFRESH_S:
            self.write()

    def write(self) -> "pd.DataFrame":
        """Atomically write the available results to results.csv in grid order, and return them as a DataFrame."""
        import pandas as pd

        available = [run for run in self._runs if run[1].folder in self._rows]
        lines = [
            self._build_row(recipe, self._rows[job.folder], baseline_jobs) for recipe, job, baseline_jobs in available
        ]
        columns = [*self._plan.grid, *(key for key in _METRIC_COLUMNS if key not in self._plan.grid)]
        columns += [f"{name}_{statistic}" for name in self._plan.references for statistic in _BASELINE_STATISTICS[name]]
        summaries = [self._rows[job.folder]["summary"] or {} for _, job, _ in available]
        custom_metrics = [summary.get("metrics") or {} for summary in summaries]
        for name in dict.fromkeys(name for metrics in custom_metrics for name in metrics):
            column = f"metric_{name}" if name in (*columns, *_STATUS_COLUMNS) else name
            columns.append(column)
            for line, metrics in zip(lines, custom_metrics, strict=True):
                line[column] = metrics.get(name)
        frame = pd.DataFrame(lines, columns=[*columns, *_STATUS_COLUMNS])
        integer_columns = [name for name in _INTEGER_COLUMNS if name not in self._plan.grid]
        frame[integer_columns] = frame[integer_columns].astype("Int64")  # nullable integers
        temporary = self._path.with_name(f".{self._path.name}")
        try:
            temporary.write_text(dataframe_to_csv(frame), encoding="utf-8", newline="")
            temporary.replace(self._path)
            self._last_write_time = time.monotonic()
        except OSError as error:
            raise UsageError(f"cannot write {self._path}: {error.strerror}. Choose another output folder.") from error
        return frame

    def _build_row(self, recipe: Recipe, row: Row, baseline_jobs: Mapping[str, SweepJob]) -> dict[str, Any]:
        summary = row["summary"] or {}
        line = {name: _get_nested(summary, path) for name, path in _METRIC_COLUMNS.items()}
        scores = {}
        for name, job in baseline_jobs.items():
            baseline_summary = (self._rows.get(job.folder) or {}).get("summary") or {}
            scores[name] = baseline_summary.get("accuracy") or baseline_summary.get("loss")
            for statistic in _BASELINE_STATISTICS[name]:
                line[f"{name}_{statistic}"] = (scores[name] or {}).get(statistic)
        if summary and baseline_jobs and all(scores.values()) and row["folder"] not in self._annotated_folders:
            self._annotated_folders.add(row["folder"])
            _add_baselines_to_summary(RunFolder(Path(row["folder"])), scores, baseline_jobs)
        varied = {key: getattr(recipe, key) for key in self._plan.grid}
        status = {name: summary.get(name) for name in ("stopped", "ended_early")}
        return {**line, **varied, **status, "error": row["error"], "folder": row["folder"]}


def _add_baselines_to_summary(
    folder: RunFolder, scores: Mapping[str, Any], baseline_jobs: Mapping[str, SweepJob]
) -> None:
    """Add the scores and folder paths of the baselines to a run's summary file."""
    summary = folder.summary_or_empty()
    if not summary:
        return  # the run failed to write its summary and has already reported that
    baseline_results = {
        name: None if value is None else {statistic: value[statistic] for statistic in _BASELINE_STATISTICS[name]}
        for name, value in scores.items()
    }
    paths = {name: f"../{BASELINES_DIR}/{Path(job.folder).name}" for name, job in baseline_jobs.items()}
    with suppress(OSError):  # the scores are also in results.csv
        folder.write_summary({**summary, **baseline_results, "references": paths})


def _get_nested(summary: Mapping[str, Any], path: Sequence[str]) -> Any:
    value: Any = summary
    for key in path:
        value = (value or {}).get(key)
    return value


class _ProgressReporter:
    """Tracks the finished runs and the elapsed time of a sweep for the `progress` callback."""

    def __init__(self, total: int, skipped: int, progress: Callable[[Step], None] | None) -> None:
        self._total, self._skipped, self._progress = total, skipped, progress
        self._done = skipped
        self._start_time = time.monotonic()

    def report(self, row: Row | None) -> None:
        """Report progress after a run has ended, or at the start of the sweep if `row` is None."""
        self._done += row is not None
        elapsed = time.monotonic() - self._start_time
        executed = self._done - self._skipped
        remaining_s = elapsed / executed * (self._total - self._done) if executed else None
        if self._progress is not None:
            self._progress(Step(self._done, self._total, self._skipped, row, elapsed, remaining_s))
