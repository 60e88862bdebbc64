"""Provides sites that minimize the squared distance to their own targets. The best common model is the mean target."""

import pytest
import torch
from torch import nn

from tests.support.loops import Site, have_same_weights

LR = 0.1


class TargetSite(Site):
    def __init__(self, number, target):
        super().__init__(number, nn.Linear(len(target), 1, bias=False), torch.float32)
        self.model.weight.data.zero_()
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=LR)
        self.target = target

    def loss(self):
        return (self.model.weight - self.target).square().sum() / 2


def distinct_sites(count):
    return [TargetSite(number, target) for number, target in enumerate(torch.eye(count))]


def assert_balanced(sites, tolerance=0.02):
    assert have_same_weights(sites)
    assert sites[0].weights.tolist() == pytest.approx([1 / len(sites)] * len(sites), abs=tolerance)
