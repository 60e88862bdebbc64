"""Recovers what was requested of the sweeps of earlier releases, whose plan.json does not list their runs."""

from collections.abc import Mapping, Sequence
from itertools import takewhile

_FIRST_RESULT_COLUMN = "accuracy_mean"


def settings_in_results(row: Mapping[str, str]) -> dict[str, str] | None:
    """Return the requested settings in a row of results.csv, or None if the row describes no run.

    In release 0.1.0, that row is their only record.
    """
    if not row.get("folder") or _FIRST_RESULT_COLUMN not in row:
        return None
    return {key: row[key] for key in takewhile(lambda key: key != _FIRST_RESULT_COLUMN, row)}


def count_unlisted_runs(planned: int, calls: Sequence[object], known: int) -> int:
    """Return how many runs are missing from a sweep whose plan only counts them, and 0 for any other sweep.

    Args:
        planned: The entry `runs` of the plan.
        calls: The entry `calls` of the plan, which earlier releases did not write.
        known: The number of runs that have a folder or a result.
    """
    return 0 if calls else max(0, planned - known)
