"""Tests for the simulation recorder and its checkpoints.

The tables have the same format as those of live peers, and a write error never ends the run.
"""

import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import numpy as np
import pandas as pd
import pytest
import torch

import p2pfl
from p2pfl.analysis.loading.run import Run, load_run
from p2pfl.errors import DataError, RecipeError, UsageError
from p2pfl.events import Finished, RoundFinished, Started, Warned
from p2pfl.recipe.from_settings import build_run_recipe
from p2pfl.recipe.recipe import Recipe
from p2pfl.simulation.results import record
from p2pfl.simulation.results.csv_rows import format_edge_lines, prefix_with_round
from p2pfl.simulation.results.progress import SimulationProgress
from p2pfl.simulation.results.record import SimulationRecorder
from p2pfl.simulation.setup.engine_interface import RoundReport
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.setup.resolve import resolve
from p2pfl.simulation.state import checkpoints
from p2pfl.storage.files import atomic_files
from p2pfl.storage.run_layout import SIMULATION_TABLES
from p2pfl.telemetry.run_folder.truncation import truncate_simulation
from p2pfl.vectors.layout import module_layout
from tests.support.full_disk import file_size_limit
from tests.support.messages import mentions, naming
from tests.support.platforms import needs_resource_limits

N = 3
ALL_NAN = np.full(N, np.nan)
ARCS = np.array([[0, 1], [1, 0], [1, 2]])


def problem(**settings: Any) -> Problem:
    return resolve(build_run_recipe({"peers": N, "model": "logistic", "samples": 5, "topology": "chain", **settings}))


def report(round: int, **overrides: Any) -> RoundReport:
    fields: dict[str, Any] = {
        "present": np.ones(N, dtype=bool),
        "steps": np.array([2, 2, 3]),
        "train_loss": np.array([1.5, 0.25, np.nan]),
        "neighbors": np.array([1, 2, 1]),
        "neighbor_distance": ALL_NAN,
        "arcs": ARCS,
        "share_bytes": 100,
        "bytes_sent": np.array([100, 200, 0]),
        "bytes_received": np.array([100, 100, 100]),
        "consensus_distance": 0.25,
        "norm": 2.0,
        "wall_s": 0.5,
        "train_s": np.full(N, 0.125),
        "wait_s": ALL_NAN,
        "mix_s": ALL_NAN,
        "simulated_time_s": np.array([1.0, 1.5, 2.0]) + round,
        "evaluated": True,
        "test_loss": np.array([1.0, 2.0, 3.0]),
        "test_accuracy": np.array([0.5, 0.25, 0.75]),
        "mean_accuracy": 0.8,
        "mean_loss": 0.4,
    }
    return RoundReport(round=round, **{**fields, **overrides})


def record_reports(folder: Path | None, *reports: RoundReport, **settings: Any) -> SimulationRecorder:
    resolved = problem(**settings)
    recorder = SimulationRecorder(resolved, module_layout(resolved.build()), folder=folder)
    recorder.open()
    for round_report in reports:
        recorder.report(round_report)
    recorder.close("rounds")
    return recorder


def test_metrics_csv_has_live_columns_and_one_row_per_peer_and_round(tmp_path: Path) -> None:
    record_reports(tmp_path, report(0), report(1))
    lines = (tmp_path / "metrics.csv").read_bytes().decode().removesuffix("\n").split("\n")
    assert lines[0] == (
        "round,step,peer,steps,wall_time_s,simulated_time_s,train_loss,test_loss,test_accuracy,consensus_distance,"
        "neighbor_distance,neighbors,bytes_sent,bytes_received,train_s,wait_s,mix_s,train_objective"
    )
    assert lines[1] == "0,2,0,2,0.5,1,1.5,1,0.5,0.25,,1,100,100,0.125,,,"
    assert lines[3] == "0,3,2,3,0.5,2,,3,0.75,0.25,,1,0,100,0.125,,,"
    assert lines[6] == "1,6,2,3,0.5,3,,3,0.75,0.25,,1,0,100,0.125,,,"
    assert len(lines) == 7


