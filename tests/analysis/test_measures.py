"""Tests for run metrics, their theoretical predictions, and statistics over a few seeds."""

import numpy as np
import pandas as pd
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.analysis import measures
from p2pfl.analysis.consensus import (
    consensus_distance,
    implied_drift,
    predicted_contraction,
    predicted_distance,
)
from p2pfl.analysis.loading.interface import members
from p2pfl.analysis.measures import (
    baseline_accuracies,
    cost_to_target,
    curves,
    final_accuracy,
    jain_index,
    label_heterogeneity,
    spread,
    steady_state_mean,
    volume,
)
from p2pfl.analysis.statistics import holm, mean_std, paired, spearman
from p2pfl.errors import DataError, UsageError
from p2pfl.graphs import named
from p2pfl.graphs.mixing import mixing_matrix
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.weighting import apply_mixing_method
from tests.support.messages import mentions, naming
from tests.support.synthetic_runs import PARAMETERS, PARTITION_HEADER, SHARE_BYTES, stub_run, synthetic_run

RING_16_FLOOR = 1.47208  # noise floor of a ring of 16 peers for unit noise


TWO_ROUNDS = [
    {"round": 0, "peer": "b", "steps": 10, "bytes_sent": 100, "wall_time_s": 1.0, "test_accuracy": 0.4},
    {"round": 0, "peer": "a", "steps": 20, "bytes_sent": 300, "wall_time_s": 2.0, "test_accuracy": 0.6},
    {"round": 1, "peer": "a", "steps": 20, "bytes_sent": 300, "wall_time_s": 2.0, "test_accuracy": 0.8},
    {"round": 1, "peer": "b", "steps": 10, "bytes_sent": 100, "wall_time_s": 5.0, "test_accuracy": 0.8},
]


def test_curves_accumulate_costs_and_summarize_accuracy() -> None:
    curve = curves(stub_run(TWO_ROUNDS))
    assert curve["rounds"].tolist() == [1, 2]
    assert curve["steps"].tolist() == [15, 30]
    assert curve["bytes"].tolist() == [200, 400]
    assert curve["bytes_total"].tolist() == [400, 800]
    assert curve["wall_s"].tolist() == [2, 6]
    assert curve["accuracy"].tolist() == pytest.approx([0.5, 0.8])
    assert curve["accuracy_worst"].tolist() == [0.4, 0.8]
    assert curve["accuracy_p5"].tolist() == pytest.approx([0.41, 0.8])
    assert curve["accuracy_std"].tolist() == pytest.approx([0.1, 0])
    assert curve["accuracy_jain"].tolist() == pytest.approx([1 / (2 * 0.52), 1])
    assert curve["mean_model_accuracy"].isna().all()


def test_costs_of_absent_peer_remain_in_totals() -> None:
    curve = curves(stub_run([*TWO_ROUNDS[:2], TWO_ROUNDS[2]]))
    assert curve["bytes_total"].tolist() == [400, 700]
    assert curve["bytes"].tolist() == [200, 350]
    assert curve["peers"].tolist() == [2, 1]


@pytest.mark.slow
def test_rounds_without_evaluation_have_no_accuracy() -> None:
    curve = curves(synthetic_run(evaluate_every=4, rounds=6, peers=4))
    assert curve["accuracy"].notna().tolist() == [False, False, False, True, False, True]
    assert curve["consensus_distance"].notna().all()
    assert curve["mean_model_accuracy"].notna().sum() == 2
    assert curve["relative_distance"].notna().all()


@pytest.mark.slow
def test_live_run_has_consensus_distance_only_in_last_round() -> None:
    curve = curves(stub_run(TWO_ROUNDS, summary={"consensus_distance": 0.25}))
    assert curve["consensus_distance"].isna().tolist() == [True, False]
    assert curve["consensus_distance"].iloc[-1] == 0.25


def test_run_without_rounds_is_rejected() -> None:
    empty_run = stub_run(TWO_ROUNDS)
    empty_run.metrics = empty_run.metrics.iloc[:0]
    with pytest.raises(DataError, match="completed no round"):
        curves(empty_run)


