import math
from collections.abc import Callable

import networkx as nx
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.errors import TopologyError
from p2pfl.graphs.mixing import metropolis_weights, mixing_csr, mixing_matrix, mixing_weights, reassign_missing_weights
from p2pfl.graphs.named import build
from p2pfl.graphs.spectra import spectral_gap
from p2pfl.graphs.topology import Topology
from tests.support.messages import naming
from tests.support.random_topologies import undirected_topologies

THIRD = 1 / 3


def gap(spec: str, nodes: int) -> float:
    return spectral_gap(mixing_matrix(build(spec, nodes)))


def torus_gap(nodes: int) -> float:
    r = math.isqrt(nodes)
    lowest = -3 / 5 if r % 2 == 0 else 1 / 5 + 4 / 5 * math.cos(math.pi * (r - 1) / r)
    return min(2 / 5 * (1 - math.cos(2 * math.pi / r)), 1 - abs(lowest))


@st.composite
def circulant(draw: st.DrawFn) -> Topology:
    nodes = draw(st.integers(2, 15))
    hops = draw(st.sets(st.integers(1, nodes - 1)))
    return Topology("drawn", nodes, tuple((i, (i + hop) % nodes) for i in range(nodes) for hop in hops), directed=True)


# Adds sequentially in sorted order, as the package does. From Python 3.12 on, sum() uses compensated summation.
def sum_neighbor_weights(weights: dict[int, float], node: int) -> float:
    total = 0.0
    for other in sorted(set(weights) - {node}):
        total += weights[other]
    return total


def test_metropolis_divides_by_one_plus_larger_degree() -> None:
    assert metropolis_weights(2, {5: 1, 3: 4}) == {3: 1 / 5, 5: 1 / 3}
    assert list(metropolis_weights(2, {5: 1, 3: 4})) == [3, 5]
    assert metropolis_weights(1, {0: 1}) == {0: 0.5}
    assert metropolis_weights(0, {}) == {}


def test_metropolis_uses_full_degree_when_neighbors_are_unknown() -> None:
    assert metropolis_weights(3, {7: 1}) == {7: 0.25}
    with pytest.raises(TopologyError, match=naming("2 neighbors", "degree 1")):
        metropolis_weights(1, {0: 1, 2: 1})


def test_chain_of_three_has_expected_weights() -> None:
    chain = build("chain", 3)
    assert mixing_weights(chain, 0) == {0: 1 - THIRD, 1: THIRD}
    assert mixing_weights(chain, 1) == {1: 1 - (THIRD + THIRD), 0: THIRD, 2: THIRD}


def test_weights_list_self_first_then_sorted_sources() -> None:
    weights = mixing_weights(build("complete", 5), 3)
    assert list(weights) == [3, 0, 1, 2, 4]
    assert all(type(weight) is float for weight in weights.values())


def test_single_node_has_self_weight_one() -> None:
    assert mixing_weights(build("ring", 1), 0) == {0: 1.0}
    assert spectral_gap(mixing_matrix(build("ring", 1))) == 1.0


def test_directed_weights_are_uniform_over_sources() -> None:
    weights = mixing_weights(build("exponential", 8), 0)
    assert list(weights) == [0, 4, 6, 7]
    assert weights == {0: 0.25, 4: 0.25, 6: 0.25, 7: 0.25}


def test_directed_topology_with_unequal_degrees_is_rejected() -> None:
    ring_and_tree = Topology("mine", 3, ((0, 1), (1, 2), (2, 0), (0, 2)), directed=True)
    with pytest.raises(TopologyError, match=naming("doubly stochastic", "push-sum")):
        mixing_weights(ring_and_tree, 0)


def test_explicit_weights_are_used_with_remainder_as_self_weight() -> None:
    weights = ((0, 0, 0.7 + 4e-10), (0, 1, 0.3), (1, 0, 0.3), (1, 1, 0.7))
    topology = Topology("mine", 2, ((0, 1),), weights=weights)
    assert mixing_weights(topology, 0) == {0: 1 - 0.3, 1: 0.3}


def test_explicit_weights_allow_irregular_directed_graph() -> None:
    arcs = ((0, 1), (1, 0), (1, 2), (2, 1))
    weights = ((0, 0, 0.5), (0, 1, 0.5), (1, 0, 0.5), (1, 2, 0.5), (2, 1, 0.5), (2, 2, 0.5))
    assert mixing_weights(Topology("mine", 3, arcs, True, weights), 1) == {1: 0.0, 0: 0.5, 2: 0.5}


