"""Finds the end of an iteration in which several optimizers take turns.

An average changes all weights. Within an iteration, that would break a pending `backward()`, such as that of a GAN's
generator after the discriminator's step.
"""

from collections.abc import Iterable, Sequence

from torch import Tensor

from p2pfl.loop.optimizers.counter import MAX_TURN_STEPS


class IterationTracker:
    """Observes the order in which a model's parameters take their first steps. The last ones end each iteration.

    Only the start of the loop shows the order. After a warm-up, a new optimizer may step first or last.
    """

    def __init__(self, parameters: Iterable[Tensor]) -> None:
        self._unstepped = {parameter for parameter in parameters if parameter.requires_grad}
        self._last: set[Tensor] = set()
        self._steps = 0
        self._steps_since_last = 0

    def record_step(self, parameters: Sequence[Tensor], counted_steps: int) -> None:
        """Record that an optimizer has updated `parameters`."""
        self._steps += counted_steps
        self._steps_since_last += counted_steps
        if self._steps > MAX_TURN_STEPS:
            self._unstepped.clear()
        elif not self._unstepped.isdisjoint(parameters):
            self._last = self._unstepped.intersection(parameters)
            self._unstepped -= self._last
        if not self._last or not self._last.isdisjoint(parameters):
            self._steps_since_last = 0

    @property
    def expects_step(self) -> bool:
        """Whether another optimizer is expected to step in this iteration. One that has paused is not awaited."""
        if any(parameter.grad is None for parameter in self._unstepped):  # their backward pass may still follow
            return True
        return 0 < self._steps_since_last <= MAX_TURN_STEPS
