"""A regression with one weight, whose training has a closed form.

The weight starts at 0 and is fitted to 1. Each step of SGD multiplies its error by 1 - 2 lr. The test loss is
(3 - weight)².
"""

from pathlib import Path

import torch
from safetensors.torch import load_file
from torch import nn

TRAIN = torch.arange(40.0)[:, None], torch.ones(40, 1)  # distinct inputs, so that some can be held out
TEST = torch.zeros(2, 1), torch.full((2, 1), 3.0)


class OneWeight(nn.Module):
    """Predicts its weight for every input."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.weight + 0 * inputs


def saved_weight(file: Path) -> float:
    return load_file(file)["weight"].item()
