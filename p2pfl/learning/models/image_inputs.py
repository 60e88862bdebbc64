"""Builds the first layers of an image model, which reshape, augment and normalize its inputs.

These steps are part of the model, so that all peers agree on them and a saved model takes raw images.
"""

import math
from collections.abc import Mapping, Sequence

import torch
from torch import nn
from torch.nn import functional

from p2pfl.errors import ModelError
from p2pfl.recipe.auto import is_image_shape

OPTIONS = ("augment", "mean", "std")
_AUGMENTATIONS = ("crop", "crop-flip", "none")
_PADDING = 4  # pixels on each side


class RandomCrop(nn.Module):
    """In training mode, pads each image with 4 black pixels per side, and returns a random crop of the original size.

    Like those of dropout, the draws come from the default generator of the images' device.

    Args:
        flips: Whether to mirror each crop horizontally with probability 1/2.

    Source: He, Zhang, Ren and Sun, "Deep residual learning for image recognition", CVPR 2016, section 4.2.
    """

    def __init__(self, flips: bool) -> None:
        super().__init__()
        self._flips = flips

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        if not self.training:
            return images
        count, _, height, width = images.shape
        device = images.device
        top, left = torch.randint(2 * _PADDING + 1, (2, count, 1), device=device)
        rows = top + torch.arange(height, device=device)
        columns = left + torch.arange(width, device=device)
        if self._flips:
            is_mirrored = torch.randint(2, (count, 1), device=device) == 1
            columns = torch.where(is_mirrored, columns.flip(1), columns)
        pixels = functional.pad(images, [_PADDING] * 4).movedim(1, -1)
        samples = torch.arange(count, device=device)[:, None, None]
        crops = pixels[samples, rows[:, :, None], columns[:, None, :]].movedim(-1, 1)
        # The crops have the layout `channels_last`, in which convolutions are faster on the CPU. With it, BatchNorm is
        # reported to have wrong gradients on Apple GPUs (pytorch#175189), and to need aligned tensors with cuDNN
        # (pytorch#195186), which the views of a flat vector are not.
        return crops if crops.is_cpu else crops.contiguous()


class Normalize(nn.Module):
    """Subtracts a constant from each channel, and divides the result by another."""

    mean: torch.Tensor
    std: torch.Tensor

    def __init__(self, mean: Sequence[float], std: Sequence[float]) -> None:
        super().__init__()
        # The model's name contains these values, so they are neither sent nor saved.
        self.register_buffer("mean", torch.tensor(mean).view(-1, 1, 1), persistent=False)
        self.register_buffer("std", torch.tensor(std).view(-1, 1, 1), persistent=False)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        return (images - self.mean) / self.std


def build_input_layers(
    model: str, shape: tuple[int, ...], options: Mapping[str, str]
) -> tuple[list[nn.Module], tuple[int, ...]]:
    """Return the layers that a model's options ask for, and the shape [channels, height, width] of their output.

    A flat input with a square number of values, as in LEAF's FEMNIST, is read as a gray image, row by row.

    Raises:
        ModelError: The inputs are not images, or an option has an invalid value.
    """
    layers: list[nn.Module] = []
    side = math.isqrt(shape[0])
    image_shape = (1, side, side) if shape == (side * side,) else shape
    if not is_image_shape(image_shape):
        raise ModelError(
            f"model {model} needs inputs of shape [channels, height, width] with at least 8×8 pixels, or flat square "
            f"images, but got {list(shape)}. Use mlp instead."
        )
    if image_shape != shape:
        layers.append(nn.Unflatten(1, image_shape))
    if (augment := parse_augment(options, "none")) != "none":
        layers.append(RandomCrop(flips=augment == "crop-flip"))
    if "mean" in options or "std" in options:
        mean = _parse_channel_values("mean", options.get("mean", "0"), image_shape[0])
        std = _parse_channel_values("std", options.get("std", "1"), image_shape[0])
        if min(std) == 0:
            raise ModelError(f"invalid model option std={options['std']!r}. Use numbers above 0.")
        layers.append(Normalize(mean, std))
    return layers, image_shape


def parse_augment(options: Mapping[str, str], default: str) -> str:
    """Return the value of the model option `augment`, or raise `ModelError` if it is unknown."""
    augment = options.get("augment", default)
    if augment not in _AUGMENTATIONS:
        raise ModelError(f"invalid model option augment={augment!r}. Use one of {', '.join(_AUGMENTATIONS)}.")
    return augment


def _parse_channel_values(option: str, text: str, channels: int) -> list[float]:
    try:
        values = [float(entry) for entry in text.split("-")]
    except ValueError:
        values = []
    if len(values) not in (1, channels) or not all(map(math.isfinite, values)):
        per_channel = f", or {channels} numbers with hyphens between them" if channels > 1 else ""
        raise ModelError(
            f"invalid model option {option}={text!r} for {channels}-channel images. Use one number of at least 0, "
            f"such as {option}=0.5{per_channel}."
        )
    return values
