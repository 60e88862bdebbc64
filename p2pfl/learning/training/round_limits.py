"""Ends a round's local training after its planned steps, at its time budget, or because its loss has diverged."""

import math
import time
from collections.abc import Callable, Iterator
from itertools import islice

import torch

from p2pfl.errors import TrainingDiverged


def limit_steps(
    step_losses: Iterator[torch.Tensor | float],
    planned_steps: int,
    budget_s: float | None,
    start_time: float,
    stopped: Callable[[], bool],
) -> Iterator[torch.Tensor | float]:
    """Yield the loss of each step until the round must end. The first step is taken whatever the time budget.

    Args:
        start_time: When the round started, by `time.perf_counter`.
    """
    for steps, loss in enumerate(islice(step_losses, planned_steps), start=1):
        yield loss
        if stopped():
            return
        if budget_s is not None and _is_budget_exhausted(budget_s, time.perf_counter() - start_time, steps):
            return


def _is_budget_exhausted(budget_s: float, spent_s: float, steps: int) -> bool:
    """Return whether stopping now ends closer to the time budget than taking one more step of average duration."""
    return spent_s + 0.5 * spent_s / steps > budget_s


def check_finite_loss(loss: float, round: int) -> None:
    """Raise `TrainingDiverged` if a round's mean training loss is NaN or infinite."""
    if not math.isfinite(loss):
        raise TrainingDiverged(
            f"the training loss became {loss} in round {round + 1}. Lower --lr, use --model auto, or check the "
            "data for invalid values."
        )
