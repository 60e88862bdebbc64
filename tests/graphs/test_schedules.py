import math
import pickle
from collections import Counter
from collections.abc import Callable

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.errors import TopologyError
from p2pfl.graphs.mixing import mixing_csr, mixing_matrix
from p2pfl.graphs.named import NAMES, _build_schedule, build, describe, schedule, to_inline_spec
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.schedules import periodic_schedule
from p2pfl.graphs.topology import Topology
from p2pfl.graphs.weighting import apply_mixing_method
from tests.support.messages import naming

SCHEDULES = [
    "one-peer-exponential",
    "one-peer-hypercube",
    "base",
    "random-matching",
    "epidemic-oracle",
    "epidemic-local",
    "equi-dynamic",
    "moshpit",
]
RANDOM_SCHEDULES = [
    "random-matching",
    "epidemic-oracle",
    "epidemic-local",
    "equi-dynamic",
    "equi-dynamic:directed=false",
]
# Rounds to exact consensus of the Base-2 graph for n = 3 … 65, computed with the authors' code.
BASE_2 = (
    *(3, 2, 5, 4, 5, 3, 7, 6, 7, 5, 7, 6, 7, 4, 9, 8, 9, 7, 9, 8, 9, 6, 9, 8, 9, 7, 9, 8, 9, 5),
    *(11, 10, 11, 9, 11, 10, 11, 8, 11, 10, 11, 9, 11, 10, 11, 7),
    *(11, 10, 11, 9, 11, 10, 11, 8, 11, 10, 11, 9, 11, 10, 11, 6, 13),
)

PINNED: list[tuple[tuple[int, int], ...]] = [
    ((1, 5), (2, 3), (4, 6)),
    ((0, 3), (0, 4), (1, 2), (1, 5), (2, 5), (3, 6), (4, 6)),
    ((0, 1), (0, 6), (1, 3), (1, 4), (2, 1), (2, 5), (3, 1), (3, 2), (4, 3), (4, 6), (5, 1), (5, 2), (6, 1), (6, 2)),
    ((0, 5), (1, 6), (2, 0), (3, 1), (4, 2), (5, 3), (6, 4)),
    ((0, 2), (1, 6), (3, 5)),
]


def product(graph_schedule: Schedule, rounds: int) -> npt.NDArray[np.float64]:
    """Return the [nodes, nodes] product of the mixing matrices of the first `rounds` rounds."""
    matrix = np.eye(graph_schedule.nodes)
    for round in range(rounds):
        matrix = mixing_csr(graph_schedule.at(round)) @ matrix
    return matrix


def consensus_error(graph_schedule: Schedule, rounds: int) -> float:
    return float(np.abs(product(graph_schedule, rounds) - 1 / graph_schedule.nodes).max())


def supports_size(name: str, nodes: int) -> bool:
    return not (name == "one-peer-hypercube" and nodes & (nodes - 1))


def test_schedule_names_are_pinned() -> None:
    assert [name for name in NAMES if name in SCHEDULES] == SCHEDULES
    assert NAMES[-2:] == ("cycle", "graph")


# Exact consensus


@pytest.mark.parametrize("nodes", [2, 4, 8, 16, 32, 64, 128])
@pytest.mark.parametrize("name", ["one-peer-exponential", "one-peer-hypercube"])
def test_one_peer_schedules_are_exact_for_powers_of_two(name: str, nodes: int) -> None:
    one_peer = schedule(name, nodes)
    rounds = nodes.bit_length() - 1
    assert one_peer.period == one_peer.settled_after == rounds
    assert consensus_error(one_peer, rounds) == 0.0
    assert consensus_error(one_peer, rounds - 1) > 0
    assert all(one_peer.at(round).degrees.tolist() == [1] * nodes for round in range(rounds))


@pytest.mark.parametrize(
    ("nodes", "left"), [(5, 0.2023), (6, 0.2165), (7, 0.1250), (10, 0.1924), (25, 0.1921), (63, 0.0156)]
)
def test_one_peer_exponential_is_not_exact_for_other_sizes(nodes: int, left: float) -> None:
    one_peer = schedule("one-peer-exponential", nodes)
    assert one_peer.period is not None
    assert one_peer.settled_after is None
    norm = np.linalg.norm(product(one_peer, one_peer.period) - 1 / nodes, 2)
    assert norm == pytest.approx(left, abs=5.1e-5)


