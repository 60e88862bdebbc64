"""Overrides PyTorch functions during the forward pass with versions that give the same results faster.

Under `vmap`, multi-head attention uses basic operations, because the fused kernels do not support batches of models.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from p2pfl.simulation.training import channel_groups


def _unfused_attention(*args: Any, need_weights: bool, **kwargs: Any) -> tuple[torch.Tensor, torch.Tensor | None]:
    """Call PyTorch's `multi_head_attention_forward` with `need_weights=True`, which avoids the fused kernel."""
    outputs, weights = functional.multi_head_attention_forward(*args, **{**kwargs, "need_weights": True})
    return outputs, weights if need_weights else None


def _embedding(
    input: torch.Tensor, weight: torch.Tensor, padding_idx: int | None = None, *args: Any, **kwargs: Any
) -> torch.Tensor:
    """Look up embeddings. `vmap` joins the peers' tables, and would apply `padding_idx` only to the first table."""
    outputs = functional.embedding(input, weight, None, *args, **kwargs)
    if padding_idx is None:
        return outputs
    is_padding = input == padding_idx % len(weight)
    return torch.where(is_padding.unsqueeze(-1), outputs.detach(), outputs)


def _torch_embedding(
    weight: torch.Tensor,
    indices: torch.Tensor,
    padding_idx: int = -1,
    scale_grad_by_freq: bool = False,
    sparse: bool = False,
) -> torch.Tensor:
    padding = None if padding_idx < 0 else padding_idx
    return _embedding(indices, weight, padding, scale_grad_by_freq=scale_grad_by_freq, sparse=sparse)


_VMAP_CORRECTIONS: Mapping[Any, Callable[..., Any]] = {
    functional.embedding: _embedding,
    torch.embedding: _torch_embedding,
}


def _logistic_loss(
    input: torch.Tensor, target: torch.Tensor, *, reduction: str = "mean", **options: Any
) -> torch.Tensor:
    """Compute `binary_cross_entropy_with_logits`, which `vmap` would split into four times as many operations."""
    has_options = reduction != "mean" or any(value is not None for value in options.values())
    if has_options or (input.shape, input.dtype) != (target.shape, target.dtype):
        return functional.binary_cross_entropy_with_logits(input, target, reduction=reduction, **options)
    return ((torch.ones_like(target) - target) * input - functional.logsigmoid(input)).mean()


def has_convolutions(module: nn.Module) -> bool:
    return any(isinstance(layer, nn.Conv2d) for layer in module.modules())


def image_layout(module: nn.Module, dtype: torch.dtype, device: torch.device) -> torch.memory_format:
    """Return the memory layout in which a module's image layers are fastest.

    On the CPU, `channels_last` makes convolutions faster and max pooling much faster, but group normalization slower.
    """
    kinds = {type(layer) for layer in module.modules()}
    is_faster = has_convolutions(module) and (nn.MaxPool2d in kinds or nn.GroupNorm not in kinds)
    is_supported = dtype == torch.float32 and device.type == "cpu"
    return torch.channels_last if is_faster and is_supported else torch.contiguous_format


def _conv2d_channels_last(input: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
    return torch.conv2d(input.to(memory_format=torch.channels_last) if input.ndim == 4 else input, *args, **kwargs)


class OverrideMode(TorchFunctionMode):
    """A context manager that replaces PyTorch functions in the current thread.

    The replacements may change memory layouts, so `Tensor.view` returns a copy where no view is possible.

    Args:
        checks_copies: Whether to raise `RuntimeError` on exit if such a copy or its source has been written to. Both
            then stay in memory until the exit.
    """

    def __init__(self, overrides: Mapping[Any, Callable[..., Any]], *, checks_copies: bool) -> None:
        super().__init__()
        self._overrides, self._checks_copies = overrides, checks_copies
        self._versions: list[tuple[torch.Tensor, int]] = []

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        try:
            return self._overrides.get(func, func)(*args, **(kwargs or {}))
        except RuntimeError:
            if func is not torch.Tensor.view:
                raise
        copy = torch.Tensor.reshape(*args, **(kwargs or {}))
        if self._checks_copies:
            self._versions += [(tensor, _version(tensor)) for tensor in (args[0], copy)]
        return copy

    def __exit__(self, *error: Any) -> None:
        super().__exit__(*error)  # type: ignore[no-untyped-call]  # untyped in torch
        versions, self._versions = self._versions, []
        if any(_version(tensor) != version for tensor, version in versions):
            raise RuntimeError("the forward pass writes to a view that another memory layout does not allow")


def _version(tensor: torch.Tensor) -> int:
    """Return the number of writes to a tensor, which `vmap` counts only on the tensor of all peers."""
    return torch.func.debug_unwrap(tensor)._version


def channels_last_mode(*, checks_copies: bool = False) -> OverrideMode:
    """Return the mode in which the image layers of one model use the memory layout `channels_last`."""
    return OverrideMode({torch.conv2d: _conv2d_channels_last}, checks_copies=checks_copies)


def plain_vmap_mode() -> OverrideMode:
    """Return the mode that replaces only the functions that are wrong under `vmap`."""
    return OverrideMode(_VMAP_CORRECTIONS, checks_copies=True)


def vmap_mode(layout: torch.memory_format = torch.contiguous_format) -> OverrideMode:
    """Return the mode that replaces functions that are slow or wrong under `vmap`. `layout` is that of the images."""
    pools = (functional.max_pool2d, functional.avg_pool2d, functional.adaptive_avg_pool2d)
    return OverrideMode(
        {
            **_VMAP_CORRECTIONS,
            **{pool: partial(channel_groups.pool2d, pool) for pool in pools},
            torch.conv2d: partial(channel_groups.conv2d, layout),
            functional.binary_cross_entropy_with_logits: _logistic_loss,
            functional.group_norm: channel_groups.group_norm,
            functional.multi_head_attention_forward: _unfused_attention,
        },
        checks_copies=True,
    )
