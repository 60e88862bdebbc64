"""Detects diverged models, so that a bad batch or learning rate at one peer does not corrupt other peers' models.

Before averaging, each peer checks the norms of all model shares, including its own. A diverged share is left out, and
its weight is added to the local share. If the local model has diverged, the model from the start of the round replaces
it.

This check does not defend against attacks, because an attacker can send values of normal size. See `robust`.
"""

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch

from p2pfl.averaging.mixing.kernel import finite_and_norm
from p2pfl.lazy_torch import Tensor
from p2pfl.vectors.layout import ModelLayout, Vector

# Threshold as a multiple of the median norm. Healthy models reach 1.6 on highly non-IID data at the largest learning
# rates that still converge. A model that is 3 times too large recovers within a few rounds, and leaving it out would
# cost about as much.
DIVERGENCE_NORM_FACTOR = 4.0
_CHANGE_FACTOR = 5.0  # early rounds change small models unevenly, and by more than their norm
_MIN_RELATIVE_CHANGE = 1e-6  # a smaller relative change of the norm is only rounding error
_MAX_STEP_RATIO = 1000.0  # cap on the extra change allowed for a peer that reports more steps


def diverged_mask(norms: Tensor, start_norm: Tensor, steps: Tensor | None = None) -> Tensor:
    """Return a boolean mask of the models that have diverged, based on their norms.

    A model has diverged if its norm exceeds 4 times the median norm plus 5 times the median change of the norm in this
    round. The medians cover only models that were trained, because peers that only average carry no information about
    the speed of training. If the number of trained models is even, the model from the start of the round is included
    too. The median is therefore always the norm of an actual model, and even two peers can determine which of them has
    diverged.

    A peer with 100 times more samples takes 100 times more steps per round, so the allowed change is scaled by its step
    count relative to the median. Step counts are self-reported, so this factor is capped.

    Args:
        norms: Norms of the m models to average, local model first, as float64 of shape [..., m].
        start_norm: Norm of the local model at the start of the round, of shape [...].
        steps: Local steps of each model, in this round or in total, as float64 of shape [..., m]. Equal for all models
            by default.
    """
    norms, start_norm = norms.nan_to_num(nan=math.inf, posinf=math.inf), start_norm.unsqueeze(-1)
    is_trained = (norms - start_norm).abs() > _MIN_RELATIVE_CHANGE * start_norm
    is_even = is_trained.sum(dim=-1, keepdim=True) % 2 == 0
    candidates = torch.cat([norms.where(is_trained, math.nan), start_norm.where(is_even, math.nan)], dim=-1)
    median_norm = candidates.nanmedian(dim=-1, keepdim=True).values
    median_change = (candidates - start_norm).abs().nanmedian(dim=-1, keepdim=True).values
    if steps is not None:
        steps = steps.clamp(min=1)
        median_steps = steps.where(is_trained, math.nan).nanmedian(dim=-1, keepdim=True).values
        median_change = median_change * (steps / median_steps).clamp(1, _MAX_STEP_RATIO)
    return (norms > DIVERGENCE_NORM_FACTOR * median_norm + _CHANGE_FACTOR * median_change) | norms.isinf()


def may_have_diverged(norms: Sequence[float]) -> bool:
    """Return whether any model norm is large enough to need the full divergence check.

    This test is cheap. If it returns False, `diverged_mask` finds nothing, regardless of the norm at the start of the
    round.
    """
    median_norm = sorted(norms)[(len(norms) - 1) // 2]
    return not math.isfinite(sum(norms)) or max(norms) > DIVERGENCE_NORM_FACTOR * median_norm


def parameter_element_count(layout: ModelLayout) -> int:
    """Return the number of leading elements of a model vector that are parameters rather than buffers.

    Buffers such as running statistics can have any magnitude, so the divergence check ignores their norm.
    """
    return sum(math.prod(shape) for _, shape in layout.tensors[: len(layout.tensors) - layout.buffers])


class DivergenceCheck(NamedTuple):
    """The result of checking the local model and the received models for divergence."""

    local_diverged: bool = False
    diverged_indices: tuple[int, ...] = ()  # indices of the received models that diverged


NO_DIVERGENCE = DivergenceCheck()


def check_divergence(
    norms: Sequence[float], get_start_norm: Callable[[], float], steps: Sequence[float] = ()
) -> DivergenceCheck:
    """Check which of the models that a peer is about to average have diverged, using `diverged_mask`.

    Args:
        norms: Norms of the models, local model first.
        get_start_norm: Function that returns the norm of the local model at the start of the round. Called only if a
            norm looks suspicious.
        steps: Local steps of each model. Missing entries default to the first entry. If empty, all models count as
            equal.
    """
    if not may_have_diverged(norms):
        return NO_DIVERGENCE
    step_counts = None
    if steps:
        step_counts = torch.tensor([*steps, *[steps[0]] * (len(norms) - len(steps))], dtype=torch.float64)
    norm_tensor, start_norm = (torch.tensor(values, dtype=torch.float64) for values in (norms, get_start_norm()))
    flags = diverged_mask(norm_tensor, start_norm, step_counts).tolist()
    return DivergenceCheck(flags[0], tuple(index for index, has_diverged in enumerate(flags[1:]) if has_diverged))


def model_norm(model: Vector) -> float:
    """Return the Euclidean norm of a model vector, or infinity if the vector is not finite."""
    norm = finite_and_norm(model)[1]
    return math.inf if math.isnan(norm) else norm


def divergence_warning(name: str, round: int) -> str:
    """Return the warning that a peer's model has diverged, given the zero-based round in which it first did."""
    return (
        f"the model of {name} diverged in round {round + 1}. Other peers leave it out of their averages while its "
        f"weights are too large, and {name} continues from their models. Lower that peer's learning rate, "
        "or check its data."
    )