def test_one_peer_exponential_receives_from_preceding_nodes() -> None:
    one_peer = schedule("one-peer-exponential", 5)
    assert [one_peer.at(round).sources(4) for round in range(4)] == [(3,), (2,), (0,), (3,)]
    assert one_peer.at(0).directed
    assert mixing_matrix(one_peer.at(2))[0].tolist() == [0.5, 0.5, 0, 0, 0]


def test_one_peer_hypercube_flips_one_bit_per_round() -> None:
    cube = schedule("one-peer-hypercube", 8)
    assert [cube.at(round).sources(5) for round in range(4)] == [(4,), (7,), (1,), (4,)]
    assert not cube.at(0).directed


@pytest.mark.sampled(12)
@pytest.mark.parametrize(("nodes", "rounds"), list(enumerate(BASE_2, start=3)))
def test_base_2_round_counts_match_reference_implementation(nodes: int, rounds: int) -> None:
    base = schedule("base", nodes)
    assert base.period == base.settled_after == rounds


@pytest.mark.parametrize(("k", "rounds"), [(1, 9), (2, 6), (3, 5), (4, 2)])
def test_base_graphs_of_25_nodes_have_expected_periods(k: int, rounds: int) -> None:
    assert schedule(f"base:k={k}", 25).period == rounds


@pytest.mark.sampled(12)
@pytest.mark.parametrize("k", [1, 2, 3, 4])
@pytest.mark.parametrize("nodes", range(1, 66))
def test_base_graph_is_exact_for_every_size(nodes: int, k: int) -> None:
    base = schedule(f"base:k={k}", nodes)
    assert base.period is not None
    assert base.settled_after == (base.period if nodes > 1 else 0)
    assert base.period <= 2 * math.log(nodes, k + 1) + 2 + 1e-9
    for round in range(base.period):
        matrix = mixing_matrix(base.at(round))
        assert np.array_equal(matrix, matrix.T)
        assert matrix.min() >= 0
        assert base.at(round).degrees.max() <= k
    assert consensus_error(base, base.period) < 1e-15
    if base.period > 1:
        assert consensus_error(base, base.period - 1) > 1e-3


@pytest.mark.parametrize(("nodes", "k"), [(1000, 1), (997, 3), (1536, 1), (2000, 6)])
def test_base_graph_is_exact_for_large_sizes(nodes: int, k: int) -> None:
    base = schedule(f"base:k={k}", nodes)
    assert base.period is not None
    values = np.random.default_rng(0).normal(size=nodes)
    mean = values.mean()
    for round in range(base.period):
        values = mixing_csr(base.at(round)) @ values
    assert np.abs(values - mean).max() < 1e-13
    assert base.period <= 2 * math.log(nodes, k + 1) + 2


