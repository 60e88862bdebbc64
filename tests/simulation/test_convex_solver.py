"""Tests for the minimum loss of linear and logistic regression, compared with independent solvers."""

import numpy as np
import pytest
import torch
from torch import float64
from torch.nn import functional

from p2pfl.simulation.results.convex_solver import RegressionObjective
from tests.support.scikit_learn import logistic_regression

UNIFORM_WEIGHTS = torch.full((60,), 1 / 60, dtype=float64)


def make_samples(classes: int = 3, *, noise: float = 3.0) -> tuple[torch.Tensor, torch.Tensor]:
    """Return 60 samples with a bias column. The classes overlap if the noise is large."""
    rng = np.random.default_rng(1)
    labels = np.arange(60) % classes
    inputs = np.eye(classes, 4)[labels] * 2 + noise * rng.normal(size=(60, 4))
    return torch.from_numpy(np.c_[inputs, np.ones(60)]), torch.from_numpy(labels)


def logistic_objective(decay: float, **options) -> RegressionObjective:
    inputs, labels = make_samples(**options)
    return RegressionObjective(inputs, functional.one_hot(labels).double(), UNIFORM_WEIGHTS, True, decay)


@pytest.mark.slow
def test_logistic_minimum_matches_scikit_learn():
    inputs, labels = make_samples()
    minimum = logistic_objective(0.05).minimize()
    reference = logistic_regression(60 * 0.05, fit_intercept=False, tol=1e-12, max_iter=1000)
    weights = torch.from_numpy(reference.fit(inputs.numpy(), labels.numpy()).coef_.T)
    assert minimum.x.numpy() == pytest.approx(weights.numpy(), abs=1e-6)
    assert minimum.value == pytest.approx(
        float(functional.cross_entropy(inputs @ weights, labels) + 0.025 * weights.square().sum()), abs=1e-12
    )
    assert float(minimum.objective.gradient(minimum.x).norm()) < 1e-14


@pytest.mark.slow
def test_squared_error_minimum_matches_ridge_regression():
    from sklearn.linear_model import Ridge

    inputs, labels = make_samples()
    targets = torch.stack([labels.double(), inputs[:, 0].square()], dim=1)
    minimum = RegressionObjective(inputs, targets, UNIFORM_WEIGHTS, False, 0.1).minimize()
    reference = Ridge(alpha=60 * 0.1, fit_intercept=False, solver="cholesky").fit(inputs.numpy(), targets.numpy())
    assert minimum.x.numpy() == pytest.approx(reference.coef_.T, abs=1e-12)  # mean of two outputs; penalty of ½ decay


def test_sample_weights_are_equivalent_to_repeated_samples():
    inputs, labels = make_samples()
    indices = torch.cat([torch.arange(60), torch.arange(20)])
    weights = torch.bincount(indices).double() / 80
    targets = functional.one_hot(labels).double()
    weighted = RegressionObjective(inputs, targets, weights, True, 0.1).minimize()
    repeated = RegressionObjective(
        inputs[indices], targets[indices], torch.full((80,), 1 / 80, dtype=float64), True, 0.1
    ).minimize()
    assert weighted.value == pytest.approx(repeated.value, abs=1e-14)


def test_optimality_gap_is_accurate_near_minimum():
    minimum = logistic_objective(0.05).minimize()
    direction = torch.ones_like(minimum.x)
    far_gap, near_gap = (
        minimum.optimality_gap(minimum.x + 1e-9 * direction),
        minimum.optimality_gap(minimum.x + 1e-10 * direction),
    )
    assert 1e-22 < near_gap < 1e-18
    assert far_gap / near_gap == pytest.approx(100, rel=1e-4)  # the objective is locally quadratic


@pytest.mark.parametrize("size", [1e-3, 0.3, 30.0, 1e4])
def test_optimality_gap_equals_value_minus_minimum(size: float):
    minimum = logistic_objective(0.05).minimize()
    x = minimum.x + size * torch.linspace(-1, 1, minimum.x.numel(), dtype=float64).view_as(minimum.x)
    assert minimum.optimality_gap(x) == pytest.approx(minimum.objective.value(x) - minimum.value, rel=1e-9)


def test_separable_classes_have_zero_infimum_and_no_minimizer():
    minimum = logistic_objective(0.0, noise=0.1).minimize()
    assert (minimum.x, minimum.value) == (None, 0.0)
    x = torch.zeros(5, 3, dtype=float64)
    assert minimum.optimality_gap(x) == pytest.approx(np.log(3))


def test_non_unique_minimum_is_found_without_weight_decay():
    minimum = logistic_objective(0.0).minimize()
    shift = torch.ones(5, 1, dtype=float64)  # shifting all logits equally does not change the softmax
    assert 0.5 < minimum.value < np.log(3)
    assert minimum.optimality_gap(minimum.x + shift) == pytest.approx(0, abs=1e-15)


@pytest.mark.slow
@pytest.mark.parametrize("shift", [0.09, 0.76])
def test_inputs_that_are_collinear_up_to_rounding_raise_no_error(shift: float):
    inputs = functional.pad(torch.linspace(-1, 1, 16).reshape(8, 2) + shift, (0, 1), value=1).double()
    targets = functional.one_hot(torch.arange(8) % 2).double()
    minimum = RegressionObjective(inputs, targets, torch.full((8,), 1 / 8, dtype=float64), True).minimize()
    assert minimum is None or 0 <= minimum.value < 0.669  # the minimum on one of the two inputs
