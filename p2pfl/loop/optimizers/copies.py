"""Moves an optimizer's copy of the weights when the weights are replaced.

An optimizer that computes the weights from such a copy would otherwise undo each average.
"""

from typing import Literal

import torch
from torch import Tensor

from p2pfl.loop.optimizers.samples import difference, sample, sample_weights

Replacement = Literal["start", "average", "result"]
StateTensors = dict[Tensor, Tensor]  # by parameter

_MAX_GAIN = 50.0  # that of a schedule-free optimizer with a momentum of 0.98
_MAX_FIT_ERROR = 0.7  # relative; the fit then explains half of the weights' squared change


class WeightCopy:
    """A second sequence of weights, such as Lookahead's slow weights or the `z` of a schedule-free optimizer.

    A copy that training has never changed holds the initial weights, from which Prodigy measures the distance that
    the model has covered. Moving it would inflate the step size, so only the start of a run changes it.
    """

    def __init__(self, tensors: StateTensors) -> None:
        self._has_moved = False
        self._gain = 1.0
        self.start_round(tensors)

    def start_round(self, tensors: StateTensors) -> None:
        """Record where the copy and the weights are."""
        self._values = sample(tensors)
        self._weights = sample_weights(tensors)

    def end_round(self, tensors: StateTensors) -> None:
        """Observe how the copy and the weights have moved since `start_round`."""
        if self._values.keys() <= tensors.keys():
            copy_change = -difference(self._values, sample(tensors))
            weight_change = -difference(self._weights, sample_weights(tensors))
            self._has_moved = self._has_moved or bool(copy_change.any())
            self._gain = _estimate_gain(copy_change, weight_change, difference(self._values, self._weights))

    def move(self, tensor: Tensor, old: Tensor, new: Tensor, kind: Replacement) -> None:
        """Correct one tensor in place after its parameter has changed from `old` to `new`."""
        if kind == "start":
            if not torch.equal(old, new):
                tensor.copy_(new)
        elif self._has_moved and kind == "result":
            tensor.copy_(new)
        elif self._has_moved:
            tensor.add_(new - old, alpha=self._gain)
        if not tensor.isfinite().all():
            tensor.copy_(new)


class Origin(WeightCopy):
    """The point to which dual averaging, as in MADGRAD, adds all past steps. It keeps its distance from the weights."""

    def move(self, tensor: Tensor, old: Tensor, new: Tensor, kind: Replacement) -> None:
        tensor.add_(new - old)
        if not tensor.isfinite().all():
            tensor.copy_(new)


class StepSum(WeightCopy):
    """The initial weights minus a copy, as in D-Adaptation's SGD. An average is added to it like one more step."""

    def move(self, tensor: Tensor, old: Tensor, new: Tensor, kind: Replacement) -> None:
        if kind != "start":
            tensor.sub_(new - old).nan_to_num_(0.0, 0.0, 0.0)
        elif not torch.equal(old, new):
            tensor.zero_()


def _estimate_gain(copy_change: Tensor, weight_change: Tensor, offset: Tensor) -> float:
    """Return how many times as far as the weights an average must move a copy, or 1 if the round does not show it.

    This fits `weight_change = share * copy_change + pull * offset`, where `offset` is the copy's initial lead. If the
    weights follow only a share of the copy's steps, the peers' copies drift apart 1 / share times as far.
    """
    causes = torch.stack([copy_change, offset], dim=1)
    if not (causes.isfinite().all() and weight_change.isfinite().all()):
        return 1.0
    factors = torch.linalg.pinv(causes) @ weight_change
    share = float(factors[0])
    is_explained = (causes @ factors - weight_change).norm() < _MAX_FIT_ERROR * weight_change.norm()
    return min(1 / share, _MAX_GAIN) if is_explained and copy_change.any() and 0 < share < 1 else 1.0
