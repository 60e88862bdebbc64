"""Tests how the use of a closure is detected. The conformance suite compares the training with a plain loop."""

from functools import partial
from typing import Any

import pytest
import torch
from torch import nn, optim

from p2pfl.learning.step.closures import ClosureUse, find_closure_use
from p2pfl.learning.training.torch_learner import TorchLearner
from tests.support import sam


class Chain(optim.Optimizer):
    """One optimizer for each parameter. A closure would make the second see the step of the first."""

    def __init__(self, parameters: list[nn.Parameter]) -> None:
        super().__init__(parameters, {})
        self.first = optim.SGD(parameters[:1], 0.1)
        self.second = optim.Adam(parameters[1:])

    def step(self, closure: Any = None) -> None:
        self.first.step(closure)
        self.second.step(closure)


class RefusesClosure(optim.SGD):
    def step(self, closure: Any = None) -> None:
        assert closure is None
        super().step()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("create", "use"),
    [
        (optim.Adam, ClosureUse.NONE),
        (Chain, ClosureUse.NONE),
        (RefusesClosure, ClosureUse.NONE),
        (optim.LBFGS, ClosureUse.EVERY_GRADIENT),
        (sam.SelfContainedSam, ClosureUse.BOTH_GRADIENTS),
        (sam.Sam, ClosureUse.FURTHER_GRADIENTS),
        (partial(sam.Sam, rho=0.0), ClosureUse.FURTHER_GRADIENTS),
        (sam.RequiredClosureSam, ClosureUse.FURTHER_GRADIENTS),
        (sam.FallingBackSam, ClosureUse.FURTHER_GRADIENTS),
        (sam.TwoHalvesSam, ClosureUse.TWO_HALVES),
    ],
)
def test_closure_use_is_found_without_side_effects(create: Any, use: ClosureUse) -> None:
    model = nn.Linear(3, 2)
    weights = model.weight.detach().clone()
    optimizer = create(list(model.parameters()))
    assert find_closure_use(optimizer) is use
    assert torch.equal(model.weight, weights)
    assert model.weight.grad is None
    assert not optimizer.state


@pytest.mark.slow
@pytest.mark.parametrize("create", [sam.Sam, sam.SelfContainedSam, sam.TwoHalvesSam, optim.LBFGS])
def test_batch_norm_counts_the_first_pass_of_sam_and_every_pass_of_lbfgs(create: Any) -> None:
    torch.manual_seed(0)
    inputs = torch.randn(6, 2)
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    passes = []
    model[0].register_forward_hook(lambda layer, _, outputs: passes.append(outputs.detach()))
    learner = TorchLearner(model, (inputs, torch.arange(6) % 2), optimizer=create, steps=2, buffers="mix")
    passes.clear()
    learner.train(0, None, lambda: False)
    assert len(passes) >= 4
    expected = nn.BatchNorm1d(2)
    for outputs in passes if create is optim.LBFGS else passes[::2]:
        expected(outputs)
    torch.testing.assert_close(dict(model[1].named_buffers()), dict(expected.named_buffers()))
