"""Compares the analyses of a plan with statsmodels on the rows that its flow reports, and checks the plan's file."""

import json

import numpy as np
import pandas as pd
import pytest

from p2pfl.data.tables.declarations.column import Column
from p2pfl.errors import DataError
from p2pfl.fits.methods import likelihoods
from p2pfl.fits.pooling.agreement import LocalTable
from p2pfl.fits.pooling.columns import with_declared_categories
from p2pfl.fits.requests.request import FitError
from p2pfl.fits.study.plan_file import load_plan
from tests.support.fits import (
    by_hospital,
    fit_study,
    independently,
    pooled_survival,
    run_fit,
    run_study,
    survival_table,
    with_overdispersion,
)
from tests.support.messages import mentions, naming

pytestmark = pytest.mark.slow

SURVIVAL = "Surv(months, died)"
OUTCOMES = {"linear": "visits", "logistic": "died", "poisson": "visits", "cox": SURVIVAL}


def assert_equals_pooled(result, table, terms, *, by_site=True, strata="hospital", ties="efron"):
    import statsmodels.api as sm

    x, groups = table[terms].astype(float), table.get("patient")
    if result.method == "cox":
        model = sm.PHReg(table["months"], x, table["died"], strata=table[strata].to_numpy(), ties=ties)
        fit = model.fit(groups=None if groups is None else groups.to_numpy(), tol=1e-13)
    else:
        sites = pd.get_dummies(table["hospital"] if by_site else table["hospital"] * 0).astype(float)
        model = {"linear": sm.OLS, "logistic": sm.Logit, "poisson": sm.Poisson}[result.method]
        options = {} if groups is None else {"cov_type": "cluster", "cov_kwds": {"groups": groups.to_numpy()}}
        options |= {"use_t": True} if result.method == "linear" else {"disp": False, "tol": 1e-13, "maxiter": 99}
        fit = model(table[OUTCOMES[result.method]].astype(float), x.join(sites)).fit(**options)
        if result.method == "poisson" and groups is None:
            fit = with_overdispersion(fit)
    expected = np.column_stack([fit.params, fit.bse, fit.pvalues])[: len(terms)]
    np.testing.assert_allclose(result.table[["coefficient", "std_error", "p_value"]][-len(terms) :], expected, 1e-6)
    assert result.rows == len(table)


@pytest.mark.system
@pytest.mark.parametrize("method", OUTCOMES)
def test_plans_adjust_for_site_and_use_efron_ties(method):
    table = survival_table(400)
    result = run_study(table, (method, f"{OUTCOMES[method]} ~ age + smoker"))["0"]
    assert list(result.table["term"]) == ["age", "smoker"]
    assert_equals_pooled(result, table, ["age", "smoker"])


