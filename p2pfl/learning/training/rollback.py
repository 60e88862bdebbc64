"""Detects diverged training in a run with `rollback`, and repeats the round with a lower learning rate."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from math import inf

from p2pfl.errors import TrainingError
from p2pfl.learning.learner import Training
from p2pfl.learning.step.flat_module import FlatModule
from p2pfl.learning.step.optimizer_step import ModuleOptimizer
from p2pfl.vectors.layout import Vector

LR_FACTOR = 0.1
MAX_ROLLBACKS = 12  # a loss that is still not finite at 1e-12 times the learning rate has another cause
_MAX_LOSS_GROWTH = 4.0  # relative to the untrained model, or to a loss of 1 for a run that starts from a good model


def has_diverged(loss: float, first_loss: float, previous_loss: float, *, is_retry: bool) -> bool:
    """Return whether a round has raised a loss far above that of the run's first model, or made it NaN.

    A repeated round must not be worse than the first model at all. A learning rate that only just avoids divergence
    rarely learns anything.
    """
    limit = first_loss if is_retry else _MAX_LOSS_GROWTH * max(abs(first_loss), 1.0)
    return not loss <= max(limit, previous_loss) or loss == inf


class RoundRollback:
    """The rollback of one learner, which remembers the learner's last good model."""

    def __init__(self, flat: FlatModule, optimizer: ModuleOptimizer) -> None:
        self._flat, self._optimizer = flat, optimizer
        self._first_loss: float | None = None  # of the first model, for detecting divergence
        self._last_good: Vector | None = None  # the last result of training that had not diverged

    def train(self, attempt: Callable[[], Training], own_loss: Callable[[], float]) -> Training:
        """Repeat `attempt`, which trains one round, until `own_loss` shows that the model has not diverged."""
        initial = self._flat.vector.clone()
        previous_loss = own_loss()
        lowered_lr = None
        if self._first_loss is None:
            self._first_loss = previous_loss
        first_loss = self._first_loss
        for _ in range(MAX_ROLLBACKS):
            with suppress(TrainingError):
                result = attempt()
                if not has_diverged(own_loss(), first_loss, previous_loss, is_retry=lowered_lr is not None):
                    self._last_good = self._flat.vector.clone()
                    return replace(result, lowered_lr=lowered_lr)
            factor = LR_FACTOR
            if self._last_good is not None and has_diverged(previous_loss, first_loss, -inf, is_retry=False):
                # The average was the cause, so the learning rate stays the same.
                initial = self._last_good
                previous_loss = first_loss
                factor = 1.0
            self._flat.load(initial)
            self._optimizer.reset_state()
            lowered_lr = self._optimizer.lower_lr(factor)
        return replace(attempt(), lowered_lr=lowered_lr)


def rollback_warning(round: int, lr: float) -> str:
    """Return the message that reports a rollback in a zero-based round to the learning rate `lr`."""
    return (
        f"training diverged in round {round + 1}, so it continues from the last good model with learning rate {lr:.2g}"
    )
