"""Tests which models the trial keeps off the fast paths."""

import random
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.runtime.random_state import fork_global_rngs
from p2pfl.simulation.event.batched import batching_failure
from p2pfl.simulation.training.trainers import fastest_training_path
from tests.support.matrix_runs import mlp, problem, run

GLOBAL_RNG = np.random.default_rng(0)


class Stateful(nn.Module):
    """A model whose forward pass has an effect that does not show in its outputs."""

    calls = 0

    def __init__(self, effect: Callable[["Stateful"], object]) -> None:
        super().__init__()
        self.layers = mlp()
        self.effect = effect
        self.history: list[int] = []
        self.options = SimpleNamespace(counts=np.zeros(2), rng=random.Random(0), legacy=np.random.RandomState(0))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        self.effect(self)
        outputs: torch.Tensor = self.layers(inputs)
        return outputs


EFFECTS: dict[str, Callable[[Stateful], object]] = {
    "Python's": lambda model: random.random(),
    "NumPy's": lambda model: np.random.rand(),
    "GLOBAL_RNG": lambda model: GLOBAL_RNG.random(),
    "options.rng": lambda model: model.options.rng.random(),
    "options.legacy": lambda model: model.options.legacy.rand(),
    "options.counts": lambda model: model.options.counts.fill(1),
    "history": lambda model: model.history.append(1),
    "Stateful.calls": lambda model: setattr(Stateful, "calls", Stateful.calls + 1),
}


def noisy_loss(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(outputs, targets) * (random.random() + np.random.rand())


@pytest.mark.parametrize("name", EFFECTS)
def test_model_with_python_state_is_not_batched(name: str) -> None:
    case = problem(partial(Stateful, EFFECTS[name]))
    path, reason = fastest_training_path(case, torch.float64, torch.device("cpu"))
    assert path == "learners"
    assert name in reason
    assert batching_failure(case) == reason


def test_model_that_only_reads_its_state_is_batched() -> None:
    assert batching_failure(problem(partial(Stateful, lambda model: (len(model.history), GLOBAL_RNG)))) is None


@pytest.mark.slow
def test_draws_from_python_and_numpy_depend_only_on_seed_of_run() -> None:
    results = []
    for global_seed in (1, 2):
        with fork_global_rngs(global_seed):
            results.append(run(problem(loss=noisy_loss, rounds=2))[0].vectors)
    assert torch.equal(results[0], results[1])