@pytest.mark.system
@pytest.mark.sampled(2)
@pytest.mark.parametrize(("method", "by_site"), [*((method, True) for method in OUTCOMES), ("logistic", False)])
def test_group_implies_cluster_robust_errors(method, by_site):
    table = survival_table(600)
    table["patient"] = pd.factorize(table["hospital"] + (table.groupby("hospital").cumcount() // 3).astype(str))[0]
    table["months"] += np.random.default_rng(0).random(600)  # statsmodels' robust errors do not handle ties
    table.loc[table["hospital"] == "a", "patient"] = 1000 + np.arange((table["hospital"] == "a").sum())
    result = run_study(table, (method, f"{OUTCOMES[method]} ~ age + smoker", {"adjust_for_site": by_site}))["0"]
    assert_equals_pooled(result, table, ["age", "smoker"], by_site=by_site)
    assert result.clusters == table["patient"].nunique()


@pytest.mark.fast
def test_efron_scores_are_the_derivatives_by_each_rows_weight():
    """This defines the residuals of robust errors. Tied events share their mean weight, as in R's coxph."""
    rng = np.random.default_rng(0)
    z, time, events = rng.normal(size=(12, 1)), rng.integers(1, 4, 12) * 1.0, (np.arange(12) % 4 > 0) * 1.0
    risk, x = np.exp(0.4 * z[:, 0]), z[:, 0]

    def gradient(weights):
        total = (weights * events) @ x
        for now in np.unique(time):
            tied = (time == now) & (events > 0)
            for k in range(tied.sum()):
                at_risk = weights * risk * ((time >= now) - k / tied.sum() * tied)
                total -= weights[tied].mean() * (at_risk @ x) / at_risk.sum()
        return total

    expected = [(gradient(1 + 1e-6 * row) - gradient(1 - 1e-6 * row)) / 2e-6 for row in np.eye(12)]
    scores = likelihoods.cox(z, events, time, [np.ones(12, bool)], "efron", np.array([0.4])).scores
    np.testing.assert_allclose(scores[:, 0], expected, atol=1e-7)


@pytest.mark.system
def test_criteria_derived_columns_and_strata():
    table = survival_table(900).assign(start=lambda table: table.index * 1.0)
    table["end"] = table["start"] + table["months"]
    derive = {
        "time": {"days_from": "start", "to": "END"},
        "band": {"cut": "age", "at": [55, 65]},
        "treated": {"merge": "arm", "into": {"no": ["Control"], "yes": ["low", "high"]}},
    }
    analysis = "cox", "Surv(Time, died) ~ band + treated + strata(smoker)", {"include": "age < 75"}
    result = run_study(table, analysis, include=["age >= 45"], derive=derive)["0"]
    used = table.query("45 <= age < 75").eval("middle = 55 <= age < 65\nold = age >= 65\nyes = arm != 'control'")
    used["stratum"] = used["hospital"] + used["smoker"].astype(str)
    assert list(result.table["term"]) == ["band = 55 to below 65", "band = 65 or more", "treated = yes"]
    assert_equals_pooled(result, used, ["middle", "old", "yes"], strata="stratum")
    assert result.flow_table().to_numpy().tolist() == [
        ["All rows", 900],
        ["Excluded: not age >= 45", (table["age"] < 45).sum()],
        ["Excluded: not age < 75", (table["age"] >= 75).sum()],
        ["Analyzed", len(used)],
    ]


def test_site_without_events_does_not_affect_an_adjusted_model():
    table = survival_table(400)
    expected = run_study(table, ("logistic", "died ~ smoker"))["0"].table
    healthy = table[:60].assign(died=0, hospital="e")
    result = run_study(pd.concat([table, healthy]), ("logistic", "died ~ smoker"))["0"]
    pd.testing.assert_frame_equal(result.table, expected, rtol=1e-9)


def test_single_fit_says_that_it_does_not_adjust():
    assert mentions(" ".join(run_fit(survival_table(400), "logistic", "died ~ smoker").notes), "not adjust for site")


def test_flow_tells_undeclared_values_from_empty_cells_and_merges_small_counts():
    table = survival_table(400)
    table.loc[:11, "arm"], table.loc[20:34, "arm"] = "typo", None
    table.loc[20:22, "arm"] = ["NA", "#N/A", "?"]
    table.loc[40:45, "age"], table.loc[50:54, "smoker"] = None, None
    table["arm"] = with_declared_categories(table["arm"], ["control", "high", "low"])
    result = run_fit(table, "linear", "visits ~ arm + age + smoker")
    assert {each.reason: each.rows for each in result.flow} == {
        "no value for arm": 15,
        "a value for arm that its owner has not declared": 12,
        "no value for age, or no value for smoker": 11,
    }
    assert (result.rows, result.dropped) == (362, 38)
    assert run_fit(table, "baseline", "~ arm").table.set_index("level")["count"]["others"] == 12


def test_few_empty_cells_in_table_one_do_not_cost_a_model_many_patients():
    table = survival_table(400)
    for k in range(4):
        table[f"lab{k}"] = pd.Series(np.cos(table.index * (k + 1))).mask(table.index // 9 == k)
    study = run_study(table, ("baseline", "arm ~ lab0 + lab1 + lab2 + lab3"), ("cox", f"{SURVIVAL} ~ arm"))
    assert [result.rows for result in study.results.values()] == [400, 400]
    assert study["0"].table.query("group == 'all'")["count"].tolist() == [400, 364, 364, 364, 364]


@pytest.mark.parametrize(("criterion", "withholds"), [("age < 76", False), ("row > 0", True)])
def test_sensitivity_analysis_is_not_refused(criterion, withholds):
    table = survival_table(600).assign(row=np.arange(600))
    model = "cox", f"{SURVIVAL} ~ arm + age"
    study = run_study(table, model, (*model, {"include": criterion}))
    assert study["0"].rows == 600
    assert len(table.query(criterion)) - study["1"].rows in (range(9, 60) if withholds else [0])


def test_large_arm_with_few_events_is_not_merged_and_a_small_one_without_events_is():
    table = survival_table(600)
    low = table.index[table["arm"] == "low"]
    table.loc[low[6:], "died"] = 0
    with pytest.raises(FitError, match=naming("fewer than 10", "arm", "died")):
        run_fit(table, "cox", f"{SURVIVAL} ~ arm + age")
    merged = run_fit(table.drop(index=low[:-12]), "cox", f"{SURVIVAL} ~ arm")
    assert list(merged.table["term"]) == ["arm (merged) = high or rare values"]
    assert mentions(" ".join(merged.notes), "fewer than 10 patients (overall, or with died = 1)")


def test_minimums_count_patients():
    table = survival_table(400).assign(patient=np.arange(400), flag=np.arange(400) < 5)
    visits = table.loc[table.index.repeat(4)]
    with pytest.raises(FitError, match=naming("fewer than 10 patients have flag")):
        run_fit(visits, "linear", "age ~ flag")
    assert "flag" not in set(run_fit(visits, "baseline", "~ age + flag").table["variable"])
    with pytest.raises(FitError, match=naming("400 patients", "one row per patient")):
        run_fit(visits, "kaplan-meier", f"{SURVIVAL} ~ 1", (0, 60, 60))


@pytest.mark.system
def test_small_categories_are_merged_or_withheld():
    table = survival_table(400).assign(grade=np.arange(400) % 3, flag=np.arange(400) < 4)
    table.loc[7, "grade"], table.loc[9, "arm"] = 3, "secret"
    result = run_study(table, ("cox", f"{SURVIVAL} ~ C(grade) + flag"))["0"]
    assert list(result.table["term"]) == ["grade (merged) = 1", "grade (merged) = 2 or rare values"]
    assert_equals_pooled(result, table.eval("one = grade == 1\ntop = grade >= 2"), ["one", "top"])
    assert mentions(" ".join(result.notes), "flag is withheld and not adjusted for")
    assert "secret" not in repr(run_fit(table, "linear", "age ~ arm"))


def test_code_that_is_rare_only_at_each_site_is_not_merged_into_another():
    codes = np.repeat([0, 1, 2], [8, 12, 12])
    table = survival_table(128).assign(hospital=np.arange(128) // 32, code=np.tile(codes, 4))
    study = run_study(table, ("linear", "visits ~ C(code)"))
    assert_equals_pooled(study["0"], table.eval("two = code == 2\nzero = code == 0"), ["zero", "two"])
    assert mentions(study.methods, "no owner has in 10 patients")
    assert "fewer than 10 patients" not in study.methods


@pytest.mark.parametrize(
    ("per_site", "terms"),
    [
        ([12, 30, 28, 26, 4], {"3": "stage == 3", "4": "stage == 4", "rare values above 4": "stage == 5"}),
        ([12, 70, 9, 9, 0], {"rare values above 2": "stage > 2"}),
        ([12, 43, 43, 1, 1], {"3 or rare values": "stage > 2"}),
    ],
)
def test_codes_are_merged_only_with_their_neighbors(per_site, terms):
    """Stage 1 has 8 events, and a stage with fewer than 10 patients per site is rare."""
    stage = np.tile(np.repeat([1, 2, 3, 4, 5], per_site), 4)
    table = survival_table(400).assign(hospital=np.arange(400) // 100, stage=stage)
    table.loc[table.index[stage == 1][8:], "died"] = 0
    table.loc[stage == 5, "died"] = 1
    result = run_study(table, ("cox", f"{SURVIVAL} ~ C(stage)"))["0"]
    assert list(result.table["term"]) == [f"stage (merged) = {label}" for label in terms]
    assert_equals_pooled(result, table.assign(**{label: table.eval(rule) for label, rule in terms.items()}), [*terms])
    assert "Reference categories: stage (merged) = 1 or 2." in result.notes


def test_cox_model_needs_ten_censored_rows_overall_and_in_each_category_of_an_interaction():
    """With tied times, a single censored row has about the value mean - coefficient / standard error ** 2."""
    table = survival_table(400).assign(smoker=np.arange(400) % 2, died=1)
    table.loc[0, "died"] = 0
    with pytest.raises(FitError, match=naming("fewer than 10", "died = 0")):
        run_study(table, ("cox", f"{SURVIVAL} ~ age"))
    with pytest.raises(FitError, match=naming("fewer than 10", "months != 0")):  # outliving all others is the same
        run_study(table.assign(months=1 - table["died"], died=1), ("cox", f"{SURVIVAL} ~ age"))
    table.loc[1:23:2, "died"] = 0
    with pytest.raises(FitError, match=naming("smoker", "10 censored rows")):
        run_study(table, ("cox", f"{SURVIVAL} ~ age * smoker"))
    with pytest.raises(FitError, match=naming("fewer than 10", "smoker", "months")):
        run_study(table.assign(months=1 - table["died"], died=1), ("cox", f"{SURVIVAL} ~ age * smoker"))
    result = run_study(table, ("cox", f"{SURVIVAL} ~ age + smoker"))["0"]
    assert_equals_pooled(result, table, ["age", "smoker"])
    assert "unreliable" not in repr(result)


def test_table_one_of_a_trial_within_a_registry_has_all_its_patients():
    table = survival_table(400).assign(lab=np.cos(np.arange(400)), grade=np.arange(400) % 40 // 19)
    table.loc[300:, ["smoker", "age", "lab", "visits", "months"]] = None
    table.loc[:1, "age"], table.loc[2:5, "lab"], table.loc[10:39, "visits"] = None, None, None
    study = run_study(table, ("baseline", "smoker ~ age + lab + visits + C(grade) + months"))
    assert study["0"].rows == study["0"].table["count"].iloc[-1] == 300
    assert mentions(study.methods, "merged into 'others': grade (1 or any rare value)")


def test_complete_cases_are_tried_after_the_last_alternative(monkeypatch):
    monkeypatch.setattr("p2pfl.fits.guards.selection._MAX_ALTERNATIVES", 0)
    table = survival_table(400)
    table.loc[:1, "age"] = None
    assert run_study(table, ("linear", "visits ~ age"), ("linear", "visits ~ smoker"))["1"].rows == 398


def test_median_survival_is_in_the_interval_of_the_pooled_one():
    table = survival_table(600)
    for each in run_fit(table, "kaplan-meier", f"{SURVIVAL} ~ arm", (0, 60, 60)).medians:
        around = [np.ceil(each.median) - 1, np.ceil(each.median)]
        before, after = pooled_survival(table["arm = " + table["arm"] == each.group], around)
        assert before > 0.5 >= after
        assert each.low < each.median < each.high
    early = run_fit(table, "kaplan-meier", f"{SURVIVAL} ~ 1", (0, 6, 6))
    assert early.medians[0].median is None
    assert "over 6 (95% CI over 6 to over 6)" in repr(early)


@pytest.mark.parametrize("intervals", [50, 200])
def test_median_survival_does_not_drift_into_a_plateau(intervals):
    """All 36 deaths among 60 patients occur in the first 18 of 200 months, and the 30th at month 15."""
    table = pd.DataFrame({"months": [*np.arange(1, 37) / 2, *[200] * 24], "died": np.arange(60) < 36})
    result = fit_study(table, "kaplan-meier", f"{SURVIVAL} ~ 1", (0, 200, intervals))
    assert result.medians[0].median == pytest.approx(15, abs=1)


def test_median_of_a_small_group_without_survivors_has_a_wide_interval():
    """Without censoring, the 5th and 14th of 18 times are the exact 95% limits of the median."""
    table = pd.DataFrame({"months": np.arange(10, 181, 10), "died": True})
    [median] = fit_study(table, "kaplan-meier", f"{SURVIVAL} ~ 1", (0, 200, 200)).medians
    assert median.low <= 50 < median.median == 90 < 140 <= median.high


def test_median_stays_right_if_an_earlier_grid_hides_most_times():
    rng = np.random.default_rng(38)
    death, dropout = rng.exponential(20, 600), rng.uniform(0, 25, 600)
    table = pd.DataFrame({"months": np.minimum(death, dropout), "died": death < dropout})
    study = {"method": "kaplan-meier", "formula": f"{SURVIVAL} ~ 1", **independently(table)}
    fine, coarse = (run_fit(times=grid, **study) for grid in ((0, 25.3, 200), (0, 24, 24)))
    [first], [second] = fine.medians, coarse.medians
    assert len(coarse.table) < len(fine.table) / 3
    before, after = pooled_survival(table, [np.floor(second.median), np.ceil(second.median)])
    assert before > 0.5 >= after
    assert second.low <= first.low < first.high <= second.high


def test_survival_that_is_only_rounded_to_one_half_has_no_median():
    table = pd.DataFrame({"months": [*range(1, 50), *[200] * 50], "died": np.arange(99) < 49})
    assert fit_study(table, "kaplan-meier", f"{SURVIVAL} ~ 1", (0, 200, 200)).medians[0].median is None


@pytest.mark.parametrize(("grid", "width"), [((0, 100, 50), 2), ((60, 100, 20), 62)])
def test_note_gives_the_width_of_the_medians_interval(grid, width):
    table = pd.DataFrame({"months": np.arange(1, 101), "died": True})
    assert f"one interval of the grid ({width})" in repr(fit_study(table, "kaplan-meier", f"{SURVIVAL} ~ 1", grid))


def at_one_site(**changes):
    first, *others = by_hospital(survival_table(600).assign(grade=np.arange(600) % 3))
    return [first.assign(**changes), *others]


@pytest.mark.parametrize(
    "recode", [lambda t: t["smoker"] + 1, lambda t: 2 * t["smoker"] - 1, lambda t: 1 + (t.index < 20)]
)
def test_binary_column_with_two_codings_is_refused(recode):
    with pytest.raises(FitError, match=naming("'smoker'", "code them differently", "--recode")):
        run_fit(at_one_site(smoker=recode), "linear", "age ~ smoker")


@pytest.mark.parametrize(
    ("column", "change", "warning"),
    [
        ("grade", lambda t: t["grade"] + 1, "code the column differently"),
        ("arm", lambda t: t["arm"].replace({"control": "placebo"}), "code the column differently"),
        ("age", lambda t: t["age"] * 12, "different units"),
        ("age", lambda t: t["age"].where(t.index % 9 > 0, -99), "code for 'missing'"),
        ("age", lambda t: t["age"], None),
    ],
)
def test_what_an_owner_notices_reaches_the_scientist(column, change, warning):
    result = run_fit(at_one_site(**{column: change}), "baseline", f"~ {column}")
    notes = [note for note in result.notes if note.startswith("An owner")]
    assert any(mentions(note, repr(column), warning) for note in notes) if warning else not notes


def test_overlapping_declared_categories_are_united():
    parts = [
        part.assign(ward=pd.Categorical(np.resize(list(wards), len(part))))
        for part, wards in zip(at_one_site(), ("ab", "bc", "cd", "ad"), strict=True)
    ]
    pooled = pd.concat(parts).astype({"ward": str}).groupby("ward")["age"].mean()
    result = run_study(parts, ("linear", "age ~ ward", {"adjust_for_site": False}))["0"]
    np.testing.assert_allclose(result.table["coefficient"], [pooled["a"], *(pooled.iloc[1:] - pooled["a"])])


def test_different_declared_units_are_refused():
    units = zip(at_one_site(), ("years", "Years", "", "months"), strict=True)
    parts = [LocalTable(part, declared={"age": Column(name="age", unit=unit)}) for part, unit in units]
    with pytest.raises(FitError, match=naming("'age'", "units", "months")):
        run_fit(parts, "linear", "visits ~ age")


def test_refused_plan_names_its_analysis_and_records_nothing():
    table = survival_table(400).assign(gaps=lambda table: table["age"].where(table.index > 0))
    with pytest.raises(FitError, match=naming("'0'", "collinear", "'1'", "age > 99", "No result")):
        run_study(table, ("linear", "visits ~ gaps + I(gaps / 2)"), ("linear", "months ~ I(age > 99)"))
    assert run_fit(table, "linear", "visits ~ age").rows == 400


ANALYSIS = '[[analysis]]\nname = "main"\nmethod = "cox"\nformula = "Surv(t, d) ~ x"\n'


@pytest.mark.parametrize(
    ("text", "facts"),
    [
        (f"{ANALYSIS}tie = 1", ("unknown field `tie`", "analysis 1")),
        (f'{ANALYSIS}ties = "exact"', ("'main'", "efron")),
        (f"{ANALYSIS}adjust_for_site = false", ("'main'", "always adjusts")),
        (f"{ANALYSIS}times = [0, 180, 365, 730]", ("'main'", "start, end, intervals")),
        (ANALYSIS * 2, ("distinct names",)),
        (f"include = \"__import__('os')\"\n{ANALYSIS}", ("criterion", "one column with one value")),
        (f'include = "a > 1 and b > 2"\n{ANALYSIS}', ("criterion",)),
        (f'derive.x = {{ cut = "age", at = [65, 50] }}\n{ANALYSIS}', ("'x'", "ascending")),
        (f'derive.x = {{ cut = "x", at = [65] }}\n{ANALYSIS}', ("'x'", "name")),
        (f'derive.x = {{ cut = "age" }}\n{ANALYSIS}', ("'x'", "at = [50, 65]")),
        ("include = “a > 1”", ("line 2", "curly quotes")),
    ],
)
def test_invalid_plan_names_its_cause(text, facts, tmp_path):
    (file := tmp_path / "plan.toml").write_text(f'title = "t"\n{text}', encoding="utf-16")
    with pytest.raises(FitError, match=naming("plan.toml", *facts)):
        load_plan(file)


@pytest.mark.exhaustive
def test_folder_has_the_plan_flow_tables_figures_and_report(tmp_path):
    table = survival_table(400).replace({"high": "<script>", "low": "=1+1"})
    analyses = [("baseline", "arm ~ age"), ("kaplan-meier", f"{SURVIVAL} ~ arm", {"times": [0, 60, 60]})]
    study = run_study(table, *analyses, ("logistic", "died ~ arm", {"name": "../odds"}), include=["age > 45"])
    folder = study.save(tmp_path / "study")
    assert sorted(file.name for file in (folder / "figures").glob("*.pdf")) == ["02-1.pdf", "03-odds.pdf"]
    assert load_plan(folder / "plan.toml")[0].fits[2].name == "../odds"
    saved = pd.read_csv(folder / "tables/03-odds.csv")
    np.testing.assert_allclose(saved["ratio"], study["../odds"].table["ratio"])
    assert pd.read_csv(folder / "flow.csv")["rows"].tolist() == [400, 400 - (n := (table["age"] > 45).sum()), n] * 3
    assert (
        json.loads((folder / "results.json").read_text(encoding="utf-8"))["methods"]
        == (folder / "methods.txt").read_text(encoding="utf-8").strip()
    )
    assert "<script>" not in (folder / "report.html").read_text(encoding="utf-8")
    with pytest.raises(DataError, match="not empty"):
        study.save(folder)
