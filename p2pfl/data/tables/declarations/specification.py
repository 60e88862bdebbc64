"""Defines the preprocessing specification of a table.

Peers exchange this specification so that identical rows produce identical inputs. Every peer imports this module, so it
must not import the table readers.
"""

import math
from collections.abc import Iterable, Iterator, Mapping
from typing import TypeAlias

import msgspec

from p2pfl.data.tables.parsing.numbers import MISSING_MARKERS
from p2pfl.errors import DataError
from p2pfl.types import JSON, Task

MISSING = "missing"  # the category for empty cells, and for all rows of a file that lacks the column
CODE_BUCKETS = 1 << 15
HASHES_PER_CODE = 2  # two codes rarely share both of their buckets
SHORT_TEXT_WORDS, LONG_TEXT_WORDS = 16, 128  # the words of a cell that are used


class NumericColumn(msgspec.Struct, frozen=True, omit_defaults=True, tag_field="kind", tag="number"):
    """A numeric column that is standardized as (x - mean) / std. Missing values, if allowed, become 0.

    Attributes:
        is_date: Whether the values are days since 1970. Four further inputs hold the time of the year and of the week.
        marks_gaps: Whether a further input is 1 for an empty cell.
        is_code: Whether each value is also a category of its own. See `TablePreprocessing.code_width`.
        has_time: Whether seven further inputs hold the time of day and the exact day of the year.
        from_text: Whether dates stay text until they are encoded, because version 1 of the encoding hashes them.
        gap_codes: The outlying codes, such as -999, that a member's table has in place of empty cells.
    """

    name: str
    mean: float
    std: float  # positive; 1 for a constant column
    is_date: bool = False
    marks_gaps: bool = False
    is_code: bool = False
    has_time: bool = False
    from_text: bool = False
    gap_codes: tuple[float, ...] = ()

    @property
    def width(self) -> int:
        return 1 + 4 * self.is_date + 7 * self.has_time + self.marks_gaps

    @property
    def word_slots(self) -> int:
        return 0


class CategoricalColumn(msgspec.Struct, frozen=True, omit_defaults=True, tag_field="kind", tag="category"):
    """A categorical column that is one-hot encoded. Unknown values are encoded as all zeros.

    Empty cells belong to the category `MISSING`, if the column has that category.
    """

    name: str
    categories: tuple[str, ...]
    is_code: bool = False  # whether the values, including those that are not listed, are also hashed
    has_words: bool = False  # whether each word of a value is hashed. See `TablePreprocessing.word_width`.
    is_long: bool = False

    @property
    def width(self) -> int:
        return len(self.categories)

    @property
    def word_slots(self) -> int:
        if not self.has_words:
            return 0
        return LONG_TEXT_WORDS if self.is_long else SHORT_TEXT_WORDS

    @property
    def is_hashed(self) -> bool:
        return self.is_code or self.has_words


InputColumn: TypeAlias = NumericColumn | CategoricalColumn


class TablePreprocessing(msgspec.Struct, frozen=True, tag_field="kind", tag="table"):
    """The preprocessing specification of a table, which defines how rows become inputs and targets.

    `Data.preparation` stores the specification as JSON. A regression target is standardized like an input, so that the
    learning rate does not depend on its unit. A prediction p corresponds to the value p * target_std + target_mean.
    """

    columns: tuple[InputColumn, ...]
    target: str
    task: Task
    labels: tuple[str, ...] = ()
    target_mean: float = 0.0
    target_std: float = 1.0
    units: tuple[tuple[str, str], ...] | msgspec.UnsetType = msgspec.UNSET  # (column, unit) that the members declared
    is_skewed: bool | msgspec.UnsetType = msgspec.UNSET  # whether the target is never negative and has a long tail
    packed_scales: str | msgspec.UnsetType = msgspec.UNSET  # only in an agreed schema; see `schema.packed_scales`

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the input columns and of the target."""
        return (*(column.name for column in self.columns), self.target)

    @property
    def numeric_columns(self) -> tuple[str, ...]:
        """The names of the columns that must be numeric, including a regression target."""
        inputs = (column.name for column in self.columns if isinstance(column, NumericColumn) and not column.is_date)
        return (*inputs, *([self.target] if self.task == "regression" else []))

    @property
    def date_columns(self) -> tuple[str, ...]:
        """The names of the columns that are converted to days when a file is read."""
        return tuple(
            each.name
            for each in self.columns
            if isinstance(each, NumericColumn) and each.is_date and not each.from_text
        )

    @property
    def text_code_columns(self) -> tuple[str, ...]:
        """The names of the columns whose text is hashed."""
        return tuple(column.name for column in self.columns if isinstance(column, CategoricalColumn) and column.is_code)

    @property
    def literal_na_columns(self) -> tuple[str, ...]:
        """The names of the columns in which a missing-value marker such as "None" or "NA" is an ordinary category."""
        values = {column.name: column.categories for column in self.columns if isinstance(column, CategoricalColumn)}
        return tuple(name for name, names in {**values, self.target: self.labels}.items() if MISSING_MARKERS & {*names})

    @property
    def text_columns(self) -> tuple[str, ...]:
        """The names of the columns that must not be parsed as numbers, such as one with "250.0" and "250.00"."""
        values = {column.name: column.categories for column in self.columns if isinstance(column, CategoricalColumn)}
        names = [*self.literal_na_columns, *self.text_code_columns]
        names += (each.name for each in self.columns if each.word_slots or getattr(each, "from_text", False))
        for name, texts in {**values, self.target: self.labels}.items():
            numbers = {try_parse_float(text) for text in texts if text != MISSING}
            are_distinct_numbers = None not in numbers and len(numbers) == len({*texts} - {MISSING})
            if not are_distinct_numbers and any(map(str.isdigit, "".join(texts))):
                names.append(name)
        return tuple(dict.fromkeys(names))

    @property
    def width(self) -> int:
        """The number of input features per row after encoding."""
        return sum(column.width for column in self.columns) + self.hashed_width

    @property
    def hashed_width(self) -> int:
        """The number of inputs, at the end of a row, that are hash buckets: first of words, and then of codes."""
        return self.word_width + self.code_width

    @property
    def word_width(self) -> int:
        """The number of inputs that are the hash buckets of words. A slot without a word is 0."""
        return sum(column.word_slots for column in self.columns)

    @property
    def code_width(self) -> int:
        """The number of inputs, at the end of a row, that are the indices of hash buckets below `CODE_BUCKETS`."""
        return HASHES_PER_CODE * sum(column.is_code for column in self.columns)

    def offsets(self) -> Iterator[tuple[InputColumn, int]]:
        """Yield each column with the position of its first input."""
        offset = 0
        for column in self.columns:
            yield column, offset
            offset += column.width


def with_dates_last(columns: Iterable[InputColumn]) -> tuple[InputColumn, ...]:
    """Return columns in the order in which a peer lists them, which a continued run must not change."""
    return tuple(sorted(columns, key=lambda column: isinstance(column, NumericColumn) and column.is_date))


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
