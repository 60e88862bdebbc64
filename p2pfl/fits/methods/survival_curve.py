"""Estimates one group's survival curve from its counts on a time grid, and limits what is released of it.

The estimate uses every interval of the grid. Disclosure control only selects times and rounds values afterwards.

Counts do not show whether a row was censored before or after the events of its interval. The estimate counts such a
row as half at risk, like a life table. The two extreme orders bound the Kaplan-Meier estimate of the exact times.

Source of the lower limit: Dorey and Korn, "Effective sample sizes for confidence intervals for survival
probabilities", 1987.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt
from scipy import special

from p2pfl.fits.methods.quartiles import round_step
from p2pfl.fits.pooling.sums import Floats
from p2pfl.fits.requests.request import Cell
from p2pfl.privacy.aggregation.totals import MIN_ROWS

Counts: TypeAlias = npt.NDArray[np.int64]

MAX_ERROR = 0.03  # the largest possible difference between a released value and the estimate from exact times
_VARIANCE_STEP = 1.1  # the factor by which censoring increases the variance is rounded to a power of this


class SurvivalCurve:
    """The curve of one group. Each array has one element per interval of the grid.

    Attributes:
        describable: The intervals at whose ends the value describes enough rows.
        accurate: Those of them at which the value is within `MAX_ERROR` of the estimate from exact times.
    """

    def __init__(self, events: Counts, censored_inside: Counts, censored_at_end: Counts) -> None:
        self.events, self.censored_inside = events, censored_inside
        self._censored = censored_inside + censored_at_end
        self._at_start = (events + self._censored)[::-1].cumsum()[::-1]
        self._at_end = self._at_start - events - censored_inside
        self.size = int(self._at_start[0])
        self.at_risk: Floats = self._at_start - censored_inside / 2
        lowest, self._survival, highest = (
            np.cumprod(1 - events / np.maximum(self._at_start - share * censored_inside, 1)) for share in (1, 0.5, 0)
        )
        self._grid_error = np.maximum(highest - self._survival, self._survival - lowest)
        self._greenwood = np.cumsum(events / np.maximum(self.at_risk * (self.at_risk - events), 0.5))
        self._precision = _rounding_step(self.size)
        is_describable = (self._at_start >= MIN_ROWS) & (self._at_end > 0) & (self.size - events.cumsum() >= MIN_ROWS)
        is_describable[-1] |= events.sum() == self.size  # a survival of 0 at an earlier time would date the last event
        self.describable: list[int] = np.flatnonzero(is_describable).tolist()
        self.accurate = [i for i in self.describable if self._grid_error[i] + self._precision / 2 <= MAX_ERROR]

    def release_times(self, candidates: Sequence[int]) -> list[int]:
        """Select one of the candidate intervals after every `MIN_ROWS` or more events."""
        events = self.events.cumsum()
        times: list[int] = []
        for index in candidates:
            if events[index] - (events[times[-1]] if times else 0) >= MIN_ROWS:
                times.append(index)
        # Survival at the end of follow-up is often the main result, so the last value moves there.
        return [*times[:-1], *candidates[-1:]] if times or not events[-1] else []

    def table(self, ends: Floats, times: Sequence[int], *, is_rounded: bool) -> list[dict[str, Cell]]:
        """Return one row for each released time, given the end of every interval."""
        event_free = self.size - np.append(0, self.events.cumsum()[times])
        censored = np.append(0, self._censored.cumsum()[times])
        if is_rounded:  # rounding the numbers at risk themselves would narrow down the censored rows with every step
            censored[censored <= MIN_ROWS] = 0  # with a lower limit, survival could prove that the limit was reached
            event_free, censored = ((total + MIN_ROWS // 2) // MIN_ROWS * MIN_ROWS for total in (event_free, censored))
        return [
            {
                "start": float(ends[times[step - 1]]) if step else 0.0,
                "time": float(ends[index]),
                "at_risk": int(event_free[step] - censored[step]),
                "events": int(event_free[step] - event_free[step + 1]),
                "censored": int(censored[step + 1] - censored[step]),
                **self._estimate(index, self._precision if is_rounded else None),
            }
            for step, index in enumerate(times)
        ]

    def median(self, ends: Floats, times: Sequence[int], table: Sequence[Mapping[str, Any]]) -> list[float | None]:
        """Return the times at which the curve and its two limits fall to 0.5, or None if that is after the table's end.

        These are the median and its 95% interval (Brookmeyer and Crowley, 1982). They use every interval with an event.
        A limit in an interval without one would show that a row was lost there.
        """
        starts, survival = np.append(0, ends[:-1]), np.append(1, self._survival)
        known = sorted({*np.flatnonzero(self.events[: times[-1] + 1]).tolist(), *times})
        estimates: dict[int, Mapping[str, Any]] = {i: self._estimate(i, None) for i in known if self._survival[i] < 1}

        def crossing(name: str) -> float | None:
            index = next((i for i, each in estimates.items() if round(each[name] or 0, 9) <= 0.5), None)
            if index is None:
                return None
            row = table[int(np.searchsorted(times, index))]
            if name != "survival" and row[name] is None:  # the limit could date the first or last event of a few rows
                return float(row["start" if name == "low" else "time"])
            share = float(name != "low")  # of the interval; the position among few events would reveal their number
            if name == "survival" and self.events[index] >= MIN_ROWS:
                share = round((survival[index] - 0.5) / (survival[index] - survival[index + 1]), 1)
            return float(f"{starts[index] + share * (ends[index] - starts[index]):.6g}")

        return [crossing(name) for name in ("survival", "low", "high")]

    def _estimate(self, index: int, precision: float | None) -> dict[str, Cell]:
        """Return survival, Greenwood's standard error, and a 95% interval that includes grid and rounding errors.

        The error and the interval are computed from rounded values, because they would reveal the omitted digits.
        """
        survival, margin = float(self._survival[index]), float(self._grid_error[index])
        inflation = self.size * self._greenwood[index] * survival / (1 - survival) if 0 < survival < 1 else 1.0
        if precision:
            survival = round(round(survival / precision) * precision, 12)
            margin = (round(margin / precision) + 0.5) * precision
            inflation = _VARIANCE_STEP ** round(math.log(inflation, _VARIANCE_STEP))
        error = low = high = None
        if 0 < survival < 1:
            error = math.sqrt(inflation * survival * (1 - survival) / self.size)
            power = math.exp(special.ndtri(0.975) * error / survival / -math.log(survival))  # on the log-log scale
            # Greenwood's error does not grow while rows are only censored, although the true survival may fall.
            thinning = self.at_risk[np.flatnonzero(self.events[: index + 1])[-1]] / self.at_risk[index]
            widening = math.sqrt(2 ** round(math.log2(thinning)) if precision else thinning)
            low, high = max(survival ** (power**widening) - margin, 0.0), min(survival ** (1 / power) + margin, 1.0)
        return {"survival": survival, "std_error": error, "low": low, "high": high, "precision": precision}


def _rounding_step(size: int) -> float:
    """Return the step to which survival is rounded. More digits would reveal the numbers at risk."""
    return 0.02 if size < 100 else min(0.01, round_step(5 / size))
