"""Adds version 2 of the encoding of `auto` to version 1: words, the time of day, and skewed targets."""

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
from msgspec.structs import replace

from p2pfl.data.tables.declarations.specification import (
    SHORT_TEXT_WORDS,
    CategoricalColumn,
    InputColumn,
    NumericColumn,
    TablePreprocessing,
    with_dates_last,
)
from p2pfl.data.tables.encoding.auto import is_named_code
from p2pfl.data.tables.encoding.preprocessing import mean_and_std, to_days
from p2pfl.data.tables.encoding.text_columns import TextUse
from p2pfl.data.tables.encoding.words import count_words
from p2pfl.data.tables.interpreting.reading import Table
from p2pfl.data.tables.parsing.numbers import is_number
from p2pfl.limits import MIN_ROWS

if TYPE_CHECKING:
    import pandas as pd

_SAMPLE_ROWS = 2000
_SHORT_SHARE = 0.9  # of the cells, which must fit the slots of a short text
_MIN_SKEWNESS = 1.0
_MIN_ROWS_PER_CODE = 3
_MAX_RARE_SHARE = 0.2  # of the rows, in values with fewer rows than that


def extend_to_second_version(
    encoding: TablePreprocessing,
    table: Table,
    train: "pd.DataFrame",
    uses: Mapping[str, TextUse],
    codes: Collection[str],
) -> TablePreprocessing:
    """Return an encoding of version 1 with the guesses of version 2.

    Args:
        uses: The use of each text column without a declared type.
        codes: The text columns that version 1 hashes.
    """

    def extend(column: InputColumn) -> InputColumn:
        cells = train[column.name]
        if uses.get(column.name) == "dates":
            days, marks_gaps = to_days(column.name, cells), bool(cells.isna().sum() >= MIN_ROWS)
            mean, std = mean_and_std(column.name, days)
            return NumericColumn(column.name, mean, std, True, marks_gaps, has_time=_has_time(days), from_text=True)
        if isinstance(column, CategoricalColumn):
            if uses.get(column.name) != "words":
                return column
            counts = count_words(cells.dropna().iloc[:: 1 + len(cells) // _SAMPLE_ROWS])
            is_long = bool((counts <= SHORT_TEXT_WORDS).sum() < _SHORT_SHARE * len(counts))
            return replace(column, is_code=column.name in codes, has_words=True, is_long=is_long)
        is_code = column.is_code and not _is_measurement(column.name, cells, table)
        return replace(column, is_code=is_code, has_time=column.is_date and _has_time(cells))

    encoding = replace(encoding, columns=with_dates_last(map(extend, encoding.columns)))
    is_skewed = encoding.task == "regression" and target_shape(train[encoding.target]) == "skewed"
    return replace(encoding, is_skewed=True) if is_skewed else encoding


def target_shape(target: "pd.Series[Any]") -> Literal["", "nonnegative", "skewed"]:
    """Return whether numbers are never negative, and whether they also have a long right tail, as prices do."""
    values = target.to_numpy(np.float64)
    if (values < 0).any():
        return ""
    if len(values) < MIN_ROWS or not values.std():
        return "nonnegative"
    return "skewed" if (((values - values.mean()) / values.std()) ** 3).mean() > _MIN_SKEWNESS else "nonnegative"


def _has_time(days: "pd.Series[Any]") -> bool:
    return (days % 1).round(6).nunique() > 1


def _is_measurement(name: str, cells: "pd.Series[Any]", table: Table) -> bool:
    """Return whether numbers that behave like codes have a unit, or are too rare to get an effect each."""
    if is_named_code(name, cells):
        return False
    counts = cells.value_counts()
    if counts[counts < _MIN_ROWS_PER_CODE].sum() > _MAX_RARE_SHARE * counts.sum():
        return True
    column = next(each for each in table.schema.columns if each.name == name)
    return bool(column.unit) or not is_number(table.file.cells(column.file_name)[cells.dropna().index[0]])