@pytest.mark.slow
def test_tables_are_flushed_after_every_round(tmp_path: Path) -> None:
    resolved = problem()
    recorder = SimulationRecorder(resolved, module_layout(resolved.build()), folder=tmp_path)
    recorder.open()
    for round in range(2):
        recorder.report(report(round))
        rows = {name: len((tmp_path / name).read_text(encoding="utf-8").splitlines()) - 1 for name in SIMULATION_TABLES}
        assert rows == {"metrics.csv": N * (round + 1), "edges.csv": 3 * (round + 1), "rounds.csv": round + 1}
        assert len(load_run(tmp_path).events) == 1
    recorder.close("rounds")


def test_rounds_csv_has_one_row_per_round(tmp_path: Path) -> None:
    record_reports(tmp_path, report(0), report(1, evaluated=False))
    rounds = pd.read_csv(tmp_path / "rounds.csv")
    first, second = rounds.to_dict("records")
    assert first["steps"] == 7
    assert (first["test_accuracy"], first["worst_accuracy"], first["mean_model_accuracy"]) == (0.5, 0.25, 0.8)
    assert (first["train_loss"], first["consensus_distance"], first["relative_distance"]) == (0.875, 0.25, 0.25)
    assert (first["bytes_sent"], first["simulated_time_s"]) == (300, 2.0)
    assert np.isnan(second["test_accuracy"])


def test_edges_csv_has_one_row_per_share_and_round(tmp_path: Path) -> None:
    record_reports(tmp_path, report(0), report(1), report(2, arcs=np.array([[2, 0]]), share_bytes=7))
    assert (tmp_path / "edges.csv").read_bytes() == (
        b"round,from,to,bytes\n0,0,1,100\n0,1,0,100\n0,1,2,100\n1,0,1,100\n1,1,0,100\n1,1,2,100\n2,2,0,7\n"
    )


def test_round_without_shares_adds_no_edge_rows(tmp_path: Path) -> None:
    record_reports(tmp_path, report(0, arcs=np.empty((0, 2), dtype=np.int64)))
    assert (tmp_path / "edges.csv").read_text(encoding="utf-8") == "round,from,to,bytes\n"


@pytest.mark.slow
def test_absent_peer_has_no_row_and_is_excluded_from_aggregates(tmp_path: Path) -> None:
    recorder = record_reports(tmp_path, report(0, present=np.array([True, False, True])), report(1))
    peers = load_run(tmp_path).metrics.groupby("round")["peer"].apply(list).to_dict()
    assert peers == {0: ["0", "2"], 1: ["0", "1", "2"]}
    assert recorder.rounds[0]["test_accuracy"] == 0.625
    metrics = load_run(tmp_path).metrics
    assert metrics[(metrics["peer"] == "1")]["step"].tolist() == [2]


def test_learner_metrics_follow_standard_columns(tmp_path: Path) -> None:
    record_reports(tmp_path, report(0, metrics={"mae": np.array([1.0, 2.0, 3.0])}))
    frame = load_run(tmp_path).metrics
    assert list(frame.columns[-2:]) == ["mae", "train_objective"]
    assert frame["mae"].tolist() == [1.0, 2.0, 3.0]


def test_metric_columns_do_not_depend_on_first_round(tmp_path: Path) -> None:
    regression_settings = {"data": "quadratic:dim=2", "model": "mlp"}
    recorder = record_reports(
        tmp_path,
        report(0, evaluated=False),
        report(1, metrics={"mae": np.array([1.0, 2.0, 3.0])}),
        **regression_settings,
    )
    assert recorder.extra == ("mae", "train_objective")
    metrics = pd.read_csv(tmp_path / "metrics.csv")
    assert metrics["mae"].dropna().tolist() == [1.0, 2.0, 3.0]


def test_edge_lines_keep_quoted_peer_names() -> None:
    assert prefix_with_round(3, format_edge_lines(np.array([[0, 1]]), ['"a,b"', "c"], 9)) == '3,"a,b",c,9\n'


def test_recorded_files_load_as_run(tmp_path: Path) -> None:
    resolved = record_reports(tmp_path, report(0)).problem
    run = load_run(tmp_path)
    assert run.recipe == resolved.recipe
    assert run.partition.groupby("peer")["count"].sum().to_dict() == {"0": 5, "1": 5, "2": 5}
    started, finished = run.events
    assert isinstance(started, Started)
    assert started.members == ("0", "1", "2")
    assert finished == Finished(peer="simulation", round=1, reason="rounds")


