import math

import networkx as nx
import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.errors import TopologyError, UsageError
from p2pfl.graphs.links import finite_time_rounds
from p2pfl.graphs.mixing import mixing_csr, mixing_matrix, mixing_weights
from p2pfl.graphs.named import schedule
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.graphs.weighting import MIXING_METHODS, apply_mixing_method, drift_warning, leja_order, supports_finite_time
from p2pfl.recipe.topology_files import load_schedule
from tests.support.messages import mentions, naming

THIRD = 1 / 3
IRREGULAR_DIRECTED = Topology("one-way", 3, ((0, 1), (1, 2), (2, 0), (0, 2)), directed=True)


def matrix(spec: str, nodes: int, mixing: str, round: int = 0) -> npt.NDArray[np.float64]:
    return mixing_matrix(apply_mixing_method(schedule(spec, nodes), mixing).at(round))


def gap(weights: npt.NDArray[np.float64]) -> float:
    return 1 - float(np.sort(np.abs(np.linalg.eigvalsh(weights)))[-2])


@st.composite
def connected_topologies(draw: st.DrawFn) -> Topology:
    nodes = draw(st.integers(2, 12))
    tree = [(draw(st.integers(0, node - 1)), node) for node in range(1, nodes)]
    extra_edges = [
        (i, j) for i in range(nodes) for j in range(i + 1, nodes) if (i, j) not in tree and draw(st.booleans())
    ]
    return Topology("drawn", nodes, (*tree, *extra_edges))


def test_mixing_methods_have_expected_names() -> None:
    assert MIXING_METHODS == ("auto", "metropolis", "max-degree", "uniform", "lazy", "best-constant", "finite-time")


def test_each_method_gives_expected_weights_on_three_node_chain() -> None:
    two_thirds = 2 * THIRD
    assert matrix("chain", 3, "metropolis") == pytest.approx(
        np.array([[two_thirds, THIRD, 0], [THIRD, THIRD, THIRD], [0, THIRD, two_thirds]]), abs=1e-15
    )
    assert np.array_equal(matrix("chain", 3, "max-degree"), matrix("chain", 3, "metropolis"))
    assert matrix("chain", 3, "uniform") == pytest.approx(
        np.array([[0.5, 0.5, 0], [THIRD, THIRD, THIRD], [0, 0.5, 0.5]]), abs=1e-15
    )
    assert matrix("chain", 3, "lazy") == pytest.approx((np.eye(3) + matrix("chain", 3, "metropolis")) / 2, abs=1e-15)
    # The Laplacian has eigenvalues 0, 1 and 3, so α = 2 / (1 + 3).
    assert matrix("chain", 3, "best-constant") == pytest.approx(
        np.array([[0.5, 0.5, 0], [0.5, 0, 0.5], [0, 0.5, 0.5]]), abs=1e-15
    )
    assert matrix("chain", 3, "finite-time", round=0) == pytest.approx(
        np.array([[two_thirds, THIRD, 0], [THIRD, THIRD, THIRD], [0, THIRD, two_thirds]]), abs=1e-15
    )
    assert matrix("chain", 3, "finite-time", round=1) == pytest.approx(
        np.array([[0, 1, 0], [1, -1, 1], [0, 1, 0]]), abs=1e-14
    )


def test_max_degree_uses_global_maximum_degree() -> None:
    star = matrix("star", 5, "max-degree")
    assert star[1].tolist() == [0.2, 0.8, 0, 0, 0]
    assert star[0] == pytest.approx([0.2] * 5, abs=1e-15)


def test_auto_returns_schedule_unchanged() -> None:
    ring = schedule("ring", 8)
    assert apply_mixing_method(ring, "auto") is ring


@pytest.mark.parametrize(
    ("name", "printed"),
    [
        ("ring", (0.0733, 0.0311, 0.0048)),
        ("star", (0.1176, 0.0769, 0.0308)),
        ("torus", (0.4000, 0.3207, 0.1365)),
        ("grid", (0.1580, 0.1003, 0.0388)),
    ],
)
def test_best_constant_gaps_match_reference_values(name: str, printed: tuple[float, float, float]) -> None:
    gaps = [gap(matrix(name, nodes, "best-constant")) for nodes in (16, 25, 64)]
    assert gaps == pytest.approx(printed, abs=5.1e-5)


