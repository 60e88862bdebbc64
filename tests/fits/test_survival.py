"""Checks which values of survival curves are released. `tests/claims` checks their error rates."""

import numpy as np
import pandas as pd
import pytest

from p2pfl.fits.requests.request import FitError
from tests.support.fits import fit_study, independently, pooled_survival, run_fit, run_study, survival_table
from tests.support.messages import line_mentions, naming


def curves(table, group, times):
    return run_fit(table, "kaplan-meier", f"Surv(months, died) ~ {group}", times)


@pytest.mark.parametrize("unit", [1, 10])
def test_whole_times_without_small_counts_give_the_exact_result(unit):
    from statsmodels.duration.survfunc import SurvfuncRight, survdiff

    table = survival_table(6000)
    table["months"] = np.ceil(table["months"] / 6) / unit
    result = curves(table, "arm", (0, 7 / unit, 7))
    table["died"] *= table["months"] <= 7 / unit
    for arm, rows in table.groupby("arm"):
        curve, pooled = result.table.query(f"group == 'arm = {arm}'"), SurvfuncRight(rows["months"], rows["died"])
        expected = [pooled.surv_times, pooled.n_risk, pooled.n_events, pooled.surv_prob, pooled.surv_prob_se]
        np.testing.assert_allclose(curve[["time", "at_risk", "events", "survival", "std_error"]].T, expected, 1e-10)
        log_survival = np.log(pooled.surv_prob)
        margin = 1.959963984540054 * pooled.surv_prob_se / pooled.surv_prob / -log_survival
        band = np.exp(-np.exp(np.log(-log_survival) + np.array([margin, -margin])))
        np.testing.assert_allclose(curve[["low", "high"]].T, band, 1e-10)
    statistic, _ = survdiff(table["months"], table["died"], table["arm"].to_numpy())
    assert (result.log_rank.statistic, result.log_rank.degrees_of_freedom) == (pytest.approx(statistic, rel=1e-10), 2)


@pytest.mark.slow
def test_values_follow_ten_events_and_counts_are_rounded():
    table = survival_table()
    result = curves(table, "arm", (0, 48, 48))
    for row in result.table.itertuples():
        at_risk = table[("arm = " + table["arm"] == row.group) & (table["months"] > row.start)]
        events = at_risk["died"][at_risk["months"] <= row.time].sum()
        assert events >= 10
        assert (row.at_risk, row.events) == pytest.approx((len(at_risk), events), abs=15)
        assert row.at_risk % 10 == row.events % 10 == row.censored % 10 == 0
    assert list(result.table.groupby("group")["time"].max()) == [48] * 3
    assert result.formatted()["At risk"].str.startswith("~").all()
    assert result.sums <= 12


@pytest.mark.slow
def test_single_curve_in_another_unit_has_no_test():
    table = survival_table()
    result = run_fit(table, "kaplan-meier", "Surv(I(months / 2), died) ~ 1", (0, 43, 43))
    assert (result.log_rank, set(result.table["group"])) == (None, {"all"})
    np.testing.assert_allclose(result.table["survival"], pooled_survival(table, 2 * result.table["time"]), atol=0.005)


@pytest.mark.slow
def test_group_without_events_has_no_interval():
    table = survival_table(400)
    row = curves(table.assign(died=table["died"] * table["smoker"]), "smoker", (0, 24, 24)).to_json()["table"][0]
    assert (row["time"], row["survival"], row["low"], row["high"]) == (24, 1, None, None)


@pytest.mark.slow
def test_curve_does_not_date_the_last_death():
    table = survival_table(200).assign(months=np.arange(200) + 0.5, died=1)
    assert curves(table, "1", (0, 300, 150)).table[["time", "survival"]][-2:].values.tolist() == [[190, 0.05], [300, 0]]


@pytest.mark.slow
def test_coarse_grid_gives_the_test_stratified_by_owner():
    from statsmodels.duration.survfunc import survdiff

    table = survival_table()
    result = curves(table, "arm", (0, 60, 5))
    died = table["died"] * (table["months"] <= 60)
    statistic, _ = survdiff(table["months"], died, table["arm"].to_numpy(), strata=table["hospital"].to_numpy())
    assert result.log_rank.statistic == pytest.approx(statistic, abs=0.005)
    assert line_mentions(repr(result), "stratified by owner", "chi-squared")
    assert "stratified by owner" in result.plot().axes[0].get_title("right")


