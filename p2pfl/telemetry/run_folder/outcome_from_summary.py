"""Reads the outcome in summary.json."""

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from p2pfl.migrations.outcomes import derive_outcome, with_scores_before_tuning
from p2pfl.telemetry.run_folder.outcome import Outcome

Entries = Mapping[str, Any]


def stored_outcome(summary: Entries) -> Outcome | None:
    """Return the record in a summary, or None if it has no valid one."""
    try:
        return msgspec.convert(summary.get("outcome"), Outcome)
    except msgspec.ValidationError:
        return None


def read_outcome(
    summary: Entries, settings: Entries, files: Sequence[str] = (), last_round: Entries | None = None
) -> Outcome:
    """Return the outcome of the run that has written a summary. The other arguments are those of `derive_outcome`."""
    try:
        if stored_outcome(summary) is None:
            record = derive_outcome(summary, settings, files, last_round or {})
        else:
            record = with_scores_before_tuning(summary["outcome"], summary)
        return msgspec.convert(record, Outcome)
    except AttributeError, KeyError, OverflowError, TypeError, ValueError:  # the files were edited
        return Outcome("unfinished")
