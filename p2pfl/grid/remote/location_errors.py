"""Builds the error message for a user who sends a model to a private dataset instead of a worker."""

import sys
from collections.abc import Iterable
from types import FrameType
from typing import Any

from p2pfl.errors import UsageError
from p2pfl.grid.catalog.cards import DatasetCard

_LOSS_FUNCTIONS = ("cross_entropy", "nll_loss", "mse_loss", "l1_loss", "binary_cross_entropy_with_logits")


def invalid_location_error(model_or_tensor: object, location: object, stack_depth: int = 2) -> UsageError:
    """Return the error to raise when a model or tensor is sent to a location that is not a worker.

    If the location is a private dataset on the grid, the message shows the equivalent `network.propose` call.

    Args:
        stack_depth: The number of stack frames between this function and the user's code.
    """
    entries: list[DatasetCard] = []
    if isinstance(location, DatasetCard):
        entries = [location]
    elif isinstance(location, Iterable):
        entries = list(location)
    if not entries or not all(isinstance(entry, DatasetCard) for entry in entries):
        return UsageError(f"{location!r} is not a worker. Create workers with p2pfl.workers, or use data.location.")

    # Write the suggested call with the names of the user's own variables.
    frame = sys._getframe(stack_depth)
    model = next((name for name, value in _frame_variables(frame) if value is model_or_tensor), "model")
    tags = set.intersection(*(set(entry.tags) for entry in entries))
    data = " ".join(f"#{tag}" for tag in sorted(tags)) or entries[0].name
    loss = _find_loss_name(frame)
    loss_argument = f"{loss}, " if loss else ""
    return UsageError(
        "cannot send a model to a private dataset, because private datasets do not run individual operations. "
        "Submit the same training as a proposal instead:\n"
        f'  run = network.propose({model}, {loss_argument}data="{data}", rounds=20)\n'
        f"  {model} = run.wait().model()"
    )


def _frame_variables(frame: FrameType) -> list[tuple[str, Any]]:
    return [*frame.f_locals.items(), *frame.f_globals.items()]


def _find_loss_name(frame: FrameType) -> str:
    """Return the name of the loss function used in a stack frame, or an empty string if none is recognized."""
    from p2pfl.torch_fallbacks import is_loss_module

    module_name = next((name for name, value in _frame_variables(frame) if is_loss_module(value)), "")
    function_names = (f"torch.nn.functional.{name}" for name in frame.f_code.co_names if name in _LOSS_FUNCTIONS)
    return module_name or next(function_names, "")