def test_peers_are_ordered_by_seat() -> None:
    partition = pd.DataFrame([("b", "x", 1), ("a", "x", 1)], columns=PARTITION_HEADER)
    assert members(stub_run(TWO_ROUNDS, partition=partition)) == ("b", "a")
    assert final_accuracy(stub_run(TWO_ROUNDS, partition=partition)).index.tolist() == ["b", "a"]
    assert members(synthetic_run(peers=12, rounds=1))[-2:] == ("10", "11")


def test_final_accuracy_excludes_peer_that_left_early() -> None:
    assert final_accuracy(stub_run(TWO_ROUNDS[:3])).to_dict() == {"a": 0.8}


def test_jain_index_of_known_distributions() -> None:
    assert jain_index([1, 0, 0, 0]) == 0.25
    assert jain_index([0.3, 0.3]) == pytest.approx(1)
    assert np.isnan(jain_index([0, 0]))


@pytest.mark.exhaustive
@given(st.lists(st.floats(0.01, 1), min_size=1, max_size=30), st.floats(0.1, 10))
def test_jain_index_is_bounded_and_scale_invariant(values: list[float], scale: float) -> None:
    index = jain_index(values)
    assert 1 / len(values) - 1e-12 <= index <= 1 + 1e-12
    assert jain_index([scale * value for value in values]) == pytest.approx(index)


def test_spread_ignores_peers_without_value() -> None:
    stats = spread([0.2, 0.4, np.nan])
    assert (stats.mean, stats.worst, stats.p5) == pytest.approx((0.3, 0.2, 0.21))
    assert stats.std == pytest.approx(0.1)
    with pytest.raises(DataError, match="run was evaluated"):
        spread([np.nan])


def test_cost_to_target_is_interpolated_between_evaluations() -> None:
    costs = cost_to_target(curves(stub_run(TWO_ROUNDS)), 0.65)
    assert costs == pytest.approx({"rounds": 1.5, "steps": 22.5, "bytes": 300, "wall_s": 4, "simulated_s": None})


@pytest.mark.slow
def test_target_reached_at_first_evaluation_uses_its_cost() -> None:
    assert cost_to_target(curves(stub_run(TWO_ROUNDS)), 0.3)["rounds"] == 1


def test_cost_to_target_uses_first_crossing() -> None:
    up_and_down = [{"round": r, "peer": "a", "test_accuracy": a} for r, a in enumerate((0.1, 0.6, 0.3, 0.9))]
    assert cost_to_target(curves(stub_run(up_and_down)), 0.6)["rounds"] == pytest.approx(2)


def test_unreached_target_has_no_cost() -> None:
    assert set(cost_to_target(curves(stub_run(TWO_ROUNDS)), 0.9).values()) == {None}


@pytest.mark.slow
def test_interpolation_skips_unevaluated_rounds() -> None:
    rows = [{"round": r, "peer": "a", "steps": 1, "test_accuracy": a} for r, a in enumerate((0.2, np.nan, np.nan, 0.8))]
    assert cost_to_target(curves(stub_run(rows)), 0.5)["steps"] == pytest.approx(2.5)


def test_cost_to_target_is_none_if_unmeasured_before_target() -> None:
    curve = pd.DataFrame({"accuracy": [0.5, 0.7], "simulated_s": [np.nan, 3.0]})
    curve[["rounds", "steps", "bytes", "wall_s"]] = [[1.0] * 4, [3.0] * 4]
    assert cost_to_target(curve, 0.6)["simulated_s"] is None
    assert cost_to_target(curve, 0.6)["rounds"] == pytest.approx(2)
    assert cost_to_target(curve, 0.7)["simulated_s"] == 3


@pytest.mark.parametrize("target", [0, 1.5, 90, float("nan")])
def test_target_must_be_fraction(target: float) -> None:
    with pytest.raises(UsageError, match=r"0\.9 for 90 %"):
        cost_to_target(curves(stub_run(TWO_ROUNDS)), target)


def test_ring_traffic_matches_formula() -> None:
    run = synthetic_run("ring", peers=6, rounds=5)
    traffic = volume(run)
    assert traffic.total == 6 * 2 * 5 * SHARE_BYTES
    assert traffic.per_round == 12 * SHARE_BYTES
    assert traffic.analytic_per_round == 6 * 2 * 4 * PARAMETERS
    assert len(traffic.by_edge) == 12
    assert set(traffic.by_edge["bytes"]) == {5 * SHARE_BYTES}


