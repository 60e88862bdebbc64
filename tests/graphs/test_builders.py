import inspect
import tracemalloc

import networkx as nx
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.errors import TopologyError, UsageError
from p2pfl.graphs import builders, named
from p2pfl.graphs.mixing import mixing_matrix, mixing_weights
from p2pfl.graphs.named import NAMES, build, describe, schedule, to_inline_spec
from p2pfl.graphs.portable_random import PortableRandom, sample_regular_edges
from p2pfl.graphs.topology import Topology
from p2pfl.recipe.topology_files import list_files, load_topology
from tests.support.messages import mentions, naming

WITHOUT_OPTIONS = ["ring", "chain", "star", "complete", "exponential", "exponential-symmetric", "hypercube", "barbell"]
WITH_DEFAULTS = ["grid", "torus", "tree", "erdos-renyi", "equi-static", "equi-static:directed=true"]
STATIC = [
    "ring",
    "chain",
    "star",
    "complete",
    "grid",
    "torus",
    "hypercube",
    "exponential",
    "exponential-symmetric",
    "random-regular",
    "erdos-renyi",
    "small-world",
    "barabasi-albert",
    "tree",
    "barbell",
    "equi-static",
    "expander",
]

PINNED = {
    "erdos-renyi": ((0, 5), (1, 2), (1, 3), (2, 3), (2, 5), (4, 5)),
    "small-world": ((0, 1), (0, 2), (0, 6), (1, 4), (1, 7), (3, 4), (3, 5), (3, 7)),
    "barabasi-albert": ((0, 1), (0, 2), (0, 3), (0, 4), (0, 5), (2, 3), (2, 5), (3, 4)),
    "equi-static": (
        (0, 2), (0, 3), (1, 3), (1, 4), (2, 4), (2, 5), (3, 5),
        (3, 6), (4, 0), (4, 6), (5, 0), (5, 1), (6, 1), (6, 2),
    ),
}  # fmt: skip


def test_static_topology_names_are_pinned() -> None:
    assert NAMES[: len(STATIC)] == tuple(STATIC)


@pytest.mark.parametrize("name", [*WITHOUT_OPTIONS, *WITH_DEFAULTS, "random-regular:k=0"])
def test_single_node_has_no_edges(name: str) -> None:
    assert build(name, 1).edges == ()


@pytest.mark.parametrize("name", [*WITHOUT_OPTIONS, *WITH_DEFAULTS, "random-regular:k=1", "barabasi-albert:m=1"])
def test_two_nodes_are_linked_once(name: str) -> None:
    topology = build(name, 2)
    assert topology.edges == (((0, 1), (1, 0)) if topology.directed else ((0, 1),))


