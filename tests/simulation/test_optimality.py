"""Tests for the suboptimality and gradient norm that simulations report for the averaged model."""

import csv
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import p2pfl
from tests.support.messages import mentions

QUADRATIC = {"data": "quadratic:dim=5,samples=4", "peers": 6, "topology": "complete", "steps": 1, "batch_size": 4}
DIGITS = {"data": "digits", "model": "logistic", "peers": 4, "topology": "ring", "steps": 2, "alpha": 0.3}


@pytest.mark.exhaustive
@pytest.mark.parametrize("engine", ["event", "matrix"])
def test_suboptimality_is_accurate_below_loss_rounding_error(engine, tmp_path):
    run = p2pfl.simulate(
        **QUADRATIC,
        rounds=120,
        lr=0.2,
        dtype="float64",
        algorithm="gradient-tracking",
        engine=engine,
        out=tmp_path / "run",
    )
    offset = run.vectors.mean(dim=0) - run.problem.data.train.targets.double().mean(dim=0)
    (gap, gradient_norm) = 0.5 * float(offset.square().sum()), float(offset.norm())
    assert 0 < gap < 1e-20
    reported = run.summary["mean_model"]
    assert (reported["suboptimality"], reported["gradient_norm"]) == pytest.approx((gap, gradient_norm))
    assert reported["loss"] - run.summary["optimum"] == pytest.approx(0, abs=1e-15)
    with (tmp_path / "run" / "rounds.csv").open() as file:
        last = list(csv.DictReader(file))[-1]
    assert float(last["suboptimality"]) == reported["suboptimality"]  # written at full precision
    assert float(last["mean_model_loss"]) == reported["loss"]


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["event", "matrix"])
@pytest.mark.parametrize("weighting", ["peers", "examples"])
def test_gradient_norm_is_computed_on_global_objective(engine, weighting):
    run = p2pfl.simulate(**DIGITS, rounds=3, engine=engine, weighting=weighting)
    model, train, parts = run.model(), run.problem.data.train, run.problem.parts
    assert len({len(part) for part in parts}) > 1
    weights = [1 / 4 if weighting == "peers" else len(part) / len(train) for part in parts]
    inputs = train.inputs
    losses = [
        weight * cross_entropy(model(inputs[p]), train.targets[p]) for weight, p in zip(weights, parts, strict=True)
    ]
    sum(losses).backward()
    expected = torch.cat([parameter.grad.flatten() for parameter in model.parameters()]).norm()
    assert run.rounds["gradient_norm"].notna().all()
    assert run.rounds["gradient_norm"].iloc[-1] == pytest.approx(float(expected), rel=1e-4)


@pytest.mark.exhaustive
@pytest.mark.parametrize("weighting", ["peers", "examples"])
def test_logistic_suboptimality_is_relative_to_minimum_loss(weighting):
    settings = DIGITS | {
        "steps": 1,
        "batch_size": 4096,
        "topology": "complete",
        "algorithm": "fedavg",
        "weighting": weighting,
    }
    run = p2pfl.simulate(**settings, optimizer="sgd:weight_decay=.3", lr=0.3, rounds=120, dtype="float64")
    gap, gradient_norm = run.rounds["suboptimality"], run.rounds["gradient_norm"]
    # With one full-batch step per round, FedAvg is gradient descent on the global loss.
    assert 0 < gap.iloc[-1] < 1e-9
    assert (gap <= gradient_norm**2 / (2 * 0.3) * (1 + 1e-9)).all()  # holds for any 0.3-strongly convex function
    assert gap.iloc[100] / gap.iloc[99] == pytest.approx((1 - 0.3 * 0.3) ** 2, rel=0.01)


