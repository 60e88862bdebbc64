"""Applies the policy for a table's empty cells (`--missing`), and reports what it did."""

from typing import TYPE_CHECKING

import numpy as np

from p2pfl.data.tables.declarations.specification import MISSING, NumericColumn, TablePreprocessing
from p2pfl.data.tables.interpreting.column_types import column_kind, is_categorical
from p2pfl.data.tables.interpreting.personal import find_id_columns
from p2pfl.data.tables.interpreting.reading import Table
from p2pfl.data.tables.parsing.files import ignore_column_hint
from p2pfl.data.tables.parsing.notes import OptionHint
from p2pfl.data.tables.parsing.rows import MAX_COLUMNS_LISTED
from p2pfl.errors import DataError
from p2pfl.migrations.table_reading import ReadingVersion
from p2pfl.printable import format_names, pluralize
from p2pfl.types import Missing

if TYPE_CHECKING:
    import pandas as pd


def check_no_empty_columns(frame: "pd.DataFrame", table: Table) -> None:
    """Raise `DataError` if any column of the DataFrame is entirely empty."""
    for name in frame.columns[frame.isna().all()] if len(frame) else ():
        raise DataError(f"column {name!r} is empty.{table.marker_hint([name])} You can {ignore_column_hint(name)}.")


def check_rows_have_target(frame: "pd.DataFrame", table: Table, version: ReadingVersion) -> list[str]:
    """Raise `DataError` if input columns have values only in the rows without a target.

    A run of an earlier release gets a note instead if it uses these columns as categories.
    """
    target = table.schema.target
    has_target = frame[target].notna()
    names = [] if has_target.all() else [str(name) for name in frame.columns[frame[has_target].isna().all()]]
    if not names:
        return []
    text = f"the values of {format_names(names, MAX_COLUMNS_LISTED)} are all in rows without a value of {target!r}. "
    if ids := table.schema.names("group") or find_id_columns(table.frame, table.frame.columns):
        text += (
            f"The table seems to have one row per {ids[0]} and event, as a longitudinal export does. Combine them into "
            f"one row per {ids[0]}, for example in pandas with table.groupby({ids[0]!r}).first(). Leave out the inputs "
            "that are only known at the time of the outcome. Alternatively, you can "
        )
    else:
        text += "You can "
    text += f"{ignore_column_hint(names[0])}."
    are_categories = table.schema.missing == "category" and all(is_categorical(frame[name]) for name in names)
    if are_categories and not version.applies_corrections:
        return [OptionHint(text)]
    raise DataError(text)


def handle_missing_values(
    frame: "pd.DataFrame", target: str, missing: Missing, table: Table | None = None
) -> "pd.DataFrame":
    """Apply the missing-value policy: drop rows with empty cells, or raise `DataError` if they are not allowed.

    A target is never filled in, so "mean" and "category" drop the rows without one.

    Args:
        table: The table that `frame` is a part of, to name the row and the markers in the error message.
    """
    import pandas as pd

    if missing == "drop":
        complete_rows = frame.dropna()
        for name in frame.columns[frame.isna().any()]:
            # pandas reads integer columns with empty cells as floats. Convert them back, because classes must be
            # integers.
            if pd.api.types.is_float_dtype(complete_rows[name]) and (complete_rows[name] % 1 == 0).all():
                complete_rows = complete_rows.astype({name: np.int64})
        return complete_rows
    if missing != "refuse" and target in frame:
        frame = frame.dropna(subset=[target])

    def may_be_empty(name: str) -> bool:
        if name == target:
            return False
        return missing == "category" or (missing == "mean" and column_kind(frame[name]) == "number")

    allowed = {name for name in frame.columns if may_be_empty(name)}
    empty_counts = {
        str(name): int(count) for name, count in frame.isna().sum().items() if count and name not in allowed
    }
    if empty_counts:
        raise DataError(_describe_empty_cells(frame, empty_counts, target, missing, table))
    return frame


def _describe_empty_cells(
    frame: "pd.DataFrame", empty_counts: dict[str, int], target: str, missing: Missing, table: Table | None
) -> str:
    """Return the error message for the columns of `empty_counts`, with the --missing policies that accept them."""
    is_one_cell = sum(empty_counts.values()) == 1
    if len(empty_counts) == 1:
        [(name, count)] = empty_counts.items()
        problem = f"column {name!r} has {pluralize(count, 'empty cell')}"
    else:
        listing = ", ".join(f"{name!r} ({pluralize(count, 'cell')})" for name, count in empty_counts.items())
        problem = f"these columns have empty cells: {listing}"
    if table is not None:
        is_incomplete = frame[[*empty_counts]].isna().any(axis=1)
        first_row = table.file.rows.file_row_number(frame.index[is_incomplete][0])
        problem += f", {'in' if is_one_cell else 'starting in'} row {first_row}"

    hint = table.marker_hint([*empty_counts]) if table else ""
    fix = "Fill it in, or drop its row" if is_one_cell else "Fill them in, or drop the affected rows"
    alternatives = ""
    if missing == "refuse" and {*empty_counts} != {target}:
        alternatives = (
            " Alternatively, --missing mean fills numeric columns with their mean, and --missing category also "
            "treats empty text cells as a category."
        )
    elif missing == "mean":
        alternatives = " Alternatively, --missing category treats empty text cells as a category."
    return f"{problem}.{hint} {fix} with --missing drop.{alternatives}"


def missing_value_notes(
    rows_before: int, frame: "pd.DataFrame", missing: Missing, encoding: TablePreprocessing | None
) -> list[str]:
    """Return notes for the user on how empty cells were handled: dropped, filled with the mean or made a category."""
    notes = []
    if rows := rows_before - len(frame):
        notes.append(
            f"dropped {pluralize(rows, 'row')} with {'empty cells' if missing == 'drop' else 'an empty target'}"
        )
    for treatment, names in empty_cell_treatments(frame, encoding).items():
        notes.append(f"empty cells were {treatment} in {format_names(names, MAX_COLUMNS_LISTED)}")
    return notes


def empty_cell_treatments(frame: "pd.DataFrame", encoding: TablePreprocessing | None) -> dict[str, list[str]]:
    """Return the columns with empty cells, by a phrase that says how a given or a new encoding treats these cells."""
    known = {} if encoding is None else {column.name: column for column in encoding.columns}
    mean, category = "filled with the column mean", f"assigned to the category {MISSING!r}"
    treatments: dict[str, list[str]] = {}
    for name in map(str, frame.columns[frame.isna().any()]):
        column = known.get(name)
        if column is None:
            treatment = category if is_categorical(frame[name]) else mean
        elif isinstance(column, NumericColumn):
            treatment = "filled with the training mean"
        else:
            treatment = category if column.is_hashed or MISSING in column.categories else "assigned to no category"
        treatments.setdefault(treatment, []).append(name)
    return treatments
