"""Finds the rows that two tables share, even if columns were renamed, rounded or modified (record linkage).

Columns are matched by name, by position, and by the distribution of their values. Two rows form a *pair* if they agree
with each other in more columns than either does with any third row. Rows of different people also form pairs, but they
do so as often within a table as across tables. Only the excess of cross-table pairs counts as shared rows.

Source of the search: the sorted-neighborhood method of Hernández and Stolfo, "The merge/purge problem for large
databases", 1995.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from p2pfl.privacy.row_sketch import MAX_CELLS, RowOverlap, TableSketch, is_copy

Cells: TypeAlias = npt.NDArray[np.uint32]
_Indices: TypeAlias = npt.NDArray[np.int64]

_MIN_AGREEMENT = 0.6  # fraction of the narrower table's columns in which two rows must agree
_NUM_PASSES = 20  # sort passes; more passes find more heavily modified rows but are slower
_KEY_BITS = 63
_SIGNIFICANCE_LEVEL = 1e-6  # stricter than the threshold for exact rows, because many column subsets are tried


@dataclass(frozen=True)
class HashedColumn:
    """The hashed name and values of a table column.

    Attributes:
        name: The hash of the column name.
        levels: One hash per row for each precision level. Columns are compared at their highest common level.
        is_counter: Whether the values increase in equal steps, like row numbers.
    """

    name: int
    levels: Mapping[int, Cells]
    is_counter: bool = False


@dataclass(frozen=True)
class RowSample:
    """A random sample of a table's rows, with the fraction of the table that it covers."""

    columns: Sequence[HashedColumn]
    coverage: float = 1.0


def sample_from_sketch(table: TableSketch) -> RowSample:
    """Convert a table sketch to a row sample that supports only exact matches.

    The sample is empty if the sketch lacks the cell hashes of any row.
    """
    if table.coverage < 1 or not table.counts.all() or table.counts.sum() > MAX_CELLS:
        return RowSample(())
    cells = np.repeat(table.cells.astype(np.uint32), table.counts.astype(np.int64), axis=0)
    return RowSample(
        [HashedColumn(int(name), {0: values}) for name, values in zip(table.columns, cells.T, strict=True)]
    )


def link_rows(left: RowSample, right: RowSample) -> tuple[RowOverlap, RowOverlap]:
    """Estimate, for each of two tables, the fraction of its rows that also occur in the other table.

    Matches that could be due to chance are not reported, so each overlap is either certain or empty.
    """
    best = (0.0, 0.0)
    for left_cells, right_cells, min_agreement in _aligned_cells(left, right):
        if min(left.coverage, right.coverage) == 1 and _has_equal_counts(left_cells, right_cells, min_agreement):
            best = (1.0, 1.0)
        elif pairs := _excess_pairs(left_cells, right_cells, min_agreement):
            fractions = (
                pairs / _count_unique_rows(left_cells) / right.coverage,
                pairs / _count_unique_rows(right_cells) / left.coverage,
            )
            best = max(best, fractions, key=sum)
        if max(best) > 0.9:
            break
    return RowOverlap(min(1.0, best[0]), best[0] > 0), RowOverlap(min(1.0, best[1]), best[1] > 0)


def _aligned_cells(left: RowSample, right: RowSample) -> Iterator[tuple[Cells, Cells, int]]:
    """Yield both tables' cells for each column matching, with the number of columns that must agree.

    The cells have shape [rows, columns]. Counter columns, such as row numbers, are equal even in unrelated tables. They
    are therefore either excluded, or included only if all columns must agree.
    """
    widths = [len(table.columns) for table in (left, right)]
    if min(widths) < 2:
        return
    num_data_columns = min(sum(not column.is_counter for column in table.columns) for table in (left, right))
    for pairs in _column_matchings(left.columns, right.columns):
        data_pairs = [(a, b) for a, b in pairs if not (a.is_counter or b.is_counter)]
        choices = [(data_pairs, max(2, math.ceil(_MIN_AGREEMENT * num_data_columns)))]
        if len(data_pairs) < len(pairs):
            choices.append((pairs, min(widths)))
        for chosen, min_agreement in choices:
            if len(chosen) >= min_agreement:
                left_cells, right_cells = _stack_columns(chosen)
                yield left_cells, right_cells, min_agreement


def _stack_columns(pairs: Sequence[tuple[HashedColumn, HashedColumn]]) -> tuple[Cells, Cells]:
    """Return the cells of the left and of the right columns, each pair at its highest common precision level."""
    left_columns: list[Cells] = []
    right_columns: list[Cells] = []
    for left, right in pairs:
        level = max(left.levels.keys() & right.levels.keys())
        left_columns.append(left.levels[level])
        right_columns.append(right.levels[level])
    return np.stack(left_columns, axis=1), np.stack(right_columns, axis=1)


