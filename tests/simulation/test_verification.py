"""Tests that a run restarts on the reference path if, and only if, its fast path is wrong."""

import math
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.errors import FastPathMismatch, TrainingError
from p2pfl.runtime.processes import can_train_in_fork
from p2pfl.simulation.matrix.engine import MatrixEngine
from p2pfl.simulation.training.stacked import StackedTrainer
from p2pfl.simulation.training.vectorized import VectorizedTrainer
from p2pfl.simulation.training.verification import checked_peers
from tests.support.matrix_runs import classification_data, mlp, problem, regression_data, run
from tests.support.messages import line_mentions


def plant_fault(monkeypatch: pytest.MonkeyPatch, faulty_round: int, error: float) -> None:
    """Make the fast paths add `error` to every peer's loss and last weight in one round."""

    def with_fault(train: Any) -> Any:
        def faulty_train(trainer: Any, round: int, peers: Any, rows: Any, *more: Any) -> Any:
            losses = train(trainer, round, peers, rows, *more)
            if round != faulty_round:
                return losses
            for row in rows:
                row[-1] += error
            return [loss + error for loss in losses]

        return faulty_train

    for trainer in (StackedTrainer, VectorizedTrainer):
        monkeypatch.setattr(trainer, "train", with_fault(trainer.train))


def simulate(**settings: Any) -> Any:
    defaults: dict[str, Any] = {"peers": 3, "rounds": 3, "optimizer": "adam", "lr": 0.01, "workers": 1}
    return p2pfl.simulate(model=mlp, train=classification_data(), **defaults | settings)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["matrix", "event"])
@pytest.mark.parametrize(("round", "error"), [(2, 1e-3), (1, math.nan)])
def test_mismatch_restarts_run(
    engine: str, round: int, error: float, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    plant_fault(monkeypatch, round, error)
    result = simulate(engine=engine, out=tmp_path)
    expected = (
        simulate(engine="event", batched=False) if engine == "event" else simulate(engine=MatrixEngine("learners"))
    )
    assert torch.equal(result.vectors, expected.vectors)
    assert line_mentions("\n".join(result.summary["warnings"]), "restarted", f"round {round + 1}")
    assert len((tmp_path / "rounds.csv").read_text(encoding="utf-8").splitlines()) == 1 + 3


@pytest.mark.slow
def test_restart_keeps_the_stored_files_of_a_resumed_run(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    simulate(out=tmp_path)
    stored = (tmp_path / "metrics.csv").read_bytes()
    plant_fault(monkeypatch, 3, 1e-3)
    simulate(out=tmp_path, resume=True, rounds=4)
    with ZipFile(tmp_path / "before-restart.zip") as archive:
        assert archive.read("metrics.csv").startswith(stored)
        assert any(name.startswith("checkpoints/") for name in archive.namelist())


@pytest.mark.slow
def test_restarted_run_resumes_on_reference_path(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    plant_fault(monkeypatch, 2, 1e-3)
    simulate(out=tmp_path)
    assert simulate(out=tmp_path, resume=True, rounds=4).summary["facts"]["path"] == "learners"


@pytest.mark.slow
@pytest.mark.parametrize("forks_have_autograd", [True, False])
def test_mismatch_is_found_with_workers(forks_have_autograd: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not can_train_in_fork():
        pytest.skip("only forked workers inherit the planted fault")
    monkeypatch.setattr("p2pfl.simulation.matrix.local_backend.can_train_in_fork", lambda: forks_have_autograd)
    plant_fault(monkeypatch, 1, 1e-6)
    with pytest.raises(FastPathMismatch, match="round 2"):
        run(problem(rounds=2, workers=2))


@pytest.mark.slow
def test_real_divergence_is_no_mismatch() -> None:
    with pytest.raises(TrainingError):
        run(problem(lambda: mlp(5, 2), regression_data(), lr=1e6, epochs=9))


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_rounding_that_adam_magnifies_is_no_mismatch(dtype: str) -> None:
    def model() -> nn.Module:  # the gradient of the first bias is only rounding noise
        return nn.Sequential(nn.Flatten(), nn.Linear(12, 5), nn.BatchNorm1d(5), nn.ReLU(), nn.Linear(5, 3))

    case = problem(model, optimizer="adam", lr=0.01, buffers="mix", dtype=dtype, rounds=2)
    assert run(case)[0].facts["path"] == "vectorized"


def test_checks_cover_run_and_become_rarer() -> None:
    case = problem(rounds=513)
    first, early, late, last = (round for round in range(513) if checked_peers(case, round))
    assert (first, last) == (0, 512)
    assert 8 <= early < 64 <= late