@pytest.mark.parametrize("node", [-1, 4])
def test_out_of_range_node_is_rejected(node: int) -> None:
    with pytest.raises(TopologyError, match="out of range"):
        mixing_weights(build("ring", 4), node)


@pytest.mark.parametrize(
    ("missing", "expected"),
    [
        ((), {1: 0.25, 0: 0.25, 2: 0.25, 3: 0.25}),
        ((2,), {1: 0.5, 0: 0.25, 3: 0.25}),
        ((3, 0), {1: 0.75, 2: 0.25}),
        ((0, 2, 3), {1: 1.0}),
    ],
)
def test_missing_neighbor_weight_goes_to_self(missing: tuple[int, ...], expected: dict[int, float]) -> None:
    weights = reassign_missing_weights({1: 0.25, 0: 0.25, 2: 0.25, 3: 0.25}, 1, missing)
    assert weights == expected
    assert list(weights) == list(expected)


def test_missing_node_must_be_neighbor() -> None:
    with pytest.raises(TopologyError, match=r"^node 1 .* not a neighbor"):
        reassign_missing_weights({1: 0.5, 0: 0.5}, 1, {1})
    with pytest.raises(TopologyError, match=r"^node 7 .* not a neighbor"):
        reassign_missing_weights({1: 0.5, 0: 0.5}, 1, {0, 7})


def test_one_sided_loss_breaks_column_sums() -> None:
    matrix = mixing_matrix(build("ring", 3))
    matrix[0] = 0
    for source, weight in reassign_missing_weights(mixing_weights(build("ring", 3), 0), 0, {1}).items():
        matrix[0, source] = weight
    assert matrix.sum(axis=1) == pytest.approx([1, 1, 1], abs=1e-15)
    assert matrix.sum(axis=0) == pytest.approx([4 / 3, 2 / 3, 1], abs=1e-15)


@pytest.mark.exhaustive
@settings(max_examples=100, deadline=None)
@given(undirected_topologies())
def test_undirected_matrix_is_exactly_symmetric_and_stochastic(topology: Topology) -> None:
    matrix = mixing_matrix(topology)
    assert matrix.dtype == np.float64
    assert np.array_equal(matrix, matrix.T)
    assert np.abs(matrix.sum(axis=1) - 1).max() < 1e-15 * (topology.nodes + 1)
    assert matrix.min() >= 0
    assert (spectral_gap(matrix) > 1e-9) == topology.connected  # Metropolis keeps every eigenvalue above -1


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(circulant())
def test_regular_directed_matrix_is_doubly_stochastic(topology: Topology) -> None:
    matrix = mixing_matrix(topology)
    assert np.abs(matrix.sum(axis=1) - 1).max() < 1e-14
    assert np.abs(matrix.sum(axis=0) - 1).max() < 1e-14


def assert_rows_match_live_weights(topology: Topology) -> None:
    matrix = mixing_csr(topology)
    assert matrix.has_sorted_indices
    for node in range(topology.nodes):
        row = slice(matrix.indptr[node], matrix.indptr[node + 1])
        stored = dict(zip(matrix.indices[row].tolist(), matrix.data[row].tolist(), strict=True))
        assert list(stored) == sorted(stored)
        assert stored == mixing_weights(topology, node)  # exact equality, without a tolerance


@settings(max_examples=60, deadline=None)
@given(st.one_of(undirected_topologies(), circulant()))
def test_sparse_rows_match_live_peer_weights_exactly(topology: Topology) -> None:
    assert_rows_match_live_weights(topology)


@pytest.mark.parametrize(
    ("spec", "nodes"),
    [
        ("star", 40),
        ("barbell", 61),
        ("barabasi-albert:m=9", 60),
        ("equi-static", 50),
        ("equi-static:directed=true", 50),
        ("base:k=3", 23),
        ("epidemic-local", 50),
    ],
)
def test_sparse_rows_match_live_peer_weights_at_high_degree(spec: str, nodes: int) -> None:
    assert_rows_match_live_weights(build(spec, nodes, round=3))


