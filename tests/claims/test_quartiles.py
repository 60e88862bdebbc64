"""Compares the printed quartiles of a baseline table with NumPy's quartiles of the pooled rows."""

import re

import numpy as np
import pandas as pd
import pytest

from tests.support.claims import repeated
from tests.support.fits import fit_study

ROWS = 600


def printed_and_pooled(values, hospitals=1):
    """Return both sets of quartiles, for two groups and for all rows."""
    table = pd.DataFrame({"value": values, "arm": np.arange(ROWS) % 2, "hospital": np.arange(ROWS) % hospitals})
    cells = fit_study(table, "baseline", "arm ~ value").formatted().iloc[-1, 1:]
    printed = np.array([re.findall(r"[-+.\de]+", cell) for cell in cells], float)
    return printed, np.array([np.quantile(rows, [0.5, 0.25, 0.75]) for rows in (values[::2], values[1::2], values)])


@pytest.mark.slow
@repeated(12)
def test_quartiles_of_log_normal_values(studies):
    samples = (np.random.default_rng(seed).lognormal(2.6, 1 + seed % 4, ROWS) for seed in range(studies))
    error = max(np.abs(printed / pooled - 1).max() for printed, pooled in map(printed_and_pooled, samples))
    print(f"claim: the largest error of a quartile is {error:.1%}")
    assert error <= 0.05


@pytest.mark.slow
@pytest.mark.parametrize(
    "transform",
    [
        pytest.param(lambda z: -1e-9 * np.exp(3 * z), id="negative and tiny"),
        pytest.param(lambda z: np.sinh(4 * z), id="both signs"),
        pytest.param(lambda z: np.exp(4 * z) * (z > 0.2), id="mostly zero"),
        pytest.param(lambda z: np.where(z > 1, np.exp(3 * z), 0.5), id="mostly at a detection limit"),
        pytest.param(lambda z: np.where(z > 2.2, 999999, 2010 + 3 * z), id="outliers"),
        pytest.param(lambda z: np.where(z > 2.2, 1e15, np.exp(z) / 100), id="huge codes for missing values"),
        pytest.param(lambda z: np.ceil(np.exp(2 * z)), id="counts"),
        pytest.param(lambda z: np.round(55 + 22 * z), id="whole numbers"),
    ],
)
def test_quartiles_of_other_skewed_values(transform):
    printed, pooled = printed_and_pooled(transform(np.random.default_rng(0).normal(size=ROWS)), hospitals=3)
    np.testing.assert_allclose(printed, pooled, rtol=0.05)
    assert (np.abs(printed - pooled) <= np.ptp(pooled, axis=1, keepdims=True) / 4).all()


def test_equal_quartiles_have_no_false_digits():
    printed, _ = printed_and_pooled(np.where(np.arange(ROWS) < 60, np.arange(ROWS) + 1000, 1 / 3))
    assert (printed == 0.33333).all()
