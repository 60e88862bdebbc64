"""Estimates one group's survival curve from its counts on a time grid, and limits what is released of it.

The estimate uses every interval of the grid. Disclosure control only selects times and rounds values afterwards.

Counts do not show whether a row was censored before or after the events of its interval. The estimate counts such a
row as half at risk, like a life table. The two extreme orders bound the Kaplan-Meier estimate of the exact times.

Source of the lower limit: Dorey and Korn, "Effective sample sizes for confidence intervals for survival
probabilities", 1987.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt
from scipy.special import ndtri as normal_quantile

from p2pfl.fits.methods.quartiles import largest_round_step, round_significant
from p2pfl.fits.pooling.sums import Floats
from p2pfl.fits.requests.request import Cell
from p2pfl.limits import MIN_ROWS

Counts: TypeAlias = npt.NDArray[np.int64]

MAX_ERROR = 0.03  # the largest possible difference between a released value and the estimate from exact times
MAX_LINE_ERROR = 0.06  # the same for any point of a line between two released values
_VARIANCE_STEP = 1.2  # the factor by which censoring increases the variance is rounded to a power of this


@dataclass(frozen=True)
class _SurvivalBounds:
    """The range of the Kaplan-Meier estimate from exact times, at the end of each interval."""

    lowest: Floats
    highest: Floats


@dataclass(frozen=True)
class _PeriodCounts:
    """The counts of a curve's table, for each period from one released time to the next."""

    at_risk: Counts  # at the period's start
    events: Counts
    censored: Counts
    remaining: Counts  # at risk at its end


