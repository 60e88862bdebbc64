"""Tests that vectorized attention matches per-peer gradients and avoids kernels that cannot be batched."""

import warnings
from collections.abc import Callable

import pytest
import torch
from torch import nn
from torch.func import functional_call, grad, vmap

from p2pfl.simulation.training.function_overrides import vmap_mode

MASK = torch.ones(5, 5, dtype=torch.bool).tril()


class CrossAttention(nn.Module):
    """A decoder layer that attends to its own input and to a shorter sequence."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.TransformerDecoderLayer(4, 2, 8, dropout=0, batch_first=True)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.layer(x, x[:, :3].sin(), tgt_mask=~MASK, tgt_is_causal=True)


@pytest.mark.parametrize(
    "build",
    [lambda: nn.TransformerEncoderLayer(4, 2, 8, dropout=0, batch_first=True), CrossAttention],
    ids=["pytorch-layer", "cross"],
)
def test_vectorized_attention_matches_per_peer_gradients(build: Callable[[], nn.Module]) -> None:
    torch.manual_seed(0)
    module = build().double()
    weights = {name: torch.randn(3, *w.shape, dtype=torch.float64) for name, w in module.named_parameters()}
    sequences = torch.randn(3, 2, 5, 4, dtype=torch.float64)

    def loss(parameters: dict[str, torch.Tensor], x: torch.Tensor) -> torch.Tensor:
        return functional_call(module, parameters, (x,)).pow(3).sum()

    def overridden_loss(parameters: dict[str, torch.Tensor], x: torch.Tensor) -> torch.Tensor:
        with vmap_mode():
            return loss(parameters, x)

    with warnings.catch_warnings():
        warnings.filterwarnings("error", "There is a performance drop")  # vmap falls back to a loop
        batched = vmap(grad(overridden_loss))(weights, sequences)
    for peer in range(3):
        expected = grad(loss)({name: w[peer] for name, w in weights.items()}, sequences[peer])
        for name, gradient in expected.items():
            torch.testing.assert_close(batched[name][peer], gradient, rtol=1e-9, atol=1e-9)