@pytest.mark.parametrize("nodes", [3, 5, 16, 25])
def test_best_constant_gap_of_star_matches_closed_form(nodes: int) -> None:
    # The Laplacian of a star has eigenvalues 0, 1 and n.
    assert gap(matrix("star", nodes, "best-constant")) == pytest.approx(2 / (nodes + 1), abs=1e-12)


@pytest.mark.parametrize("r", [3, 4, 5, 8])
def test_lazy_moves_eigenvalues_halfway_to_one(r: int) -> None:
    metropolis = np.linalg.eigvalsh(matrix("torus", r * r, "metropolis"))
    assert np.linalg.eigvalsh(matrix("torus", r * r, "lazy")) == pytest.approx((1 + metropolis) / 2, abs=1e-12)
    assert np.linalg.eigvalsh(matrix("torus", r * r, "lazy")).min() >= 0


def test_lazy_keep_option_sets_identity_fraction() -> None:
    metropolis = matrix("ring", 7, "metropolis")
    assert matrix("ring", 7, "lazy:keep=.25") == pytest.approx(0.25 * np.eye(7) + 0.75 * metropolis, abs=1e-15)
    assert matrix("ring", 7, "lazy:keep=0") == pytest.approx(metropolis, abs=1e-15)


@pytest.mark.parametrize(
    ("spec", "nodes", "rounds"),
    [
        ("complete", 9, 1),
        ("star", 9, 2),
        ("star", 64, 2),
        ("ring", 16, 8),
        ("ring", 25, 12),
        ("ring", 64, 32),
        ("torus", 16, 4),
        ("torus", 25, 5),
        ("torus", 64, 12),
        ("hypercube", 8, 3),
        ("hypercube", 64, 6),
        ("hypercube", 128, 7),
        ("chain", 12, 11),
    ],
)
def test_finite_time_is_exact_after_one_round_per_distinct_eigenvalue(spec: str, nodes: int, rounds: int) -> None:
    finite = apply_mixing_method(schedule(spec, nodes), "finite-time")
    assert finite.period == finite.settled_after == rounds
    values = np.random.default_rng(1).normal(size=(nodes, 4))
    mean = values.mean(axis=0)
    for round in range(rounds):
        # The 64-node torus has an error of only about 1e-3 before the last round.
        assert np.abs(values - mean).max() > 1e-6
        values = mixing_csr(finite.at(round)) @ values
    assert np.abs(values - mean).max() < 1e-10


def test_leja_order_is_stable_under_rounding_noise() -> None:
    squares = [4 - 2 * np.cos(2 * np.pi * a / 8) - 2 * np.cos(2 * np.pi * b / 8) for a in range(5) for b in range(a, 5)]
    points = np.unique(np.round(squares, 9))[1:]  # torus eigenvalues, whose distances have many ties
    rng = np.random.default_rng(0)
    orders = {tuple(np.round(leja_order(list(points + 1e-14 * rng.normal(size=len(points)))), 6)) for _ in range(50)}
    assert len(orders) == 1


def test_finite_time_takes_two_rounds_on_petersen_graph() -> None:
    petersen = Topology.from_networkx(nx.petersen_graph())
    finite = apply_mixing_method(Schedule.from_topology(petersen), "finite-time")
    assert finite.period == 2  # the nonzero Laplacian eigenvalues are 2 and 5
    assert np.abs(mixing_matrix(finite.at(1)) @ mixing_matrix(finite.at(0)) - 0.1).max() < 1e-14


def test_finite_time_is_rejected_when_numerically_unstable() -> None:
    facts = ("'barabasi-albert:m=2,seed=0'", "46 rounds", "rounding", "--mixing best-constant")
    with pytest.raises(TopologyError, match=naming(*facts)):
        apply_mixing_method(schedule("barabasi-albert", 50), "finite-time")
    finite = apply_mixing_method(schedule("barabasi-albert", 20), "finite-time")  # the error is about 2e-9
    values = np.random.default_rng(0).normal(size=20)
    mean = values.mean()
    for round in range(finite.period or 0):
        values = mixing_csr(finite.at(round)) @ values
    assert np.abs(values - mean).max() < 1e-7


def test_leja_order_starts_with_extreme_points() -> None:
    assert leja_order([]) == []
    assert leja_order([1.0, 2.0, 3.0, 4.0, 5.0]) == [5.0, 1.0, 3.0, 2.0, 4.0]
    assert leja_order([0.0, 10.0, 6.0, 4.0, 1.0]) == [10.0, 0.0, 4.0, 6.0, 1.0]


