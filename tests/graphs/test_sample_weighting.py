"""Tests for weighting peers by their number of samples: the mixing weights, both engines, and live peers."""

from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from p2pfl.errors import RecipeError, TopologyError
from p2pfl.graphs.mixing import mixing_csr, mixing_weights
from p2pfl.graphs.named import build
from p2pfl.graphs.sample_weighting import fedavg_csr, fedavg_weights, sample_weighted_csr, sample_weighted_row
from p2pfl.graphs.topology import Topology
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.live.driver.learner_setup import LearnerSetup
from p2pfl.recipe.from_settings import build_network_recipe, build_run_recipe
from p2pfl.simulation.matrix.engine import MatrixEngine
from p2pfl.simulation.setup.engine_interface import InitialState
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.setup.resolve import resolve
from tests.support.event_runs import make_dataset, module, problem, run, run_live, run_over_http
from tests.support.matrix_runs import MatrixRecorder
from tests.support.messages import naming
from tests.support.random_topologies import undirected_topologies

COUNTS = (3, 40, 8, 1, 25, 19)  # 96 samples in total


def draw_counts(topology: Topology, draw: st.DrawFn) -> np.ndarray[Any, np.dtype[np.int64]]:
    return np.array([draw(st.integers(1, 10**6)) for _ in range(topology.nodes)], dtype=np.int64)


@st.composite
def topologies_with_counts(draw: st.DrawFn) -> tuple[Topology, np.ndarray[Any, np.dtype[np.int64]]]:
    topology = draw(undirected_topologies())
    return topology, draw_counts(topology, draw)


def unbalanced_problem(build: Callable[[], nn.Module] = module, **settings: Any) -> Problem:
    """Return a problem with six peers that have very different numbers of samples."""
    case = problem(build, weighting="examples", **settings)
    return replace(case, parts=tuple(np.arange(*bounds) for bounds in pairwise(np.cumsum((0, *COUNTS)))))


def test_chain_of_three_has_expected_weights() -> None:
    chain, counts = build("chain", 3), {0: 10, 1: 40, 2: 20}
    assert sample_weighted_row(chain, 0, counts) == {0: 0.5, 1: 0.5}  # 40 / 10 · 1/3 is capped at 1/2
    assert sample_weighted_row(chain, 1, counts) == {1: 1 - (0.125 + 0.25), 0: 0.125, 2: 0.25}
    assert sample_weighted_row(chain, 2, counts) == {2: 0.5, 1: 0.5}
    assert sample_weighted_csr(chain, np.array([10, 40, 20])).toarray().tolist() == [
        [0.5, 0.5, 0],
        [0.125, 0.625, 0.25],
        [0, 0.5, 0.5],
    ]


@pytest.mark.exhaustive
@settings(max_examples=100, deadline=None)
@given(topologies_with_counts())
def test_stationary_distribution_is_proportional_to_sample_counts(
    drawn: tuple[Topology, np.ndarray[Any, np.dtype[np.int64]]],
) -> None:
    topology, counts = drawn
    matrix = sample_weighted_csr(topology, counts).toarray()
    flow = counts[:, np.newaxis] * matrix
    assert np.allclose(flow, flow.T, rtol=1e-14, atol=0)  # detailed balance
    assert np.allclose(counts @ matrix, counts, rtol=1e-9, atol=0)
    assert matrix.min() >= 0
    assert matrix.diagonal().min() > 0  # makes the chain aperiodic, so that the peers reach consensus
    assert np.abs(matrix.sum(axis=1) - 1).max() < 1e-14


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(topologies_with_counts())
def test_sparse_rows_match_live_peer_weights_exactly(
    drawn: tuple[Topology, np.ndarray[Any, np.dtype[np.int64]]],
) -> None:
    topology, counts = drawn
    counts_by_node = dict(enumerate(counts.tolist()))
    for matrix, weights in ((sample_weighted_csr, sample_weighted_row), (fedavg_csr, fedavg_weights)):
        rows = (
            matrix(topology, counts)
            if matrix is sample_weighted_csr
            else matrix(build("complete", len(counts)), counts)
        )
        graph = topology if matrix is sample_weighted_csr else build("complete", len(counts))
        for node in range(topology.nodes):
            row = slice(rows.indptr[node], rows.indptr[node + 1])
            stored = dict(zip(rows.indices[row].tolist(), rows.data[row].tolist(), strict=True))
            assert stored == weights(graph, node, counts_by_node)


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(undirected_topologies(), st.integers(1, 10**9))
def test_equal_counts_match_unweighted_mixing_exactly(topology: Topology, count: int) -> None:
    assert (sample_weighted_csr(topology, np.full(topology.nodes, count)) != mixing_csr(topology)).nnz == 0
    for node in range(topology.nodes):
        assert sample_weighted_row(topology, node, {node: count}) == mixing_weights(topology, node)


