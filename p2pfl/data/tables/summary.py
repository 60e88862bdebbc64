"""Summarizes how the columns of a table were interpreted."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from p2pfl.data.examples import Data
from p2pfl.data.source_rows import SourceRows
from p2pfl.data.tables.declarations.column import Column, Role
from p2pfl.data.tables.declarations.schema_file import TableSchema
from p2pfl.data.tables.declarations.specification import CategoricalColumn, NumericColumn, decode_table_preprocessing
from p2pfl.data.tables.encoding.preprocessing import is_categorical
from p2pfl.data.tables.encoding.samples import is_task_open
from p2pfl.data.tables.interpreting.column_types import column_kind, has_compact_times, is_date_column
from p2pfl.data.tables.interpreting.reading import Table
from p2pfl.data.tables.parsing.cleaning import MAX_CATEGORIES
from p2pfl.data.tables.parsing.numbers import is_number
from p2pfl.printable import format_names, pluralize

if TYPE_CHECKING:
    import pandas as pd

_MAX_COLUMNS_SHOWN = 12  # maximum number of columns listed per type
_MAX_CLASSES_SHOWN = 6
_MAX_NOTES_SHOWN = 12
QUANTITY_HINT = "--task regression treats the target as a numeric value"


@dataclass(frozen=True)
class ColumnSummary:
    """What one column of a table contains.

    Attributes:
        source: The name in the file, if it differs from `name`.
        kind: "number", "bool", "category", "date", "text" or "empty".
        empty: The number of empty cells.
        values: The range, categories or number of the values, for display.
        categories: The values of a categorical column.
    """

    name: str
    source: str
    role: Role
    kind: str
    empty: int
    values: str
    categories: tuple[str, ...] = ()

    @property
    def label(self) -> str:
        """The name for display, including the name in the file."""
        return f"{self.source} → {self.name}" if self.source else self.name


def summarize_columns(table: Table, data: Data | None = None) -> list[ColumnSummary]:
    """Return a summary of each column of a table, with the role that it has in the loaded data."""
    ignored = data.train.rows.schema.names("ignored") if data and data.train.rows else ()
    columns = (replace(each, role="ignored") if each.name in ignored else each for each in table.schema.columns)
    return [_summarize_column(column, table.frame[column.name]) for column in columns]


def described_schema(table: Table, data: Data | None) -> TableSchema:
    """Return a table's schema with the types that were inferred, so that later exports are read in the same way.

    What `auto` reads differently from other models is left open.
    """
    encoded = decode_table_preprocessing(data.preparation).columns if data else ()
    guessed = {column.name for column in encoded if column.is_code or column.word_slots}
    guessed |= {column.name for column in encoded if isinstance(column, NumericColumn) and column.is_date}
    task = data.task if data and not (data.task == "regression" and is_task_open(data)) else None

    def describe(column: Column) -> Column:
        cells = table.frame[column.name]
        if column.role != "input" or column.kind is not None:
            return column
        if column_kind(cells) == "text" or is_date_column(cells.dropna()):
            return replace(column, role="auto")
        if column.name in guessed:
            return column
        return replace(column, kind="category" if is_categorical(cells) else "number")

    columns = tuple(map(describe, table.schema.columns))
    return replace(table.schema, task=task or table.schema.task, other_columns="ignored", columns=columns)


def _summarize_column(column: Column, cells: "pd.Series[Any]") -> ColumnSummary:
    known = cells.dropna()
    categories: tuple[str, ...] = ()
    kind = column_kind(known.infer_objects()) if len(known) else "empty"
    if kind == "number":
        values = f"{known.min():.6g} to {known.max():.6g}"
        if column.unit:
            values += f" {column.unit}"
    elif is_date_column(known) or has_compact_times(known):
        kind, values = "date", pluralize(known.nunique(), "date")
    elif known.nunique() <= MAX_CATEGORIES and column.role in ("input", "target"):
        counts = known.astype(str).value_counts()
        categories = tuple(counts.index)
        values = format_names([f"{value} ({count})" for value, count in counts.items()], _MAX_CLASSES_SHOWN)
    else:
        values = pluralize(known.nunique(), "distinct value")
    return ColumnSummary(column.name, column.source, column.role, kind, len(cells) - len(known), values, categories)


def _split_lines(test: SourceRows | None) -> Iterator[tuple[str, str]]:
    if test is not None and test.groups is not None:
        yield (
            "group",
            f"{test.schema.split_column('group')} ({pluralize(len({*test.groups}), 'group')} in the test set)",
        )
    if test is not None:
        yield "time", test.schema.split_column("time")


def summarize_table(data: Data) -> tuple[tuple[str, str], ...]:
    """Return `(label, text)` lines that summarize a table's target, input columns and loading notes.

    The result is empty if the dataset is not a table.
    """
    if data.preparation.get("kind") != "table":
        return ()
    table = decode_table_preprocessing(data.preparation)
    numbers = [column.name for column in table.columns if isinstance(column, NumericColumn)]
    categories = [_describe_categorical(column) for column in table.columns if isinstance(column, CategoricalColumn)]
    target_description = (
        f"classes {format_names(table.labels, _MAX_CLASSES_SHOWN)}" if table.labels else "a numeric value (regression)"
    )
    lines = [
        ("target", f"{table.target}: {target_description}"),
        ("numeric", format_names(numbers, _MAX_COLUMNS_SHOWN)),
        ("categorical", format_names(categories, _MAX_COLUMNS_SHOWN)),
        *_split_lines(data.test.rows),
        *(("note", note) for note in data.notes[:_MAX_NOTES_SHOWN]),
    ]
    if len(data.notes) > _MAX_NOTES_SHOWN:
        lines.append(("", f"and {len(data.notes) - _MAX_NOTES_SHOWN} more notes (see p2pfl describe)"))
    if may_be_quantity(table.labels):
        lines.append(("to change", QUANTITY_HINT))
    return tuple((title, text) for title, text in lines if text)


def may_be_quantity(labels: Sequence[str]) -> bool:
    """Return whether the classes of a target may be the values of a quantity instead."""
    return len(labels) > 2 and all(map(is_number, labels))


def _describe_categorical(column: CategoricalColumn) -> str:
    """Return a column's name with its number of categories, or with how it is encoded instead."""
    if column.has_words:
        return f"{column.name} (words)"
    if column.is_code:
        return f"{column.name} (hashed)"
    return f"{column.name} ({len(column.categories)})"