class SurvivalCurve:
    """The curve of one group. Each array has one element per interval of the grid.

    Attributes:
        size: The number of rows in the group.
        at_risk: The effective number at risk, in which a row that is censored inside the interval counts half.
        safe_intervals: The intervals at whose ends the value describes enough rows.
        accurate_intervals: Those of them at which the value is within `MAX_ERROR` of the estimate from exact times.
    """

    def __init__(self, events: Counts, censored_inside: Counts, censored_at_end: Counts) -> None:
        self.events = events
        self.censored_inside = censored_inside
        self._censored = censored_inside + censored_at_end
        leaving = events + self._censored
        self._at_risk_at_start = leaving[::-1].cumsum()[::-1]  # the rows that leave in this interval or later
        self._at_risk_at_end = self._at_risk_at_start - events - censored_inside
        self.at_risk: Floats = self._at_risk_at_start - censored_inside / 2  # as in a life table
        self.size = int(self._at_risk_at_start[0])
        self._cumulative_events: list[int] = events.cumsum().tolist()

        self._survival = _product_limit(events, self.at_risk)
        self._greenwood_sums = _greenwood_sums(events, self.at_risk)
        self._bounds = _bound_exact_curve(events, censored_inside, self._at_risk_at_start)
        self._precision = _rounding_step(self.size)
        self.safe_intervals = self._find_safe_intervals()
        self.accurate_intervals = [index for index in self.safe_intervals if self._is_accurate(index)]

    def _find_safe_intervals(self) -> list[int]:
        """Return the intervals that start with enough rows at risk, and end with enough rows without an event."""
        event_free = self.size - self.events.cumsum()
        is_safe = (self._at_risk_at_start >= MIN_ROWS) & (self._at_risk_at_end > 0) & (event_free >= MIN_ROWS)
        if self.events.sum() == self.size:  # a survival of 0 is shown only at the grid's end, where it dates no event
            is_safe[-1] = True
        return [int(index) for index in np.flatnonzero(is_safe)]

    def _is_accurate(self, index: int) -> bool:
        """Return whether the errors from the grid and from rounding stay within `MAX_ERROR` at an interval's end."""
        return self._grid_error(index) + self._precision / 2 <= MAX_ERROR

    def _grid_error(self, index: int) -> float:
        """Return how far the survival at an interval's end can be from the estimate from exact times."""
        survival = self._survival[index]
        return float(max(self._bounds.highest[index] - survival, survival - self._bounds.lowest[index]))

    def is_separated_by_events(self, index: int, times: Sequence[int], *, allow_no_events: bool = False) -> bool:
        """Return whether at least `MIN_ROWS` events separate an interval's end from time 0 and from all `times`.

        Args:
            times: The indices of the intervals that are already selected.
            allow_no_events: Whether a gap without any event is also allowed.
        """
        if index in times:
            return False
        totals = [0, *(self._cumulative_events[time] for time in times)]
        gaps = (abs(self._cumulative_events[index] - total) for total in totals)
        return all(gap >= MIN_ROWS or (allow_no_events and gap == 0) for gap in gaps)

    def priority_times(self, candidates: Sequence[int], requested: Sequence[int]) -> list[int]:
        """Select the intervals that have priority: the requested candidates, and the latest possible candidate.

        Each must be separated by enough events from those selected before it.
        """
        times: list[int] = []
        for index in requested:
            if index in candidates and self.is_separated_by_events(index, times, allow_no_events=True):
                times.append(index)
        for index in reversed(candidates):
            if index in times:
                break
            # Repeating a value would show that the next event comes just afterwards, unless no event follows.
            is_after_last_event = self._cumulative_events[index] == self._cumulative_events[-1]
            if self.is_separated_by_events(index, times, allow_no_events=is_after_last_event):
                return [*times, index]
        return times

    def release_times(
        self, candidates: Sequence[int], requested: Sequence[int] = (), preferred: Sequence[int] = ()
    ) -> list[int]:
        """Select the intervals whose values are released, so that enough events separate them.

        The requested candidates and the latest one have priority, then the preferred ones, and then all others.
        """
        times = self.priority_times(candidates, requested)
        for index in (*preferred, *candidates):
            if index in candidates and self.is_separated_by_events(index, times):
                times.append(index)
        return sorted(times)

    def table(self, ends: Floats, times: Sequence[int], *, is_rounded: bool) -> list[dict[str, Cell]]:
        """Return one row for each released time, given the end of every interval."""
        edges = np.append(0.0, ends[times])
        counts = self._counts_by_period(times, is_rounded=is_rounded)
        estimates = [self._estimate(index, self._precision if is_rounded else None) for index in times]
        has_line = self._has_accurate_lines(ends, times, np.array([each["survival"] for each in estimates]))
        return [
            {
                "start": float(start),
                "time": float(end),
                "at_risk": int(counts.at_risk[period]),
                "events": int(counts.events[period]),
                "censored": int(counts.censored[period]),
                **estimates[period],
                "remaining": int(counts.remaining[period]),
                "has_line": int(has_line[period]),
            }
            for period, (start, end) in enumerate(pairwise(edges))
        ]

    def _counts_by_period(self, times: Sequence[int], *, is_rounded: bool) -> _PeriodCounts:
        """Return the counts of the periods that end at the released `times`."""
        # These two totals start at time 0, so [:-1] refers to the starts of the periods, and [1:] to their ends.
        event_free = self.size - np.append(0, self.events.cumsum()[times])
        censored = np.append(0, self._censored.cumsum()[times])
        # The rows that reach the end of the grid are censored there, but are not lost to follow-up.
        lost_by_interval = np.append(self._censored[:-1], self.censored_inside[-1])
        lost = lost_by_interval.cumsum()[times]
        if is_rounded:  # all counts derive from these rounded totals, so comparing them reveals no more
            event_free = _round_counts(event_free)
            censored = _round_censored(censored)
            lost = _round_censored(lost)
        return _PeriodCounts(
            at_risk=event_free[:-1] - censored[:-1],
            events=event_free[:-1] - event_free[1:],
            censored=censored[1:] - censored[:-1],
            remaining=np.maximum(event_free[1:] - lost, 0),
        )

    def _has_accurate_lines(self, ends: Floats, times: Sequence[int], values: Floats) -> list[bool]:
        """Return whether the straight line to each value is within `MAX_LINE_ERROR` of every possible exact curve."""
        # The lines start with a survival of 1 at time 0. Evaluate them at every edge of the grid.
        line = np.interp(np.append(0, ends), np.append(0, ends[times]), np.append(1, values))
        # Both the curve and the line fall, so the worst case in an interval compares one's start with the other's end.
        highest_at_start = np.append(1, self._bounds.highest[:-1])
        curve_above_line = highest_at_start - line[1:]
        curve_below_line = line[:-1] - self._bounds.lowest
        error_by_interval = np.maximum(curve_above_line, curve_below_line).round(9)
        released_edges = [0, *(index + 1 for index in times)]
        return [bool(error_by_interval[start:end].max() <= MAX_LINE_ERROR) for start, end in pairwise(released_edges)]

    def median(self, ends: Floats, times: Sequence[int], table: Sequence[Mapping[str, Any]]) -> list[float | None]:
        """Return the times at which the curve and its two limits fall to 0.5, or None if that is after the table's end.

        These are the median and its 95% interval (Brookmeyer and Crowley, 1982). Only the released intervals
        (`times`) and those with an event are searched, since a crossing elsewhere would reveal a censored row.
        """
        with_events = np.flatnonzero(self.events[: times[-1] + 1]).tolist()
        searched = [index for index in sorted({*with_events, *times}) if self._survival[index] < 1]
        estimates = {index: self._estimate(index, precision=None) for index in searched}
        crossing_times: list[float | None] = []
        for column in ("survival", "low", "high"):
            index = _first_interval_at_half(estimates, column)
            if index is None:
                crossing_times.append(None)
            else:
                covering_row = table[int(np.searchsorted(times, index))]
                crossing_times.append(self._crossing_time(column, index, ends, covering_row))
        return crossing_times

    def _crossing_time(self, column: str, index: int, ends: Floats, covering_row: Mapping[str, Any]) -> float:
        """Return the time to report for the column "survival", "low" or "high", which falls to 0.5 in an interval.

        The limits are rounded outward: to the interval's edges, or to those of its table row if that row omits them.
        """
        if column == "survival":
            return _time_in_interval(ends, index, fraction=self._median_position(index))
        is_omitted = covering_row[column] is None
        if column == "low":
            return float(covering_row["start"]) if is_omitted else _time_in_interval(ends, index, fraction=0.0)
        return float(covering_row["time"]) if is_omitted else _time_in_interval(ends, index, fraction=1.0)

    def _median_position(self, index: int) -> float:
        """Interpolate where in an interval the survival falls to 0.5, from 0 at its start to 1 at its end."""
        if self.events[index] < MIN_ROWS:  # use the end, because a position among few events would reveal their number
            return 1.0
        before = self._survival[index - 1] if index else 1.0
        after = self._survival[index]
        return float(round((before - 0.5) / (before - after), 1))

    def _estimate(self, index: int, precision: float | None) -> dict[str, Cell]:
        """Return survival, Greenwood's standard error, and a 95% interval that includes grid and rounding errors.

        The error and the interval are computed from rounded values, because they would reveal the omitted digits.
        """
        survival, margin = self._survival_and_margin(index, precision)
        if not 0 < survival < 1:
            return {"survival": survival, "std_error": None, "low": None, "high": None, "precision": precision}
        is_rounded = precision is not None
        inflation = self._variance_inflation(index, is_rounded=is_rounded)
        error = math.sqrt(inflation * survival * (1 - survival) / self.size)
        low, high = _log_log_interval(survival, error, self._lower_limit_widening(index, is_rounded=is_rounded))
        return {
            "survival": survival,
            "std_error": error,
            "low": max(low - margin, 0.0),
            "high": min(high + margin, 1.0),
            "precision": precision,
        }

    def _survival_and_margin(self, index: int, precision: float | None) -> tuple[float, float]:
        """Return the survival at an interval's end, rounded to any `precision`, and its grid and rounding error."""
        survival = float(self._survival[index])
        grid_error = self._grid_error(index)
        if precision is None:
            return survival, grid_error
        survival_steps = round(survival / precision)
        margin_steps = round(grid_error / precision) + 0.5  # half a step covers the rounding of survival
        return round(survival_steps * precision, 12), margin_steps * precision

    def _variance_inflation(self, index: int, *, is_rounded: bool) -> float:
        """Return Greenwood's variance, divided by the binomial variance without censoring. Needs 0 < survival < 1."""
        survival = float(self._survival[index])
        inflation = float(self.size * self._greenwood_sums[index] * survival / (1 - survival))
        if is_rounded:
            return _VARIANCE_STEP ** round(math.log(inflation, _VARIANCE_STEP))
        return inflation

    def _lower_limit_widening(self, index: int, *, is_rounded: bool) -> float:
        """Return the factor on the standard error of the lower limit, for the rows censored since the last event.

        Greenwood's error does not grow while rows are only censored, although the true survival may fall.
        """
        last_event = np.flatnonzero(self.events[: index + 1])[-1]
        at_risk_ratio = self.at_risk[last_event] / self.at_risk[index]
        if is_rounded:  # to a power of 2, which hides the numbers at risk
            at_risk_ratio = 2 ** round(math.log2(at_risk_ratio))
        return math.sqrt(at_risk_ratio)


