"""Defines the ways in which a run can end, and the reason codes of an early end. Codes are never renamed."""

from collections.abc import Mapping
from typing import Literal, TypeAlias

from p2pfl.errors import NetworkError, TrainingDiverged, TrainingError, UsageError

End: TypeAlias = Literal["completed", "converged", "stopped", "diverged", "failed", "unfinished"]
EndReason: TypeAlias = Literal[
    "interrupted",
    "ended by opener",
    "ended by extension",
    "loop left",
    "quorum timeout",
    "budget spent",
    "no peers left",
    "ended by engine",
    "diverged",
    "training error",
    "invalid input",
    "network error",
    "other error",
]

END_BY_REASON: Mapping[EndReason, End] = {
    "interrupted": "stopped",
    "ended by opener": "stopped",
    "ended by extension": "stopped",
    "loop left": "stopped",
    "quorum timeout": "stopped",
    "budget spent": "stopped",
    "no peers left": "stopped",
    "ended by engine": "stopped",
    "diverged": "diverged",
    "training error": "failed",
    "invalid input": "failed",
    "network error": "failed",
    "other error": "failed",
}


def reason_code_of(error: BaseException) -> EndReason:
    """Return the reason code of a run that an exception has ended."""
    match error:
        case TrainingDiverged():
            return "diverged"
        case TrainingError():
            return "training error"
        case UsageError():
            return "invalid input"
        case NetworkError():
            return "network error"
        case _:
            return "other error"