def test_engine_events_are_written_unchanged(tmp_path: Path) -> None:
    resolved = problem()
    recorder = SimulationRecorder(resolved, module_layout(resolved.build()), folder=tmp_path)
    recorder.open()
    event = RoundFinished(peer="peer1", round=0, steps=1, neighbors=2, missing=0, time_s=1.5)
    recorder.take(event)
    recorder.close()
    assert Run(tmp_path).events[1] == event


def test_recorder_without_folder_stores_tables_in_memory() -> None:
    recorder = record_reports(None, report(0), report(1))
    assert (len(recorder.rounds), len(recorder.metrics), len(recorder.edges)) == (2, 2, 2)
    assert recorder.edges[0][1] is recorder.edges[1][1]


def test_progress_reports_round_accuracy_and_remaining_time() -> None:
    updates: list[SimulationProgress] = []
    resolved = problem(rounds=4)
    recorder = SimulationRecorder(resolved, module_layout(resolved.build()), progress=updates.append, name="alone")
    recorder.open()
    recorder.report(report(0))
    recorder.report(report(1, evaluated=False))
    assert [(m.run, m.round, m.rounds, m.accuracy, m.worst) for m in updates] == [
        ("alone", 1, 4, 0.5, 0.25),
        ("alone", 2, 4, 0.5, 0.25),
    ]
    assert updates[1].left_s == pytest.approx(2 * (updates[1].elapsed_s - updates[0].elapsed_s))


def test_repeated_warning_is_reported_and_logged_once(tmp_path: Path) -> None:
    warnings: list[str] = []
    resolved = problem()
    recorder = SimulationRecorder(resolved, module_layout(resolved.build()), folder=tmp_path, warn=warnings.append)
    recorder.open()
    recorder.warn("slow")
    recorder.warn("slow")
    recorder.close()
    assert warnings == ["slow"]
    assert [event for event in Run(tmp_path).events if isinstance(event, Warned)] == [
        Warned(peer="simulation", text="slow")
    ]


def test_failed_checkpoint_write_loses_no_rows(tmp_path: Path) -> None:
    warnings: list[str] = []
    resolved = problem()
    recorder = SimulationRecorder(resolved, module_layout(resolved.build()), folder=tmp_path, warn=warnings.append)
    recorder.open()
    (tmp_path / "checkpoints").write_text("in the way")
    recorder.report(report(0))
    recorder.save(1, torch.zeros(N, 7850))
    recorder.report(report(1))
    recorder.close("rounds")
    assert len(warnings) == 1
    assert mentions(warnings[0], "checkpoint", "round 1", "could not save")
    assert len((tmp_path / "metrics.csv").read_text(encoding="utf-8").splitlines()) == 1 + 2 * N


@pytest.mark.slow
@needs_resource_limits
def test_tables_have_no_gap_after_full_disk_recovers(tmp_path: Path) -> None:
    warnings: list[str] = []
    resolved = problem()
    recorder = SimulationRecorder(resolved, module_layout(resolved.build()), folder=tmp_path, warn=warnings.append)
    recorder.open()
    with file_size_limit((tmp_path / "events.jsonl").stat().st_size + 100):
        for round in range(10):
            recorder.report(report(round))
    recorder.report(report(10))
    recorder.close("rounds")
    failure, recovery = warnings
    assert mentions(failure, tmp_path, "cannot write")
    assert mentions(recovery, tmp_path, "No lines were lost")
    assert load_run(tmp_path).metrics["round"].tolist() == [round for round in range(11) for _ in range(N)]


def test_stop_is_requested_by_callback_or_method() -> None:
    resolved = problem()
    layout = module_layout(resolved.build())
    stop_requested = [False]
    recorder = SimulationRecorder(resolved, layout, stopped=lambda: stop_requested[0])
    assert not recorder.stopped
    stop_requested[0] = True
    assert recorder.stopped
    other = SimulationRecorder(resolved, layout)
    other.stop()
    assert other.stopped


