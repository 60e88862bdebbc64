"""Marks the notes about a table that suggest a command-line option, and those that are only details."""

from collections.abc import Iterable


class OptionHint(str):
    """A note that suggests an option, such as --ignore. It is also shown when the table fails to load."""


class Detail(str):
    """A note about a reading that loses nothing and needs no check. A live peer omits it by default."""


class DetailHint(Detail, OptionHint):
    """A detail that suggests an option."""


def plain_notes(notes: Iterable[str]) -> tuple[str, ...]:
    """Return notes as plain strings, because msgspec cannot encode a subclass."""
    return tuple(str(note) for note in notes)
