"""Fits the preprocessing of a table (see `declarations.specification`), and converts cells to model inputs and back."""

from collections import Counter
from collections.abc import Collection, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any
from unicodedata import normalize

import msgspec
import numpy as np
import numpy.typing as npt

from p2pfl.data.tables.declarations.specification import (
    MISSING,
    CategoricalColumn,
    NumericColumn,
    TablePreprocessing,
    decode_table_preprocessing,
    try_parse_float,
)
from p2pfl.data.tables.encoding.features import list_features, text_key
from p2pfl.data.tables.encoding.words import word_buckets, word_keys
from p2pfl.data.tables.interpreting.column_types import (
    column_kind,
    is_boolean_column,
    is_categorical,
    unusable_column_message,
)
from p2pfl.data.tables.interpreting.times import parse_days
from p2pfl.data.tables.parsing.files import ignore_column_hint
from p2pfl.data.tables.parsing.numbers import MISSING_MARKERS
from p2pfl.errors import DataError
from p2pfl.specs import did_you_mean_suffix
from p2pfl.specs.matching import match_key
from p2pfl.types import Missing, Task

if TYPE_CHECKING:
    import pandas as pd


__all__ = [
    "MISSING",
    "CategoricalColumn",
    "NumericColumn",
    "TablePreprocessing",
    "category_indices",
    "decode_table_preprocessing",
    "encode_inputs",
    "encode_targets",
    "fit_preprocessing",
    "is_categorical",
    "is_continuous",
]

_MAX_EXACT_INTEGER = 2**53  # larger floats cannot have a fractional part
MAX_CLASSES = 20  # by default, an integer target with more distinct values is a regression target


def fit_preprocessing(
    frame: "pd.DataFrame",
    target: str,
    train: npt.NDArray[np.int64],
    task: Task | None = None,
    *,
    one_class: bool = False,
    codes: Collection[str] = (),
) -> TablePreprocessing:
    """Fit the table preprocessing: the means, standard deviations and categories of the training rows.

    Class names are collected from all rows. The text columns in `codes` are hashed.

    Raises:
        DataError: If there is no input column, a string column has more than 50 distinct values, or the target does not
            suit the task.
    """
    columns: list[NumericColumn | CategoricalColumn] = []
    rows = frame.iloc[train]
    for name in frame.columns:
        if name == target:
            continue
        if column_kind(frame[name]) == "text":
            if name not in codes:
                raise DataError(unusable_column_message(name, frame[name]))
            columns.append(CategoricalColumn(name, (), is_code=True))
        elif is_categorical(frame[name]):
            values = {*rows[name].dropna().astype(str).unique(), *([MISSING] if rows[name].isna().any() else [])}
            columns.append(CategoricalColumn(name, tuple(sorted(values)), name in codes))
        else:
            columns.append(NumericColumn(name, *mean_and_std(name, rows[name])))
    if not columns:
        raise DataError(f"the table has no columns other than the target {target!r}. Add at least one input column.")
    inferred_task = _infer_task(target, frame[target], task)
    if inferred_task == "regression":
        return TablePreprocessing(tuple(columns), target, inferred_task, (), *mean_and_std(target, rows[target]))
    labels = class_names(frame[target])
    if len(labels) < 2 and not one_class:
        raise DataError(
            f"the target column {target!r} has the value {', '.join(labels)} in every row, but classification needs "
            "at least 2 classes"
        )
    return TablePreprocessing(tuple(columns), target, inferred_task, labels)


def class_names(column: "pd.Series[Any]") -> tuple[str, ...]:
    """Return the distinct values of a target column in ascending order."""
    return tuple(str(value) for value in sorted(_to_int_if_whole(column).unique().tolist()))


def with_other_classes(table: TablePreprocessing, frame: "pd.DataFrame") -> TablePreprocessing:
    """Return the preprocessing with the classes that it lacks appended, if it has the class of any row."""
    if not table.labels or table.target not in frame:
        return table
    is_other = category_indices(frame[table.target], table.labels) < 0
    others = () if is_other.all() else class_names(frame[table.target][is_other])
    return msgspec.structs.replace(table, labels=table.labels + others)