def _column_matchings(
    left: Sequence[HashedColumn], right: Sequence[HashedColumn]
) -> Iterator[list[tuple[HashedColumn, HashedColumn]]]:
    """Yield the distinct column matchings of two tables: preferring names, by values only, and preferring position."""
    from scipy.optimize import linear_sum_assignment

    similarity = _column_similarity(left, right)
    same_name = np.array([[a.name == b.name for b in right] for a in left])
    tried = []
    for preferred in (same_name, 0, np.eye(len(left), len(right))):
        assigned = zip(*linear_sum_assignment(similarity + 2 * preferred, maximize=True), strict=True)
        matching = [(i, j) for i, j in assigned if similarity[i, j] > 0]
        if matching not in tried:
            tried.append(matching)
            yield [(left[i], right[j]) for i, j in matching]


def _column_similarity(left: Sequence[HashedColumn], right: Sequence[HashedColumn]) -> npt.NDArray[np.float64]:
    """Return the Bhattacharyya coefficient of each pair of columns, at their highest common precision level."""
    from scipy.sparse import csr_array

    similarity = np.zeros((len(left), len(right)))
    left_levels = {level for column in left for level in column.levels}
    right_levels = {level for column in right for level in column.levels}
    for level in sorted(left_levels & right_levels):  # higher levels overwrite lower ones
        left_indices = [index for index, column in enumerate(left) if level in column.levels]
        right_indices = [index for index, column in enumerate(right) if level in column.levels]
        columns = [left[index].levels[level] for index in left_indices]
        columns += [right[index].levels[level] for index in right_indices]

        # Build a matrix with the relative frequency of each value in each column. Repeated entries are summed.
        sizes = np.array([len(column) for column in columns])
        _, value_ids = np.unique(np.concatenate(columns), return_inverse=True)
        column_ids = np.repeat(np.arange(len(sizes)), sizes)
        frequencies = csr_array((np.repeat(1 / sizes, sizes), (column_ids, value_ids)))

        # The coefficient is the dot product of the square roots of two columns' frequencies.
        roots = frequencies.sqrt()
        num_left = len(left_indices)
        similarity[np.ix_(left_indices, right_indices)] = (roots[:num_left] @ roots[num_left:].T).toarray()
    return similarity


def _has_equal_counts(left: Cells, right: Cells, min_agreement: int) -> bool:
    """Return whether every row occurs equally often in both tables, ignoring at most one column.

    This detects a copy of a table with few distinct rows, in which almost no row has a unique nearest neighbor.
    """
    if len(left) != len(right):
        return False
    left_terms = _apply_hash_factors(left)
    right_terms = _apply_hash_factors(right)
    left_totals = left_terms.sum(axis=1, dtype=np.uint64)
    right_totals = right_terms.sum(axis=1, dtype=np.uint64)

    ignored_columns: list[int | None] = [None]
    if left.shape[1] > min_agreement:
        ignored_columns.extend(range(left.shape[1]))
    for ignored_column in ignored_columns:
        left_hashes, right_hashes = left_totals, right_totals
        if ignored_column is not None:
            left_hashes = left_totals - left_terms[:, ignored_column]
            right_hashes = right_totals - right_terms[:, ignored_column]
        if left_hashes.sum() != right_hashes.sum():  # a fast test that rules out most tables
            continue

        left_rows, left_counts = np.unique(left_hashes, return_counts=True)
        right_rows, right_counts = np.unique(right_hashes, return_counts=True)
        left_histogram = (left_rows, left_counts.astype(np.uint64))
        right_histogram = (right_rows, right_counts.astype(np.uint64))
        # Nearly uniform counts result from how data is collected, such as one row per store and day.
        if len(np.unique(left_counts)) > 2 and is_copy(left_histogram, right_histogram, _SIGNIFICANCE_LEVEL):
            return True
    return False


def _apply_hash_factors(cells: Cells) -> npt.NDArray[np.uint64]:
    """Multiply each column by a fixed random factor, so that the sum of a row is a hash of that row."""
    return cells * np.random.default_rng(0).integers(1 << 63, size=cells.shape[1], dtype=np.uint64)


def _count_unique_rows(cells: Cells) -> int:
    """Return the number of rows that occur exactly once (at least 1), since duplicate rows cannot be matched."""
    counts = np.unique(_apply_hash_factors(cells).sum(axis=1, dtype=np.uint64), return_counts=True)[1]
    return max(1, int((counts == 1).sum()))