# Nodes are numbered as in the authors' code. The sizes decompose as 5 = 4 + 1, 7 = 4 + 2 + 1 (6 + 1 for k = 2), and 13
# = 12 + 1 for k = 3. 15 is split into 3 groups of 4 + 1, which is preferred to 12 + 3 with equally many rounds.
BASE_ROUNDS: list[tuple[int, int, list[dict[float, str]]]] = [
    (
        5,
        1,
        [
            {1 / 2: "0-1 2-3"},
            {1 / 2: "0-2 1-3"},
            {4 / 5: "3-4", 1 / 2: "0-1"},  # 4 mixes with the average of four, with weight 4/5; 0 and 1 already agree
            {1 / 2: "0-1 2-3"},
            {1 / 2: "0-2 1-3"},
        ],
    ),
    (
        7,
        1,
        [
            {1 / 2: "0-1 2-3 4-5"},
            {1 / 2: "0-2 1-3 4-5"},
            {4 / 7: "3-6 2-4 1-5"},  # the node of the smallest digit mixes with the block's last node
            {2 / 3: "5-6", 1 / 2: "0-1 2-3"},
            {1 / 2: "0-2 1-3 4-5"},
        ],
    ),
    (
        7,
        2,
        [
            {1 / 2: "0-1 2-3 4-5"},  # 6 = 2 · 3, with the smaller factor first
            {1 / 3: "0-2 0-4 2-4 1-3 1-5 3-5"},
            {3 / 7: "2-6 5-6", 1 / 3: "0-1 0-3 1-3"},  # the remaining nodes are 0, 1 and 3, 4
            {1 / 3: "0-1 0-2 1-2 3-4 3-5 4-5"},
        ],
    ),
    (
        13,
        3,
        [
            {1 / 3: "0-1 0-2 1-2 3-4 3-5 4-5 6-7 6-8 7-8 9-10 9-11 10-11"},
            {1 / 4: "0-3 0-6 0-9 3-6 3-9 6-9 1-4 1-7 1-10 4-7 4-10 7-10 2-5 2-8 2-11 5-8 5-11 8-11"},
            # The remaining nodes 0 1 2, 4 5 6 and 8 9 10 form groups of four in this order, which leaves out 10.
            {4 / 13: "3-12 7-12 11-12", 1 / 4: "0-1 0-2 0-4 1-2 1-4 2-4 5-6 5-8 5-9 6-8 6-9 8-9"},
            {1 / 4: "0-1 0-2 0-3 1-2 1-3 2-3 4-5 4-6 4-7 5-6 5-7 6-7 8-9 8-10 8-11 9-10 9-11 10-11"},
        ],
    ),
    (
        15,
        3,
        [
            {1 / 4: "0-1 0-2 0-3 1-2 1-3 2-3 5-6 5-7 5-8 6-7 6-8 7-8 10-11 10-12 10-13 11-12 11-13 12-13"},
            {4 / 5: "3-4 8-9 13-14", 1 / 3: "0-1 0-2 1-2 5-6 5-7 6-7 10-11 10-12 11-12"},
            {1 / 4: "0-1 0-2 0-3 1-2 1-3 2-3 5-6 5-7 5-8 6-7 6-8 7-8 10-11 10-12 10-13 11-12 11-13 12-13"},
            {1 / 3: "0-5 0-10 5-10 1-6 1-11 6-11 2-7 2-12 7-12 3-8 3-13 8-13 4-9 4-14 9-14"},
        ],
    ),
]


@pytest.mark.parametrize(("nodes", "k", "rounds"), BASE_ROUNDS)
def test_base_graph_has_expected_weights_in_each_round(nodes: int, k: int, rounds: list[dict[float, str]]) -> None:
    base = schedule(f"base:k={k}", nodes)
    assert base.period == len(rounds)
    for round, links in enumerate(rounds):
        expected = np.zeros((nodes, nodes))
        for weight, edges in links.items():
            for edge in edges.split():
                i, j = map(int, edge.split("-"))
                expected[i, j] = expected[j, i] = weight
        np.fill_diagonal(expected, 1 - expected.sum(axis=1))
        assert mixing_matrix(base.at(round)) == pytest.approx(expected, abs=1e-15)
        assert len(base.at(round).edges) == sum(len(edges.split()) for edges in links.values())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("nodes", "dims", "settled"),
    [
        (16, 2, 2),
        (25, 2, 2),
        (64, 3, 3),
        (512, 3, 3),
        (9, 3, 2),
        (1024, 2, 2),
        (12, 2, 2),
        (7, 2, None),
        (768, 2, None),
        (5, 1, 1),
    ],
)
def test_moshpit_is_exact_on_full_grid(nodes: int, dims: int, settled: int | None) -> None:
    moshpit = schedule(f"moshpit:dims={dims}", nodes)
    assert (moshpit.period, moshpit.settled_after) == (dims, settled)
    if settled:
        assert consensus_error(moshpit, settled) < 1e-15
        assert settled == 1 or consensus_error(moshpit, settled - 1) > 1e-4
    else:
        assert consensus_error(moshpit, dims) > 1e-4
        assert consensus_error(moshpit, 60) < 1e-6