def encode_inputs(
    frame: "pd.DataFrame", table: TablePreprocessing, missing: Missing = "refuse"
) -> npt.NDArray[np.float32]:
    """Encode table rows as model inputs of shape [rows, table.width], ignoring columns that are not in `table`.

    Args:
        missing: With "mean" or "category", an absent column is treated as empty, as it was on a peer that trained
            without that column.

    Raises:
        DataError: If a required column is absent, or a numeric column contains text.
    """
    import pandas as pd

    absent = next((column.name for column in table.columns if column.name not in frame), None)
    if absent is not None and missing not in ("mean", "category"):
        suggestion = did_you_mean_suffix(absent, frame.columns)
        raise DataError(
            f"the table lacks the required column {absent!r}{suggestion or '.'} Add the column, or use "
            "--missing mean to treat its values as missing."
        )

    def cells_of(name: str) -> "pd.Series[Any]":
        return frame[name] if name in frame else pd.Series(np.nan, index=frame.index)

    @lru_cache(maxsize=1)  # the features of a column follow each other
    def numbers(position: int, uses_keys: bool) -> npt.NDArray[Any]:
        """Return the cells of a column as the numbers that a `Feature` is computed from."""
        column = table.columns[position]
        cells = cells_of(column.name)
        if isinstance(column, NumericColumn):
            values = to_float_array(column.name, to_days(column.name, cells) if column.is_date else cells)
            return np.where(np.isin(values, column.gap_codes), np.nan, values) if column.gap_codes else values
        if uses_keys and column.has_words:  # spacing and punctuation then matter neither here nor in ONNX
            return word_keys(cells, column.word_slots).sum(1, dtype=np.float64)
        return _text_keys(cells) if uses_keys else category_indices(cells, column.categories)

    # The inputs of the words precede those of the hashed codes, so the features of the codes are shifted past them.
    out = np.empty((len(frame), table.width), dtype=np.float32)
    words_start = table.width - table.hashed_width
    words_width = table.word_width
    for index, feature in enumerate(list_features(table)):
        input_index = index + words_width if index >= words_start else index
        out[:, input_index] = feature.function(np, numbers(feature.column, feature.uses_keys), feature.a, feature.b)

    start = words_start
    word_columns = [column for column in table.columns if column.word_slots]
    for index, column in enumerate(word_columns):
        keys = word_keys(cells_of(column.name), column.word_slots)
        out[:, start : start + column.word_slots] = word_buckets(keys, index)
        start += column.word_slots
    return out


def to_days(name: str, cells: "pd.Series[Any]") -> "pd.Series[Any]":
    """Return a column of dates as days since 1970, whether or not it was converted when its file was read."""
    import pandas as pd

    return cells if column_kind(cells) == "number" else pd.Series(parse_days(name, cells), index=cells.index)


def _text_keys(cells: "pd.Series[Any]") -> npt.NDArray[np.float64]:
    codes, values = cells.factorize()
    # ONNX can only lowercase ASCII. Title case leaves the other letters as they are usually written.
    keys = [
        0 if text in MISSING_MARKERS else text_key(" ".join(normalize("NFKC", text).split()).title())
        for text in map(str, values)
    ]
    return np.array([*keys, 0], dtype=np.float64).take(codes)  # an empty cell has the code -1


def decode_inputs(inputs: npt.NDArray[Any], table: TablePreprocessing) -> "pd.DataFrame":
    """Return the cells that model inputs stand for. An empty number comes back as the mean, and hashed text is lost."""
    import pandas as pd

    cells: dict[str, Any] = {}
    for column, offset in table.offsets():
        block = inputs[:, offset : offset + column.width].astype(np.float64)
        if isinstance(column, NumericColumn):
            cells[column.name] = block[:, 0] * column.std + column.mean
        else:
            indices = np.pad(block, ((0, 0), (0, 1)), constant_values=0.5).argmax(1)
            cells[column.name] = np.array([*column.categories, ""], dtype=object)[indices]
    return pd.DataFrame(cells)


