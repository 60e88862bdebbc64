"""Finds the --missing and --ignore options that make a table loadable."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.data.tables.encoding.auto import is_text_code
from p2pfl.data.tables.encoding.obvious_choices import has_many_empty_targets, text_uses
from p2pfl.data.tables.interpreting.column_types import column_kind, id_or_date_warning
from p2pfl.data.tables.interpreting.personal import person_names_warning
from p2pfl.data.tables.interpreting.reading import read_with_schema
from p2pfl.data.tables.parsing.rows import MAX_COLUMNS_LISTED
from p2pfl.printable import format_names
from p2pfl.recipe.read_options import ReadOptions, encoding_version

if TYPE_CHECKING:
    import pandas as pd


def infer_table_options(path: Path, current: ReadOptions, notes: list[str] | None = None) -> ReadOptions:
    """Return the values of --missing and --ignore that make a table usable with the other options.

    The ignored columns are those that are empty or contain names or IDs, and without `auto` also dates and free text.

    Args:
        notes: A list to append the reason to, if a column of numbers is ignored only because of some invalid cells.

    Raises:
        DataError: The table cannot be read.
    """
    table = read_with_schema(path, current, detect_group=True, detect_codes=True)
    inputs = table.frame[[*table.schema.names("input")]]
    uses = text_uses(table) if encoding_version(current) > 1 else {}

    def is_unusable(name: str, cells: "pd.Series[Any]") -> bool:
        """Return whether a column is empty, or contains text, IDs, dates or names that training cannot use."""
        if uses.get(name) in ("words", "dates", "spare"):
            return False
        is_text = column_kind(cells) == "text" and not (current.get("auto_encoding") and is_text_code(name, cells))
        return bool(
            cells.isna().all() or is_text or id_or_date_warning(name, cells) or person_names_warning(name, cells)
        )

    excluded = [str(name) for name, cells in inputs.items() if table.encoding is None and is_unusable(str(name), cells)]
    if notes is not None:
        sources = (column.file_name for column in table.schema.columns if column.name in excluded)
        notes += filter(None, map(table.file.column_errors.get, sources))

    # Prefer filling in the empty cells of inputs. An empty target cannot be filled in, so its row is dropped.
    incomplete = [column for name, column in inputs.items() if name not in excluded and column.hasnans]
    options = ReadOptions()
    if incomplete and table.schema.missing != "drop":
        # The choice of `auto` also suits another site, whose empty cells may be in other columns.
        is_numeric = not current.get("auto_encoding") and all(column_kind(column) == "number" for column in incomplete)
        options["missing"] = "mean" if is_numeric else "category"
    elif any(table.frame[name].hasnans for name in table.schema.names("target")):
        options["missing"] = "drop"
    if ignore := (*current.get("ignore", ()), *excluded):
        options["ignore"] = ignore
    return options


def obvious_table_options(path: Path, current: ReadOptions) -> ReadOptions:
    """Return the result of `infer_table_options`, or nothing if the user has to decide. May raise `DataError`.

    A column of numbers with a few invalid cells can be repaired, and an empty target may mean "no".
    """
    damaged: list[str] = []
    options = infer_table_options(path, current, damaged)
    if "missing" in current:
        options.pop("missing", None)
    elif has_many_empty_targets(read_with_schema(path, current)):
        return {}
    elif options.get("missing") == "mean":
        options["missing"] = "category"  # as with `auto`
    return {} if damaged else options


def ignored_columns_notes(options: ReadOptions, current: ReadOptions) -> tuple[str, ...]:
    """Return a note on the columns that `options` ignore in addition, if there are any."""
    added = [name for name in options.get("ignore", ()) if name not in current.get("ignore", ())]
    if not added:
        return ()
    listed = format_names(added, MAX_COLUMNS_LISTED)
    return (f"ignored {listed}, because this model cannot use IDs, dates, free text or empty columns",)
