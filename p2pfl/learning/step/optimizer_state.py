"""Saves and restores optimizer state as named tensors and JSON, without pickle."""

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, TypeAlias

import torch
from torch import nn

from p2pfl.errors import ModelError
from p2pfl.vectors.layout import find_tensor
from p2pfl.vectors.state import State, pack_state, unpack_state
from p2pfl.vectors.wrappers import saved_tensors

Optimizer: TypeAlias = torch.optim.Optimizer
Schedule: TypeAlias = torch.optim.lr_scheduler.LRScheduler
BuiltinState: TypeAlias = Mapping[str, torch.Tensor]  # state tensors of a built-in optimizer

BUILTIN_STATE_KEY = "remembered"  # name prefix of these tensors in a saved state, followed by a slash
WRAPPED_KEY = "wrapped"  # the state of `wrapped_optimizers`, which `state_dict` often omits; optional in a saved state
SKIPPED_KEY = "skipped"  # the number of steps in which each parameter had no gradient; optional in a saved state
_EMPTY_BUILTIN_STATE: BuiltinState = MappingProxyType({})


def wrapped_optimizers(optimizer: Optimizer) -> list[Optimizer]:
    """Return the optimizers that an optimizer has as attributes, at any depth, such as SAM's `base_optimizer`."""
    found = [optimizer]
    for each in found:
        for value in vars(each).values():
            if isinstance(value, torch.optim.Optimizer) and value not in found:
                found.append(value)
    return found[1:]


def capture_state(
    model: nn.Module,
    optimizer: Optimizer | None,
    schedule: Schedule | None,
    rounds: int,
    builtin_state: BuiltinState = _EMPTY_BUILTIN_STATE,
) -> State:
    """Return a copy of the optimizer state, the learning rate scheduler state and the module's integer buffers.

    Args:
        model: The module.
        optimizer: The `torch.optim` optimizer, if any.
        schedule: The learning rate scheduler, if any.
        rounds: The number of rounds that the scheduler has advanced.
        builtin_state: The state tensors of a built-in optimizer.

    Raises:
        ModelError: The state contains a value that cannot be serialized, such as an instance of a custom class.
    """
    integer_buffers = {
        name: buffer
        for name, buffer in model.named_buffers()
        if not (buffer.is_floating_point() or buffer.is_complex())
    }
    if optimizer is None and not integer_buffers and not builtin_state:
        return State()
    components: dict[str, object] = {
        "optimizer": _class_name_and_state_dict(optimizer),
        "schedule": _class_name_and_state_dict(schedule),
    }
    if optimizer is not None and (wrapped := wrapped_optimizers(optimizer)):
        components[WRAPPED_KEY] = [each.state_dict() for each in wrapped]
    builtin_entry = {BUILTIN_STATE_KEY: dict(builtin_state)} if builtin_state else {}
    return pack_state({**components, "rounds": rounds, "buffers": integer_buffers, **builtin_entry})


def restore_state(
    state: State,
    model: nn.Module,
    optimizer: Optimizer | None,
    schedule: Schedule | None,
    builtin_state: BuiltinState = _EMPTY_BUILTIN_STATE,
) -> int:
    """Restore the optimizer, the scheduler and the integer buffers, and return the scheduler's round count.

    This also restores the hyperparameters of a `torch.optim` optimizer, such as the learning rate.

    Raises:
        ModelError: The state belongs to a different optimizer, scheduler or module. These objects may then be partially
            modified.
    """
    saved: dict[str, Any] = {} if state.facts is None else unpack_state(state)
    wrapped = [] if optimizer is None else wrapped_optimizers(optimizer)
    sharing_groups = [each for each in wrapped if optimizer and each.param_groups[0] is optimizer.param_groups[0]]
    sharing_state = [each for each in wrapped if optimizer and each.state is optimizer.state]
    try:
        for each, state_dict in zip(wrapped, saved.get(WRAPPED_KEY, ()), strict=False):
            each.load_state_dict(state_dict)
        for name, component in (("optimizer", optimizer), ("schedule", schedule)):
            saved_type, state_dict = saved.get(name) or ("none", {})
            current_type = "none" if component is None else type(component).__name__
            if saved_type != current_type:
                raise ModelError(
                    f"the {name} in the saved state is {saved_type}, but the current {name} is {current_type}. Use "
                    f"the {name} that the run started with."
                )
            if component is not None:
                component.load_state_dict(state_dict)
        if optimizer is not None:
            _check_shapes(optimizer)
            # Loading replaces these objects. A new learning rate would then no longer reach a wrapped optimizer.
            for each in sharing_groups:
                each.param_groups = optimizer.param_groups
            for each in sharing_state:
                each.state = optimizer.state
        _restore_builtin_state(saved.get(BUILTIN_STATE_KEY, {}), builtin_state)
        persistent = saved_tensors(model) if saved.get("buffers") else {}
        for name, buffer in saved.get("buffers", {}).items():
            current = find_tensor(model, name)
            if name in persistent or getattr(current, "shape", None) == buffer.shape:  # a cache may have another size
                current.copy_(buffer)
        return int(saved.get("rounds", 0))
    except (KeyError, ValueError, TypeError, AttributeError, RuntimeError) as error:
        raise ModelError(f"the saved state does not match the optimizer or the module: {error}") from error


def _restore_builtin_state(saved: BuiltinState, builtin_state: BuiltinState) -> None:
    """Restore the state tensors of a built-in optimizer, or raise `ModelError` if their names or shapes differ."""
    if SKIPPED_KEY in builtin_state:
        saved = {SKIPPED_KEY: torch.zeros_like(builtin_state[SKIPPED_KEY]), **saved}
    if {name: values.shape for name, values in saved.items()} != {k: v.shape for k, v in builtin_state.items()}:
        raise ModelError(
            "the saved state belongs to a different optimizer or model. Use the optimizer and model that the run "
            "started with."
        )
    for name, values in saved.items():
        builtin_state[name].copy_(values)


def _class_name_and_state_dict(component: Optimizer | Schedule | None) -> tuple[str, Any] | None:
    return None if component is None else (type(component).__name__, component.state_dict())


def _check_shapes(optimizer: Optimizer) -> None:
    """Raise `ModelError` if the optimizer state does not match the shapes of the parameters.

    PyTorch itself only checks the number of parameters.
    """
    for parameter, values in optimizer.state.items():
        for name, value in values.items():
            if isinstance(value, torch.Tensor) and value.ndim == parameter.ndim and value.shape != parameter.shape:
                raise ModelError(
                    f"the optimizer state {name} has shape {list(value.shape)}, but its parameter has shape "
                    f"{list(parameter.shape)}. Use the model that the run started with."
                )
