"""Parses and matches search queries for the datasets and models in a catalog.

The query "#mnist #train" matches entries that have both tags. Words without "#" are searched for in the name and
description.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from difflib import get_close_matches
from typing import TYPE_CHECKING

from p2pfl.errors import UsageError
from p2pfl.specs.matching import match_key

if TYPE_CHECKING:
    from p2pfl.grid.catalog.cards import DatasetCard, ModelCard

_MAX_TERMS = 32
_MAX_SUGGESTIONS = 8


@dataclass(frozen=True)
class CatalogQuery:
    """A parsed catalog search query: the lowercase tags and words that an entry must all contain."""

    tags: frozenset[str]
    words: tuple[str, ...]

    @classmethod
    def parse(cls, text: str) -> "CatalogQuery":
        """Parse a search query, raising `UsageError` if it is malformed. An empty query matches everything."""
        terms = match_key(text).replace(",", " ").split()
        if len(terms) > _MAX_TERMS:
            raise UsageError(f"the search query has {len(terms)} terms. Use at most {_MAX_TERMS}.")
        if "#" in terms:
            raise UsageError(
                f"the search query {text!r} contains a '#' without a tag. Put the '#' directly before the tag, as in "
                '"#mnist".'
            )
        tags = frozenset(term.lstrip("#") for term in terms if term.startswith("#"))
        return cls(tags, tuple(term for term in terms if not term.startswith("#")))

    def matches(self, entry: "DatasetCard | ModelCard") -> bool:
        text = match_key(f"{entry.name} {entry.description}")
        return self.tags <= {*map(match_key, entry.tags)} and all(word in text for word in self.words)


def explain_no_match(query: CatalogQuery, entries: Iterable["DatasetCard | ModelCard"], kind: str = "dataset") -> str:
    """Return a message that explains why a catalog search found nothing and lists what is available.

    Args:
        kind: The type of the entries, "dataset" or "model".
    """
    cards = list(entries)
    if not cards:
        command = "p2pfl dataset add" if kind == "dataset" else "p2pfl model publish"
        return f"no reachable node publishes any {kind}s yet. To publish your own, run '{command}'."
    counts = Counter(tag for entry in cards for tag in entry.tags)
    unknown = sorted(query.tags - counts.keys())
    if unknown:
        return "; ".join(_describe_unknown_tag(tag, counts) for tag in unknown)
    if query.tags and not any(query.tags <= set(entry.tags) for entry in cards):
        per_tag = ", ".join(f"{counts[tag]} with #{tag}" for tag in sorted(query.tags))
        return f"no {kind} has all of these tags (matches per tag: {per_tag})"
    names = ", ".join(sorted({entry.name for entry in cards})[:_MAX_SUGGESTIONS])
    words = " and ".join(map(repr, query.words))
    advice = f"no {kind} has {words} in its name or description (available {kind}s: {names})"
    if kind == "dataset" and len(cards) > 1 and max(counts.values(), default=0) < 2:
        advice += ". To be selected together, the datasets need a common tag: p2pfl dataset update NAME --tags TAG"
    return advice


def _describe_unknown_tag(tag: str, known_tags: Collection[str]) -> str:
    similar = get_close_matches(tag, known_tags, n=3, cutoff=0.5)
    if similar:
        return f"the tag #{tag} does not exist (similar tags: {', '.join(f'#{name}' for name in similar)})"
    available = ", ".join(f"#{name}" for name in list(known_tags)[:_MAX_SUGGESTIONS]) or "none"
    return f"the tag #{tag} does not exist (available tags: {available})"
