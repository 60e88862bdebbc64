"""Checks the error rates of p-values and confidence intervals over many seeded studies."""

import pytest
from scipy import stats

FULL_COUNT = 1000
MAX_FALSE_POSITIVES = 0.07
MIN_COVERAGE = 0.92


def repeated(quick):
    """Parametrize `studies` with a quick count for `.ci/run`, and with the full count for the exhaustive tier."""
    return pytest.mark.parametrize("studies", [quick, pytest.param(FULL_COUNT, marks=pytest.mark.exhaustive)])


def allowed_errors(studies, rate):
    """Return the limit for the full count. A quick sample may have as many errors as 5 % gives in 99.9 % of samples."""
    return round(rate * studies) if studies >= FULL_COUNT else int(stats.binom.ppf(0.999, studies, 0.05))


def assert_valid_test(p_values, name="test"):
    """Assert that few studies without a true effect have p < .05. `pytest -rP` shows the rate."""
    errors = sum(not p_value >= 0.05 for p_value in p_values)  # NaN counts as an error
    print(f"claim: {name}: p < .05 in {errors} of {len(p_values)} studies")
    assert len(p_values) > 0
    assert errors <= allowed_errors(len(p_values), MAX_FALSE_POSITIVES), f"{name}: {errors} of {len(p_values)}"


def assert_coverage(covered, name="interval"):
    """Assert that most 95 % intervals contain the truth, given one boolean per study. `pytest -rP` shows the rate."""
    errors = sum(not each for each in covered)
    print(f"claim: {name}: covers the truth in {len(covered) - errors} of {len(covered)} studies")
    assert len(covered) > 0
    assert errors <= allowed_errors(len(covered), 1 - MIN_COVERAGE), f"{name}: {errors} of {len(covered)} miss"
