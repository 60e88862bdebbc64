"""Defines the preprocessing specification of a table.

Peers exchange this specification so that identical rows produce identical inputs. Every peer imports this module, so it
must not import the table readers.
"""

import math
from collections.abc import Mapping

import msgspec

from p2pfl.data.tables.parsing.numbers import MISSING_MARKERS
from p2pfl.errors import DataError
from p2pfl.types import JSON, Task

MISSING = "missing"  # the category for empty cells, and for all rows of a file that lacks the column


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
            numbers = {try_parse_float(text) for text in texts if text != MISSING}
            are_distinct_numbers = None not in numbers and len(numbers) == len({*texts} - {MISSING})
            if not are_distinct_numbers and any(map(str.isdigit, "".join(texts))):
                names.append(name)
        return tuple(dict.fromkeys(names))

    @property
    def width(self) -> int:
        """The number of input features per row after encoding."""
        return sum(1 if isinstance(column, NumericColumn) else len(column.categories) for column in self.columns)


def try_parse_float(name: str) -> float | None:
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
