"""Tests that peers with the same model score, hold and store it once, such as the clients of FedAvg's server."""

import gc

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

import p2pfl
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.simulation.state import checkpoints
from p2pfl.simulation.training import trainers

GENERATOR = torch.Generator().manual_seed(0)
INPUTS, LABELS = torch.randn(400, 6, generator=GENERATOR), torch.arange(400) % 3
DATA = {"train": (INPUTS, LABELS), "test": (INPUTS[:7] + 100, LABELS[:7]), "batch_size": 4, "workers": 1}
SERVER = {**DATA, "algorithm": "fedavg", "peers": 40, "participation": 0.05, "rounds": 2}


class Normalized(nn.Sequential):
    """A model with statistics and dropout, whose peers each need a learner."""

    def __init__(self):
        super().__init__(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 3))


class Counting(nn.Linear):
    """A model whose outputs depend on the number of steps that its peer has taken."""

    def __init__(self):
        super().__init__(6, 3)
        self.register_buffer("steps", torch.tensor(0))

    def forward(self, inputs):
        self.steps += int(self.training)
        return super().forward(inputs) / (1 + self.steps)


class LargestTensor(TorchDispatchMode):
    nbytes = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **(kwargs or {}))
        if isinstance(result, torch.Tensor):
            self.nbytes = max(self.nbytes, result.untyped_storage().nbytes())
        return result


def count_scored(settings):
    """Return the numbers of training and test samples that a run scores."""
    scored = []

    def record(module, inputs):
        if isinstance(module, nn.Linear) and module.in_features == 6 and not module.training:
            scored.extend((inputs[0][:, 0] > 50).tolist())

    with nn.modules.module.register_module_forward_pre_hook(record):
        p2pfl.simulate(settings, model=Normalized)
    return scored.count(False), scored.count(True)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        SERVER,
        {**SERVER, "engine": "event"},
        {**SERVER, "validation": 0.2},
        {**DATA, "topology": "complete", "rounds": 2},
    ],
    ids=["matrix", "event", "validation", "complete graph"],
)
def test_scored_samples_do_not_grow_with_peers_that_have_the_same_model(settings):
    few, many = (count_scored({**settings, "peers": peers}) for peers in (8, 32))
    assert many[1] == few[1] > 0
    assert 0 < many[0] <= 1.2 * few[0]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"engine": "event"},
        {"optimizer": "adam", "reset_optimizer": True},
        {"stop_after": 1, "rollback": True, "common_model": True, "keep": "1"},
    ],
    ids=str,
)
@pytest.mark.slow
def test_server_holds_and_stores_no_model_per_client(settings, tmp_path):
    with LargestTensor() as largest:
        run = p2pfl.simulate(SERVER, model="mlp:hidden=4000", peers=100, participation=0.02, out=tmp_path, **settings)
    model_bytes = run.mean_vector.nbytes
    assert largest.nbytes < 50 * model_bytes
    assert checkpoints.checkpoint_path(tmp_path).stat().st_size < 2 * model_bytes
    run.vectors[0] = 0  # the user gets separate rows
    assert torch.equal(run.vectors[1:], run.mean_vector.expand(99, -1))


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("stores_all_rows", [False, True])
@pytest.mark.parametrize("engine", ["matrix", "event"])
@pytest.mark.parametrize("reset_optimizer", [False, True])
def test_resume_matches_uninterrupted_run(reset_optimizer, engine, stores_all_rows, tmp_path, monkeypatch):
    settings = {**SERVER, "peers": 10, "participation": 0.3, "model": Normalized, "engine": engine}
    settings |= {"optimizer": "sgd:momentum=0.9", "reset_optimizer": reset_optimizer, "steps": 2}
    with monkeypatch.context() as patch:
        if stores_all_rows:  # as up to format 7
            patch.setattr(checkpoints, "stored_rows", lambda vectors: vectors)
        p2pfl.simulate(settings, out=tmp_path)
    resumed = p2pfl.simulate(settings, out=tmp_path, resume=True, rounds=5)
    assert torch.equal(resumed.vectors, p2pfl.simulate(settings, rounds=5).vectors)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["matrix", "event"])
def test_discarded_learners_train_like_kept_ones(engine, monkeypatch):
    def count_learners(progress):
        if progress.round == progress.rounds:
            gc.collect()
            alive.append(sum(type(each) is TorchLearner for each in gc.get_objects()))

    alive = []
    settings = {**SERVER, "peers": 12, "participation": 0.25, "rounds": 8, "model": Normalized, "engine": engine}
    settings |= {"optimizer": "adam", "steps": 2, "progress": count_learners}
    discarded = p2pfl.simulate(**settings)
    monkeypatch.setattr(trainers, "_MIN_KEPT_PARTICIPATION", 0)
    kept = p2pfl.simulate(**settings)
    assert alive[1] - alive[0] >= 8
    assert torch.equal(discarded.vectors, kept.vectors)
    assert all(torch.equal(rows, discarded.memory[name]) for name, rows in kept.memory.items())


@pytest.mark.slow
def test_clients_with_other_integer_buffers_get_their_own_scores():
    run = p2pfl.simulate(SERVER, model=Counting, peers=4, participation=0.25, rounds=1)
    inputs, labels = DATA["test"]
    expected = [nn.functional.cross_entropy(run.model(peer)(inputs), labels).item() for peer in range(4)]
    assert len(set(expected)) == 2
    assert run.metrics["test_loss"].tolist() == pytest.approx(expected, rel=1e-5)


@pytest.mark.exhaustive
@pytest.mark.parametrize("model", ["mlp:hidden=8", Normalized])
@pytest.mark.parametrize("participation", [0.25, 0.5])
def test_results_do_not_depend_on_the_workers(model, participation):
    settings = {**SERVER, "peers": 12, "participation": participation, "rounds": 5, "model": model, "optimizer": "adam"}
    alone, shared = (p2pfl.simulate(settings, workers=workers) for workers in (1, 2))
    assert shared.summary["facts"]["workers"] == 2
    assert torch.equal(alone.vectors, shared.vectors)