class NonlinearModel(nn.Module):
    """A model with one trainable layer, followed by a nonlinearity."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(64, 10)

    def forward(self, inputs):
        return self.layer(inputs.flatten(1)).relu()


class LinearModel(NonlinearModel):
    """Logistic regression written as a custom module."""

    def forward(self, inputs):
        return self.layer(inputs.flatten(1))


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("settings", "known"),
    [
        ({}, True),
        ({"model": "mlp:hidden=8"}, False),
        ({"model": LinearModel}, True),
        ({"model": NonlinearModel}, False),
        ({"model": lambda: nn.Sequential(nn.Flatten(), nn.Dropout(0.5), nn.Linear(64, 10))}, False),
        ({"loss": "cross-entropy"}, True),
        ({"loss": "cross-entropy:smoothing=.1"}, False),
        ({"model": lambda: nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.Linear(8, 10))}, False),
    ],
)
def test_minimum_loss_is_known_only_for_linear_models(settings, known):
    run = p2pfl.simulate(**DIGITS | settings, rounds=2)
    assert run.rounds["suboptimality"].notna().tolist() == [known] * 2
    assert (run.summary["lowest_unknown"] is None) == known


@pytest.mark.slow
def test_summary_explains_why_minimum_loss_is_unknown():
    deep = p2pfl.simulate(**DIGITS | {"model": "mlp:hidden=8"}, rounds=1)
    assert mentions(deep.summary["lowest_unknown"], "not convex")
    large = p2pfl.simulate(**DIGITS | {"data": "mnist10k", "steps": 0, "batch_size": 500}, rounds=1)
    assert mentions(large.summary["lowest_unknown"], "runs of at least")


@pytest.mark.exhaustive
def test_weight_decay_shifts_quadratic_optimum():
    settings = QUADRATIC | {"optimizer": "sgd:weight_decay=1"}
    run = p2pfl.simulate(**settings, rounds=100, lr=0.2, dtype="float64")
    last = run.rounds.iloc[-1]
    assert (last["suboptimality"], last["gradient_norm"]) == pytest.approx((0, 0), abs=1e-15)
    # The optimum is halfway between 0 and the mean of all samples. The reported loss excludes the weight decay.
    squared_norm = float(run.problem.data.train.targets.double().mean(dim=0).square().sum())
    assert last["mean_model_loss"] == pytest.approx(run.summary["optimum"] + squared_norm / 8)


@pytest.mark.exhaustive
def test_expensive_gradient_is_measured_periodically_and_in_last_round():
    run = p2pfl.simulate(**(DIGITS | {"model": "mlp", "steps": 8}), rounds=40, samples=256)
    assert list(run.rounds.index[run.rounds["gradient_norm"].notna()] + 1) == [32, 40]


@pytest.mark.slow
def test_optimality_monitor_does_not_affect_models(monkeypatch):
    measured = p2pfl.simulate(**DIGITS, rounds=2)
    monkeypatch.setattr(
        "p2pfl.simulation.results.optimality.OptimalityMonitor.add_metrics", lambda self, report, is_stopping: report
    )
    assert torch.equal(measured.vectors, p2pfl.simulate(**DIGITS, rounds=2).vectors)


@pytest.mark.slow
def test_suboptimality_is_not_reported_under_attack():
    run = p2pfl.simulate(**QUADRATIC, rounds=2, attack="sign-flip", attackers=1)
    assert run.summary["mean_model"]["suboptimality"] is None


@pytest.mark.slow
def test_resume_keeps_csv_columns_of_earlier_version(tmp_path):
    folder = tmp_path / "run"
    p2pfl.simulate(**QUADRATIC, rounds=2, out=folder)
    rows = [",".join(line.split(",")[:16]) for line in (folder / "rounds.csv").read_text(encoding="utf-8").splitlines()]
    (folder / "rounds.csv").write_text("\n".join(rows) + "\n")
    p2pfl.simulate(rounds=3, out=folder, resume=True)
    with (folder / "rounds.csv").open() as file:
        rows = list(csv.reader(file))
    assert {len(row) for row in rows} == {16}
    assert len(rows) == 4


@pytest.mark.exhaustive
def test_gradient_norm_matches_pytorch_with_any_number_of_workers():
    def build():
        attention = nn.TransformerEncoderLayer(4, 2, 8, dropout=0, batch_first=True)
        return nn.Sequential(nn.Conv2d(1, 2, 3), nn.Flatten(2), attention, nn.Flatten(), nn.Linear(8, 3))

    generator = torch.Generator().manual_seed(0)
    inputs, labels = torch.randn(2400, 1, 4, 4, generator=generator), torch.arange(2400) % 3
    settings = {"train": (inputs, labels), "test": (inputs[:9], labels[:9]), "peers": 4, "rounds": 1, "steps": 2}
    runs = [p2pfl.simulate(model=build, workers=workers, **settings) for workers in (1, 2)]
    model = build()
    nn.utils.vector_to_parameters(runs[0].vectors.mean(dim=0), model.parameters())
    gradients = torch.autograd.grad(cross_entropy(model(inputs), labels), list(model.parameters()))
    serial, parallel = (run.summary["mean_model"]["gradient_norm"] for run in runs)
    assert serial == parallel == pytest.approx(float(torch.cat([g.flatten() for g in gradients]).norm()), rel=1e-5)


@pytest.mark.slow
def test_diagnostics_can_be_turned_off_without_changing_the_models():
    measured, skipped = (p2pfl.simulate(**QUADRATIC, rounds=2, diagnostics=is_on) for is_on in (True, False))
    assert torch.equal(measured.vectors, skipped.vectors)
    assert measured.summary["mean_model"]["gradient_norm"] > 0
    assert skipped.summary["mean_model"]["gradient_norm"] is None


@pytest.mark.slow
@pytest.mark.parametrize(("fraction", "is_named"), [(0.09, False), (0.11, True)])
def test_expensive_diagnostics_name_their_switch(monkeypatch, fraction, is_named):
    now, lines = [0.0], []

    def measure(monitor, report, is_stopping):
        now[0] += 100 * fraction
        return report

    def finish_round(progress):
        now[0] += 100 * (1 - fraction)

    monkeypatch.setattr("p2pfl.simulation.results.record.time", SimpleNamespace(monotonic=lambda: now[0]))
    monkeypatch.setattr("p2pfl.simulation.results.optimality.OptimalityMonitor.add_metrics", measure)
    p2pfl.simulate(**QUADRATIC, rounds=2, say=lines.append, progress=finish_round)
    assert any("--no-diagnostics" in line for line in lines) == is_named


class Regression(nn.Module):
    def __init__(self, finish, outputs=1, inputs=4):
        super().__init__()
        self.layer = nn.Linear(inputs, outputs)
        self.finish = finish

    def forward(self, inputs):
        return self.finish(self.layer(inputs))


class BareWeights(nn.Module):
    def __init__(self):
        super().__init__()
        self.weights = nn.Parameter(torch.zeros(4))

    def forward(self, inputs):
        return inputs @ self.weights


def regression_run(model, loss, encode=torch.Tensor.float, features=4, **settings):
    """Return a run without a test set, and its samples."""
    inputs = torch.randn(60, features, generator=torch.Generator().manual_seed(0))
    targets = encode((inputs[:, 0] + torch.arange(60) % 3 > 1).long())
    clients = [(inputs[:30], targets[:30]), (inputs[30:], targets[30:])]
    settings = {"optimizer": "sgd:weight_decay=.1", "rounds": 3, "steps": 1} | settings
    return p2pfl.simulate(model=model, loss=loss, clients=clients, **settings), inputs, targets


FLAT = partial(Regression, torch.flatten)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("model", "loss", "options"),
    [
        (FLAT, nn.BCEWithLogitsLoss(), {}),
        (FLAT, nn.MSELoss(), {"engine": "event"}),
        (FLAT, nn.MSELoss(), {"optimizer": partial(torch.optim.SGD, weight_decay=0.1)}),
        (FLAT, nn.SoftMarginLoss(), {"encode": lambda y: 2.0 * y - 1}),
        (FLAT, lambda z, y: (z - y).square().mean() / 2, {"dtype": "float64"}),
        (partial(FLAT, inputs=1600), nn.BCEWithLogitsLoss(), {"features": 1600}),
        (BareWeights, nn.BCEWithLogitsLoss(), {}),
        (partial(Regression, torch.squeeze), nn.functional.binary_cross_entropy_with_logits, {}),
        (partial(Regression, torch.sigmoid), nn.BCELoss(), {"encode": lambda y: y.float()[:, None]}),
        (partial(nn.Linear, 4, 2), cross_entropy, {"encode": torch.clone}),
        (partial(Regression, nn.LogSoftmax(1), 2), nn.NLLLoss(), {"encode": torch.clone}),
    ],
)
def test_minimum_of_custom_regression_matches_scipy_without_test_set(model, loss, options):
    from scipy.optimize import minimize

    run, inputs, targets = regression_run(model, loss, **options)
    module = model().double()
    parameters = list(module.parameters())

    def objective(x):
        nn.utils.vector_to_parameters(torch.tensor(x), parameters)
        value = loss(module(inputs.double()), targets.double() if targets.is_floating_point() else targets)
        gradient = nn.utils.parameters_to_vector(torch.autograd.grad(value, parameters)).numpy()
        return value.item() + 0.05 * x @ x, gradient + 0.1 * x

    average = nn.utils.parameters_to_vector(run.model().parameters()).detach().double().numpy()
    lowest = minimize(objective, np.zeros_like(average), jac=True, method="L-BFGS-B", tol=1e-14).fun
    assert run.problem.test is None
    assert run.summary["lowest_unknown"] is None
    assert run.summary["lowest"] == pytest.approx(lowest, abs=1e-10)
    assert run.summary["mean_model"]["suboptimality"] == pytest.approx(objective(average)[0] - lowest, abs=1e-6)
    assert run.rounds["suboptimality"].count() == 3


@pytest.mark.exhaustive
def test_short_run_with_many_features_has_a_curve():
    inputs = np.random.default_rng(0).normal(size=(3600, 1000)).astype("f4") / 30
    train = inputs, (inputs[:, 0] > 0).astype("f4")
    settings = {"peers": 4, "steps": 1, "batch_size": 1, "rounds": 8, "optimizer": "sgd:weight_decay=.0003"}
    run = p2pfl.simulate(model=FLAT(inputs=1000), loss=nn.BCEWithLogitsLoss(), train=train, **settings)
    assert run.rounds["suboptimality"].count() == 8


def decay_without_bias(parameters, lr):
    weight, bias = parameters
    return torch.optim.SGD([{"params": [weight], "weight_decay": 0.1}, {"params": [bias]}], lr=lr)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("model", "loss", "options"),
    [
        (FLAT, nn.HuberLoss(delta=50), {}),
        (FLAT, nn.BCEWithLogitsLoss(reduction="sum"), {}),
        (FLAT, nn.BCEWithLogitsLoss(pos_weight=torch.tensor(1.1)), {}),
        (FLAT, nn.MSELoss(), {"optimizer": decay_without_bias}),
        (partial(Regression, lambda z: z.flatten().clamp(-20, 20)), nn.BCEWithLogitsLoss(), {}),
    ],
)
def test_similar_objective_gets_no_minimum(model, loss, options):
    run, *_ = regression_run(model, loss, **options)
    assert run.summary["lowest"] is None
    assert run.summary["lowest_unknown"]
