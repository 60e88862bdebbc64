"""Splits the rows of a table into training and test rows: by content, by group or by time."""

import hashlib
from collections.abc import Iterable, Sequence
from operator import itemgetter
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from p2pfl.data.examples import hold_back
from p2pfl.data.partition import Indices
from p2pfl.data.tables.parsing.decoding import CELL_SEPARATOR
from p2pfl.data.tables.parsing.files import TableFile
from p2pfl.data.validation import latest_mask
from p2pfl.errors import DataError
from p2pfl.printable import pluralize
from p2pfl.specs.matching import match_key

if TYPE_CHECKING:
    import pandas as pd

_TEST_FRACTION = 0.2
_MIN_GROUPS = 5
_MAX_RELATIVE_SIZE = 4  # of a usual group, relative to the median


def row_contents(file: TableFile, rows: Iterable[int], columns: Sequence[int]) -> Iterable[bytes]:
    """Return the text of some rows, restricted to the columns at the given positions.

    A split hashes the text and not the parsed values, because the value of a cell depends on the other cells in its
    column.
    """
    texts = map(file.rows.__getitem__, rows)
    if len(columns) == len(file.frame.columns):
        return texts
    separator = CELL_SEPARATOR.encode()
    select = itemgetter(*columns) if len(columns) > 1 else itemgetter(slice(columns[0], columns[0] + 1))
    return (separator.join(select(text.split(separator))) for text in texts)


def group_keys(cells: "pd.Series[Any]", contents: Iterable[bytes]) -> npt.NDArray[np.int64]:
    """Return a hash of each row's group. A row with an empty cell is identified by its content instead."""
    codes, values = cells.factorize()
    hashes = [_hash(_group_name(value).encode()) for value in values]
    keys: npt.NDArray[np.int64] = np.array([*hashes, 0], dtype=np.int64)[codes]
    if (codes < 0).any():
        keys[codes < 0] = [_hash(content) for content, code in zip(contents, codes, strict=True) if code < 0]
    return keys


def is_test_group(name: str, groups: npt.NDArray[np.int64]) -> npt.NDArray[np.bool_]:
    """Return a mask of the rows of about 20% of the groups. A group's side does not depend on the other groups.

    Raises:
        DataError: If there are fewer than 5 groups in the column `name`.
    """
    distinct = np.unique(groups)
    if len(distinct) < _MIN_GROUPS:
        raise DataError(
            f"column {name!r} has only {pluralize(len(distinct), 'group')}, but holding out 20% of them takes at least "
            f"{_MIN_GROUPS}. Group by a column with more values, or simulate with --fold 1/2:by={name}."
        )
    return np.isin(groups, distinct[hold_back(b"%d" % key for key in distinct.tolist())[1]])


def is_stratified_test_group(
    name: str, groups: npt.NDArray[np.int64], classes: "pd.Series[Any] | None"
) -> npt.NDArray[np.bool_]:
    """Return a mask of the rows of 20% of the groups of each class. A group has the class of its first row.

    Of 20 groups, `is_test_group` often selects only one or two, or groups of one class. It applies if no class has
    enough groups. Groups that `in_large_group` marks are not selected.
    """
    by_chance = is_test_group(name, groups)
    distinct, first_rows = np.unique(groups, return_index=True)
    train, test = hold_back(b"%d" % key for key in distinct.tolist())
    order = np.concatenate([test, train])
    order = order[~in_large_group(groups)[first_rows[order]]]
    strata = np.zeros(len(order)) if classes is None else classes.factorize()[0][first_rows[order]]
    chosen: list[int] = []
    for stratum in np.unique(strata):
        members = distinct[order[strata == stratum]].tolist()
        chosen += members[: round(_TEST_FRACTION * len(members))]
    return np.isin(groups, chosen) if chosen else by_chance


def in_large_group(groups: npt.NDArray[np.int64]) -> npt.NDArray[np.bool_]:
    """Return a mask of the rows of unusually large groups, such as a bestseller, which a model must not miss."""
    _, indices, sizes = np.unique(groups, return_inverse=True, return_counts=True)
    return np.asarray(sizes[indices] > _MAX_RELATIVE_SIZE * np.median(sizes))


def earliest_in_group(times: npt.NDArray[np.float64], groups: npt.NDArray[np.int64]) -> npt.NDArray[np.float64]:
    """Return the earliest known time in each row's group."""
    import pandas as pd

    known = pd.Series(np.where(np.isfinite(times), times, np.nan))
    return np.asarray(known.groupby(groups).transform("min").fillna(-np.inf), dtype=np.float64)


def is_test_time(times: npt.NDArray[np.float64], start: float | None) -> npt.NDArray[np.bool_]:
    """Return a mask of the rows from the time `start` on, or else of the latest 20% of the rows."""
    return latest_mask(times, _TEST_FRACTION) if start is None else times >= start


def split_by_mask(order: Indices, is_test: npt.NDArray[np.bool_]) -> tuple[Indices, Indices]:
    """Return the training positions and the test positions, each in the given order."""
    return order[~is_test[order]], order[is_test[order]]


def _group_name(value: object) -> str:
    """Return one spelling for the IDs 7, 7.0 and "007", whose type depends on the other cells in the column."""
    text = match_key(str(value)).removesuffix(".0")
    return (text.lstrip("0") or "0") if text.isdecimal() else text


def _hash(content: bytes) -> int:
    return int.from_bytes(hashlib.blake2b(content, digest_size=8).digest(), "big") >> 1
