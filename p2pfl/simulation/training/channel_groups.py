"""Runs the image layers of many peers as one layer, in which each peer is a group of channels.

Under `vmap`, the peers' images [peers, n, channels, …] become [n, peers · channels, …]. A convolution is then a grouped
convolution, and pooling and normalization treat channels separately anyway. The rules of `vmap` itself copy the images
between these layers, and split normalization into several operations.

The functions here have the signatures of their PyTorch namesakes. Gradients must be taken outside of `vmap`.
"""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

_Layer = Callable[..., Tensor]  # maps (number of peers, images, *tensors with one row per channel) to images


def _apply_layer(layer: _Layer, images: Tensor, *tensors: Tensor | None) -> Tensor:
    """Apply a layer to the tensors of all peers, with the peers merged into the channels.

    This unwraps and wraps tensors as `vmap` does. An `autograd.Function` could do that with a public interface, but
    its overhead is as large as the computation of a small layer. If PyTorch lacks one of these private names, the trial
    step fails, and the peers train one by one.
    """
    functorch: Any = torch._C._functorch
    transform: Any = torch._functorch.pyfunctorch.retrieve_current_functorch_interpreter()
    level, peers = transform.level(), transform.batch_size()  # only `vmap` has a batch size

    def of_all_peers(tensor: Tensor, dim: int) -> Tensor:
        return torch.flatten(functorch._remove_batch_dim(tensor, level, peers, dim), dim, dim + 1)

    outputs = layer(
        peers, of_all_peers(images, 1), *(None if each is None else of_all_peers(each, 0) for each in tensors)
    )
    wrapped: Tensor = functorch._add_batch_dim(torch.unflatten(outputs, 1, (peers, -1)), 1, level)
    return wrapped


def conv2d(
    layout: torch.memory_format,
    input: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    stride: Any = 1,
    padding: Any = 0,
    dilation: Any = 1,
    groups: int = 1,
) -> Tensor:
    """Convolve images in the given memory layout, which the following layers inherit."""

    def layer(peers: int, images: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        return torch.conv2d(images.to(memory_format=layout), weight, bias, stride, padding, dilation, groups * peers)

    if input.ndim != 4:
        return torch.conv2d(input, weight, bias, stride, padding, dilation, groups)
    return _apply_layer(layer, input, weight, bias)


def pool2d(pool: Callable[..., Tensor], input: Tensor, *args: Any, **kwargs: Any) -> Tensor:
    """Apply a pooling function, such as `max_pool2d`."""
    if input.ndim != 4:
        return pool(input, *args, **kwargs)
    return _apply_layer(lambda peers, images: pool(images, *args, **kwargs), input)


def group_norm(
    input: Tensor, num_groups: int, weight: Tensor | None = None, bias: Tensor | None = None, eps: float = 1e-5
) -> Tensor:
    def layer(peers: int, images: Tensor, weight: Tensor | None, bias: Tensor | None) -> Tensor:
        return functional.group_norm(images, num_groups * peers, weight, bias, eps)

    return _apply_layer(layer, input, weight, bias)
