"""Finds rounded quartiles from pooled counts, without pooling any value.

A histogram around the mean locates the two order statistics on either side of each quartile. Its bins follow the
standard deviation, which is too wide for skewed values, so further sums divide only the bins that contain them.
"""

import math
from collections.abc import Sequence

import numpy as np

from p2pfl.fits.pooling.sums import Floats, Program, add_arrays
from p2pfl.fits.requests.request import Cell

QUARTILES = {"q1": 0.25, "median": 0.5, "q3": 0.75}
_HALF_BINS = 50  # the order statistics are within 2 standard deviations of the mean (Cantelli); a bin is at least 1/25
_REFINED_HALF_BINS = 6  # covers one bin of the previous histogram, with a margin
_MAX_HISTOGRAMS = 30
_ZERO_EDGES = (0.0, float(np.finfo(float).tiny))  # no relative precision would ever be reached at 0


class QuartileSearch:
    """The search for the quartiles of one variable, given local values and the moments over all owners."""

    def __init__(self, values: Floats, count: int, mean: float, std: float) -> None:
        self._sorted = np.sort(values)
        self._std = std
        # Each quartile lies between two order statistics. The three lower ones come first, and then the upper ones.
        self._fractional_ranks = (count - 1) * np.array(list(QUARTILES.values()))
        self._ranks = np.concatenate([np.floor(self._fractional_ranks), np.ceil(self._fractional_ranks)])
        self._estimates = np.full(len(self._ranks), mean)
        self._needs_refining = np.ones(len(self._ranks), dtype=bool)
        self._bin_width = largest_round_step(std / 10)
        self._bin_indices = self._bins_around_estimates(_HALF_BINS)

    @property
    def is_finished(self) -> bool:
        """Whether all order statistics are known precisely enough."""
        return not self._needs_refining.any()

    def local_counts(self) -> list[int]:
        """Return the numbers of local values below 0, up to 0, and below the upper edge of each bin."""
        upper_edges = (self._bin_indices + 0.5) * self._bin_width
        return list(np.searchsorted(self._sorted, [*_ZERO_EDGES, *upper_edges]))

    def refine(self, totals: Sequence[int]) -> None:
        """Update the estimates from the totals of `local_counts`, and choose ten times narrower bins."""
        below_zero, up_to_zero, *cumulative_counts = totals
        open_ranks = self._ranks[self._needs_refining]
        self._estimates[self._needs_refining] = self._locate_ranks(open_ranks, cumulative_counts)
        is_zero = (below_zero <= self._ranks) & (self._ranks < up_to_zero)
        is_too_coarse = self._bin_width > self._max_rounding_steps(self._estimates)
        self._needs_refining &= is_too_coarse & ~is_zero  # an order statistic of 0 is known exactly
        self._bin_width /= 10
        self._bin_indices = self._bins_around_estimates(_REFINED_HALF_BINS)

    def result(self) -> dict[str, Cell]:
        """Return the interpolated and rounded quartiles, if they were found, and their largest rounding step."""
        if not self.is_finished:
            return {}
        values = self._interpolate_quartiles()
        # A quartile is not reported more precisely than the histogram's bins.
        step_limits = np.maximum(self._max_rounding_steps(values), self._bin_width)
        steps = [largest_round_step(limit) for limit in step_limits]
        rounded = [_round_to_step(value, step) for value, step in zip(values, steps, strict=True)]
        q1, median, q3 = sorted(rounded)  # unequal steps can change the order
        return {"q1": q1, "median": median, "q3": q3, "precision": round_significant(max(steps), digits=1)}

    def _locate_ranks(self, ranks: Floats, cumulative_counts: Sequence[int]) -> Floats:
        """Return the center of the bin that contains each rank, given the counts below the bins' upper edges."""
        # Without its upper edge, the last bin also takes any higher rank.
        bin_of_rank = np.searchsorted(cumulative_counts[:-1], ranks, side="right")
        return np.asarray(self._bin_indices[bin_of_rank] * self._bin_width)

    def _interpolate_quartiles(self) -> Floats:
        """Interpolate each quartile linearly between the order statistics on either side of its fractional rank."""
        below, above = np.split(self._estimates, 2)  # the three lower order statistics come first
        fractions = self._fractional_ranks % 1
        return np.asarray(below + fractions * (above - below))

    def _max_rounding_steps(self, values: Floats) -> Floats:
        """Return the largest rounding step for each value, which is small beside both the value and the spread."""
        coarsest = 10.0 ** np.floor(np.log10(np.abs(values) / 25))  # a power of ten of at most 4% of the value
        finest = coarsest / 1e3  # keeps the step positive if all quartiles are equal
        interquartile_range = self._estimates.max() - self._estimates.min()
        steps = np.clip(interquartile_range / 5, finest, coarsest)
        return np.asarray(np.minimum(steps, self._std / 10))

    def _bins_around_estimates(self, half_bins: int) -> Floats:
        """Return the bins within `half_bins` of each unfinished estimate. Bin i is centered at i bin widths."""
        centers = np.round(self._estimates[self._needs_refining] / self._bin_width)
        return np.unique(np.add.outer(centers, np.arange(-half_bins, half_bins + 1)))


def find_quartiles(searches: Sequence[QuartileSearch]) -> Program[list[dict[str, Cell]]]:
    """Run several searches in the same sums, and return their results."""
    for _ in range(_MAX_HISTOGRAMS):
        local = {search: search.local_counts() for search in searches if not search.is_finished}
        if not local:
            break
        totals = yield from add_arrays(list(local.values()))
        for search, counts in zip(local, totals, strict=True):
            search.refine(list(counts.astype(int)))
    return [search.result() for search in searches]


def largest_round_step(limit: float) -> float:
    """Return the largest of 1, 2 or 5 times a power of ten that does not exceed a limit."""
    power = 10.0 ** math.floor(math.log10(limit))
    for factor in (5, 2):
        if factor * power <= limit:
            return factor * power
    return power


def round_significant(value: float, digits: int) -> float:
    """Round a value to a number of significant digits."""
    return float(f"{value:.{digits}g}")


def _round_to_step(value: float, step: float) -> float:
    """Round a value to a multiple of `step`, without a floating-point error such as that of 3 * 0.1."""
    return round_significant(round(value / step) * step, digits=15)
