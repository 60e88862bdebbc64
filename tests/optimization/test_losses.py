"""Tests that named losses match hand-computed values and train identically on both engines and live."""

from math import log

import pytest
import torch

import p2pfl
from p2pfl.errors import P2pflError, RecipeError
from p2pfl.optimization.losses import named_loss
from tests.support.messages import naming

SMALL = {"data": "digits", "model": "logistic", "peers": 3, "rounds": 2, "steps": 2}
OUTPUTS = torch.tensor([[2.0, 0.0], [1.0, 1.0]])
CLASSES = torch.tensor([0, 1])


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ("cross-entropy", (log(1 + torch.e**-2) + log(2)) / 2),
        # a quarter of the target is on the other class
        ("cross-entropy:smoothing=.5", (log(1 + torch.e**-2) + 0.5 + log(2)) / 2),
        ("mse", (1 + 0 + 1 + 0) / 4),
        ("mae", (1 + 0 + 1 + 0) / 4),
        ("huber:delta=.5", (0.375 + 0 + 0.375 + 0) / 4),
    ],
)
def test_classification_losses_match_known_values(spec, expected):
    assert float(named_loss(spec)(OUTPUTS, CLASSES)) == pytest.approx(expected)


def test_regression_losses_match_known_values():
    outputs, targets = torch.tensor([[1.0], [4.0]]), torch.tensor([[0.0], [1.0]])
    values = [float(named_loss(spec)(outputs, targets)) for spec in ("mse", "mae", "huber")]
    assert values == [5.0, 2.0, 1.5]
    with pytest.raises(RecipeError, match=naming("cross-entropy", "class labels", "mse")):
        named_loss("cross-entropy")(outputs, targets)


@pytest.mark.parametrize(
    ("settings", "facts"),
    [
        ({"loss": "mes"}, ("loss 'mes'", "mean 'mse'")),
        ({"loss": "cross-entropy:smoothing=1"}, ("at least 0", "less than 1")),
        ({"loss": "huber:delta=0"}, ("greater than 0",)),
        ({"loss": "mse", "data": "quadratic:dim=3"}, ("loss", "its own")),
    ],
)
def test_invalid_loss_is_rejected_with_fix(settings, facts):
    with pytest.raises(P2pflError, match=naming(*facts)):
        p2pfl.simulate({**SMALL, **settings})


@pytest.fixture
def custom_loss(tmp_path):
    (tmp_path / "mine.py").write_text(
        "from torch.nn import functional\n\n\n"
        "def squared(outputs, targets, scale=1.0):\n"
        "    return scale * functional.mse_loss(outputs, functional.one_hot(targets, 10).float())\n"
    )
    return f"{tmp_path / 'mine.py'}:squared"


def trained_vectors(**settings):
    return p2pfl.simulate(SMALL, **settings).vectors


@pytest.mark.exhaustive
def test_loss_changes_training_identically_on_both_engines(custom_loss):
    event = trained_vectors(loss="mse", engine="event")
    assert not torch.allclose(event, trained_vectors(engine="event"), atol=1e-4)
    torch.testing.assert_close(trained_vectors(loss="mse", engine="matrix"), event)
    torch.testing.assert_close(trained_vectors(loss=custom_loss, engine="event"), event)
    torch.testing.assert_close(trained_vectors(loss=f"{custom_loss}:scale=1", engine="matrix"), event)
    assert not torch.allclose(trained_vectors(loss=f"{custom_loss}:scale=3", engine="event"), event, atol=1e-4)


@pytest.mark.exhaustive
@pytest.mark.parametrize("by_name", [True, False])
def test_live_peers_train_with_recipe_loss(by_name, custom_loss):
    def vector(loss):
        network = p2pfl.LocalNetwork(loss=loss, steps=2)
        for part, name in enumerate(["ann", "bob"], start=1):
            data = p2pfl.load_data("digits", part=(part, 2))
            torch.manual_seed(0)
            model = "logistic" if by_name else torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))
            network.add(name, model, data.train if not by_name else data)
        return network.run(rounds=1)["ann"].vector

    squared = vector("mse")
    assert not torch.allclose(squared, vector("auto"), atol=1e-4)
    torch.testing.assert_close(vector(custom_loss), squared)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("returned", "facts"),
    [
        ("None", ("NoneType", "tensor")),
        ("(outputs - 1).square()", ("float32 [32, 10]", ".mean()")),
        ("outputs.detach().mean()", ("gradient", "detach")),
    ],
)
def test_untrainable_custom_loss_is_rejected_before_run(tmp_path, returned, facts):
    (tmp_path / "bad.py").write_text(f"def bad(outputs, targets):\n    return {returned}\n")
    with pytest.raises(P2pflError, match=naming("loss", "bad.py:bad", *facts)):
        p2pfl.simulate(data="digits", model="logistic", peers=2, rounds=1, loss=f"{tmp_path / 'bad.py'}:bad")
