"""Tests that metrics against time are those of each peer's latest model."""

import numpy as np
import pandas as pd
import pytest

from p2pfl.analysis import measures
from p2pfl.analysis.loading.time_axis import finish_times
from p2pfl.analysis.plots.curves import plot_curves, plot_peer_accuracy
from p2pfl.analysis.plots.x_axes import choose_x_axes
from tests.support.synthetic_runs import stub_run


def run_of(round_s, clock="simulated_time_s", rounds=None, evaluate_every=1):
    """Return a run in which a peer's accuracy is a tenth of its finished rounds, and its losses are the rest to 1."""
    rows = []
    for peer, seconds in round_s.items():
        for round in (rounds or {}).get(peer, range(8)):
            time = seconds * (round + 1) if clock == "simulated_time_s" else seconds
            rows.append({"peer": peer, "round": round, clock: time, "train_loss": 0.9 - round / 10})
            if (round + 1) % evaluate_every == 0:
                rows[-1] |= {"test_accuracy": (round + 1) / 10, "test_loss": 0.9 - round / 10}
    return stub_run(rows)


@pytest.mark.slow
@pytest.mark.parametrize(("clock", "cost"), [("simulated_time_s", "simulated_s"), ("wall_time_s", "wall_s")])
def test_curves_and_target_use_the_models_that_exist_at_each_moment(clock, cost):
    round_s = {"a": 1.0, "b": 1.125, "c": 1.4375, "slow": 50.5}
    curve = measures.curves(run_of(round_s, clock))

    def accuracies(time):
        return np.minimum(8, np.floor(np.asarray(time)[:, None] / [*round_s.values()])) / 10

    time, percent = plot_curves({"run": curve}, costs=[cost]).axes[0].lines[0].get_data()
    assert np.asarray(percent) == pytest.approx(100 * accuracies(time).mean(axis=1))
    time, loss = plot_curves({"run": curve}, "train_loss", [cost]).axes[0].lines[0].get_data()
    assert np.asarray(loss) == pytest.approx(np.where(time < 50.5, np.nan, 1 - accuracies(time).mean(1)), nan_ok=True)
    assert list(plot_peer_accuracy(curve, [cost]).axes[0].lines[0].get_xdata()) == list(time)
    worst = np.where(time < 50.5, np.nan, accuracies(time).min(axis=1))
    assert curve["latest_accuracy_worst"].to_numpy() == pytest.approx(worst, nan_ok=True)
    moments = np.arange(0, 20, 1 / 16)
    reached = moments[accuracies(moments).mean(axis=1) >= 0.4 - 1e-9][0]
    costs = measures.cost_to_target(curve, 0.4)
    assert (costs[cost], costs["rounds"]) == (pytest.approx(reached, rel=0.05), pytest.approx(4))
    assert cost in choose_x_axes([curve], runs=[])[0]


@pytest.mark.slow
@pytest.mark.parametrize("evaluate_every", [1, 4])
@pytest.mark.parametrize("seconds", [0.0, 2.0])
def test_synchronous_peers_have_the_same_curve_against_time_and_rounds(evaluate_every, seconds):
    rounds = {"leaves": range(5), "joins": range(5, 8)}
    run = run_of(dict.fromkeys(["a", "b", *rounds], seconds), rounds=rounds, evaluate_every=evaluate_every)
    run.metrics.loc[run.metrics["peer"].isin(rounds), ["test_accuracy", "test_loss", "train_loss"]] /= 2
    curve = measures.curves(run)
    for name in ("accuracy", "accuracy_worst", "accuracy_p5", "test_loss", "train_loss"):
        pd.testing.assert_series_equal(curve[f"latest_{name}"], curve[name], check_names=False)
    assert curve["trained_at_s"].equals(curve["simulated_s"])
    assert curve["evaluated_at_s"].equals(curve["simulated_s"].where(curve["accuracy"].notna()))


def test_run_without_accuracy_has_none_against_time():
    run = run_of({"fast": 1.0, "slow": 20.0})
    run.metrics["test_accuracy"] = np.nan
    assert measures.curves(run)["latest_accuracy"].isna().all()


@pytest.mark.slow
@pytest.mark.parametrize(("slow_s", "is_drawn"), [(1.1, True), (50.0, False)])
def test_averaged_model_is_not_drawn_against_time_if_peers_are_rounds_apart(slow_s, is_drawn):
    curve = measures.curves(run_of({"a": 1.0, "slow": slow_s})).assign(mean_model_accuracy=0.95, accuracy_worst=0.0)
    by_round, by_time = plot_peer_accuracy(curve, ["rounds", "simulated_s"]).axes
    assert len(by_round.lines) - len(by_time.lines) == (not is_drawn)


@pytest.mark.parametrize(
    ("rounds", "expected"),
    [
        pytest.param({"a": [(9, 8), (1, 0.1)], "late": [(1, 0.1), (1, 0.1)]}, [9, 10], id="late start"),
        pytest.param({"a": [(2, 1.9), (1, 0.1)], "slow": [(8, 0.01), (1, 0.1)]}, [2, 3], id="slow first round"),
        pytest.param({"a": [(1, 0.1), (8, 7)], "next": [(8, 7), (1, 0.1)], "slow": [(8, 0)] * 2}, [1, 9], id="chain"),
        pytest.param({"a": [(2, 1), (7, 6)], "slow link": [(8, 7), (1, 0.1)]}, [2, 9], id="slow download"),
    ],
)
def test_clock_is_shifted_only_by_a_late_start(rounds, expected):
    rows = pd.DataFrame(
        {"peer": peer, "round": round, "wall_time_s": wall_s, "wait_s": wait_s, "simulated_time_s": np.nan}
        for peer, times in rounds.items()
        for round, (wall_s, wait_s) in enumerate(times)
    )
    peer = "late" if "late" in rounds else "a"
    assert finish_times(rows)[rows["peer"] == peer].tolist() == pytest.approx(expected, abs=0.02)
