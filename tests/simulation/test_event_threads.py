"""Tests that the event engine uses PyTorch's thread pool only for computations that are large enough."""

import pytest
import torch

import p2pfl
from p2pfl.simulation.training.vectorized import VectorizedTrainer


@pytest.mark.slow
@pytest.mark.parametrize(("model", "expected"), [("logistic", {1}), ("mlp:hidden=4096", {1, 2})])
def test_only_large_blocks_train_with_several_threads(monkeypatch, model, expected):
    counts = set()
    train = VectorizedTrainer.train

    def count_and_train(*arguments, **keywords):
        counts.add(torch.get_num_threads())
        return train(*arguments, **keywords)

    monkeypatch.setattr(VectorizedTrainer, "train", count_and_train)
    monkeypatch.setenv("OMP_NUM_THREADS", "2")  # overrides the limit of a container
    previous = torch.get_num_threads()
    torch.set_num_threads(2)
    try:
        p2pfl.simulate(data="digits", model=model, peers=2, rounds=1, steps=1, engine="event", diagnostics=False)
        assert torch.get_num_threads() == 2
    finally:
        torch.set_num_threads(previous)
    assert counts == expected  # the trial before training always has one thread
