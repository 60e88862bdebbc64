"""Generates choices.json, from which `p2pfl algorithm` prints its listing without importing PyTorch.

Run `python tests/support/choices.py` to regenerate the file. `test_catalog.py` checks that it is up to date.
"""

import importlib.resources
from pathlib import Path

import msgspec

from p2pfl.recipe.catalog import build_catalog


def render_choices() -> bytes:
    """Return the expected content of choices.json."""
    return msgspec.json.format(msgspec.json.encode(build_catalog()), indent=1) + b"\n"


if __name__ == "__main__":
    Path(str(importlib.resources.files("p2pfl.averaging") / "choices.json")).write_bytes(render_choices())
