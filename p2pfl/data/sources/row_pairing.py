"""Pairs the rows of a file with recorded rows, of which the first were trained on and the others were held out.

A table is given as cell hashes of shape [columns, rows]. The hash of several cells is the sum of their hashes.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from p2pfl.privacy.row_sketch import Words

Mask: TypeAlias = npt.NDArray[np.bool_]

_MIN_UNIQUE = 0.8  # the fraction of unique rows from which hashes tell the rows apart
_MIN_STILL_DISTINCT = 0.99  # without a column; a new row then has a partner by chance in about 1 of 50 cases


class RowKeys(NamedTuple):
    """A hash of the same columns for each recorded row, and for each row of the file."""

    recorded: Words
    new: Words


def keys_without_a_column(recorded: Words, new: Words, columns: Iterable[int]) -> Iterator[RowKeys]:
    """Yield the keys that omit one of `columns`, if the other columns still tell the recorded rows apart."""
    recorded_rows, new_rows = recorded.sum(axis=0, dtype=np.uint64), new.sum(axis=0, dtype=np.uint64)
    if not tell_rows_apart(recorded_rows):
        return
    distinct_rows = len(np.unique(recorded_rows))
    for column in columns:
        keys = RowKeys(recorded_rows - recorded[column], new_rows - new[column])
        if len(np.unique(keys.recorded)) >= _MIN_STILL_DISTINCT * distinct_rows:
            yield keys


def pair_rows(passes: Iterable[RowKeys], trained: int) -> tuple[Mask, Mask]:
    """Return which rows of the file are paired with a trained row, and which with a held-out row.

    Each pass pairs the remaining rows with equal keys, one to one. Of equal rows, the first count as trained, and the
    last as held out.
    """
    first, *others = passes
    is_trained, is_held_out = np.zeros((2, len(first.new)), dtype=np.bool_)
    unpaired = np.arange(len(first.recorded))
    for keys in (first, *others):
        is_open = ~(is_trained | is_held_out)
        recorded, new = keys.recorded[unpaired], keys.new[is_open]
        is_trained[is_open] = _occurrence(new) < count_among(new, recorded[unpaired < trained])
        is_held_out[is_open] = _occurrence(new[::-1])[::-1] < count_among(new, recorded[unpaired >= trained])
        unpaired = unpaired[_occurrence(recorded) >= count_among(recorded, new)]
    return is_trained, is_held_out & ~is_trained


def tell_rows_apart(keys: Words) -> bool:
    """Return whether most keys occur only once."""
    return bool((count_among(keys, keys) == 1).mean() >= _MIN_UNIQUE)


def count_among(values: Words, among: Words) -> npt.NDArray[np.int64]:
    """Return how often each value occurs in `among`."""
    among = np.sort(among)
    return np.searchsorted(among, values, "right") - np.searchsorted(among, values, "left")


def _occurrence(values: Words) -> npt.NDArray[np.int64]:
    """Return the number of earlier values that equal each value."""
    order = np.argsort(values, kind="stable")
    return (np.arange(len(values)) - np.searchsorted(values[order], values[order]))[np.argsort(order)]
