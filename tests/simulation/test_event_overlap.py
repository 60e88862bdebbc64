"""Tests for overlapping communication with training on the event engine: update rule and agreement with live peers."""

from typing import Any

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.errors import TrainingDiverged
from p2pfl.graphs.mixing import mixing_csr
from p2pfl.protocol.messages import ModelOffer
from p2pfl.simulation.event.churn_driver import ChurnDriver
from tests.support.event_runs import dropout_module, problem, run, run_live
from tests.support.quadratic_runs import run as run_matrix


def train_locally(case: Any, models: torch.Tensor, round: int) -> torch.Tensor:
    """Return each peer's model after one round of local training with a separate learner."""
    from p2pfl.learning.training.torch_learner import TorchLearner

    rows = []
    for peer, model in enumerate(models):
        learner = TorchLearner(
            case.build().double(), case.examples(peer), case.test, seat=str(peer), **case.recipe.learner_kwargs
        )
        learner.load(model)
        learner.train(round, None, lambda: False)
        row = torch.empty_like(model)
        learner.parameters(row)
        rows.append(row)
    return torch.stack(rows)


@pytest.mark.exhaustive
def test_overlap_adds_local_update_to_average_of_starting_models() -> None:
    case = problem(dropout_module, topology="ring", rounds=5, overlap=True, dtype="float64")
    weights = torch.from_numpy(mixing_csr(case.schedule.at(0)).toarray())
    models = torch.cat([p.detach().flatten() for p in case.build().double().parameters()]).repeat(case.peers, 1)
    for round in range(5):
        models = weights @ models + train_locally(case, models, round) - models
    models = weights @ models  # the final exchange of the run
    final, recorder = run(case)
    assert torch.allclose(final.vectors, models, rtol=0, atol=1e-12)
    assert [report.round for report in recorder.reports] == list(range(5))


@pytest.mark.exhaustive
@pytest.mark.parametrize("engine", ["event", "matrix"])
def test_overlap_is_stable_up_to_lr_of_one_plus_lowest_eigenvalue(engine: str) -> None:
    """The lowest eigenvalue of a ring of 8 is −1/3, and these losses have curvature 1."""
    settings = {"data": "quadratic:dim=2", "peers": 8, "topology": "ring", "steps": 1, "rounds": 150, "overlap": True}
    settings |= {"dtype": "float64", "evaluate_every": 150, "engine": engine, "progress": False}
    assert p2pfl.simulate(lr=0.6, **settings).vectors.norm() < 100
    with pytest.raises(TrainingDiverged):
        p2pfl.simulate(lr=0.75, **settings)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "settings",
    [
        {"topology": "ring"},
        {"topology": "one-peer-exponential"},
        {"algorithm": "quasi-global-momentum"},
        {"compressor": "quantize:bits=8"},
        {"compressor": "top-k:fraction=.3"},
        {"topology": "complete", "robust": "trimmed-mean"},
        {"topology": "complete", "secure": True},
        {"share": "0.*"},
        {"prox": 0.5},
    ],
    ids=lambda settings: " ".join(map(str, settings.values())),
)
def test_models_match_live_peers_exactly(settings: dict[str, Any]) -> None:
    case = problem(dropout_module, rounds=5, overlap=True, **settings)
    final, recorder = run(case)
    assert not final.failures
    assert len(recorder.reports) == 5
    assert torch.equal(final.vectors, run_live(case))
    assert not torch.equal(final.vectors, run(problem(dropout_module, rounds=5, **settings))[0].vectors)


@pytest.mark.system
def test_secure_snapshot_is_average_without_any_local_update(monkeypatch: pytest.MonkeyPatch) -> None:
    snapshots: list[tuple[int, torch.Tensor]] = []
    on_snapshot = ChurnDriver._on_snapshot

    def record_snapshot(self: Any, peer: Any, offer: ModelOffer, result: Any) -> None:
        snapshots.append((offer.round, result))
        on_snapshot(self, peer, offer, result)

    monkeypatch.setattr(ChurnDriver, "_on_snapshot", record_snapshot)
    _, recorder = run(
        problem(topology="complete", rounds=12, overlap=True, secure=True, step_s="0.01", churn="join@0.1=5")
    )
    assert snapshots
    for round, vector in snapshots:
        member_models = recorder.vectors[round - 1][:5]
        assert torch.allclose(vector, member_models.mean(0), atol=1e-4)
        assert (vector - recorder.vectors[round][:5]).norm(dim=1).min() > 0.01


def batch_norm_model() -> nn.Module:
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(7)
        return nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.ReLU(), nn.Linear(6, 2))


@pytest.mark.exhaustive
def test_running_statistics_stay_local_until_final_exchange() -> None:
    """Summing updates of running statistics would make them negative or unbounded at 40 steps per round."""
    settings = {"topology": "ring", "rounds": 12, "steps": 40, "lr": 0.01, "buffers": "mix"}
    case = problem(batch_norm_model, overlap=True, **settings)
    final, _ = run(case)
    assert torch.equal(final.vectors, run_live(case))
    assert torch.allclose(final.vectors, run_matrix(case)[0].vectors, atol=1e-4)
    without_overlap, _ = run(problem(batch_norm_model, **settings))
    variances, expected = final.vectors[:, -6:], without_overlap.vectors[:, -6:]
    assert (variances / expected).log().abs().max() < 0.3
