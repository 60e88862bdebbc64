"""Compares the runs of an ongoing or finished sweep on the web page, labeled by the settings that differ."""

import csv
import math
import re
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

from msgspec.structs import replace

from p2pfl.page.runs.file_tailer import FileReplacedError, FileTailer, to_finite_float
from p2pfl.page.runs.path_settings import strip_directories
from p2pfl.page.runs.run_status import RunStatus, StatusReader, subfolders
from p2pfl.printable import printable
from p2pfl.storage.run_layout import BASELINES_DIR, METRICS_FILE, ROUNDS_FILE, SWEEP_PLAN_FILE, SWEEP_RESULTS_FILE
from p2pfl.telemetry.csv_text import read_records
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.quantities import (
    LOCAL_LOSS,
    QUANTITIES,
    Quantity,
    choose_ranking_metric,
    explain_unranked,
    is_quadratic,
    recorded_final_values,
    round_excess_loss,
    rounding_error,
)
from p2pfl.telemetry.run_folder.roster import is_repetition_setting, read_roster
from p2pfl.telemetry.run_folder.sweep_plan import SweepPlan, read_plan
from p2pfl.telemetry.run_folder.sweep_record import read_record
from p2pfl.telemetry.run_folder.tables import parse_csv_lines

_RUN_FOLDER_NAME = re.compile(r".+-[0-9a-f]{10}")  # run folder names created by `simulation.sweeps.jobs`
_PROGRESS_CACHE_S = 5.0
_DIAGNOSIS_BUDGET_S = 2.0  # in one snapshot
_MAX_POINTS = 100  # per curve
_MAX_LABEL_LENGTH = 60
_COLUMNS = {  # the column of rounds.csv and metrics.csv for each metric that the page can show
    "accuracy": "test_accuracy",
    "test_loss": "test_loss",
    "mae": "mae",
    "train_objective": "train_objective",
    "excess_loss": "excess_loss",  # computed from the other columns
    LOCAL_LOSS: "train_loss",
}
OWN_METRICS = {  # the score on the clients' own test data that is shown beside each metric
    "accuracy": "own_accuracy",
    **dict.fromkeys(("test_loss", "train_objective", LOCAL_LOSS), "own_test_loss"),
}
_IGNORED_SETTINGS = ("workers", "device")  # settings that do not affect results


def is_sweep(folder: Path) -> bool:
    """Return whether a folder contains a sweep that the current user can read."""
    try:
        if (folder / SWEEP_RESULTS_FILE).is_file() or (folder / SWEEP_PLAN_FILE).is_file():
            return True
    except OSError:
        return False
    return any(_RUN_FOLDER_NAME.fullmatch(run.name) and RunFolder(run).has_events for run in subfolders(folder)[:3])


def describe_metric(key: str, quantity: Quantity, unranked_reason: str = "") -> dict[str, Any]:
    """Return the entries of `server.Site.sweep` that define the metric by which the runs are compared."""
    return {
        "measure": "accuracy" if key == "accuracy" else "loss",
        "metric": key,
        "quantity": asdict(quantity),
        "unranked": unranked_reason,
    }