# Checkpoints


def save_checkpointed_run(folder: Path, round: int, **settings: Any) -> Problem:
    resolved = problem(**settings)
    recorder = SimulationRecorder(resolved, module_layout(resolved.build()), folder=folder)
    recorder.open()
    for index in range(3):
        recorder.report(report(index))
    recorder.save(round, torch.arange(N * 7850, dtype=torch.float32).view(N, 7850))
    recorder.close("stopped")
    return resolved


def test_checkpoint_round_trips_and_later_rows_are_truncated(tmp_path: Path) -> None:
    resolved = save_checkpointed_run(tmp_path, 2)
    layout = module_layout(resolved.build())
    initial_state = checkpoints.read(tmp_path, resolved.recipe, layout, N)
    assert initial_state.round == 2
    assert initial_state.vectors is not None
    assert torch.equal(initial_state.vectors, torch.arange(N * 7850, dtype=torch.float32).view(N, 7850))
    truncate_simulation(tmp_path, 2)
    run = load_run(tmp_path)
    assert (run.metrics["round"].max(), run.edges["round"].max()) == (1, 1)
    steps, totals = checkpoints.read_totals(tmp_path, 2, resolved.names)
    assert steps.tolist() == [4, 4, 6]
    assert totals == {"wall_s": 1.0, "bytes_sent": 600, "bytes_received": 600, "steps": 14, "simulated_s": 3.0}


@pytest.mark.slow
def test_truncation_removes_partial_last_line(tmp_path: Path) -> None:
    save_checkpointed_run(tmp_path, 2)
    for name in ("metrics.csv", "events.jsonl"):
        with (tmp_path / name).open("a") as file:
            file.write("2,7")
    truncate_simulation(tmp_path, 9)
    run = load_run(tmp_path)
    assert (len(run.metrics), len(run.events)) == (9, 2)


def test_run_without_checkpoint_resumes_from_round_zero(tmp_path: Path) -> None:
    resolved = record_reports(tmp_path, report(0)).problem
    assert checkpoints.read(tmp_path, resolved.recipe, module_layout(resolved.build()), N).round == 0


@pytest.mark.slow
def test_resume_rejects_changed_recipe_but_allows_new_rounds_or_engine(tmp_path: Path) -> None:
    recipe = save_checkpointed_run(tmp_path, 2).recipe
    layout = module_layout(problem().build())

    def read(**changed: Any) -> int:
        return checkpoints.read(tmp_path, msgspec.structs.replace(recipe, **changed), layout, N).round

    assert read(rounds=99, engine="event", workers=2) == 2
    with pytest.raises(RecipeError, match=naming("patience = 3.0", "9.0")):
        read(patience=9.0)  # affects which peers are late in simulated time
    with pytest.raises(RecipeError, match=naming("lr = 0.1", "0.2")):
        read(lr=0.2)
    with pytest.raises(UsageError, match=naming("2 rounds", "Increase the number of rounds")):
        read(rounds=2)
    with pytest.raises(UsageError, match=naming("does not contain a run")):
        checkpoints.read(tmp_path / "none", Recipe(), layout, N)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "value"), [("churn", "crash@1=2"), ("epsilon", 8.0), ("robust", "balance")])
def test_extending_is_not_suggested_when_setting_fixes_round_count(
    tmp_path: Path, name: str, value: str | float
) -> None:
    recipe = save_checkpointed_run(tmp_path, 2, rounds=2, **{name: value}).recipe
    layout = module_layout(problem().build())
    fixing_setting = value if name == "robust" else name
    for rounds in (2, 9):
        with pytest.raises(UsageError, match=naming("2 rounds", fixing_setting, "cannot be extended")):
            checkpoints.read(tmp_path, msgspec.structs.replace(recipe, rounds=rounds), layout, N)
    assert checkpoints.read(tmp_path, recipe, layout, N, allow_finished=True).round == 2


