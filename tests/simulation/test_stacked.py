"""Tests that stacked training of a block of peers matches per-peer training, and how large its blocks are."""

import math
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.training.blocks import group_into_blocks
from p2pfl.simulation.training.dense_layers import extract_dense_layers
from p2pfl.simulation.training.stacked import StackedTrainer, stacked_block_size
from p2pfl.simulation.training.trainers import make_trainer
from tests.support.matrix_runs import max_difference, mlp, problem, regression_data, run
from tests.support.messages import mentions

CPU = torch.device("cpu")


def train_block(path: str, case: Problem, peers: list[int], rounds: int = 1) -> tuple[torch.Tensor, list[float]]:
    """Train `peers` as one block from different initial weights, and return their vectors and last losses."""
    dtype = torch.float64 if case.recipe.dtype == "float64" else torch.float32
    trainer = make_trainer(path, case, dtype, CPU)
    start = torch.cat([p.detach().reshape(-1) for p in case.build().parameters()])
    rows = start.repeat(len(peers), 1) * torch.linspace(0.5, 1.5, len(peers), dtype=dtype).unsqueeze(1)
    losses: list[float] = []
    for round in range(rounds):
        losses = trainer.train(round, peers, list(rows.unbind()))
    return rows, losses


def dense_layers(case: Problem) -> Any:
    layers = extract_dense_layers(case.build(), case)
    assert not isinstance(layers, str)
    return layers


def deep_model() -> nn.Module:
    """Return a model with three different activations and no bias in its first and last layers."""
    inner = nn.Sequential(nn.Linear(8, 8), nn.Sigmoid(), nn.Linear(8, 5), nn.ReLU())
    return nn.Sequential(nn.Flatten(), nn.Linear(12, 8, bias=False), nn.Tanh(), inner, nn.Linear(5, 3, bias=False))


@pytest.mark.exhaustive
@settings(max_examples=25, deadline=None)
@given(
    sizes=st.lists(st.integers(1, 30), min_size=1, max_size=7),
    batch_size=st.integers(1, 12),
    plan=st.sampled_from([{"epochs": 1}, {"epochs": 2}, {"steps": 1}, {"steps": 5}]),
    kind=st.sampled_from(["mlp", "deep", "logistic", "regression"]),
)
def test_stacked_matches_per_peer_training_within_1e_12_in_float64(
    sizes: list[int], batch_size: int, plan: dict[str, Any], kind: str
) -> None:
    models = {"mlp": mlp, "deep": deep_model, "logistic": lambda: nn.Sequential(nn.Flatten(), nn.Linear(12, 3))}
    data = regression_data() if kind == "regression" else None
    case = problem(
        models.get(kind, lambda: nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 2))),
        data, sizes=tuple(sizes), batch_size=batch_size, lr=0.05, **plan,
    )  # fmt: skip
    peers = list(range(len(sizes)))
    stacked, losses = train_block("stacked", case, peers, rounds=2)
    separate, separate_losses = train_block("learners", case, peers, rounds=2)
    assert max_difference(stacked, separate) < 1e-12
    assert losses == pytest.approx(separate_losses, rel=1e-12)


def test_stacked_matches_per_peer_training_within_1e_6_in_float32() -> None:
    case = problem(deep_model, dtype="float32", epochs=2)
    stacked, losses = train_block("stacked", case, [3, 0, 5])
    separate, separate_losses = train_block("learners", case, [3, 0, 5])
    assert max_difference(stacked, separate) < 1e-6
    assert losses == pytest.approx(separate_losses, rel=1e-6)


def test_stacked_matches_per_peer_training_across_step_chunks() -> None:
    case = problem(sizes=(50, 3, 41), batch_size=1, epochs=2)  # 100, 6 and 82 steps, in chunks of 16
    stacked, losses = train_block("stacked", case, [0, 1, 2])
    separate, separate_losses = train_block("learners", case, [0, 1, 2])
    assert max_difference(stacked, separate) < 1e-12
    assert losses == pytest.approx(separate_losses, rel=1e-12)