class SweepView:
    """An incremental reader for the runs in a sweep folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._runs: dict[str, _SweepRunReader] = {}  # by folder name
        self._last_count_time = -math.inf
        self._progress = (0, 0)
        self._results_stamp: tuple[int, int] | None = None
        self._errors: dict[str, Mapping[str, str]] = {}
        self._plan = SweepPlan()
        self._plan_stamp: tuple[int, int] | None = None
        self._absent: list[str] = []
        self._absent_states: list[object] = []

    def snapshot(self, folder_id: Callable[[Path], str] = lambda folder: folder.name) -> dict[str, Any]:
        """Read any changed files, and return the comparison of the runs in the format of `server.Site.sweep`.

        Args:
            folder_id: A function that maps a run folder to its ID in URLs.
        """
        self._update_readers()
        plan = self._read_plan()
        snapshots = {name: (run, _with_planned_settings(run.refresh(), name, plan)) for name, run in self._runs.items()}
        statuses = [status for _, status in snapshots.values()]
        differing = plan.grid or _differing_settings([status.settings for status in statuses])
        failures = self._read_failures()
        metric = _choose_metric(list(snapshots.values()))
        rows: list[dict[str, Any]] = []
        for name, (run, status) in snapshots.items():
            row = {"id": folder_id(run.folder), **_run_entry(run, status, metric, differing)}
            if name in failures:
                row["state"] = "broken off"
                row["error"] = printable(failures.pop(name)["error"])
            rows.append(row)
        for name, failure in failures.items():  # these runs have failed before they wrote a file
            rows.append(_failed_run_entry(name, failure, differing))
        rows.sort(key=lambda row: [_sort_key(value) for value in row["settings"].values()])
        total = max(plan.runs, len(rows))
        done = sum(row["state"] in ("finished", "stopped") or bool(row["error"]) for row in rows)
        return {
            "title": printable(self.folder.resolve().name),
            "compared": ", ".join(differing),
            **describe_metric(metric, QUANTITIES[metric], _explain_unranked(snapshots.values(), metric)),
            "done": done,
            "total": total,
            "left_s": _estimate_remaining_s(statuses, total),
            "runs": rows,
            "absent": self._describe_absent(rows),
            "warnings": _describe_warnings(snapshots.values(), differing) if done >= total else "",
        }

    def progress(self) -> tuple[int, int]:
        """Return the number of completed runs and the total number of runs, cached for five seconds."""
        if time.monotonic() - self._last_count_time < _PROGRESS_CACHE_S:
            return self._progress
        self._last_count_time = time.monotonic()
        folders = [run for run in self.run_folders() if RunFolder(run).has_events]
        failed = self._read_failures()
        done = sum(RunFolder(run).has_summary or run.name in failed for run in folders)
        self._progress = done, max(self._read_plan().runs, len(folders))
        return self._progress

    def run_folders(self) -> list[Path]:
        """Return the folders of the grid's runs, including the baselines that it lists."""
        baselines = subfolders(self.folder / BASELINES_DIR)
        planned = {
            self.folder / run.folder for call in self._read_plan().calls for run in call.runs if not run.baseline
        }
        listed = [each for each in baselines if each in planned or ((record := read_record(each)) and record.settings)]
        return [*subfolders(self.folder), *listed]

    def _update_readers(self) -> None:
        """Keep one reader for each run that has started."""
        for folder in self.run_folders():
            if not RunFolder(folder).has_events:  # a sweep on the LAN deletes the files of a disturbed attempt
                self._runs.pop(folder.name, None)
            elif folder.name not in self._runs:
                self._runs[folder.name] = _SweepRunReader(folder)

    def _read_plan(self) -> SweepPlan:
        """Return the sweep's plan, which is read again only after a change."""
        with suppress(OSError):  # the runs can be shown without a plan
            stat = (self.folder / SWEEP_PLAN_FILE).stat()
            if (stamp := (stat.st_size, stat.st_mtime_ns)) != self._plan_stamp:
                self._plan, self._plan_stamp = read_plan(self.folder), stamp
        return self._plan

    def _describe_absent(self, rows: Sequence[Mapping[str, Any]]) -> list[str]:
        """Return the lines that name the runs without a result. The folders are read again only after a change."""
        states: list[object] = [self._plan_stamp, *((row["id"], row["state"]) for row in rows)]
        if states != self._absent_states:
            roster = read_roster(self.folder, [self.folder], [run.folder for run in self._runs.values()])
            self._absent, self._absent_states = roster.describe(shorten=strip_directories), states
        return self._absent

    def _read_failures(self) -> dict[str, Mapping[str, str]]:
        """Return the rows of results.csv for failed runs, keyed by folder name."""
        path = self.folder / SWEEP_RESULTS_FILE
        try:
            stat = path.stat()
            stamp = (stat.st_size, stat.st_mtime_ns)
            if stamp != self._results_stamp:  # the file is rewritten after each run
                failed = [row for row in read_records(path.read_bytes()) if row.get("error") and row.get("folder")]
                self._errors = {re.split(r"[/\\]", row["folder"])[-1]: row for row in failed}
                self._results_stamp = stamp
        except OSError, csv.Error:
            pass  # no run has ended yet
        return dict(self._errors)


class _TableTailer:
    """An incremental reader for a CSV file whose first column is the round."""

    def __init__(self, path: Path) -> None:
        self._file = FileTailer(path)
        self._header: list[str] = []

    def read_new_rows(self) -> Iterator[tuple[int, dict[str, str]]]:
        """Yield the round and the cells of each new row, or raise `FileReplacedError`."""
        for lines in self._file.read_new_lines():
            for row in parse_csv_lines(lines):
                if not self._header:
                    self._header = row
                elif len(row) == len(self._header) and row[0].isdecimal():
                    yield int(row[0]), dict(zip(self._header, row, strict=True))