def test_sparse_matrix_stores_zero_diagonal() -> None:
    swap = Topology("swap", 2, ((0, 1),), weights=((0, 1, 1.0), (1, 0, 1.0)))
    assert mixing_csr(swap).indices.tolist() == [0, 1, 0, 1]
    assert mixing_csr(swap).data.tolist() == [0.0, 1.0, 1.0, 0.0]


@pytest.mark.exhaustive
def test_million_nodes_are_mixed_without_dense_matrix() -> None:
    torus = build("torus", 10**6)
    matrix = mixing_csr(torus)
    assert torus.name == "torus:rows=1000,cols=1000"
    assert matrix.nnz == 5 * 10**6
    assert np.abs(matrix @ np.ones(10**6) - 1).max() < 1e-15
    assert matrix.indices[:5].tolist() == [0, 1, 999, 1000, 999000]


def test_sparse_matrix_rejects_undeclared_drift() -> None:
    arcs = ((0, 1), (1, 2), (2, 0), (0, 2))
    with pytest.raises(TopologyError, match="would drift"):
        mixing_csr(Topology("mine", 3, arcs, directed=True))
    declared = Topology("mine", 3, arcs, directed=True, drifting=True)
    assert mixing_weights(declared, 2) == {2: 1 - (THIRD + THIRD), 0: THIRD, 1: THIRD}
    assert mixing_matrix(declared).sum(axis=1) == pytest.approx([1, 1, 1], abs=1e-15)


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(undirected_topologies(), st.data())
def test_reassigning_missing_weights_changes_only_self_weight(topology: Topology, data: st.DataObject) -> None:
    node = data.draw(st.integers(0, topology.nodes - 1))
    weights = mixing_weights(topology, node)
    assert reassign_missing_weights(weights, node, ()) == weights
    missing = data.draw(st.sets(st.sampled_from(topology.sources(node)))) if topology.sources(node) else set()
    reassigned = reassign_missing_weights(weights, node, missing)
    assert reassigned[node] == 1 - sum_neighbor_weights(reassigned, node)
    assert {other: reassigned[other] for other in reassigned if other != node} == {
        other: weight for other, weight in weights.items() if other != node and other not in missing
    }


@pytest.mark.parametrize("nodes", [16, 25, 64])
@pytest.mark.parametrize(
    ("name", "closed_form"),
    [
        ("ring", lambda n: 2 / 3 * (1 - math.cos(2 * math.pi / n))),
        ("chain", lambda n: 2 / 3 * (1 - math.cos(math.pi / n))),
        ("star", lambda n: 1 / n),
        ("complete", lambda n: 1.0),
        ("torus", torus_gap),
    ],
)
def test_spectral_gaps_match_closed_forms(name: str, closed_form: Callable[[int], float], nodes: int) -> None:
    assert gap(name, nodes) == pytest.approx(closed_form(nodes), abs=1e-12)


@pytest.mark.parametrize("nodes", [2, 4, 6, 10, 16, 22, 64, 100])
def test_exponential_gap_matches_closed_form_for_even_sizes(nodes: int) -> None:
    assert gap("exponential", nodes) == pytest.approx(2 / (1 + math.ceil(math.log2(nodes))), abs=1e-12)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("ring", (0.050747, 0.020945, 0.003210)),
        ("chain", (0.012810, 0.005257, 0.000803)),
        ("star", (0.062500, 0.040000, 0.015625)),
        ("torus", (0.400000, 0.276393, 0.117157)),
        ("grid", (0.131359, 0.083787, 0.032295)),
        ("complete", (1.0, 1.0, 1.0)),
        ("tree", (0.022040, 0.013371, 0.004448)),
        ("barbell", (0.022685, 0.005953, 0.001786)),
        ("exponential", (0.400000, 0.489139, 0.285714)),
        ("exponential-symmetric", (0.500000, 0.610085, 0.333333)),
    ],
)
def test_spectral_gaps_match_reference_values(name: str, expected: tuple[float, float, float]) -> None:
    assert [gap(name, nodes) for nodes in (16, 25, 64)] == pytest.approx(expected, abs=5.1e-7)