def test_moshpit_groups_alternate_between_axes() -> None:
    moshpit = schedule("moshpit", 7)  # rows 0 1 2, 3 4 5, 6
    assert moshpit.at(0).edges == ((0, 1), (0, 2), (1, 2), (3, 4), (3, 5), (4, 5))
    assert moshpit.at(1).edges == ((0, 3), (0, 6), (1, 4), (2, 5), (3, 6))
    assert mixing_matrix(moshpit.at(1))[4].tolist() == [0, 0.5, 0, 0, 0.5, 0, 0]
    assert moshpit.at(2) == moshpit.at(0)


@pytest.mark.exhaustive
@settings(max_examples=120, deadline=None)
@given(
    st.sampled_from([*SCHEDULES, "base:k=3", "moshpit:dims=3", "ring", "complete", "exponential"]), st.integers(1, 40)
)
def test_settled_after_is_first_exact_round(name: str, nodes: int) -> None:
    if not supports_size(name, nodes):
        return
    graph_schedule = schedule(name, nodes)
    if graph_schedule.settled_after is None:
        assert consensus_error(graph_schedule, graph_schedule.period or 1) > 1e-9
    else:
        assert consensus_error(graph_schedule, graph_schedule.settled_after) < 1e-14
        assert (
            graph_schedule.settled_after == 0
            or consensus_error(graph_schedule, graph_schedule.settled_after - 1) > 1e-9
        )


def test_static_topology_settles_immediately_or_never() -> None:
    assert schedule("complete", 400).settled_after == 1
    assert schedule("ring", 3).settled_after == 1
    assert schedule("star", 4).settled_after is None
    assert schedule("ring", 1).settled_after == 0


# Random schedules


def contraction(spec: str, nodes: int, draws: int, around_initial_mean: bool = False) -> tuple[float, float]:
    """Return the mean ratio of a vector's variance after and before one round of mixing, and its standard error."""
    graph_schedule = schedule(spec, nodes, seed=5)
    values = np.random.default_rng(3).normal(size=nodes)
    values -= values.mean()
    mixed = [mixing_csr(graph_schedule.at(round)) @ values for round in range(draws)]
    ratios = [np.mean((new - (0 if around_initial_mean else new.mean())) ** 2) / np.mean(values**2) for new in mixed]
    return float(np.mean(ratios)), float(np.std(ratios, ddof=1) / math.sqrt(draws))


def epidemic_local_contraction(nodes: int, s: int) -> float:
    return (1 - (1 - s / (nodes - 1)) ** nodes) / s - 1 / (nodes - 1)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("spec", "nodes", "printed", "formula"),
    [
        ("random-matching", 16, 0.46667, 14 / 30),
        ("random-matching", 64, 0.49206, 62 / 126),
        ("epidemic-oracle:s=4", 16, 0.14667, (1 - 4 / 15) / 5),
        ("epidemic-oracle:s=4", 25, 0.16667, (1 - 4 / 24) / 5),
        ("epidemic-oracle:s=6", 64, 0.12925, (1 - 6 / 63) / 7),
        ("epidemic-local:s=1", 16, 0.60175, epidemic_local_contraction(16, 1)),
        ("epidemic-local:s=4", 16, 0.18158, epidemic_local_contraction(16, 4)),
        ("epidemic-local:s=4", 25, 0.20571, epidemic_local_contraction(25, 4)),
        ("epidemic-local:s=6", 64, 0.15052, epidemic_local_contraction(64, 6)),
        ("equi-dynamic", 16, 0.46875, 15 / 32),
        ("equi-dynamic", 25, 0.48, 24 / 50),
        ("equi-dynamic", 64, 0.49219, 63 / 128),
    ],
)
def test_contraction_matches_formula_within_four_standard_errors(
    spec: str, nodes: int, printed: float, formula: float
) -> None:
    assert formula == pytest.approx(printed, abs=5.1e-6)
    mean, standard_error = contraction(spec, nodes, 800, around_initial_mean=spec.startswith("epidemic-local"))
    assert standard_error < 0.03 * printed
    assert abs(mean - formula) < 4 * standard_error


