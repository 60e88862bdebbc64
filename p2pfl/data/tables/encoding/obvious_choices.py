"""Makes a table usable, mostly for `auto`, where `--missing`, `--ignore` and `--task` have only one sensible value."""

from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from msgspec import structs

from p2pfl.data.tables.declarations.column import Column
from p2pfl.data.tables.encoding.auto import is_text_code
from p2pfl.data.tables.encoding.preprocessing import MAX_CLASSES
from p2pfl.data.tables.encoding.text_columns import TextUse, text_use
from p2pfl.data.tables.interpreting.column_types import (
    column_kind,
    id_or_date_warning,
    is_categorical,
    is_date_column,
    is_free_text,
    is_id_name,
    is_measurement_text,
    is_row_number,
)
from p2pfl.data.tables.interpreting.personal import find_id_columns, is_name_heading, is_person_id
from p2pfl.data.tables.interpreting.reading import Table
from p2pfl.data.tables.parsing.rows import MAX_COLUMNS_LISTED
from p2pfl.printable import format_names

if TYPE_CHECKING:
    import pandas as pd

_MIN_ROWS_PER_CLASS = 10
_MIN_UNIQUE = 0.95  # the fraction of distinct values in a column of names or IDs, some of which are equal by chance
_MAX_EMPTY_TARGETS = 0.1  # as a fraction of the rows
_REASONS: Mapping[TextUse, str] = {"people": "names or addresses", "spare": "names or IDs"}


def text_uses(table: Table) -> dict[str, TextUse]:
    """Return how version 2 of the encoding uses each input of texts whose type is open."""
    names = (column.name for column in table.schema.columns if _is_open(table, column))
    return {name: text_use(name, table.frame[name]) for name in names if is_categorical(table.frame[name])}


def without_numeric_ids(table: Table) -> Table:
    """Return a table that ignores the inputs of whole numbers that are named like IDs and rarely repeat.

    A single repeated value would make such a column the group, so it must not be an input at a site that has none.
    """
    frame = table.frame
    names = [each.name for each in table.schema.columns if _is_open(table, each)]
    numbers = [name for name in names if column_kind(frame[name]) == "number"]
    named = {*find_id_columns(frame, numbers), *find_id_columns(frame, numbers, repeated=False)}
    ids = [name for name in names if name in named and frame[name].nunique() >= _MIN_UNIQUE * frame[name].count()]
    return _ignoring(table, dict.fromkeys(ids, "IDs")) if len(ids) < len(table.schema.names("input")) else table


def without_useless_inputs(table: Table) -> Table:
    """Return a table that ignores the inputs whose values no new row has: IDs, and dates that would be categories."""
    table = without_numeric_ids(table)
    has_groups = bool(table.schema.split_column("group"))
    reasons = {}
    for column in table.schema.columns:
        if not _is_open(table, column) or column.split:
            continue
        cells = table.frame[column.name]
        if is_id_name(column.name) and is_row_number(cells):
            reasons[column.name] = "row numbers"
        elif has_groups and is_person_id(column.name) and find_id_columns(table.frame, [column.name]):
            reasons[column.name] = "IDs"
        elif column_kind(cells) == "category" and is_date_column(cells.dropna()):
            reasons[column.name] = "dates"
    return _ignoring(table, reasons) if len(reasons) < len(table.schema.names("input")) else table


def with_obvious_choices(table: Table, uses: Mapping[str, TextUse], *, keeps_empty: bool) -> Table:
    """Return a table that ignores the inputs that no model can use, and that fills in its empty cells.

    Only what would otherwise be refused changes, so a table that needs no choice keeps its split and its encoding.

    Args:
        uses: The result of `text_uses`, or nothing for version 1 of the encoding.
        keeps_empty: Whether an entirely empty column remains an input, because other peers may have its values.
    """
    # Ignore the unusable inputs, provided that an input remains that is neither an ID nor a date.
    reasons = {
        column.name: _reason_to_ignore(table.frame[column.name].dropna(), column.name, uses, keeps_empty)
        for column in table.schema.columns
        if _is_open(table, column)
    }
    reasons = {name: reason for name, reason in reasons.items() if reason}
    remaining = (name for name in table.schema.names("input") if name not in reasons)
    if any(not id_or_date_warning(name, table.frame[name]) for name in remaining):
        spare_texts = tuple(name for name, use in uses.items() if use == "spare")
        table = replace(_ignoring(table, reasons), spare_texts=spare_texts)

    if table.schema.task is None and _has_text_classes(table):
        table = replace(table, schema=structs.replace(table.schema, task="classification"))

    # Accept empty cells as `--missing category` does, if they would otherwise be refused.
    used = table.frame[[*table.schema.names("input"), *table.schema.names("target")]].dropna(axis=1, how="all")
    if table.schema.missing != "refuse" or not used.isna().any(axis=None):
        return table
    if has_many_empty_targets(table):
        return table
    rules = table.rules and structs.replace(table.rules, missing="category")
    return replace(table, schema=structs.replace(table.schema, missing="category"), rules=rules)


def has_many_empty_targets(table: Table) -> bool:
    """Return whether so many targets are empty that an empty target may mean "no"."""
    return any(table.count_empty(name) > _MAX_EMPTY_TARGETS * len(table.frame) for name in table.schema.names("target"))


def _is_open(table: Table, column: Column) -> bool:
    """Return whether a column is an input whose type is neither declared nor known."""
    is_damaged = column.file_name in table.file.column_errors  # numbers with a few invalid cells
    return column.role == "input" and not (column.kind or is_damaged or column.name in table.numeral_codes)


def _reason_to_ignore(cells: "pd.Series[Any]", name: str, uses: Mapping[str, TextUse], keeps_empty: bool) -> str:
    """Return what an input holds if no model can use it and no correction would change that, or else ""."""
    if cells.empty:
        return "" if keeps_empty else "empty"
    if name in uses:
        return _REASONS.get(uses[name], "")
    if column_kind(cells) != "text" or is_text_code(name, cells):
        return ""
    if is_free_text(cells):
        return "free text"
    if not is_id_name(name) and is_measurement_text(cells):
        return ""
    if cells.nunique() >= _MIN_UNIQUE * len(cells):
        return "names or IDs"
    # Other repeated texts may be groups, or codes that a larger site uses as an input.
    return "names" if is_name_heading(name) else ""


def _has_text_classes(table: Table) -> bool:
    """Return whether the target has too many texts to be taken for classes, but they repeat as only classes do."""
    for name in table.schema.names("target"):
        cells = table.frame[name].dropna()
        is_damaged = any(
            each.file_name in table.file.column_errors for each in table.schema.columns if each.name == name
        )
        if is_categorical(cells) and not is_damaged and not is_date_column(cells):
            return MAX_CLASSES < cells.nunique() <= len(cells) / _MIN_ROWS_PER_CLASS
    return False


def _ignoring(table: Table, reasons: dict[str, str]) -> Table:
    if not reasons:
        return table
    columns = tuple(
        structs.replace(column, role="ignored") if column.name in reasons else column for column in table.schema.columns
    )
    listed = format_names([f"{name} ({reason})" for name, reason in reasons.items()], MAX_COLUMNS_LISTED)
    return replace(
        table,
        schema=structs.replace(table.schema, columns=columns),
        ignored=table.ignored | reasons.keys(),
        typed_notes=(*table.typed_notes, f"ignored {listed}"),
    )
