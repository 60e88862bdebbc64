"""Finds --missing and --ignore options that make a table loadable, and suggests them when loading fails."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.errors import DataError
from p2pfl.printable import shell_join, without_period
from p2pfl.recipe.read_options import ReadOptions, encoding_version, read_arguments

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
    from p2pfl.data.tables.encoding.auto import is_text_code
    from p2pfl.data.tables.encoding.obvious_choices import text_uses
    from p2pfl.data.tables.interpreting.column_types import column_kind, id_or_date_warning
    from p2pfl.data.tables.interpreting.personal import person_names_warning
    from p2pfl.data.tables.interpreting.reading import read_with_schema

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


@contextmanager
def suggest_table_options(data: str, current: ReadOptions) -> Iterator[None]:
    """Extend a `DataError` raised in the `with` block with all the options that make the table loadable.

    Suggesting all options together, with the notes that would follow, saves the user from fixing one error at a time.
    """
    try:
        yield
    except DataError as error:
        suggested, notes = _find_working_options(data, current)
        if not suggested:
            raise
        message = str(error)
        if suggested not in message:  # do not repeat a fix that the error already names
            message = f"{without_period(error)}. To load this table without editing it, use:  {suggested}"
        raise DataError("\n".join([message, *(f"note: {note}" for note in notes if note not in message)])) from error


def _find_working_options(data: str, current: ReadOptions) -> tuple[str, tuple[str, ...]]:
    """Return flags that make the table loadable and the notes that name further flags.

    The flags are empty if none help, or if loading the table did not fail.
    """
    from p2pfl.data.sources.load import load_data
    from p2pfl.data.tables.interpreting.reading import reads_as_table

    if not reads_as_table(data, current):
        return "", ()
    try:
        load_data(data, **current)
    except DataError:
        pass
    else:
        return "", ()
    notes: list[str] = []
    try:
        suggested = infer_table_options(Path(data).expanduser(), current, notes)
        notes += load_data(data, **(current | suggested), one_class=True).option_hints
    except DataError:
        return "", ()
    return shell_join(read_arguments(suggested)), tuple(notes)
