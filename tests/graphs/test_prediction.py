"""Tests for a schedule's predicted noise floor, contraction, rounds to exact consensus, mixing time and rank."""

import numpy as np
import pytest

from p2pfl.graphs.links import link_statistics
from p2pfl.graphs.mixing import mixing_matrix
from p2pfl.graphs.named import schedule
from p2pfl.graphs.noise import rounds_to_simulate, simulate_noise
from p2pfl.graphs.prediction import MIXING_THRESHOLD, Prediction, contraction, exact_rounds, noise_floor, predict
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.schedules import periodic_schedule
from p2pfl.graphs.topology import Topology
from p2pfl.graphs.weighting import apply_mixing_method
from p2pfl.recipe.topology_files import load_schedule


@pytest.mark.parametrize(
    ("name", "floor", "how"),
    [
        ("ring", 2.583, "formula"),
        ("star", 10.815, "formula"),
        ("torus", 0.2691, "formula"),
        ("chain", 5.693, "formula"),
        ("exponential", 0.1562, "formula"),
    ],
)
def test_static_noise_floors_use_formula(name: str, floor: float, how: str) -> None:  # reference values for 25 nodes
    estimate = noise_floor(schedule(name, 25))
    assert estimate is not None
    assert (estimate.how, estimate.standard_error) == (how, 0)
    assert estimate.value == pytest.approx(floor, abs=5.1e-4)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "floor", "how"),
    [
        ("one-peer-exponential", 0.803, "exact"),
        ("base:k=1", 1.116, "exact"),
        ("base:k=2", 0.637, "exact"),
        ("base:k=4", 0.161, "exact"),
        ("epidemic-local:s=1", 1.48, "monte carlo"),
        ("epidemic-oracle:s=4", 0.192, "monte carlo"),
    ],
)
# reference values for 25 nodes, accurate to 3 %
def test_schedule_noise_floors_match_reference_values(name: str, floor: float, how: str) -> None:
    estimate = noise_floor(schedule(name, 25))
    assert estimate is not None
    assert estimate.how == how
    assert (estimate.standard_error > 0) == (how == "monte carlo")
    assert estimate.standard_error < 0.015 * floor
    assert estimate.value == pytest.approx(floor, rel=0.03)


@pytest.mark.parametrize(("k", "floor"), [(1, 1.1191), (2, 0.6386), (3, 0.4916), (4, 0.16)])
def test_base_graph_floors_match_reference_implementation(k: int, floor: float) -> None:
    # The values come from the authors' matrices. They depend on the exact edges, not only on the number of rounds.
    estimate = noise_floor(schedule(f"base:k={k}", 25))
    assert estimate is not None
    assert estimate.value == pytest.approx(floor, abs=1e-4)


@pytest.mark.exhaustive
def test_symmetric_random_schedule_floor_matches_closed_form() -> None:
    estimate = noise_floor(schedule("epidemic-oracle:s=4", 25))
    assert estimate is not None
    factor = 1 / 5 * (1 - 4 / 24)
    assert abs(estimate.value - factor / (1 - factor) * 24 / 25) < 4 * estimate.standard_error


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("name", "nodes", "factor"),
    [
        ("random-matching", 16, 0.46667),
        ("random-matching", 64, 0.49206),
        ("epidemic-oracle:s=4", 16, 0.14667),
        ("epidemic-oracle:s=4", 25, 0.16667),
        ("epidemic-oracle:s=6", 64, 0.12925),
        ("epidemic-local:s=1", 16, 0.60175),
        ("epidemic-local:s=4", 16, 0.18158),
        ("epidemic-local:s=4", 25, 0.20571),
        ("epidemic-local:s=6", 64, 0.15052),
        ("equi-dynamic", 16, 0.46875),
        ("equi-dynamic", 25, 0.48),
        ("equi-dynamic", 64, 0.49219),
    ],
)
def test_expected_contraction_matches_reference_values(name: str, nodes: int, factor: float) -> None:
    estimate = contraction(schedule(name, nodes))
    assert estimate is not None
    assert abs(estimate.value - factor) < 4 * estimate.standard_error + 6e-6  # the factors are rounded to five digits
    assert estimate.standard_error < 0.01


def test_static_contraction_is_worst_case_over_directions() -> None:
    estimate = contraction(schedule("ring", 16))
    assert estimate is not None
    assert (estimate.value, estimate.how) == (
        pytest.approx((1 - 0.05074697832580877) ** 2, rel=1e-12),
        "exact",
    )


