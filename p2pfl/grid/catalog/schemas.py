"""Defines the public schema of a dataset, which contains everything needed to build a model for it.

The only information derived from the data itself is the input shape and the column and class names. See
`schema_inference`.
"""

import math
from collections.abc import Iterable
from typing import Annotated, Literal, TypeAlias

import msgspec
from msgspec import Meta

from p2pfl.data.tables.declarations.column import Column
from p2pfl.printable import format_names, pluralize

DATES = ("date",)  # the declaration of a column of dates
MAX_COLUMNS = 512
MAX_VALUES = 50
MAX_LABEL_LENGTH = 64  # maximum length of a column, class or category name
MAX_CLASSES = 1024
MAX_INPUT_VALUES = 1 << 22  # maximum number of values per sample, enough for a 1,180 × 1,180 color image

Word: TypeAlias = Annotated[str, Meta(min_length=1, max_length=MAX_LABEL_LENGTH)]
ColumnKind: TypeAlias = Literal["number", "bool", "category", "text"]


class ColumnSchema(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The public description of one table column, which is the grid's wire format for a `Column`.

    Columns of kind "text" are not used for training, because their values are not published.

    Attributes:
        name: The column name.
        kind: The type of the column's values.
        low: The lower bound of the range that the owner declared.
        high: The upper bound of the range that the owner declared.
        values: The categories of a categorical column. Each category becomes one model input (one-hot encoding).
        is_date: Whether the owner has declared that a text column contains dates, from which a study may derive
            durations.
    """

    name: Word
    kind: ColumnKind = "number"
    low: float | None = None
    high: float | None = None
    values: Annotated[tuple[Word, ...], Meta(max_length=MAX_VALUES)] = ()
    is_date: bool = False

    def __post_init__(self) -> None:
        self.to_column()  # validates the range
        if (self.kind == "category") != bool(self.values) or len(set(self.values)) != len(self.values):
            raise ValueError(f"column {self.name!r} of kind {self.kind!r} cannot have the categories {self.values}")

    @classmethod
    def from_column(cls, column: Column) -> "ColumnSchema":
        """Return the public part of a column's description. A column that is not an input has the kind "text"."""
        kind: ColumnKind = (column.kind or "number") if column.role == "input" else "text"
        return cls(name=column.name, kind=kind, low=column.low, high=column.high, values=column.categories or ())

    @classmethod
    def from_agreed(cls, column: Column) -> "ColumnSchema":
        """Return a result of `data.schema.agreement`, with its categories in the order that all owners use."""
        return cls.from_column(msgspec.structs.replace(column, categories=sort_labels(column.categories or ())))

    def to_column(self) -> Column:
        if self.kind == "text":
            return Column(name=self.name, role="ignored", low=self.low, high=self.high)
        return Column(name=self.name, kind=self.kind, low=self.low, high=self.high, categories=self.values or None)

    @property
    def width(self) -> int:
        """The number of model inputs that encode this column."""
        return {"category": len(self.values), "text": 0}.get(self.kind, 1)

    @property
    def range(self) -> tuple[float, float] | None:
        """The (low, high) range of the column's values, or None if the owner declared no range."""
        return self.to_column().range

    def __str__(self) -> str:
        if self.kind == "category":
            return f"one of {format_names(self.values)}"
        if self.kind == "text":
            return "dates, used only for durations in studies" if self.is_date else "text, not used for training"
        if self.kind == "bool":
            return "yes or no"
        return "a number" if self.low is None else f"a number from {self.low:.12g} to {self.high:.12g}"


class Schema(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The public description of a dataset's inputs and targets, from which a model can be built.

    Attributes:
        task: Whether the targets are classes or numbers.
        shape: The shape of one input sample, such as [channels, height, width].
        dtype: The dtype of the stored inputs. uint8 inputs are passed to the model as float32 in [0, 1].
        outputs: The number of classes or regression targets.
        labels: The class names in output order.
        columns: The columns of a table, in input order.
        target: The name of a table's target column. A table without one allows only statistics and fits.
        target_range: The range of the regression target, if the owner declared one.
    """

    task: Literal["classification", "regression"]
    shape: Annotated[tuple[Annotated[int, Meta(ge=1, le=MAX_INPUT_VALUES)], ...], Meta(min_length=1, max_length=6)]
    dtype: Literal["uint8", "float32"] = "float32"
    outputs: Annotated[int, Meta(ge=1, le=MAX_CLASSES)] = 1
    labels: Annotated[tuple[Word, ...], Meta(max_length=MAX_CLASSES)] = ()
    columns: Annotated[tuple[ColumnSchema, ...], Meta(max_length=MAX_COLUMNS)] = ()
    target: Annotated[str, Meta(max_length=64)] = ""
    target_range: tuple[float, float] | None = None

    def __post_init__(self) -> None:
        if math.prod(self.shape) > MAX_INPUT_VALUES:
            raise ValueError(f"the input shape {list(self.shape)} is too large")
        if len(self.labels) != (self.outputs if self.task == "classification" else 0):
            raise ValueError(
                f"a {self.task} schema with {pluralize(self.outputs, 'output')} cannot have "
                f"{pluralize(len(self.labels), 'class name')}"
            )
        if len(set(self.labels)) != len(self.labels):
            raise ValueError("the schema contains duplicate class names")
        names = [column.name for column in self.columns]
        if len({*names, self.target}) <= len(names):
            raise ValueError("the schema contains duplicate column names")
        if self.columns and self.shape != (sum(column.width for column in self.columns),):
            raise ValueError(f"the encoded columns do not match the input shape {list(self.shape)}")
        if self.target_range and not -math.inf < self.target_range[0] < self.target_range[1] < math.inf:
            raise ValueError(f"the target has an invalid range {self.target_range}")

    @property
    def columns_without_range(self) -> tuple[str, ...]:
        """The numeric columns without a declared range, which are scaled by statistics over all owners.

        The owners compute the mean and standard deviation of these columns together.
        """
        names = [column.name for column in self.columns if column.kind == "number" and column.range is None]
        return (*names, *([self.target] if self.target and not self.labels and not self.target_range else []))

    @property
    def is_image(self) -> bool:
        """Whether the inputs are images, [channels, height, width]."""
        return len(self.shape) == 3 and self.shape[0] in (1, 3) and self.dtype == "uint8"

    def __str__(self) -> str:
        if self.columns:
            inputs = pluralize(len(self.columns), "column")
        elif self.is_image:
            inputs = f"{'gray' if self.shape[0] == 1 else 'color'} images {self.shape[1]}×{self.shape[2]}"
        else:
            inputs = f"arrays of shape {'×'.join(map(str, self.shape))}"
        if self.task == "classification":
            return f"{inputs}, {self.outputs} classes"
        if self.columns and not self.target:
            return f"{inputs}, no target"
        return f"{inputs}, regression target: {self.target or f'{self.outputs} values'}"


def sort_labels(names: Iterable[str]) -> tuple[str, ...]:
    """Deduplicate class or category names and sort them in the canonical order that all owners use."""
    unique = dict.fromkeys(names)
    return tuple(sorted(unique, key=int if all(name.isdecimal() for name in unique) else str))