class _PeerMeans:
    """The curves of a live run, as means over the peers' rows in metrics.csv."""

    def __init__(self, path: Path) -> None:
        self._table = _TableTailer(path)
        self._last_rounds: dict[str, int] = {}  # by peer
        self._open_rounds: defaultdict[int, defaultdict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
        self._points: dict[str, list[tuple[int, float]]] = {metric: [] for metric in _COLUMNS}

    def read(self, status: RunStatus) -> dict[str, list[tuple[int, float]]]:
        """Return the (round, mean) pairs by metric, up to the round of the slowest peer until the run has finished."""
        for round, cells in self._table.read_new_rows():
            self._last_rounds[cells.get("peer", "")] = round
            for metric, value in _metric_values(cells):
                self._open_rounds[round][metric].append(value)
        slowest = min((self._last_rounds.get(name, -1) for name in status.names), default=-1)
        for round in sorted(self._open_rounds):
            if round <= slowest or status.state == "finished":
                for metric, values in self._open_rounds.pop(round).items():
                    self._points[metric].append((round, fmean(values)))
        return self._points


def _metric_values(cells: Mapping[str, str]) -> Iterator[tuple[str, float]]:
    for metric, column in _COLUMNS.items():
        if (value := to_finite_float(cells.get(column))) is not None:
            yield metric, value


def _excess_loss(cells: Mapping[str, str]) -> float:
    """Return the excess loss in a row of a quadratic run, whose summary with f* may not exist yet."""

    def number(column: str) -> float:
        value = to_finite_float(cells.get(column))
        return math.nan if value is None else value

    has_objective = "train_objective" in cells
    own, average = ("train_objective", "mean_model_objective") if has_objective else ("test_loss", "mean_model_loss")
    lowest = number(average) - number("suboptimality")
    return round_excess_loss(lowest, number(own), number("suboptimality"), number("relative_distance"))


class _SweepRunReader:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._status_reader = StatusReader(folder)
        self._status: RunStatus | None = None
        self.warnings: list[str] | None = None  # None until the run has been diagnosed
        self._reset()

    def _reset(self) -> None:
        self._rounds = _TableTailer(self.folder / ROUNDS_FILE)
        self._peer_means = _PeerMeans(self.folder / METRICS_FILE)
        self.points: dict[str, list[tuple[int, float]]] = {metric: [] for metric in _COLUMNS}

    def refresh(self) -> RunStatus:
        previous, status = self._status, self._status_reader.cached_status()
        if status is not previous or status.state == "running":
            try:
                self._read(status)
            except FileReplacedError:
                self._reset()
                self._read(status)
            self._status = status
            self.warnings = None
        return status

    def _read(self, status: RunStatus) -> None:
        if status.kind == "lan":
            self.points = self._peer_means.read(status)
            return
        for round, cells in self._rounds.read_new_rows():
            for metric, value in _metric_values(cells):
                self.points[metric].append((round, value))
            if is_quadratic(status.settings.get("data")) and not math.isnan(excess := _excess_loss(cells)):
                self.points["excess_loss"].append((round, excess))

    def curve(self, metric: str) -> list[tuple[int, float]]:
        """Return evenly spaced (round, value) pairs of a metric, including the latest."""
        points = self.points[metric]
        stride = -(-len(points) // _MAX_POINTS) or 1
        return [(round, float(f"{value:.4g}")) for round, value in points[(len(points) - 1) % stride :: stride]]


def _with_planned_settings(status: RunStatus, name: str, plan: SweepPlan) -> RunStatus:
    """Add the requested settings to a live run, which has no recipe until it starts, and lists a graph's edges."""
    if status.kind != "lan":
        return status
    requests = (call.settings_of(run) for call in plan.calls for run in call.runs if run.folder == name)
    return replace(status, settings={**status.settings, **next(requests, {})})


def _latest_values(run: _SweepRunReader, status: RunStatus) -> dict[str, float | None]:
    """Return the values of a run's saved models, or else of its latest ones."""
    values: dict[str, float | None] = {name: points[-1][1] for name, points in run.points.items() if points}
    values |= {"accuracy": status.accuracy, "test_loss": status.loss}
    return values if status.outcome is None else values | recorded_final_values(status.outcome, status.summary)


def _choose_metric(runs: Sequence[tuple[_SweepRunReader, RunStatus]]) -> str:
    """Return the metric that ranks the runs, or "accuracy" while none has measured anything."""
    measured = [{key for key, value in _latest_values(*run).items() if value is not None} for run in runs]
    scored = [keys for keys in measured if keys & {*_COLUMNS} - {LOCAL_LOSS}]
    has_result = any(status.state == "finished" for _, status in runs)
    return choose_ranking_metric(scored, partial(_explain_unranked, runs)) if scored or has_result else "accuracy"


def _explain_unranked(runs: Iterable[tuple[_SweepRunReader, RunStatus]], metric: str) -> str:
    """Return why a metric cannot rank the runs that have ended with a value of it, or "" if it can."""
    ended = [status for run, status in runs if status.summary and _latest_values(run, status).get(metric) is not None]
    return explain_unranked(metric, [(status.settings, status.summary) for status in ended])


def _final_scores(run: _SweepRunReader, status: RunStatus, metric: str) -> dict[str, float | None]:
    """Return a run's accuracy, its loss, its score on own test data, and the rounding error of `metric`."""
    values = _latest_values(run, status)
    return {
        "accuracy": values["accuracy"],
        "loss": values.get("test_loss" if metric == "accuracy" else metric),
        "own": values.get(OWN_METRICS.get(metric, "")),
        "rounding": rounding_error(metric, values, status.summary, status.settings.get("dtype")),
    }


def _describe_warnings(runs: Iterable[tuple[_SweepRunReader, RunStatus]], differing: Sequence[str]) -> str:
    """Return what the analyses of the finished runs would warn about. A large sweep needs several calls for that."""
    from p2pfl.analysis.report.caveats import describe_warnings, folder_warnings

    deadline = time.monotonic() + _DIAGNOSIS_BUDGET_S
    varied = [key for key in differing if not is_repetition_setting(key)]
    named = []
    for run, status in runs:
        if status.state != "finished":
            continue
        if run.warnings is None:
            if time.monotonic() > deadline:
                return "The runs are still being checked."
            run.warnings = folder_warnings(run.folder)
        values = {key: strip_directories(key, str(status.settings.get(key))) for key in varied}
        name = " ".join(f"{key}={value[:_MAX_LABEL_LENGTH]}" for key, value in values.items())
        named.append((name or "all seeds", run.warnings))
    return describe_warnings(named)


def _run_entry(run: _SweepRunReader, status: RunStatus, metric: str, differing: Sequence[str]) -> dict[str, Any]:
    """Return the row of a run that has started, without its ID."""
    return {
        "label": run_label(status.settings, differing) or run.folder.name,
        "settings": {key: status.settings.get(key) for key in differing},
        "state": status.state,
        "round": status.round,
        "rounds": status.rounds,
        "curve": run.curve(metric),
        **_final_scores(run, status, metric),
        "error": "",
    }


def _failed_run_entry(name: str, row: Mapping[str, str], differing: Sequence[str]) -> dict[str, Any]:
    """Build the page entry for a run that failed before creating its folder, from its row in results.csv."""
    settings = {
        key: int(row[key]) if row[key].isdecimal() else printable(row[key]) for key in differing if row.get(key)
    }
    return {
        "id": "",
        "label": run_label(settings, differing) if settings else printable(name),
        "settings": settings,
        "state": "broken off",
        "round": 0,
        "rounds": 0,
        "curve": [],
        "accuracy": None,
        "loss": None,
        "error": printable(row["error"]),
    }


def _differing_settings(recipes: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the names of the settings that differ between runs, with seeds last."""
    keys = dict.fromkeys(key for recipe in recipes for key in recipe)
    names = [
        key for key in keys if key not in _IGNORED_SETTINGS and len({str(recipe.get(key)) for recipe in recipes}) > 1
    ]
    return sorted(names, key=lambda key: key.endswith("seed"))


def run_label(settings: Mapping[str, Any], differing: Sequence[str]) -> str:
    """Return a label for a run, built from the settings in which it differs from other runs."""
    values = [f"{key} {settings.get(key)}" for key in differing]
    return printable(", ".join(value[:_MAX_LABEL_LENGTH] for value in values))


def _sort_key(value: object) -> tuple[int, float, str]:
    """Return a sort key that orders numbers by value and places them before strings."""
    return (0, float(value), "") if isinstance(value, int | float) else (1, 0.0, str(value))


def _estimate_remaining_s(runs: Sequence[RunStatus], total: int) -> float | None:
    """Estimate the seconds until a sweep finishes, assuming the current number of concurrent runs.

    Returns None if no run is active or no run has finished.
    """
    running = [run for run in runs if run.state == "running"]
    durations = [run.elapsed_s for run in runs if run.state == "finished" and run.elapsed_s is not None]
    if not running or not durations:
        return None
    mean_s = sum(durations) / len(durations)
    active_remaining_s = sum(run.left_s if run.left_s is not None else mean_s for run in running)
    waiting = max(0, total - len(runs))
    return float(f"{(active_remaining_s + waiting * mean_s) / len(running):.3g}")
