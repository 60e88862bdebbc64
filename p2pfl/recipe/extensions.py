"""Finds the extensions, which are the folders in `p2pfl/extensions`, and imports their parts when they are used.

An extension's `__init__.py` declares `OPTIONS`. Its `ALWAYS_USED` lists the parts that also act without any of them.
"""

import pkgutil
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import Any, Literal

from p2pfl.recipe.settings import TRAINING


@dataclass(frozen=True)
class ExtensionOption:
    """An option of one peer, which is both a flag of `p2pfl start` and a keyword of `Peer`."""

    name: str
    kind: Any  # the type of the flag's value
    default: Any
    help: str
    group: str = TRAINING  # the heading in the help
    metavar: str | None = None
    flag: str = ""  # if it differs from the name


@cache
def _declarations() -> dict[str, ModuleType]:
    folders = pkgutil.iter_modules([str(Path(__file__).parents[1] / "extensions")])
    return {folder.name: import_module(f"p2pfl.extensions.{folder.name}") for folder in folders}


def extension_options() -> dict[str, ExtensionOption]:
    """Return the options of all extensions by name."""
    return {option.name: option for module in _declarations().values() for option in module.OPTIONS}


def load_extensions(part: Literal["live", "command"], options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the class `EXTENSION` from one part of each extension that `options` use, in alphabetical order."""
    return {
        name: import_module(path).EXTENSION
        for name, module in _declarations().items()
        if part in getattr(module, "ALWAYS_USED", ()) or any(options[o.name] != o.default for o in module.OPTIONS)
        if find_spec(path := f"{module.__name__}.{part}")
    }