@pytest.mark.parametrize(
    ("spec", "nodes", "edges"),
    [
        ("ring", 3, ((0, 1), (0, 2), (1, 2))),
        ("ring", 4, ((0, 1), (0, 3), (1, 2), (2, 3))),
        ("chain", 4, ((0, 1), (1, 2), (2, 3))),
        ("star", 4, ((0, 1), (0, 2), (0, 3))),
        ("complete", 4, ((0, 1), (0, 2), (0, 3), (1, 2), (1, 3), (2, 3))),
        ("grid", 6, ((0, 1), (0, 3), (1, 2), (1, 4), (2, 5), (3, 4), (4, 5))),
        ("grid:cols=2", 6, ((0, 1), (0, 2), (1, 3), (2, 3), (2, 4), (3, 5), (4, 5))),
        ("torus", 4, ((0, 1), (0, 2), (1, 3), (2, 3))),
        ("torus", 6, ((0, 1), (0, 2), (0, 3), (1, 2), (1, 4), (2, 5), (3, 4), (3, 5), (4, 5))),
        ("torus:rows=1", 5, ((0, 1), (0, 4), (1, 2), (2, 3), (3, 4))),
        ("torus:cols=1", 5, ((0, 1), (0, 4), (1, 2), (2, 3), (3, 4))),
        ("exponential", 3, ((0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1))),
        ("exponential", 4, ((0, 1), (0, 2), (1, 2), (1, 3), (2, 0), (2, 3), (3, 0), (3, 1))),
        ("exponential-symmetric", 4, ((0, 1), (0, 2), (0, 3), (1, 2), (1, 3), (2, 3))),
        (
            "hypercube",
            8,
            ((0, 1), (0, 2), (0, 4), (1, 3), (1, 5), (2, 3), (2, 6), (3, 7), (4, 5), (4, 6), (5, 7), (6, 7)),
        ),
        ("tree", 6, ((0, 1), (0, 2), (1, 3), (1, 4), (2, 5))),
        ("tree:k=3", 6, ((0, 1), (0, 2), (0, 3), (1, 4), (1, 5))),
        ("tree:k=1", 4, ((0, 1), (1, 2), (2, 3))),
        ("barbell", 6, ((0, 1), (0, 2), (1, 2), (2, 3), (3, 4), (3, 5), (4, 5))),
        ("barbell", 7, ((0, 1), (0, 2), (1, 2), (2, 3), (3, 4), (4, 5), (4, 6), (5, 6))),
        ("barbell", 3, ((0, 1), (1, 2))),
        ("small-world:k=2,p=0", 5, ((0, 1), (0, 4), (1, 2), (2, 3), (3, 4))),
        ("erdos-renyi:p=1", 4, ((0, 1), (0, 2), (0, 3), (1, 2), (1, 3), (2, 3))),
    ],
)
def test_small_topologies_have_expected_edges(spec: str, nodes: int, edges: tuple[tuple[int, int], ...]) -> None:
    assert build(spec, nodes).edges == edges


@pytest.mark.parametrize(
    ("name", "counts"),
    [
        ("ring", (16, 25, 64)),
        ("chain", (15, 24, 63)),
        ("star", (15, 24, 63)),
        ("complete", (120, 300, 2016)),
        ("torus", (32, 50, 128)),
        ("grid", (24, 40, 112)),
        ("exponential", (64, 125, 384)),
        ("exponential-symmetric", (56, 125, 352)),
        ("random-regular", (32, 50, 128)),
        ("small-world", (32, 50, 128)),
        ("barabasi-albert", (28, 46, 124)),
        ("tree", (15, 24, 63)),
        ("barbell", (57, 134, 993)),
    ],
)
def test_edge_counts(name: str, counts: tuple[int, int, int]) -> None:
    assert tuple(len(build(name, nodes).edges) for nodes in (16, 25, 64)) == counts


def test_torus_and_grid_match_networkx() -> None:
    for rows, cols in ((1, 4), (2, 2), (2, 5), (3, 3), (3, 4), (5, 2)):
        torus = builders.torus(rows * cols, rows, cols).to_networkx()
        grid = builders.grid(rows * cols, rows, cols).to_networkx()
        node_ids = {(i, j): i * cols + j for i in range(rows) for j in range(cols)}
        expected_grid = nx.relabel_nodes(nx.grid_2d_graph(rows, cols), node_ids)
        assert set(map(frozenset, grid.edges)) == set(map(frozenset, expected_grid.edges))
        expected_torus = nx.relabel_nodes(nx.grid_2d_graph(rows, cols, periodic=True), node_ids)
        assert set(map(frozenset, torus.edges)) == {
            frozenset(edge) for edge in expected_torus.edges if edge[0] != edge[1]
        }


def test_torus_with_two_rows_has_no_duplicate_edges() -> None:
    assert [builders.torus(10, rows=2).degree(node) for node in range(10)] == [3] * 10
    assert [builders.torus(4).degree(node) for node in range(4)] == [2] * 4


def is_prime(number: int) -> bool:
    return number > 1 and all(number % d for d in range(2, number))


