"""Reads and writes plan.json, which lists the runs that a sweep intends to execute."""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from p2pfl.storage.files import atomic_files
from p2pfl.storage.run_layout import SWEEP_PLAN_FILE
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.sweep_record import read_record


class PlannedRun(msgspec.Struct, frozen=True, omit_defaults=True):
    """One run of a sweep. See `SweepJob` for `identity` and `labels`.

    Attributes:
        folder: The run's folder, relative to the sweep's, with forward slashes.
        settings: The requested settings that differ from those of its call.
        baseline: The name of the baseline if the run is one of the sweep's `references`, and not part of its grid.
    """

    folder: str
    settings: dict[str, Any] = {}
    identity: dict[str, str] = {}
    labels: dict[str, str] = {}
    baseline: str = ""


class SweepCommand(msgspec.Struct, frozen=True):
    """The arguments of a `p2pfl sweep` command without --shard, its working directory, and its output folder."""

    arguments: list[str]
    directory: str
    out: str


class SweepCall(msgspec.Struct, frozen=True, omit_defaults=True):
    """The runs of one call of `sweep` with all its shards. A call from Python has no `command`."""

    settings: dict[str, Any]
    runs: list[PlannedRun]
    command: SweepCommand | None = None

    def settings_of(self, run: PlannedRun) -> dict[str, Any]:
        """Return all requested settings of a run, or an empty dict for a baseline."""
        return {} if run.baseline else self.settings | run.settings


class SweepPlan(msgspec.Struct, frozen=True):
    """The content of plan.json.

    Attributes:
        runs: The number of runs of the latest call, without baselines.
        grid: The names of the settings that vary.
        calls: The calls that share the folder, oldest first.
        has_current_defaults: See `migrations.sweeps.earlier_defaults`.
    """

    runs: int = 0
    grid: list[str] = []
    calls: list[SweepCall] = []
    has_current_defaults: bool = False


def read_plan(sweep: Path) -> SweepPlan:
    """Return the plan in a sweep's folder, or an empty plan if it is missing or corrupt."""
    try:
        return msgspec.json.decode((sweep / SWEEP_PLAN_FILE).read_bytes(), type=SweepPlan)
    except OSError, msgspec.MsgspecError, RecursionError:
        return SweepPlan()


def add_call(sweep: Path, call: SweepCall, axes: Sequence[str], *, has_current_defaults: bool = True) -> None:
    """Add a call to the plan in a sweep's folder.

    An earlier call stays only if the comparison includes one of its runs that this call does not plan. A corrected or
    narrowed grid therefore replaces its predecessor, while one call per method adds up.
    """
    plan = read_plan(sweep)
    folders = {run.folder for run in call.runs}
    requests = {_request(call, run) for run in call.runs}
    calls = []
    for earlier in plan.calls:
        others = [run for run in earlier.runs if run.folder not in folders]
        others = [run for run in others if run.baseline or _request(earlier, run) not in requests]
        if any(not run.baseline and _has_result(sweep / run.folder) for run in others):
            calls.append(replace(earlier, runs=others))
    runs = sum(not run.baseline for run in call.runs)
    _write_plan(sweep, SweepPlan(runs, [*dict.fromkeys((*plan.grid, *axes))], [*calls, call], has_current_defaults))


def record_command(sweep: Path, command: SweepCommand) -> None:
    """Record the command that has made the latest call."""
    plan = read_plan(sweep)
    if plan.calls:
        _write_plan(sweep, replace(plan, calls=[*plan.calls[:-1], replace(plan.calls[-1], command=command)]))


def _request(call: SweepCall, run: PlannedRun) -> bytes:
    """Return a key for a run's settings. Unlike its folder, the key stays the same if an input file changes."""
    return msgspec.json.encode(call.settings_of(run), order="sorted")


def _has_result(folder: Path) -> bool:
    record, summary = read_record(folder), RunFolder(folder).summary_or_empty()
    return bool(summary) and not summary.get("stopped") and not (record and record.is_outdated)


def _write_plan(sweep: Path, plan: SweepPlan) -> None:
    # Writing the results reports an unwritable folder. A file name that is not valid Unicode cannot be encoded.
    with suppress(OSError, UnicodeError):
        atomic_files.write(sweep / SWEEP_PLAN_FILE, msgspec.json.encode(plan), b"\n")
