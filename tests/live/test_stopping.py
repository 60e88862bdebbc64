"""Tests that live peers with `stop_after` stop together, and end with the model of their best round."""

from functools import partial

import pytest
import torch
from torch import nn

import p2pfl


class Constant(nn.Module):
    """Predicts one trained number, which starts at 0."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1))

    def forward(self, inputs):
        return self.weight.expand(len(inputs), 1)


def test_peers_stop_after_the_best_round_and_keep_its_model(tmp_path):
    """The validation loss is lowest in the second round, because the learning rate then jumps to a harmful value."""

    def schedule(optimizer):
        return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda round: 1 if round < 2 else 12)

    network = p2pfl.LocalNetwork(steps=1, stop_after=2, loss="mse", out=tmp_path)
    for name in "ab":
        rows = (torch.randn(30, 1), torch.ones(30, 1))
        test_rows = (torch.randn(5, 1), torch.zeros(5, 1))  # if these decided, the first round would be the best
        network.add(
            name,
            Constant(),
            rows,
            test_rows,
            optimizer=partial(torch.optim.SGD, lr=0.25),
            schedule=schedule,
        )
    # Each round halves the distance to 1. The peers score a moving average, in which the second round has weight 3/4.
    best = 1 / 4 * 0.5 + 3 / 4 * 0.75
    for result in network.run(20).values():
        assert result.converged
        assert result.round == 5  # two rounds without improvement, and one in which the last reports arrive
        assert result.model_round == 2
        assert p2pfl.load_model(result.file, Constant()).weight.item() == pytest.approx(best)
        assert result.loss == pytest.approx(best**2)
        checkpoint = tmp_path / "checkpoints" / result.file.name
        assert p2pfl.load_model(checkpoint, Constant()).weight.item() == pytest.approx(best)
