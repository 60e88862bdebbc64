"""Finds the times of a survival curve's grid that readers look for: its reporting times, and round times."""

import math
from typing import TypeAlias

from p2pfl.fits.requests.request import FitError, FitRequest

Grid: TypeAlias = tuple[float, float, int]  # the start, the end and the number of intervals

_MAX_TIMES = 12  # reporting times, or multiples of one round step
_MIN_ROUND_TIMES = 3
_YEAR_LENGTHS = (365.25, 365, 12)  # in days and months


def interval_ending_at(time: float, grid: Grid) -> int | None:
    """Return the index of the interval that ends at a time, or None if there is none."""
    start, end, count = grid
    if not start < time <= end:
        return None
    elapsed_intervals = round((time - start) / (end - start) * count, 9)  # rounding removes floating-point errors
    if elapsed_intervals >= 1 and elapsed_intervals.is_integer():
        return int(elapsed_intervals) - 1
    return None


def check_reporting_times(request: FitRequest) -> None:
    """Raise `FitError` unless each reporting time is the end of an interval of the request's valid grid."""
    if len(request.report_at) > _MAX_TIMES:
        raise FitError(f"report_at can have at most {_MAX_TIMES} times")
    for time in request.report_at:
        if request.times is None:
            raise FitError("only a Kaplan-Meier estimate has the key report_at")
        if interval_ending_at(time, request.times) is None:
            start, end, count = request.times
            raise FitError(
                f"report_at has the time {time:g}, but no interval ends there: the grid runs from {start:g} to {end:g} "
                f"in steps of {(end - start) / count:g}. Change the time or the grid. Both have the unit of the "
                "formula's time."
            )


def _round_steps(end: float) -> list[float]:
    """Return the round step sizes that have at most `_MAX_TIMES` multiples up to a time, the largest first."""
    year = _guess_year_length(end)
    if year:
        steps = [year * factor for factor in (5, 2, 1, 0.5)]
    else:
        power_of_ten = 10.0 ** math.floor(math.log10(end))
        steps = [power_of_ten * factor for factor in (5, 2, 1, 0.5, 0.2, 0.1)]
    return [step for step in steps if (_MAX_TIMES + 1) * step > end]


def _guess_year_length(end: float) -> float | None:
    """Return the length of a year in a grid's unknown unit, if its end is 2 to 25 whole years in days or months."""
    for length in _YEAR_LENGTHS:
        if end % length == 0 and 2 <= end / length <= 25:
            return length
    return None


def round_times(grid: Grid) -> list[float]:
    """Return the round times at which an interval ends, the roundest first. They do not depend on any data."""
    start, end, count = grid
    steps = _round_steps(end)
    # Twelve digits remove floating-point errors, such as that of 0.1 * 3.
    multiples = (float(f"{step * factor:.12g}") for step in steps for factor in range(1, _MAX_TIMES + 1))
    times = [time for time in dict.fromkeys(multiples) if interval_ending_at(time, grid) is not None]
    if len(times) >= _MIN_ROUND_TIMES:
        return times
    # Too few round times are on the grid, so use up to six evenly spaced grid points.
    stride = math.ceil(count / 6)
    return [start + (end - start) * index / count for index in range(stride, count, stride)] + [end]
