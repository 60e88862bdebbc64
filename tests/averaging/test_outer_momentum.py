"""Tests outer momentum against transcriptions of DiLoCo and SlowMo, and in combination with other settings."""

import copy
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

from p2pfl.averaging.algorithms.named import make_algorithm
from p2pfl.averaging.compatibility import topology_incompatibility
from p2pfl.averaging.method import make_method
from p2pfl.errors import RecipeError
from p2pfl.graphs.mixing import mixing_matrix
from p2pfl.graphs.named import schedule
from p2pfl.recipe.from_settings import build_run_recipe
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.simulate import simulate
from tests.support import event_runs, quadratic_runs
from tests.support.golden_algorithms import Array
from tests.support.messages import mentions, naming

ENGINES = {"matrix": quadratic_runs.run, "event": event_runs.run}


def diloco(case: Problem, outer_lr: float, outer_momentum: float) -> torch.Tensor:
    """Train with algorithm 1 of Douillard et al. 2023 on full batches, and return the global model.

    As in the paper's appendix, each worker keeps its own AdamW state between outer steps.
    """
    recipe, model = case.recipe, case.build().double()
    outer = torch.optim.SGD(model.parameters(), outer_lr, outer_momentum, nesterov=True)
    workers = [copy.deepcopy(model) for _ in range(case.peers)]
    inner = [torch.optim.AdamW(worker.parameters(), recipe.lr, weight_decay=0.1) for worker in workers]
    for _ in range(recipe.rounds):
        for i, worker in enumerate(workers):
            worker.load_state_dict(model.state_dict())
            shard = case.examples(i)
            for _ in range(recipe.steps):
                inner[i].zero_grad()
                nn.functional.cross_entropy(worker(shard.inputs.double()), shard.targets).backward()
                inner[i].step()
        for theta, *replicas in zip(model.parameters(), *(worker.parameters() for worker in workers), strict=True):
            theta.grad = sum(theta.detach() - replica.detach() for replica in replicas) / case.peers
        outer.step()
    return parameters_to_vector(model.parameters()).detach()


