"""Lets a sweep on the LAN that a release up to 0.4.0 has started continue with its finished runs.

Its placement lacks `has_current_defaults`. Its runs do not wait for all peers by default, and its graph objects are
saved without the names of their nodes.
"""

from collections.abc import Container, Iterable


def are_only_labels(names: Iterable[str], placed: Container[str]) -> bool:
    """Return whether a topology's names were never meant as machines, so that its nodes keep the first seats."""
    return not any(name in placed for name in names)