@pytest.mark.exhaustive
def test_groups_at_different_owners_need_a_fine_grid_for_the_test():
    table = survival_table()
    table["north"] = table["hospital"] < "c"
    coarse, fine = (curves(table, "north", (0, 60, intervals)) for intervals in (5, 60))
    assert coarse.log_rank is None
    assert line_mentions(repr(coarse), "no log-rank test", "more intervals")
    assert fine.log_rank.p_value < 0.001


@pytest.mark.slow
def test_stratified_test_is_never_that_of_a_single_owner():
    table = survival_table(3000)
    table["hospital"] = np.where(table.index < 60, np.where(table["smoker"], "a", "b"), "c")
    assert curves(table, "smoker", (0, 60, 5)).log_rank is None


@pytest.mark.system
def test_second_grid_releases_nothing_close_to_the_first():
    table = survival_table(400)
    first, second, again = (curves(table, "smoker", times) for times in [(0, 48, 8), (0, 51, 51), (0, 48, 8)])
    assert repr(again) == repr(first)
    assert second.log_rank is None
    assert len(second.table) >= len(first.table)
    assert line_mentions(repr(second), "times are withheld", "earlier fit")
    for smoker, rows in table.groupby("smoker"):
        times = [time for r in (first, second) for time in r.table.query(f"group == 'smoker = {smoker}'")["time"]]
        assert np.diff(np.unique([rows["died"][rows["months"] <= time].sum() for time in times])).min() >= 10


@pytest.mark.slow
def test_curve_with_only_close_times_is_refused():
    table = survival_table(400).assign(months=np.arange(400), died=1)
    curves(table, "1", (0, 100, 2))
    with pytest.raises(FitError, match=naming("earlier fit", "fewer than 10 events")):
        curves(table, "1", (0, 102, 2))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("group", "intervals", "facts"),
    [("age", 12, ("age", "continuous", "I(age > 60)")), ("arm", 1, ("too coarse", "more intervals"))],
)
def test_invalid_request_is_refused(group, intervals, facts):
    with pytest.raises(FitError, match=naming(*facts)):
        curves(survival_table(), group, (0, 60, intervals))


def dated_table():
    table = survival_table(400).assign(entry=np.arange(400.0))
    end = table["entry"] + table["months"]
    return table.assign(death=end.where(table["died"] == 1), visit=end - table["died"])


@pytest.mark.slow
def test_duration_ends_at_the_first_date_that_exists():
    from statsmodels.duration.hazard_regression import PHReg

    table = dated_table()
    table.loc[:19, ["death", "visit"]] = np.nan
    table.loc[table.query("died == 1").index[-3:], "visit"] = np.nan
    derive = {"time": {"days_from": "entry", "to": ["Death", "visit"]}}
    result = run_study(table, ("cox", "Surv(time, died) ~ age"), derive=derive)["0"]
    used = table[20:]
    pooled = PHReg(used["months"], used[["age"]], used["died"], strata=used["hospital"].to_numpy(), ties="efron").fit()
    np.testing.assert_allclose(result.table["coefficient"], pooled.params, 1e-6)
    assert line_mentions(repr(result), "no value for Death or visit", 20)


@pytest.mark.slow
def test_mean_duration_does_not_reveal_a_rare_end():
    table = dated_table()
    derive = {"time": {"days_from": "entry", "to": ["death", "visit"]}}
    deaths_in_one_arm = table.index[table["death"].notna() & (table["arm"] == table["arm"].iloc[0])]
    table.loc[deaths_in_one_arm[1:], "death"] = np.nan
    with pytest.raises(FitError, match=naming("'time'", "several ends")):
        run_study(table, ("baseline", "arm ~ time"), derive=derive)


def planned_curves(times, report_at=(), time="months"):
    return "kaplan-meier", f"Surv({time}, died) ~ arm", {"times": list(times), "report_at": list(report_at)}


@pytest.mark.slow
def test_reporting_times_come_first_in_their_order():
    table = survival_table(400).assign(months=np.arange(400) / 4 + 0.1, died=1, arm="a")
    result, again = (run_study(table, planned_curves((0, 40, 40), [19, 18, 1, 39]))["0"] for _ in range(2))
    survival = result.table.set_index("time")["survival"]
    assert survival[[19, 39]].tolist() == [0.81, 0.61]
    assert np.diff([0, *survival.index]).min() >= 3  # four events per month
    assert line_mentions(repr(result), "Survival at 18", "withheld", "fewer than 10 events")
    assert line_mentions(repr(result), "Survival at 19", "0.81")
    assert again.table.equals(result.table)
    assert again.notes == result.notes


