"""Computes first-order scattering coefficients, which serve as fixed image features.

The features are not learned, so they use no privacy budget. Only one small layer remains to be trained, and noise on
its few gradients does little harm.

Sources: Bruna and Mallat, "Invariant scattering convolution networks", 2013; Tramèr and Boneh, "Differentially private
learning needs better features (or much more data)", ICLR 2021.
"""

import math
from collections.abc import Sequence

import torch
from torch import nn
from torch.nn import functional

_NUM_ORIENTATIONS = 8
_FILTER_SIZE = 7  # filter height and width in pixels
_ENVELOPE_STD = 1.5  # standard deviation of the filter envelope along the wave direction, in pixels
_FREQUENCY = 1.5  # radians per pixel, which responds to lines about two pixels wide
_MAX_CELLS_PER_SIDE = 7  # maximum number of pooling cells along each side
_MOMENT_SCALE = 4  # gives the moments of pixels from 0 to 1 about the spread of the normalized features
_TARGET_IMAGE_SIZE = 28  # larger images are first downsampled to about this many pixels per side


class Scattering(nn.Module):
    """A fixed scattering transform that maps images [k, channels, height, width] to features [k, features].

    Each feature map is normalized to zero mean and unit variance within each image. That removes color and
    contrast, so `with_moments` appends the mean and the standard deviation of each map.
    """

    filters: torch.Tensor  # [2 * directions, 1, size, size], with alternating real and imaginary parts

    def __init__(self, shape: Sequence[int], *, with_moments: bool = False) -> None:
        """Create the transform for images of shape [channels, height, width] with at least 8×8 pixels."""
        super().__init__()
        channels, *sides = shape
        height, width = (max(1, round(side / _TARGET_IMAGE_SIZE)) for side in sides)
        self._shrunk = height, width
        self._cells = (
            min(_MAX_CELLS_PER_SIDE, sides[0] // height // 2),
            min(_MAX_CELLS_PER_SIDE, sides[1] // width // 2),
        )
        self._kinds = channels * (1 + _NUM_ORIENTATIONS)
        self._with_moments = with_moments
        self.features = self._kinds * (math.prod(self._cells) + 2 * with_moments)
        self.register_buffer("filters", _gabor_filters(), persistent=False)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        if max(self._shrunk) > 1:
            inputs = functional.avg_pool2d(inputs, self._shrunk)
        images = inputs.flatten(0, 1).unsqueeze(1)
        responses = functional.conv2d(images, self.filters, padding=_FILTER_SIZE // 2, stride=2)
        magnitude = (responses[:, ::2].square() + responses[:, 1::2].square() + 1e-12).sqrt()
        cells = [_average_cells(maps, self._cells) for maps in (images, magnitude)]
        # Use shape[0], because torch.export would turn len() into a constant and fix the batch size of the graph.
        feature_maps = torch.cat(cells, 1).reshape(inputs.shape[0], self._kinds, -1)
        features = functional.group_norm(feature_maps, self._kinds).flatten(1)
        if not self._with_moments:
            return features
        mean = feature_maps.mean(2, keepdim=True)
        moments = torch.cat([mean[:, :, 0], ((feature_maps - mean).square().mean(2) + 1e-12).sqrt()], 1)
        return torch.cat([features, _MOMENT_SCALE * moments], 1)


def _average_cells(maps: torch.Tensor, cells: tuple[int, int]) -> torch.Tensor:
    """Compute `adaptive_avg_pool2d`, also on GPUs whose kernel requires the cells to divide the size evenly."""
    if maps.device.type == "cpu":
        return functional.adaptive_avg_pool2d(maps, cells)
    rows, columns = (
        functional.adaptive_avg_pool1d(torch.eye(size, dtype=maps.dtype), count).to(maps.device)
        for size, count in zip(maps.shape[-2:], cells, strict=True)
    )
    return rows.T @ maps @ columns


def _gabor_filters() -> torch.Tensor:
    """Create a zero-mean Gabor filter for each orientation."""
    offsets = torch.arange(_FILTER_SIZE) - (_FILTER_SIZE - 1) / 2
    y, x = torch.meshgrid(offsets, offsets, indexing="ij")
    filters = []
    for direction in range(_NUM_ORIENTATIONS):
        angle = math.pi * direction / _NUM_ORIENTATIONS
        along_wave, across_wave = x * math.cos(angle) + y * math.sin(angle), y * math.cos(angle) - x * math.sin(angle)
        envelope = torch.exp(-(along_wave.square() + across_wave.square() / 4) / (2 * _ENVELOPE_STD**2))
        envelope /= envelope.sum()
        real = envelope * torch.cos(_FREQUENCY * along_wave)
        filters += [real - envelope * real.sum(), envelope * torch.sin(_FREQUENCY * along_wave)]
    return torch.stack(filters).unsqueeze(1)