@pytest.mark.slow
@settings(max_examples=80, deadline=None)
@given(st.sampled_from(STATIC), st.integers(1, 48))
def test_static_topology_is_connected_or_rejected(name: str, nodes: int) -> None:
    if (
        (name in ("grid", "torus") and nodes > 2 and is_prime(nodes))
        or (name in ("random-regular", "small-world") and nodes <= 4)
        or (name == "barabasi-albert" and nodes <= 2)
        or (name == "hypercube" and nodes & (nodes - 1))
    ):
        with pytest.raises(TopologyError):
            build(name, nodes)
        return
    topology = build(name, nodes)
    assert topology.nodes == nodes
    assert topology.connected


@pytest.mark.parametrize("nodes", [1, 2, 3, 4])
def test_degree_suggested_for_small_random_regular_is_valid(nodes: int) -> None:
    with pytest.raises(TopologyError) as caught:
        build("random-regular", nodes)
    assert build(f"random-regular:{str(caught.value).split()[-1].removesuffix('.')}", nodes).connected


@pytest.mark.slow
@settings(max_examples=40, deadline=None)
@given(st.integers(1, 30).flatmap(lambda n: st.tuples(st.just(n), st.integers(0, n - 1))), st.integers(0, 99))
def test_random_regular_is_regular_and_reproducible(nodes_k: tuple[int, int], seed: int) -> None:
    nodes, k = nodes_k
    if nodes * k % 2 or k < min(2, nodes - 1):
        with pytest.raises(TopologyError, match="Use k="):
            builders.random_regular(nodes, k, seed)
        return
    topology = builders.random_regular(nodes, k, seed)
    assert [topology.degree(node) for node in range(nodes)] == [k] * nodes
    assert topology.connected
    assert topology == builders.random_regular(nodes, k, seed)


def test_random_regular_samples_are_pinned() -> None:
    # Each peer samples the graph locally, so peers of different p2pfl versions must get the same edges.
    assert builders.random_regular(8, k=3, seed=1).edges == (
        (0, 5),
        (0, 6),
        (0, 7),
        (1, 2),
        (1, 3),
        (1, 4),
        (2, 3),
        (2, 6),
        (3, 4),
        (4, 7),
        (5, 6),
        (5, 7),
    )
    assert builders.random_regular(6, k=4, seed=0).edges == (
        (0, 1),
        (0, 3),
        (0, 4),
        (0, 5),
        (1, 2),
        (1, 4),
        (1, 5),
        (2, 3),
        (2, 4),
        (2, 5),
        (3, 4),
        (3, 5),
    )


def test_random_regular_is_resampled_until_connected() -> None:
    first = Topology("first", 64, sample_regular_edges(PortableRandom(0, "random-regular", 0), 64, 2))
    assert not first.connected
    sampled = builders.random_regular(64, k=2, seed=0)
    assert sampled.connected
    assert sampled.edges != builders.random_regular(64, k=2, seed=1).edges  # a different seed gives a different graph
    assert sampled.name == "random-regular:k=2,seed=0"


