"""Finds out how a `torch.optim` optimizer wants its closure, and takes a step in that way.

The signature of `step` does not tell. Most implementations of SAM declare the closure as optional, fail without it, and
expect the first gradient to be present. So an optimizer from outside PyTorch is tried on a copy.
"""

import copy
import inspect
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from p2pfl.errors import suppress_warnings
from p2pfl.learning.modules import preserve_rng_state
from p2pfl.learning.step.optimizer_state import wrapped_optimizers
from p2pfl.specs.signatures import read_signature

_MAX_TRIAL_EVALUATIONS = 2


class ClosureUse(Enum):
    """The calls that make up one step of an optimizer."""

    NONE = auto()  # closure(); step()
    EVERY_GRADIENT = auto()  # step(closure), as with LBFGS
    BOTH_GRADIENTS = auto()  # step(closure), as with a SAM that also computes its first gradient
    FURTHER_GRADIENTS = auto()  # closure(); step(closure), as with most implementations of SAM
    TWO_HALVES = auto()  # closure(); first_step(); closure(); second_step()


def take_step(optimizer: Any, use: ClosureUse, closure: Callable[[], torch.Tensor]) -> None:
    """Take one step. `closure` must clear the gradients, compute new ones, and return the loss."""
    closure = torch.enable_grad()(closure)
    if use not in (ClosureUse.EVERY_GRADIENT, ClosureUse.BOTH_GRADIENTS):
        closure()
    if use is ClosureUse.NONE:
        optimizer.step()
    elif use is ClosureUse.TWO_HALVES:
        optimizer.first_step()
        closure()
        optimizer.second_step()
    else:
        optimizer.step(closure)


def counting_first_pass(closure: Callable[[], torch.Tensor], model: nn.Module) -> Callable[[], torch.Tensor]:
    """Return a closure for one step of SAM, in which only the first call updates running statistics.

    Later calls see perturbed weights, whose activations do not describe the model.
    """
    layers = [layer for layer in model.modules() if getattr(layer, "track_running_stats", False)]
    statistics = [buffer for layer in layers for buffer in layer.buffers(recurse=False)]
    first_values: list[torch.Tensor] = []

    def call() -> torch.Tensor:
        loss = closure()
        if not first_values:
            first_values.extend(buffer.clone() for buffer in statistics)
            return loss
        for buffer, values in zip(statistics, first_values, strict=True):
            buffer.copy_(values)
        return loss

    return call


def find_closure_use(optimizer: Optimizer) -> ClosureUse:
    """Return the calls that an optimizer needs, without changing it or its parameters."""
    closure = read_signature(type(optimizer).step).parameters.get("closure")
    is_required = closure is not None and closure.default is inspect.Parameter.empty
    declared = ClosureUse.EVERY_GRADIENT if is_required else ClosureUse.NONE
    has_halves = hasattr(optimizer, "first_step") and hasattr(optimizer, "second_step")
    if type(optimizer).step.__module__.startswith("torch.optim.") and not has_halves:
        return declared
    try:
        with preserve_rng_state(optimizer.param_groups[0]["params"][0].device), suppress_warnings():
            return _try_calls(optimizer, is_required, has_halves)
    except Exception:  # the optimizer cannot be copied
        return declared


def _try_calls(optimizer: Optimizer, is_required: bool, has_halves: bool) -> ClosureUse:
    rises = _Trial(optimizer).step_with_closure()
    looks_uphill = any(rise > 0 for rise in rises)  # without a closure, some forms of SAM silently act as plain SGD
    if not is_required and not looks_uphill and _Trial(optimizer).steps_without_closure():
        return ClosureUse.NONE
    if not rises and has_halves:
        return ClosureUse.TWO_HALVES
    if not rises:
        return ClosureUse.EVERY_GRADIENT if is_required else ClosureUse.NONE
    has_used_gradient = rises[0] != 0
    if has_used_gradient or not _Trial(optimizer, has_gradients=False).step_with_closure():
        return ClosureUse.FURTHER_GRADIENTS
    return ClosureUse.BOTH_GRADIENTS if looks_uphill else ClosureUse.EVERY_GRADIENT


class _Trial:
    """A copy of an optimizer and its parameters, on a loss whose gradient is 1 everywhere."""

    def __init__(self, optimizer: Optimizer, *, has_gradients: bool = True) -> None:
        self._optimizer = _copy_optimizer(optimizer)
        self._parameters = [parameter for parameter in _parameters(self._optimizer) if parameter.requires_grad]
        self._originals = [parameter for parameter in _parameters(optimizer) if parameter.requires_grad]
        self._rises: list[float] = []
        for parameter in self._parameters:
            parameter.grad = torch.ones_like(parameter) if has_gradients else None

    def steps_without_closure(self) -> bool:
        try:
            self._optimizer.step()
        except Exception:  # the user's optimizer can raise anything
            return False
        return True

    def step_with_closure(self) -> list[float]:
        """Return how far the loss has risen at each of the first calls of the closure."""
        with suppress(Exception):  # only the calls matter
            self._optimizer.step(self._closure)
        return self._rises

    def _closure(self) -> torch.Tensor:
        pairs = zip(self._parameters, self._originals, strict=True)
        rise = sum(float((parameter.detach() - original.detach()).sum()) for parameter, original in pairs)
        self._rises.append(rise)
        if len(self._rises) == _MAX_TRIAL_EVALUATIONS:
            raise StopIteration
        for parameter in self._parameters:
            parameter.grad = torch.ones_like(parameter)
        return torch.tensor(1.0 + rise)


def _parameters(optimizer: Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _copy_optimizer(optimizer: Optimizer) -> Any:
    """Return a deep copy that shares the frozen parameters. `copy.deepcopy` would drop an optimizer's attributes."""
    optimizers = [optimizer, *wrapped_optimizers(optimizer)]
    copies: dict[int, Any] = {id(each): object.__new__(type(each)) for each in optimizers}
    copies |= {id(parameter): parameter for parameter in _parameters(optimizer) if not parameter.requires_grad}
    for each in optimizers:
        # A scheduler replaces `step` with a function that refers to the original.
        attributes = {name: value for name, value in vars(each).items() if name != "step" or not callable(value)}
        vars(copies[id(each)]).update(copy.deepcopy(attributes, copies))
    return copies[id(optimizer)]
