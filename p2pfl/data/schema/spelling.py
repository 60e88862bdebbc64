"""Pairs the names of columns, classes or categories that may mean the same."""

import re
from collections.abc import Callable, Sequence
from difflib import SequenceMatcher
from itertools import product

from p2pfl.specs.matching import match_key

SIMILAR = 0.85  # lowest `similarity` of two names that are probably the same; "male" and "female" have 0.8
_MAX_PAIRS = 10_000  # limits the time that another peer's schema can cost
_SYNONYMS = {"0": "no", "false": "no", "1": "yes", "true": "yes"}


def similarity(first: str, second: str) -> float:
    """Rate from 0 to 1 how likely two names are to mean the same. An abbreviation counts as `SIMILAR`."""
    short, long = sorted((re.sub(r"[\s_.]", "", match_key(name))[:64] for name in (first, second)), key=len)
    if _SYNONYMS.get(short, short) == _SYNONYMS.get(long, long):
        return 1.0
    if re.findall(r"\d+", short) != re.findall(r"\d+", long):
        return 0.0
    return max(SequenceMatcher(None, short, long).ratio(), SIMILAR * long.startswith(short))


def pair_names(
    own: Sequence[str], other: Sequence[str], minimum: float, rate: Callable[[str, str], float] = similarity
) -> dict[str, str]:
    """Pair each name in `own` with at most one in `other`, starting with the best pairs, down to a `minimum` rating."""
    candidates = product(own, other) if len(own) * len(other) <= _MAX_PAIRS else ()
    pairs: dict[str, str] = {}
    for rating, old, new in sorted(((rate(*pair), *pair) for pair in candidates), key=lambda item: -item[0]):
        if rating >= minimum and old not in pairs and new not in pairs.values():
            pairs[old] = new
    return {old: pairs[old] for old in own if old in pairs}
