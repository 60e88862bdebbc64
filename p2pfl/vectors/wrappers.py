"""Relates a module's tensors to its `state_dict` and to the plain model, although wrappers rename them.

A wrapper such as that of Lightning Fabric registers a tensor as "_forward_module.weight", but saves it as "weight".
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Mapping
from typing import Any

from p2pfl.lazy_torch import Tensor, torch


def read_state(model: torch.nn.Module) -> dict[str, Any]:
    """Return a module's `state_dict`, without copying its tensors."""
    try:
        return model.state_dict(keep_vars=True)
    except TypeError:  # a wrapper's own method may take no arguments
        return model.state_dict()


def registered_tensors(model: torch.nn.Module) -> dict[str, Tensor]:
    """Return a module's parameters and buffers under each of their names."""
    return {**dict(model.named_parameters(remove_duplicate=False)), **dict(model.named_buffers(remove_duplicate=False))}


def state_keys(tensors: Mapping[str, Tensor], state: Mapping[str, Any]) -> dict[str, str]:
    """Return the key under which a `state_dict` has each of the `registered_tensors` that it saves."""
    renamed = {_identity(state[key]): key for key in state if key not in tensors and isinstance(state[key], Tensor)}
    keys = {}
    for name, tensor in tensors.items():
        if name in state:
            keys[name] = name
        elif _identity(tensor) in renamed:
            keys[name] = renamed[_identity(tensor)]
    return keys


def saved_tensors(model: torch.nn.Module) -> dict[str, Tensor]:
    """Return those of the `registered_tensors` that the module's `state_dict` has, under whatever key."""
    tensors = registered_tensors(model)
    return {name: tensors[name] for name in state_keys(tensors, read_state(model))}


def _identity(tensor: Tensor) -> Hashable:
    """Return a value that is equal for a tensor and its detached alias."""
    is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter) and not tensor.is_nested
    if is_plain and tensor.layout == torch.strided and tensor.data_ptr():
        return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()
    return id(tensor)


def find_wrapped(module: torch.nn.Module) -> str:
    """Return the name of the child that a module only wraps, or an empty string if the module is no wrapper."""
    if isinstance(module, torch.nn.DataParallel | torch.nn.parallel.DistributedDataParallel):
        return "module"
    owners = [(name, child) for name, child in module.named_children() if next(child.parameters(), None) is not None]
    if not owners:
        return ""
    name, child = owners[0]
    if name == "_orig_mod":  # torch.compile
        return name
    if set(map(id, child.parameters())) != set(map(id, module.parameters())):
        return ""
    keys = read_state(module).keys()
    usual_keys = [f"{name}.{key}" for key in read_state(child)]
    is_delegating = len(keys) == len(usual_keys) and keys.isdisjoint(usual_keys)
    return name if is_delegating else ""


def wrapped_paths(model: torch.nn.Module) -> set[str]:
    """Return the full names of the layers that are inside a wrapper."""
    children = {path: find_wrapped(layer) for path, layer in model.named_modules()}
    return {f"{path}.{child}".removeprefix(".") for path, child in children.items() if child}


def plain_name(name: str, paths: Collection[str]) -> str:
    """Return the name that a tensor has in the model without wrappers, given the model's `wrapped_paths`."""
    parts = name.split(".")
    return ".".join(part for count, part in enumerate(parts, 1) if ".".join(parts[:count]) not in paths)