@pytest.mark.exhaustive
@settings(max_examples=80, deadline=None)
@given(connected_topologies(), st.sampled_from(["metropolis", "max-degree", "lazy", "best-constant", "finite-time"]))
def test_weights_are_symmetric_and_doubly_stochastic(topology: Topology, mixing: str) -> None:
    weighted = apply_mixing_method(Schedule.from_topology(topology), mixing)
    for round in range(weighted.period or 0):
        rows = mixing_matrix(weighted.at(round))
        assert np.array_equal(rows - np.diag(np.diag(rows)), (rows - np.diag(np.diag(rows))).T)
        assert np.abs(rows.sum(axis=1) - 1).max() < 1e-12
        assert weighted.at(round).doubly_stochastic
        assert weighted.at(round).edges == topology.edges
    assert drift_warning(weighted) == ""


@pytest.mark.exhaustive
@settings(max_examples=80, deadline=None)
@given(connected_topologies())
def test_uniform_drifts_and_warns_only_on_irregular_graphs(topology: Topology) -> None:
    weighted = apply_mixing_method(Schedule.from_topology(topology), "uniform")
    rows = mixing_matrix(weighted.at(0))
    for node in range(topology.nodes):
        assert set(rows[node, list(topology.sources(node))]) == {1 / (1 + topology.degree(node))}
    columns_sum_to_one = bool(np.abs(rows.sum(axis=0) - 1).max() < 1e-9)
    assert weighted.at(0).doubly_stochastic == columns_sum_to_one == topology.regular
    assert weighted.at(0).drifting != topology.regular
    assert (drift_warning(weighted) == "") == topology.regular


def test_drift_warning_reports_topology_round_and_weight_range() -> None:
    assert mentions(
        drift_warning(apply_mixing_method(schedule("star", 5), "uniform")), "'star'", "round 1", "2.2", "0.7", "drifts"
    )
    assert mentions(drift_warning(schedule("epidemic-local", 20)), "average", "drifts")
    for spec in ("ring", "exponential", "base", "equi-dynamic", "random-matching", "equi-static:directed=true"):
        assert drift_warning(schedule(spec, 20)) == ""


def test_uniform_converges_to_degree_weighted_mean() -> None:
    chain = apply_mixing_method(schedule("chain", 4), "uniform")
    values = np.array([4.0, 0.0, 0.0, 0.0])
    for _ in range(400):
        values = mixing_csr(chain.at(0)) @ values
    assert values == pytest.approx([4 * 2 / 10] * 4, abs=1e-12)  # the weights are degree + 1: 2, 3, 3, 2


def test_uniform_supports_irregular_directed_graph() -> None:
    with pytest.raises(TopologyError, match="average of the models would drift"):
        drift_warning(Schedule.from_topology(IRREGULAR_DIRECTED))
    weighted = apply_mixing_method(Schedule.from_topology(IRREGULAR_DIRECTED), "uniform")
    assert mixing_weights(weighted.at(0), 2) == {2: 1 - (THIRD + THIRD), 0: THIRD, 1: THIRD}
    assert drift_warning(weighted) != ""


def test_explicit_weights_are_preserved_only_by_auto() -> None:
    custom = Topology("own", 2, ((0, 1),), weights=((0, 0, 0.9), (0, 1, 0.1), (1, 0, 0.1), (1, 1, 0.9)))
    assert mixing_matrix(apply_mixing_method(Schedule.from_topology(custom), "auto").at(0))[0, 1] == 0.1
    assert mixing_matrix(apply_mixing_method(Schedule.from_topology(custom), "metropolis").at(0))[0, 1] == 0.5
    assert mixing_matrix(apply_mixing_method(Schedule.from_topology(custom), "lazy").at(0))[0, 1] == 0.05


def test_mixing_method_applies_to_every_round_of_schedule() -> None:
    base = schedule("base", 6)
    weighted = apply_mixing_method(base, "lazy")
    assert (weighted.name, weighted.period, weighted.settled_after) == (base.name, base.period, None)
    for round in range(base.period or 0):
        assert mixing_matrix(weighted.at(round)) == pytest.approx(
            (np.eye(6) + mixing_matrix(base.at(round))) / 2, abs=1e-15
        )
    random_schedule = apply_mixing_method(schedule("random-matching", 6), "lazy")
    assert random_schedule.period is None
    assert random_schedule.at(5).edges == schedule("random-matching", 6).at(5).edges


