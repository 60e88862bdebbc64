"""Estimates one group's survival curve from its counts on a time grid, and limits what is released of it.

The estimate uses every interval of the grid. Disclosure control only selects times and rounds values afterwards.

Counts do not show whether a row was censored before or after the events of its interval. The estimate counts such a
row as half at risk, like a life table. The two extreme orders bound the Kaplan-Meier estimate of the exact times.

Source of the lower limit: Dorey and Korn, "Effective sample sizes for confidence intervals for survival
probabilities", 1987.
"""

import math
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt
from scipy.special import ndtri as normal_quantile

from p2pfl.fits.methods.quartiles import largest_round_step
from p2pfl.fits.pooling.sums import Floats
from p2pfl.fits.requests.request import Cell
from p2pfl.privacy.aggregation.totals import MIN_ROWS

Counts: TypeAlias = npt.NDArray[np.int64]

MAX_ERROR = 0.03  # the largest possible difference between a released value and the estimate from exact times
MAX_LINE_ERROR = 0.06  # the same for any point of a line between two released values
_VARIANCE_STEP = 1.2  # the factor by which censoring increases the variance is rounded to a power of this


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
        self.size = int(self._at_risk_at_start[0])
        self.at_risk: Floats = self._at_risk_at_start - censored_inside / 2

        self._survival = _product_limit(events, self.at_risk)
        self._lowest_at_end = _product_limit(
            events, self._at_risk_at_start - censored_inside
        )  # if censoring precedes the events
        highest = _product_limit(events, self._at_risk_at_start)  # if it follows them
        self._highest_at_start = np.append(1, highest[:-1])
        self._cumulative_events: list[int] = events.cumsum().tolist()
        self._grid_error = np.maximum(highest - self._survival, self._survival - self._lowest_at_end)
        self._greenwood_sums = np.cumsum(events / np.maximum(self.at_risk * (self.at_risk - events), 0.5))
        self._precision = _rounding_step(self.size)

        event_free = self.size - events.cumsum()
        is_safe = (self._at_risk_at_start >= MIN_ROWS) & (self._at_risk_at_end > 0) & (event_free >= MIN_ROWS)
        if events.sum() == self.size:  # a survival of 0 is shown only at the grid's end, where it dates no event
            is_safe[-1] = True
        self.safe_intervals: list[int] = np.flatnonzero(is_safe).tolist()
        self.accurate_intervals = [
            i for i in self.safe_intervals if self._grid_error[i] + self._precision / 2 <= MAX_ERROR
        ]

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
        # These two arrays start at time 0, so table row i runs from their element i to element i + 1.
        event_free = self.size - np.append(0, self.events.cumsum()[times])
        censored = np.append(0, self._censored.cumsum()[times])
        # The rows that reach the end of the grid are censored there, but are still at risk.
        lost_to_follow_up = np.append(self._censored[:-1], self.censored_inside[-1]).cumsum()[times]
        if is_rounded:  # the table's counts derive from these rounded totals, so comparing them reveals no more
            event_free = _round_counts(event_free)
            censored = _round_censored(censored)
            lost_to_follow_up = _round_censored(lost_to_follow_up)
        estimates = [self._estimate(index, self._precision if is_rounded else None) for index in times]
        has_line = self._has_accurate_lines(ends, times, np.array([each["survival"] for each in estimates]))
        return [
            {
                "start": float(ends[times[step - 1]]) if step else 0.0,
                "time": float(ends[index]),
                "at_risk": int(event_free[step] - censored[step]),
                "events": int(event_free[step] - event_free[step + 1]),
                "censored": int(censored[step + 1] - censored[step]),
                **estimates[step],
                "remaining": max(int(event_free[step + 1] - lost_to_follow_up[step]), 0),
                "has_line": int(has_line[step]),
            }
            for step, index in enumerate(times)
        ]

    def _has_accurate_lines(self, ends: Floats, times: Sequence[int], values: Floats) -> list[bool]:
        """Return whether the straight line to each value is within `MAX_LINE_ERROR` of every possible exact curve."""
        # The lines start with a survival of 1 at time 0. Evaluate them at every edge of the grid.
        line = np.interp(np.append(0, ends), np.append(0, ends[times]), np.append(1, values))
        curve_above_line = self._highest_at_start - line[1:]
        curve_below_line = line[:-1] - self._lowest_at_end
        error_by_interval = np.maximum(curve_above_line, curve_below_line).round(9)
        released_edges = [0, *(index + 1 for index in times)]
        return [bool(error_by_interval[start:end].max() <= MAX_LINE_ERROR) for start, end in pairwise(released_edges)]

    def median(self, ends: Floats, times: Sequence[int], table: Sequence[Mapping[str, Any]]) -> list[float | None]:
        """Return the times at which the curve and its two limits fall to 0.5, or None if that is after the table's end.

        These are the median and its 95% interval (Brookmeyer and Crowley, 1982). Only the released intervals
        (`times`) and those with an event are searched, since a crossing elsewhere would reveal a censored row.
        """
        starts = np.append(0, ends[:-1])
        with_events = np.flatnonzero(self.events[: times[-1] + 1]).tolist()
        intervals = [index for index in sorted({*with_events, *times}) if self._survival[index] < 1]
        estimates: dict[int, Mapping[str, Any]] = {index: self._estimate(index, precision=None) for index in intervals}

        def crossing_time(column: str) -> float | None:
            """Return the time at which the column "survival", "low" or "high" first falls to 0.5."""
            # A limit is None once survival has reached 0, which counts as crossed.
            crossed = [index for index in intervals if round(estimates[index][column] or 0, 9) <= 0.5]
            if not crossed:
                return None
            index = crossed[0]
            row = table[int(np.searchsorted(times, index))]  # the released row that covers this interval
            if column == "survival":
                fraction = self._median_position(index)
            elif row[column] is None:  # the table withholds this limit, so be no more precise than its row
                return float(row["start" if column == "low" else "time"])
            else:
                fraction = 0.0 if column == "low" else 1.0  # rounds the limits outward
            time = starts[index] + fraction * (ends[index] - starts[index])
            return float(f"{time:.6g}")

        return [crossing_time(column) for column in ("survival", "low", "high")]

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
        survival = float(self._survival[index])
        margin = float(self._grid_error[index])
        inflation = 1.0  # Greenwood's variance, divided by the binomial variance without censoring
        if 0 < survival < 1:
            inflation = self.size * self._greenwood_sums[index] * survival / (1 - survival)
        if precision:
            survival = round(round(survival / precision) * precision, 12)
            margin = (round(margin / precision) + 0.5) * precision  # half a step covers the rounding of survival
            inflation = _VARIANCE_STEP ** round(math.log(inflation, _VARIANCE_STEP))
        error = low = high = None
        if 0 < survival < 1:
            error = math.sqrt(inflation * survival * (1 - survival) / self.size)
            power = math.exp(normal_quantile(0.975) * error / survival / -math.log(survival))  # on the log-log scale
            widening = self._lower_limit_widening(index, is_rounded=bool(precision))
            low = max(survival ** (power**widening) - margin, 0.0)
            high = min(survival ** (1 / power) + margin, 1.0)
        return {"survival": survival, "std_error": error, "low": low, "high": high, "precision": precision}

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
    chosen = {name: curve.priority_times(candidates[name], requested) for name, curve in curves.items()}
    common = []
    for index in preferred:
        still_followed = [name for name in curves if index <= curves[name].accurate_intervals[-1]]
        lacking = [name for name in still_followed if index not in chosen[name]]
        if all(
            index in candidates[name] and curves[name].is_separated_by_events(index, chosen[name]) for name in lacking
        ):
            common.append(index)
            for name in lacking:
                chosen[name].append(index)
    ordered = [*common, *preferred]
    return {name: curve.release_times(candidates[name], requested, ordered) for name, curve in curves.items()}


def _product_limit(events: Counts, at_risk: Floats | Counts) -> Floats:
    """Return the product-limit estimate of survival at the end of each interval."""
    return np.asarray(np.cumprod(1 - events / np.maximum(at_risk, 1)))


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
