"""Reads the checkpoints and summaries of simulations that earlier releases have started."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from p2pfl.errors import UsageError

if TYPE_CHECKING:
    import torch

_REPLAY_POSITION_LENGTH = 7
_ROUNDING_ERROR = 1e-6  # by which the matrix engine's copies of a global model may differ


class PacingFeatures(NamedTuple):
    """The rules of timing that a simulation's release has. A new run has all of them.

    A checkpoint stores them, because resuming replays the run from its start, and must give the same events.
    """

    announces_delays: bool = True
    waits_for_progress: bool = True
    has_ordinary_last_round: bool = True
    times_real_sizes: bool = True


def complete_replay_position(stored: Sequence[float]) -> list[float]:
    """Return all values of a `ReplayPosition`. A rule of timing that the run's release lacked stays switched off."""
    missing = _REPLAY_POSITION_LENGTH - len(stored)
    return [*stored, *[0.0] * missing]


def stored_share(stored: str, requested: str, has_same_layout: bool) -> str:
    """Return the `share` setting with which a simulation was started.

    In release 0.1.0, an empty value shared all parameters, including frozen ones. That is now written as "*".

    Args:
        has_same_layout: Whether the checkpoint has the layout that the requested value gives.
    """
    if not stored and requested == "*" and has_same_layout:
        return "*"
    return stored


def check_global_model(models: "torch.Tensor") -> None:
    """Raise `UsageError` if the stored models [peers, size] of an exact average differ, because it ran as gossip."""
    if not models.allclose(models[0], atol=_ROUNDING_ERROR):
        raise UsageError(
            "this run cannot be resumed, because an earlier release ran it as gossip, and its peers have no global "
            "model. Start a new run."
        )


def custom_metric_names(summary: Mapping[str, Any]) -> list[str]:
    """Return the names of the custom metrics in a simulation's summary, which has none in release 0.1.0."""
    return list(summary.get("metrics", ()))
