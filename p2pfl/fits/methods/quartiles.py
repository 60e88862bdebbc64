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
        self._positions = (count - 1) * np.array(list(QUARTILES.values()))
        self._ranks = np.concatenate([np.floor(self._positions), np.ceil(self._positions)])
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
        below_zero, up_to_zero, *cumulative = totals
        # Without its upper edge, the last bin also takes any higher rank.
        bin_of_rank = np.searchsorted(cumulative[:-1], self._ranks[self._needs_refining], side="right")
        self._estimates[self._needs_refining] = self._bin_indices[bin_of_rank] * self._bin_width
        is_zero = (below_zero <= self._ranks) & (self._ranks < up_to_zero)
        is_too_coarse = self._bin_width > self._max_rounding_steps(self._estimates)
        self._needs_refining &= is_too_coarse & ~is_zero  # an order statistic of 0 is known exactly
        self._bin_width /= 10
        self._bin_indices = self._bins_around_estimates(_REFINED_HALF_BINS)

    def result(self) -> dict[str, Cell]:
        """Return the interpolated and rounded quartiles, if they were found, and their largest rounding step."""
        if not self.is_finished:
            return {}
        below, above = self._estimates.reshape(2, -1)
        fractions = self._positions % 1
        values = below + fractions * (above - below)
        steps = [largest_round_step(max(tolerance, self._bin_width)) for tolerance in self._max_rounding_steps(values)]
        # Formatting removes floating-point errors. Sorting restores the order, which unequal steps can change.
        rounded = sorted(float(f"{round(value / step) * step:.15g}") for value, step in zip(values, steps, strict=True))
        return {**dict(zip(QUARTILES, rounded, strict=True)), "precision": float(f"{max(steps):.1g}")}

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
