"""Lists the runs that a comparison should have, and names those without a result. Every ranking shows these lines."""

import csv
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import combinations
from pathlib import Path, PureWindowsPath
from typing import Any, Literal, TypeAlias

from p2pfl.command_lines import command_line
from p2pfl.migrations.outcomes import end_of_error
from p2pfl.migrations.planned_runs import count_unlisted_runs, settings_in_results
from p2pfl.printable import format_names, pluralize, printable, shell_quote, without_period
from p2pfl.storage.run_layout import BASELINES_DIR, SWEEP_RESULTS_FILE
from p2pfl.storage.run_lock import is_run_folder_locked
from p2pfl.telemetry.csv_text import read_records
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.outcome import Outcome, early_end
from p2pfl.telemetry.run_folder.outcome_from_summary import read_outcome
from p2pfl.telemetry.run_folder.sweep_plan import SweepCall, SweepCommand, read_plan
from p2pfl.telemetry.run_folder.sweep_record import SweepRecord, read_record

RunState: TypeAlias = Literal["finished", "missing", "running", "unfinished", "diverged", "failed"]

PENDING: tuple[RunState, ...] = ("missing", "running", "unfinished")  # these runs can still get a result
FAILED: tuple[RunState, ...] = ("diverged", "failed")
_MAX_NAMES = 4  # for each state
_MAX_VALUE_CHARS = 48


@dataclass(frozen=True)
class RosterEntry:
    """A run that was planned or started. See `SweepJob` for `identity` and `labels`.

    Attributes:
        name: What readers call the run if its settings are unknown.
        settings: The settings that a sweep's grid has requested, or an empty mapping for any other run.
        is_baseline: Whether the run is one of a sweep's `references`, which are not ranked.
        is_planned: Whether a sweep's plan lists the run.
        command: The command that has planned the run, if it is known and still refers to the run's sweep.
    """

    folder: Path
    name: str
    settings: Mapping[str, Any] = field(default_factory=dict)
    identity: Mapping[str, str] = field(default_factory=dict)
    labels: Mapping[str, str] = field(default_factory=dict)
    is_baseline: bool = False
    is_planned: bool = False
    command: SweepCommand | None = None
    state: RunState = "missing"
    error: str = ""


