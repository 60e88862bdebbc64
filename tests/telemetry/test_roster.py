"""Tests for how the runs of a sweep that have no result are found and named."""

import json
import shutil
from itertools import product
from pathlib import Path

import pytest

from p2pfl.storage.run_lock import lock_run_folder
from p2pfl.telemetry.run_folder.roster import Roster, RosterEntry, read_roster
from p2pfl.telemetry.run_folder.sweep_plan import PlannedRun, SweepCall, SweepCommand, add_call, record_command
from p2pfl.telemetry.run_folder.sweep_record import SweepRecord, write_record
from tests.support.messages import mentions


def plan(sweep: Path, *topologies: str, suffix: str = "") -> None:
    runs = [
        PlannedRun(f"{name}{seed}{suffix}", {"topology": name, "seed": seed}) for name in topologies for seed in (0, 1)
    ]
    add_call(sweep, SweepCall({"lr": 0.1}, runs), ["topology", "seed"])


def start(folder: Path, **summary: object) -> None:
    folder.mkdir()
    (folder / "events.jsonl").touch()
    if summary:
        (folder / "summary.json").write_text(json.dumps({"engine": "vectorized", **summary}), encoding="utf-8")


def states(sweep: Path) -> dict[str, str]:
    return {entry.folder.name: entry.state for entry in read_roster(sweep, [sweep]).entries}


def test_reason_code_of_a_record_overrides_its_text(tmp_path: Path) -> None:
    plan(tmp_path, "a")
    write_record(tmp_path / "a0", SweepRecord("", {}, error="the loss became a list", reason_code="other error"))
    write_record(tmp_path / "a1", SweepRecord("", {}, error="any text", reason_code="diverged"))
    assert states(tmp_path) == {"a0": "failed", "a1": "diverged"}


def test_each_way_to_lack_a_result_has_its_state(tmp_path: Path) -> None:
    plan(tmp_path, "a", "b", "c", "d")
    start(tmp_path / "a0", stopped=False, converged=True)
    start(tmp_path / "a1", stopped=True)
    start(tmp_path / "b0")
    start(tmp_path / "b1", stopped=True, error="the training loss of peer 0 became nan in round 1")
    write_record(tmp_path / "c0", SweepRecord("", {}, error="no such torus"))
    with lock_run_folder(tmp_path / "c1"):
        expected = ["finished", "unfinished", "unfinished", "diverged", "failed", "running", "missing", "missing"]
        assert list(states(tmp_path).values()) == expected
        roster = read_roster(tmp_path, [tmp_path])
    pending, failed = roster.describe(with_error=True)
    assert mentions(pending, "Missing (2 runs): topology=d.", "topology=c seed=1")
    assert mentions(failed, "topology=b seed=1", "no such torus")
    assert roster.describe_completion() == []  # a second sweep would collide with the running one


@pytest.mark.parametrize(
    ("is_absent", "names"),
    [
        (lambda run: run["seed"] == 1, "seed=1"),
        (lambda run: run["lr"] == 2 and run["topology"] == "ring", "topology=ring lr=2"),
        (lambda run: run["lr"] == 2 or [*run.values()] == ["star", 1, 0], "lr=2 (4 runs), topology=star seed=0"),
    ],
)
def test_names_select_exactly_the_absent_runs(is_absent, names: str) -> None:
    grid = [{"topology": t, "lr": lr, "seed": seed} for t, lr, seed in product(("ring", "star"), (1, 2), (0, 1))]
    entries = [RosterEntry(Path(), "", run, state="missing" if is_absent(run) else "finished") for run in grid]
    (line,) = Roster(tuple(entries)).describe()
    assert line.endswith(f": {names}.")


@pytest.mark.parametrize(("value", "text"), [(1e12, "1e+12"), ("10.0", "10"), (12345678, "12345678"), ("1.10", "1.10")])
def test_numbers_are_written_as_in_tables(value: object, text: str) -> None:
    (line,) = Roster((RosterEntry(Path(), "", {"x": value}),)).describe()
    assert line.endswith(f"x={text}.")


def test_calls_add_up_unless_one_replaces_another(tmp_path: Path) -> None:
    plan(tmp_path, "abandoned")
    plan(tmp_path, "a", "dropped")
    start(tmp_path / "a0", stopped=False)
    plan(tmp_path, "a")
    plan(tmp_path, "b")
    assert list(states(tmp_path)) == ["a0", "a1", "b0", "b1"]
    plan(tmp_path, "a", suffix="-edited")
    assert list(states(tmp_path)) == ["a0-edited", "a1-edited"]


def test_plan_of_earlier_release_counts_missing_runs(tmp_path: Path) -> None:
    (tmp_path / "plan.json").write_text('{"runs": 3, "grid": ["topology"]}', encoding="utf-8")
    start(tmp_path / "ring", stopped=False)
    roster = read_roster(tmp_path, [tmp_path], [tmp_path / "ring"])
    assert roster.absent_count == 2
    assert mentions(roster.describe()[0], "Missing", "2 runs")


def test_command_is_printed_only_for_the_folder_that_it_writes_to(tmp_path: Path) -> None:
    sweep = tmp_path / "out"
    sweep.mkdir()
    plan(sweep, "a")
    record_command(sweep, SweepCommand(["grid.toml"], str(tmp_path), "out"))
    assert mentions(read_roster(sweep, [sweep]).describe_completion()[0], "p2pfl sweep grid.toml", tmp_path)
    copy = shutil.copytree(sweep, tmp_path / "copy")
    assert "grid.toml" not in read_roster(copy, [copy]).describe_completion()[0]