@pytest.mark.parametrize("spec", RANDOM_SCHEDULES)
def test_random_rounds_depend_only_on_seed_and_round(spec: str) -> None:
    by_argument, by_spec = schedule(spec, 30, seed=1), schedule(f"{spec}{',' if ':' in spec else ':'}seed=1", 30)
    forward = [by_argument.at(round) for round in range(8)]
    assert [by_spec.at(round) for round in reversed(range(8))] == forward[::-1]
    assert len({topology.edges for topology in forward}) > 4
    assert [schedule(spec, 30, seed=2).at(round).edges for round in range(8)] != [sampled.edges for sampled in forward]
    assert by_argument.period is None
    assert by_spec.name == by_argument.name == forward[0].name
    assert build(by_argument.name, 30, round=3) == forward[3]


def test_random_schedule_samples_are_pinned() -> None:
    # Each peer samples locally from raw PCG64 output, so the edges must never differ between versions or machines.
    assert [build(spec, 7, round=2, seed=1).edges for spec in RANDOM_SCHEDULES] == PINNED


@pytest.mark.parametrize(("nodes", "pairs"), [(2, 1), (3, 1), (8, 4), (9, 4)])
def test_random_matching_leaves_at_most_one_node_unmatched(nodes: int, pairs: int) -> None:
    matching = schedule("random-matching", nodes)
    for round in range(5):
        assert len(matching.at(round).edges) == pairs
        assert matching.at(round).degrees.max() == 1


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(st.integers(2, 40).flatmap(lambda n: st.tuples(st.just(n), st.integers(1, n - 1))), st.integers(0, 99))
def test_epidemic_oracle_is_regular(nodes_s: tuple[int, int], seed: int) -> None:
    nodes, s = nodes_s
    if nodes * s % 2:
        with pytest.raises(TopologyError, match="Use s="):
            schedule(f"epidemic-oracle:s={s}", nodes)
        return
    assert build(f"epidemic-oracle:s={s}", nodes, round=seed, seed=seed).degrees.tolist() == [s] * nodes


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(st.integers(2, 40).flatmap(lambda n: st.tuples(st.just(n), st.integers(1, n - 1))), st.integers(0, 99))
def test_epidemic_local_sends_to_s_neighbors(nodes_s: tuple[int, int], seed: int) -> None:
    nodes, s = nodes_s
    topology = build(f"epidemic-local:s={s}", nodes, round=seed, seed=seed)
    assert topology.out_degrees.tolist() == [s] * nodes
    rows = mixing_matrix(topology)
    for node in range(nodes):
        assert set(rows[node, list(topology.sources(node))]) <= {1 / (1 + topology.degree(node))}


@pytest.mark.slow
@pytest.mark.parametrize(("spec", "share"), [("epidemic-oracle:s=2", 0.4), ("epidemic-oracle:s=3", 0.6)])
def test_epidemic_oracle_samples_pairs_uniformly(spec: str, share: float) -> None:
    graph_schedule = schedule(spec, 6)
    counts = Counter(edge for round in range(800) for edge in graph_schedule.at(round).edges)
    assert len(counts) == 15
    deviation = math.sqrt(800 * share * (1 - share))
    assert all(abs(count - 800 * share) < 4.5 * deviation for count in counts.values())


@pytest.mark.slow
@pytest.mark.parametrize("s", [1, 2, 4])
def test_epidemic_local_samples_recipients_uniformly(s: int) -> None:
    graph_schedule = schedule(f"epidemic-local:s={s}", 6)
    counts = Counter(edge for round in range(800) for edge in graph_schedule.at(round).edges)
    assert len(counts) == 30
    deviation = math.sqrt(800 * s / 5 * (1 - s / 5))
    assert all(abs(count - 800 * s / 5) < 4.5 * deviation for count in counts.values())


@pytest.mark.parametrize(("nodes", "s"), [(1, 0), (2, 1), (3, 2), (16, 4), (25, 4), (64, 6), (9, 4), (33, 6), (128, 7)])
def test_epidemic_degree_defaults_to_valid_value_near_log2(nodes: int, s: int) -> None:
    assert schedule("epidemic-oracle", nodes).at(0).degrees.tolist() == [s] * nodes
    assert schedule("epidemic-local", nodes).at(0).out_degrees.tolist() == [s] * nodes


