"""Finds the rows whose inputs equal or nearly equal those of a trained row, and tests whether chance explains them.

Both tables are given as cell hashes of shape [columns, rows]. The hash of several cells is the sum of their hashes. A
twin of a row is another row with the same inputs. A near twin differs from the row in one column.
"""

from dataclasses import dataclass
from itertools import combinations
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from p2pfl.privacy.row_sketch import Words

Mask: TypeAlias = npt.NDArray[np.bool_]

# Limits for the expected number of other people with the same inputs, with the same inputs except for one, and with the
# same inputs except for two. The columns are taken as independent.
_MAX_TWINS, _MAX_NEAR_TWINS, _MAX_DISTANT_TWINS = 0.2, 1e-4, 1e-2
_CHANCE_LEVEL = 1e-3  # the probability that a file of new rows has enough matches to count as reused
_MAX_DEPENDENCE = 20  # the factor by which correlated columns may make equal inputs more frequent
_MAX_MISSING_RATIO = 0.25  # a reused file lacks at most this fraction of the rows that a new file would lack
_MAX_BLOCKS = 16  # a wider table is compared in blocks of columns, because the work grows with the number of pairs


@dataclass(frozen=True)
class ChanceLimits:
    """How many matches a file can have although all of its rows are new.

    Attributes:
        equal: The number of rows with the inputs of a trained row.
        near: The number of rows that differ from a trained row in one column.
    """

    equal: int
    near: int


