"""Checks the arguments of `simulate` and `sweep` that are not settings, so that none is dropped silently."""

import os
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from p2pfl.errors import UnusedInput, UsageError
from p2pfl.recipe.recipe import Recipe

# The arguments of `simulate` that a recipe cannot name if they are objects. Other functions are registered by name.
OBJECT_ARGUMENTS = ("model", "train", "test", "clients", "metrics", "schedule", "engine", "track", "save_models")


def is_object(key: str, value: Any) -> bool:
    """Return whether a setting's value is an object that a recipe cannot name."""
    is_list_of_names = key == "metrics" and isinstance(value, list | tuple) and all(isinstance(v, str) for v in value)
    return key in OBJECT_ARGUMENTS and not isinstance(value, str | Path) and not is_list_of_names


def split_arguments(settings: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Split a mapping into the settings of a recipe and the arguments of `simulate`, and drop values that are None."""
    recipe, arguments = {}, {}
    for key, value in settings.items():
        is_graph = key == "topology" and not isinstance(value, str | Path) and not callable(value)
        is_argument_only = key in OBJECT_ARGUMENTS and key not in Recipe.__struct_fields__
        if value is None:
            continue
        if is_graph or is_argument_only or is_object(key, value):
            arguments[key] = value
        else:
            recipe[key] = value
    if "train" in arguments and "data" in recipe:  # `simulate` checks these two against each other
        arguments["data"] = recipe.pop("data")
    return recipe, arguments


def warn_unused(name: str, reason: str, depth: int = 0) -> None:
    """Warn the caller of `simulate` or `sweep` about an argument that has no effect.

    Args:
        depth: The number of calls between that function and this one.
    """
    # `isolated` adds a call around these functions.
    warnings.warn(f"{name} has no effect, because {reason}.", UnusedInput, stacklevel=5 + depth)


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