def test_star_hub_is_busiest_peer() -> None:
    traffic = volume(synthetic_run("star", peers=6, rounds=5))
    assert traffic.busiest == ("0", 5 * 5 * SHARE_BYTES)


def test_float64_doubles_expected_traffic() -> None:
    assert (
        volume(synthetic_run("ring", peers=6, rounds=2, dtype="float64")).analytic_per_round == 6 * 2 * 8 * PARAMETERS
    )


def test_references_include_only_recorded_baseline_accuracies() -> None:
    assert baseline_accuracies(synthetic_run(rounds=1)) == {"alone": 0.2, "pooled": 0.98}
    assert baseline_accuracies(stub_run(TWO_ROUNDS, summary={"accuracy": None, "alone": {"mean": 1.2}})) == {}


def test_label_heterogeneity_of_disjoint_labels() -> None:
    split = pd.DataFrame([("a", "x", 10), ("b", "y", 10), ("a", "y", 0)], columns=PARTITION_HEADER)
    heterogeneity = label_heterogeneity(stub_run(TWO_ROUNDS, partition=split))
    assert heterogeneity is not None
    assert (heterogeneity.total_variation, heterogeneity.effective_classes, heterogeneity.gini) == pytest.approx(
        (0.5, 1, 0)
    )


def test_settled_value_is_mean_of_last_tenth() -> None:
    assert steady_state_mean(pd.Series([9.0] * 18 + [1.0, 3.0])) == 2
    assert steady_state_mean(pd.Series([5.0, 4.0, np.nan])) == 4
    assert np.isnan(steady_state_mean(pd.Series([np.nan])))


def test_consensus_distance_of_two_models() -> None:
    assert consensus_distance([[0.0, 3.0], [2.0, 3.0]]) == 1
    assert consensus_distance([[0.5, 3.0], [1.5, 3.0]]) == 0.25


def test_predicted_ring_contraction_is_squared_second_eigenvalue() -> None:
    contraction = predicted_contraction([mixing_matrix(named.build("ring", 16))])
    eigenvalues = 1 / 3 + 2 / 3 * np.cos(2 * np.pi * np.arange(16) / 16)
    assert contraction["worst"] == pytest.approx((1 - 0.050747) ** 2, abs=1e-6)
    assert contraction["white"] == pytest.approx((np.square(eigenvalues).sum() - 1) / 15)


def test_complete_graph_contracts_distance_to_zero() -> None:
    assert predicted_contraction([mixing_matrix(named.build("complete", 5))]) == pytest.approx({"worst": 0, "white": 0})


def test_white_noise_contracts_as_predicted() -> None:
    matrix = mixing_matrix(named.build("torus", 16))
    x = np.random.default_rng(0).standard_normal((16, 20_000))
    ratio = consensus_distance(matrix @ x) / consensus_distance(x)
    assert ratio == pytest.approx(predicted_contraction([matrix])["white"], rel=0.02)


@pytest.mark.parametrize("matrix", [np.full((2, 2), 0.5), np.array([[1.0, 0.0], [1.0, 0.0]])])
def test_identical_weight_rows_give_consensus_even_if_average_shifts(matrix: np.ndarray) -> None:
    assert predicted_contraction([matrix]) == pytest.approx({"worst": 0, "white": 0})


def test_non_doubly_stochastic_weights_contract_as_predicted() -> None:
    matrix = mixing_matrix(apply_mixing_method(Schedule.from_topology(named.build("star", 16)), "uniform").at(0))
    x = np.random.default_rng(0).standard_normal((16, 20_000))
    assert predicted_contraction([matrix])["white"] == pytest.approx(0.246, abs=2e-3)
    ratio = consensus_distance(matrix @ x) / consensus_distance(x)
    assert ratio == pytest.approx(predicted_contraction([matrix])["white"], rel=0.02)
    assert predicted_contraction([matrix])["worst"] <= 1