def test_equi_dynamic_weights_match_paper() -> None:
    matrix = mixing_matrix(build("equi-dynamic", 10))
    assert np.diag(matrix) == pytest.approx([11 / 20] * 10, abs=1e-15)
    assert sorted(matrix[0])[-2] == pytest.approx(9 / 20, abs=1e-15)
    assert matrix.sum(axis=0) == pytest.approx([1] * 10, abs=1e-15)
    full_rate = mixing_matrix(build("equi-dynamic:eta=1", 10))
    assert np.diag(full_rate) == pytest.approx([1 / 10] * 10, abs=1e-15)


@pytest.mark.parametrize("nodes", [2, 3, 8, 9, 15])
def test_undirected_equi_dynamic_pairs_nodes_at_equal_offset(nodes: int) -> None:
    for round in range(20):
        topology = build("equi-dynamic:directed=false", nodes, round)
        assert topology.degrees.max() == 1
        assert len({min(j - i, nodes - j + i) for i, j in topology.edges}) == 1
        assert len(topology.edges) >= nodes // 3  # the matching is maximal for this offset
        assert topology.link_weights is not None
        assert set(topology.link_weights.tolist()) == {0.5 * ((nodes - 1) / nodes)}


@settings(max_examples=100, deadline=None)
@given(st.sampled_from([*SCHEDULES, "equi-dynamic:directed=false"]), st.integers(1, 40), st.integers(0, 20))
def test_all_schedules_except_epidemic_local_preserve_average(name: str, nodes: int, round: int) -> None:
    if not supports_size(name, nodes):
        return
    topology = build(name, nodes, round)
    matrix = mixing_matrix(topology)
    assert np.abs(matrix.sum(axis=1) - 1).max() < 1e-13
    preserves_average = bool(np.abs(matrix.sum(axis=0) - 1).max() < 1e-9)
    assert preserves_average == topology.doubly_stochastic
    assert preserves_average or name == "epidemic-local"
    assert topology.drifting == (name == "epidemic-local" and nodes > 1)


# Cycles


def test_cycle_repeats_its_topologies_in_order() -> None:
    cycle = schedule("cycle:edges=0-1/2-3|0-2/1-3,of=4", 4)
    assert cycle.name == "cycle:edges=0-1/2-3|0-2/1-3,directed=false,of=4"
    assert cycle.period == 2
    assert [cycle.at(round).edges for round in range(3)] == [((0, 1), (2, 3)), ((0, 2), (1, 3)), ((0, 1), (2, 3))]
    assert cycle.settled_after == 2
    assert schedule("cycle:edges=0-1|1-2", 3).settled_after is None


@pytest.mark.parametrize("spec", ["one-peer-exponential", "base:k=2", "moshpit", "one-peer-hypercube"])
def test_schedule_round_trips_through_inline_spec(spec: str) -> None:
    graph_schedule = schedule(spec, 8)
    restored = schedule(to_inline_spec(graph_schedule), 8)
    assert (restored.period, restored.settled_after) == (graph_schedule.period, graph_schedule.settled_after)
    for round in range(graph_schedule.period or 0):
        assert mixing_matrix(restored.at(round)).tolist() == mixing_matrix(graph_schedule.at(round)).tolist()
    assert to_inline_spec(restored) == restored.name


def test_static_schedule_is_serialized_as_graph() -> None:
    assert to_inline_spec(schedule("ring", 3)) == "graph:edges=0-1/0-2/1-2,directed=false,of=3"


def test_random_or_partly_directed_schedule_has_no_inline_spec() -> None:
    with pytest.raises(TopologyError, match=naming("'random-matching:seed=0'", "every round", "name")):
        to_inline_spec(schedule("random-matching", 4))
    mixed = Schedule("mine", 2, 2, [Topology("a", 2, ((0, 1),)), Topology("b", 2, (), directed=True)].__getitem__)
    with pytest.raises(TopologyError, match=naming("'mine'", "directed", "drift")):
        to_inline_spec(mixed)


