"""Tests for the accuracy of the optimal membership inference attack, against closed forms and numerical integration."""

import math

import numpy as np
import pytest
from scipy.stats import norm

from p2pfl.privacy.accounting import Spend, compute_epsilon, gaussian_attack_accuracy, max_attack_accuracy
from p2pfl.privacy.leakage import pairwise_epsilon as exact_epsilon


@pytest.mark.parametrize(
    "spends",
    [
        [Spend(1.0, 1.0, 1)],
        [Spend(0.05, 1.0, 1)],
        [Spend(0.2, 1.0, 1)],
        [Spend(1e4, 1.0, 1)],
        [Spend(1.0, 1.0, 20)],
        [Spend(1.0, 1.0, 10**6)],
        [Spend(300.0, 1.0, 100_000)],
        [Spend(2.0, 1.0, 3), Spend(5.0, 1.0, 10), Spend(2.0, 1.0, 1)],
    ],
)
def test_composed_gaussians_tightly_bound_closed_form(spends: list[Spend]) -> None:
    exact = norm.cdf(math.sqrt(sum(spend.steps / spend.noise**2 for spend in spends)) / 2)
    assert exact <= max_attack_accuracy(spends) <= min(1.0, exact + 1e-3)


@pytest.mark.parametrize("noise", [0.05, 0.5, 3.0])
@pytest.mark.parametrize("rate", [0.001, 0.1, 0.9])
def test_single_subsampled_step_tightly_bounds_closed_form(noise: float, rate: float) -> None:
    exact = (1 + rate * (2 * norm.cdf(0.5 / noise) - 1)) / 2
    assert exact <= max_attack_accuracy([Spend(noise, rate, 1)]) <= exact + 1e-4


@pytest.mark.slow
def test_two_subsampled_steps_match_numerical_integration() -> None:
    outputs, width = np.linspace(-12, 13, 1500, retstep=True)
    spends = [Spend(0.7, 0.3, 1), Spend(1.5, 0.8, 1)]
    absent = [norm.pdf(outputs, 0, spend.noise) for spend in spends]
    present = [
        (1 - spend.rate) * norm.pdf(outputs, 0, spend.noise) + spend.rate * norm.pdf(outputs, 1, spend.noise)
        for spend in spends
    ]
    distance = np.abs(np.outer(*present) - np.outer(*absent)).sum() * width**2 / 2
    assert max_attack_accuracy(spends) == pytest.approx((1 + distance) / 2, abs=1e-4)


def test_many_subsampled_steps_approach_central_limit() -> None:
    """In the limit, the steps equal one Gaussian mechanism. Source: Bu, Dong, Long and Su 2020."""
    shift = 0.002 * math.sqrt(100_000 * math.expm1(1 / 1.5**2))
    assert max_attack_accuracy([Spend(1.5, 0.002, 100_000)]) == pytest.approx(norm.cdf(shift / 2), abs=1e-3)


def test_accuracy_is_half_without_releases_and_one_without_noise() -> None:
    assert max_attack_accuracy([]) == max_attack_accuracy(iter([Spend(1.0, 0.5, 0)])) == 0.5
    assert max_attack_accuracy([Spend(0.0, 1.0, 1)]) == 1.0


def test_gaussian_attack_accuracy_at_epsilon_4_is_68_percent() -> None:
    assert gaussian_attack_accuracy(4.0, 1e-5) == pytest.approx(0.678, abs=5e-4)
    assert max_attack_accuracy([Spend(1.0812, 1.0, 1)]) == pytest.approx(0.678, abs=5e-4)


@pytest.mark.parametrize("noise", [0.2, 1.0812, 50.0])
@pytest.mark.parametrize("delta", [1e-3, 1e-9])
def test_gaussian_attack_accuracy_inverts_exact_epsilon(noise: float, delta: float) -> None:
    accuracy = gaussian_attack_accuracy(exact_epsilon(1.0, noise, delta), delta)
    assert accuracy == pytest.approx(norm.cdf(0.5 / noise))


def test_extreme_budgets_stay_in_range() -> None:
    assert gaussian_attack_accuracy(0.0, 1e-12) == pytest.approx(0.5)
    assert gaussian_attack_accuracy(1e9, 1e-5) == gaussian_attack_accuracy(math.inf, 1e-5) == 1.0


@pytest.mark.parametrize("delta", [5e-3, 1e-5])
@pytest.mark.parametrize("spend", [Spend(1.1, 1.0, 1), Spend(0.7, 0.01, 500), Spend(4.0, 0.3, 100), Spend(0.4, 0.5, 2)])
def test_attack_accuracy_of_training_is_bounded_by_its_budget(spend: Spend, delta: float) -> None:
    assert max_attack_accuracy([spend]) <= gaussian_attack_accuracy(compute_epsilon([spend], delta), delta)
