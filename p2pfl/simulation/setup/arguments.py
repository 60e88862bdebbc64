"""Checks the arguments of `simulate` and `sweep` that are not settings, so that none is dropped silently."""

import os
import warnings
from collections.abc import Mapping
from typing import Any

from p2pfl.errors import UnusedInput, UsageError


def check_functions(**arguments: object) -> None:
    """Raise `UsageError` for an argument that is neither a function nor None."""
    for name, value in arguments.items():
        if value is not None and not callable(value):
            raise UsageError(f"{name} has the type {type(value).__name__}. Pass a function, or remove the argument.")


def check_functions_or_names(**arguments: object) -> None:
    """Raise `UsageError` for an argument that is not a function, a string or None."""
    for name, value in arguments.items():
        if value is not None and not callable(value) and not isinstance(value, str):
            raise UsageError(f"{name} has the type {type(value).__name__}. Pass a function or a string.")


def check_flags(**arguments: object) -> None:
    """Raise `UsageError` for an argument that is not a bool or None, such as a path that would only count as true."""
    for name, value in arguments.items():
        if value not in (None, True, False):
            raise UsageError(f"{name} is {value!r}. Pass True or False.")


def warn_unused(name: str, reason: str) -> None:
    """Warn the caller of `simulate` or `sweep` about a harmless argument that has no effect."""
    warnings.warn(f"{name} has no effect, because {reason}.", UnusedInput, stacklevel=3)


def with_named_data(settings: Mapping[str, Any], train: Any, test: object) -> tuple[dict[str, Any], Any]:
    """Move `train` into the setting `data` if it is a name or path. Return the settings, and `train` or None.

    Raises:
        UsageError: `test` is a name or path, or a named `train` conflicts with `test` or `data`.
    """
    if isinstance(test, str | os.PathLike):
        raise UsageError(
            f"test cannot be a name or a file ({test}). Pass the samples as a Dataset or an (inputs, targets) pair, or "
            "remove test and score the saved model on that file with p2pfl evaluate."
        )
    if not isinstance(train, str | os.PathLike):
        return dict(settings), train
    name = os.fspath(train)
    if test is not None:
        raise UsageError(f"the dataset {name} provides its own test split. Remove the test argument.")
    if str(settings.get("data", name)) != name:
        raise UsageError(f"train is {name}, but data is {settings['data']}. Specify only one of them.")
    return {**settings, "data": name}, None