def test_damaged_tables_are_reported(tmp_path: Path) -> None:
    resolved = save_checkpointed_run(tmp_path, 2)
    (tmp_path / "rounds.csv").write_text("")
    with pytest.raises(DataError, match=(naming("CSV files", "damaged"))):
        checkpoints.read_totals(tmp_path, 2, resolved.names)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("name", "intact_lines", "missing_round"),
    [("rounds.csv", 2, 1), ("rounds.csv", 1, 0), ("metrics.csv", 6, 1), ("metrics.csv", 3, 0)],
)
def test_rows_missing_before_checkpoint_are_reported(
    tmp_path: Path, name: str, intact_lines: int, missing_round: int
) -> None:
    resolved, path = save_checkpointed_run(tmp_path, 2), tmp_path / name
    lines = path.read_bytes().splitlines(keepends=True)
    # A partial line does not count as a row, and neither do the NUL bytes that some file systems leave in its place.
    for partial_line in (b"", lines[intact_lines][:-2], b"\0" * 9):
        path.write_bytes(b"".join(lines[:intact_lines]) + partial_line)
        with pytest.raises(DataError, match=naming("round 2", "missing rows", f"round {missing_round + 1}")):
            checkpoints.read_totals(tmp_path, 2, resolved.names)
    path.write_bytes(b"".join(lines[:-1]) + lines[-1][:-2])  # the partial row belongs to a round that will be rerun
    assert checkpoints.read_totals(tmp_path, 2, resolved.names)[1]["steps"] == 14


@pytest.mark.system
def test_run_resumes_after_power_loss_at_any_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(record, "_MIN_CHECKPOINT_INTERVAL_S", 0.0)
    monkeypatch.setattr(record, "_CHECKPOINT_INTERVAL_FACTOR", 0.0)
    recipe: dict[str, Any] = {"data": "digits", "peers": N, "steps": 1, "samples": 20, "test_samples": 20}
    folder, write = tmp_path / "run", checkpoints.write
    synced: dict[int, bytes] = {}  # the content that is guaranteed to be on disk, by inode
    disk_snapshots: list[dict[str, bytes]] = []

    def files() -> dict[str, Path]:
        return {str(path.relative_to(folder)): path for path in folder.rglob("*") if path.is_file()}

    def sync(descriptor: int) -> None:
        for path in files().values():
            if path.stat().st_ino == os.fstat(descriptor).st_ino:
                synced[path.stat().st_ino] = path.read_bytes()

    def write_and_snapshot(*arguments: Any) -> None:
        write(*arguments)
        disk_snapshots.append({name: synced.get(path.stat().st_ino, b"") for name, path in files().items()})

    with monkeypatch.context() as patch:
        patch.setattr(atomic_files, "sync", sync)
        patch.setattr(checkpoints, "write", write_and_snapshot)
        p2pfl.simulate(**recipe, rounds=4, out=folder)
    uninterrupted = p2pfl.simulate(**recipe, rounds=6)
    assert len(disk_snapshots) == 5
    for number in (2, 4):  # one checkpoint in the middle of the run, and the final one
        for name, content in disk_snapshots[number].items():
            path = tmp_path / str(number) / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
        resumed = p2pfl.simulate(out=tmp_path / str(number), resume=True, rounds=6)
        assert torch.equal(resumed.vectors, uninterrupted.vectors)
        assert resumed.summary["bytes_sent"] == uninterrupted.summary["bytes_sent"]
        run = load_run(tmp_path / str(number))
        assert run.metrics["round"].tolist() == uninterrupted.metrics["round"].tolist()
        assert len(run.edges) == len(uninterrupted.edges)
        assert [event.round for event in run.events if isinstance(event, Started)] == [0, number]


@pytest.mark.parametrize(("rounds", "expected"), [(600, []), (1203, ["2.0 hours"])])
def test_run_of_over_an_hour_says_so_once_after_its_first_rounds(monkeypatch, rounds, expected):
    now, lines = [0.0], []
    monkeypatch.setattr(record, "time", SimpleNamespace(monotonic=lambda: now[0]))
    case = problem(rounds=rounds, diagnostics=False)
    recorder = SimulationRecorder(case, module_layout(case.build()), log=lines.append)
    for round, seconds in enumerate([30, 6, 6, 6, 60]):  # the first round includes the set-up
        now[0] += seconds
        recorder.report(report(round))
    assert [line.rpartition("about ")[2].rstrip(".") for line in lines] == expected