def _excess_pairs(left: Cells, right: Cells, min_agreement: int) -> float:
    """Return the number of matching row pairs across two tables in excess of chance, or 0 if insignificant."""
    first, second, agreement = _similar_rows(left, right, min_agreement)
    is_pair = _mutually_nearest(first, second, agreement, len(left) + len(right))
    is_in_right = np.stack([first, second]) >= len(left)
    sides = np.count_nonzero(is_in_right, axis=0)  # 0: first table, 1: across, 2: second table
    excess = {}
    for threshold in np.unique(agreement[is_pair]).tolist():
        left_pairs, cross_pairs, right_pairs = np.bincount(
            sides[is_pair & (agreement >= threshold)], minlength=3
        ).tolist()
        chance = _expected_chance_pairs(left_pairs, right_pairs, len(left) / len(right))
        if cross_pairs - chance >= 2 + 5 * math.sqrt(2 * chance):
            excess[threshold] = cross_pairs - chance
    if not excess:
        return 0.0
    # If columns enumerate all combinations, such as store and day, rows match across tables but never within one.
    # Unlike true matches, most of these matches remain when each column is shuffled independently.
    observed = _best_agreement(first, second, agreement, len(left))
    shuffled = np.random.default_rng(0).permuted(right, axis=0)
    control = _best_agreement(*_similar_rows(left, shuffled, min_agreement), len(left))
    return max(
        (n for threshold, n in excess.items() if 2 * (control >= threshold).sum() <= (observed >= threshold).sum()),
        default=0.0,
    )


def _expected_chance_pairs(left_pairs: int, right_pairs: int, size_ratio: float) -> float:
    """Bound the expected number of matching row pairs across two unrelated tables from the pairs within each.

    If the tables are expected to have a and b rows of some kind, pairs occur in the ratio a²/2 : ab : b²/2. Summed over
    all kinds, the Cauchy-Schwarz inequality bounds the cross-table pairs by 2·sqrt(`left_pairs` · `right_pairs`) for
    any two populations. Small counts are unreliable, so each count is raised to at least its table's expected fraction
    of the combined count.
    """
    left_fraction = size_ratio**2 / (1 + size_ratio**2)
    within = left_pairs + right_pairs + 0.5
    return 2 * math.sqrt(max(left_pairs, within * left_fraction) * max(right_pairs, within * (1 - left_fraction)))


def _similar_rows(left: Cells, right: Cells, min_agreement: int) -> tuple[_Indices, _Indices, _Indices]:
    """Find pairs of rows that agree in at least `min_agreement` columns by comparing neighbors in several sort orders.

    Returns:
        The lower row indices, the higher row indices, and the numbers of agreeing columns. The rows of the second table
        are numbered after those of the first.
    """
    cells, rng = np.concatenate([left, right]), np.random.default_rng(0)
    rows, width = cells.shape
    permutation = rng.permutation(rows)  # shuffle so that equal rows are not ordered by table
    cells = cells[permutation]
    ranks = [np.unique(column, return_inverse=True)[1] for column in cells.T]
    bits = [int(rank.max()).bit_length() for rank in ranks]
    candidates = []
    for _ in range(_NUM_PASSES if min_agreement < width else 1):
        key, used_bits = np.zeros(rows, dtype=np.int64), 0
        for column in rng.permutation(width):
            if (used_bits := used_bits + bits[column]) > _KEY_BITS:
                break
            key = key << bits[column] | ranks[column]
        order = np.argsort(key)
        ordered = cells.take(order, axis=0)
        agreement = np.count_nonzero(ordered[1:] == ordered[:-1], axis=1)
        positions = np.flatnonzero(agreement >= min_agreement)
        first, second = permutation[order[positions]], permutation[order[positions + 1]]
        candidates.append(
            (np.minimum(first, second) * rows + np.maximum(first, second)) * (width + 1) + agreement[positions]
        )
    packed = np.sort(np.concatenate(candidates))
    pair_keys, agreement = np.divmod(packed[np.diff(packed, prepend=-1) != 0], width + 1)
    return pair_keys // rows, pair_keys % rows, agreement


def _mutually_nearest(first: _Indices, second: _Indices, agreement: _Indices, num_rows: int) -> npt.NDArray[np.bool_]:
    """Return a mask of the row pairs that agree with each other in more columns than with any third row."""
    endpoints, scores = np.concatenate([first, second]), np.tile(agreement, 2)
    best = np.zeros(num_rows, dtype=np.int64)
    np.maximum.at(best, endpoints, scores)
    is_best = scores == best[endpoints]
    is_unique_best: npt.NDArray[np.bool_] = is_best & (
        np.bincount(endpoints[is_best], minlength=num_rows)[endpoints] == 1
    )
    return is_unique_best[: len(first)] & is_unique_best[len(first) :]


def _best_agreement(first: _Indices, second: _Indices, agreement: _Indices, num_left_rows: int) -> _Indices:
    """Return, for each row of the first table, the number of columns that agree with its best match in the second."""
    across = (first < num_left_rows) & (second >= num_left_rows)
    best = np.zeros(num_left_rows, dtype=np.int64)
    np.maximum.at(best, first[across], agreement[across])
    return best
