"""Converts tables to model inputs by standardizing numeric columns and one-hot encoding categorical columns.

The conversion is described by a preprocessing specification (`TablePreprocessing`). Peers exchange this specification
so that identical rows produce identical inputs. The other modules of this package read the files.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np
import numpy.typing as npt

from p2pfl.data.tables.column_types import (
    column_kind,
    is_boolean_column,
    unusable_column_message,
)
from p2pfl.data.tables.files import ignore_column_hint
from p2pfl.data.tables.numbers import MISSING_MARKERS
from p2pfl.errors import DataError
from p2pfl.specs import did_you_mean_suffix
from p2pfl.specs.matching import match_key
from p2pfl.types import JSON, Missing, Task

if TYPE_CHECKING:
    import pandas as pd

MISSING = "missing"  # the category for empty cells, and for all rows of a file that lacks the column

_MAX_EXACT_INTEGER = 2**53  # larger floats cannot have a fractional part
_MAX_CLASSES = 20  # by default, an integer target with more distinct values is a regression target


class NumericColumn(msgspec.Struct, frozen=True, tag_field="kind", tag="number"):
    """A numeric column that is standardized as (x - mean) / std. Missing values, if allowed, become 0."""

    name: str
    mean: float
    std: float  # positive; 1 for a constant column


class CategoricalColumn(msgspec.Struct, frozen=True, tag_field="kind", tag="category"):
    """A categorical column that is one-hot encoded. Unknown values are encoded as all zeros.

    Empty cells belong to the category `MISSING`, if the column has that category.
    """

    name: str
    categories: tuple[str, ...]


class TablePreprocessing(msgspec.Struct, frozen=True, tag_field="kind", tag="table"):
    """The preprocessing specification of a table, which defines how rows become inputs and targets.

    `Data.preparation` stores the specification as JSON. A regression target is standardized like an input, so that the
    learning rate does not depend on its unit. A prediction p corresponds to the value p * target_std + target_mean.
    """

    columns: tuple[NumericColumn | CategoricalColumn, ...]
    target: str
    task: Task
    labels: tuple[str, ...] = ()
    target_mean: float = 0.0
    target_std: float = 1.0
    units: tuple[tuple[str, str], ...] | msgspec.UnsetType = msgspec.UNSET  # (column, unit) that the members declared

    @property
    def numeric_columns(self) -> tuple[str, ...]:
        """The names of the columns that must be numeric, including a regression target."""
        inputs = (column.name for column in self.columns if isinstance(column, NumericColumn))
        return (*inputs, *([self.target] if self.task == "regression" else []))

    @property
    def literal_na_columns(self) -> tuple[str, ...]:
        """The names of the columns in which a missing-value marker such as "None" or "NA" is an ordinary category."""
        values = {column.name: column.categories for column in self.columns if isinstance(column, CategoricalColumn)}
        return tuple(name for name, names in {**values, self.target: self.labels}.items() if MISSING_MARKERS & {*names})

    @property
    def text_columns(self) -> tuple[str, ...]:
        """The names of the columns that must not be parsed as numbers, such as one with "250.0" and "250.00"."""
        values = {column.name: column.categories for column in self.columns if isinstance(column, CategoricalColumn)}
        names = [*self.literal_na_columns]
        for name, texts in {**values, self.target: self.labels}.items():
            numbers = {_try_parse_float(text) for text in texts if text != MISSING}
            are_distinct_numbers = None not in numbers and len(numbers) == len({*texts} - {MISSING})
            if not are_distinct_numbers and any(map(str.isdigit, "".join(texts))):
                names.append(name)
        return tuple(dict.fromkeys(names))

    @property
    def width(self) -> int:
        """The number of input features per row after encoding."""
        return sum(1 if isinstance(column, NumericColumn) else len(column.categories) for column in self.columns)


def fit_preprocessing(
    frame: "pd.DataFrame",
    target: str,
    train: npt.NDArray[np.int64],
    task: Task | None = None,
    *,
    one_class: bool = False,
) -> TablePreprocessing:
    """Fit the table preprocessing: the means, standard deviations and categories of the training rows.

    Class names are collected from all rows.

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
            raise DataError(unusable_column_message(name, frame[name]))
        if is_categorical(frame[name]):
            values = {*rows[name].dropna().astype(str).unique(), *([MISSING] if rows[name].isna().any() else [])}
            columns.append(CategoricalColumn(name, tuple(sorted(values))))
        else:
            columns.append(NumericColumn(name, *_mean_and_std(name, rows[name])))
    if not columns:
        raise DataError(f"the table has no columns other than the target {target!r}. Add at least one input column.")
    inferred_task = _infer_task(target, frame[target], task)
    if inferred_task == "regression":
        return TablePreprocessing(tuple(columns), target, inferred_task, (), *_mean_and_std(target, rows[target]))
    labels = tuple(str(value) for value in sorted(_to_int_if_whole(frame[target]).unique().tolist()))
    if len(labels) < 2 and not one_class:
        raise DataError(
            f"the target column {target!r} has the value {', '.join(labels)} in every row, but classification needs "
            "at least 2 classes"
        )
    return TablePreprocessing(tuple(columns), target, inferred_task, labels)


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
    out = np.zeros((len(frame), table.width), dtype=np.float32)
    offset = 0
    for column in table.columns:
        if column.name not in frame:
            if missing not in ("mean", "category"):
                suggestion = did_you_mean_suffix(column.name, frame.columns)
                raise DataError(
                    f"the table lacks the required column {column.name!r}{suggestion or '.'} Add the column, or use "
                    '--missing mean to treat its values as missing (in Python, pass missing="mean").'
                )
            if isinstance(column, CategoricalColumn) and MISSING in column.categories:
                out[:, offset + column.categories.index(MISSING)] = 1
            offset += 1 if isinstance(column, NumericColumn) else len(column.categories)
            continue
        values = frame[column.name]
        if isinstance(column, NumericColumn):
            out[:, offset] = np.nan_to_num((_to_float_array(column.name, values) - column.mean) / column.std)
            offset += 1
        else:
            indices = category_indices(values, column.categories)
            known = np.flatnonzero(indices >= 0)
            out[known, offset + indices[known]] = 1
            offset += len(column.categories)
    return out


