"""Tests for overlapping communication with training on the matrix engine: update rules, event engine and resuming."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.graphs.mixing import mixing_matrix
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.simulation.event.engine import EventEngine
from p2pfl.simulation.matrix import worker_tasks
from p2pfl.simulation.setup.engine_interface import InitialState
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.state.resuming import algorithm_state
from tests.support.golden_algorithms import Array
from tests.support.matrix_runs import MatrixRecorder
from tests.support.matrix_runs import problem as classifying
from tests.support.messages import mentions
from tests.support.quadratic_runs import DIM, LR, local_optima, model_history, run
from tests.support.quadratic_runs import problem as quadratic


def mixing_at(case: Problem, round: int) -> Array:
    return mixing_matrix(case.schedule.at(round))


# Update rules


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("algorithm", "topology"), [("gossip", "ring"), ("gossip", "one-peer-exponential"), ("moshpit", "moshpit:dims=2")]
)
def test_overlap_adds_local_update_to_average_of_starting_models(algorithm: str, topology: str) -> None:
    case = quadratic(algorithm, topology, rounds=20, steps=3, overlap=True)
    final, recorder = run(case)
    history, b = model_history(final, recorder), local_optima(case)
    x = history[0]
    for round in range(20):
        assert np.abs(history[round] - x).max() < 1e-12
        trained = x
        for _ in range(3):
            trained = trained - LR * (trained - b)
        x = mixing_at(case, round) @ x + trained - x
    assert np.abs(history[-1] - mixing_at(case, 20) @ x).max() < 1e-12


@pytest.mark.exhaustive
def test_quasi_global_momentum_tracks_change_over_full_rounds() -> None:
    case = quadratic("quasi-global-momentum:beta=.8,mu=.7", rounds=20, steps=2, overlap=True)
    final, recorder = run(case)
    history, b, w = model_history(final, recorder), local_optima(case), mixing_at(case, 0)
    x, momentum = history[0], np.zeros_like(history[0])
    for _ in range(20):
        trained = x
        for _ in range(2):
            trained = trained - LR * (trained - b) - 0.8 * momentum
        before, x = x, w @ x + trained - x
        momentum = 0.7 * momentum + 0.3 * (before - x) / 2
    assert np.abs(history[-1] - w @ x).max() < 1e-12


def test_proximal_term_pulls_toward_start_of_round() -> None:
    case = quadratic("gossip", rounds=1, steps=2, overlap=True, prox=2.0)
    final, recorder = run(case)
    first, b, w = recorder.vectors[0].numpy(), local_optima(case), mixing_at(case, 0)
    x = first
    for _ in range(2):
        x = (x - LR * (x - b) + LR * 2.0 * first) / (1 + LR * 2.0)
    assert np.abs(final.vectors.numpy() - w @ (w @ first + x - first)).max() < 1e-14


@pytest.mark.slow
def test_peer_with_nan_update_takes_average_and_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    make_trainer = worker_tasks.make_trainer

    def make_faulty_trainer(*arguments: Any) -> Any:
        trainer = make_trainer(*arguments)
        train = trainer.train

        def faulty_train(round: int, peers: Sequence[int], models: Sequence[torch.Tensor], *others: Any) -> Any:
            losses = train(round, peers, models, *others)
            for peer, model in zip(peers, models, strict=True):
                if (round, peer) == (1, 3):
                    model[2] = float("nan")
            return losses

        trainer.train = faulty_train
        return trainer

    monkeypatch.setattr(worker_tasks, "make_trainer", make_faulty_trainer)
    case = quadratic("gossip", rounds=3, overlap=True)
    final, recorder = run(case)
    x, b, w = recorder.vectors[0].numpy(), local_optima(case), mixing_at(case, 0)
    for round in range(3):
        update = -LR * (x - b)
        if round == 1:
            update[3] = 0
        x = w @ x + update
    assert np.abs(final.vectors.numpy() - w @ x).max() < 1e-14
    assert not final.failures  # the invalid model was never sent
    [text] = recorder.warnings
    assert mentions(text, "model of 3", "diverged", "round 2")


# Agreement with the event engine

RING = Topology("ring", 6, tuple((peer, (peer + 1) % 6) for peer in range(6)))
COMPLETE = Topology("complete", 6, tuple((one, other) for other in range(6) for one in range(other)))
METHODS: tuple[dict[str, Any], ...] = (
    {"algorithm": "quasi-global-momentum", "prox": 0.3},
    {"weighting": "examples"},
    {"share": "1.*"},
    {"share": "1.weight,3.*", "algorithm": "quasi-global-momentum"},
    {"compressor": "quantize:bits=8"},
    {"compressor": "top-k:fraction=.4"},
    {"compressor": "change-ranked:fraction=.4", "algorithm": "quasi-global-momentum"},
    {"robust": "median"},
    {"robust": "ubar", "share": "1.*"},
    {"robust": "clip:radius=.1", "compressor": "random-k:fraction=.5"},
    {"attack": "sign-flip", "attackers": 1},
    {"attack": "alie", "attackers": 2, "robust": "trimmed-mean"},
)
for_each_method = pytest.mark.parametrize("method", METHODS, ids=lambda method: " ".join(map(str, method.values())))


def problem(method: dict[str, Any], **settings: Any) -> Problem:
    """Build a problem with unequal partitions. Robust rules and attacks need more neighbors than a ring provides."""
    topology = COMPLETE if "robust" in method or "attack" in method else RING
    return classifying(schedule=Schedule.from_topology(topology), overlap=True, lr=0.1, **settings, **method)


@pytest.mark.exhaustive
@for_each_method
def test_event_engine_agrees_and_its_checkpoint_resumes(method: dict[str, Any]) -> None:
    case = problem(method, rounds=8)
    (matrix_final, matrix_recorder), event_recorder = run(case), MatrixRecorder()
    event_final = EventEngine().run(case, event_recorder, InitialState(0))
    assert float((matrix_final.vectors - matrix_recorder.vectors[0]).abs().max()) > 0.1
    assert float((matrix_final.vectors - event_final.vectors).abs().max()) < 1e-10
    assert len(matrix_recorder.reports) == len(event_recorder.reports) == 8
    for a, b in zip(matrix_recorder.reports, event_recorder.reports, strict=True):
        for metric in ("bytes_sent", "bytes_received", "steps", "neighbors"):
            np.testing.assert_array_equal(getattr(a, metric), getattr(b, metric))
        assert sorted(a.arcs.tolist()) == sorted(b.arcs.tolist())
        for metric in ("train_loss", "consensus_distance", "norm"):
            np.testing.assert_allclose(getattr(a, metric), getattr(b, metric), rtol=1e-6, atol=1e-12)
    assert algorithm_state(event_recorder.memory[5]).keys() == matrix_recorder.memory[5].keys()
    resumed, _ = run(case, InitialState(5, event_recorder.vectors[5], event_recorder.memory[5]))
    assert float((resumed.vectors - matrix_final.vectors).abs().max()) < 1e-10


@pytest.mark.exhaustive
@pytest.mark.parametrize("buffers", ["mix", "local"])
def test_running_statistics_match_event_engine(buffers: str) -> None:
    def batch_norm_model() -> nn.Module:
        return nn.Sequential(nn.Flatten(), nn.Linear(12, 5), nn.BatchNorm1d(5), nn.ReLU(), nn.Linear(5, 3))

    case = classifying(batch_norm_model, sizes=(12, 8, 16, 8), overlap=True, rounds=5, buffers=buffers)
    (matrix_final, _), event_final = run(case), EventEngine().run(case, MatrixRecorder(), InitialState(0))
    assert float((matrix_final.vectors - event_final.vectors).abs().max()) < 1e-10


# Resuming and worker count


@pytest.mark.exhaustive
@for_each_method
def test_resume_matches_uninterrupted_run(method: dict[str, Any]) -> None:
    case = problem(method, rounds=6, dtype="float32")
    final, recorder = run(case)
    resumed, _ = run(case, InitialState(3, recorder.vectors[3], recorder.memory[3]))
    assert torch.equal(resumed.vectors, final.vectors)
    assert resumed.memory.keys() == final.memory.keys()
    stopped, _ = run(case, stop_after=2)
    assert torch.equal(stopped.vectors, recorder.vectors[3])  # a stopped run skips the final exchange
    assert stopped.memory.keys() == recorder.memory[3].keys()


@pytest.mark.exhaustive
@pytest.mark.parametrize("method", METHODS[::4], ids=lambda method: " ".join(map(str, method.values())))
@pytest.mark.usefixtures("one_peer_per_block")
def test_results_are_independent_of_worker_count(method: dict[str, Any]) -> None:
    one, two = (run(problem(method, rounds=4, workers=workers))[0] for workers in (1, 2))
    assert (one.facts["workers"], two.facts["workers"]) == (1, 2)
    assert torch.equal(one.vectors, two.vectors)


# Reports


@pytest.mark.slow
def test_final_exchange_is_included_in_last_report() -> None:
    case = quadratic("gossip", "one-peer-exponential", rounds=3, overlap=True)
    final, recorder = run(case)
    assert [report.round for report in recorder.reports] == [0, 1, 2]
    last = recorder.reports[-1]
    assert [report.steps.tolist() for report in recorder.reports] == [[1] * 7] * 3
    assert last.arcs.tolist() == [list(arc) for round in (2, 3) for arc in case.schedule.at(round).arcs]
    assert last.bytes_sent.tolist() == (2 * recorder.reports[0].bytes_sent).tolist()
    assert last.neighbors.tolist() == [1] * 7
    spread = final.vectors - final.vectors.mean(dim=0)
    assert last.consensus_distance == pytest.approx(float(spread.square().sum()) / 7)
    assert np.isfinite(last.train_loss).all()


@pytest.mark.slow
def test_final_exchange_adds_bytes_but_no_metrics_rows(tmp_path: Path) -> None:
    settings = {"peers": 4, "rounds": 3, "workers": 1, "data": f"quadratic:dim={DIM}"}
    plain, overlapping = (p2pfl.simulate(**settings, overlap=on, out=tmp_path / str(on)) for on in (False, True))
    assert overlapping.summary["engine"] == "matrix"
    assert len(overlapping.metrics) == len(plain.metrics) == 12
    assert overlapping.summary["bytes_sent"] == plain.summary["bytes_sent"] / 3 * 4
    assert overlapping.summary["bytes_sent"] == overlapping.edges["bytes"].sum()