def select_times(
    curves: Mapping[str, SurvivalCurve],
    candidates: Mapping[str, Sequence[int]],
    requested: Sequence[int],
    preferred: Sequence[int],
) -> dict[str, list[int]]:
    """Return the released intervals of each group. Among the `preferred`, those that suit all groups come first."""
    common = _find_common_times(curves, candidates, requested, preferred)
    ordered = [*common, *preferred]
    return {name: curve.release_times(candidates[name], requested, ordered) for name, curve in curves.items()}


def _find_common_times(
    curves: Mapping[str, SurvivalCurve],
    candidates: Mapping[str, Sequence[int]],
    requested: Sequence[int],
    preferred: Sequence[int],
) -> list[int]:
    """Greedily select the `preferred` intervals that every group whose curve reaches that far can release."""
    chosen = {name: curve.priority_times(candidates[name], requested) for name, curve in curves.items()}

    def can_add(group: str, index: int) -> bool:
        return index in candidates[group] and curves[group].is_separated_by_events(index, chosen[group])

    common = []
    for index in preferred:
        still_followed = [name for name in curves if index <= curves[name].accurate_intervals[-1]]
        groups_without_it = [name for name in still_followed if index not in chosen[name]]
        if all(can_add(name, index) for name in groups_without_it):
            common.append(index)
            for name in groups_without_it:
                chosen[name].append(index)
    return common


