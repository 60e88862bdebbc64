"""Finds the rows whose inputs equal or nearly equal those of a trained row.

A table is given as cell hashes of shape [columns, rows]. The hash of several cells is the sum of their hashes. A twin
of a row is another row with the same inputs. A near twin differs from the row in one column, and a distant twin in two.
"""

from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from p2pfl.privacy.row_sketch import Words

Mask: TypeAlias = npt.NDArray[np.bool_]

# Limits for the expected number of other people with the same inputs, and with the same inputs except for one.
MAX_TWINS, _MAX_NEAR_TWINS = 0.2, 1e-4


class TrainedInputs:
    """The inputs of the trained rows, and how well they identify a person if the columns are independent.

    Attributes:
        cells: The hash of each cell.
        hashes: The hash of each row.
        repeats: How often each row occurs.
        is_distinctive: The rows whose inputs another person would rarely have.
        has_few_distinct_rows: Whether most rows are not distinctive.
    """

    def __init__(self, cells: Words) -> None:
        self.cells = cells
        self.hashes: Words = cells.sum(axis=0)
        self.repeats = count_repeats(self.hashes)
        rows = len(self.hashes)
        self._counts = np.array([count_repeats(column) for column in cells])
        self._log_fractions = np.log(self._counts / rows)
        self._log_twins = np.log(rows) + self._log_fractions.sum(axis=0)
        self._twins = rows * np.prod((self._counts - 1) / rows, axis=0)
        self.is_distinctive: Mask = self._twins < MAX_TWINS
        self.has_few_distinct_rows = bool(self.is_distinctive.mean() < 0.5)

    def equal(self, cells: Words, among: Mask | np.bool_ = np.True_) -> Mask:
        """Return which rows have the inputs of one of the trained rows that `among` selects."""
        return np.isin(cells.sum(axis=0), self.hashes[among])

    def equal_without_column(
        self, cells: Words, among: Mask | np.bool_ = np.True_, *, detect_changed_column: bool = False
    ) -> Mask:
        """Return for each column which rows equal a selected trained row in all other columns, shape [columns, rows].

        The other columns must identify the trained row. `detect_changed_column` exempts a column that has changed in
        most rows, as an age does from year to year.
        """
        hashes, masks = cells.sum(axis=0), []
        for column, new_cells in enumerate(cells):
            old_rest, new_rest = self.hashes - self.cells[column], hashes - new_cells
            has_changed = (
                detect_changed_column
                and (count_repeats(old_rest) == 1).mean() > 1 - MAX_TWINS
                and np.isin(old_rest, new_rest).mean() > 0.5
            )
            masks.append(np.isin(new_rest, old_rest[among & (self.is_rare_without([column]) | has_changed)]))
        return np.array(masks)

    def resembles(self, cells: Words, among: Mask) -> Mask:
        """Return which rows are a twin or a near twin of one of the trained rows that `among` selects."""
        resembles: Mask = self.equal(cells, among) | self.equal_without_column(cells, among).any(axis=0)
        return resembles

    def has_near_twin(self) -> Mask:
        """Return for each column the rows that the other columns identify, but which have a near twin in it."""
        return np.array(
            [
                self.is_rare_without([column]) & (count_repeats(self.hashes - cells) > self.repeats)
                for column, cells in enumerate(self.cells)
            ]
        )

    def is_rare_without(self, columns: npt.ArrayLike, limit: float = _MAX_NEAR_TWINS) -> Mask:
        """Return the rows that fewer than `limit` other rows are expected to equal in all other columns."""
        is_rare: Mask = self._log_twins - self._log_fractions[np.asarray(columns)].sum(axis=0) < np.log(limit)
        return is_rare

    def independent_twin_rate(self) -> float:
        """Return the expected number of twins of a new row."""
        # A value can recur even if no trained value does, so each column counts as having one more equal pair.
        rows, equal_pairs = len(self.hashes), (self._counts - 1).sum(axis=1) + 1
        return float(max(self._twins.mean(), rows * np.prod(equal_pairs / rows**2)))


def count_among(values: Words, among: Words) -> npt.NDArray[np.int64]:
    """Return how often each value occurs in `among`."""
    among = np.sort(among)
    return np.searchsorted(among, values, "right") - np.searchsorted(among, values, "left")


def count_repeats(values: Words) -> npt.NDArray[np.intp]:
    """Return how often each value occurs."""
    _, positions, counts = np.unique(values, return_inverse=True, return_counts=True)
    return counts[positions]
