"""Defines when training counts as diverged in a run with `rollback`, and how far the learning rate is then lowered."""

from math import inf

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


def rollback_warning(round: int, lr: float) -> str:
    """Return the message that reports a rollback in a zero-based round to the learning rate `lr`."""
    return (
        f"training diverged in round {round + 1}, so it continues from the last good model with learning rate {lr:.2g}"
    )