@pytest.mark.parametrize(
    ("name", "nodes", "rounds"),
    [
        ("complete", 9, 1),
        ("ring", 1, 0),
        ("ring", 16, None),
        ("exponential", 16, None),
        ("one-peer-exponential", 4, 2),
        ("one-peer-exponential", 64, 6),
        ("one-peer-exponential", 25, None),
        ("one-peer-hypercube", 32, 5),
        ("base:k=1", 25, 9),
        ("base:k=2", 25, 6),
        ("base:k=3", 25, 5),
        ("base:k=4", 25, 2),
        ("base:k=1", 65, 13),
        ("moshpit:dims=2", 1024, 2),
        ("moshpit:dims=3", 512, 3),
        ("random-matching", 16, None),
    ],
)
def test_exact_rounds_match_known_values(name: str, nodes: int, rounds: int | None) -> None:
    assert exact_rounds(schedule(name, nodes)) == rounds


@pytest.mark.parametrize(
    ("name", "nodes", "rounds"), [("star", 16, 2), ("hypercube", 16, 4), ("ring", 16, 8), ("torus", 25, 5)]
)
def test_finite_time_weights_are_exact_after_expected_rounds(name: str, nodes: int, rounds: int) -> None:
    prediction = Prediction(apply_mixing_method(schedule(name, nodes), "finite-time"))
    assert (prediction.exact_rounds, prediction.mixing_time) == (rounds, rounds)
    assert (prediction.spectral_gap, prediction.singular_gap) == (1, 1)


def test_exact_rounds_are_computed_if_schedule_does_not_declare_them() -> None:
    declared = schedule("one-peer-exponential", 16)
    undeclared = Schedule("undeclared", 16, declared.period, declared.at)
    assert undeclared.settled_after is None
    assert exact_rounds(undeclared) == 4
    repeated = Schedule("again", 16, 8, lambda round: declared.at(round))
    assert exact_rounds(repeated) == 4  # the first exact round, although the period is longer


def test_static_graph_can_be_exact_after_several_rounds() -> None:
    prediction = Prediction(load_schedule("de-bruijn", None))
    assert (prediction.exact_rounds, prediction.mixing_time, prediction.spectral_gap) == (3, 3, 1)
    assert prediction.singular_gap == pytest.approx(0, abs=1e-12)


def test_directed_mixing_time_includes_rounds_that_increase_distance() -> None:
    # All nodes receive from the first, which receives from the last. A round can increase the consensus distance.
    matrix = np.array([[0.2, 0, 0, 0.8], [0.9, 0.1, 0, 0], [0.9, 0, 0.1, 0], [0.9, 0, 0, 0.1]])
    prediction = Prediction(Schedule.from_topology(Topology.from_matrix(matrix, "one way")))
    assert prediction.singular_gap is not None
    assert prediction.singular_gap < 0
    distances = [np.linalg.norm((np.eye(4) - 0.25) @ np.linalg.matrix_power(matrix, rounds), 2) for rounds in range(60)]
    assert prediction.mixing_time == next(rounds for rounds, distance in enumerate(distances) if distance <= 1e-3)
    assert prediction.consensus_rounds is not None
    assert prediction.consensus_rounds.value == rounds_by_iteration(prediction.schedule)


@pytest.mark.parametrize("name", ["ring", "torus", "star", "exponential", "one-peer-exponential", "base:k=2"])
def test_mixing_time_is_when_distance_falls_below_threshold(name: str) -> None:
    graph_schedule = schedule(name, 12)
    time = Prediction(graph_schedule).mixing_time
    assert time is not None
    residual, norms = np.eye(12) - 1 / 12, []
    for round in range(time):
        residual = mixing_matrix(graph_schedule.at(round)) @ residual
        norms.append(np.linalg.norm(residual, 2))
    assert norms[-1] <= MIXING_THRESHOLD
    assert (
        time == 1 or graph_schedule.period != 1 or norms[-2] > MIXING_THRESHOLD
    )  # only an upper bound for periodic schedules


def test_periodic_gap_is_per_round_root_of_period_contraction() -> None:
    prediction = Prediction(schedule("one-peer-exponential", 25))  # ‖P − J‖₂ = 0.1921 after 5 rounds
    assert prediction.singular_gap == pytest.approx(1 - 0.1921 ** (1 / 5), abs=1e-4)
    assert prediction.spectral_gap == pytest.approx(prediction.singular_gap, abs=1e-9)


@pytest.mark.parametrize(("nodes", "left"), [(5, 0.2023), (6, 0.2165), (7, 0.125), (10, 0.1924), (63, 0.0156)])
def test_one_peer_exponential_is_not_exact_between_powers_of_two(nodes: int, left: float) -> None:
    prediction = Prediction(schedule("one-peer-exponential", nodes))
    assert prediction.exact_rounds is None
    assert prediction.singular_gap is not None
    assert (1 - prediction.singular_gap) ** (prediction.schedule.period or 0) == pytest.approx(left, abs=5.1e-5)


