"""Wraps private names of PyTorch that have no public equivalent."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.modules.loss import _Loss


def is_batch_norm(layer: object) -> bool:
    return isinstance(layer, _BatchNorm)


def is_loss_module(layer: object) -> bool:
    return isinstance(layer, _Loss)


def forward_hooks(layer: nn.Module) -> list[Any]:
    return list(layer._forward_hooks.values())


def forward_pre_hooks(layer: nn.Module) -> list[Any]:
    return list(layer._forward_pre_hooks.values())


def tensor_hooks(tensor: Tensor) -> list[tuple[Any, Any]]:
    """Return each gradient hook of a leaf tensor that requires a gradient, after the method that registers it."""
    hooks: list[tuple[Any, Any]] = []
    for hook in (tensor._backward_hooks or {}).values():
        hooks.append((Tensor.register_hook, hook))
    for hook in (tensor._post_accumulate_grad_hooks or {}).values():
        hooks.append((Tensor.register_post_accumulate_grad_hook, hook))
    return hooks


def convert_tensors(module: nn.Module, convert: Callable[[Tensor], Tensor]) -> None:
    """Convert the parameters, gradients and buffers of a module in place."""
    module._apply(convert)  # type: ignore[no-untyped-call]  # untyped in torch


def copy_each(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy each source into its target."""
    torch._foreach_copy_(list(targets), list(sources))


def add_each(targets: Sequence[Tensor], terms: Sequence[Tensor], alpha: float) -> None:
    """Add `alpha` times each term to its target in place."""
    torch._foreach_add_(list(targets), list(terms), alpha=alpha)


def scale_each(targets: Sequence[Tensor], factor: float) -> None:
    """Multiply each tensor by a factor in place."""
    torch._foreach_mul_(list(targets), factor)


def stacked_norms(tensors: Sequence[Tensor]) -> Tensor:
    """Return the Euclidean norms [len(tensors)]."""
    return torch.stack(torch._foreach_norm(list(tensors)))