@pytest.mark.parametrize(
    ("spec", "name"),
    [
        ("torus", "torus:rows=3,cols=4"),
        ("grid", "grid:rows=3,cols=4"),
        ("tree", "tree:k=2"),
        ("erdos-renyi", "erdos-renyi:p=0.414151,seed=0"),
        ("erdos-renyi:p=.5,seed=2", "erdos-renyi:p=0.5,seed=2"),
        ("small-world", "small-world:k=4,p=0.1,seed=0"),
        ("barabasi-albert:seed=3", "barabasi-albert:m=2,seed=3"),
        ("equi-static", "equi-static:m=4,directed=false,seed=0"),
        ("equi-static:m=2,directed=true", "equi-static:m=2,directed=true,seed=0"),
        ("torus:rows=2", "torus:rows=2,cols=6"),
        ("grid:cols=3", "grid:rows=4,cols=3"),
        ("random-regular", "random-regular:k=4,seed=0"),
        ("random-regular:seed=7", "random-regular:k=4,seed=7"),
        (" ring ", "ring"),
    ],
)
def test_canonical_name_rebuilds_same_topology(spec: str, name: str) -> None:
    topology = build(spec, 12)
    assert topology.name == name
    assert build(name, 12) == topology


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spec", "nodes", "facts"),
    [
        ("tours", 9, ("mean 'torus'",)),
        ("random_regular", 9, ("mean 'random-regular'",)),
        ("zzz", 9, ("topology 'zzz'", "ring, chain")),
        ("ring:k=3", 9, ("option 'k'", "no options")),
        ("torus:r=3", 9, ("options", "rows, cols")),
        ("random-regular:nodes=3", 9, ("options", "k, seed")),
        ("random-regular:k=four", 9, ("'four'",)),
        ("torus:rows=1.5", 9, ("'1.5'",)),
        ("torus", 7, ("7", "prime", "6 or 8", "'ring'")),
        ("grid", 3, ("3", "prime", "2 or 4", "'chain'")),
        ("torus:rows=3", 8, ("1, 2, 4, 8",)),
        ("torus:rows=2,cols=3", 8, ("2 x 3",)),
        ("torus:rows=2,cols=4", 6, ("2 x 4", "Omit cols")),
        ("torus:rows=4,cols=2", 6, ("4 x 2", "Omit rows")),
        ("torus:rows=4,cols=4", 6, ("only one", "1, 2, 3, 6")),
        ("grid:rows=0", 8, ("evenly", "0")),
        ("grid:rows=-2,cols=-4", 8, ("1, 2, 4, 8",)),
        ("random-regular:k=3", 5, ("even", "k=2", "k=4")),
        ("random-regular:k=1", 6, ("between 2 and 5", "k=2")),
        ("random-regular", 4, ("between 2 and 3", "k=2", "k=3")),
        ("random-regular", 3, ("must be 2.", "k=2")),
        ("hypercube", 12, ("hypercube", "got 12", "power of two", "8 or 16")),
        ("erdos-renyi:p=1.5", 9, ("p", "0 and 1")),
        ("erdos-renyi:p=nan", 9, ("p", "0 and 1")),
        ("erdos-renyi:p=0", 9, ("p=0.0", "connected", "p=0.49")),
        ("erdos-renyi:p=0.001", 900, ("p=0.001", "connected", "p=0.015")),
        ("erdos-renyi:p=0.002", 900, ("never connected",)),
        ("small-world:k=3", 9, ("even", "at least 2", "k=2")),
        ("small-world:k=9", 8, ("k=6",)),
        ("small-world:k=0", 8, ("k=2",)),
        ("small-world", 4, ("k=2",)),
        ("small-world", 2, ("topology 'chain'",)),
        ("small-world:p=-0.1", 9, ("p", "0 and 1")),
        ("barabasi-albert:m=9", 9, ("at least 1", "m=8")),
        ("barabasi-albert:m=0", 9, ("m=1",)),
        ("tree:k=0", 9, ("k=1", "chain")),
        ("equi-static:m=0", 9, ("m=1",)),
        ("equi-static:directed=maybe", 9, ("'maybe'",)),
        *((name, 0, ("at least 1",)) for name in NAMES),
        *((name, -3, ("at least 1",)) for name in NAMES),
    ],
)
def test_invalid_spec_is_rejected_with_fix(spec: str, nodes: int, facts: tuple[str, ...]) -> None:
    with pytest.raises(TopologyError, match=naming(*facts)):
        build(spec, nodes)


@pytest.mark.parametrize("spec", ["", "torus:", "torus:rows", "torus:rows=2,rows=2", "os:system"])
def test_malformed_spec_is_rejected(spec: str) -> None:
    with pytest.raises(UsageError):
        build(spec, 4)


def test_existing_topology_is_only_checked_for_size() -> None:
    topology = Topology("mine", 3, ((0, 1), (1, 2)))
    assert build(topology, 3) is topology
    with pytest.raises(TopologyError, match=naming("'mine'", "3 nodes", "4 peers", "3 peers")):
        build(topology, 4)