def encode_targets(frame: "pd.DataFrame", table: TablePreprocessing) -> npt.NDArray[Any]:
    """Encode the target column as class indices (int64, [rows]) or standardized values (float32, [rows, 1]).

    Raises:
        DataError: If the target column is absent, a class is unknown, or a regression target contains text.
    """
    if table.target not in frame:
        raise DataError(f"the table lacks the target column {table.target!r}. Add that column to the file.")
    column = frame[table.target]
    if table.task == "regression":
        numbers = (to_float_array(table.target, column) - table.target_mean) / table.target_std
        return numbers.astype(np.float32)[:, None]
    indices = category_indices(column, table.labels)
    if (indices < 0).any():
        unknown = min(str(value) for value in column[indices < 0].unique())
        raise DataError(
            f"the target column {table.target!r} contains the unknown class {unknown!r}. The preprocessing settings "
            f"define the classes {', '.join(table.labels)}."
        )
    return indices


def category_indices(column: "pd.Series[Any]", names: Sequence[str]) -> npt.NDArray[np.int64]:
    """Return the index of each cell's value in `names`, or -1 for values that are not listed.

    Numbers match by value, so 1 matches 1.0. Strings match by `match_key` if the match is unique. Empty
    cells get the index of `MISSING`.
    """
    import pandas as pd

    index_by_name = {name: index for index, name in enumerate(names)}
    index_by_number: dict[float | None, int] = {
        number: index for index, name in enumerate(names) if (number := try_parse_float(name)) is not None
    }
    key_counts = Counter(map(match_key, names))
    index_by_key = {key: index for index, name in enumerate(names) if key_counts[key := match_key(name)] == 1}
    codes, values = pd.factorize(column)
    indices = [
        index_by_name.get(text, index_by_key.get(match_key(text), index_by_number.get(try_parse_float(text), -1)))
        for text in map(str, values)
    ]
    return np.array([*indices, index_by_name.get(MISSING, -1)], dtype=np.int64)[codes]  # an empty cell has the code -1


def _to_int_if_whole(column: "pd.Series[Any]") -> "pd.Series[Any]":
    """Convert a float column to integers if all of its values are whole numbers.

    pandas turns the classes 0 and 1 into 0.0 and 1.0 when a column has an empty cell.
    """
    import pandas as pd

    is_whole = (
        pd.api.types.is_float_dtype(column) and (column % 1 == 0).all() and (column.abs() < _MAX_EXACT_INTEGER).all()
    )
    return column.astype(np.int64) if is_whole else column


def is_continuous(column: "pd.Series[Any]") -> bool:
    """Return whether a column holds a continuous quantity rather than discrete classes, such as disease stages."""
    import pandas as pd

    return column.nunique() > MAX_CLASSES or pd.api.types.is_float_dtype(_to_int_if_whole(column))


def _infer_task(name: str, column: "pd.Series[Any]", task: Task | None) -> Task:
    distinct = column.nunique()
    is_text = column_kind(column) in ("category", "text")
    if task == "regression" and is_text:
        raise DataError(
            f"the target column {name!r} contains text, so it cannot be used for regression. Pass "
            "--task classification."
        )
    if task is not None:
        return task
    if is_text and distinct > MAX_CLASSES:
        raise DataError(
            f"the target column {name!r} has {distinct} distinct text values. If they are classes, pass "
            "--task classification."
        )
    return "regression" if is_continuous(column) else "classification"


def to_float_array(name: str, column: "pd.Series[Any]") -> npt.NDArray[np.float64]:
    """Return the numbers of a column, with NaN for empty cells, or raise `DataError` if it contains text."""
    if column_kind(column) not in ("number", "bool") and not is_boolean_column(column):
        raise DataError(
            f"column {name!r} contains text, but the preprocessing settings expect numbers. Correct or remove the "
            "non-numeric cells."
        )
    return column.to_numpy(dtype=np.float64)


def mean_and_std(name: str, column: "pd.Series[Any]") -> tuple[float, float]:
    """Compute the mean and standard deviation of a column, ignoring empty cells.

    The standard deviation of a constant column is reported as 1.
    """
    values = to_float_array(name, column)
    values = values[~np.isnan(values)]
    if not len(values):
        raise DataError(f"column {name!r} is empty. You can {ignore_column_hint(name)}.")
    mean, std = float(values.mean()), float(values.std())
    # Rounding errors give a constant column a standard deviation of about 1e-17 times its value.
    return mean, std if std > 1e-12 * abs(mean) else 1.0