class TrainedInputs:
    """The inputs of the trained rows, with the frequencies that state how well each row identifies a person.

    Attributes:
        is_distinctive: The rows whose inputs another person would rarely have.
    """

    def __init__(self, cells: Words) -> None:
        self._cells, self._rows = cells, cells.shape[1]
        self._inputs: Words = cells.sum(axis=0)
        self._repeats = _repeats(self._inputs)
        self._counts = np.array([_repeats(column) for column in cells])
        self._log_fractions = np.log(self._counts / self._rows)
        self._log_twins = np.log(self._rows) + self._log_fractions.sum(axis=0)
        self._twins = self._rows * np.prod((self._counts - 1) / self._rows, axis=0)
        self.is_distinctive: Mask = self._twins < _MAX_TWINS

    def equal(self, cells: Words, *, only_distinctive: bool = False) -> Mask:
        """Return which rows have the inputs of a trained row."""
        return np.isin(cells.sum(axis=0), self._inputs[self.is_distinctive] if only_distinctive else self._inputs)

    def equal_without_column(self, cells: Words, *, detect_changed_column: bool) -> Mask:
        """Return for each column which rows equal a trained row in all other columns, shape [columns, rows].

        The other columns must identify the trained row, unless the column has changed in most rows, as an age does from
        year to year.
        """
        inputs, masks = cells.sum(axis=0), []
        for column, new_cells in enumerate(cells):
            old_rest, new_rest = self._inputs - self._cells[column], inputs - new_cells
            has_changed = (
                detect_changed_column
                and (_repeats(old_rest) == 1).mean() > 1 - _MAX_TWINS
                and np.isin(old_rest, new_rest).mean() > 0.5
            )
            masks.append(np.isin(new_rest, old_rest if has_changed else old_rest[self._is_rare_without(column)]))
        return np.array(masks)

    def chance_limits(self, near_matches: Mask) -> ChanceLimits:
        """Return the limits for a file, given which of its rows differ from a trained row only in each column.

        New rows match as often as the trained rows match each other. Duplicated records and repeated visits would raise
        that rate, so it needs other evidence. Chance makes rows that differ in one column more frequent than equal
        rows, and rows that differ in two columns more frequent still.
        """
        from scipy.stats import binom

        def upper_rate(rows: int) -> float:
            return float((rows + 3 * np.sqrt(2 * rows) + 1) / self._rows)  # three standard errors above

        def limit(rate: float) -> int:
            return int(binom.isf(_CHANCE_LEVEL, near_matches.shape[1], min(1.0, rate)))

        repeated = int((self._repeats > 1).sum())
        distant, extrapolated_rate = self._compare_without_two_columns()
        rate = min(upper_rate(repeated), _MAX_DEPENDENCE * max(self._independent_twin_rate(), extrapolated_rate))
        if not distant:
            return ChanceLimits(limit(rate), 0)
        near_twins = self._has_near_twin()
        near = min(int(near_twins.any(axis=0).sum()), distant)
        explained_by_column = [  # chance affects the same columns as among the trained rows
            min(int(matches.sum()), limit(upper_rate(int(trained.sum()))))
            for matches, trained in zip(near_matches, near_twins, strict=True)
        ]
        return ChanceLimits(
            equal=limit(max(rate, upper_rate(min(repeated, near)))),
            near=min(limit(upper_rate(near)), sum(explained_by_column)),
        )

    def _is_rare_without(self, column: int) -> Mask:
        is_rare: Mask = self._log_twins - self._log_fractions[column] < np.log(_MAX_NEAR_TWINS)
        return is_rare

    def _independent_twin_rate(self) -> float:
        """Return the expected number of twins of a new row, if the columns are independent."""
        # A value can recur even if no trained value does, so each column counts as having one more equal pair.
        equal_pairs = (self._counts - 1).sum(axis=1) + 1
        return float(max(self._twins.mean(), self._rows * np.prod(equal_pairs / self._rows**2)))

    def _has_near_twin(self) -> Mask:
        """Return for each column the rows that differ from another one only in that column, shape [columns, rows]."""
        return np.array(
            [
                self._is_rare_without(column) & (_repeats(self._inputs - cells) > self._repeats)
                for column, cells in enumerate(self._cells)
            ]
        )

    def _compare_without_two_columns(self) -> tuple[int, float]:
        """Return two measures of how much the columns depend on each other. Duplicated records raise neither.

        Returns:
            The number of rows that differ from another one in two columns, where independent columns would rarely do
            so. Then the expected number of twins of a new row, if any two columns are independent given the others.
        """
        blocks = np.array_split(np.arange(len(self._cells)), min(len(self._cells), _MAX_BLOCKS))
        hashes = [self._cells[block].sum(axis=0) for block in blocks]
        log_fractions = [self._log_fractions[block].sum(axis=0) for block in blocks]
        near_twins = [_repeats(self._inputs - cells) - self._repeats for cells in hashes]
        has_distant_twin = np.zeros(self._rows, dtype=np.bool_)
        near_products = distant_total = 0.0
        for first, second in combinations(range(len(blocks)), 2):
            closer_rows = self._repeats + near_twins[first] + near_twins[second]
            distant_twins = _repeats(self._inputs - hashes[first] - hashes[second]) - closer_rows
            is_rare = self._log_twins - log_fractions[first] - log_fractions[second] < np.log(_MAX_DISTANT_TWINS)
            has_distant_twin |= is_rare & (distant_twins > 0)
            near_products += near_twins[first].mean() * near_twins[second].mean()
            distant_total += distant_twins.mean()
        # In a 2x2 table of independent columns, the products of the two diagonals are equal.
        twins = min(near_products / distant_total, distant_total) if distant_total else 0.0
        return int(has_distant_twin.sum()), float(twins)


def covers_beyond_chance(recorded: Words, rows: Words) -> bool:
    """Return whether `rows` lack far fewer of the recorded rows than a new sample of the same size would.

    Both arguments hold one hash per row. The recorded rows must have few distinct values, because their frequencies
    stand for those of the population.
    """
    from scipy.stats import poisson

    values, counts = np.unique(recorded, return_counts=True)
    missing = np.maximum(counts - count_among(values, rows), 0).sum()
    means = counts * len(rows) / len(recorded)
    expected = (counts * poisson.cdf(counts - 1, means) - means * poisson.cdf(counts - 2, means)).sum()
    return bool(missing + 1 < _MAX_MISSING_RATIO * expected)


def count_among(values: Words, among: Words) -> npt.NDArray[np.int64]:
    """Return how often each value occurs in `among`."""
    among = np.sort(among)
    return np.searchsorted(among, values, "right") - np.searchsorted(among, values, "left")


def _repeats(values: Words) -> npt.NDArray[np.intp]:
    """Return how often each value occurs."""
    _, positions, counts = np.unique(values, return_inverse=True, return_counts=True)
    return counts[positions]