def _first_interval_at_half(estimates: Mapping[int, Mapping[str, Any]], column: str) -> int | None:
    """Return the first interval in which a column of the estimates is at most 0.5, up to floating-point errors."""
    for index, estimate in estimates.items():
        value = estimate[column]
        if value is None or round(value, 9) <= 0.5:  # a limit is None once survival has reached 0
            return index
    return None


def _time_in_interval(ends: Floats, index: int, fraction: float) -> float:
    """Return the time at a fraction of the way through an interval, with 6 significant digits."""
    start = ends[index - 1] if index else 0.0
    return round_significant(start + fraction * (ends[index] - start), digits=6)


def _product_limit(events: Counts, at_risk: Floats | Counts) -> Floats:
    """Return the product-limit estimate of survival at the end of each interval."""
    return np.asarray(np.cumprod(1 - events / np.maximum(at_risk, 1)))


def _bound_exact_curve(events: Counts, censored_inside: Counts, at_risk_at_start: Counts) -> _SurvivalBounds:
    """Bound survival: it is lowest if censoring precedes the events of each interval, and highest if it follows."""
    return _SurvivalBounds(
        lowest=_product_limit(events, at_risk_at_start - censored_inside),
        highest=_product_limit(events, at_risk_at_start),
    )


def _greenwood_sums(events: Counts, at_risk: Floats) -> Floats:
    """Return Greenwood's variance of the logarithm of survival, at the end of each interval."""
    denominators = np.maximum(at_risk * (at_risk - events), 0.5)  # avoids dividing by 0 once no row survives
    return np.asarray(np.cumsum(events / denominators))


def _log_log_interval(survival: float, error: float, lower_widening: float) -> tuple[float, float]:
    """Return the 95% interval from the scale log(-log(survival)). The lower limit's margin is widened by a factor."""
    log_log_margin = normal_quantile(0.975) * error / survival / -math.log(survival)
    # Adding m on that scale raises survival to the power exp(m).
    exponent = math.exp(log_log_margin)
    widened_exponent = exponent**lower_widening
    return survival**widened_exponent, survival ** (1 / exponent)


def _round_counts(counts: Counts) -> Counts:
    """Round counts to the nearest multiple of `MIN_ROWS`."""
    return (counts + MIN_ROWS // 2) // MIN_ROWS * MIN_ROWS


def _round_censored(counts: Counts) -> Counts:
    """Round counts of censored rows to multiples of `MIN_ROWS`, but report up to `MIN_ROWS` as 0.

    Rounding a small count up would give a lower bound, which together with the survival could reveal the exact count.
    """
    return _round_counts(np.where(counts <= MIN_ROWS, 0, counts))


def _rounding_step(size: int) -> float:
    """Return the step to which survival is rounded. More digits would reveal the numbers at risk."""
    return 0.02 if size < 100 else min(0.01, largest_round_step(5 / size))
