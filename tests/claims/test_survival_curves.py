"""Checks survival curves, their intervals and the log-rank test against known distributions and the pooled rows."""

from collections import defaultdict

import numpy as np
import pandas as pd
import pytest
from scipy import stats

from p2pfl.fits.requests.request import FitError
from tests.support.claims import assert_coverage, assert_valid_test, repeated
from tests.support.fits import fit_study, pooled_survival

MEAN_MONTHS, END = 30, 36


def trial(seed, rows, hazard_ratio=1.0, hospitals=1):
    """Simulate staggered entry. Arm 1 began to recruit later, and loses patients five times as fast as arm 0."""
    rng, arm = np.random.default_rng(seed), np.arange(rows) % 2
    death = rng.exponential(MEAN_MONTHS / hazard_ratio**arm)
    leaves = np.minimum(rng.uniform(24 - 21 * arm, 72 - 36 * arm), rng.exponential(300 / 5**arm))
    columns = {"arm": arm, "months": np.minimum(death, leaves), "died": (death <= leaves) * 1}
    return pd.DataFrame(columns | {"hospital": rng.integers(hospitals, size=rows)})


def estimate(table, intervals=END, group="arm"):
    return fit_study(table, "kaplan-meier", f"Surv(months, died) ~ {group}", (0, END, intervals))


def pooled_p_value(table):
    censored = (table["died"] == 0) | (table["months"] > END)
    arms = (table["arm"] == arm for arm in (0, 1))
    return stats.logrank(*(stats.CensoredData.right_censored(table["months"][a], censored[a]) for a in arms)).pvalue


