"""Matches column names, classes and categories that differ only in letter case, spacing or Unicode form."""

from collections import Counter
from collections.abc import Container, Iterable, Sequence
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


def unify_spellings(lists: Sequence[Sequence[str]]) -> list[tuple[str, ...]]:
    """Replace each name with the first spelling of it in any list.

    Spellings that one list itself distinguishes, such as the genotypes "Aa" and "AA", stay distinct in all lists.
    """
    distinct = {key for names in lists for key, count in Counter(map(match_key, set(names))).items() if count > 1}
    first: dict[str, str] = {}
    return [
        tuple(name if (key := match_key(name)) in distinct else first.setdefault(key, name) for name in names)
        for names in lists
    ]


def respell(names: Sequence[str], reference: Sequence[str]) -> tuple[str, ...]:
    """Return the names as `reference` spells them. Names without a match are unchanged."""
    return unify_spellings([reference, names])[1]