def encode_targets(frame: "pd.DataFrame", table: TablePreprocessing) -> npt.NDArray[Any]:
    """Encode the target column as class indices (int64, [rows]) or standardized values (float32, [rows, 1]).

    Raises:
        DataError: If the target column is absent, a class is unknown, or a regression target contains text.
    """
    if table.target not in frame:
        raise DataError(f"the table lacks the target column {table.target!r}. Add that column to the file.")
    column = frame[table.target]
    if table.task == "regression":
        numbers = (_to_float_array(table.target, column) - table.target_mean) / table.target_std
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
        number: index for index, name in enumerate(names) if (number := _try_parse_float(name)) is not None
    }
    key_counts = Counter(map(match_key, names))
    index_by_key = {key: index for index, name in enumerate(names) if key_counts[key := match_key(name)] == 1}
    codes, values = pd.factorize(column)
    indices = [
        index_by_name.get(text, index_by_key.get(match_key(text), index_by_number.get(_try_parse_float(text), -1)))
        for text in map(str, values)
    ]
    return np.array([*indices, index_by_name.get(MISSING, -1)], dtype=np.int64)[codes]  # an empty cell has the code -1


def _try_parse_float(name: str) -> float | None:
    try:
        return float(name)
    except ValueError:
        return None


def decode_table_preprocessing(preprocessing: Mapping[str, JSON]) -> TablePreprocessing:
    """Validate a table preprocessing specification in JSON form and decode it to a `TablePreprocessing`.

    Raises:
        DataError: If the value is not a valid table preprocessing specification.
    """
    try:
        table = msgspec.convert(preprocessing, TablePreprocessing, strict=True)
    except msgspec.ValidationError as error:
        raise DataError(
            f"invalid table preprocessing settings ({error}). Use settings that p2pfl generated."
        ) from error
    moments = [(column.mean, column.std) for column in table.columns if isinstance(column, NumericColumn)]
    for mean, std in [*moments, (table.target_mean, table.target_std)]:
        if not (math.isfinite(mean) and 0 < std < math.inf):
            raise DataError(
                f"the preprocessing settings contain an invalid scale (mean {mean}, std {std}). Use settings that "
                "p2pfl generated."
            )
    return table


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

    return column.nunique() > _MAX_CLASSES or pd.api.types.is_float_dtype(_to_int_if_whole(column))


def _infer_task(name: str, column: "pd.Series[Any]", task: Task | None) -> Task:
    distinct = column.nunique()
    is_text = column_kind(column) in ("category", "text")
    if task == "regression" and is_text:
        raise DataError(
            f"the target column {name!r} contains text, so it cannot be used for regression. Pass "
            "task='classification'."
        )
    if task is not None:
        return task
    if is_text and distinct > _MAX_CLASSES:
        raise DataError(
            f"the target column {name!r} has {distinct} distinct text values. If they are classes, pass "
            "task='classification'."
        )
    return "regression" if is_continuous(column) else "classification"


def is_categorical(column: "pd.Series[Any]") -> bool:
    """Return whether a column is one-hot encoded.

    A boolean column never is, even if it has empty cells, so that its encoding matches that of peers without empty
    cells.
    """
    return column_kind(column) in ("category", "text") and not (column.hasnans and is_boolean_column(column))


def _to_float_array(name: str, column: "pd.Series[Any]") -> npt.NDArray[np.float64]:
    if column_kind(column) not in ("number", "bool") and not is_boolean_column(column):
        raise DataError(
            f"column {name!r} contains text, but the preprocessing settings expect numbers. Correct or remove the "
            "non-numeric cells."
        )
    return column.to_numpy(dtype=np.float64)


def _mean_and_std(name: str, column: "pd.Series[Any]") -> tuple[float, float]:
    """Compute the mean and standard deviation of a column, ignoring empty cells.

    The standard deviation of a constant column is reported as 1.
    """
    values = _to_float_array(name, column)
    values = values[~np.isnan(values)]
    if not len(values):
        raise DataError(f"column {name!r} is empty. You can {ignore_column_hint(name)}.")
    mean, std = float(values.mean()), float(values.std())
    # Rounding errors give a constant column a standard deviation of about 1e-17 times its value.
    return mean, std if std > 1e-12 * abs(mean) else 1.0
