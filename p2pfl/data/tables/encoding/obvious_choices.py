"""Makes a table usable for `--model auto` where `--missing`, `--ignore` and `--task` have only one sensible value."""

from dataclasses import replace

from msgspec import structs

from p2pfl.data.tables.declarations.column import Column
from p2pfl.data.tables.encoding.auto import is_text_code
from p2pfl.data.tables.encoding.preprocessing import MAX_CLASSES
from p2pfl.data.tables.interpreting.column_types import (
    column_kind,
    id_or_date_warning,
    is_categorical,
    is_date_column,
    is_free_text,
    is_id_name,
)
from p2pfl.data.tables.interpreting.personal import is_name_heading
from p2pfl.data.tables.interpreting.reading import Table
from p2pfl.data.tables.parsing.rows import MAX_COLUMNS_LISTED
from p2pfl.printable import format_names, shell_quote

_MIN_ROWS_PER_CLASS = 10
_MIN_UNIQUE = 0.95  # the fraction of distinct values in a column of names or IDs, some of which are equal by chance
_MAX_EMPTY_TARGETS = 0.1  # as a fraction of the rows
_MEASUREMENT = r"[<>]?\d+([/:.,]\d+)* ?[^\d\s]{0,6}"  # such as 120/80, 13:45 or 71.5 kg


def with_obvious_choices(table: Table, *, keeps_empty: bool) -> Table:
    """Return a table that ignores the inputs that no model can use, and that fills in its empty cells.

    Only what would otherwise be refused changes, so a table that needs no choice keeps its split and its encoding.

    Args:
        keeps_empty: Whether an entirely empty column remains an input, because other peers may have its values.
    """
    reasons = {column.name: _reason_to_ignore(table, column, keeps_empty) for column in table.schema.columns}
    reasons = {name: reason for name, reason in reasons.items() if reason}
    remaining = (name for name in table.schema.names("input") if name not in reasons)
    if any(not id_or_date_warning(name, table.frame[name]) for name in remaining):
        table = _ignoring(table, reasons)
    if table.schema.task is None and _has_text_classes(table):
        table = replace(table, schema=structs.replace(table.schema, task="classification"))
    used = table.frame[[*table.schema.names("input"), *table.schema.names("target")]].dropna(axis=1, how="all")
    if table.schema.missing != "refuse" or not used.isna().any(axis=None):
        return table
    if any(table.frame[name].isna().mean() > _MAX_EMPTY_TARGETS for name in table.schema.names("target")):
        return table  # an empty target may mean "no"
    rules = table.rules and structs.replace(table.rules, missing="category")
    return replace(table, schema=structs.replace(table.schema, missing="category"), rules=rules)


def _reason_to_ignore(table: Table, column: Column, keeps_empty: bool) -> str:
    """Return what an input holds if no model can use it and no correction would change that, or else ""."""
    is_damaged = column.file_name in table.file.column_errors  # numbers with a few invalid cells
    if column.role != "input" or column.kind or is_damaged or column.name in table.numeral_codes:
        return ""
    cells = table.frame[column.name].dropna()
    if cells.empty:
        return "" if keeps_empty else "empty"
    if column_kind(cells) != "text" or is_text_code(column.name, cells):
        return ""
    if is_free_text(cells):
        return "free text"
    is_measurement = not is_id_name(column.name) and cells.astype(str).str.fullmatch(_MEASUREMENT).all()
    if is_measurement:
        return ""
    if cells.nunique() >= _MIN_UNIQUE * len(cells):
        return "names or IDs"
    # Other repeated texts may be groups, or codes that a larger site uses as an input.
    if is_name_heading(column.name):
        return f"names; if rows with equal names belong together, add --group {shell_quote(column.name)}"
    return ""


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
