"""Checks the p-values and intervals of regressions against the coefficients that generated the data."""

import numpy as np
import pandas as pd
import pytest
from scipy import special, stats

from tests.support.claims import assert_coverage, assert_valid_test, repeated
from tests.support.fits import fit_study, independently, run_study

ROWS = 240
TRUTH = {"intercept": -0.2, "treated": -0.5, "dose": 0.4, "placebo": 0.0, "noise": 0.0}
TERMS = " + ".join(list(TRUTH)[1:])


def simulate(method, seed, *, dispersion=1.0, time_step=1e-9):
    """Fit one study. Linear residuals are skewed. Survival has staggered entry, unequal dropout and unequal sites."""
    rng = np.random.default_rng(seed)
    table = {name: rng.integers(2, size=ROWS) for name in ("treated", "placebo")}
    table |= {name: rng.normal(size=ROWS) for name in ("dose", "noise")}
    predictor = TRUTH["intercept"] + sum(TRUTH[name] * values for name, values in table.items())
    if method == "linear":
        table["y"] = predictor + rng.exponential(size=ROWS) - 1
    elif method == "logistic":
        table["y"] = rng.random(ROWS) < special.expit(predictor)
    elif method == "poisson":
        mean, excess = np.exp(predictor), dispersion - 1
        table["y"] = rng.poisson(rng.gamma(mean / excess, excess) if excess else mean)
    else:
        table["hospital"] = rng.integers(2, size=ROWS)
        death = rng.exponential(np.exp(-predictor - table["hospital"]))
        leaves = np.minimum(rng.uniform(0.5, 4, ROWS), rng.exponential(10 / 5 ** table["placebo"]))
        death, leaves = np.ceil(death / time_step), np.ceil(leaves / time_step)
        table |= {"time": np.minimum(death, leaves), "y": death <= leaves}
    return fit_study(pd.DataFrame(table), method, f"{'Surv(time, y)' if method == 'cox' else 'y'} ~ {TERMS}")


@pytest.mark.slow
@repeated(15)
@pytest.mark.parametrize("method", ["linear", "logistic", "poisson", "cox"])
def test_p_values_and_intervals(method, studies):
    results = [simulate(method, seed) for seed in range(studies)]
    assert not any("biased" in note for result in results for note in result.notes)
    for term, rows in pd.concat(result.table for result in results).groupby("term"):
        low, high = (rows[end] if method == "linear" else np.log(rows[f"ratio_{end}"]) for end in ("low", "high"))
        assert_coverage((low <= TRUTH[term]) & (TRUTH[term] <= high), f"{method}, {term}")
        if not TRUTH[term]:
            assert_valid_test(rows["p_value"], f"{method}, {term}")


@pytest.mark.slow
@repeated(15)
@pytest.mark.parametrize("dispersion", [1.4, 4.0])
def test_poisson_intervals_hold_for_overdispersed_counts(dispersion, studies):
    rows = pd.concat(simulate("poisson", seed, dispersion=dispersion).table for seed in range(studies))
    truth = rows["term"].map(TRUTH)
    assert_coverage((rows["low"] <= truth) & (truth <= rows["high"]), f"poisson, dispersion {dispersion}")


@pytest.mark.slow
@repeated(15)
def test_bias_of_heavy_ties_is_noted(studies):
    method = "cox"
    results = [simulate(method, seed, time_step=0.7) for seed in range(studies)]
    is_noted = np.array(["biased toward 1" in " ".join(result.notes) for result in results])
    rows = pd.concat(result.table for result in results).query("term == 'dose'")
    is_covered = (rows["low"] <= TRUTH["dose"]) & (TRUTH["dose"] <= rows["high"])
    print(f"claim: {method}: {is_covered.mean():.1%} cover the truth, and {is_noted.mean():.1%} have the note")
    assert is_noted.mean() >= 0.8
    assert_coverage(is_covered | is_noted, f"{method}, or has the note")


