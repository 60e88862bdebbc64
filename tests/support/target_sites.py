"""Provides sites that minimize the squared distance to their own targets. The best common model is the mean target."""

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import p2pfl
from tests.support.loops import Loops, Site, have_same_weights, start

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


def run_sites(script, sizes, sites=None, **options):
    """Start `script(site, peer, loader)` inside the block of each site, and return the sites and their futures."""
    loops = Loops(**{"min_peers": len(sizes), "quorum_wait": 0, "every": 5, "weighting": "peers", **options})
    sites = sites or distinct_sites(len(sizes))

    def run(site, size):
        with p2pfl.gossip(site.model, site.optimizer, **loops.options(site.name)) as peer:
            return script(site, peer, DataLoader(TensorDataset(torch.zeros(size))))

    return sites, [start(run, site, size) for site, size in zip(sites, sizes, strict=True)]


def assert_balanced(sites, tolerance=0.02):
    assert have_same_weights(sites)
    assert sites[0].weights.tolist() == pytest.approx([1 / len(sites)] * len(sites), abs=tolerance)
