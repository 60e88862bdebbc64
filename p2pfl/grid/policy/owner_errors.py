"""Defines the errors that list why each data owner did not take part in a scientist's request."""

from collections.abc import Iterable

from p2pfl.errors import NetworkError, P2pflError, UsageError


class OwnersError(P2pflError):
    """An error whose message consists of a summary, one line for each owner, and an optional fix.

    Attributes:
        summary: What has failed.
        reasons: Pairs of an owner's name and that owner's reason.
    """

    def __init__(self, summary: str, reasons: Iterable[tuple[str, str]] = (), fix: str = "") -> None:
        self.summary = summary
        self.reasons = tuple(reasons)
        lines = [summary, *(f"{owner}: {reason}" for owner, reason in self.reasons)]
        if fix:
            lines.append(fix)
        super().__init__("\n".join(lines))


class OwnersRefused(OwnersError, UsageError):
    """Raised when too few owners accept a request."""


class OwnersFailed(OwnersError, NetworkError):
    """Raised when the owners accept a request, but return no answer."""
