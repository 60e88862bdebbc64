"""Tests for suggested column ranges, which have round bounds, cover the data, and do not depend on a single row."""

import numpy as np
import pytest

from p2pfl.grid.catalog.column_advice import known_range, suggest_range

pytestmark = pytest.mark.slow

RNG = np.random.default_rng(0)


@pytest.mark.parametrize(
    ("numbers", "expected"),
    [
        (RNG.normal(125, 15, 500), (50, 200)),
        (RNG.normal(140, 3, 500), (125, 155)),
        (RNG.normal(0, 1, 500), (-6, 6)),
        (RNG.uniform(0, 1, 500), (0, 1)),
        (RNG.integers(1, 6, 500), (0, 8)),
        (RNG.lognormal(7, 1, 500), (0, 15000)),
        (RNG.normal(1e-6, 1e-7, 500), (4e-7, 1.6e-6)),
    ],
)
def test_suggested_range_is_round_and_covers_data(numbers, expected):
    low, high = suggest_range(numbers.astype(float))
    assert (low, high) == expected
    assert ((numbers >= low) & (numbers <= high)).mean() > 0.97


def test_suggested_range_does_not_reveal_outlier():
    ages = RNG.uniform(20, 80, 400)
    assert suggest_range(np.append(ages, 113.0)) == suggest_range(np.append(ages, 50.0))


def test_mostly_constant_column_gets_nonempty_range():
    numbers = np.zeros(200)
    numbers[:5] = 30.0
    low, high = suggest_range(numbers)
    assert low == 0 < 10 <= high


@pytest.mark.parametrize(
    ("name", "numbers", "expected"),
    [
        ("Age at visit", [20.0, 97.5], (0, 120)),
        ("age", [20.0, 970.0], None),  # for example, in months
        ("Temperature (F)", [97.1, 103.9], (85, 115)),
        ("Temperature", [36.1, 39.9], (30, 45)),
        ("pages", [20.0, 97.5], None),
    ],
)
def test_known_quantity_gets_standard_range_in_its_unit(name, numbers, expected):
    assert known_range(name, np.array(numbers)) == expected
