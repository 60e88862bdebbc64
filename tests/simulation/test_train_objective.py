"""The global training objective and the evaluation in blocks, against plain PyTorch on the saved models."""

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn
from torch.nn import functional

import p2pfl
from p2pfl.simulation.results import train_objective

GENERATOR = torch.Generator().manual_seed(0)
Y = torch.arange(150) % 3
X = torch.randn(3, 4, generator=GENERATOR)[Y] + torch.randn(150, 4, generator=GENERATOR)
TRAIN, TEST = (X[:120], Y[:120]), (X[120:], Y[120:])
SETTINGS = {"train": TRAIN, "peers": 4, "alpha": 0.5, "rounds": 3, "steps": 2, "batch_size": 8, "workers": 1}


def dense():
    return nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 3, bias=False))


def normalized():
    return nn.Sequential(nn.Linear(4, 5), nn.LayerNorm(5), nn.Linear(5, 3))


class ScaledBySteps(nn.Linear):
    def __init__(self):
        super().__init__(4, 3)
        self.register_buffer("steps", torch.tensor(0))

    def forward(self, inputs):
        self.steps += int(self.training)
        return super().forward(inputs) * (self.steps / 6)


@torch.no_grad()
def objective(model, parts, by_examples=False, decay=0.0):
    parts = [np.concatenate(parts)] if by_examples else parts
    loss = np.mean([float(functional.cross_entropy(model.eval()(X[part]), Y[part])) for part in parts])
    return loss + decay / 2 * sum(float(each.square().sum()) for each in model.parameters())


def objectives(run, **options):
    return [objective(run.model(peer), run.problem.parts, **options) for peer in range(run.problem.peers)]


@pytest.mark.parametrize(
    ("settings", "options"),
    [
        ({"model": dense}, {}),
        (
            {"model": dense, "weighting": "examples", "optimizer": "sgd:weight_decay=0.1"},
            {"by_examples": True, "decay": 0.1},
        ),
        pytest.param(
            {"model": normalized, "optimizer": "sgd:weight_decay=0.1"}, {"decay": 0.1}, marks=pytest.mark.slow
        ),
        pytest.param({"model": normalized, "engine": "event", "test": TEST}, {}, marks=pytest.mark.slow),
    ],
)
def test_objective_is_the_loss_of_the_saved_models_on_all_training_data(tmp_path, settings, options):
    run = p2pfl.simulate(**SETTINGS, **settings, out=tmp_path)
    expected = objectives(run, **options)
    of_average = objective(run.model(), run.problem.parts, **options)

    by_peer, last = pd.read_csv(tmp_path / "metrics.csv").tail(4), pd.read_csv(tmp_path / "rounds.csv").iloc[-1]
    assert len(set(map(len, run.problem.parts))) > 1
    assert list(by_peer["train_objective"]) == pytest.approx(expected, rel=1e-5)
    assert (last["train_objective"], last["mean_model_objective"]) == pytest.approx((np.mean(expected), of_average))
    score = run.outcome.scores["train_objective"]
    assert (score.mean, score.worst) == pytest.approx((np.mean(expected), max(expected)))
    assert run.outcome.other_model("average").scores["train_objective"].mean == pytest.approx(of_average)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {"model": dense, "common_model": True},
        {"model": dense, "tune": 2, "test": TEST},
        {"model": ScaledBySteps},
        {"model": ScaledBySteps, "engine": "event"},
    ],
)
def test_outcome_has_the_objective_of_the_final_models(settings):
    run = p2pfl.simulate(**SETTINGS, **settings)
    assert run.outcome.mean("train_objective") == pytest.approx(np.mean(objectives(run)))


@pytest.mark.slow
@pytest.mark.parametrize("model", [dense, normalized])
def test_workers_measure_the_same_bits(monkeypatch, model):
    monkeypatch.setattr("p2pfl.simulation.training.dense_evaluator._MAX_BLOCK_ACTIVATIONS", 3 * 5 * 120)
    runs = [p2pfl.simulate(**SETTINGS | {"peers": 7, "workers": count}, model=model, test=TEST) for count in (1, 2)]
    assert runs[1].summary["facts"]["workers"] == 2
    columns = ["train_objective", "test_loss"]
    assert runs[0].metrics[columns].notna().all(axis=None)
    pd.testing.assert_frame_equal(runs[0].metrics[columns], runs[1].metrics[columns], check_exact=True)


@pytest.mark.slow
def test_attackers_do_not_count():
    run = p2pfl.simulate(**SETTINGS, model=dense, attack="gaussian", attackers=1)
    values = run.metrics["train_objective"].tail(4).to_numpy()
    is_honest = ~np.isnan(values)
    assert is_honest.sum() == 3
    assert run.outcome.mean("train_objective") == pytest.approx(np.array(objectives(run))[is_honest].mean(), rel=1e-5)


