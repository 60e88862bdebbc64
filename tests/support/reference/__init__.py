"""Generates the reference pages of the manual from the code.

Run `python -m tests.support.reference` to rewrite the pages. `tests/test_reference.py` fails if a page is out of date.
The output must not depend on the machine, the Python version, library versions or installed extras.
"""

from collections.abc import Callable, Mapping
from pathlib import Path

from tests.support.reference import commands, components, events, python_api, reason_codes, settings, wire_protocol

DOCS = Path(__file__).resolve().parents[3] / "docs"

# The function that returns the text of each page, by the page's path under docs/.
PAGES: Mapping[str, Callable[[], str]] = {
    **commands.PAGES,
    "reference/settings.md": settings.render,
    "reference/components.md": components.render,
    **python_api.PAGES,
    "reference/events.md": events.render,
    "reference/reason_codes.md": reason_codes.render,
    "implementers/wire_protocol.md": wire_protocol.render,
}
_GENERATED_FOLDERS = ("reference/commands", "reference/python_api")


def obsolete_pages() -> list[str]:
    """Return the pages that are in a folder of generated pages but are no longer generated."""
    paths = (path for folder in _GENERATED_FOLDERS for path in (DOCS / folder).glob("*.md"))
    return sorted({path.relative_to(DOCS).as_posix() for path in paths} - set(PAGES))
