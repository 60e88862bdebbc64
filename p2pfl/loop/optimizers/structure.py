"""Finds an optimizer's parameters, the optimizers that it wraps, and the tensors that it keeps for each parameter."""

from collections.abc import Iterator

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from p2pfl.errors import ModelError, UsageError


def parameters_of(optimizer: Optimizer) -> list[Tensor]:
    """Return the parameters of all groups."""
    return [parameter for group in getattr(optimizer, "param_groups", ()) for parameter in group["params"]]


def unwrap_optimizer(optimizer: object, model: nn.Module) -> Optimizer:
    """Return the optimizer that takes the steps, inside wrappers such as those of Accelerate, Lightning and Opacus."""
    if not isinstance(optimizer, Optimizer):
        raise UsageError(
            f"expected one torch.optim.Optimizer, but got {type(optimizer).__name__}. If the loop has several "
            "optimizers, pass none, and call average() on the peer after a number of iterations."
        )
    inner = getattr(optimizer, "optimizer", None) or getattr(optimizer, "original_optimizer", None)
    if isinstance(inner, Optimizer):
        return unwrap_optimizer(inner, model)
    if set(parameters_of(optimizer)).isdisjoint(model.parameters()):
        raise ModelError("the optimizer updates no parameter of this model. Pass the model that the loop trains.")
    return optimizer


def inner_optimizers(optimizer: Optimizer) -> list[Optimizer]:
    """Return the optimizers that are attributes of an optimizer."""
    return [value for value in vars(optimizer).values() if isinstance(value, Optimizer)]


def train_mode(optimizer: Optimizer) -> bool | None:
    """Return whether a schedule-free optimizer is in its training mode, or None for an optimizer without modes."""
    if not hasattr(optimizer, "train"):  # a wrapper may only share the groups
        return None
    return next((group.get("train_mode") for group in optimizer.param_groups), None)


def has_skipped_step(optimizer: Optimizer) -> bool:
    """Return whether a fused optimizer has ignored an overflow. `GradScaler` does not even call other optimizers."""
    return bool(getattr(optimizer, "found_inf", False))


def is_built_in(optimizer: Optimizer) -> bool:
    """Return whether an optimizer is one of `torch.optim`, and not a subclass from elsewhere."""
    return type(optimizer).__module__.split(".")[:2] == ["torch", "optim"]


def is_dense_float(tensor: Tensor) -> bool:
    """Return whether a tensor stores plain floating-point values, and is not sparse, quantized or empty."""
    if type(tensor) not in (Tensor, nn.Parameter) and hasattr(tensor, "__tensor_flatten__"):
        return False
    is_float = tensor.is_floating_point() and tensor.element_size() > 1
    return is_float and tensor.layout == torch.strided and tensor.numel() > 0


def parameter_sized_state(optimizer: Optimizer) -> Iterator[tuple[str, Tensor, Tensor]]:
    """Yield the name, the parameter and the tensor for all state that has one value for each weight."""
    for name, parameter, value in _state_entries(optimizer):
        if not isinstance(value, Tensor) or isinstance(value, nn.Parameter) or not is_dense_float(value):
            continue
        if value.numel() == parameter.numel() and value.data_ptr() != parameter.data_ptr():
            yield name, parameter, value


def _state_entries(optimizer: Optimizer) -> Iterator[tuple[str, Tensor, object]]:
    """Search `state`, other dictionaries by parameter, and lists in the order of the parameters."""
    owners = [(vars(optimizer), parameters_of(optimizer))]
    owners += [(group, group["params"]) for group in optimizer.param_groups]
    for attributes, parameters in owners:
        for name, container in attributes.items():
            for parameter, entry in _pair_with_parameters(container, parameters):
                values = entry if isinstance(entry, dict) else {name: entry}
                yield from ((key, parameter, value) for key, value in values.items())


def _pair_with_parameters(container: object, parameters: list[Tensor]) -> list[tuple[Tensor, object]]:
    if isinstance(container, dict):
        return [(key, entry) for key, entry in container.items() if isinstance(key, Tensor)]
    tensors = list(tensors_in(container))
    return list(zip(parameters, tensors, strict=True)) if len(tensors) == len(parameters) else []


def tensors_in(value: object) -> Iterator[Tensor]:
    """Yield a tensor, or the tensors in nested lists."""
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, list | tuple):
        for item in value:
            yield from tensors_in(item)
