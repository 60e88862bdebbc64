"""Tests for class weights in the training loss."""

import math
from typing import Any

import pytest
import torch
from torch import nn

from p2pfl.data.examples import Examples
from p2pfl.errors import RecipeError
from p2pfl.learning.step.class_weights import class_weighted_loss
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.recipe.from_settings import build_network_recipe
from tests.support.messages import naming

EXAMPLES = Examples(torch.zeros(4, 1), torch.tensor([0, 0, 0, 1]))
NAMES = ("no", "yes", "unsure")


@pytest.mark.parametrize(
    ("spec", "names", "expected"),
    [("balanced", NAMES, [2 / 3, 2]), (" YES = 5", NAMES, [1, 5]), ("0=0.5,2=9", (), [0.5, 1])],
)
def test_loss_of_a_sample_is_multiplied_by_its_weight(spec: str, names: tuple[str, ...], expected: list[float]) -> None:
    loss = class_weighted_loss(None, spec, EXAMPLES, names, is_private=False)
    weights = [float(loss(torch.zeros(1, 3), torch.tensor([label]))) / math.log(3) for label in (0, 1)]
    assert weights == pytest.approx(expected)


def test_training_is_weighted_but_evaluation_is_not() -> None:
    model = nn.Linear(1, 2)
    learner = TorchLearner(model, EXAMPLES, EXAMPLES, lr=0.5, steps=60, class_weight="yes=9", class_names=NAMES)
    learner.train(0, None, lambda: False)
    assert model.bias.softmax(0).tolist() == pytest.approx([0.25, 0.75], abs=1e-3)
    assert learner.evaluate().loss == pytest.approx(-0.75 * math.log(0.25) - 0.25 * math.log(0.75), abs=1e-3)


def test_unknown_class_is_rejected_only_when_training_starts() -> None:
    learner = TorchLearner(nn.Linear(1, 2), EXAMPLES, class_weight="maybe=2", class_names=NAMES)
    with pytest.raises(RecipeError, match=naming("'maybe'", "no, yes, unsure")):
        learner.train(0, None, lambda: False)


@pytest.mark.parametrize("spec", ["balanced", "0=2"])
def test_regression_is_rejected(spec: str) -> None:
    examples = Examples(torch.zeros(4, 1), torch.zeros(4, 1))
    with pytest.raises(RecipeError, match=naming("--class-weight")):
        TorchLearner(nn.Linear(1, 1), examples, class_weight=spec).train(0, None, lambda: False)


def test_custom_loss_is_rejected() -> None:
    with pytest.raises(RecipeError, match=naming("custom loss")):
        TorchLearner(nn.Linear(1, 2), EXAMPLES, loss=nn.NLLLoss(), class_weight="balanced")


@pytest.mark.parametrize(
    ("settings", "named"),
    [({"class_weight": spec}, "invalid entry") for spec in ("yes", "yes=0", "yes=nan", "=2", "yes=1,yes=2")]
    + [({"class_weight": "balanced", "epsilon": 3.0}, "differential privacy")],
)
def test_invalid_setting_is_rejected(settings: dict[str, Any], named: str) -> None:
    with pytest.raises(RecipeError, match=naming(named)):
        build_network_recipe(settings)
