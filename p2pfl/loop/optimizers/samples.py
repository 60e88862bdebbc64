"""Compares optimizer state with the weights on a few values of each tensor, which needs no copy of the model."""

from collections.abc import Iterable, Mapping

import torch
from torch import Tensor

from p2pfl.loop.optimizers.structure import is_dense_float

Samples = dict[Tensor, Tensor]  # by parameter

_SAMPLE_SIZE = 512
_MIN_VALUES = 32  # fewer values can be close to the weights by chance
_ROUNDING = 0.01  # relative; covers a copy in bfloat16
_MAX_DISTANCE = 0.7  # relative to the spread of the values; unrelated tensors have at least 1


def sample(tensors: Mapping[Tensor, Tensor]) -> Samples:
    """Return evenly spaced values of each parameter's tensor."""
    samples = {}
    for parameter, tensor in tensors.items():
        stride = (tensor.numel() // _SAMPLE_SIZE) | 1  # odd, because a layer's width would select one column
        samples[parameter] = tensor.detach().flatten()[::stride].cpu().to(torch.float64, copy=True)
    return samples


def sample_weights(parameters: Iterable[Tensor]) -> Samples:
    """Return evenly spaced values of each parameter."""
    return sample({parameter: parameter for parameter in parameters if is_dense_float(parameter)})


def difference(first: Samples, second: Samples) -> Tensor:
    """Return `first - second` as one vector, for the parameters of `first`."""
    return torch.cat([values - second[parameter] for parameter, values in first.items()])


def equals(state: Samples, weights: Samples) -> bool:
    """Return whether state is not zero, and equals the weights up to rounding."""
    if not state.keys() <= weights.keys():
        return False
    return bool(difference(state, weights).norm() < _ROUNDING * torch.cat(list(state.values())).norm())


def resembles(state: Samples, weights: Samples) -> bool:
    """Return whether state is much closer to the weights than a statistic of the gradients would be."""
    if equals(state, weights):
        return True
    deviations = torch.cat([values - values.mean() for values in state.values()])
    is_close = bool(difference(state, weights).norm() < _MAX_DISTANCE * deviations.norm())
    return is_close and len(deviations) >= _MIN_VALUES