@pytest.mark.parametrize(
    ("spec", "nodes", "mixing", "settled"),
    [
        ("one-peer-hypercube", 8, "metropolis", 3),
        ("one-peer-hypercube", 8, "uniform", 3),
        ("one-peer-exponential", 8, "max-degree", 3),
        ("moshpit", 16, "metropolis", 2),
        ("base", 5, "metropolis", None),
        ("base", 5, "lazy", None),
        ("complete", 5, "best-constant", 1),
        ("complete", 5, "lazy", None),
        ("star", 5, "best-constant", None),
        ("ring", 4, "metropolis", None),
    ],
)
def test_settled_after_is_preserved_only_if_weights_are_unchanged(
    spec: str, nodes: int, mixing: str, settled: int | None
) -> None:
    assert apply_mixing_method(schedule(spec, nodes), mixing).settled_after == settled


@pytest.mark.parametrize("mixing", MIXING_METHODS)
def test_single_node_has_self_weight_one(mixing: str) -> None:
    assert mixing_matrix(apply_mixing_method(schedule("ring", 1), mixing).at(0)).tolist() == [[1.0]]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spec", "nodes", "mixing", "facts"),
    [
        (
            "ring",
            5,
            "metropolitan",
            ("'metropolitan'", "mean 'metropolis'", "auto, metropolis"),
        ),
        ("ring", 5, "zzz", ("mixing method 'zzz'", "auto")),
        ("ring", 5, "lazy:part=1", ("'lazy'", "option 'part'", "keep")),
        ("ring", 5, "uniform:k=1", ("'uniform'", "option 'k'", "no options")),
        ("ring", 5, "lazy:keep=much", ("'keep'", "'lazy'", "'much'")),
        ("ring", 5, "lazy:keep=1", ("keep", "less than 1")),
        ("ring", 5, "lazy:keep=-1", ("keep", "at least 0")),
        ("exponential", 5, "metropolis", ("undirected", "'exponential'", "--mixing auto")),
        ("exponential", 5, "best-constant", ("undirected",)),
        ("exponential", 5, "finite-time", ("undirected",)),
        ("one-peer-hypercube", 4, "finite-time", ("static topology", "'one-peer-hypercube'")),
        ("one-peer-hypercube", 4, "best-constant", ("connected graph", "--mixing auto")),
        (
            "epidemic-oracle:s=2,seed=0",
            12,
            "best-constant",
            ("every round", "connected"),
        ),
        # With this seed, the first rounds happen to be doubly stochastic.
        ("epidemic-local:s=1,seed=2", 3, "max-degree", ("drift",)),
        ("ring", 3000, "finite-time", ("3000 nodes", "2048", "--mixing metropolis")),
        ("epidemic-local", 20, "max-degree", ("drift", "--mixing uniform")),
    ],
)
def test_unsuitable_mixing_method_is_rejected_with_hint(
    spec: str, nodes: int, mixing: str, facts: tuple[str, ...]
) -> None:
    with pytest.raises(TopologyError, match=naming(*facts)):
        apply_mixing_method(schedule(spec, nodes), mixing)


def test_malformed_mixing_spec_is_rejected() -> None:
    with pytest.raises(UsageError, match=naming("'lazy:'", "form")):
        apply_mixing_method(schedule("ring", 5), "lazy:")


def test_best_constant_gap_of_ring_matches_closed_form() -> None:
    # λ₂ = 2 − 2 cos 2π/n, λₙ = 4 for even n: ρ = (λₙ − λ₂)/(λₙ + λ₂).
    for nodes in (4, 8, 16, 64):
        second = 2 - 2 * math.cos(2 * math.pi / nodes)
        expected = 1 - (4 - second) / (4 + second)
        assert gap(matrix("ring", nodes, "best-constant")) == pytest.approx(expected, abs=1e-12)


@pytest.mark.parametrize(
    ("name", "nodes", "served"),
    [("torus", 25, True), ("star", 16, True), ("barabasi-albert", 50, False), ("exponential", 8, False)],
)
def test_supports_finite_time_matches_apply_mixing_method(name: str, nodes: int, served: bool) -> None:
    assert supports_finite_time(schedule(name, nodes).at(0)) == served
    try:
        apply_mixing_method(schedule(name, nodes), "finite-time")
    except TopologyError:
        assert not served


def test_finite_time_period_equals_finite_time_rounds() -> None:
    for name, nodes in (("torus", 25), ("star", 16), ("ring", 12), ("petersen", 10)):
        weighted = load_schedule(name, nodes)
        assert apply_mixing_method(weighted, "finite-time").period == finite_time_rounds(weighted.at(0))
