"""Tests for sweeps, which run every combination of settings exactly once and collect the results in one table."""

import os
import signal
import subprocess
import time
from itertools import product
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pandas as pd
import pytest

import p2pfl
from p2pfl.analysis.study import find_runs, study
from p2pfl.errors import RecipeError, UsageError
from p2pfl.events import Started
from p2pfl.graphs.named import schedule
from p2pfl.recipe.recipe import Recipe
from p2pfl.recipe.toml import Sweep
from p2pfl.runtime.processes import can_fork, start_child, stop_children
from p2pfl.simulation.state import resuming
from p2pfl.simulation.sweeps import processes
from p2pfl.simulation.sweeps.jobs import SweepJob, baseline_recipe, create_job, load_finished_result, run_job
from p2pfl.simulation.sweeps.results_table import own_columns
from p2pfl.storage.run_lock import lock_run_folder
from p2pfl.sweeps.sweep import Step
from p2pfl.telemetry.run_folder.folder import SIMULATION
from tests.support import forked
from tests.support.messages import mentions, naming
from tests.support.platforms import has_mode
from tests.support.slack import SLACK

BASE: dict[str, Any] = {"peers": 4, "model": "logistic", "samples": 20, "test_samples": 50, "rounds": 2, "workers": 1}
GRID = {"topology": ["ring", "complete"], "seed": [0, 1]}


def create_baseline_job(recipe: Recipe, name: str, out: Path) -> SweepJob:
    return create_job(baseline_recipe(recipe, name), out)


def test_each_row_equals_the_simulation_of_its_settings_and_is_not_repeated(tmp_path: Path) -> None:
    base = {**BASE, "data": "digits", "alpha": 0.3}
    grid = {"topology": ["ring", "complete"], "seed": [1, 2]}
    overridden = {**base, "alpha": 100.0, "seed": 9}  # by a keyword and by the grid
    frame = p2pfl.sweep(overridden, grid, out=tmp_path, workers=1, alpha=base["alpha"])
    assert list(zip(frame["topology"], frame["seed"], strict=True)) == list(product(*grid.values()))
    for row in frame.iloc[[0, -1]].to_dict("records"):
        summary = p2pfl.simulate(base, topology=row["topology"], seed=row["seed"]).summary
        assert (row["accuracy_mean"], row["bytes_sent"]) == (summary["accuracy"]["mean"], summary["bytes_sent"])
        assert (row["accuracy_worst"], row["loss_mean"]) == (summary["accuracy"]["worst"], summary["loss"]["mean"])
    assert frame["consensus_distance"][0] != frame["consensus_distance"][1]  # the seed has an effect

    steps: list[Step] = []
    p2pfl.sweep(base, grid, out=tmp_path, workers=1, progress=steps.append)
    assert steps[-1].repeated == 4
    assert pd.read_csv(tmp_path / "results.csv")["accuracy_mean"].tolist() == pytest.approx(frame["accuracy_mean"])


@pytest.mark.exhaustive
def test_results_have_one_row_per_combination_with_final_metrics(tmp_path: Path) -> None:
    frame = p2pfl.sweep(BASE, GRID, out=tmp_path, workers=1)
    assert list(zip(frame["topology"], frame["seed"], strict=True)) == [
        ("ring", 0),
        ("ring", 1),
        ("complete", 0),
        ("complete", 1),
    ]
    written = pd.read_csv(tmp_path / "results.csv")
    assert list(written.columns) == list(frame.columns)
    assert written["accuracy_mean"].tolist() == frame["accuracy_mean"].tolist()
    for row in frame.to_dict("records"):
        summary = p2pfl.load_run(row["folder"]).summary
        assert (row["accuracy_mean"], row["bytes_sent"]) == (summary["accuracy"]["mean"], summary["bytes_sent"])
        assert (row["topology"], row["seed"]) == (summary["topology"], summary["seed"])


