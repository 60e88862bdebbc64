"""Finds the columns by which a table must be split for a true test score: repeated subjects, and time."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from p2pfl.data.partition import Indices
from p2pfl.data.tables.declarations.column import DateOrder
from p2pfl.data.tables.declarations.schema_file import TableSchema
from p2pfl.data.tables.encoding.preprocessing import is_continuous
from p2pfl.data.tables.interpreting.column_types import is_categorical
from p2pfl.data.tables.interpreting.reading import Table
from p2pfl.data.tables.interpreting.times import find_sorted_times
from p2pfl.data.tables.splitting import split
from p2pfl.data.tables.splitting.leakage import neighbor_mismatch, variation_within_values
from p2pfl.limits import MIN_ROWS

if TYPE_CHECKING:
    import pandas as pd

_MIN_SUBJECTS = 10
_MIN_ROWS_PER_SUBJECT = 1.25  # on average
_MAX_USUAL_ROWS = 30  # a column with more rows per value is usually a category
_MAX_SUBJECT_SHARE = 0.25  # of the rows
_MAX_VARIATION = 0.5  # see `variation_within_values`
_MAX_CATEGORY_VARIATION = 0.25
_MAX_INPUTS_INSPECTED = 20
_MIN_TEST_SHARE = 0.05
_MAX_TEST_SHARE = 0.5


@dataclass(frozen=True)
class DetectedSplit:
    """The columns that the user has not named, but that should decide the test rows. Either may be ""."""

    group: str = ""
    time: str = ""
    date_order: DateOrder = ""


def detect_split(table: Table, cells: "pd.DataFrame", shuffled: Indices) -> DetectedSplit:
    """Find a column of repeated subjects and a time column, as far as the user's options leave them open.

    Args:
        cells: The usable rows of the table, in the order of the file.
        shuffled: A random order of the positions in `cells`.
    """
    schema = table.schema
    if schema.split_column("time") or schema.target not in cells:
        return DetectedSplit()
    target = cells[schema.target]
    has_classes = has_class_target(schema, cells)
    unused = [column for column in schema.columns if column.role in ("input", "ignored") and not column.split]

    # Dates are inspected as they are written, because `cells` may have them as days.
    written = table.file.frame[[column.file_name for column in unused]].loc[cells.index]
    names = [column.name for column in unused]
    series = find_sorted_times(written.set_axis(names, axis=1), schema.date_order) if schema.detect_time else None
    if series is not None:
        names.remove(series.name)

    group = ""
    known_group = schema.split_column("group")
    if schema.detect_group and known_group in ("", table.noted_id):
        group = _find_subjects(table, cells.iloc[shuffled], names, has_classes)
    if series is None:
        return DetectedSplit(group)

    # Subjects take precedence if they all begin at about the same time.
    times = series.times
    if group or known_group:
        times = split.earliest_in_group(times, _group_keys(cells[group or known_group]))
    is_test = split.is_test_time(times, None)
    if not _MIN_TEST_SHARE <= is_test.mean() <= _MAX_TEST_SHARE or not _can_train_without(is_test, target, has_classes):
        return DetectedSplit(group)
    return DetectedSplit(group, series.name, series.order)


def has_class_target(schema: TableSchema, cells: "pd.DataFrame") -> bool:
    """Return whether the target of a table is declared as classes, or looks like them."""
    if schema.task or schema.target not in cells:
        return schema.task == "classification" and schema.target in cells
    return is_categorical(cells[schema.target]) or not is_continuous(cells[schema.target])


def _group_keys(cells: "pd.Series[Any]") -> npt.NDArray[np.int64]:
    return split.group_keys(cells, (b"%d" % row for row in range(len(cells))))


def _can_train_without(is_test: npt.NDArray[np.bool_], target: "pd.Series[Any]", has_classes: bool) -> bool:
    """Return whether a test set leaves rows of every frequent class to train on."""
    if not has_classes:
        return True
    counts = target.value_counts()
    return bool(counts.index[counts >= MIN_ROWS].isin(target[~is_test]).all())


def _find_subjects(table: Table, rows: "pd.DataFrame", names: list[str], has_classes: bool) -> str:
    """Return the column that behaves most like the ID of a subject with several rows, or "".

    If the rows have a group already, the result is a larger unit that contains the groups, such as a patient's family.

    Args:
        rows: The rows in a random order.
    """
    schema = table.schema
    names = [name for name in names if not _has_fractions(rows[name])]
    if group := schema.split_column("group"):
        is_constant = rows[names].groupby(rows[group]).nunique().max() <= 1
        names = [name for name in names if is_constant[name]]
        rows = rows.drop_duplicates(group)

    target = rows[schema.target]
    variations = {}
    for name in names:
        counts = rows[name].value_counts()
        if len(counts) < _MIN_SUBJECTS or counts.mean() < _MIN_ROWS_PER_SUBJECT:
            continue
        if counts.max() > _MAX_SUBJECT_SHARE * counts.sum():
            continue
        variation = variation_within_values(rows[name], target, has_classes)
        limit = _MAX_VARIATION if counts.mean() <= _MAX_USUAL_ROWS else _MAX_CATEGORY_VARIATION
        if variation < limit or _is_recognizable(table, rows, name, has_classes):
            variations[name] = variation

    for name in sorted(variations, key=variations.__getitem__):
        is_test = split.is_stratified_test_group(name, _group_keys(rows[name]), target if has_classes else None)
        if _can_train_without(is_test, target, has_classes):
            return name
    return ""


def _has_fractions(cells: "pd.Series[Any]") -> bool:
    return cells.dtype.kind == "f" and bool((cells % 1 > 0).any())


def _is_recognizable(table: Table, rows: "pd.DataFrame", name: str, has_classes: bool) -> bool:
    """Return whether a column predicts the target, and at least half of the other inputs reveal its value."""
    rows = rows[rows[name].notna()]
    if neighbor_mismatch(rows[name], rows[table.schema.target], has_classes) >= _MAX_VARIATION:
        return False
    inputs = [other for other in table.schema.names("input") if other != name]
    ratios = []
    for other in inputs[:: 1 + len(inputs) // _MAX_INPUTS_INSPECTED]:
        filled = rows[[name, other]].dropna()
        ratios.append(variation_within_values(filled[name], filled[other], is_categorical(filled[other])))
    return bool(ratios) and bool(np.mean(np.less(ratios, _MAX_VARIATION)) >= 0.5)