@pytest.mark.slow
def test_random_schedule_gaps_use_mean_square_contraction() -> None:
    prediction = Prediction(schedule("random-matching", 16))
    assert prediction.spectral_gap == prediction.singular_gap == pytest.approx(1 - (14 / 30) ** 0.5, rel=1e-9)
    assert prediction.estimation_method == "monte carlo"


@pytest.mark.exhaustive
def test_effective_neighbors_by_formula_exact_solution_and_sampling() -> None:
    predictions = {
        name: Prediction(schedule(name, 16)) for name in ("ring", "one-peer-exponential", "epidemic-oracle:s=4")
    }
    at_9 = {name: item.effective_neighbors(0.9) for name, item in predictions.items()}
    assert [item.how for item in at_9.values() if item] == ["formula", "exact", "monte carlo"]
    assert at_9["ring"] is not None
    assert at_9["ring"].value == pytest.approx(6.60, abs=5.1e-3)
    sampled, factor = at_9["epidemic-oracle:s=4"], 0.14667
    assert sampled is not None
    closed_form = 10 / (10 / 16 + factor / (1 - 0.9 * factor) * 15 / 16)
    assert abs(sampled.value - closed_form) < 4 * sampled.standard_error + 1e-3
    other = predictions["epidemic-oracle:s=4"].effective_neighbors(0.5)  # a γ that is not cached yet
    assert other is not None
    assert 1 < other.value < sampled.value


def test_disconnected_topology_has_no_floor_and_never_mixes() -> None:
    prediction = Prediction(Schedule.from_topology(Topology("parts", 4, ((0, 1), (2, 3)))))
    assert (prediction.noise_floor, prediction.mixing_time, prediction.exact_rounds) == (None, None, None)
    assert prediction.spectral_gap == pytest.approx(0, abs=1e-12)


@pytest.mark.slow
def test_drifting_weights_are_not_doubly_stochastic() -> None:
    assert Prediction(schedule("star", 9)).doubly_stochastic
    drifting = Prediction(apply_mixing_method(schedule("star", 9), "uniform"))
    assert not drifting.doubly_stochastic
    assert drifting.noise_floor is not None
    assert drifting.noise_floor.how == "exact"
    assert not Prediction(schedule("epidemic-local", 16)).doubly_stochastic


def test_topologies_are_ranked_by_noise_floor() -> None:
    # This is the order observed in training experiments, with chain and base:k=2 inserted.
    names = ["star", "one-peer-exponential", "complete", "chain", "ring", "torus", "exponential", "base:k=2"]
    ranked = [
        prediction.schedule.name.partition(":rows")[0] for prediction in predict([schedule(name, 25) for name in names])
    ]
    assert ranked == ["complete", "exponential", "torus", "base:k=2", "one-peer-exponential", "ring", "chain", "star"]


def test_topology_without_floor_is_ranked_last() -> None:
    disconnected = Schedule.from_topology(Topology("parts", 4, ((0, 1), (2, 3))))
    assert [prediction.schedule.name for prediction in predict([disconnected, schedule("star", 4)])] == [
        "star",
        "parts",
    ]


@pytest.mark.exhaustive
def test_large_topologies_skip_expensive_predictions() -> None:
    chain = Prediction(schedule("chain", 5000))
    assert chain.spectral_gap == pytest.approx(1.3159472e-07, rel=1e-4)
    assert (chain.noise_floor, chain.eigenvalues, chain.effective_neighbors(0.9)) == (None, None, None)
    regular = Prediction(schedule("random-regular:k=8", 4200))  # mixes quickly, so it can be simulated
    assert regular.noise_floor is not None
    assert regular.noise_floor.how == "monte carlo"
    assert regular.noise_floor.value == pytest.approx(0.148, rel=0.03)
    torus = Prediction(schedule("torus", 4096))
    assert torus.noise_floor is not None
    assert (torus.noise_floor.how, torus.noise_floor.value) == (
        "formula",
        pytest.approx(1.2569, abs=1e-4),
    )


def test_single_peer_is_always_in_consensus() -> None:
    for name in ("ring", "one-peer-exponential", "random-matching"):
        prediction = Prediction(schedule(name, 1))
        assert prediction.noise_floor is not None
        assert prediction.noise_floor.value == 0
        assert (prediction.exact_rounds, prediction.mixing_time) == (0, 0)
        neighbors = prediction.effective_neighbors(0.9)
        assert neighbors is not None
        assert neighbors.value == pytest.approx(1)


