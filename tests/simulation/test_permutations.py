"""Tests that permutations and batches that are drawn for many rounds at once equal those of PyTorch and live peers."""

from typing import Any

import numpy as np
import pytest
import torch

from p2pfl.learning.learner import shuffle_generator
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.training import permutations
from p2pfl.simulation.training.batch_plan import BatchPlan
from tests.support.matrix_runs import problem

SEEDS = np.random.default_rng(0).integers(2**63, size=(5, 60))


def padded_permutation(count: int, seed: int, length: int) -> list[int]:
    order = torch.randperm(count, generator=torch.Generator().manual_seed(seed)).tolist()
    return [*order, *[0] * length][:length]


def expected_prefixes(counts: list[int], length: int) -> list[list[list[int]]]:
    return [
        [padded_permutation(count, seed, length) for seed in seeds]
        for count, seeds in zip(counts, SEEDS.tolist(), strict=True)
    ]


@pytest.mark.parametrize("length", [1, 2, 7, 64])
def test_shuffled_fronts_equal_randperm(length: int) -> None:
    counts = [1, length // 2 + 1, length, length + 1, 5000]
    assert permutations._shuffle_fronts(SEEDS, counts, length).tolist() == expected_prefixes(counts, length)


def test_randperm_is_used_if_pytorch_shuffles_differently(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(permutations, "_TWIST_OFFSET", 300)
    counts = [5, 6, 6, 1, 7]
    assert permutations.permutation_prefixes(SEEDS, counts, 2).tolist() == expected_prefixes(counts, 2)


def live_batches(case: Problem, peer: int, round: int, skips_single_samples: bool) -> list[list[int]]:
    """Return a peer's batches by their definition: consecutive pieces of one permutation per epoch."""
    part = case.parts[peer]
    batches = []
    for epoch in range(case.steps(peer)):
        order = torch.randperm(len(part), generator=shuffle_generator(case.recipe.seed, str(peer), round, epoch))
        batches += [part[batch.numpy()].tolist() for batch in order.split(case.recipe.batch_size)]
        if skips_single_samples and len(part) > 1 and len(batches[-1]) == 1:
            batches.pop()
    return batches[: case.steps(peer)]


@pytest.mark.parametrize("skips_single_samples", [False, True])
@pytest.mark.parametrize("settings", [{"steps": 1}, {"steps": 3}, {"epochs": 2}, {"participation": 0.5}], ids=str)
def test_planned_batches_equal_those_of_live_peers(settings: dict[str, Any], skips_single_samples: bool) -> None:
    case = problem(sizes=(9, 20, 13, 5, 1, 3), batch_size=4, rounds=300, **settings)
    plan = BatchPlan(case, skips_single_samples)
    block = [2, 0, 5, 1, 4, 3]
    for round in (0, 1, 128, 129, 255, 256):
        layout, indices = plan.batches(round, block)
        for column, peer in enumerate(block):
            sizes = layout.sizes[: layout.steps[column], column]
            planned = [indices[step, column, :size].tolist() for step, size in enumerate(sizes)]
            assert planned == live_batches(case, peer, round, skips_single_samples)
            assert set(indices[:, column].ravel()) <= set(case.parts[peer])  # also the padding
