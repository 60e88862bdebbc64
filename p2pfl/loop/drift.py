"""Measures whether the other loops' training would undo this loop's training."""

import torch

from p2pfl.vectors.borrowed import BorrowedVector
from p2pfl.vectors.layout import ModelLayout, Vector

DISTINCT_RATIO = 0.8  # two sites with unrelated updates of equal size have a ratio of 1
_OPPOSED_RATIO = 1.3  # typical of sites that have no class in common
_MAX_SAMPLED_WEIGHTS = 1 << 14


class DriftMeter:
    """Compares the sum of what averaging has removed from a loop's weights with the net movement of the model.

    With equally distributed data, the removed parts are independent noise. With different data, they point in the
    same direction in every round. The meter uses a fixed sample of the parameters.
    """

    def __init__(self, layout: ModelLayout) -> None:
        size = parameter_count(layout)
        if size <= _MAX_SAMPLED_WEIGHTS:
            self._indices = torch.arange(size, device="cpu")
        else:
            draws = torch.Generator().manual_seed(0)
            self._indices = torch.randint(size, (_MAX_SAMPLED_WEIGHTS,), generator=draws, device="cpu").sort().values
        self._drift = torch.zeros_like(self._indices, dtype=torch.float64)
        self._movement = torch.zeros_like(self._drift)
        self._squared_parts = 0.0
        self._rounds = 0
        self._round: tuple[Vector, Vector] | None = None  # the sampled weights before and after its training

    def record_training(self, start: Vector, trained: Vector) -> None:
        sample = trained.loan.select(self._indices) if isinstance(trained, BorrowedVector) else trained[self._indices]
        self._round = start[self._indices], sample

    def record_average(self, average: Vector) -> None:
        if self._round is None:
            return
        start, trained = self._round
        self._round = None
        if trained.isfinite().all():
            removed = (trained - average[self._indices]).double()
            self._drift = self._drift + removed  # not in place: the loop may have created it in inference mode
            self._squared_parts += float(removed.square().sum())
            self._rounds += 1
            self._movement = self._movement + (average[self._indices] - start)

    @property
    def is_distinct(self) -> bool:
        """Whether the loop's data pulls the model in another direction than the others' data."""
        return self._exceeds(DISTINCT_RATIO)

    @property
    def is_opposed(self) -> bool:
        """Whether the loop's data is so distinct that the others' data cannot make up for it."""
        return self._exceeds(_OPPOSED_RATIO)

    def _exceeds(self, ratio: float) -> bool:
        squared_drift = float(self._drift.square().sum())
        if self._rounds > 1:  # only the products of different rounds, in which independent noise has a mean of zero
            squared_drift = (squared_drift - self._squared_parts) * self._rounds / (self._rounds - 1)
        return squared_drift > ratio**2 * float(self._movement.square().sum())


def parameter_count(layout: ModelLayout) -> int:
    """Return the number of elements of a model vector that come before its buffers."""
    return ModelLayout(layout.tensors[: len(layout.tensors) - layout.buffers]).size