@pytest.mark.parametrize("time", [0, 2.5, 61, float("nan")])
def test_reporting_time_must_be_on_the_grid(time):
    with pytest.raises(FitError, match=naming("report_at", "steps of 1")):
        run_study([], planned_curves((0, 60, 60), [time]))


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("year", [1, 12, 365.25])
def test_ten_year_curve_has_a_value_at_five_years(year):
    table = survival_table(600)
    table["months"] *= year / 6
    assert (curves(table, "arm", (0, 10 * year, 60)).table["time"] == 5 * year).sum() == 3


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", range(30))
def test_figure_agrees_with_the_pooled_rows(seed):
    rng = np.random.default_rng(seed)
    size = rng.choice([80, 200, 1000])
    death, dropout = 40 * rng.weibull(rng.uniform(0.5, 4), size), rng.uniform(0, 150, size)
    death[: size // 10] = 17.3  # a fall that no line may hide
    table = pd.DataFrame({"months": np.minimum(death, dropout), "died": death < dropout, "arm": "a"})
    options = independently(table)
    analysis = planned_curves((0, 60, int(rng.choice([30, 120]))), [30])
    axes, risk = run_study(options.pop("parts"), analysis, **options)["0"].plot().axes
    times = np.linspace(0, max(line.get_xdata()[-1] for line in axes.lines), 5000)
    pooled, is_drawn = pooled_survival(table, times), np.zeros(len(times), bool)
    for x, y in (line.get_data() for line in axes.lines):
        inside = (x[0] <= times) & (times <= x[-1])
        np.testing.assert_allclose(np.interp(times[inside], x, y), pooled[inside], atol=0.06)
        is_drawn |= inside
    assert size < 1000 or is_drawn.mean() > 0.5
    for box in (each.get_paths()[0].get_extents() for each in axes.collections[2:]):
        inside = (box.x0 <= times) & (times <= box.x1)
        assert box.y0 <= pooled[inside].min() <= pooled[inside].max() <= box.y1
        is_drawn |= inside
    assert is_drawn.all()
    counts = {text.get_position()[0]: int(text.get_text()[1:]) for text in risk.texts if text.get_text()[0] == "~"}
    assert 30 in counts
    assert counts == pytest.approx({time: (table["months"] > time).sum() for time in counts}, abs=15)


@pytest.mark.exhaustive
def test_results_have_labels_declared_order_and_caveats():
    table = survival_table().assign(patient=np.arange(1200))
    order = ["low", "control", "high"]
    declared = table.assign(arm=pd.Categorical(table["arm"], order))
    cox = "cox", "Surv(months, died) ~ arm + log(age)"
    labels = {"ARM": "Dose", "age": "Age (years)", "I(months/12)": "Years since entry"}
    curve = planned_curves((0, 5, 60), time="I(months / 12)")
    study = run_study(declared, cox, curve, ("baseline", "~ arm + age"), labels=labels)
    assert study["0"].formatted()["Term"].tolist() == ["Dose = low", "Dose = high", "log(Age (years))"]
    ratios = [dict(each["0"].table[["term", "ratio"]].to_numpy()) for each in (study, run_study(table, cox))]
    assert ratios[0] == pytest.approx(ratios[1])
    assert line_mentions(repr(study["0"]), "proportional hazards", "not checked")
    assert all(line_mentions(repr(result), "two sites", "twice") for result in study.results.values())
    assert list(study["1"].formatted()["Group"].unique()) == [f"Dose = {arm}" for arm in order]
    assert study["1"].plot().axes[0].get_xlabel() == "Years since entry"
    assert study["2"].formatted()["Characteristic"][:3].tolist() == [f"Dose: {arm}, n (%)" for arm in order]
    with pytest.raises(FitError, match=naming("'agee'", "label")):
        run_study(table, cox, labels={"agee": "Age"})


def test_rows_censored_inside_an_interval_count_half_at_risk():
    """Compare with the actuarial life table and Greenwood's formula."""
    fates = {(0.5, 1): 40, (0.5, 0): 60, (1.0, 0): 20, (1.5, 1): 30, (1.5, 0): 40, (3.0, 0): 210}
    table = pd.DataFrame([fate for fate, count in fates.items() for _ in range(count)], columns=["months", "died"])
    result = fit_study(table, "kaplan-meier", "Surv(months, died) ~ 1", (0, 2, 2))
    events = np.array([40, 30])
    at_risk = np.array([400 - 60 / 2, 280 - 40 / 2])
    survival = np.cumprod(1 - events / at_risk)
    std_error = survival * np.sqrt(np.cumsum(events / (at_risk * (at_risk - events))))
    np.testing.assert_allclose(result.table["survival"], survival, 1e-12)
    np.testing.assert_allclose(result.table["std_error"], std_error, 1e-12)
