"""Moves the steps that follow an epoch's last average into the next epoch.

A loop cannot announce that it will step again, for leftover or prefetched batches. Another average would put it a
round ahead of the other sites, and without one, its epoch would end with other weights.
"""

import torch

from p2pfl.loop.learner import LoopLearner
from p2pfl.loop.pace import Pace
from p2pfl.vectors.layout import Vector


class LateSteps:
    """The change of the weights that a loop has made after the last average of its epoch."""

    def __init__(self, learner: LoopLearner, pace: Pace) -> None:
        self._learner = learner
        self._pace = pace
        self._update: Vector | None = None
        self._steps = 0

    def postpone(self) -> None:
        """Give the model the latest average again, and keep the difference."""
        average = self._learner.roster.latest_average
        if average is None:  # the peer has left
            return
        trained = self._read(average)
        self._update = torch.where(trained == average, 0, trained - average)  # a buffer may be infinite
        self._learner.write(average, "average")
        self._steps += self._pace.steps
        self._pace.steps = 0

    def apply(self) -> None:
        """Add the postponed change to the weights, because the training continues."""
        update = self._update
        self._update = None
        if update is not None:
            self._learner.write(self._read(update).add_(update), "average")

    def pop_count(self) -> int:
        """Return the number of steps that were postponed since the last call."""
        steps = self._steps
        self._steps = 0
        return steps

    def _read(self, like: Vector) -> Vector:
        weights = torch.empty_like(like)
        self._learner.weights.read(weights)
        return weights
