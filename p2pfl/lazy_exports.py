"""Lets a package export names without importing their modules, so that a command starts quickly."""

import importlib
from collections.abc import Callable, Mapping
from typing import Any


def lazy_getattr(package: str, source_modules: Mapping[str, str]) -> Callable[[str], Any]:
    """Return a module-level `__getattr__` that imports each name from its module in `source_modules` on first use.

    A name that maps to the submodule of the same name resolves to that submodule itself.
    """

    def __getattr__(name: str) -> Any:  # noqa: N807  # used as a module's `__getattr__`
        if name not in source_modules:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        module = importlib.import_module(source_modules[name])
        if source_modules[name] == f"{package}.{name}":
            return module
        return getattr(module, name)

    return __getattr__
