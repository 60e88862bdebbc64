"""Tests that many small peers share one block, with the results of separate learners."""

from typing import Any

import pytest
import torch

from p2pfl.simulation.matrix.worker_plan import WorkerPlan, plan_workers
from p2pfl.simulation.ray.shard import make_shard_spec
from p2pfl.simulation.training.trainers import make_trainer
from tests.support.matrix_runs import SIZES, max_difference, mlp, problem, run

CPU = torch.device("cpu")


@pytest.mark.parametrize("path", ["stacked", "vectorized"])
@pytest.mark.parametrize(("steps", "is_one_block"), [(1, True), (5, True), (400, False)])
def test_peers_share_one_block_if_their_round_is_cheap(path: str, steps: int, is_one_block: bool) -> None:
    trainer = make_trainer(path, problem(sizes=(9,) * 150, steps=steps), torch.float64, CPU)
    assert (trainer.peers_per_block == 150) == is_one_block


@pytest.mark.parametrize(("evaluate_every", "workers"), [(100, 1), (1, 2)])
def test_cheap_rounds_get_workers_only_for_evaluation(
    evaluate_every: int, workers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pfl.simulation.matrix.worker_plan.available_cores", lambda: 2)
    monkeypatch.setattr("p2pfl.simulation.matrix.worker_plan.can_train_in_fork", lambda: True)
    monkeypatch.setattr("p2pfl.simulation.matrix.worker_plan.is_worker_process", lambda: False)
    case = problem(sizes=(9,) * 300, steps=1, workers=0, evaluate_every=evaluate_every)
    assert plan_workers(case, "vectorized", case.recipe.model_layout(mlp()), CPU, 1000) == WorkerPlan(workers)


def test_shard_knows_the_sizes_that_decide_blocks_and_traces() -> None:
    case = problem()
    spec = make_shard_spec(case, [[1, 2]], "vectorized", case.build())
    assert tuple(len(part) for part in spec.parts) == SIZES


@pytest.mark.exhaustive
@pytest.mark.parametrize("path", ["stacked", "vectorized"])
@pytest.mark.parametrize(
    "settings",
    [
        {"steps": 3, "algorithm": "momentum-tracking"},
        {"epochs": 1, "algorithm": "momentum-tracking"},
        {"steps": 2, "batch_size": 1, "participation": 0.5, "optimizer": "sgd:momentum=0.9"},
    ],
    ids=str,
)
def test_one_block_of_unequal_peers_equals_learners(
    path: str, settings: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pfl.simulation.training.vectorized._MIN_STEPS_FOR_TRACING", 12)
    serial, parallel = (problem(sizes=SIZES * 7, rounds=3, workers=workers, **settings) for workers in (1, 2))
    vectors = run(serial, path)[0].vectors
    assert max_difference(vectors, run(serial, "learners")[0].vectors) < 1e-10
    assert torch.equal(vectors, run(parallel, path)[0].vectors)