# Invalid input


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spec", "nodes", "facts"),
    [
        ("one-peer-hypercube", 12, ("one-peer-hypercube", "got 12", "power of two", "8 or 16")),
        ("base:k=0", 9, ("k=0", "k=1")),
        ("epidemic-oracle:s=3", 9, ("even", "s=2", "s=4")),
        ("epidemic-oracle:s=9", 9, ("between 1 and 8", "s=6", "s=8")),
        ("epidemic-oracle:s=0", 9, ("s=2", "s=4")),
        ("epidemic-local:s=9", 9, ("between 1 and 8", "s=4")),
        ("epidemic-local:s=0", 9, ("between 1 and 8", "s=4")),
        ("equi-dynamic:eta=0", 9, ("eta", "greater than 0", "at most 1")),
        ("equi-dynamic:eta=nan", 9, ("eta", "greater than 0")),
        ("moshpit:dims=0", 9, ("dims=0", "1 to 30")),
        ("moshpit:rows=3", 9, ("option 'rows'", "dims")),
        ("cycle", 3, ("do not connect", "1, 1, 1 nodes")),
        ("cycle:edges=0-1|0-1", 3, ("2, 1 nodes",)),
        ("cycle:edges=0-1/1-2|0-3", 3, ("node 3 is out of range",)),
        ("cycle:edges=0-1|1-2,of=3", 4, ("3 nodes", "4 peers")),
        ("cycle:files=a+b", 3, ("'cycle:files=a+b'", "load_schedule")),
        ("one-peer-exponentail", 3, ("mean 'one-peer-exponential'",)),
        *((name, 0, ("at least 1",)) for name in SCHEDULES),
        *((name, -3, ("at least 1",)) for name in SCHEDULES),
    ],
)
def test_invalid_schedule_is_rejected_with_fix(spec: str, nodes: int, facts: tuple[str, ...]) -> None:
    with pytest.raises(TopologyError, match=naming(*facts)):
        schedule(spec, nodes)


def test_existing_schedule_is_only_checked_for_size() -> None:
    graph_schedule = schedule("base", 5)
    assert schedule(graph_schedule, 5) is graph_schedule
    with pytest.raises(TopologyError, match=naming("'base:k=1'", "5 nodes", "6 peers")):
        schedule(graph_schedule, 6)


def test_schedule_description_is_one_line() -> None:
    for name in SCHEDULES:
        assert "\n" not in describe(name)
    assert describe("equi-dynamic").endswith("Options: directed=true, eta=0.5, seed=0.")


RING = build("ring", 5)


@pytest.mark.parametrize(
    "make",
    [
        lambda: _build_schedule("base", 25, 0),
        lambda: _build_schedule("random-matching", 6, 3),
        lambda: _build_schedule("graph:edges=0-1/1-2", 3, 0),
        lambda: apply_mixing_method(_build_schedule("base", 25, 0), "lazy"),
        lambda: Schedule.from_topology(RING),
        lambda: periodic_schedule("turns", [RING, build("star", 5)]),
    ],
)
def test_schedule_is_hashable_and_picklable(make: Callable[[], Schedule]) -> None:
    first, second = make(), make()
    assert first == second
    assert hash(first) == hash(second)
    unpickled = pickle.loads(pickle.dumps(first))
    assert unpickled == first
    assert [unpickled.at(round) for round in range(5)] == [first.at(round) for round in range(5)]
    assert unpickled.settled_after == first.settled_after


def test_schedules_with_different_size_seed_or_weights_differ() -> None:
    original = schedule("random-matching", 6)
    assert original == schedule("random-matching:seed=0", 6)
    assert original not in (
        schedule("random-matching", 8),
        schedule("random-matching", 6, seed=1),
        apply_mixing_method(original, "lazy"),
    )
    assert original != "random-matching"


def test_schedule_defined_by_function_cannot_be_pickled() -> None:
    mine = Schedule("mine", 5, 1, lambda _: RING)
    with pytest.raises(TopologyError, match=naming("'mine'", "another process")):
        pickle.dumps(mine)


def test_cache_retains_only_most_recent_large_schedule() -> None:
    assert schedule("ring", 9) is schedule("ring", 9)
    first = schedule("ring", 100_001)
    assert schedule("ring", 100_001) is first
    schedule("ring", 100_002)
    assert schedule("ring", 100_001) is not first
