"""Decides which steps count toward the next average when several optimizers train one model."""

from collections.abc import Callable, Sequence

from torch.optim import Optimizer

from p2pfl.loop.optimizers.structure import inner_optimizers, parameters_of

MAX_TURN_STEPS = 10  # more consecutive steps are a phase of the training, and not a part of one iteration
_MAX_UNCOUNTED_STEPS = 500  # well above the 100 consecutive steps with which a Wasserstein GAN trains its critic


class StepCounter:
    """Counts the steps of the given optimizer, or of the optimizer that has replaced it.

    A candidate is an optimizer that shares a parameter with the counted one. Its first step does not show whether
    it replaces that optimizer or alternates with it, so the step is held back until the next one does.
    """

    def __init__(self, given: Optimizer, warn: Callable[[str], None]) -> None:
        self._given = [given, *inner_optimizers(given)[:1]]  # SAM's `second_step` steps only the inner optimizer
        self._counted = given
        self._warn = warn
        self._turn_steps = 1  # the most steps that candidates have taken between two steps of the given optimizer
        self._steps_since_given = 0
        self._held_steps = 0
        self._uncounted_steps = 0

    def count(self, stepped: Sequence[Optimizer]) -> int:
        """Return how many steps to count for one step, given all optimizers that took part, innermost first."""
        if any(optimizer in self._given for optimizer in stepped):
            if self._steps_since_given <= MAX_TURN_STEPS:
                self._turn_steps = max(self._turn_steps, self._steps_since_given)
            self._steps_since_given = 0
            self._follow(self._given[0])
            return 1
        if self._counted in stepped:
            self._steps_since_given += 1
            self._follow(self._counted)
            return 1
        trained = {*parameters_of(self._counted), *parameters_of(self._given[0])}
        if trained.isdisjoint(parameters_of(stepped[-1])):
            self._skip_step(stepped[-1])
            return 0
        return self._count_candidate(stepped[-1])

    def _count_candidate(self, optimizer: Optimizer) -> int:
        self._steps_since_given += 1
        self._held_steps += 1
        steps = self._held_steps
        if steps <= self._turn_steps:
            return 0
        self._follow(optimizer)
        return steps

    def _follow(self, optimizer: Optimizer) -> None:
        self._counted = optimizer
        self._held_steps = 0
        self._uncounted_steps = 0

    def _skip_step(self, optimizer: Optimizer) -> None:
        self._uncounted_steps += 1
        if self._uncounted_steps == _MAX_UNCOUNTED_STEPS:
            self._warn(
                f"the model was not averaged for {_MAX_UNCOUNTED_STEPS} steps, because {type(optimizer).__name__} "
                "trains other parameters than the given optimizer. Call average() in this part of the loop."
            )