def test_inflated_count_gains_no_gossip_weight_unlike_fedavg() -> None:
    honest = dict.fromkeys(range(5), 100)
    assert sample_weighted_row(build("ring", 5), 0, {**honest, 1: 1 << 40})[1] == 1 / 3
    assert sample_weighted_row(build("star", 5), 0, {**honest, 1: 1 << 40})[1] == 1 / 5
    # FedAvg has no such bound, as documented
    assert fedavg_weights(build("complete", 5), 0, {**honest, 1: 1 << 40})[1] > 0.999999


@pytest.mark.parametrize("spec", ["base:k=2", "one-peer-hypercube"])
def test_schedule_preserves_sample_weighted_mean_in_every_round(spec: str) -> None:
    counts = np.array([5, 1, 30, 2, 9, 9, 100, 4])
    for round in range(4):
        topology = build(spec, 8, round=round)
        assert topology.link_weights is not None or spec != "base:k=2"
        assert counts @ sample_weighted_csr(topology, counts) == pytest.approx(counts, rel=1e-14)


def test_directed_topology_and_negative_weights_are_rejected() -> None:
    with pytest.raises(TopologyError, match=naming("directed", "push-sum", "undirected")):
        sample_weighted_row(build("exponential", 8), 0, {0: 1})
    weights = ((0, 0, -0.5), (0, 1, 1.5), (1, 0, 1.5), (1, 1, -0.5))
    with pytest.raises(TopologyError, match=naming("negative", "--mixing auto", "--weighting peers")):
        sample_weighted_csr(Topology("mine", 2, ((0, 1),), weights=weights), np.array([1, 2]))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"topology": "star"},
        {"topology": "random-matching"},
        {"algorithm": "quasi-global-momentum"},
        {"compressor": "top-k:fraction=.5"},
        {"algorithm": "fedavg"},
        {"algorithm": "push-sum", "topology": "exponential"},
    ],
)
def test_live_peers_match_event_engine_exactly_and_matrix_engine_closely(settings: dict[str, Any]) -> None:
    expected = run_live(unbalanced_problem(rounds=6, **settings))
    for network_model in ({}, {"latency": "exponential:mean=0.05", "step_s": "uniform:low=0.001,high=0.05"}):
        result, _ = run(case := unbalanced_problem(rounds=6, **settings, **network_model))
        assert not result.failures
        # A server sums in one order, and each live peer in its own.
        torch.testing.assert_close(result.vectors, expected, rtol=0, atol=5e-7 if case.recipe.has_server else 0)
    exact = unbalanced_problem(lambda: module().double(), rounds=6, dtype="float64", workers=1, **settings)
    matrix_vectors = MatrixEngine().run(exact, MatrixRecorder(), InitialState(0)).vectors
    assert torch.allclose(matrix_vectors, run(exact)[0].vectors, rtol=0, atol=1e-10)
    unweighted = replace(exact, recipe=build_run_recipe({**_settings(exact), "weighting": "peers"}))
    assert not torch.allclose(matrix_vectors, run(unweighted)[0].vectors, atol=1e-3)


def _settings(case: Problem) -> dict[str, Any]:
    return {name: getattr(case.recipe, name) for name in case.recipe.__struct_fields__}


@pytest.mark.exhaustive
def test_sample_counts_are_exchanged_over_http() -> None:
    case = unbalanced_problem(rounds=3)
    assert torch.equal(run(case)[0].vectors, run_over_http(case, weighting="examples"))


def quadratic_problem(weighting: str, **settings: Any) -> tuple[Problem, np.ndarray[Any, np.dtype[np.float64]]]:
    """Return a problem of five peers with losses ½‖x − b_i‖² and one step per round, and the b_i as [peers, dim]."""
    recipe = {"peers": 5, "rounds": 40, "lr": 0.4, "steps": 1, "batch_size": 64, "dtype": "float64"}
    simulation = {"data": "quadratic:dim=4,noise=0,samples=64", "evaluate_every": 40, "workers": 1}
    full = resolve(build_run_recipe({**recipe, **simulation, "weighting": weighting, **settings}))
    parts = tuple(part[:size] for part, size in zip(full.parts, (64, 3, 20, 1, 9), strict=True))
    case = replace(full, parts=parts)
    return case, np.stack([case.examples(peer).targets[0].double().numpy() for peer in range(5)])


