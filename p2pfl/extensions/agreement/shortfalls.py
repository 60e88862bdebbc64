"""Describes what a peer's saved model lacks, for the last lines of `start` and the log of `Peer`."""

from collections.abc import Mapping
from typing import Any

from p2pfl.printable import pluralize


def lacks_common_model(outcome: Mapping[str, Any] | None) -> bool:
    """Return whether the run required a common model, but this peer has not saved it."""
    return bool(outcome and outcome["required"] and not outcome["agreed"])


def describe_discarded_rounds(count: int, outcome: Mapping[str, Any] | None) -> str:
    subject = (
        f"The common model is from round {outcome['round']}, and"
        if outcome and outcome["agreed"]
        else "The saved model"
    )
    return f"{subject} lacks {pluralize(count, 'round')} that this peer trained without a complete average."
