"""Tests whether the rows that a file shares with the trained rows could be new rows that match by chance.

New rows match the trained rows as often as the trained rows match each other. Duplicated records and repeated visits
would raise that rate, so it is believed only as far as other evidence supports it.
"""

from dataclasses import dataclass
from itertools import combinations
from math import comb

import numpy as np

from p2pfl.data.sources.similar_rows import MAX_TWINS, Mask, TrainedInputs, count_among, count_repeats
from p2pfl.privacy.row_sketch import Words

_CHANCE_LEVEL = 1e-3  # the probability that a file of new rows has enough matches to count as reused
_MAX_DEPENDENCE = 20  # the factor by which correlated columns may make equal inputs more frequent
_MAX_SHIFT = 2  # the factor by which another population may make equal rows more frequent
_MAX_DISTANT_TWINS = 1e-2  # the number of distant twins, under independence, below which one shows correlation
_MAX_STABLE_SHARE = 0.25  # a column is stable if twins differ in it this often, relative to the average column
_MIN_ROWS_PER_PAIR = 4  # a pair of columns recurs if more rows than this differ in it
_MAX_BLOCKS = 16  # a wider table is compared in blocks of columns, because the work grows with the number of pairs
_SIMULATED_FILES = 199


@dataclass(frozen=True)
class _Dependence:
    """How much the columns depend on each other, by measures that duplicated records do not raise.

    Attributes:
        distant_rows: The number of rows with a distant twin that independent columns would rarely give them.
        twin_rate: The expected number of twins of a new row, if any two columns are independent given the others.
    """

    distant_rows: int = 0
    twin_rate: float = 0.0


def find_chance_matches(inputs: TrainedInputs, is_equal: Mask, near: Mask) -> Mask:
    """Return the rows whose match chance explains. It may explain the near matches without explaining the equal rows.

    Args:
        is_equal: The rows with the inputs of a trained row.
        near: For each column, the rows that differ from a trained row only in that column.
    """
    is_near: Mask = np.logical_or.reduce(near)
    if not (is_equal | is_near).any():
        return is_near
    equal_limit, near_limit = _match_limits(inputs, near)
    unexplained_near = max(0, int(is_near.sum()) - near_limit)
    explains_all = int(is_equal.sum()) + unexplained_near <= equal_limit
    return is_equal | is_near if explains_all else is_near & (unexplained_near == 0)


def has_copies_beyond_chance(trained: Words, rows: Words) -> bool:
    """Return whether far more rows equal a trained row than trained rows do. The hashes include the target."""
    rate = _MAX_SHIFT * _upper_rate(count_repeats(trained) > 1)
    return int(np.isin(rows, trained).sum()) > _limit(len(rows), rate)


def covers_beyond_chance(recorded: Words, rows: Words) -> bool:
    """Return whether `rows` lack fewer of the recorded rows than new samples of the same size do.

    The recorded rows must have few distinct values, because the samples are drawn with their frequencies.
    """
    values, counts = np.unique(recorded, return_counts=True)
    missing = np.maximum(counts - count_among(values, rows), 0).sum()
    if missing == 0 and len(rows) == len(recorded):
        return True
    counts = np.sort(counts)  # the order of the hashes depends on the machine's key, and must not affect the draws
    rng = np.random.default_rng(0)
    samples = (rng.multinomial(len(rows), counts / len(recorded)) for _ in range(_SIMULATED_FILES))
    return all(np.maximum(counts - sample, 0).sum() > missing for sample in samples)


def _match_limits(inputs: TrainedInputs, near: Mask) -> tuple[int, int]:
    """Return how many rows of a new file may have the inputs of a trained row, and how many may nearly do so."""
    rows, dependence = near.shape[1], _measure_dependence(inputs)
    repeat_rate = _upper_rate(inputs.repeats > 1)
    supported_rate = _MAX_DEPENDENCE * max(inputs.independent_twin_rate(), dependence.twin_rate)
    if not dependence.distant_rows:
        return _limit(rows, min(repeat_rate, supported_rate)), 0
    # Chance gives more rows a distant twin than a near twin, and more rows a near twin than a twin.
    near_twins = inputs.has_near_twin()
    near_rate = _upper_rate(np.logical_or.reduce(near_twins), at_most=dependence.distant_rows)
    explained_by_column = [  # chance affects the same columns as among the trained rows
        min(int(matches.sum()), _limit(rows, _upper_rate(trained)))
        for matches, trained in zip(near, near_twins, strict=True)
    ]
    equal_limit = _limit(rows, min(repeat_rate, max(supported_rate, near_rate)))
    return equal_limit, min(_limit(rows, near_rate), sum(explained_by_column))


def _measure_dependence(inputs: TrainedInputs) -> _Dependence:
    """Compare the trained rows without each pair of columns. A table of repeated visits shows no dependence."""
    columns, rows = inputs.cells.shape
    blocks = np.array_split(np.arange(columns), min(columns, _MAX_BLOCKS))
    hashes = [inputs.cells[block].sum(axis=0) for block in blocks]
    near_twins = [count_repeats(inputs.hashes - cells) - inputs.repeats for cells in hashes]
    differs = np.zeros((len(blocks), rows), dtype=np.bool_)  # whether a row differs from a distant twin in a block
    near_products = distant_total = 0.0
    for first, second in combinations(range(len(blocks)), 2):
        closer_rows = inputs.repeats + near_twins[first] + near_twins[second]
        distant_twins = count_repeats(inputs.hashes - hashes[first] - hashes[second]) - closer_rows
        is_rare = inputs.is_rare_without([*blocks[first], *blocks[second]], _MAX_DISTANT_TWINS)
        differs[[first, second]] |= is_rare & (distant_twins > 0)
        near_products += near_twins[first].mean() * near_twins[second].mean()
        distant_total += distant_twins.mean()
    distant_rows, differences = int(differs.any(axis=0).sum()), differs.sum(axis=1)
    changing = [blocks[index] for index in np.flatnonzero(differences > _MAX_STABLE_SHARE * differences.mean())]
    # Repeated visits keep differing in the same columns, and the other columns still identify the person.
    is_concentrated = distant_rows > _MIN_ROWS_PER_PAIR * comb(len(changing), 2)
    has_visits = is_concentrated and inputs.is_rare_without(np.concatenate(changing), MAX_TWINS).mean() > 0.5
    if has_visits or not distant_total:
        return _Dependence()
    # In a 2x2 table of independent columns, the products of the two diagonals are equal.
    return _Dependence(distant_rows, float(min(near_products / distant_total, distant_total)))


def _upper_rate(is_matched: Mask, at_most: float = np.inf) -> float:
    """Return the fraction of matched rows, plus three standard errors."""
    pairs = min(int(is_matched.sum()), at_most) / 2
    upper_pairs = (np.sqrt(pairs) + 3 * 0.5) ** 2  # the root of a Poisson count has a standard error of 0.5
    return float(2 * upper_pairs / len(is_matched))


def _limit(rows: int, rate: float) -> int:
    """Return the number of matches that `rows` new rows rarely exceed."""
    from scipy.stats import binom

    return int(binom.isf(_CHANCE_LEVEL, rows, min(1.0, rate)))
