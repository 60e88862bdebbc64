"""Suggests the options that make a table loadable when loading fails."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pfl.errors import DataError
from p2pfl.printable import shell_join, without_period
from p2pfl.recipe.read_options import ReadOptions, read_arguments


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
    from p2pfl.data.tables.usable_options import infer_table_options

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
