"""Tests for excluding frozen parameters from a learner's vector."""

import pytest
import torch
from torch import nn

from p2pfl.averaging.algorithms.algorithm import StepCorrection
from p2pfl.errors import ModelError
from p2pfl.learning.learner import SupportsExcludingFrozen
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.privacy.differential import PrivacySettings
from tests.support.messages import naming

DATA = torch.ones(8, 3), torch.zeros(8, dtype=torch.int64)


def make_learner(**settings: object) -> TorchLearner:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 4).requires_grad_(False), nn.Linear(4, 2))
    learner = TorchLearner(model, DATA, **settings)  # type: ignore[arg-type]
    assert isinstance(learner, SupportsExcludingFrozen)
    learner.leave_out_frozen()
    return learner


def vector_of(learner: TorchLearner) -> torch.Tensor:
    vector = torch.empty(learner.layout.size)
    learner.parameters(vector)
    return vector


def test_frozen_parameters_can_be_excluded_and_included_again() -> None:
    learner = make_learner()
    assert learner.layout.tensors == (("1.weight", (2, 4)), ("1.bias", (2,)))
    assert list(learner.layout.frozen) == ["0.weight", "0.bias"]
    trained, frozen = vector_of(learner), learner.model[0].weight.clone()
    learner.leave_out_frozen(False)
    assert learner.layout.size == 12 + 4 + 10
    assert torch.equal(vector_of(learner)[16:], trained)
    assert torch.equal(vector_of(learner)[:12].view(4, 3), frozen)


def test_fully_frozen_module_keeps_its_vector() -> None:
    model = nn.Linear(3, 2).requires_grad_(False)
    only = TorchLearner(model, None)
    only.leave_out_frozen()
    assert only.layout.size == 8


def test_steps_and_corrections_affect_only_trainable_parameters() -> None:
    learner = make_learner()
    frozen, before = learner.model[0].weight.clone(), vector_of(learner)
    learner.steer(StepCorrection(pull=torch.full((10,), 100.0)))
    learner.train(0, None, lambda: False)
    assert torch.equal(learner.model[0].weight, frozen)
    assert (vector_of(learner) - before > 50).all()


@pytest.mark.parametrize("unit", ["peer", "sample"])
def test_noise_affects_only_trainable_parameters(unit: str) -> None:
    learner = make_learner(privacy=PrivacySettings(0.0, 1e-5, 1.0, 1.0, unit), rounds=1)  # type: ignore[arg-type]
    frozen, before = learner.model[0].weight.clone(), vector_of(learner)
    learner.train(0, None, lambda: False)
    assert torch.equal(learner.model[0].weight, frozen)
    assert (vector_of(learner) != before).all()


def test_unfreezing_excluded_parameter_raises_with_its_name() -> None:
    learner = make_learner(optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.1))
    learner.model[0].bias.requires_grad_(True)
    with pytest.raises(ModelError, match=naming("'0.bias'", "was frozen")):
        learner.train(0, None, lambda: False)


def test_modifying_frozen_parameter_raises_with_its_name() -> None:
    def loss(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        learner.model[0].bias.data.mul_(0.999)
        return nn.functional.cross_entropy(outputs, targets)

    learner = make_learner(loss=loss)
    with pytest.raises(ModelError, match=(naming("'0.bias'", "requires_grad=False", "share = *"))):
        learner.train(0, None, lambda: False)
