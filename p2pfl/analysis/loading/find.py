"""Finds runs in folders and reports those that cannot be compared with the others."""

import csv
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path, PureWindowsPath
from typing import Any

import msgspec

from p2pfl.analysis.loading.join import merge_peer_runs
from p2pfl.analysis.loading.run import Run, load_run
from p2pfl.errors import DataError
from p2pfl.printable import pluralize, without_period
from p2pfl.recipe.recipe import Recipe
from p2pfl.storage.run_layout import BASELINES_DIR, EVENTS_FILE, SUMMARY_FILE, SWEEP_RESULTS_FILE
from p2pfl.telemetry.csv_text import read_records
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.sweep_record import read_record


@dataclass(frozen=True)
class RunSearchResult:
    """The runs found by `search_run_folders`, in the order of their folders.

    Attributes:
        runs: The runs that can be analyzed.
        failed: The runs inside a multi-run folder that ended with an error, such as a non-finite loss.
    """

    runs: list[Run]
    failed: list[Run]


def find_runs(paths: Sequence[str | Path], warn: Callable[[str], None] = lambda text: None) -> list[Run]:
    """Return the runs in the given folders that can be analyzed, as found by `search_run_folders`."""
    return search_run_folders(paths, warn).runs


def search_run_folders(paths: Sequence[str | Path], warn: Callable[[str], None] = lambda text: None) -> RunSearchResult:
    """Find the runs in the given paths, each of which is a run folder or contains run folders (a sweep).

    Folders written by different peers of the same live run are merged into one run.

    Args:
        warn: Callback that receives a warning for each incomplete run. Unfinished or stopped runs inside a multi-run
            folder are skipped. A run is still included if its own folder was passed, or if it ended early because no
            peers were left.

    Raises:
        DataError: If a path contains no usable run.
    """
    runs: dict[Path, Run] = {}
    failed: dict[Path, Run] = {}
    for path in map(Path, paths):
        if (path / EVENTS_FILE).exists():
            run = runs[path.resolve()] = load_run(path)
            if not run.summary:
                warn(
                    f"{path} has no {SUMMARY_FILE} because the run was killed or is still running. Using the metrics "
                    "recorded so far."
                )
            elif early_end := _describe_early_end(run):
                if not run.summary["rounds"]:
                    raise DataError(f"{path} {early_end}, so there is nothing to analyze")
                warn(f"{path} {early_end}, so the results are from the last rounds that it completed")
            continue
        if not path.is_dir():
            problem = "is not a folder" if path.exists() else "does not exist"
            raise DataError(
                f"{path} {problem}. Pass the output folder of a run or a sweep, such as runs/demo-20260101-120000."
            )
        run_folders = [file.parent for file in sorted(path.rglob(EVENTS_FILE)) if not _is_baseline_folder(file.parent)]
        if outdated := {folder for folder in run_folders if (record := read_record(folder)) and record.is_outdated}:
            warn(f"skipping {pluralize(len(outdated), 'run')} of {path} whose inputs have changed since")
            run_folders = [folder for folder in run_folders if folder not in outdated]
        finished = {folder: load_run(folder) for folder in run_folders if RunFolder(folder).has_summary}
        for folder in sorted(set(run_folders) - set(finished)):
            warn(f"skipping {folder} because the run is not finished")
        if not finished:
            raise DataError(
                f"{path} contains no finished run: none of its subfolders has both {EVENTS_FILE} and {SUMMARY_FILE}. "
                "Pass the output folder of a run or a sweep."
            )
        included = {folder: run for folder, run in finished.items() if not run.summary.get("stopped")}
        for folder, run in finished.items():
            if early_end := _describe_early_end(run):
                consequence = "the results are from the last rounds that it completed"
                hint = "" if run.summary.get("error") else ". Resume the run to include it."
                warn(
                    f"{folder} {early_end}"
                    + (f", so {consequence}" if folder in included else f" and is skipped{hint}")
                )
        if not included:
            raise DataError(
                f"{path} contains no run that completed all of its rounds. Resume the runs, or pass their folders "
                "individually."
            )
        runs |= {folder.resolve(): run for folder, run in included.items()}
        failed |= {folder.resolve(): run for folder, run in finished.items() if run.summary.get("error")}
        for results in sorted(path.rglob(SWEEP_RESULTS_FILE)):
            unrecorded = _unrecorded_failures(results, finished, warn)
            for error, count in Counter(run.summary["error"] for run in unrecorded).items():
                warn(f"{pluralize(count, 'run')} of {results.parent} failed: {error}")
            failed |= {run.folder.resolve(): run for run in unrecorded}
    return RunSearchResult(merge_peer_runs(list(runs.values())), list(failed.values()))


@dataclass(frozen=True)
class _UnrecordedRun(Run):
    """A run that failed without writing a summary, such as an algorithm that rejected its topology."""

    settings: Recipe
    entries: dict[str, Any]
    recipe = property(lambda self: self.settings)
    summary = property(lambda self: self.entries)


def _unrecorded_failures(results: Path, finished: Mapping[Path, Run], warn: Callable[[str], None]) -> list[Run]:
    """Return the failed runs that appear only in a sweep's results file.

    The file lists the swept settings as they were typed. Runs record them in a resolved form, so the settings are taken
    from the recorded runs wherever possible.
    """
    try:
        rows = {
            results.parent / PureWindowsPath(row["folder"]).name: row  # splits at both kinds of slashes
            for row in read_records(results.read_bytes())
            if row.get("folder")
        }
        recorded = [(row, finished[folder]) for folder, row in rows.items() if folder in finished]
        failures: list[Run] = []
        for folder, row in rows.items():
            if not row.get("error") or folder in finished or not recorded:
                continue
            swept = [key for key in takewhile("accuracy_mean".__ne__, row) if key in Recipe.__struct_fields__]
            _, closest = max(recorded, key=lambda entry: sum(entry[0][key] == row[key] for key in swept))
            alike = {key: run for other, run in recorded for key in swept if other[key] == row[key]}
            settings = {key: getattr(alike[key].recipe, key) if key in alike else row[key] for key in swept}
            recipe = msgspec.convert(msgspec.structs.asdict(closest.recipe) | settings, Recipe, strict=False)
            same_topology = alike.get("topology") if "topology" in swept else closest
            topology = same_topology.summary.get("topology", "") if same_topology else ""
            entries = {"error": row["error"], "peers": recipe.peers, "topology": topology}
            if record := read_record(folder):
                entries |= {"identity": record.identity, "labels": record.labels}
            failures.append(_UnrecordedRun(folder, recipe, entries))
    except (OSError, csv.Error, msgspec.ValidationError) as error:
        warn(f"cannot read {results} ({error}), so runs that failed before their first round are not counted")
        return []
    return failures


def _describe_early_end(run: Run) -> str:
    """Describe why a run ended before its planned number of rounds, or return "" if it completed them."""
    completed, planned = run.summary.get("rounds"), run.recipe.rounds
    if not isinstance(completed, int) or not planned or completed >= planned:
        return ""
    if error := run.summary.get("error"):
        return f"failed after {completed} of {planned} rounds ({without_period(error)})"
    outcome = "was stopped" if run.summary.get("stopped") else "ended"
    return f"{outcome} after {completed} of {planned} rounds"


def _is_baseline_folder(folder: Path) -> bool:
    """Return whether a folder holds a baseline of another run, whose summary already includes its results."""
    return folder.parent.name == BASELINES_DIR and (folder.parent.parent / EVENTS_FILE).exists()