@pytest.mark.parametrize(("method", "is_noted"), [("linear", False), ("logistic", True)])
def test_only_few_events_get_the_note_on_selection(method, is_noted):
    """The small group has 12 rows with a continuous outcome, or 12 events in 100 rows."""
    row = np.arange(ROWS)
    columns = {"arm": row < 100, "y": (row < 12) | (row > 200)} if is_noted else {"arm": row < 12, "y": np.cos(row)}
    assert ("only by chance" in " ".join(fit_study(pd.DataFrame(columns), method, "y ~ arm").notes)) == is_noted


def simulate_visits(method, seed):
    """Fit a plan to two visits each of 120 patients, at two sites that differ in both treatment and outcome."""
    rng, patients = np.random.default_rng(seed), ROWS // 2
    site = np.arange(patients) % 2
    table = {"patient": np.arange(patients), "hospital": site, "treated": rng.random(patients) < 0.3 + 0.4 * site}
    table = pd.DataFrame(table | {"placebo": rng.normal(size=patients)})
    # Both visits share a patient's random number, so the model is true for each row but the rows are dependent.
    chance = np.where(rng.random((patients, 2)) < 0.8, rng.random((patients, 1)), rng.random((patients, 2))).ravel()
    table = table.loc[table.index.repeat(2)]
    predictor = table["hospital"] + TRUTH["treated"] * table["treated"]
    if method == "cox":  # a tenth of the rows at risk are tied
        table = table.assign(time=np.ceil(np.minimum(-np.log(chance) / np.exp(predictor), 1.2) / 0.06))
    outcomes = {
        "linear": predictor + special.ndtri(chance),
        "logistic": chance < special.expit(predictor - 0.25),
        "poisson": stats.poisson.ppf(chance, np.exp(predictor)),
        "cox": -np.log(chance) / np.exp(predictor) < 1.2,
    }
    formula = f"{'Surv(time, y)' if method == 'cox' else 'y'} ~ treated + placebo"
    options = independently(table.assign(y=outcomes[method]))
    return run_study(options.pop("parts"), (method, formula), **options)["0"].table.set_index("term")


@pytest.mark.sampled(1)
@pytest.mark.slow
@repeated(8)
@pytest.mark.parametrize("method", ["linear", "logistic", "poisson", "cox"])
def test_adjustment_for_site_with_cluster_robust_errors_and_ties(method, studies):
    tables = pd.concat(simulate_visits(method, seed) for seed in range(studies))
    treated = tables.loc["treated"]
    assert_coverage((treated["low"] <= TRUTH["treated"]) & (TRUTH["treated"] <= treated["high"]), f"{method}, visits")
    assert_valid_test(tables.loc["placebo", "p_value"], f"{method}, visits")


@pytest.mark.slow
@repeated(8)
def test_strata_remove_the_confounding_by_their_column(studies):
    def simulate_strata(seed):
        rng, stage = np.random.default_rng(seed), np.arange(ROWS) % 3
        table = pd.DataFrame({"stage": stage, "treated": rng.random(ROWS) < 0.2 + 0.3 * stage, "died": True})
        hazard = rng.exponential(size=ROWS) * np.exp(-TRUTH["treated"] * table["treated"])
        table["time"] = hazard ** (1 + stage) / 9**stage
        return fit_study(table, "cox", "Surv(time, died) ~ treated + strata(stage)").table

    rows = pd.concat(map(simulate_strata, range(studies)))
    assert_coverage((rows["low"] <= TRUTH["treated"]) & (TRUTH["treated"] <= rows["high"]), "cox, strata")


@pytest.mark.slow
@repeated(8)
def test_interval_of_the_median_survival(studies):
    """In every other study, 40 % of the patients are cured, so the curve is flat for most of the grid."""

    def covers(seed):
        rng, (cured, mean, rows) = np.random.default_rng(seed), [(0, 20, 150), (0.4, 3, 60)][seed % 2]
        death = np.where(rng.random(rows) < cured, np.inf, rng.exponential(mean, rows))
        leaves = rng.uniform(5, 80, rows)
        table = pd.DataFrame({"time": np.minimum(death, leaves), "died": death < leaves})
        [median] = fit_study(table, "kaplan-meier", "Surv(time, died) ~ 1", (0, 60, 120)).medians
        return (median.low or 0) <= mean * np.log((1 - cured) / (0.5 - cured)) <= (median.high or np.inf)

    assert_coverage([*map(covers, range(studies))], "median survival")
