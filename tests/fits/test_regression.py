"""Compares regressions over several owners with statsmodels on the pooled rows, and checks their error messages."""

import numpy as np
import pandas as pd
import pytest

from p2pfl.fits.methods import newton
from p2pfl.fits.requests.request import FitError
from tests.support.fits import by_hospital, heart_table, run_fit, survival_table, with_overdispersion
from tests.support.messages import mentions, naming

COLUMNS = ["coefficient", "std_error", "low", "high", "p_value"]


def pooled_fit(method, table, outcome, terms, offset=None):
    """Fit with statsmodels. `terms` maps each term's name to its values, and rows with empty cells are dropped."""
    import statsmodels.api as sm

    design = pd.DataFrame(terms, index=table.index).astype(float).dropna()
    design = design[outcome[design.index].notna()]
    y, table = outcome[design.index].astype(float), table.loc[design.index]
    if method == "cox":
        model = sm.PHReg(table["months"], design, status=y, strata=table["hospital"].to_numpy(), ties="efron")
        fit = model.fit(tol=1e-13)
    else:
        design.insert(0, "intercept", 1.0)
        if method == "linear":
            fit = sm.OLS(y, design).fit()
        else:
            model = sm.Logit(y, design) if method == "logistic" else sm.Poisson(y, design, offset=offset)
            fit = model.fit(tol=1e-13, disp=False)
        if method == "poisson":
            fit = with_overdispersion(fit)
    values = np.column_stack([fit.params, fit.bse, fit.conf_int(), fit.pvalues])
    return pd.DataFrame(values, index=design.columns, columns=COLUMNS), len(y)


def assert_matches_pooled(result, expected, rows):
    assert list(result.table["term"]) == list(expected.index)
    np.testing.assert_allclose(result.table[COLUMNS[:4]], expected[COLUMNS[:4]], rtol=1e-8, atol=1e-12)
    np.testing.assert_allclose(result.table["p_value"], expected["p_value"], rtol=1e-6, atol=1e-300)
    np.testing.assert_allclose(result.table["p_value"], expected["p_value"], rtol=0, atol=1e-8)
    if result.method != "linear":
        ratios = result.table[["ratio", "ratio_low", "ratio_high"]]
        np.testing.assert_allclose(ratios, np.exp(expected[["coefficient", "low", "high"]]), rtol=1e-8)
    assert result.rows == rows
    assert result.sums <= 15


def indicators(table, column, *values):
    return {f"{column} = {value}": (table[column] == value).where(table[column].notna()) for value in values}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("method", ["linear", "logistic", "poisson"])
def test_four_hospitals_equal_pooled_fit(method):
    table = heart_table()
    name = "ill" if method == "logistic" else "top heart rate"
    outcome = table["ill"] == "yes" if method == "logistic" else table[name]
    terms = {"age": table["age"], **indicators(table, "sex", "male")}
    terms |= indicators(table, "chest pain", "atypical angina", "non-anginal", "typical angina")
    terms |= {"st depression": table["st depression"], **indicators(table, "exercise angina", "yes")}
    result = run_fit(table, method, f"{name} ~ age + sex + chest pain + st depression + exercise angina")
    assert_matches_pooled(result, *pooled_fit(method, table, outcome, terms))
    assert result.dropped == 63
    assert mentions(result.flow_lines()[1], 63, "no value for st depression")
    assert any("times as much" in note for note in result.notes) == (method == "poisson")


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("method", "outcome", "column"),
    [
        ("linear", "visits", "visits"),
        ("logistic", "died", "died"),
        ("poisson", "visits", "visits"),
        ("cox", "Surv(months, died)", "died"),
    ],
)
def test_interactions_references_and_transforms_equal_pooled_fit(method, outcome, column):
    table = survival_table(600)
    age, arms = table["age"], indicators(table, "arm", "control", "high")
    terms = {**arms, "age / 10": age / 10, "age^2": age**2, "smoker": table["smoker"], "age > 65": age > 65}
    terms |= {f"{name} × age / 10": values * age / 10 for name, values in arms.items()}
    formula = f"{outcome} ~ C(arm, ref=low) * I(age / 10) + I(age^2) + smoker + I(age > 65)"
    offset = np.log(table["months"]) if method == "poisson" else None
    result = run_fit(table, method, formula + " + offset(log(months))" * (method == "poisson"))
    assert_matches_pooled(result, *pooled_fit(method, table, table[column], terms, offset))
    assert any(mentions(note, "Reference", "arm = low") for note in result.notes)


