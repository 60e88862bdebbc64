"""Checks that owners who store the same values differently get the result of clean input."""

import numpy as np
import pandas as pd
import pytest

from p2pfl.fits.pooling.columns import with_declared_categories
from p2pfl.fits.requests.request import FitError
from tests.support.fits import by_hospital, run_fit, survival_table
from tests.support.messages import naming

FORMULA = "died ~ age + arm + smoker"


def clean_parts():
    """Return four tables. The first lacks a category and has empty cells, and the last has an empty column."""
    parts = by_hospital(survival_table(500))
    parts[0] = parts[0][parts[0]["arm"] != "control"].astype({"smoker": float})
    parts[0].loc[parts[0].index[:12], ["age", "smoker", "arm"]] = np.nan
    parts[3] = parts[3].assign(arm=np.nan)
    return parts


VARIANTS = {
    "letter case": lambda part: part.assign(arm=part["arm"].str.upper() + " ").rename(columns=str.title),
    "mixed case": lambda part: part.assign(arm=part["arm"].where(part.index % 9 > 0, part["arm"].str.title())),
    "booleans": lambda part: part.assign(died=part["died"] == 1, smoker=part["smoker"].map({0: False, 1: True})),
    "nullable": lambda part: part.convert_dtypes().astype({"smoker": "boolean"}),
    "objects": lambda part: part.convert_dtypes().astype(object),
    "declared": lambda part: part.assign(arm=with_declared_categories(part["arm"], ["low", "high", "control", "new"])),
    "repeated index": lambda part: part.set_axis([0] * len(part)),
}


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("variant", VARIANTS)
def test_storage_does_not_change_the_result(variant):
    parts = clean_parts()
    expected = run_fit(parts, "linear", FORMULA)
    actual = run_fit([VARIANTS[variant](parts[0]), *parts[1:]], "linear", FORMULA)
    # A declaration changes the order.
    actual, expected = (each.table.sort_values("coefficient", ignore_index=True) for each in (actual, expected))
    assert list(actual["term"].str.lower().str.strip()) == list(expected["term"])
    pd.testing.assert_frame_equal(actual.drop(columns="term"), expected.drop(columns="term"))


@pytest.mark.slow
def test_sites_that_lack_values_equal_evenly_split_rows():
    parts = clean_parts()
    pooled = pd.concat(parts)
    expected = run_fit([pooled[start::4] for start in range(4)], "linear", FORMULA)
    pd.testing.assert_frame_equal(run_fit(parts, "linear", FORMULA).table, expected.table, rtol=1e-10)


@pytest.mark.slow
def test_yes_may_be_rare_at_every_owner():
    table = survival_table(400)
    table["ill"] = np.where(table.groupby("hospital").cumcount() < 5, "Yes", "No")
    assert run_fit(table, "logistic", "ill ~ 1").table["ratio"][0] == pytest.approx(20 / 380)


def test_codes_1_and_2_stay_binary_if_an_owner_has_only_1():
    table = survival_table(400)
    table["code"] = 1 + table["smoker"] * (table["hospital"] != "a")
    assert list(run_fit(table, "baseline", "~ code").table["level"].dropna()) == ["1", "2"]


@pytest.mark.slow
def test_numbers_at_one_owner_and_text_at_another_are_refused():
    parts = by_hospital(survival_table(400))
    parts[0] = parts[0].assign(smoker=parts[0]["smoker"].map({0: "no", 1: "yes"}))
    with pytest.raises(FitError, match=naming("'smoker'", "numeric at some owners", "--recode")):
        run_fit(parts, "linear", FORMULA)
