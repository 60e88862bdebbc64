"""Finds runs in folders and reports those that cannot be compared with the others."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from p2pfl.analysis.loading.join import merge_peer_runs
from p2pfl.analysis.loading.run import Run, load_run
from p2pfl.analysis.loading.stand_ins import build_stand_ins
from p2pfl.errors import DataError
from p2pfl.printable import format_names, pluralize, without_period
from p2pfl.storage.run_layout import BASELINES_DIR, EVENTS_FILE, SUMMARY_FILE, SWEEP_PLAN_FILE, SWEEP_RESULTS_FILE
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.roster import FAILED, PENDING, Roster, read_roster
from p2pfl.telemetry.run_folder.sweep_record import read_record


@dataclass(frozen=True)
class RunSearchResult:
    """The runs found by `search_run_folders`, in the order of their folders.

    Attributes:
        runs: The runs that can be analyzed.
        failed: The runs inside a multi-run folder that ended with an error, such as a non-finite loss.
        missing: The runs that a sweep has planned, and that have neither finished nor failed.
        roster: The state of every run inside a multi-run folder.
    """

    runs: list[Run]
    failed: list[Run]
    missing: list[Run] = field(default_factory=list)
    roster: Roster = field(default_factory=Roster)

    @property
    def is_single(self) -> bool:
        """Whether there is only one run, and no sweep has planned another to compare it with."""
        has_rivals = self.roster.unlisted or any(entry.settings for entry in self.roster.absent)
        return len(self.runs) == 1 and not has_rivals


def find_runs(paths: Sequence[str | Path], warn: Callable[[str], None] = lambda text: None) -> list[Run]:
    """Return the runs in the given folders that can be analyzed, as found by `search_run_folders`."""
    found = search_run_folders(paths, warn)
    for line in found.roster.describe(with_error=True):
        warn(line)
    return found.runs


def search_run_folders(paths: Sequence[str | Path], warn: Callable[[str], None] = lambda text: None) -> RunSearchResult:
    """Find the runs in the given paths, each of which is a run folder or contains run folders (a sweep).

    Folders written by different peers of the same live run are merged into one run.

    Args:
        warn: Callback that receives warnings about the runs that are included although they ended early: those whose
            own folder was passed, and those that had no peers left. The roster names the runs that are not included.

    Raises:
        DataError: If a path contains no usable run.
    """
    runs: dict[Path, Run] = {}
    rosters = []
    for path in map(Path, paths):
        if (path / EVENTS_FILE).exists():
            runs[path.resolve()] = _load_single_run(path, warn)
            continue
        if not path.is_dir():
            problem = "is not a folder" if path.exists() else "does not exist"
            raise DataError(
                f"{path} {problem}. Pass the output folder of a run or a sweep, such as runs/demo-20260101-120000."
            )
        roster = _read_roster(path, warn)
        rosters.append(roster)
        runs |= {run.folder.resolve(): run for run in _load_finished_runs(path, roster, warn)}
    return _with_absent_runs(runs, rosters)


def _load_single_run(path: Path, warn: Callable[[str], None]) -> Run:
    """Load the run whose own folder was passed, and warn if it is incomplete."""
    run = load_run(path)
    if not run.summary:
        warn(
            f"{path} has no {SUMMARY_FILE} because the run was killed or is still running. Using the metrics "
            "recorded so far."
        )
    elif early_end := _describe_early_end(run):
        if not run.summary["rounds"] and run.outcome.end != "diverged":
            raise DataError(f"{path} {early_end}, so there is nothing to analyze")
        warn(f"{path} {early_end}, so the results are from the last rounds that it completed")
    return run


def _load_finished_runs(path: Path, roster: Roster, warn: Callable[[str], None]) -> list[Run]:
    """Load the finished runs in a folder of runs, and warn about those that ended early without converging."""
    finished = sorted(entry.folder for entry in roster.entries if entry.state == "finished")
    runs = [load_run(folder) for folder in finished if RunFolder(folder).has_events]
    if not runs:
        raise DataError(_explain_no_result(path, roster))

    cut_short = [run for run in runs if _describe_early_end(run) and run.outcome.end != "converged"]
    if cut_short:
        names = format_names([str(run.folder) for run in cut_short])
        warn(f"{names} ended before the last round, so the results are from the last rounds that were completed")
    return runs


def _read_roster(path: Path, warn: Callable[[str], None]) -> Roster:
    """Return the roster of all runs and sweeps below a folder."""
    folders = [file.parent for file in sorted(path.rglob(EVENTS_FILE)) if not _is_baseline_folder(file.parent)]
    if outdated := [folder for folder in folders if (record := read_record(folder)) and record.is_outdated]:
        warn(f"skipping {pluralize(len(outdated), 'run')} of {path} whose inputs have changed since")
    sweeps = {file.parent for name in (SWEEP_PLAN_FILE, SWEEP_RESULTS_FILE) for file in path.rglob(name)}
    return read_roster(path, sorted(sweeps), folders, warn)


def _explain_no_result(path: Path, roster: Roster) -> str:
    if not roster.absent:
        return (
            f"{path} contains no finished run: none of its subfolders has both {EVENTS_FILE} and {SUMMARY_FILE}. "
            "Pass the output folder of a run or a sweep."
        )
    advice = roster.describe_completion()
    if not advice and any(entry.state == "unfinished" for entry in roster.entries):
        advice = ["Resume the runs, or pass their folders individually."]
    return " ".join([f"{path} contains no run that has finished.", *roster.describe(with_error=True), *advice])


def _with_absent_runs(runs: Mapping[Path, Run], rosters: Sequence[Roster]) -> RunSearchResult:
    """Combine the runs, keyed by resolved folder, with those that the rosters list without a result."""
    # Merge the rosters. An unfinished run that was loaded anyway does not count as absent.
    by_folder = {entry.folder.resolve(): entry for each in rosters for entry in each.entries}
    entries = [entry for folder, entry in by_folder.items() if entry.state == "finished" or folder not in runs]
    axes = dict.fromkeys(axis for each in rosters for axis in each.axes)
    roster = Roster(tuple(entries), tuple(axes), unlisted=sum(each.unlisted for each in rosters))

    # Failed runs with a summary are loaded. Other failed runs, and pending ones, get stand-ins for their settings.
    failures = [entry for entry in entries if entry.state in FAILED]
    failed = {each.folder: load_run(each.folder) for each in failures if RunFolder(each.folder).summary_or_empty()}
    recorded = {entry.folder: runs[folder] for folder, entry in by_folder.items() if folder in runs} | failed
    unrecorded = [entry for entry in failures if entry.settings and entry.folder not in failed]
    pending = [entry for entry in entries if entry.state in PENDING and entry.is_planned and entry.settings]
    return RunSearchResult(
        runs=merge_peer_runs(list(runs.values())),
        failed=[*failed.values(), *build_stand_ins(unrecorded, roster, recorded)],
        missing=build_stand_ins(pending, roster, recorded),
        roster=roster,
    )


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
