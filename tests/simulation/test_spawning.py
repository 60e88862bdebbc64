"""Tests simulations and sweeps whose workers cannot be forked. A run in one process gives the expected bits."""

import itertools
import multiprocessing
import os
from pathlib import Path

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.simulation.matrix.worker_plan import WorkerPlan, plan_workers
from p2pfl.simulation.workers import spawning
from tests.support import programs
from tests.support.matrix_runs import PATHS, mlp, problem, run
from tests.support.messages import mentions
from tests.support.spawned_workers import disable_fork, use_snapshots_in_forks

WEIGHTS = (1 for _ in itertools.count())  # generators cannot be pickled


def unsendable_loss(outputs, targets):
    return next(WEIGHTS) * nn.functional.cross_entropy(outputs, targets)


def evaluation_loss_of_process(outputs, targets):
    return nn.functional.cross_entropy(outputs, targets) if outputs.requires_grad else loss_of_process(outputs, targets)


def loss_of_process(outputs, targets):
    factor = 2 if multiprocessing.current_process().daemon else 1
    return factor * nn.functional.cross_entropy(outputs, targets)


def loss_that_ends_workers(outputs, targets):
    if multiprocessing.current_process().daemon:
        os._exit(3)
    return nn.functional.cross_entropy(outputs, targets)


class UnloadableLoss:
    def __call__(self, outputs, targets):
        return nn.functional.cross_entropy(outputs, targets)

    def __reduce__(self):
        return int, ("no number",)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("settings", [{"optimizer": "adam"}, {"participation": 0.5}, {"overlap": True}], ids=str)
@pytest.mark.usefixtures("one_peer_per_block")
def test_spawned_workers_give_the_bits_of_one_process(path, settings, monkeypatch):
    use_snapshots_in_forks(monkeypatch)
    (one, _), (two, recorder) = (run(problem(rounds=3, workers=count, **settings), path) for count in (1, 2))
    assert (two.facts["workers"], recorder.warnings) == (2, [])
    assert torch.equal(one.vectors, two.vectors)


@pytest.mark.sampled(1)
@pytest.mark.system
@pytest.mark.parametrize(
    ("loss", "cause"),
    [
        (unsendable_loss, "WEIGHTS"),
        (UnloadableLoss(), "no number"),
        (loss_of_process, "another result"),
        (evaluation_loss_of_process, "another result"),
        (loss_that_ends_workers, "status 3"),
    ],
)
def test_run_stays_in_one_process_and_warns_once_if_workers_cannot_reproduce_it(loss, cause, monkeypatch):
    use_snapshots_in_forks(monkeypatch)
    (one, _), (two, recorder) = (run(problem(rounds=3, workers=count, loss=loss), "learners") for count in (1, 2))
    (warning,) = recorder.warnings
    assert mentions(warning, cause, "workers=1")
    assert two.facts["workers"] == 1
    assert torch.equal(one.vectors, two.vectors)


@pytest.mark.parametrize(("rounds", "expected"), [(10, WorkerPlan()), (10_000, WorkerPlan(2, is_spawned=True))])
def test_only_long_runs_start_new_interpreters(rounds, expected, monkeypatch):
    disable_fork(monkeypatch)
    monkeypatch.setattr("p2pfl.simulation.matrix.worker_plan.available_cores", lambda: 2)
    case = problem(workers=0, steps=100)
    assert plan_workers(case, "learners", case.recipe.model_layout(mlp()), torch.device("cpu"), rounds) == expected


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("second_loss", "workers", "warnings"), [(unsendable_loss, 2, 1), (loss_of_process, 2, 1), (unsendable_loss, 0, 0)]
)
def test_sweep_warns_once_if_it_needs_workers_that_cannot_run_it(second_loss, workers, warnings, tmp_path, monkeypatch):
    use_snapshots_in_forks(monkeypatch)
    notes = []
    grid = {"loss": [nn.functional.cross_entropy, second_loss]}
    frame = p2pfl.sweep(grid=grid, out=tmp_path, workers=workers, say=notes.append, data="digits", peers=3, rounds=1)
    assert len([note for note in notes if "one core" in note]) == warnings
    assert frame["accuracy_mean"].notna().tolist() == [True, True]


@pytest.mark.system
def test_script_sees_the_warning_once_without_asking_for_messages(monkeypatch, caplog, tmp_path):
    disable_fork(monkeypatch)
    settings = {"data": "digits", "peers": 3, "rounds": 1, "references": ["alone"], "out": tmp_path}
    p2pfl.simulate(loss=unsendable_loss, workers=2, **settings)
    assert caplog.text.count("workers=1") == 1


def test_trial_trains_and_evaluates():
    outcomes = [spawning._run_trial(lambda lr=lr: problem(lr=lr)) for lr in (0.1, 0.1, 0.2)]
    assert outcomes[0] == outcomes[1] != outcomes[2]


SCRIPT = """
import pytest, torch, p2pfl, config
from torch import nn
from tests.support.spawned_workers import disable_fork

disable_fork(pytest.MonkeyPatch())
print("started")
config.SCALE = 0.5
torch.backends.mkldnn.enabled = False

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        features = nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.Dropout()
        self.layers = nn.Sequential(*features, nn.Flatten(), nn.Linear(144, 3))

    def forward(self, inputs):
        return config.SCALE * self.layers(inputs)

data = torch.randn(400, 1, 8, 8), torch.arange(400) % 3
settings = dict(model=Net(), train=data, test=data, rounds=2, buffers="mix")
settings["optimizer"] = lambda parameters: torch.optim.Adam(parameters, lr=0.01)
"""
SIMULATION = """
one, two = (p2pfl.simulate(peers=4, workers=count, progress=False, **settings) for count in (1, 2))
assert two.summary["facts"]["workers"] == 2, two.summary["warnings"]
assert torch.equal(one.vectors, two.vectors)
"""
SWEEP = """
def clients():
    return [list(range(k, 400, 4)) for k in range(4)]

settings |= dict(grid={"seed": [0, 1, 2]}, peers=4, clients=clients, say=print)
one, two = (p2pfl.sweep(out=f"sweep{count}", workers=count, **settings) for count in (1, 2))
assert one["consensus_distance"].nunique() == 3, one["error"].tolist()
assert one["consensus_distance"].tolist() == two["consensus_distance"].tolist(), two["error"].tolist()
steps = []
p2pfl.sweep(out="sweep2", workers=2, progress=steps.append, **settings)
assert steps[0].repeated == 3
"""


@pytest.mark.computes
@pytest.mark.parametrize(
    "ending",
    [
        pytest.param(SIMULATION, marks=pytest.mark.system, id="simulate"),
        pytest.param(SWEEP, marks=pytest.mark.exhaustive, id="sweep"),
    ],
)
def test_script_without_main_guard_runs_once_and_gets_the_same_bits(ending, tmp_path: Path):
    (tmp_path / "config.py").write_text("SCALE = 1.0\n")
    (tmp_path / "study.py").write_text(SCRIPT + ending)
    done = programs.python("study.py", within_s=60, cwd=tmp_path)
    lines = [line for line in done.stdout.splitlines() if "optimizer is custom" not in line]
    assert (done.returncode, lines) == (0, ["started"]), done.stderr
