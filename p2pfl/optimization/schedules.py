"""Learning rate schedules, which depend only on the round number so that resuming a run needs no saved state.

A schedule returns a multiplier for the base learning rate. The base is the rate of the first round, or the peak rate
after a warmup.
"""

import math
from collections.abc import Callable
from typing import TypeAlias

from p2pfl.errors import RecipeError

LrSchedule: TypeAlias = Callable[[int, int], float]  # (zero-based round, total rounds or 0 if unlimited) -> multiplier


def constant() -> LrSchedule:
    """Keep the learning rate constant. Training is fast, but gradient noise prevents exact convergence."""
    return lambda round, rounds: 1.0


def inverse_sqrt(after: float = 1.0) -> LrSchedule:
    """Decay the learning rate as lr / √(1 + round / after), the standard schedule in convergence proofs.

    The proofs cover both convex and non-convex losses. `after` is the time scale of the decay, in rounds.

    Source: Nemirovski, Juditsky, Lan and Shapiro, "Robust stochastic approximation approach to stochastic programming",
        2009.
    """
    _check_positive("inverse-sqrt", "after", after)
    return lambda round, rounds: 1 / math.sqrt(1 + round / after)


def inverse(after: float = 1.0) -> LrSchedule:
    """Decay the learning rate as lr / (1 + round / after), which suits strongly convex losses.

    `after` is the number of rounds after which the learning rate is halved. The error falls as 1 / rounds if lr · after
    · (steps per round) exceeds 1 / μ, where μ is the smallest curvature of the loss.

    Source: Bottou, Curtis and Nocedal, "Optimization methods for large-scale machine learning", 2018, theorem 4.7.
    """
    _check_positive("inverse", "after", after)
    return lambda round, rounds: 1 / (1 + round / after)


def cosine(warmup: int = 0, last: float = 0.0) -> LrSchedule:
    """Anneal the learning rate from lr to `last` times lr on a cosine curve, after `warmup` warmup rounds.

    Source: Loshchilov and Hutter, "SGDR: stochastic gradient descent with warm restarts", ICLR 2017, section 3.
    """
    if warmup < 0 or not 0 <= last <= 1:
        raise RecipeError(
            "learning rate schedule cosine: option 'warmup' must be at least 0, and option 'last' must be between 0 "
            "and 1"
        )

    def factor(round: int, rounds: int) -> float:
        if round < warmup:
            return (round + 1) / (warmup + 1)
        progress = (round - warmup) / max(1, rounds - warmup)
        return last + (1 - last) * (1 + math.cos(math.pi * progress)) / 2

    return factor


def steps(every: int = 30, factor: float = 0.1) -> LrSchedule:
    """Multiply the learning rate by `factor` at intervals of `every` rounds."""
    if every < 1 or not 0 < factor <= 1:
        raise RecipeError(
            "learning rate schedule steps: option 'every' must be at least 1, and option 'factor' must be greater "
            "than 0 and at most 1"
        )
    return lambda round, rounds: factor ** (round // every)


def _check_positive(name: str, option: str, value: float) -> None:
    if not value > 0:
        raise RecipeError(f"learning rate schedule {name}: option {option!r} must be greater than 0, got {value:g}")