def test_inline_edge_list_defines_topology() -> None:
    assert build("graph:edges=0-1/1-2,directed=false", 3).edges == ((0, 1), (1, 2))
    assert build("graph:edges=2-1/1-0", 3).edges == ((0, 1), (1, 2))
    assert build("graph:edges=2-1/1-0,directed=true", 3).arcs == ((1, 0), (2, 1))
    assert build("graph", 3).edges == build("graph:edges=-", 3).edges == ()


@pytest.mark.parametrize("name", list_files())
def test_bundled_file_round_trips_inline_and_requires_same_size(name: str) -> None:
    topology = load_topology(name, None)
    spec = to_inline_spec(topology)
    built = build(spec, topology.nodes)
    assert (built.edges, built.directed, built.weights) == (topology.edges, topology.directed, topology.weights)
    assert built.name == spec
    for nodes in (topology.nodes - 1, topology.nodes + 1):
        facts = (f"{topology.nodes} nodes", f"{nodes} peers", f"{topology.nodes} peers")
        with pytest.raises(TopologyError, match=naming(*facts)):
            build(spec, nodes)


@pytest.mark.parametrize(
    ("topology", "spec"),
    [
        (Topology("arcs", 3, ((1, 0), (0, 2)), directed=True), "graph:edges=0-2/1-0,directed=true,of=3"),
        (Topology("apart", 2, ()), "graph:edges=-,directed=false,of=2"),
    ],
)
def test_inline_spec_round_trips(topology: Topology, spec: str) -> None:
    assert to_inline_spec(topology) == spec
    built = build(spec, topology.nodes)
    assert (built.arcs, built.directed) == (topology.arcs, topology.directed)
    assert build(built.name, topology.nodes) == built


def test_inline_spec_preserves_explicit_weights_exactly() -> None:
    third = 1 / 3
    weights = ((0, 0, 1 - third), (0, 1, third), (1, 0, third), (1, 1, 1 - third))
    spec = to_inline_spec(Topology("mine", 2, ((0, 1),), weights=weights))
    assert spec == "graph:edges=0-1:0.3333333333333333,directed=false,of=2"
    assert build(spec, 2).weights == weights


@pytest.mark.parametrize("spec", ["equi-static", "equi-static:directed=true", "base:k=2", "epidemic-local"])
def test_inline_spec_preserves_mixing_weights_exactly(spec: str) -> None:
    topology = build(spec, 23, round=1)
    built = build(to_inline_spec(topology), 23)
    assert [mixing_weights(built, node) for node in range(23)] == [mixing_weights(topology, node) for node in range(23)]
    assert built.drifting == topology.drifting == (spec == "epidemic-local")


def test_inline_spec_preserves_asymmetric_weights() -> None:
    uneven = Topology.from_weighted_edges(
        "mine", 3, np.array([[0, 1], [1, 2]]), np.array([[0.25, 0.5], [0.5, 0.5]]), drifting=True
    )
    spec = to_inline_spec(uneven)
    assert spec == "graph:edges=0-1:0.25:0.5/1-2:0.5,directed=false,of=3,drifting=true"
    assert build(spec, 3).weights == uneven.weights


@pytest.mark.parametrize(
    ("options", "facts"),
    [
        ("edges=0-1:x", ("'0-1:x'", "weight", "not a number", "0-1:0.25/1-2:0.5")),
        ("edges=0-1:", ("weight", "not a number")),
        ("edges=0-1:.5/1-2", ("number of weights", "per direction")),
        ("edges=0-1:.5:.5:.5", ("number of weights",)),
        ("edges=0-1:.5:.5/1-0,directed=true", ("one weight for every edge", "no weights")),
        ("edges=0-1:.5:.4", ("not symmetric", "0 and 1")),
        ("edges=0-1:nan", ("NaN",)),
        ("edges=0-1:.5/1-2:.5/0-2:.5,directed=true", ("sum to 2", "column 0")),
        ("edges=0-9:.5", ("node 9 is out of range",)),
    ],
)
def test_malformed_weights_are_rejected_with_fix(options: str, facts: tuple[str, ...]) -> None:
    with pytest.raises(TopologyError, match=naming(*facts)):
        build(f"graph:{options}", 3)


