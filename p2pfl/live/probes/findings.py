"""Defines the findings that `p2pfl doctor` reports, each with a location and a suggested fix."""

from dataclasses import dataclass
from typing import Literal, TypeAlias

Level: TypeAlias = Literal["problem", "note"]

MACOS_PERMISSION_FIX = (
    "in System Settings > Privacy & Security > Local Network, allow the app in which you run p2pfl, if it is listed"
)


@dataclass(frozen=True)
class Finding:
    """The result of a diagnostic check.

    Args:
        level: "problem" if the finding prevents peers from connecting, or "note" if it is informational.
        code: Short, fixed identifier for use by scripts.
        place: Subject of the finding, such as an interface, address or file.
        text: Description of the finding.
        mend: Suggested fix. Empty if there is nothing to fix.
    """

    level: Level
    code: str
    place: str
    text: str
    mend: str = ""


def problem(code: str, location: str, text: str, fix: str) -> Finding:
    """Create a diagnostic finding for a problem that prevents peers from connecting."""
    return Finding("problem", code, location, text, fix)


def note(code: str, location: str, text: str, fix: str = "") -> Finding:
    return Finding("note", code, location, text, fix)
