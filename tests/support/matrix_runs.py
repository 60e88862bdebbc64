"""Builds small problems and models, and runs them on the matrix engine or the reference engine."""

from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import nn

from p2pfl.data.examples import Data, assemble
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.learning.learner import Loss
from p2pfl.recipe.recipe import Recipe
from p2pfl.simulation.matrix.engine import MatrixEngine
from p2pfl.simulation.setup.engine_interface import FinalState, InitialState, RoundReport, StateTensors
from p2pfl.simulation.setup.problem import Problem
from tests.support.loop_engine import LoopEngine

PATHS = ("stacked", "vectorized", "learners")
SIZES = (14, 9, 11, 8, 5, 13)  # samples per peer, chosen so that batches of 4 leave every possible remainder


class MatrixRecorder:
    """A simulation recorder that stores everything in memory, and calls a callback on each round report."""

    def __init__(
        self, at_report: Callable[[RoundReport], None] = lambda report: None, stop_after: int = 1 << 30
    ) -> None:
        self.reports: list[RoundReport] = []
        self.vectors: dict[int, torch.Tensor] = {}
        self.memory: dict[int, StateTensors] = {}
        self.warnings: list[str] = []
        self._at_report = at_report
        self._stop_after = stop_after

    def report(self, report: RoundReport) -> None:
        self.reports.append(report)
        self._at_report(report)

    def keep(self, round: int, vectors: Callable[[], torch.Tensor], memory: Callable[[], StateTensors] = dict) -> None:
        self.vectors[round] = vectors()
        self.memory[round] = memory()

    def warn(self, text: str) -> None:
        self.warnings.append(text)

    @property
    def stopped(self) -> bool:
        return len(self.reports) >= self._stop_after


def classification_data() -> Data:
    rng = np.random.default_rng(1)
    x = rng.integers(0, 256, (80, 3, 4), dtype=np.uint8)
    return assemble("tiny", (x[:60], rng.integers(0, 3, 60)), (x[60:], rng.integers(0, 3, 20)))


def regression_data(outputs: int = 2) -> Data:
    rng = np.random.default_rng(2)
    x = rng.normal(size=(80, 5)).astype(np.float32)
    y = rng.normal(size=(80, outputs))
    return assemble("numbers", (x[:60], y[:60]), (x[60:], y[60:]))


def mlp(inputs: int = 12, outputs: int = 3) -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(inputs, 7), nn.ReLU(), nn.Linear(7, outputs))


def problem(
    model: Callable[[], nn.Module] = mlp,
    data: Data | None = None,
    *,
    sizes: tuple[int, ...] = SIZES,
    schedule: Schedule | None = None,
    loss: Loss | None = None,
    **settings: Any,
) -> Problem:
    data = data or classification_data()
    n = len(sizes)
    recipe = Recipe(
        **{"peers": n, "rounds": 8, "batch_size": 4, "dtype": "float64", "seed": 5, "workers": 1, **settings}
    )
    rng = np.random.default_rng(3)
    parts = tuple(np.sort(rng.choice(60, size, replace=False)) for size in sizes)
    ring = Topology("ring", n, tuple((i, (i + 1) % n) for i in range(n)) if n > 2 else ())

    def build() -> nn.Module:
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(9)
            return model().to(torch.float64 if recipe.dtype == "float64" else torch.float32)

    names = tuple(map(str, range(n)))
    return Problem(recipe, data, parts, data.test, schedule or Schedule.from_topology(ring), build, loss, names)


def run(
    case: Problem, path: str | None = None, initial_state: InitialState | None = None, **options: Any
) -> tuple[FinalState, MatrixRecorder]:
    recorder = MatrixRecorder(**options)
    return MatrixEngine(path).run(case, recorder, initial_state or InitialState(0)), recorder


def run_reference(case: Problem) -> tuple[torch.Tensor, MatrixRecorder]:
    recorder = MatrixRecorder()
    return LoopEngine().run(case, recorder, InitialState(0)).vectors, recorder


def max_difference(first: torch.Tensor, second: torch.Tensor) -> float:
    return float((first - second).abs().max())


def partly_frozen_mlp() -> nn.Module:
    model = mlp()
    model[1].weight.requires_grad_(False)  # type: ignore[index, union-attr, operator]  # element 1 is a Linear
    return model


class Tied(nn.Module):
    """A model that applies the same linear layer twice (tied weights)."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.Linear(12, 12)
        self.last = nn.Linear(12, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        # modules return Any
        return self.last(self.inner(self.inner(x.flatten(1)).relu()))  # type: ignore[no-any-return]


class Peeking(nn.Module):
    """A model with data-dependent control flow."""

    def __init__(self) -> None:
        super().__init__()
        self.last = nn.Linear(12, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y = self.last(x.flatten(1))
        return y if float(y.sum()) > 0 else 2 * y  # type: ignore[no-any-return]  # modules return Any