def test_random_graph_samples_are_pinned() -> None:
    # Each peer samples locally from raw PCG64 output, so the edges must never differ between versions or machines.
    assert build("erdos-renyi:p=0.4", 6).edges == PINNED["erdos-renyi"]
    assert build("small-world:k=2,p=0.5", 8).edges == PINNED["small-world"]
    assert build("barabasi-albert", 6).edges == PINNED["barabasi-albert"]
    assert build("equi-static:m=2,directed=true", 7).edges == PINNED["equi-static"]


@pytest.mark.parametrize("name", ["erdos-renyi", "small-world", "barabasi-albert", "equi-static"])
def test_different_seed_gives_different_graph(name: str) -> None:
    assert build(f"{name}:seed=1", 40).edges != build(f"{name}:seed=2", 40).edges
    assert build(name, 40, seed=1) == build(f"{name}:seed=1", 40)


@pytest.mark.slow
def test_erdos_renyi_has_expected_edge_count_and_degrees() -> None:
    # 40 samples of 1225 pairs with p = 0.3: mean 14700, standard deviation √(14700 · 0.7) = 101.4.
    counts = [len(build("erdos-renyi:p=0.3", 50, seed=seed).pairs) for seed in range(40)]
    assert abs(sum(counts) - 14700) < 4 * 101.4
    endpoints = np.concatenate([build("erdos-renyi:p=0.3", 50, seed=seed).pairs.ravel() for seed in range(40)])
    degrees = np.bincount(endpoints, minlength=50) / 40  # mean 14.7, standard deviation √(49 · 0.21 / 40) = 0.507
    assert np.abs(degrees - 14.7).max() < 5 * 0.507


def test_erdos_renyi_is_resampled_until_connected() -> None:
    assert all(build("erdos-renyi:p=0.12", 30, seed=seed).connected for seed in range(20))


def test_small_world_rewires_fraction_p_of_edges() -> None:
    ring = set(build("small-world:k=4,p=0", 400).edges)
    unchanged = [len(ring & set(build("small-world:k=4,p=0.25", 400, seed=seed).edges)) for seed in range(5)]
    # Of 5 · 800 edges, p = 0.25 rewires 1000, with standard deviation 27.4. Very few are recreated by chance.
    assert abs(4000 - sum(unchanged) - 1000) < 4 * 27.4 + 10
    assert len(build("small-world:k=4,p=1", 400).edges) == 800


def test_small_world_is_resampled_until_connected() -> None:
    assert all(build("small-world:k=2,p=1", 60, seed=seed).connected for seed in range(10))


def test_barabasi_albert_attaches_preferentially() -> None:
    topology = build("barabasi-albert", 500)
    assert topology.degrees.min() >= 1
    assert topology.degrees.max() > 30  # about 12 in a uniformly random graph with as many edges
    assert (topology.degrees[3:] >= 2).all()


@pytest.mark.parametrize(("nodes", "m"), [(7, 1), (16, 3), (25, 9)])
def test_equi_static_is_mean_of_shift_matrices(nodes: int, m: int) -> None:
    directed = mixing_matrix(build(f"equi-static:m={m},directed=true", nodes))
    assert directed.sum(axis=0) == pytest.approx(np.ones(nodes), abs=1e-14)
    assert np.diag(directed) == pytest.approx(np.full(nodes, 1 / nodes), abs=1e-14)
    counts = directed[0] * m * nodes / (nodes - 1)  # how often each shift was sampled
    assert np.delete(counts, 0) == pytest.approx(np.round(np.delete(counts, 0)), abs=1e-12)
    assert directed == pytest.approx(np.stack([np.roll(directed[0], node) for node in range(nodes)]), abs=1e-14)
    undirected = mixing_matrix(build(f"equi-static:m={m}", nodes))
    assert undirected == pytest.approx((directed + directed.T) / 2, abs=1e-14)


def test_equi_static_is_resampled_until_connected() -> None:
    assert all(build("equi-static:m=1", 12, seed=seed).connected for seed in range(20))