@pytest.mark.parametrize(
    ("graph", "expected", "tolerance"),
    [
        (nx.hypercube_graph(4), 2 / 5, 1e-12),
        (nx.hypercube_graph(6), 2 / 7, 1e-12),
        (nx.full_rary_tree(2, 16), 0.022040, 5.1e-7),
        (nx.full_rary_tree(2, 64), 0.004448, 5.1e-7),
        (nx.barbell_graph(8, 0), 0.022685, 5.1e-7),
        (nx.barbell_graph(12, 1), 0.005953, 5.1e-7),
    ],
)
def test_networkx_graphs_have_expected_gaps(graph: nx.Graph, expected: float, tolerance: float) -> None:
    assert spectral_gap(mixing_matrix(Topology.from_networkx(graph, "t"))) == pytest.approx(expected, abs=tolerance)


@pytest.mark.parametrize("r", [3, 4, 5, 8])
def test_grid_with_constant_weights_has_expected_gap(r: int) -> None:
    grid = build("grid", r * r)
    links = [(receiver, sender, 0.2) for sender, receiver in grid.arcs]
    self_weights = [(node, node, 1 - grid.degree(node) / 5) for node in range(r * r)]
    weighted = Topology("grid", r * r, grid.edges, weights=(*links, *self_weights))
    assert spectral_gap(mixing_matrix(weighted)) == pytest.approx(2 / 5 * (1 - math.cos(math.pi / r)), abs=1e-12)


@pytest.mark.parametrize("nodes", [3, 4, 7, 16, 25, 64])
def test_ring_spectrum_matches_closed_form(nodes: int) -> None:
    expected = sorted(1 / 3 + 2 / 3 * math.cos(2 * math.pi * k / nodes) for k in range(nodes))
    assert np.linalg.eigvalsh(mixing_matrix(build("ring", nodes))) == pytest.approx(expected, abs=1e-12)


@pytest.mark.parametrize(("rows", "cols"), [(3, 3), (4, 4), (5, 5), (3, 5), (8, 8)])
def test_torus_spectrum_matches_closed_form(rows: int, cols: int) -> None:
    angles = [(2 * math.pi * a / rows, 2 * math.pi * b / cols) for a in range(rows) for b in range(cols)]
    expected = sorted(1 / 5 + 2 / 5 * (math.cos(a) + math.cos(b)) for a, b in angles)
    matrix = mixing_matrix(build(f"torus:rows={rows},cols={cols}", rows * cols))
    assert np.linalg.eigvalsh(matrix) == pytest.approx(expected, abs=1e-12)


@pytest.mark.parametrize("nodes", [3, 9, 16, 25, 64])
def test_star_spectrum_matches_closed_form(nodes: int) -> None:
    expected = [0, *[1 - 1 / nodes] * (nodes - 2), 1]
    assert np.linalg.eigvalsh(mixing_matrix(build("star", nodes))) == pytest.approx(expected, abs=1e-12)


@pytest.mark.parametrize("d", [1, 2, 3, 4, 5, 6, 7])
def test_hypercube_spectrum_matches_closed_form(d: int) -> None:
    expected = sorted(1 - 2 * k / (d + 1) for k in range(d + 1) for _ in range(math.comb(d, k)))
    assert np.linalg.eigvalsh(mixing_matrix(build("hypercube", 2**d))) == pytest.approx(expected, abs=1e-12)


@pytest.mark.parametrize("nodes", [3, 10, 33])
def test_chain_spectrum_matches_closed_form(nodes: int) -> None:
    expected = sorted(1 / 3 + 2 / 3 * math.cos(math.pi * k / nodes) for k in range(nodes))
    assert np.linalg.eigvalsh(mixing_matrix(build("chain", nodes))) == pytest.approx(expected, abs=1e-12)


@pytest.mark.parametrize(("d", "gap_of_both"), [(4, 2 / 5), (6, 2 / 7)])
def test_hypercube_and_static_exponential_have_same_gap(d: int, gap_of_both: float) -> None:
    assert gap("hypercube", 2**d) == pytest.approx(gap_of_both, abs=1e-12)
    assert gap("exponential", 2**d) == pytest.approx(gap_of_both, abs=1e-12)


def test_gap_is_zero_for_matrices_that_never_mix() -> None:
    assert spectral_gap(np.eye(3)) == 0
    assert spectral_gap(np.array([[0.0, 1.0], [1.0, 0.0]])) == pytest.approx(0, abs=1e-15)  # swaps the values forever