@pytest.mark.slow
@repeated(15)
@pytest.mark.parametrize("hazard_ratio", [1.0, 0.6])
@pytest.mark.parametrize(("intervals", "hospitals"), [(36, 1), (9, 3)], ids=["pooled", "stratified"])
def test_log_rank_test_and_pointwise_intervals(studies, hazard_ratio, intervals, hospitals):
    tables = [trial(seed, 300, hazard_ratio, hospitals) for seed in range(studies)]
    results = [estimate(table, intervals) for table in tables]
    assert np.mean([result.log_rank.is_stratified for result in results]) == pytest.approx(int(hospitals > 1), abs=0.2)
    p_values = np.array([result.log_rank.p_value for result in results])
    if hazard_ratio == 1:
        assert_valid_test(p_values, "log-rank")
    else:
        power, pooled = np.mean(p_values < 0.05), np.mean([pooled_p_value(table) < 0.05 for table in tables])
        print(f"claim: log-rank power {power:.1%}, pooled {pooled:.1%}")
        assert power >= pooled - max(0.05, 2.5 / studies)
    covered = defaultdict(list)
    for result in results:
        for arm, (_, curve) in enumerate(result.table.groupby("group")):
            time, low, high = curve[["time", "low", "high"]].to_numpy().T
            truth = np.exp(-time * hazard_ratio**arm / MEAN_MONTHS)
            for name, index in {"first": 0, "middle": len(time) // 2, "last": -1}.items():
                covered[f"{name} value of arm {arm}"].append(low[index] <= truth[index] <= high[index])
    for name, values in covered.items():
        assert_coverage(values, name)


@pytest.mark.slow
@repeated(15)
def test_dropout_right_after_each_grid_point_causes_no_false_claims(studies):
    """This is the worst case for counts on a grid, and a large study makes the smallest bias significant."""
    p_values, covered = [], []
    for seed in range(studies):
        rng, arm = np.random.default_rng(seed), np.arange(8000) % 2
        death, leaves = rng.exponential(MEAN_MONTHS, 8000), np.where(arm, 4 * rng.integers(12, size=8000) + 0.01, 99)
        result = estimate(pd.DataFrame({"arm": arm, "months": np.minimum(death, leaves), "died": death <= leaves}), 9)
        last = result.table.iloc[-1]
        p_values.append(result.log_rank.p_value)
        covered.append(last["low"] <= np.exp(-last["time"] / MEAN_MONTHS) <= last["high"])
    assert_valid_test(p_values, "log-rank")
    assert_coverage(covered, "last value")


@pytest.mark.slow
@repeated(40)
def test_refusing_groups_with_few_events_selects_no_false_positives(studies):
    """The small arm expects 7 events, so its curve is released only if it has unusually many."""
    rng, arm, curves, models = np.random.default_rng(0), np.arange(1000) < 100, [], []
    while len(curves) < studies:
        months = rng.exponential(500, 1000)
        if (months[arm] <= END).sum() >= 10:
            table = pd.DataFrame({"arm": arm, "months": np.minimum(months, END), "died": months <= END})
            curves.append(estimate(table, 6))
            method, outcome = [("cox", "Surv(months, died)"), ("logistic", "died")][len(curves) % 2]
            models.append(fit_study(table, method, f"{outcome} ~ arm"))
    assert_valid_test([result.log_rank.p_value for result in curves if result.log_rank], "log-rank")

    def is_right_or_noted(result, truth):
        last = result.table.iloc[-1]
        return last["low"] <= truth <= last["high"] or "only by chance" in " ".join(result.notes)

    assert_coverage([is_right_or_noted(result, np.exp(-END / 500)) for result in curves], "survival, or has the note")
    assert_coverage([is_right_or_noted(result, 0) for result in models], "coefficient, or has the note")


@pytest.mark.slow
@repeated(40)
def test_last_interval_covers_the_truth_after_most_patients_are_lost(studies):
    covered = []
    for seed in range(studies):
        death, leaves = np.random.default_rng(seed).exponential([[600], [6]], (2, 3000))
        table = pd.DataFrame({"months": np.minimum(death, leaves), "died": death <= leaves})
        last = estimate(table, group="1").table.iloc[-1]
        covered.append(last["low"] <= np.exp(-last["time"] / 600) <= last["high"])
    assert_coverage(covered, "last value")


@pytest.mark.slow
def test_stratified_test_is_refused_if_an_owner_with_one_arm_costs_too_much_power():
    table = trial(0, 600, 0.6, hospitals=3)
    assert estimate(table, 9).log_rank.is_stratified
    table.loc[table.index % 4 == 0, "hospital"] = 3
    assert estimate(table, 9).log_rank is None


@pytest.mark.slow
@repeated(30)
def test_every_grid_is_within_three_points_of_the_pooled_estimate_or_refused(studies):
    errors = []
    for seed in range(studies):
        rng = np.random.default_rng(seed)
        rows, intervals = int(rng.choice([60, 200, 2000])), int(rng.choice([1, 3, 6, 12, 36]))
        death, leaves = (rng.weibull(rng.uniform(0.4, 4), rows) * rng.uniform(15, 50) for _ in range(2))
        table = pd.DataFrame({"months": np.minimum(death, leaves).round(seed % 3), "died": death <= leaves})
        try:
            curve = estimate(table, intervals, "1").table
        except FitError:
            continue
        errors.append(np.abs(curve["survival"] - pooled_survival(table, curve["time"])).max())
    assert len(errors) > studies / 2
    assert max(errors) <= 0.03


@pytest.mark.slow
def test_monthly_curve_and_its_plot_show_only_values_of_the_pooled_estimate():
    table = trial(0, 240, 0.6, hospitals=3)
    result = estimate(table)
    axes = result.plot().axes[0]
    colors = dict.fromkeys(line.get_color() for line in axes.lines)
    for (_, rows), color in zip(table.groupby("arm"), colors, strict=True):
        times, survival = np.vstack([line.get_xydata() for line in axes.lines if line.get_color() == color]).T
        assert len(times) >= 3
        np.testing.assert_allclose(survival, pooled_survival(rows, times), atol=0.02)