@pytest.mark.parametrize(
    ("edges", "facts"),
    [
        *(
            (edges, (repr(invalid), "invalid edge", "0-1/1-2"))
            for edges, invalid in [
                ("01", "01"),
                ("0-1/", ""),
                ("0-1//1-2", ""),
                ("0-", "0-"),
                ("-1", "-1"),
                ("0--1", "0--1"),
                ("0-1-2", "0-1-2"),
                ("0-b", "0-b"),
                ("0-1.0", "0-1.0"),
                ("0-²", "0-²"),
            ]
        ),
        ("0-3", ("0 to 2", "node 3")),
        ("1-1", ("self-loop at node 1",)),
        ("0-1/1-0", ("edge (1, 0)", "twice")),
    ],
)
def test_malformed_edges_are_rejected_with_fix(edges: str, facts: tuple[str, ...]) -> None:
    with pytest.raises(TopologyError, match=naming(*facts)):
        build(f"graph:edges={edges}", 3)


def test_description_is_one_line_with_option_defaults() -> None:
    assert mentions(describe("ring"), "next", "last", "first")
    assert not mentions(describe("ring"), "Options")
    assert describe("random-regular").endswith("Options: k=4, seed=0.")
    assert describe("torus").endswith("Options: rows, cols.")
    assert describe("equi-static").endswith("Options: m, directed=false, seed=0.")
    assert describe("base").endswith("Options: k=1.")
    for name in NAMES:
        assert "\n" not in describe(name)
    with pytest.raises(TopologyError, match=naming("mean 'ring'")):
        describe("rings")


def _integer_options() -> list[tuple[str, str]]:
    return [
        (name, option.name)
        for name in NAMES
        for option in inspect.signature(named._BUILDERS[name]).parameters.values()
        if option.name != "nodes" and "int" in str(option.annotation)
    ]


@pytest.mark.slow
@pytest.mark.sampled(104)
@pytest.mark.parametrize("nodes", [1, 2, 20])
@pytest.mark.parametrize("value", [10**12, 10**20, -(10**20), int("9" * 4000)])
@pytest.mark.parametrize(("name", "option"), _integer_options())
def test_huge_option_value_is_rejected_or_built_cheaply(name: str, option: str, value: int, nodes: int) -> None:
    tracemalloc.start()  # memory is a deterministic proxy for time, because work proportional to the value allocates
    try:
        built = schedule(f"{name}:{option}={value}", nodes)
        assert len(built.at(0).pairs) <= nodes * (nodes - 1)
    except TopologyError:
        pass
    finally:
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
    assert peak < 10**7


def test_degree_above_node_count_gives_complete_graph_or_star() -> None:
    assert schedule("base:k=1000000000000", 5).at(0).pairs.tolist() == build("complete", 5).pairs.tolist()
    assert build("tree:k=100000000000000000000", 5).pairs.tolist() == build("star", 5).pairs.tolist()


def test_node_index_with_thousands_of_digits_is_rejected() -> None:
    with pytest.raises(TopologyError, match=naming("invalid edge", "0-1/1-2")):
        build(f"graph:edges=0-{'9' * 5000}", 3)


@pytest.mark.parametrize(
    ("spec", "nodes"),
    [
        ("complete", 10**6),
        ("barbell", 10**6),
        ("moshpit", 10**6),
        ("moshpit:dims=1", 10**5),
        ("base:k=99999", 10**5),
        ("random-regular:k=50000", 10**5),
        ("erdos-renyi:p=.5", 10**5),
        ("small-world:k=50000", 10**5),
        ("barabasi-albert:m=50000", 10**5),
        ("equi-static:m=50000", 10**5),
        ("epidemic-oracle:s=50000", 10**5),
        ("epidemic-local:s=50000", 10**5),
    ],
)
def test_oversized_topology_is_rejected_before_allocation(spec: str, nodes: int) -> None:
    with pytest.raises(TopologyError, match=naming("edges", "3e+07", "fewer neighbors")):
        schedule(spec, nodes)
