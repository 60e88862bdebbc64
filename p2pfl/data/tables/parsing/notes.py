"""Marks the notes about a table that suggest a command-line option."""

from collections.abc import Iterable


class OptionHint(str):
    """A note that suggests an option, such as --ignore. It is also shown when the table fails to load."""


def plain_notes(notes: Iterable[str]) -> tuple[str, ...]:
    """Return notes as plain strings, because msgspec cannot encode an `OptionHint`."""
    return tuple(str(note) for note in notes)
