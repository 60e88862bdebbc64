"""Wraps private names of PyTorch, and falls back to its public interface in a release that lacks them."""

import sys
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle


def _shared_base(first: type, second: type) -> tuple[type, ...]:
    """Return the closest base class of two kinds of layer, or all public classes of their module if they have none."""
    base = next(kind for kind in first.__mro__ if issubclass(second, kind))
    if base is not nn.Module:
        return (base,)
    module = sys.modules[first.__module__]
    return tuple(getattr(module, name) for name in module.__all__)


_BATCH_NORMS = _shared_base(nn.BatchNorm1d, nn.SyncBatchNorm)
_LOSSES = _shared_base(nn.MSELoss, nn.CrossEntropyLoss)


def is_batch_norm(layer: object) -> bool:
    return isinstance(layer, _BATCH_NORMS)


def is_loss_module(layer: object) -> bool:
    return isinstance(layer, _LOSSES)


def forward_hooks(layer: nn.Module) -> list[Any]:
    return _registered_hooks(layer, "_forward_hooks", nn.Module.register_forward_hook)


def forward_pre_hooks(layer: nn.Module) -> list[Any]:
    return _registered_hooks(layer, "_forward_pre_hooks", nn.Module.register_forward_pre_hook)


def tensor_hooks(tensor: Tensor) -> list[tuple[Any, Any]]:
    """Return each gradient hook of a leaf tensor that requires a gradient, after the method that registers it."""
    kinds: dict[str, Any] = {
        "_backward_hooks": Tensor.register_hook,
        "_post_accumulate_grad_hooks": Tensor.register_post_accumulate_grad_hook,
    }
    return [(register, hook) for name, register in kinds.items() for hook in _registered_hooks(tensor, name, register)]


def _registered_hooks(owner: object, attribute: str, register: Callable[..., RemovableHandle]) -> list[Any]:
    try:
        hooks = getattr(owner, attribute)
    except AttributeError:
        with register(owner, lambda *_: None) as handle:  # the handle of a temporary hook leads to the other hooks
            hooks = handle.hooks_dict_ref()
    return list(hooks.values()) if hooks else []


def convert_tensors(module: nn.Module, convert: Callable[[Tensor], Tensor]) -> None:
    """Convert the parameters, gradients and buffers of a module in place."""
    if hasattr(module, "_apply"):  # a subclass may override it to convert further tensors
        module._apply(convert)  # type: ignore[no-untyped-call]  # untyped in torch
        return
    for parameter in module.parameters():
        parameter.data = convert(parameter.data)
        if parameter.grad is not None:
            parameter.grad.data = convert(parameter.grad.data)
    for layer in module.modules():
        for name, buffer in list(layer.named_buffers(recurse=False, remove_duplicate=False)):
            setattr(layer, name, convert(buffer))


def copy_each(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy each source into its target."""
    if kernel := getattr(torch, "_foreach_copy_", None):
        kernel(targets, sources)
        return
    for target, source in zip(targets, sources, strict=True):
        target.copy_(source)


def add_each(targets: Sequence[Tensor], terms: Sequence[Tensor], alpha: float) -> None:
    """Add `alpha` times each term to its target in place."""
    if kernel := getattr(torch, "_foreach_add_", None):
        kernel(targets, terms, alpha=alpha)
        return
    for target, term in zip(targets, terms, strict=True):
        target.add_(term, alpha=alpha)


def scale_each(targets: Sequence[Tensor], factor: float) -> None:
    """Multiply each tensor by a factor in place."""
    if kernel := getattr(torch, "_foreach_mul_", None):
        kernel(targets, factor)
        return
    for target in targets:
        target.mul_(factor)


def stacked_norms(tensors: Sequence[Tensor]) -> Tensor:
    """Return the Euclidean norms [len(tensors)]."""
    if kernel := getattr(torch, "_foreach_norm", None):
        return torch.stack(kernel(tensors))
    return torch.stack([torch.linalg.vector_norm(tensor) for tensor in tensors])
