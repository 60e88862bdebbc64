"""Finds a module's quantized weights, which peers compare but never send.

Their meaning depends on scales that each library keeps in its own place. Another peer's integers would be combined
with the local scales.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from p2pfl.lazy_torch import Tensor, torch
from p2pfl.vectors.wrappers import read_state, registered_tensors, state_keys


def is_quantized(tensor: Tensor) -> bool:
    """Return whether a tensor holds integers, 8-bit floats, or values that a library has packed."""
    if not tensor.is_floating_point():
        return not tensor.is_complex()
    is_packed = hasattr(tensor, "quant_state") or hasattr(tensor, "__tensor_flatten__")  # bitsandbytes; torchao
    return tensor.itemsize == 1 or (is_packed and not tensor.requires_grad)


def quantized_state(model: torch.nn.Module) -> dict[str, Tensor]:
    """Return the quantized weights, and the `state_dict` entries of their layers that averaging cannot make equal."""
    state = {name: value for name, value in read_state(model).items() if isinstance(value, Tensor)}
    keys = state_keys(registered_tensors(model), state)
    names = {name for name, tensor in model.named_parameters(remove_duplicate=False) if is_quantized(tensor)}
    for name, buffer in model.named_buffers(remove_duplicate=False):  # GPTQ and AWQ keep their weights in buffers
        if name.endswith("weight") and buffer.ndim > 1 and is_quantized(buffer):
            names.add(name)
    weights = {keys.get(name, name) for name in names}
    layers = tuple(name[: name.rfind(".") + 1] for name in weights)
    scales = {name for name in state.keys() - set(keys.values()) if name.startswith(layers)}
    found: dict[str, Tensor] = {}
    for name in sorted((weights | scales) & state.keys()):
        found.update(_plain_tensors(name, state[name]))
    return found


def _plain_tensors(name: str, tensor: Any) -> Iterator[tuple[str, Tensor]]:
    """Yield a dense tensor, or the dense tensors that a tensor subclass wraps."""
    if hasattr(tensor, "__tensor_flatten__"):
        for attribute in tensor.__tensor_flatten__()[0]:
            yield from _plain_tensors(f"{name}.{attribute}", getattr(tensor, attribute))
    elif tensor.layout == torch.strided:
        yield name, tensor.detach()