def test_objective_is_measured_in_the_last_round_and_at_most_ten_others():
    rounds = p2pfl.simulate(**SETTINGS | {"rounds": 35, "steps": 1}, model=dense).rounds
    assert list(rounds.dropna(subset="train_objective")["round"] + 1) == [4, 8, 12, 16, 20, 24, 28, 32, 35]


def test_quadratic_has_the_objective_and_the_test_loss_of_every_round_in_closed_form():
    run = p2pfl.simulate(data="quadratic:dim=3,samples=4", peers=4, rounds=15, steps=1, workers=1)
    points = run.problem.data.train.targets.double()
    expected = [float((vector - points).square().sum(1).mean() / 2) for vector in run.vectors]
    assert run.rounds["train_objective"].notna().all()
    assert list(run.metrics["train_objective"].tail(4)) == pytest.approx(expected, rel=1e-12)
    assert list(run.metrics["test_loss"].tail(4)) == pytest.approx(expected, rel=1e-12)


@pytest.mark.slow
def test_expensive_objective_is_skipped_only_if_there_is_a_test_set(monkeypatch):
    monkeypatch.setattr(train_objective, "_MULTIPLICATIONS_PER_S", 1.0)
    settings = {**SETTINGS, "model": dense, "rounds": 2, "steps": 1}
    tested = p2pfl.simulate(**settings, test=TEST)
    assert "train_objective" not in tested.outcome.scores
    assert "skipped" in tested.record.diagnostics_note
    assert list(p2pfl.simulate(**settings).rounds["train_objective"].notna()) == [False, True]


@pytest.mark.slow
def test_objective_reads_at_most_a_twentieth_as_many_samples_as_the_run(monkeypatch):
    monkeypatch.setattr(train_objective, "_NEGLIGIBLE_S", 0.0)
    run = p2pfl.simulate(train=TRAIN, test=TEST, model=dense, peers=2, rounds=40, batch_size=20, workers=1)
    run_samples = 40 * (3 * 120 + 3 * 30)  # a step counts as three passes; two peers and their average are tested
    assert run.rounds["train_objective"].count() == run_samples // 20 // (3 * 120) == 2


@pytest.mark.slow
def test_only_the_sampled_clients_count_toward_the_allowance_of_the_objective(monkeypatch):
    monkeypatch.setattr(train_objective, "_NEGLIGIBLE_S", 0.0)
    settings = {"algorithm": "fedavg", "peers": 12, "participation": 0.25, "rounds": 40, "workers": 1}
    run = p2pfl.simulate(settings, train=TRAIN, test=TEST, model=dense)
    run_samples = 40 * (3 * 30 + 30)  # three clients train, and only the global model is tested
    assert run.rounds["train_objective"].count() == run_samples // 20 // 120 == 2


@pytest.mark.slow
def test_diagnostics_can_be_turned_off_and_a_custom_metric_keeps_its_name():
    assert "train_objective" not in p2pfl.simulate(**SETTINGS, model=dense, diagnostics=False).metrics
    run = p2pfl.simulate(**SETTINGS, model=dense, metrics={"train_objective": lambda model: 7.0})
    assert set(run.metrics["train_objective"]) == {7.0}
    assert run.outcome.mean("train_objective") == 7.0


@pytest.mark.slow
def test_model_that_cannot_be_evaluated_still_finishes_its_run():
    class OnlyTrains(nn.Linear):
        def forward(self, inputs):
            if not self.training and len(inputs) > 8:
                raise RuntimeError("no evaluation")
            return super().forward(inputs)

    run = p2pfl.simulate(**SETTINGS | {"batch_size": 16}, model=lambda: OnlyTrains(4, 3))
    assert run.outcome.end == "completed"
    assert "train_objective" not in run.outcome.scores
    assert any("no evaluation" in warning for warning in run.summary["warnings"])


@pytest.mark.parametrize("is_regression", [False, True])
def test_dense_models_are_tested_in_blocks_as_one_by_one(monkeypatch, is_regression):
    monkeypatch.setattr("p2pfl.simulation.training.dense_evaluator._CHUNK_SAMPLES", 16)
    monkeypatch.setattr("p2pfl.simulation.training.dense_evaluator._MAX_BLOCK_ACTIVATIONS", 3 * 5 * 16)
    targets = X[:, :3] if is_regression else Y
    data = {"train": (X[:120], targets[:120]), "test": (X[120:], targets[120:]), "alpha": None}
    run = p2pfl.simulate(**{name: value for name, value in (SETTINGS | data).items() if value is not None}, model=dense)
    with torch.no_grad():
        outputs = [run.model(peer)(X[120:]) for peer in range(4)]
    loss = functional.mse_loss if is_regression else functional.cross_entropy
    last = run.metrics.tail(4)
    assert list(last["test_loss"]) == pytest.approx([float(loss(each, targets[120:])) for each in outputs])
    accuracies = [np.nan if is_regression else float((each.argmax(1) == Y[120:]).double().mean()) for each in outputs]
    assert list(last["test_accuracy"]) == pytest.approx(accuracies, nan_ok=True)