def test_predicted_distance_converges_to_noise_floor() -> None:
    schedule = named.schedule("ring", 16)
    eigenvalues = 1 / 3 + 2 / 3 * np.cos(2 * np.pi * np.arange(1, 16) / 16)
    # E‖x_i − x_j‖² between ring neighbors before averaging, in the stationary state of x ← W(x + noise).
    variance, correlation = 1 + eigenvalues**2 / (1 - eigenvalues**2), np.cos(2 * np.pi * np.arange(1, 16) / 16)
    neighbor_distance = 2 / 16 * float((variance * (1 - correlation)).sum())
    predicted = predicted_distance(schedule, [neighbor_distance] * 400)
    assert predicted is not None
    assert predicted[-1] == pytest.approx(RING_16_FLOOR, abs=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("topology", ["ring", "star", "torus"])
def test_predicted_distance_matches_simulated_independent_noise(topology: str) -> None:
    schedule, generator = named.schedule(topology, 16), np.random.default_rng(1)
    matrix = mixing_matrix(schedule.at(0))
    x, neighbor_distances, distances = np.zeros((16, 4000)), [], []
    for round in range(30):
        x = x + (1 + round % 3) * generator.standard_normal(x.shape)
        graph = schedule.at(round)
        neighbor_distances.append(
            float(np.mean([np.mean([np.sum((x[i] - x[j]) ** 2) for j in graph.sources(i)]) for i in range(16)]))
        )
        x = matrix @ x
        distances.append(consensus_distance(x))
    predicted = predicted_distance(schedule, neighbor_distances)
    assert predicted is not None
    assert np.abs(predicted / distances - 1).max() < 0.05


@pytest.mark.slow
def test_predicted_distance_matches_simulation_with_overlap() -> None:
    schedule, generator = named.schedule("ring", 16), np.random.default_rng(1)
    matrix = mixing_matrix(schedule.at(0))
    x, neighbor_distances, distances = np.zeros((16, 4000)), [], []
    for round in range(31):
        graph = schedule.at(round)
        neighbor_distances.append(
            float(np.mean([np.mean([np.sum((x[i] - x[j]) ** 2) for j in graph.sources(i)]) for i in range(16)]))
        )
        x = matrix @ x
        x += (0 if round == 30 else 2) * generator.standard_normal(x.shape)
        distances.append(consensus_distance(x))
    full_run = predicted_distance(schedule, [*neighbor_distances[:29], neighbor_distances[30]], 30)
    assert full_run is not None
    assert np.abs(full_run / [*distances[:29], distances[30]] - 1).max() < 0.05
    stopped_run = predicted_distance(schedule, neighbor_distances[:20], 30)
    assert stopped_run is not None
    assert np.abs(stopped_run / distances[:20] - 1).max() < 0.05


def test_predicted_distance_decays_below_rounding_error() -> None:
    predicted = predicted_distance(named.schedule("torus", 16), [2.0, *[np.nan] * 60])
    assert predicted is not None
    assert predicted[60] == pytest.approx(predicted[30] * 0.36**30, rel=0.01)  # (1 − gap)² per round, with gap = 0.4


def test_predicted_distance_contracts_in_unmeasured_rounds() -> None:
    predicted = predicted_distance(named.schedule("ring", 5), [2.0, np.nan, np.nan])
    assert predicted is not None
    assert predicted[0] > predicted[1] > predicted[2] > 0


def test_distance_is_not_predicted_for_large_networks() -> None:
    assert predicted_distance(named.schedule("ring", 600), [1.0]) is None


def test_implied_drift_is_distance_divided_by_noise_floor() -> None:
    assert implied_drift(3.0, 1.5) == 2
    assert np.isnan(implied_drift(1.0, 0.0))


def test_mean_and_std_over_seeds() -> None:
    assert str(mean_std([1.0, 3.0])) == "2 ± 1.4"
    assert mean_std([1.0]).std is None
    assert mean_std([1.0, np.nan]).n == 1
    with pytest.raises(UsageError, match="no value"):
        mean_std([])


def test_paired_test_matches_results_by_seed() -> None:
    a, b = {0: 0.95, 1: 0.90, 2: 0.86, 9: 0.1}, {1: 0.89, 2: 0.84, 0: 0.92}
    result = paired(a, b)
    assert result.n == 3
    assert result.difference == pytest.approx(0.02)
    assert result.t_p == pytest.approx(0.07418, abs=1e-5)  # t = 2√3 with two degrees of freedom
    assert result.wilcoxon_p == pytest.approx(0.25)
    assert result.interval == pytest.approx((0.02 - 0.0248414, 0.02 + 0.0248414), abs=1e-6)
    assert "cannot be below 0.25" in result.note


def test_paired_test_matches_series_by_index() -> None:
    a = pd.Series({0: 0.95, 1: 0.90, 2: 0.86, 3: None}, dtype="Float64").rename_axis("seed")
    b = pd.Series({3: 0.5, 1: 0.89, 2: 0.84, 0: 0.92})
    result = paired(a, b)
    assert (result.n, result.t_p) == (3, pytest.approx(0.07418, abs=1e-5))
    with pytest.raises(UsageError, match=naming("2", "more than once")):
        paired(a, b.rename({0: 2}))
    with pytest.raises(UsageError, match=naming("seed", "round")):
        paired(a, b.rename_axis("round"))
    with pytest.raises(UsageError, match=naming("set_index")):  # two selections of the rows of one table
        paired(b.iloc[:2], b.iloc[2:])


def test_paired_test_needs_more_than_one_seed() -> None:
    result = paired({0: 0.5}, {0: 0.4})
    assert (result.t_p, result.interval) == (None, None)
    assert "no significance test" in result.note


def test_t_test_is_undefined_for_equal_differences() -> None:
    result = paired({0: 0.5, 1: 0.6}, {0: 0.4, 1: 0.5})
    assert result.t_p is None
    assert "undefined" in result.note
    assert paired({0: 0.5, 1: 0.6}, {0: 0.5, 1: 0.6}).wilcoxon_p is None


def test_paired_test_is_corrected_for_overlapping_folds() -> None:
    a, b = {0: 0.95, 1: 0.90, 2: 0.86}, {0: 0.92, 1: 0.89, 2: 0.84}
    plain, corrected = paired(a, b), paired(a, b, folds=3)
    assert corrected.difference == plain.difference
    wider = ((1 / 3 + 1 / 2) / (1 / 3)) ** 0.5
    assert corrected.interval == pytest.approx((0.02 - wider * 0.0248414, 0.02 + wider * 0.0248414), abs=1e-6)
    assert corrected.t_p == pytest.approx(0.15983, abs=1e-5)  # t = 2√3 / √2.5
    assert corrected.wilcoxon_p is None
    assert mentions(corrected.note, "training data", "overlapping")


def test_paired_test_with_seven_seeds_has_no_caveat() -> None:
    assert paired({s: s + 1.0 for s in range(7)}, {s: 0.9 * s for s in range(7)}).note == ""


def test_paired_test_without_common_seed_is_rejected() -> None:
    with pytest.raises(UsageError, match=naming("same seeds")):
        paired({0: 1.0}, {1: 1.0})


def test_holm_correction_scales_by_rank_and_preserves_order() -> None:
    assert holm([0.01, None, 0.04, 0.03]) == [pytest.approx(0.03), None, pytest.approx(0.06), pytest.approx(0.06)]
    assert holm([0.9, 0.8]) == [1, 1]


def test_spearman_depends_only_on_ranks() -> None:
    assert spearman([1, 2, 3, 4], [1, 10, 100, 1000]).rho == pytest.approx(1)
    assert spearman([1, 2, 3], [3, 2, 1]).rho == pytest.approx(-1)
    assert spearman([1, 2, 3, 4], [1, 10, 100, 1000]).p == pytest.approx(2 / 24)  # 2 of the 24 permutations
    result = spearman([1, 2, 3, np.nan], [1, 3, 2, 9])
    assert (result.rho, result.n) == (pytest.approx(0.5), 3)


def test_spearman_is_undefined_for_short_or_constant_input() -> None:
    assert spearman([1, 2], [1, 2]).rho is None
    assert spearman([1, 2, 3], [5, 5, 5]).rho is None
    with pytest.raises(UsageError, match="2 predictions for 1"):
        spearman([1, 2], [1])


def test_shares_per_round_are_averaged_over_periodic_schedule() -> None:
    run = synthetic_run("ring", peers=4, rounds=4)
    alternating = Schedule("turns", 4, 2, lambda t: named.build("ring" if t else "complete", 4))
    assert measures.shares_per_round(alternating, 4) == (12 + 8) / 2
    assert measures.shares_per_round(run.recipe.schedule(4), 4) == 8