def test_diverged_peer_does_not_affect_rest_of_block() -> None:
    case = problem(sizes=(9, 9, 3), steps=2)
    trainer = make_trainer("stacked", case, torch.float64, CPU)
    rows = [torch.cat([p.detach().reshape(-1) for p in case.build().parameters()]) for _ in range(3)]
    rows[1].fill_(float("inf"))
    losses = trainer.train(0, [0, 1, 2], rows)
    assert torch.isfinite(torch.tensor(losses)).tolist() == [True, False, True]
    assert torch.isfinite(rows[0]).all()
    assert torch.isfinite(rows[2]).all()


def test_diverged_peer_does_not_contaminate_next_block() -> None:
    case = problem(sizes=(9, 9, 3))  # 3, 3 and 1 steps
    trainer = make_trainer("stacked", case, torch.float64, CPU)
    start = torch.cat([p.detach().reshape(-1) for p in case.build().parameters()])
    assert not math.isfinite(trainer.train(0, [0, 1], [start.clone(), torch.full_like(start, float("inf"))])[1])
    losses = trainer.train(0, [0, 2], [start.clone(), start.clone()])
    separate_losses = make_trainer("learners", case, torch.float64, CPU).train(
        0, [0, 2], [start.clone(), start.clone()]
    )
    assert losses == pytest.approx(separate_losses, rel=1e-12)


def mlp_problem(peers: int, hidden: int = 7, examples: int = 9, **settings: Any) -> Problem:
    """Return a problem in which `peers` peers train a 12-hidden-3 network with batches of 4."""
    return problem(lambda: nn.Sequential(*_layers(hidden)), sizes=(examples,) * peers, **settings)


def _layers(hidden: int) -> list[nn.Module]:
    return [nn.Flatten(), nn.Linear(12, hidden), nn.ReLU(), nn.Linear(hidden, 3)]


@pytest.mark.parametrize(
    ("case", "peers"),
    [
        (mlp_problem(20), 20),  # 60 steps: one block of all peers
        (mlp_problem(400), 400),  # little arithmetic: one block of all peers
        (mlp_problem(40, hidden=2000, dtype="float32"), 32),  # more arithmetic: the usual maximum
        (mlp_problem(20, examples=60), 8),  # 300 steps: small blocks for several workers
        (mlp_problem(20, hidden=9000, dtype="float32"), 7),  # as many as fit in 4 MB
        (mlp_problem(20, hidden=60_000, dtype="float32"), 1),
        (mlp_problem(6), 6),  # few peers with little arithmetic
        (mlp_problem(6, hidden=7000, dtype="float32"), 2),  # few peers: as many as fit in 1 MB
    ],
)
def test_block_size_is_limited_by_memory_and_parallelism(case: Problem, peers: int) -> None:
    assert stacked_block_size(case, dense_layers(case)) == peers
    trainer = StackedTrainer(case, dense_layers(case), torch.float32, CPU)
    assert trainer.peers_per_block == peers


@pytest.mark.exhaustive
@pytest.mark.parametrize("workers", [2, 3])
def test_stacked_results_do_not_depend_on_number_of_workers(workers: int) -> None:
    serial, serial_recorder = run(mlp_problem(20, examples=55, rounds=2, dtype="float32"))
    parallel, parallel_recorder = run(mlp_problem(20, examples=55, rounds=2, dtype="float32", workers=workers))
    assert (serial.facts["path"], serial.facts["workers"], parallel.facts["workers"]) == ("stacked", 1, workers)
    assert mentions(serial.facts["path_is"], "backward pass", "handwritten", "block")
    assert len(group_into_blocks(20, 8)) == 3
    assert torch.equal(serial.vectors, parallel.vectors)
    assert [a.train_loss.tolist() for a in serial_recorder.reports] == [
        b.train_loss.tolist() for b in parallel_recorder.reports
    ]


def test_peers_of_one_call_are_trained_in_blocks_of_the_chosen_size() -> None:
    case = mlp_problem(3, hidden=9000, dtype="float32")
    trainer = make_trainer("stacked", case, torch.float32, CPU)
    start = nn.utils.parameters_to_vector(case.build().parameters()).detach()
    together, separate = start.repeat(3, 1), start.repeat(3, 1)
    losses = trainer.train(0, [0, 1, 2], together)
    assert losses == [trainer.train(0, [peer], [separate[peer]])[0] for peer in range(3)]
    assert torch.equal(together, separate)