@pytest.mark.exhaustive
def test_results_have_one_column_per_custom_metric(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(
        "def after(model, round):\n    return round\n\ndef rounds(model):\n    return 7\n"
    )
    metrics = f"{tmp_path}/mine.py:after,{tmp_path}/mine.py:rounds"
    frame = p2pfl.sweep({**BASE, "metrics": metrics}, {"rounds": [1, 2]}, out=tmp_path / "runs", workers=1)
    assert frame["after"].tolist() == frame["rounds"].tolist() == [1, 2]
    assert frame["metric_rounds"].tolist() == [7, 7]  # prefixed, because the column "rounds" already exists
    assert own_columns(frame) == ["after", "metric_rounds"]


@pytest.mark.exhaustive
def test_finished_runs_are_not_repeated(tmp_path: Path) -> None:
    p2pfl.sweep(BASE, GRID, out=tmp_path, workers=1)
    before = {path: path.stat().st_mtime_ns for path in tmp_path.rglob("metrics.csv")}
    steps: list[Step] = []
    larger_grid = {"topology": ["ring", "complete", "star"], "seed": [0, 1]}
    frame = p2pfl.sweep(BASE, larger_grid, out=tmp_path, workers=1, progress=steps.append)
    assert len(frame) == 6
    assert {path: path.stat().st_mtime_ns for path in before} == before
    assert [(step.done, step.total, step.repeated) for step in steps] == [(4, 6, 4), (5, 6, 4), (6, 6, 4)]


@pytest.mark.exhaustive
def test_baselines_run_once_for_all_topologies(tmp_path: Path) -> None:
    frame = p2pfl.sweep(BASE, GRID, out=tmp_path, workers=1, references=["alone", "pooled"])
    assert len(list((tmp_path / "references").iterdir())) == 4  # two baselines for each of two seeds
    by_seed = frame.groupby("seed")[["alone_mean", "alone_worst", "pooled_mean"]].nunique()
    assert (by_seed == 1).all(axis=None)
    summary = p2pfl.load_run(frame["folder"][0]).summary
    assert summary["alone"] == {"mean": frame["alone_mean"][0], "worst": frame["alone_worst"][0]}
    assert summary["pooled"] == {"mean": frame["pooled_mean"][0]}
    baseline_folder = Path(frame["folder"][0]) / summary["references"]["alone"]
    assert p2pfl.load_run(baseline_folder).recipe.algorithm == "alone"


def test_job_folder_depends_only_on_relevant_settings(tmp_path: Path) -> None:
    ring = Recipe(topology="ring")
    assert create_job(ring, tmp_path) == create_job(Recipe(topology="ring", workers=5), tmp_path)
    assert create_job(ring, tmp_path).folder != create_job(Recipe(rounds=16), tmp_path).folder
    assert Path(create_job(Recipe(topology="base:k=4"), tmp_path).folder).name.startswith("base-k=4-")
    baseline_job = create_baseline_job(ring, "alone", tmp_path)
    assert baseline_job == create_baseline_job(
        Recipe(topology="star", mixing="lazy", latency="3", engine="event"), "alone", tmp_path
    )
    assert baseline_job != create_baseline_job(Recipe(alpha=0.1), "alone", tmp_path)
    assert baseline_job != create_baseline_job(ring, "pooled", tmp_path)


@pytest.mark.exhaustive
def test_invalid_run_becomes_row_with_error(tmp_path: Path) -> None:
    frame = p2pfl.sweep(BASE, {"topology": ["torus", "ring"], "peers": [4, 7]}, out=tmp_path, workers=1)
    errors = dict(zip(zip(frame["topology"], frame["peers"], strict=True), frame["error"], strict=True))
    assert mentions(errors.pop(("torus", 7)), "torus", "7 peers")
    assert pd.isna(list(errors.values())).all()
    assert frame["rounds"].isna().sum() == 1


@pytest.mark.slow
def test_error_that_quotes_a_cell_is_readable_only_by_the_user(tmp_path: Path) -> None:
    table = pd.DataFrame({"name": [f"Marked{row % 60}" for row in range(120)], "ill": [0, 1] * 60})
    table.to_csv(file := tmp_path / "rows.csv", index=False)
    out = tmp_path / "sweep"
    p2pfl.sweep({"data": str(file), "target": "ill", "group": "none"}, {"seed": [0]}, out=out, workers=1)
    quoting = [path for path in out.rglob("*") if path.is_file() and b"Marked" in path.read_bytes()]
    assert out / "results.csv" in quoting
    assert all(has_mode(path, 0o600) and has_mode(path.parent, 0o700) for path in quoting)


@pytest.mark.exhaustive
def test_interrupted_sweep_keeps_finished_runs_and_resumes(tmp_path: Path) -> None:
    def interrupt(step: Step) -> None:
        if step.done == 2:
            signal.raise_signal(signal.SIGINT)

    messages: list[str] = []
    frame = p2pfl.sweep(BASE, GRID, out=tmp_path, workers=1, progress=interrupt, say=messages.append)
    assert len(frame) == len(pd.read_csv(tmp_path / "results.csv")) == 2
    (message,) = messages
    assert mentions(message, "stopping", "rounds")
    assert len(p2pfl.sweep(BASE, GRID, out=tmp_path, workers=1)) == 4


@pytest.mark.exhaustive
def test_stopped_job_resumes_from_checkpoint(tmp_path: Path) -> None:
    job = create_job(Recipe(**{**BASE, "rounds": 4}), tmp_path)
    stop_answers = iter((False, True))
    row = run_job(job, lambda: next(stop_answers))
    assert row["summary"]["stopped"]
    assert load_finished_result(job) is None
    resumed = run_job(job)
    assert (resumed["summary"]["rounds"], resumed["summary"]["stopped"]) == (4, False)
    assert load_finished_result(job) == resumed
    assert p2pfl.load_run(job.folder).metrics["round"].tolist() == sorted([0, 1, 2, 3] * 4)


@pytest.mark.exhaustive
def test_workers_need_no_main_guard_and_crash_fails_only_one_run(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(
        "import p2pfl\n"
        f"frame = p2pfl.sweep({BASE!r}, dict(model=['talking:model', 'deadly:model']), out='runs', workers=2)\n"
        "print(frame['accuracy_mean'][0], frame['error'][1])\n"
    )
    (tmp_path / "talking.py").write_text(
        "from p2pfl.learning.models.named import build_model\n"
        "def model(shape, outputs):\n"
        "    print('this is no row')\n"
        "    return build_model('logistic', shape, outputs)\n"
    )
    (tmp_path / "deadly.py").write_text("import os\ndef model(shape, outputs):\n    os._exit(3)\n")
    process = subprocess.run(
        [forked.python(), "script.py"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(Path(p2pfl.__file__).parents[1])},
        capture_output=True,
        text=True,
        timeout=120 * SLACK,
        check=False,
    )
    in_process = p2pfl.sweep(BASE, out=tmp_path / "here", workers=1)
    assert process.returncode == 0, process.stderr
    (line,) = process.stdout.splitlines()
    assert mentions(line, in_process["accuracy_mean"][0], "process", "status 3")


@pytest.mark.slow
@pytest.mark.skipif(not can_fork(), reason="only forks start quickly enough")
def test_worker_exits_quietly_if_sweep_exits_during_job(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    def run_until_stopped(job, stopped):
        while not stopped():
            time.sleep(0.001)
        return {"folder": job.folder, "error": None, "summary": None}

    monkeypatch.setattr(processes, "run_job", run_until_stopped)
    worker = start_child(processes._serve_jobs, create_job(Recipe(**BASE), tmp_path), method="fork")
    stop_children([worker], None)
    assert (worker.wait(), capfd.readouterr().err) == (0, "")


@pytest.mark.exhaustive
def test_sweep_can_be_loaded_from_file(tmp_path: Path) -> None:
    file = tmp_path / "sweep.toml"
    lines = [f"{key} = {value!r}" for key, value in BASE.items()]
    file.write_text("\n".join([*lines, "seed = [3, 4]", 'references = ["pooled"]']))
    frame = p2pfl.sweep(file, out=tmp_path / "runs", workers=1)
    assert (frame["seed"].tolist(), frame["pooled_mean"].notna().all()) == ([3, 4], True)
    single = p2pfl.sweep(Sweep(BASE), {"seed": [3]}, out=tmp_path / "runs", workers=1)
    assert single["accuracy_mean"].tolist() == frame["accuracy_mean"].tolist()[:1]


@pytest.mark.exhaustive
def test_epochs_axis_overrides_base_steps(tmp_path: Path) -> None:
    frame = p2pfl.sweep({**BASE, "steps": 1}, {"epochs": [1, 5]}, out=tmp_path, workers=1)
    assert frame["steps"].tolist() == [4 * 2, 5 * 4 * 2]
    assert Sweep({"steps": 1, "lr": 0.5}).with_overrides({"epochs": 9}, {}).base == {"lr": 0.5, "epochs": 9}
    assert Sweep({}, {"epochs": [1, 5]}).with_overrides({"steps": 3}, {}) == Sweep({"steps": 3})
    with pytest.raises(RecipeError, match=(naming("epochs", "no effect", "steps"))):
        p2pfl.sweep(BASE, {"epochs": [1, 5], "steps": [2]}, out=tmp_path)


def test_sweep_file_with_epochs_and_steps_is_rejected_with_line_number(tmp_path: Path) -> None:
    file = tmp_path / "sweep.toml"
    file.write_text("steps = 2\nepochs = [1, 5]\n")
    with pytest.raises(RecipeError, match=naming("line 2", "epochs", "steps")):
        p2pfl.sweep(file, out=tmp_path / "runs")


def test_axes_accept_scalars_duplicates_and_numpy_arrays() -> None:
    plan = Sweep({"rounds": 2}).with_overrides({}, {"seed": 5, "peers": np.arange(4, 6), "alpha": [0.5, 0.5]})
    assert plan.grid == {"seed": [5], "peers": [4, 5], "alpha": [0.5]}
    assert len(plan) == 2


@pytest.mark.exhaustive
def test_edited_topology_or_data_file_creates_new_run(tmp_path: Path) -> None:
    file = tmp_path / "net.graphml"
    nx.write_graphml(nx.path_graph(4), file)
    before = p2pfl.sweep(BASE, {"topology": [str(file)]}, out=tmp_path / "runs", workers=1)
    nx.write_graphml(nx.complete_graph(4), file)
    with pytest.warns(UserWarning, match=naming("topology", "changed")):
        after = p2pfl.sweep(BASE, {"topology": [str(file)]}, out=tmp_path / "runs", workers=1)
    assert after["bytes_sent"][0] == 2 * before["bytes_sent"][0]  # 12 shares per round instead of 6
    table = tmp_path / "data.csv"
    table.write_text("a,b\n1,2\n")
    recipe = Recipe(data=str(table))
    first = create_job(recipe, tmp_path), create_baseline_job(recipe, "pooled", tmp_path)
    table.write_text("a,b\n1,3\n")
    second = create_job(recipe, tmp_path), create_baseline_job(recipe, "pooled", tmp_path)
    assert all(old_job.folder != new_job.folder for old_job, new_job in zip(first, second, strict=True))


@pytest.mark.exhaustive
def test_truncated_summary_causes_rerun_and_finished_job_has_no_checkpoint(tmp_path: Path) -> None:
    job = create_job(Recipe(**BASE), tmp_path)
    original = run_job(job)
    assert not (Path(job.folder) / "checkpoints").exists()
    path = Path(job.folder) / "summary.json"
    path.write_bytes(path.read_bytes()[:50])
    rerun = run_job(job)
    assert rerun["error"] is None
    assert rerun["summary"]["accuracy"] == original["summary"]["accuracy"]
    assert load_finished_result(job) == rerun


@pytest.mark.slow
@pytest.mark.parametrize(("max_saved", "start_rounds"), [(resuming._MAX_SAVED_BYTES, [0, 1]), (-1, [0])])
def test_stopped_job_with_churn_resumes_if_possible_or_restarts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, max_saved: int, start_rounds: list[int]
) -> None:
    monkeypatch.setattr(resuming, "_MAX_SAVED_BYTES", max_saved)
    monkeypatch.setattr(resuming, "_MAX_SAVED_FACTOR", max_saved)
    job = create_job(Recipe(**BASE, churn="crash@0.01=3"), tmp_path)
    assert run_job(job, lambda: True)["summary"]["ended_early"] == "stopped after round 1 of 2"
    resumed = run_job(job)
    assert (resumed["error"], resumed["summary"]["rounds"]) == (None, 2)
    started = [event for event in p2pfl.load_run(job.folder).events if isinstance(event, Started)]
    assert [event.round for event in started if event.peer == SIMULATION] == start_rounds


@pytest.mark.slow
def test_job_locked_by_another_sweep_is_left_untouched(tmp_path: Path) -> None:
    job = create_job(Recipe(**BASE), tmp_path)
    folder = Path(job.folder)
    folder.mkdir()
    (folder / "events.jsonl").touch()
    with lock_run_folder(folder):
        row = run_job(job)
    assert mentions(row["error"], "another run")
    assert (folder / "events.jsonl").exists()


def test_job_round_trips_through_json() -> None:
    import msgspec

    job = create_job(Recipe(), Path("runs"))
    assert msgspec.json.decode(msgspec.json.encode(job), type=SweepJob) == job


@pytest.mark.slow
@pytest.mark.parametrize(
    ("grid", "kind", "facts"),
    [
        ({"sead": [1]}, RecipeError, ("`sead`", "mean 'seed'")),
        ({"alpha": [0.1, "x"]}, RecipeError, ("alpha", "`float`", "`str`")),
        ({"alpha": []}, RecipeError, ("no values", "alpha")),
    ],
)
def test_invalid_parameter_grid_is_rejected_before_any_run(
    tmp_path: Path, grid: dict[str, Any], kind: type[UsageError], facts: tuple[str, ...]
) -> None:
    with pytest.raises(kind) as raised:
        p2pfl.sweep(BASE, grid, out=tmp_path / "runs", workers=1)
    assert mentions(raised.value, *facts)
    assert not (tmp_path / "runs").exists()


@pytest.mark.slow
def test_unknown_baseline_and_invalid_output_folder_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=naming("baseline 'alon'")):
        p2pfl.sweep(BASE, GRID, out=tmp_path, references=["alon"])
    (tmp_path / "file").write_text("")
    with pytest.raises(UsageError, match="cannot create the folder"):
        p2pfl.sweep(BASE, GRID, out=tmp_path / "file" / "runs")


@pytest.mark.exhaustive
def test_folds_run_separately_and_are_analyzed_as_repetitions(tmp_path: Path) -> None:
    base = {**BASE, "data": "digits", "samples": 0, "test_samples": 0}
    frame = p2pfl.sweep(base, {"topology": ["ring", "complete"]}, out=tmp_path, workers=1, folds=3)
    assert frame["fold"].tolist() == ["1/3", "2/3", "3/3"] * 2
    assert frame["accuracy_mean"].nunique() == 6
    groups = study(find_runs([tmp_path])).groups
    assert sorted((group.label, len(group.runs)) for group in groups) == [("complete", 3), ("ring", 3)]


@pytest.mark.slow
def test_folds_are_rejected_for_data_without_test_set(tmp_path: Path) -> None:
    frame = p2pfl.sweep({"data": "quadratic:dim=2", "peers": 3, "rounds": 2}, out=tmp_path, workers=1, folds=2)
    assert "quadratic" in frame["error"][0]
    assert "Remove the fold setting" in frame["error"][0]


@pytest.mark.slow
def test_folds_of_custom_data_include_test_samples() -> None:
    x, y = np.eye(6, dtype=np.float32).repeat(2, 0), np.arange(12) % 2
    run = p2pfl.simulate(train=(x[:9], y[:9]), test=(x[9:], y[9:]), fold="1/4", peers=2, rounds=1, model="logistic")
    assert (len(run.problem.data.train), len(run.problem.data.test)) == (9, 3)
    train_only = p2pfl.simulate(train=(x, y), fold="4/4", peers=2, rounds=1, model="logistic")
    assert len(train_only.problem.data.test) == 3


@pytest.mark.exhaustive
def test_topology_axis_accepts_names_graphs_matrices_and_schedules(tmp_path: Path) -> None:
    villages, weighted = nx.barbell_graph(2, 0), nx.cycle_graph(4)
    villages.name, weighted.name = "two villages", "weighted"
    nx.set_edge_attributes(weighted, 0.25, "weight")
    grid = {"topology": ["ring", villages, weighted, np.ones((4, 4)), schedule("base", 4)]}
    frame = p2pfl.sweep(BASE, grid, out=tmp_path, workers=1)
    assert frame["error"].isna().all()
    assert [Path(text).name for text in frame["topology"]] == [
        "ring",
        "two-villages.toml",
        "weighted.toml",
        "matrix.toml",
        "base:k=1",
    ]
    assert 2 * frame["bytes_sent"][3] == 3 * frame["bytes_sent"][2]  # 12 and 8 shares per round
    assert Path(frame["folder"][1]).name.startswith("two-villages-")
    steps: list[Step] = []
    p2pfl.sweep(BASE, grid, out=tmp_path, workers=1, progress=steps.append)
    assert steps[0].repeated == 5
    floors = {group.label: group.noise_floor for group in study(find_runs([tmp_path])).groups}
    assert set(floors) == {"ring", "two villages", "weighted", "matrix", "base:k=1"}
    # eigenvalues 1, 1/2, 1/2 and 0 show that the weights were preserved
    assert floors["weighted"] == pytest.approx(1 / 6)


@pytest.mark.slow
def test_results_report_suboptimality_for_quadratic_data(tmp_path: Path) -> None:
    exact = {"data": "quadratic:noise=0", "peers": 2, "steps": 1, "rounds": 3, "dtype": "float64", "workers": 1}
    frame = p2pfl.sweep(exact, {"lr": [0.5, 0.75]}, out=tmp_path, workers=1)
    # shrinks by (1 − lr)² per round
    assert frame["suboptimality"][0] / frame["suboptimality"][1] == pytest.approx(2**6)
    assert list(frame["gradient_norm"] ** 2 / 2) == pytest.approx(list(frame["suboptimality"]))
    assert own_columns(frame) == []