def test_slow_random_schedule_is_simulated_from_near_stationary_state() -> None:
    slow = schedule("equi-dynamic:eta=.002", 25)
    weight = 0.002 * 24 / 25
    factor = 1 - 2 * weight * (1 - weight) * (1 + 1 / 24)
    floor = factor / (1 - factor) * 24 / 25
    assert floor == pytest.approx(239.5, abs=0.06)
    assert simulate_noise(slow, rounds=20, burn_in=0).noise_floor.value == pytest.approx(floor, rel=0.03)


def test_rounds_to_simulate_grow_with_noise_persistence() -> None:
    assert rounds_to_simulate(25, 0.5) == 600
    assert rounds_to_simulate(25, 0.98) == 4900
    assert rounds_to_simulate(100_000, 0.2) == 40
    assert rounds_to_simulate(100_000, 0.9) is None
    assert rounds_to_simulate(25, 0.996) is None
    assert rounds_to_simulate(4, 1.0) is None


@pytest.mark.exhaustive
def test_schedule_too_slow_to_simulate_has_no_floor() -> None:
    for slow in (
        schedule("equi-dynamic:eta=.002", 25),
        apply_mixing_method(schedule("random-matching", 26), "lazy:keep=.995"),
    ):
        prediction = Prediction(slow)
        assert (prediction.noise_floor, prediction.effective_neighbors(0.9)) == (None, None)


@pytest.mark.exhaustive
def test_random_rounds_are_sampled_once_for_links_and_contraction() -> None:
    sampled_rounds: list[int] = []
    original = schedule("random-matching", 26)
    # append returns None
    counting = Schedule("counting", 26, None, lambda round: sampled_rounds.append(round) or original.at(round))  # type: ignore[func-returns-value]
    prediction = Prediction(counting)
    assert prediction.links == link_statistics(original)
    assert prediction.contraction == contraction(original)
    assert prediction.doubly_stochastic
    assert sampled_rounds == list(range(400))


@pytest.mark.exhaustive
def test_exact_rounds_of_large_schedule_are_found_or_marked_unknown() -> None:
    hypercube = [schedule("one-peer-hypercube", 2048).at(round) for round in range(11)]
    prediction = Prediction(periodic_schedule("turns", hypercube))
    assert (prediction.exact_rounds, prediction.exact_unknown) == (11, False)
    nodes = np.arange(2048)  # a de Bruijn graph, exact after 11 rounds
    arcs = np.concatenate([np.stack([nodes, (2 * nodes + bit) % 2048], axis=1) for bit in (0, 1)])
    arcs = arcs[arcs[:, 0] != arcs[:, 1]]
    bruijn = Topology.from_weighted_edges("de-bruijn", 2048, arcs, np.full(len(arcs), 0.5), directed=True)
    unknown = Prediction(Schedule.from_topology(bruijn))
    assert (unknown.exact_rounds, unknown.exact_unknown) == (None, True)
    for name in ("ring", "exponential", "random-regular"):
        never = Prediction(schedule(name, 2048))
        assert (never.exact_rounds, never.exact_unknown) == (None, False)
    assert Prediction(schedule("one-peer-exponential", 5000)).exact_unknown


def rounds_by_iteration(graph_schedule: Schedule) -> int:
    """Average until no initial models keep more than 1 % of their distance from their average."""
    models, rounds = np.eye(graph_schedule.nodes), 0
    while np.linalg.norm(models - models.mean(axis=0), 2) > 0.01:
        models = mixing_matrix(graph_schedule.at(rounds)) @ models
        rounds += 1
    return rounds


@pytest.mark.parametrize(
    ("name", "nodes"),
    [
        ("ring", 16),
        ("torus", 16),
        ("complete", 16),
        ("star", 9),
        ("exponential", 12),
        ("one-peer-exponential", 12),
        ("one-peer-exponential", 16),
        ("base:k=2", 11),
    ],
)
def test_consensus_rounds_match_iteration(name: str, nodes: int) -> None:
    estimate = Prediction(schedule(name, nodes)).consensus_rounds
    assert estimate is not None
    assert (estimate.value, estimate.how) == (rounds_by_iteration(schedule(name, nodes)), "exact")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["random-matching", "epidemic-local"])
def test_consensus_rounds_of_random_schedule_match_mean_square_of_trials(name: str) -> None:
    graph_schedule, trials, length = schedule(name, 16), 30, 25
    squares = np.zeros(length)
    for trial in range(trials):
        models = np.eye(16)
        for round in range(length):
            models = mixing_matrix(graph_schedule.at(trial * length + round)) @ models
            squares[round] += ((models - models.mean(axis=0)) ** 2).sum() / 15 / trials
    estimate = Prediction(graph_schedule).consensus_rounds
    assert estimate is not None
    assert estimate.value == pytest.approx(1 + np.flatnonzero(squares <= 1e-4)[0], abs=1)