@pytest.mark.exhaustive
def test_fixed_point_approaches_weighted_optimum_as_lr_shrinks() -> None:
    distances = {}
    for weighting in ("peers", "examples"):
        case, optima = quadratic_problem(weighting)
        matrix = case.weights(case.schedule.at(0)).toarray()

        def fixed_point(lr: float, matrix: Any = matrix, optima: Any = optima) -> Any:
            """Solve x = W (x − lr (x − b)) for x."""
            return np.linalg.solve(np.eye(5) - (1 - lr) * matrix, lr * matrix @ optima)

        vectors = MatrixEngine().run(case, MatrixRecorder(), InitialState(0)).vectors.numpy()
        assert np.abs(vectors - fixed_point(0.4)).max() < 1e-6
        means = {"peers": optima.mean(axis=0), "examples": case.counts @ optima / case.counts.sum()}
        distances[weighting] = {
            name: [float(np.abs(fixed_point(lr) - mean).max()) for lr in (1e-2, 1e-4, 1e-6)]
            for name, mean in means.items()
        }
    for used, other in (("peers", "examples"), ("examples", "peers")):
        assert distances[used][used][1] < distances[used][used][0] / 20
        assert distances[used][used][2] < 1e-4
        assert distances[used][other][2] > 0.3


@pytest.mark.exhaustive
def test_push_sum_reaches_sample_weighted_optimum_on_directed_graph() -> None:
    arcs = "graph:edges=0-1/1-2/2-3/3-4/4-0/0-2/1-4,directed=true"
    case, optima = quadratic_problem("examples", algorithm="push-sum", topology=arcs, rounds=80)
    recorder = MatrixRecorder()
    result = MatrixEngine().run(case, recorder, InitialState(0))
    assert float(result.memory["memory/mass"].sum()) == pytest.approx(case.counts.sum(), rel=1e-12)
    mean_gradient = case.counts @ (result.vectors.numpy() - optima) / case.counts.sum()
    assert np.abs(mean_gradient).max() < 1e-6
    assert np.abs((result.vectors.numpy() - optima).mean(axis=0)).max() > 0.1
    # Neighbor distances are measured between the models, without their push-sum scaling.
    assert np.nanmax(recorder.reports[0].neighbor_distance) < 4 * np.square(optima).sum(axis=1).max()


class LearnerWithoutCount:
    """A learner without the `examples` property."""

    def __init__(self, learner: TorchLearner) -> None:
        self.layout, self.data = learner.layout, learner.data
        self.parameters, self.load = learner.parameters, learner.load
        self.train, self.evaluate = learner.train, learner.evaluate


def test_peer_with_unknown_or_zero_sample_count_is_rejected() -> None:
    dataset = make_dataset(32).train
    for model, train, expected in (
        (lambda recipe: LearnerWithoutCount(TorchLearner(module(), dataset)), dataset, "Add an `examples` property"),
        (module(), None, "Provide training data"),
    ):
        setup = LearnerSetup(model, (train, None), {}, "0", None, None)
        assert setup.build({})[0].examples == 0
        with pytest.raises(RecipeError, match=expected):
            setup.build({"weighting": "examples"})
    assert LearnerSetup(module(), (dataset, None)).build({"weighting": "examples", "rounds": 15})[0].examples == 32


@pytest.mark.parametrize(
    ("settings", "facts"),
    [
        ({"secure": True}, ("weighting = peers", "secure")),
        ({"epsilon": 2.0}, ("weighting = peers", "epsilon", "noise")),
        (
            {"algorithm": "gradient-tracking"},
            ("gradient-tracking", "number of samples"),
        ),
        ({"algorithm": "d2"}, ("algorithm gossip",)),
        ({"robust": "median"}, ("claiming", "--weighting peers")),
    ],
)
def test_incompatible_settings_are_rejected_in_recipe(settings: dict[str, Any], facts: tuple[str, ...]) -> None:
    with pytest.raises(RecipeError, match=naming(*facts)):
        build_network_recipe({"weighting": "examples", **settings})
    build_network_recipe(settings)


def test_directed_topology_is_rejected_before_run_starts() -> None:
    with pytest.raises(RecipeError, match=naming("push-sum", "undirected", "--weighting peers")):
        resolve(build_run_recipe({"weighting": "examples", "topology": "exponential", "data": "quadratic"}))
