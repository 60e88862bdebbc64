"""Tests how the use of a closure is detected. The conformance suite compares the training with a plain loop."""

from functools import partial
from typing import Any

import pytest
import torch
from torch import nn, optim

from p2pfl.learning.step.closures import ClosureUse, find_closure_use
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
        (sam.SelfContainedSam, ClosureUse.EVERY_GRADIENT),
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
