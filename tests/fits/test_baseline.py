"""Compares baseline tables with pandas on the pooled rows, and checks what they withhold."""

import numpy as np
import pytest

from tests.support.fits import heart_table, run_fit, survival_table
from tests.support.messages import mentions


@pytest.mark.slow
def test_table_equals_pandas():
    table = heart_table()
    table["timestamp"], table["tiny"] = table["age"] + 1e9, table["age"] * 1e-9
    numeric, categorical = ["age", "cholesterol", "st depression", "timestamp", "tiny"], ["sex", "exercise angina"]
    result = run_fit(table, "baseline", f"ill ~ {' + '.join(numeric + categorical)}")
    # These two columns are empty in nearly the same rows, so both use the rows that have both values.
    near = ["st depression", "exercise angina"]
    table.loc[table[near].isna().any(axis=1), near] = None
    groups = {"all": table} | {f"ill = {value}": rows for value, rows in table.groupby("ill")}
    assert len(result.table) == 3 * (1 + 5 + 4)
    for row in result.table.itertuples():
        rows = groups[row.group]
        if row.variable == "rows":
            assert row.count == len(rows)
        elif row.variable in categorical:
            matches = rows[row.variable].dropna() == row.level
            assert (row.count, row.percent) == (matches.sum(), pytest.approx(100 * matches.mean()))
        else:
            values = rows[row.variable].dropna()
            np.testing.assert_allclose([row.count, row.mean, row.std], values.agg(["count", "mean", "std"]), 1e-10)
            quartiles = np.quantile(values, [0.25, 0.5, 0.75])
            np.testing.assert_allclose([row.q1, row.median, row.q3], quartiles, 0, row.precision)
            assert row.precision <= row.std / 10
    assert result.sums <= 20


@pytest.mark.slow
def test_rare_level_is_merged_with_another_in_all_groups():
    table = survival_table(400)
    table.loc[:2, "arm"] = "secret"
    result = run_fit(table, "baseline", "died ~ arm").table
    assert set(result["level"].dropna()) < {"control", "high", "low", "others"}
    assert result["level"].nunique() == 3
    assert result["count"].min() >= 10
    assert result["count"][(result["variable"] == "arm") & (result["group"] == "all")].sum() == 400


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("term", ["rare", "local", "I(age > 88)", "I(age > 200)"])
def test_revealing_variable_is_withheld(term):
    table = survival_table(400)
    table["rare"] = 1 + (table.index < 3)
    table["local"] = table["age"].where(table["hospital"] < "c")
    result = run_fit(table, "baseline", f"died ~ smoker + {term}")
    assert set(result.table["variable"]) == {"rows", "smoker"}
    assert mentions(result.notes[-1], "Withheld", term.removeprefix("I(").removesuffix(")"))


@pytest.mark.slow
def test_complete_shows_a_column_with_few_empty_cells():
    result = run_fit(heart_table(), "baseline", "ill ~ ecg + complete(ecg)")
    assert (result.rows, result.dropped, set(result.table["variable"])) == (918, 2, {"rows", "ecg"})


@pytest.mark.slow
def test_small_group_has_no_quartiles():
    table = survival_table(400)
    result = run_fit(table.assign(first=table.index < 39), "baseline", "first ~ age").table
    ages = result[result["variable"] == "age"]
    assert (list(ages["count"]), list(ages["median"].isna())) == ([361, 39, 400], [False, True, False])