@dataclass(frozen=True)
class Roster:
    """The runs of a comparison, with or without a result.

    Attributes:
        axes: The names of the swept settings.
        unlisted: The number of missing runs that have no entry, from `count_unlisted_runs`.
    """

    entries: tuple[RosterEntry, ...] = ()
    axes: tuple[str, ...] = ()
    unlisted: int = 0

    @property
    def absent(self) -> list[RosterEntry]:
        """The runs without a result, including baselines."""
        return [entry for entry in self.entries if entry.state != "finished"]

    @property
    def absent_count(self) -> int:
        """The number of runs that would be ranked if they had a result."""
        return self.unlisted + sum(not entry.is_baseline for entry in self.absent)

    @cached_property
    def varied(self) -> list[str]:
        """The names of the requested settings that differ between the runs: first the axes, and seeds last."""
        requests = [entry.settings for entry in self.entries if entry.settings]
        keys = dict.fromkeys([*self.axes, *(key for settings in requests for key in settings)])
        varied = [key for key in keys if len({str(each[key]) for each in requests if key in each}) > 1]
        return sorted(varied, key=is_repetition_setting)

    def describe(self, with_error: bool = False, shorten: Callable[[str, str], str] | None = None) -> list[str]:
        """Return at most two lines that name the runs without a result, such as "Missing (2 runs): topology=star."

        Args:
            with_error: Whether to add the most frequent error of the failed runs.
            shorten: A function of a setting's name and value that returns the text to show for the value.
        """
        lines = []
        for states in (PENDING, FAILED):
            sentences = [text for state in states if (text := self._describe_state(state, shorten))]
            if sentences and with_error and states is FAILED:
                sentences += self._describe_errors()
            if sentences:
                lines.append(printable(" ".join(sentences)))
        return lines

    def describe_completion(self) -> list[str]:
        """Return a line on how to execute the planned runs that lack a result, unless there are none or one runs."""
        pending = [entry for entry in self.entries if entry.state in PENDING and entry.is_planned]
        if not (pending or self.unlisted) or any(entry.state == "running" for entry in pending):
            return []
        command = pending[0].command if pending else None
        if command is None or self.unlisted or any(entry.command != command for entry in pending):
            return ["To complete the sweep, start it again with the same arguments, but without a shard."]
        is_here = Path(command.directory) == Path.cwd()
        place = "" if is_here else f" in {shell_quote(command.directory)}"
        return [f"To complete the sweep, run{place}: {command_line('sweep', *command.arguments)}"]

    def to_json(self) -> list[dict[str, Any]]:
        """Return one entry of the JSON output for each run without a result."""
        varied = self.varied if self.absent else []
        return [
            {
                "state": entry.state,
                "settings": {key: entry.settings[key] for key in varied if key in entry.settings},
                "is_baseline": entry.is_baseline,
                "error": entry.error or None,
                "folder": str(entry.folder),
            }
            for entry in self.absent
        ]

    def _describe_state(self, state: RunState, shorten: Callable[[str, str], str] | None) -> str:
        """Return a sentence such as "Missing (2 runs): topology=star.", or "" if no run is in the state."""
        entries = [entry for entry in self.entries if entry.state == state]
        count = sum(not entry.is_baseline for entry in entries)
        names = []
        for shared, runs in self._shared_settings(state).items():
            name = " ".join(f"{key}={_format_value(key, value, shorten)}" for key, value in shared)
            names.append(f"{name} ({runs} runs)" if 1 < runs < len(entries) else name)
        names += dict.fromkeys(entry.name for entry in entries if not entry.settings)
        if state == "missing" and self.unlisted:
            count += self.unlisted
            names.append("settings not recorded")
        if not names:
            return ""

        counts = {"run": count, "baseline run": sum(entry.is_baseline for entry in entries)}
        size = ", ".join(pluralize(number, noun) for noun, number in counts.items() if number)
        return f"{state.capitalize()} ({size}): {format_names(names, _MAX_NAMES)}."

    def _shared_settings(self, state: RunState) -> Counter[tuple[tuple[str, str], ...]]:
        """Return short combinations of settings that together select exactly the grid's runs in a given state.

        Each run is counted for the first combination that selects it.
        """
        grid = [entry for entry in self.entries if entry.settings]
        unnamed = [entry for entry in grid if entry.state == state]
        found: Counter[tuple[tuple[str, str], ...]] = Counter()
        if not unnamed:
            return found
        varied = self.varied or self.axes or list(grid[0].settings)[:1]
        others = [entry for entry in grid if entry.state != state]
        for keys in _subsets(varied):
            # Values that a run in another state has too are ambiguous, unless there is no setting left to add.
            ambiguous = set() if len(keys) == len(varied) else {_values(entry, keys) for entry in others}
            still_unnamed: list[RosterEntry] = []
            for entry in unnamed:
                values = _values(entry, keys)
                if values in ambiguous:
                    still_unnamed.append(entry)
                else:
                    found[values] += 1
            unnamed = still_unnamed
            if not unnamed:
                break
        return found

    def _describe_errors(self) -> list[str]:
        errors = Counter(entry.error for entry in self.entries if entry.state == "failed")
        if not errors:
            return []
        heading = "Error" if len(errors) == 1 else f"Most frequent of {len(errors)} errors"
        return [f"{heading}: {without_period(errors.most_common(1)[0][0])}."]


def is_repetition_setting(key: str) -> bool:
    """Return whether a setting is a seed or fold, whose runs are repetitions that the results are averaged over."""
    return key.endswith("seed") or key == "fold"


def read_roster(
    root: Path, sweeps: Iterable[Path], folders: Iterable[Path] = (), warn: Callable[[str], None] = lambda text: None
) -> Roster:
    """Return the roster of the runs in a folder, except those whose inputs have changed since.

    Args:
        sweeps: The folders of the sweeps whose plans and results count.
        folders: The folders of further runs.
        warn: A callback that receives a warning for each results.csv that cannot be read.
    """
    entries: dict[Path, RosterEntry] = {}
    axes: list[str] = []
    plans = {sweep: read_plan(sweep) for sweep in sweeps}
    for sweep, plan in plans.items():
        axes += plan.grid
        try:
            entries |= {entry.folder: entry for entry in _entries_of_results(sweep)}
        except (OSError, csv.Error) as error:
            warn(f"cannot read {sweep / SWEEP_RESULTS_FILE} ({error}), so runs that only it lists are not counted")
        for call in plan.calls:
            for entry in _planned_entries(sweep, call):
                if entry.folder not in entries or entry.settings:
                    entries[entry.folder] = entry
    for folder in folders:
        is_baseline = folder.parent.name == BASELINES_DIR
        entries.setdefault(folder, RosterEntry(folder, folder.relative_to(root).as_posix(), is_baseline=is_baseline))

    current = [found for entry in entries.values() if (found := _with_state(entry))]
    unlisted = 0
    for sweep, plan in plans.items():
        known = sum(not entry.is_baseline and entry.folder.is_relative_to(sweep) for entry in current)
        unlisted += count_unlisted_runs(plan.runs, plan.calls, known)
    return Roster(tuple(current), tuple(dict.fromkeys(axes)), unlisted)