def slowmo(x: Array, optima: Array, rates: list[float], tau: int, alpha: float, beta: float) -> Array:
    """Return the last iterate of SlowMo (Wang et al. 2020) over local SGD, for the losses ½‖x − optimum‖²."""
    u = np.zeros_like(x)
    for gamma in rates:
        workers = np.tile(x, (len(optima), 1))
        for _ in range(tau):
            workers = workers - gamma * (workers - optima)
        u = beta * u + (x - workers.mean(axis=0)) / gamma
        x = x - alpha * gamma * u
    return x


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("engine", ENGINES)
def test_complete_topology_matches_diloco_with_adamw(engine: str) -> None:
    case = event_runs.problem(
        lambda: event_runs.module().double(),
        algorithm="outer-momentum:lr=.7,momentum=.9",
        topology="complete",
        peers=3,
        rounds=5,
        steps=3,
        batch_size=16,
        optimizer="adamw:weight_decay=.1",
        lr=0.02,
        dtype="float64",
        workers=1,
    )
    expected = diloco(case, 0.7, 0.9)
    assert (expected - parameters_to_vector(case.build().parameters())).abs().max() > 0.3
    assert (ENGINES[engine](case)[0].vectors - expected).abs().max() < 1e-10


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("engine", ENGINES)
def test_heavy_ball_matches_slowmo_with_changing_learning_rate(engine: str) -> None:
    case = quadratic_runs.problem(
        "outer-momentum:lr=.9,momentum=.6,nesterov=false",
        "complete",
        rounds=9,
        steps=3,
        lr_schedule="steps:every=2,factor=.5",
    )
    initial = parameters_to_vector(case.build().parameters()).detach().double().numpy()
    rates = [quadratic_runs.LR * 0.5 ** (round // 2) for round in range(9)]
    expected = slowmo(initial, quadratic_runs.local_optima(case), rates, 3, 0.9, 0.6)
    assert np.abs(expected - initial).max() > 0.1
    assert np.abs(ENGINES[engine](case)[0].vectors.numpy() - expected).max() < 1e-12


@pytest.mark.slow
def test_each_peer_of_ring_takes_nesterov_step_toward_its_average() -> None:
    """Unlike SlowMo, DiLoCo does not rescale its momentum when the inner learning rate changes."""
    case = quadratic_runs.problem("outer-momentum", rounds=6, lr_schedule="inverse")
    actual = quadratic_runs.model_history(*quadratic_runs.run(case))
    w, optima = torch.tensor(mixing_matrix(case.schedule.at(0))), torch.tensor(quadratic_runs.local_optima(case))
    x = torch.tensor(actual[0])
    outer = torch.optim.SGD([x], lr=0.7, momentum=0.7, nesterov=True)
    for round in range(6):
        x.grad = x - w @ (x - quadratic_runs.LR / (round + 1) * (x - optima))
        outer.step()
    assert np.abs(actual[-1] - x.numpy()).max() < 1e-12


@pytest.mark.slow
@pytest.mark.parametrize("nesterov", ["true", "false"])
def test_unit_rate_without_momentum_has_same_bits_as_gossip(nesterov: str) -> None:
    gossip, outer = (
        quadratic_runs.run(quadratic_runs.problem(algorithm, rounds=5, steps=2, dtype="float32"))[0].vectors
        for algorithm in ("gossip", f"outer-momentum:lr=1,momentum=0,nesterov={nesterov}")
    )
    assert torch.equal(outer, gossip)


def normalized_module() -> nn.Module:
    """Return a model whose BatchNorm input has a variance far below the initial running variance of 1."""
    first, *rest = event_runs.module()
    first.weight.data *= 0.01
    return nn.Sequential(first, nn.BatchNorm1d(6), *rest)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("engine", ENGINES)
def test_running_statistics_are_only_averaged(engine: str) -> None:
    settings = {"peers": 2, "rounds": 1, "steps": 20, "batch_size": 8, "lr": 0.001, "buffers": "mix", "workers": 1}
    gossip, outer = (
        ENGINES[engine](event_runs.problem(normalized_module, algorithm=algorithm, **settings))[0].vectors
        for algorithm in ("gossip", "outer-momentum")
    )
    assert torch.equal(outer[:, -12:], gossip[:, -12:])
    assert 0 < outer[:, -6:].min() < 0.15  # the outer step would have made such a variance negative
    assert not torch.equal(outer[:, :-12], gossip[:, :-12])


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "settings",
    [
        {"optimizer": "adamw", "lr": 0.01},
        {"compressor": "quantize:bits=8"},
        {"compressor": "random-k:fraction=.4"},
        {"robust": "median", "topology": "complete"},
        {"share": "0*"},
    ],
    ids=str,
)
def test_engines_match_live_peers(settings: dict[str, Any]) -> None:
    case = event_runs.problem(algorithm="outer-momentum", rounds=6, workers=1, **settings)
    assert torch.equal(event_runs.run(case)[0].vectors, event_runs.run_live(case))
    exact = event_runs.problem(algorithm="outer-momentum", rounds=6, workers=1, dtype="float64", **settings)
    matrix, event = (run(exact)[0].vectors for run in ENGINES.values())
    assert (matrix - event).abs().max() < 1e-10


@pytest.mark.exhaustive
def test_secure_aggregation_changes_result_only_by_rounding() -> None:
    plain, secure = (
        event_runs.run_live(event_runs.problem(algorithm="outer-momentum", topology="complete", secure=secure))
        for secure in (False, True)
    )
    assert 0 < (plain - secure).abs().max() < 1e-4


@pytest.mark.exhaustive
def test_rejoining_peer_reaches_optimum_with_others() -> None:
    summary = simulate(
        data="quadratic:dim=2,noise=0,samples=4",
        peers=4,
        topology="complete",
        algorithm="outer-momentum",
        rounds=100,
        evaluate_every=100,
        steps=1,
        lr=0.2,
        dtype="float64",
        engine="event",
        latency="0.001",
        churn="leave@0.05=2;join@0.12=2",
    ).summary
    assert summary["present"] == 4
    assert summary["failures"]["missing"] > 0  # confirms that the peer was absent
    assert summary["mean_model"]["suboptimality"] < 1e-12
    assert summary["consensus_distance"] < 1e-12


def test_overlap_is_rejected() -> None:
    with pytest.raises(RecipeError, match=naming("outer-momentum", "overlap")):
        build_run_recipe({"algorithm": "outer-momentum", "overlap": True})


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("options", "topology", "is_stable"),
    [
        ("momentum=.9", "one-peer-exponential", False),
        ("momentum=.5", "one-peer-exponential", True),
        ("lr=1,momentum=.5", "torus", False),
        ("lr=1.4,momentum=.9", "complete", False),  # the bound is (2 + 2 β) / (1 + 2 β) = 1.357
        ("lr=1.3,momentum=.9", "complete", True),
        ("momentum=.9", "random-matching", True),
        ("momentum=.9", "ring", True),
    ],
)
def test_unstable_outer_step_is_rejected(options: str, topology: str, is_stable: bool) -> None:
    problem = topology_incompatibility(make_method(f"outer-momentum:{options}"), schedule(topology, 64))
    assert problem == "" if is_stable else mentions(problem, "diverges", topology, "64 peers", "momentum=0.5")


@pytest.mark.parametrize(
    ("spec", "facts"),
    [
        ("outer-momentum:lr=0", ("lr", "got 0", "greater than 0")),
        ("outer-momentum:momentum=1", ("momentum", "got 1", "less than 1")),
        ("DiLoCo", ("is named", "outer-momentum")),
        ("SlowMo", ("is named", "nesterov=false")),
    ],
)
def test_invalid_spec_is_rejected(spec: str, facts: tuple[str, ...]) -> None:
    with pytest.raises(RecipeError, match=naming(*facts)):
        make_algorithm(spec)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("momentum", "compressor", "topology", "is_stable"),
    [
        (0.7, "random-k", "ring", False),  # a simulation reaches a consensus distance of 3e6 in 300 rounds
        (0.5, "random-k", "ring", True),
        (0.7, "random-k:fraction=.5", "ring", True),
        (0.7, "random-k", "complete", True),
        (0.9, "top-k", "ring", True),
    ],
)
def test_stability_accounts_for_random_k(momentum: float, compressor: str, topology: str, is_stable: bool) -> None:
    method = make_method(f"outer-momentum:momentum={momentum}", compressor)
    problem = topology_incompatibility(method, schedule(topology, 8))
    assert problem == "" if is_stable else mentions(problem, "diverges", "random-k", "momentum=0.5")
