"""Resets optimizer state that would spoil new weights: a history of steps, or values that are not finite."""

import math
from collections import defaultdict
from collections.abc import Iterable, Set
from itertools import chain

import torch
from torch import Tensor
from torch.optim import LBFGS, Adagrad, Optimizer

from p2pfl.loop.optimizers.structure import is_built_in, is_dense_float, tensors_in

_FLOAT16_UNDERFLOW = 2.0**-25  # float16 rounds values up to this one to zero
_RESTART_ITERATIONS = 20  # one step with PyTorch's defaults; more frequent restarts leave no time to learn a curvature


def reset_history(optimizer: Optimizer) -> None:
    """Discard the history of L-BFGS, whose curvature is wrong at new weights. A short one loses only its last step."""
    if not isinstance(optimizer, LBFGS):
        return
    for state in optimizer.state.values():
        if state.get("n_iter", 0) >= _RESTART_ITERATIONS:
            state.clear()
        elif state.get("d") is not None:
            state["d"].zero_()  # L-BFGS records no step of length zero


def reset_diverged_state(optimizer: Optimizer, parameters: Set[Tensor], copies: Set[Tensor]) -> None:
    """Reset the state of each of the parameters if it is not finite, except for the copies of the weights."""
    states = vars(optimizer).get("state", {})  # not state that a wrapper only forwards
    statistics_by_parameter = {
        parameter: _statistics(parameter, state)
        for parameter, state in states.items()
        if parameter in parameters and isinstance(state, dict)
    }
    if _are_finite(chain.from_iterable(statistics_by_parameter.values())):
        return
    for parameter, statistics in statistics_by_parameter.items():
        if _are_finite(statistics):
            continue
        if is_built_in(optimizer) and not isinstance(optimizer, Adagrad):
            states[parameter].clear()  # the next step creates it again, which other optimizers may not do
            continue
        for tensor in statistics:
            if tensor not in copies and tensor.data_ptr() != parameter.data_ptr():
                tensor.detach().zero_()


def has_diverged_settings(optimizer: Optimizer) -> bool:
    """Return whether a parameter group contains NaN, such as an estimated step size. Its initial value is unknown."""
    values = [value for group in optimizer.param_groups for value in group.values()]
    return any(isinstance(value, float) and math.isnan(value) for value in values)


def has_vanishing_epsilon(optimizer: Optimizer) -> bool:
    """Return whether an optimizer of PyTorch guards a division with an `eps` that is 0 in its float16 parameters."""
    if not is_built_in(optimizer) or optimizer.defaults.get("fused"):  # these may compute in float32
        return False
    for group in optimizer.param_groups:
        eps = group.get("eps")
        is_zero = isinstance(eps, float) and eps <= _FLOAT16_UNDERFLOW
        if is_zero and any(tensor.dtype == torch.float16 and tensor.requires_grad for tensor in group["params"]):
            return True
    return False


def overestimates_step_size(optimizer: Optimizer) -> bool:
    """Return whether an optimizer derives its step size from a sum of local gradients, as D-Adaptation's Adam does.

    With different data at the sites, that sum keeps growing. Resetting it causes divergence on equal data too.
    """
    if not any("numerator_weighted" in group for group in optimizer.param_groups):
        return False
    return any("s" in state and "x0" not in state for state in optimizer.state.values())


def adapts_to_local_data(optimizer: Optimizer) -> bool:
    """Return whether an optimizer estimates its step size from the local loss, as L-BFGS and Prodigy do."""
    return isinstance(optimizer, LBFGS) or any("d_numerator" in group for group in optimizer.param_groups)


def _statistics(parameter: Tensor, state: dict[str, object]) -> list[Tensor]:
    """Return the tensors of a parameter's state, except for scalars such as a counter or an infinite bound."""
    tensors = [tensor for tensor in tensors_in(list(state.values())) if is_dense_float(tensor)]
    return [tensor for tensor in tensors if tensor.ndim > 0 or parameter.ndim == 0 or math.isnan(tensor.item())]


def _are_finite(tensors: Iterable[Tensor]) -> bool:
    """Return whether all values are finite, with one read from each device."""
    extremes: dict[torch.device, list[Tensor]] = defaultdict(list)
    for tensor in tensors:
        extremes[tensor.device] += torch.aminmax(tensor.detach())  # `isfinite` would allocate a mask
    return all(torch.stack(values).isfinite().all() for values in extremes.values())
