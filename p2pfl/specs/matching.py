"""Matches column names, classes and categories that differ only in letter case, spacing or Unicode form."""

from collections.abc import Container, Iterable
from unicodedata import normalize


def match_key(text: str) -> str:
    """Return a key that is equal for spellings such as "Köln" and " KÖLN", with a composed or a decomposed "ö"."""
    return " ".join(normalize("NFKC", text).casefold().split())


def find_name(name: str, names: Iterable[str]) -> str | None:
    """Return `name` as it is spelled in `names`, or None if no name or several names match. An exact match wins."""
    key = match_key(name)
    matches = [candidate for candidate in names if match_key(candidate) == key]
    return name if name in matches else matches[0] if len(set(matches)) == 1 else None


def unused_name(name: str, taken: Container[str]) -> str:
    """Return `name`, with as many underscores appended as it needs to differ from the names in `taken`."""
    return unused_name(f"{name}_", taken) if name in taken else name
