"""Checks the arguments of `simulate` and `sweep` that are not settings, so that none is dropped silently."""

import os
import warnings
from collections.abc import Mapping
from typing import Any

from p2pfl.errors import UnusedInput, UsageError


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