def _planned_entries(sweep: Path, call: SweepCall) -> Iterator[RosterEntry]:
    """Yield an entry for each run that one call of a sweep has planned."""
    command = call.command if _refers_to(call.command, sweep) else None
    for run in call.runs:
        folder = _run_folder(sweep, run.folder)
        yield RosterEntry(
            folder,
            name=f"baseline {run.baseline}" if run.baseline else folder.name,
            settings=call.settings_of(run),
            identity=run.identity,
            labels=run.labels,
            is_baseline=bool(run.baseline),
            is_planned=True,
            command=command,
        )


def _entries_of_results(sweep: Path) -> Iterator[RosterEntry]:
    """Yield the runs in results.csv that were not deleted."""
    with suppress(FileNotFoundError):  # no run has ended yet
        for row in read_records((sweep / SWEEP_RESULTS_FILE).read_bytes()):
            if (settings := settings_in_results(row)) is not None:
                folder = _run_folder(sweep, row["folder"])
                has_record = read_record(folder) is not None
                if has_record or row.get("error") or RunFolder(folder).has_events:  # otherwise, it was deleted
                    yield RosterEntry(folder, folder.name, settings, error="" if has_record else row.get("error", ""))


def _run_folder(sweep: Path, recorded: str) -> Path:
    """Return the folder of a run in a sweep that may have been moved, or copied from another system."""
    path = PureWindowsPath(recorded)  # splits at both kinds of slashes
    is_baseline = path.parent.name == BASELINES_DIR and sweep.name != BASELINES_DIR
    return sweep / BASELINES_DIR / path.name if is_baseline else sweep / path.name


def _refers_to(command: SweepCommand | None, sweep: Path) -> bool:
    """Return whether a command would write to a sweep's folder, which is not so if that was moved or copied."""
    try:
        return command is not None and Path(command.directory, command.out).samefile(sweep)
    except OSError, ValueError:
        return False


def _with_state(entry: RosterEntry) -> RosterEntry | None:
    """Complete an entry from the run's folder, or return None if the run is outdated and no longer planned."""
    record = read_record(entry.folder)
    if record is not None and record.is_outdated:
        return entry if entry.is_planned else None
    if record is not None and record.settings and not (entry.is_planned and entry.settings):
        entry = replace(entry, settings=record.settings, identity=record.identity, labels=record.labels)
        entry = replace(entry, is_baseline=False)
    files = RunFolder(entry.folder)
    summary = files.summary_or_empty()
    outcome = read_outcome(summary, {}) if summary else _outcome_without_summary(entry, record)
    has_diverged = outcome.end == "diverged" and "engine" in summary  # the other peers of a live run continue
    if summary and not summary.get("stopped") and not has_diverged:
        return replace(entry, state="finished", error="")
    if is_run_folder_locked(entry.folder):
        return replace(entry, state="running", error="")
    if outcome.end == "diverged" or outcome.end == "failed":
        return replace(entry, state=outcome.end, error=outcome.reason)
    return replace(entry, state="unfinished" if files.has_events else "missing")


def _outcome_without_summary(entry: RosterEntry, record: SweepRecord | None) -> Outcome:
    """Return the outcome of a run that has written no summary, from the error that its sweep has recorded."""
    error = entry.error if record is None else record.error
    if not error:
        return Outcome("unfinished")
    if record is None or record.reason_code is None:
        return Outcome(end_of_error(error), error)
    return early_end(record.reason_code, error)


def _subsets(keys: Sequence[str]) -> Iterator[tuple[str, ...]]:
    """Yield ever longer subsets of the varied settings to name runs by. Trying all of them would take too long."""
    yield from combinations(keys, 1)
    yield from combinations(keys, 2)
    if methods := tuple(key for key in keys if not is_repetition_setting(key)):
        yield methods
    yield tuple(keys)


def _values(entry: RosterEntry, keys: Sequence[str]) -> tuple[tuple[str, str], ...]:
    return tuple((key, str(entry.settings.get(key, ""))) for key in keys)


def _format_value(key: str, value: str, shorten: Callable[[str, str], str] | None) -> str:
    with suppress(ValueError):
        if str(float(value)) == value:  # integers and names stay as they are
            return f"{float(value):g}"
    text = value if shorten is None else shorten(key, value)
    if len(text) > _MAX_VALUE_CHARS:
        half = _MAX_VALUE_CHARS // 2
        return f"{text[:half]}…{text[-half:]}"
    return text or "none"
