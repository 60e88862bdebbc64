"""Maximizes the likelihood of all owners' rows by Newton's method, with one secure sum per iteration."""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TypeAlias

import numpy as np

from p2pfl.fits.methods import likelihoods
from p2pfl.fits.methods.design import DesignMatrix
from p2pfl.fits.pooling.sums import (
    Floats,
    Program,
    SharedRefusal,
    add_over_owners,
    symmetric_matrix,
)
from p2pfl.fits.requests.request import Method

# Returns the local derivatives at some coefficients. Given None, it returns those that lead to a good starting point.
Evaluate: TypeAlias = Callable[[Floats | None], likelihoods.Derivatives]

MAX_ITERATIONS = 30
_TOLERANCE = 1e-9  # the largest remaining step, in units of the linear predictor
_LIKELIHOOD_TOLERANCE = 1e-9  # a step is halved if it lowers the log-likelihood by a larger fraction
_FLAT_DEVIANCE = 1e-5  # the likelihood is flat if a step reduces the deviance by less
_LARGE_STEP = 0.01  # in units of the linear predictor


@dataclass(frozen=True)
class _PooledDerivatives:
    """The totals of all owners' `likelihoods.Derivatives`."""

    log_likelihood: float
    gradient: Floats
    information: Floats
    pearson_chi2: float = 0.0
    tied_shares: float = 0.0


@dataclass(frozen=True)
class NewtonSolution:
    """The maximum likelihood estimate for `DesignMatrix.z`. See `likelihoods.Derivatives` for the last two fields."""

    coefficients: Floats
    inverse_information: Floats
    pearson_chi2: float
    tied_shares: float


def maximize_likelihood(evaluate: Evaluate, design: DesignMatrix, method: Method) -> Program[NewtonSolution]:
    """Maximize the likelihood by Newton's method with step halving. Raises `SharedRefusal` if that fails."""
    estimate = np.zeros(design.z.shape[1])
    step, best_log_likelihood = yield from _first_step(evaluate, design, method)
    for _ in range(1, MAX_ITERATIONS):
        pooled = yield from _pool_derivatives(evaluate(estimate + step), method)
        has_overshot = pooled.log_likelihood < best_log_likelihood - _LIKELIHOOD_TOLERANCE * abs(best_log_likelihood)
        if has_overshot:
            step /= 2
            continue
        estimate = estimate + step
        best_log_likelihood = pooled.log_likelihood
        inverse_information = _invert_symmetric(pooled.information)
        step = inverse_information @ pooled.gradient

        solution = NewtonSolution(estimate + step, inverse_information, pooled.pearson_chi2, pooled.tied_shares)
        deviance_reduction = float(pooled.gradient @ step)
        largest_change = np.abs(step).max()
        if method == "linear":  # the second step only corrects the rounding errors of the first
            return replace(solution, pearson_chi2=pooled.pearson_chi2 - deviance_reduction)
        if largest_change < _TOLERANCE:
            return solution
        if deviance_reduction < _FLAT_DEVIANCE and largest_change > _LARGE_STEP:  # flat, but far from a maximum
            raise SharedRefusal(
                f"the term '{_dominant_term(design, step)}' separates the outcomes: in part of the rows it predicts "
                "them perfectly, so its coefficient is infinite. Remove the term, or merge its categories."
            )
    raise SharedRefusal(
        f"the fit did not converge in {MAX_ITERATIONS} iterations, and the coefficient of "
        f"'{_dominant_term(design, step)}' changed most. The term may separate the outcomes, or have extreme values. "
        "Remove or transform it."
    )


def _first_step(evaluate: Evaluate, design: DesignMatrix, method: Method) -> Program[tuple[Floats, float]]:
    """Return the Newton step from coefficients of 0, and the log-likelihood that this step must reach."""
    pooled = yield from _pool_derivatives(evaluate(None), method)  # None lets the model choose its starting point
    if design.has_intercept:
        # Such a model starts from the outcomes themselves, whose likelihood no coefficients may reach.
        required_log_likelihood = -math.inf
    else:
        _check_terms_vary_within_owners(pooled.information, design, method)
        required_log_likelihood = pooled.log_likelihood
    return _invert_symmetric(pooled.information) @ pooled.gradient, required_log_likelihood


def _pool_derivatives(local: likelihoods.Derivatives, method: Method) -> Program[_PooledDerivatives]:
    """Add the derivatives of all owners, with the tied shares of a Cox model or else the Pearson chi-squared."""
    size = len(local.information)
    # No model has both diagnostics, so they share one place in the sum.
    diagnostic = local.tied_shares if method == "cox" else local.pearson_chi2
    scalars = [local.log_likelihood, diagnostic]
    local_gradient = local.scores.sum(axis=0)
    local_triangle = local.information[np.triu_indices(size)]
    totals = yield from add_over_owners([*scalars, *local_gradient, *local_triangle])
    total_scalars, gradient, triangle = np.split(totals.astype(float), [len(scalars), len(scalars) + size])
    log_likelihood, total_diagnostic = total_scalars
    information = symmetric_matrix(triangle, size)
    if method == "cox":
        return _PooledDerivatives(log_likelihood, gradient, information, tied_shares=total_diagnostic)
    return _PooledDerivatives(log_likelihood, gradient, information, pearson_chi2=total_diagnostic)


def _check_terms_vary_within_owners(information: Floats, design: DesignMatrix, method: Method) -> None:
    """Raise `SharedRefusal` if the owners' own baselines absorb a term, which makes the information singular."""
    eigenvalues, eigenvectors = np.linalg.eigh(information)  # in ascending order
    is_singular = eigenvalues[0] <= 1e-10 * max(eigenvalues[-1], 1)
    if is_singular:
        term = _dominant_term(design, eigenvectors[:, 0])
        baseline = "baseline hazard" if method == "cox" else "intercept"
        raise SharedRefusal(
            f"the effect of '{term}' cannot be estimated, because each owner has its own {baseline} and the term does "
            "not vary within any owner or stratum whose outcomes vary. Remove it."
        )


def _invert_symmetric(matrix: Floats) -> Floats:
    """Invert a symmetric matrix by its eigendecomposition."""
    eigenvalues, eigenvectors = np.linalg.eigh(matrix)
    return np.asarray((eigenvectors / eigenvalues) @ eigenvectors.T)


def _dominant_term(design: DesignMatrix, direction: Floats) -> str:
    """Return the term that changes the linear predictor most along a direction in the transformed coefficients."""
    coefficient_changes = design.to_original @ direction
    predictor_changes = np.abs(coefficient_changes) * design.scales
    return design.names[int(np.argmax(predictor_changes))]
