"""Builds the design matrix of a regression from the terms of its formula.

The design matrix is centered and decorrelated, so that the units of the columns do not affect the accuracy.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product

import numpy as np

from p2pfl.fits.guards.disclosure import DisclosureGuard
from p2pfl.fits.guards.leverage import singles_out_patients
from p2pfl.fits.pooling.sums import (
    Floats,
    Program,
    add_over_owners,
    exact_moments,
    mean_and_scatter,
    symmetric_matrix,
)
from p2pfl.fits.requests.formula import Formula, Term, Variable
from p2pfl.fits.requests.request import FitError
from p2pfl.limits import MIN_ROWS
from p2pfl.printable import format_names

_MIN_UNEXPLAINED = 1e-11  # a term is collinear if the earlier terms leave a smaller fraction of its variance
_MIN_RELATIVE_SCALE = 1e-13  # a term is constant if its standard deviation is a smaller fraction of its mean
_NEGLIGIBLE_WEIGHT = 1e-4  # a term with a smaller standardized coefficient is not named as a cause of collinearity


@dataclass(frozen=True)
class DesignMatrix:
    """The terms of a model, and the transformation that centers and decorrelates them over all owners."""

    names: Sequence[str]
    z: Floats  # the transformed local design matrix, [rows, parameters]
    to_original: Floats  # converts coefficients of `z` to those of the terms
    scales: Floats  # the standard deviation of each term, and 0 for the intercept
    has_intercept: bool  # otherwise each owner has its own intercept or baseline hazard


def expand_terms(
    formula: Formula, guard: DisclosureGuard, counts: dict[Term, int]
) -> tuple[list[Term], list[Variable]]:
    """Return the factors of each column of the design matrix, and the reference categories.

    As in R, a categorical variable loses its reference category if the model also has the term without the variable.
    """
    intercept: Term = ()
    model_terms = {frozenset(term) for term in (intercept, *formula.terms)}
    parameters: list[Term] = []
    references: list[Variable] = []
    for term in formula.terms:
        columns_by_variable = []
        for variable in term:
            has_lower_order_term = frozenset(term) - {variable} in model_terms
            if not guard.rows.is_factor(variable):
                columns = [variable]
            elif has_lower_order_term:
                reference, *columns = _observed_levels(variable, guard, counts)
                references.append(reference)
            else:
                columns = _observed_levels(variable, guard, counts)
            columns_by_variable.append(guard.rows.in_declared_order(columns))
        parameters += product(*columns_by_variable)
    return parameters, list(dict.fromkeys(references))


def _observed_levels(variable: Variable, guard: DisclosureGuard, counts: dict[Term, int]) -> list[Variable]:
    """Return the categories of a variable that occur in the used rows. Raises `FitError` if there is only one."""
    levels = [level for level in guard.rows.levels(variable) if counts[level,]]
    if len(levels) < 2:
        raise FitError(f"all used rows have {levels[0]}. Remove {variable} from the formula.")
    return levels


def build_design(parameters: Sequence[Term], guard: DisclosureGuard, *, has_intercept: bool) -> Program[DesignMatrix]:
    """Build the centered and whitened design matrix. Raises `FitError` if terms are collinear or single out rows."""
    names = [" × ".join(map(str, factors)) for factors in parameters]
    x = _evaluate_terms(parameters, guard)
    means, scatter = yield from _pool_mean_and_scatter(x)
    scales = np.sqrt(np.maximum(np.diag(scatter), 0) / guard.row_count)
    covariance = scatter / guard.row_count
    _check_collinearity(names, means, scales, covariance)
    correlation = covariance / np.outer(scales, scales)
    whitening = np.linalg.inv(np.linalg.cholesky(correlation)).T / scales[:, None]
    z = (x - means) @ whitening
    with_intercept = np.column_stack([np.ones(len(z)), z])
    _check_leverage(with_intercept, guard)
    if not has_intercept:
        return DesignMatrix(names, z, whitening, scales, has_intercept)
    to_original = np.eye(1 + len(names))
    to_original[1:, 1:] = whitening
    to_original[0, 1:] = -means @ whitening  # the intercept undoes the centering
    return DesignMatrix(["intercept", *names], with_intercept, to_original, np.array([0.0, *scales]), has_intercept)


def _evaluate_terms(parameters: Sequence[Term], guard: DisclosureGuard) -> Floats:
    """Return the product of each parameter's factors in each used local row, [rows, parameters]."""
    x = np.ones((int(guard.mask.sum()), len(parameters)))
    for index, factors in enumerate(parameters):
        for factor in factors:
            x[:, index] *= guard.rows.numbers(factor, guard.mask)
    return x


def _pool_mean_and_scatter(x: Floats) -> Program[tuple[Floats, Floats]]:
    """Return the means of the columns of `x` and their centered cross products, over the rows of all owners."""
    moments = exact_moments(x)
    size = len(moments)
    upper_triangle = yield from add_over_owners(moments[np.triu_indices(size)])
    return mean_and_scatter(symmetric_matrix(upper_triangle, size))


def _check_collinearity(names: Sequence[str], means: Floats, scales: Floats, covariance: Floats) -> None:
    """Raise `FitError` if a term is constant, or if a regression on the terms before it explains it completely."""
    for index, name in enumerate(names):
        if scales[index] <= _MIN_RELATIVE_SCALE * abs(means[index]):
            raise FitError(f"the term '{name}' has the same value in all used rows. Remove it from the formula.")
        weights, r_squared = _regress_on_earlier_terms(index, scales, covariance)
        if 1 - r_squared < _MIN_UNEXPLAINED:
            earlier_terms = zip(names[:index], weights, strict=True)
            others = [f"'{other}'" for other, weight in earlier_terms if abs(weight) > _NEGLIGIBLE_WEIGHT]
            raise FitError(
                f"the term '{name}' is collinear with {format_names(others, conjunction='and')}, so their effects "
                "cannot be separated. Remove one of them from the formula."
            )


def _regress_on_earlier_terms(index: int, scales: Floats, covariance: Floats) -> tuple[Floats, float]:
    """Return the standardized coefficients and the R² of a regression of one term on the terms before it."""
    size = index + 1
    correlation = covariance[:size, :size] / np.outer(scales[:size], scales[:size])
    among_earlier = correlation[:index, :index]
    with_term = correlation[:index, index]
    weights = np.linalg.solve(among_earlier, with_term)
    return np.asarray(weights), float(weights @ with_term)


def _check_leverage(whitened: Floats, guard: DisclosureGuard) -> None:
    """Raise `FitError` if a whitened design matrix, including its intercept, singles out a few local patients."""
    patients = guard.rows.patient_of_row
    orthonormal_basis = whitened / math.sqrt(guard.row_count)
    if singles_out_patients(orthonormal_basis, None if patients is None else patients[guard.mask]):
        raise FitError(
            f"the terms together single out fewer than {MIN_ROWS} rows, whose outcomes the result would reveal. Remove "
            "terms that are nearly equal, or take the logarithm of a column with extreme values."
        )