def test_interaction_without_main_effect_has_one_slope_per_category():
    table = survival_table(400)
    arms = indicators(table, "arm", "control", "high", "low")
    terms = {f"{name} × log(age)": values * np.log(table["age"]) for name, values in arms.items()}
    result = run_fit(table, "linear", "log(months) ~ arm:log(age)")
    assert_matches_pooled(result, *pooled_fit("linear", table, np.log(table["months"]), terms))


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("method", ["logistic", "cox"])
def test_owners_without_complete_rows_contribute_nothing(method):
    table = survival_table(400)
    table.loc[table["hospital"] == "b", "age"] = np.nan
    formula = "Surv(months, died) ~ age" if method == "cox" else "died ~ age"
    result = run_fit([*by_hospital(table), table[:0]], method, formula)
    assert_matches_pooled(result, *pooled_fit(method, table, table["died"], {"age": table["age"]}))
    assert mentions(result.notes[0], "3 of the 5 owners")


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("method", "outcome"),
    [("linear", "visits"), ("logistic", "died"), ("poisson", "visits"), ("cox", "Surv(months, died)")],
)
def test_units_do_not_affect_accuracy(method, outcome):
    table, formula = survival_table(400), f"{outcome} ~ age + dose"
    table["dose"] = np.random.default_rng(1).normal(size=len(table))
    expected = run_fit(table, method, formula).table[-2:]
    scaled = table.assign(age=table["age"] + 1e9, dose=table["dose"] * 1e-9)
    if method == "linear":
        scaled["visits"] += 1e9
    actual = run_fit(scaled, method, formula).table[-2:]
    np.testing.assert_allclose(actual[COLUMNS[:4]] * np.array([[1], [1e-9]]), expected[COLUMNS[:4]], rtol=1e-10)


@pytest.mark.slow
def test_nearly_perfect_linear_fit_has_accurate_errors():
    table = survival_table(400)
    noise = np.random.default_rng(1).normal(size=len(table))
    expected = run_fit(table.assign(y=noise), "linear", "y ~ age").table["std_error"]
    actual = run_fit(table.assign(y=3 * table["age"] + 1e-6 * noise), "linear", "y ~ age").table["std_error"]
    np.testing.assert_allclose(actual, 1e-6 * expected, rtol=1e-7)


def troubled_table():
    table = survival_table(400)
    index = np.arange(len(table))
    return table.assign(
        marker=table["died"] * 2 + np.random.default_rng(1).random(len(table)),
        survivor=(table["died"] == 0) & (index % 2 == 0),
        absent=(table["visits"] == 0) & (index % 2 == 0),
        countdown=-table["months"],
        days=table["age"] * 365.25 + 3,
        site=table["hospital"].map({"a": 0.1, "b": 0.7, "c": 1.3, "d": 2.9}),
        constant=0.1,
        zero=0,
        infinite=table["age"].where(index > 0, np.inf),
    )


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("method", "formula", "facts"),
    [
        ("logistic", "died ~ age + marker", ("'marker'", "separates")),
        ("logistic", "died ~ age + survivor", ("'survivor'", "separates")),
        ("poisson", "visits ~ age + absent", ("'absent'", "separates")),
        ("cox", "Surv(months, died) ~ age + survivor", ("'survivor'", "separates")),
        ("cox", "Surv(months, died) ~ age + countdown", ("'countdown'", "did not converge", "may separate")),
        ("cox", "Surv(months, died) ~ site", ("'site'", "within any owner")),
        ("cox", "Surv(months, died) ~ age + hospital", ("hospital", "within any owner")),
        ("cox", "Surv(countdown, died) ~ age", ("countdown", "negative")),
        ("cox", "Surv(months, zero) ~ age", ("no rows", "zero = 1")),
        ("linear", "visits ~ age + smoker + days", ("'days' is collinear with 'age',",)),
        ("linear", "visits ~ constant", ("'constant'", "same value")),
        ("linear", "days ~ age", ("days", "follows exactly")),
        ("linear", "constant ~ age", ("constant", "no standard errors")),
        ("linear", "zero ~ age", ("zero", "no standard errors")),
        ("linear", "visits ~ infinite", ("infinite",)),
        ("linear", "infinite ~ smoker", ("infinite",)),
        ("linear", "age ~ log(visits)", ("log(visits)", "not positive")),
        ("linear", "arm ~ age", ("'arm'", "categorical")),
        ("logistic", "arm ~ age", ("'arm'", "arm == low")),
        ("poisson", "marker ~ age", ("marker", "counts")),
        ("poisson", "zero ~ age", ("zero", "nothing to estimate")),
    ],
)
def test_impossible_fit_names_its_cause(method, formula, facts):
    with pytest.raises(FitError, match=naming(*facts)):
        run_fit(troubled_table(), method, formula)


@pytest.mark.slow
def test_non_convergence_names_the_changing_term(monkeypatch):
    monkeypatch.setattr(newton, "MAX_ITERATIONS", 2)
    with pytest.raises(FitError, match=naming("did not converge", "2 iterations", "'age'")):
        run_fit(survival_table(400), "logistic", "died ~ age")
