"""Assigns string names to Python objects, such as custom algorithms, so that settings can refer to them.

A function defined in a script or module gets its import path, so the run can be reproduced from its recipe.toml. Other
objects, such as lambdas and notebook functions, are named `own:NAME` and exist only while the program runs.
"""

import functools
import re
import sys
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from types import ModuleType
from typing import Any

from p2pfl.migrations.code_digests import hash_function_code
from p2pfl.specs import plugins

IN_MEMORY_MODULE = "own"  # placeholder module name for objects that cannot be imported
_received_names: set[str] = set()  # names of objects received from another process


def register_object(value: object) -> str:
    """Register a Python object and return the name by which settings can refer to it.

    Args:
        value: A factory function for a component such as an algorithm, or the component itself.
    """
    function: Callable[..., Any] = value if callable(value) else _Ready(value)
    name = _import_path(function) or _unique_name(f"{IN_MEMORY_MODULE}:{readable_name(value)}", function)
    register_script_function(name, function)
    plugins.forget_components()
    return name


def register_script_function(name: str, function: Callable[..., Any]) -> None:
    """Register a function of the running program, also without its folder, as a network's recipe names it."""
    for alias in (name, plugins.strip_directory(name)):
        plugins.register(alias, function, passed_as_object=True)


def is_in_memory_name(text: str) -> bool:
    """Return whether a setting's value names an in-memory object that cannot be imported."""
    return text.removeprefix(plugins.NNM_PREFIX).startswith(f"{IN_MEMORY_MODULE}:")


def collect_custom_functions(settings: Mapping[str, object], keys: Iterable[str]) -> dict[str, Callable[..., Any]]:
    """Return the custom functions that the settings listed in `keys` refer to, by function name."""
    parsed_values = [plugins.split_function_spec(str(settings[key])) for key in keys]
    return {parsed[0]: plugins.get_function("", parsed[0]) for parsed in parsed_values if parsed is not None}


def register_received(functions: Mapping[str, Callable[..., Any]]) -> None:
    """Register custom functions received from another process, which may not be importable in this one."""
    for name, function in functions.items():
        if is_received(name) or not plugins.was_passed_as_object(name):
            plugins.register(name, function, passed_as_object=True)
            _received_names.add(name)


def is_received(name: str) -> bool:
    """Return whether the named object was received from another process and therefore needs no import."""
    return name in _received_names


def find_in_main_script(name: str) -> Callable[..., Any] | None:
    """Return the function that `folder/script.py:function` names if that file is the running script, else None."""
    path, _, function = name.rpartition(":")
    script = _main_script_path()
    if script is None or not path.endswith(".py") or Path(path).expanduser().resolve() != script:
        return None
    attribute = getattr(sys.modules["__main__"], function, None)
    return attribute if callable(attribute) else None


def _main_script_path() -> Path | None:
    """Return the path of the running script, or None if there is none (for example, in a notebook)."""
    file = getattr(sys.modules.get("__main__"), "__file__", None)
    return Path(file).resolve() if file and str(file).endswith(".py") else None


class _Ready:
    """A factory that returns an already constructed object."""

    def __init__(self, value: object) -> None:
        self.value = value

    def __call__(self) -> object:
        return self.value


def _import_path(function: Callable[..., Any]) -> str:
    """Return a function's import path (`module:function` or `script.py:function`), or "" if it has none."""
    name, module = getattr(function, "__name__", ""), sys.modules.get(getattr(function, "__module__", None) or "")
    if not isinstance(module, ModuleType) or not name.isidentifier() or getattr(module, name, None) is not function:
        return ""
    if module.__name__ != "__main__":
        return f"{module.__name__}:{name}" if getattr(module, "__spec__", None) is not None else ""
    file = _main_script_path()
    if file is None:
        return ""
    return f"{file.relative_to(Path.cwd()).as_posix() if file.is_relative_to(Path.cwd()) else file}:{name}"


def readable_name(value: object) -> str:
    """Return a readable name for an object, reduced to letters, digits and underscores."""
    if isinstance(value, functools.partial):
        return readable_name(value.func)
    name = getattr(value, "__name__", None) or getattr(value, "name", None) or type(value).__name__
    return re.sub(r"\W+", "_", str(name).partition(":")[0]).strip("_") or "object"


def _unique_name(name: str, function: Callable[..., Any]) -> str:
    """Return `name`, with a number appended if the name is already registered for a different function.

    A top-level function that was redefined in a notebook keeps its name and replaces the earlier definition.
    """
    function_name = getattr(function, "__name__", "")
    if function_name.isidentifier() and function_name == getattr(function, "__qualname__", ""):
        return name
    candidate = name
    count = 1
    digest = hash_function_code(function)
    while plugins.was_passed_as_object(candidate) and hash_function_code(plugins.get_function("", candidate)) != digest:
        count += 1
        candidate = f"{name}{count}"
    return candidate
