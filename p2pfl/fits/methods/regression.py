"""Fits linear, logistic, Poisson and Cox regressions by Newton's method, with one secure sum per iteration.

The design matrix is centered and decorrelated first, so that the units of the columns do not affect the accuracy.

Source of the cluster-robust errors: Cameron and Miller, "A practitioner's guide to cluster-robust inference", 2015.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, product
from typing import TypeAlias

import numpy as np
from scipy import linalg
from scipy.special import ndtr as normal_cdf
from scipy.special import ndtri as normal_quantile
from scipy.special import stdtr as t_cdf
from scipy.special import stdtrit as t_quantile

from p2pfl.fits.guards.categories import merge_small_categories
from p2pfl.fits.guards.disclosure import DisclosureGuard, warn_of_borderline_counts
from p2pfl.fits.guards.leverage import singles_out_patients
from p2pfl.fits.methods import likelihoods
from p2pfl.fits.methods.survival import follow_up_times
from p2pfl.fits.pooling.sums import (
    Floats,
    Program,
    SharedRefusal,
    add_over_owners,
    exact_moments,
    mean_and_scatter,
    symmetric_matrix,
)
from p2pfl.fits.requests.formula import ALL_ROWS, COMPARISONS, MAX_PARAMETERS, Formula, Term, Variable
from p2pfl.fits.requests.request import Cell, Deviation, FitError, FitReport, FitRequest, Method, Ties, to_columns
from p2pfl.printable import format_names
from p2pfl.privacy.aggregation.totals import MIN_ROWS

# Returns the local derivatives at some coefficients. Given None, it returns those that lead to a good starting point.
_Evaluate: TypeAlias = Callable[[Floats | None], likelihoods.Derivatives]

MAX_ITERATIONS = 30
_TOLERANCE = 1e-9  # the largest remaining step, in units of the linear predictor
_MIN_UNEXPLAINED = 1e-11  # a term is collinear if the earlier terms leave a smaller fraction of its variance
_ROUNDING_ERROR_SHARE = 1e-28  # residuals with a smaller share of the outcome's sum of squares are rounding errors
_OVERDISPERSION = 1.5  # the Pearson chi-squared per degree of freedom from which a Poisson model gets a warning
_MILD_OVERDISPERSION = 1.15  # raises the false positives from 5% to 7%
_FEW_CENSORED = f"A Cox model needs {MIN_ROWS} censored rows or none, also in each category of an interaction. "
_MAX_TIE_BIAS = 0.3  # in standard errors; such a bias lowers the coverage of a 95% interval to 94%


@dataclass(frozen=True)
class _Design:
    """The terms of a model, and the transformation that centers and decorrelates them over all owners."""

    names: Sequence[str]
    z: Floats  # the transformed local design matrix, [rows, parameters]
    to_original: Floats  # converts coefficients of `z` to those of the terms
    scales: Floats  # the standard deviation of each term, and 0 for the intercept
    has_intercept: bool  # otherwise each owner has its own intercept or baseline hazard


@dataclass(frozen=True)
class _PooledDerivatives:
    """The totals of all owners' `likelihoods.Derivatives`."""

    log_likelihood: float
    gradient: Floats
    information: Floats
    pearson_chi2: float = 0.0
    tied_shares: float = 0.0


@dataclass(frozen=True)
class _Solution:
    """The maximum likelihood estimate for `_Design.z`. See `likelihoods.Derivatives` for the last two fields."""

    coefficients: Floats
    inverse_information: Floats
    pearson_chi2: float
    tied_shares: float


def fit_regression(request: FitRequest, formula: Formula, guard: DisclosureGuard) -> Program[FitReport]:
    """Fit a regression. Raises `FitError` if it could reveal individual rows or has no unique finite solution."""
    assert formula.outcome is not None  # checked by `parse_request`
    method = request.method
    outcome = formula.outcome
    event = guard.rows.event(outcome) if method in ("logistic", "cox") else None
    y = _response(method, outcome, event, guard)
    # A coefficient reveals the number of events in its cell: exactly, or in a Cox model through its standard error.
    revealed = [event] if event and method == "cox" else _outcome_levels(outcome, guard)
    covariates = [*chain(*formula.terms), *formula.strata]
    formula = yield from merge_small_categories(
        formula, covariates, [(level,) for level in revealed], guard, needs_each_outcome=event is not None
    )
    has_site_intercepts = request.adjust_for_site and method != "cox" and bool(formula.terms)
    counts = yield from _check_disclosure(method, formula, guard, revealed, is_centered=has_site_intercepts)
    _check_outcome_varies(method, outcome, guard, counts)
    parameters, references = _expand_terms(formula, guard, counts)
    _check_parameter_count(method, parameters, guard)
    design = yield from _build_design(parameters, guard, has_intercept=method != "cox" and not has_site_intercepts)
    evaluate = _local_likelihood(request, formula, guard, design, y)
    # Each numeric term reveals a weighted total of the outcome. `_check_disclosure` has covered the categorical ones.
    numeric = (term for term in parameters if any(each.operation not in COMPARISONS for each in term))
    guard.add_subsets(
        guard.define_subset(outcome.column, factors=term, is_centered=has_site_intercepts) for term in numeric
    )
    yield from guard.finish_checks(skip_new_columns=not has_site_intercepts)

    solution = yield from _maximize(evaluate, design, method)
    if method == "linear":
        yield from _refuse_perfect_fit(outcome, y, solution, design, guard.row_count)
    residual_df = guard.row_count - len(solution.coefficients)
    if has_site_intercepts:
        residual_df -= guard.site_count
    dispersion = solution.pearson_chi2 / residual_df
    coefficients = design.to_original @ solution.coefficients
    covariance = yield from _estimate_covariance(method, solution, evaluate, guard, residual_df)
    errors = np.sqrt(np.diag(design.to_original @ covariance @ design.to_original.T))
    test_df = guard.patient_count - 1 if guard.is_clustered else residual_df
    estimates = zip(design.names, coefficients, errors, strict=True)
    table = [_table_row(*estimate, test_df if method == "linear" else None) for estimate in estimates]

    notes = []
    tie_bias = 0.0
    if event:
        notes.append(f"The event is {event} ({counts[event,]} {guard.unit}).")
        tie_bias = _tie_bias(request.ties, solution.tied_shares / counts[event,], coefficients / errors)
    if references:
        notes.append(f"Reference categories: {', '.join(map(str, references))}.")
    notes += _describe_model(request, formula, guard, design)
    notes += _caveats(method, dispersion, tie_bias, is_clustered=guard.is_clustered)
    has_discrete_outcome = method != "linear" or bool(guard.rows.levels(outcome))
    if has_discrete_outcome:
        notes += warn_of_borderline_counts(count for cell, count in counts.items() if cell[-1] in revealed)
    return FitReport(table=to_columns(table), notes=tuple(notes))


def _estimate_covariance(
    method: Method, solution: _Solution, evaluate: _Evaluate, guard: DisclosureGuard, residual_df: int
) -> Program[Floats]:
    """Return the covariance of a solution's coefficients, which is cluster-robust if patients have several rows."""
    if guard.is_clustered:
        covariance = yield from _sandwich_covariance(
            solution.inverse_information, evaluate(solution.coefficients).scores, guard
        )
        if method == "cox":  # by convention, it has no small-sample correction
            return covariance
        small_sample_correction = guard.patient_count / (guard.patient_count - 1) * (guard.row_count - 1) / residual_df
        return covariance * small_sample_correction
    if method == "linear":
        residual_variance = solution.pearson_chi2 / residual_df
        return solution.inverse_information * residual_variance
    return solution.inverse_information


def _response(method: Method, outcome: Variable, event: Variable | None, guard: DisclosureGuard) -> Floats:
    """Return the outcome of each used row. If the model has an `event`, this is 1 for an event and 0 otherwise."""
    if event is not None:
        return guard.rows.matches([event])[guard.mask].astype(float)
    y = guard.rows.numbers(outcome, guard.mask)
    if method == "poisson" and ((y < 0) | (y != np.round(y))).any():
        raise FitError(f"a Poisson regression needs counts, but {outcome} has negative or fractional values")
    return y


def _outcome_levels(outcome: Variable, guard: DisclosureGuard) -> list[Variable]:
    """Return a comparison for each value of a discrete outcome.

    A continuous one gets only `outcome != 0`, because a total of mostly zeros would reveal the few other values.
    """
    return guard.rows.levels(outcome) or [_nonzero(outcome)]


def _check_outcome_varies(method: Method, outcome: Variable, guard: DisclosureGuard, counts: dict[Term, int]) -> None:
    """Raise `FitError` if all counts are 0, if there are no events, or if a logistic model has only events."""
    levels = _outcome_levels(outcome, guard)
    if method == "poisson":
        zero = Variable(outcome.column, "==", "0")
        patients_above_zero = sum(counts[level,] for level in levels if level != zero)
        if patients_above_zero == 0:
            raise FitError(f"{outcome} is 0 in all rows, so there is nothing to estimate")
    elif method in ("logistic", "cox"):
        non_event, event = levels
        if counts[event,] == 0:
            raise FitError(f"no rows have {event}, so there is nothing to estimate")
        if method == "logistic" and counts[non_event,] == 0:
            raise FitError(f"all rows have {event}, so there is nothing to estimate")


def _refuse_perfect_fit(
    outcome: Variable, y: Floats, solution: _Solution, design: _Design, row_count: int
) -> Program[None]:
    """Raise `SharedRefusal` if the residuals of a linear model are only rounding errors."""
    if design.has_intercept:
        # The design has ZᵀZ = n I, so the squares of the fitted values add up to n βᵀβ, without a further sum.
        sum_of_squares = (row_count * solution.coefficients) @ solution.coefficients
    else:
        [sum_of_squares] = (yield from add_over_owners([y @ y])).astype(float)
    residual_sum_of_squares = solution.pearson_chi2
    if residual_sum_of_squares <= _ROUNDING_ERROR_SHARE * sum_of_squares:
        raise SharedRefusal(
            f"{outcome} is constant or follows exactly from the terms, so there are no standard errors. Remove "
            "the terms from which it was calculated."
        )


def _tie_bias(ties: Ties, mean_tied_share: float, z_scores: Floats) -> float:
    """Estimate the largest bias that tied times cause in a coefficient of a Cox model, in standard errors.

    Breslow's method shrinks a coefficient by about half of the mean share of a risk set that is tied. For Efron's
    method, that share is squared.
    """
    power = 2 if ties == "efron" else 1
    shrinkage = mean_tied_share**power / 2
    return float(shrinkage * np.abs(z_scores).max())


def _local_likelihood(
    request: FitRequest, formula: Formula, guard: DisclosureGuard, design: _Design, y: Floats
) -> _Evaluate:
    """Return the function that computes the derivatives of this owner's log-likelihood at given coefficients."""
    if request.method == "cox":
        strata = [guard.used_rows_with(cell)[guard.mask] for cell in guard.cells(formula.strata) or [ALL_ROWS]]
        return partial(likelihoods.cox, design.z, y, follow_up_times(formula, guard), strata, request.ties)
    offset = guard.rows.numbers(formula.offset, guard.mask) if formula.offset else np.zeros(len(y))
    model = likelihoods.glm if design.has_intercept else likelihoods.glm_with_own_intercept
    return partial(model, request.method, design.z, y, offset)


def _sandwich_covariance(inverse_information: Floats, scores: Floats, guard: DisclosureGuard) -> Program[Floats]:
    """Return the cluster-robust (sandwich) covariance, which allows any correlation among the rows of a patient."""
    patients = guard.rows.patient_of_row
    cluster_of_row = np.flatnonzero(guard.mask) if patients is None else patients[guard.mask]
    cluster_scores = np.zeros((len(guard.mask), scores.shape[1]))
    np.add.at(cluster_scores, cluster_of_row, scores)  # adds each row's scores to those of its patient
    score_covariance = (yield from add_over_owners(cluster_scores.T @ cluster_scores)).astype(float)
    return np.asarray(inverse_information @ score_covariance @ inverse_information)


def _describe_model(request: FitRequest, formula: Formula, guard: DisclosureGuard, design: _Design) -> Iterator[str]:
    """Yield the notes on how the model treats sites, tied times, and patients with several rows."""
    if request.method == "cox":
        strata = ""
        if formula.strata:
            strata = f" for each value of {format_names([*map(str, formula.strata)], conjunction='and')}"
        yield (
            f"Each owner has its own baseline hazard{strata}. Tied times are handled by "
            f"{request.ties.title()}'s method."
        )
    elif not design.has_intercept:
        yield "The model adjusts for site: each owner has its own intercept, which is not released."
    elif formula.terms:
        yield (
            "The model does not adjust for site, so it is confounded if both the outcome and a term differ between "
            "the owners. The regressions of a study plan adjust for site by default."
        )
    if guard.is_clustered:
        yield (
            f"The {guard.row_count} rows belong to {guard.patient_count} patients, so the standard errors are "
            "cluster-robust."
        )


def _caveats(method: Method, dispersion: float, tie_bias: float, *, is_clustered: bool) -> Iterator[str]:
    """Yield the notes on the known limits of a method's intervals and p-values."""
    if method == "linear" and not is_clustered:
        yield "The intervals and p-values assume that the residuals have the same variance in all rows."
    if method == "cox":
        yield "The model assumes proportional hazards, which were not checked."
    if method == "cox" and tie_bias > _MAX_TIE_BIAS:
        yield Deviation(
            "Many events have tied times, so the hazard ratios and their intervals are biased toward 1. Use more "
            "precise times, such as days."
        )
    if method == "poisson" and not is_clustered and dispersion > _MILD_OVERDISPERSION:
        effect = "are too narrow and the p-values too small" if dispersion > _OVERDISPERSION else "may be too narrow"
        yield Deviation(
            f"The counts vary {dispersion:.1f} times as much as the Poisson model assumes, so the intervals {effect}."
        )


def _nonzero(variable: Variable) -> Variable:
    """Return the comparison `column != 0`. A column that is 0 in nearly all rows is checked like a rare category."""
    return Variable(variable.column, "!=", "0")


def _check_disclosure(
    method: Method, formula: Formula, guard: DisclosureGuard, revealed: Sequence[Variable], *, is_centered: bool
) -> Program[dict[Term, int]]:
    """Apply the disclosure checks that need only counts, and return the number of patients in each cell.

    Args:
        revealed: The levels of the outcome whose count in each cell follows from the result.
        is_centered: Whether each owner has its own intercept.
    """
    assert formula.outcome is not None
    outcome = formula.outcome
    predictors = [*chain(*formula.terms), *formula.strata]
    terms = [*((variable,) for variable in predictors), *formula.terms, formula.strata]
    cells = [cell for term in terms for cell in guard.cells(term)]
    continuous = [variable for variable in predictors if not guard.rows.levels(variable)]
    for variable in formula.strata:
        if variable in continuous:
            raise FitError(f"{variable} is continuous, so it does not define strata. Use a threshold or categories.")

    checked = _cells_needing_minimum(formula, guard, cells, continuous, revealed)
    is_exact = not is_centered and _gives_exact_totals(method, has_continuous_terms=bool(continuous))
    outcomes = _outcome_levels(outcome, guard)

    # These subsets must not nearly equal each other, or those of other answers.
    subsets = [guard.define_subset(outcome.column)]
    subsets += [guard.define_subset(outcome.column, cell, is_exact=is_exact) for cell in guard.cells((outcome,))]
    subsets += [guard.define_subset(outcome.column, cell, is_exact=is_exact, is_centered=is_centered) for cell in cells]
    if method == "linear":  # the standard errors follow from the sums of the terms
        subsets += [guard.define_subset(variable.column) for variable in predictors]
    if guard.rows.is_threshold(outcome):  # two fits with close thresholds would reveal the predictors in between
        subsets += [
            guard.define_subset(each.column, (level,), is_exact=is_exact) for each in predictors for level in outcomes
        ]

    censored_levels = [level for level in outcomes if level not in revealed]  # only a Cox model has one
    hints = dict.fromkeys(censored_levels, _FEW_CENSORED)
    return (yield from guard.check_cells(checked, [outcome, *predictors], subsets, hints))


def _cells_needing_minimum(
    formula: Formula,
    guard: DisclosureGuard,
    cells: Sequence[Term],
    continuous: Sequence[Variable],
    revealed: Sequence[Variable],
) -> list[Term]:
    """Return the sets of rows that a regression would reveal if they had only a few patients.

    Args:
        cells: The categories of the discrete predictors, and their combinations.
        continuous: The other predictors.
        revealed: The levels of the outcome whose count in each cell follows from the result.
    """
    assert formula.outcome is not None
    outcomes = _outcome_levels(formula.outcome, guard)
    # If only a few rows have a time above 0, they outlive all others, which exposes them like a few censored rows.
    followed = [_nonzero(formula.time)] if formula.time else []
    checked: list[Term] = [(level,) for level in (*outcomes, *followed, *map(_nonzero, continuous))]
    checked += cells
    for term in formula.terms:
        checked += _split_cells(guard.cells(term), revealed)
    # An interaction fits a separate model within each category, so each needs the minimums of a whole model.
    for term in formula.terms:
        for variable in term:
            other_variables = tuple(each for each in term if each != variable)
            checked += _split_cells(guard.cells(other_variables), [*outcomes, *followed])
    return checked


def _split_cells(cells: Sequence[Term], levels: Sequence[Variable]) -> list[Term]:
    """Return each combination of a cell and one further comparison."""
    return [(*cell, level) for cell in cells for level in levels]


def _gives_exact_totals(method: Method, *, has_continuous_terms: bool) -> bool:
    """Return whether the total of the outcome in each category can be computed from the coefficients.

    With a nonlinear link and a continuous term, that would take every row's value. A Cox model gives no totals.
    """
    if method in ("logistic", "poisson"):
        return not has_continuous_terms
    return method == "linear"


def _expand_terms(
    formula: Formula, guard: DisclosureGuard, counts: dict[Term, int]
) -> tuple[list[Term], list[Variable]]:
    """Return the factors of each column of the design matrix, and the reference categories.

    As in R, a categorical variable loses its reference category if the model also has the term without the variable.
    """
    intercept: Term = ()
    present = {frozenset(term) for term in (intercept, *formula.terms)}
    parameters: list[Term] = []
    references: list[Variable] = []
    for term in formula.terms:
        choices = []
        for variable in term:
            levels = [variable]
            if guard.rows.is_factor(variable):
                levels = [level for level in guard.rows.levels(variable) if counts[level,]]
                if len(levels) < 2:
                    raise FitError(f"all used rows have {levels[0]}. Remove {variable} from the formula.")
                if frozenset(term) - {variable} in present:
                    references.append(levels.pop(0))
            choices.append(guard.rows.in_declared_order(levels))
        parameters += product(*choices)
    return parameters, list(dict.fromkeys(references))


def _check_parameter_count(method: Method, parameters: Sequence[Term], guard: DisclosureGuard) -> None:
    """Raise `FitError` if the model has too many parameters for its number of patients."""
    needed = len(parameters)
    if method != "cox":
        needed += 1  # the intercept
    allowed = min(MAX_PARAMETERS, guard.patient_count // MIN_ROWS)
    if needed > allowed:
        raise FitError(
            f"the model has {needed} parameters, but {guard.patient_count} {guard.unit} allow at most {allowed} (one "
            f"per {MIN_ROWS}, up to {MAX_PARAMETERS}). More parameters could reveal individual rows. Use fewer terms."
        )


def _build_design(parameters: Sequence[Term], guard: DisclosureGuard, *, has_intercept: bool) -> Program[_Design]:
    """Build the centered and whitened design matrix. Raises `FitError` if terms are collinear or single out rows."""
    names = [" × ".join(map(str, factors)) for factors in parameters]
    x = _evaluate_terms(parameters, guard)
    size = len(names) + 1  # with the intercept
    upper_triangle = yield from add_over_owners(exact_moments(x)[np.triu_indices(size)])
    means, scatter = mean_and_scatter(symmetric_matrix(upper_triangle, size))
    scales = np.sqrt(np.maximum(np.diag(scatter), 0) / guard.row_count)
    covariance = scatter / guard.row_count
    _check_collinearity(names, means, scales, covariance)
    correlation = covariance / np.outer(scales, scales)
    whitening = np.linalg.inv(np.linalg.cholesky(correlation)).T / scales[:, None]
    z = (x - means) @ whitening
    with_intercept = np.column_stack([np.ones(len(z)), z])
    patients = guard.rows.patient_of_row
    orthonormal_basis = with_intercept / math.sqrt(guard.row_count)
    if singles_out_patients(orthonormal_basis, None if patients is None else patients[guard.mask]):
        raise FitError(
            f"the terms together single out fewer than {MIN_ROWS} rows, whose outcomes the result would reveal. Remove "
            "terms that are nearly equal, or take the logarithm of a column with extreme values."
        )
    if not has_intercept:
        return _Design(names, z, whitening, scales, has_intercept)
    to_original = linalg.block_diag(1.0, whitening)[:size]  # without terms, the empty block must add no row
    to_original[0, 1:] = -means @ whitening  # the intercept undoes the centering
    return _Design(["intercept", *names], with_intercept, to_original, np.array([0.0, *scales]), has_intercept)


def _evaluate_terms(parameters: Sequence[Term], guard: DisclosureGuard) -> Floats:
    """Return the product of each parameter's factors in each used local row, [rows, parameters]."""
    x = np.ones((int(guard.mask.sum()), len(parameters)))
    for index, factors in enumerate(parameters):
        for factor in factors:
            x[:, index] *= guard.rows.numbers(factor, guard.mask)
    return x


def _check_collinearity(names: Sequence[str], means: Floats, scales: Floats, covariance: Floats) -> None:
    """Raise `FitError` if a term is constant, or if a regression on the terms before it explains it completely."""
    for index, name in enumerate(names):
        if scales[index] <= 1e-13 * abs(means[index]):
            raise FitError(f"the term '{name}' has the same value in all used rows. Remove it from the formula.")
        correlation = covariance[: index + 1, : index + 1] / np.outer(scales[: index + 1], scales[: index + 1])
        weights = np.linalg.solve(correlation[:index, :index], correlation[:index, index])
        r_squared = weights @ correlation[:index, index]
        if 1 - r_squared < _MIN_UNEXPLAINED:
            others = [f"'{other}'" for other, weight in zip(names, weights, strict=False) if abs(weight) > 1e-4]
            raise FitError(
                f"the term '{name}' is collinear with {format_names(others, conjunction='and')}, so their effects "
                "cannot be separated. Remove one of them from the formula."
            )


def _pool_derivatives(local: likelihoods.Derivatives, method: Method) -> Program[_PooledDerivatives]:
    """Add the derivatives of all owners, with the tied shares of a Cox model or else the Pearson chi-squared."""
    size = len(local.information)
    diagnostic = local.tied_shares if method == "cox" else local.pearson_chi2
    values = [local.log_likelihood, diagnostic, *local.scores.sum(axis=0), *local.information[np.triu_indices(size)]]
    totals = (yield from add_over_owners(values)).astype(float)
    log_likelihood, total_diagnostic = totals[:2]
    gradient = totals[2 : 2 + size]
    information = symmetric_matrix(totals[2 + size :], size)
    if method == "cox":
        return _PooledDerivatives(log_likelihood, gradient, information, tied_shares=total_diagnostic)
    return _PooledDerivatives(log_likelihood, gradient, information, pearson_chi2=total_diagnostic)


def _maximize(evaluate: _Evaluate, design: _Design, method: Method) -> Program[_Solution]:
    """Maximize the likelihood by Newton's method with step halving. Raises `SharedRefusal` if that fails."""
    estimate = np.zeros(design.z.shape[1])
    step = np.zeros_like(estimate)
    best_log_likelihood = -math.inf
    for iteration in range(MAX_ITERATIONS):
        is_first = iteration == 0
        local = evaluate(None if is_first else estimate + step)  # None lets the model choose its starting point
        pooled = yield from _pool_derivatives(local, method)
        has_overshot = pooled.log_likelihood < best_log_likelihood - 1e-9 * abs(best_log_likelihood)
        if has_overshot:
            step /= 2
            continue
        estimate = estimate + step
        # A start from the outcomes themselves has a likelihood that no coefficients may reach, so it sets no standard.
        starts_from_outcomes = is_first and design.has_intercept
        if not starts_from_outcomes:
            best_log_likelihood = pooled.log_likelihood

        eigenvalues, eigenvectors = np.linalg.eigh(pooled.information)
        is_singular = eigenvalues[0] <= 1e-10 * max(eigenvalues[-1], 1)
        if is_singular and is_first and not design.has_intercept:
            raise SharedRefusal(
                f"the effect of '{_dominant_term(design, eigenvectors[:, 0])}' cannot be estimated, because each owner "
                f"has its own {'baseline hazard' if method == 'cox' else 'intercept'} and the term does not vary "
                "within any owner or stratum whose outcomes vary. Remove it."
            )
        inverse_information = (eigenvectors / eigenvalues) @ eigenvectors.T
        step = inverse_information @ pooled.gradient
        if is_first:
            continue

        solution = _Solution(estimate + step, inverse_information, pooled.pearson_chi2, pooled.tied_shares)
        deviance_reduction = float(pooled.gradient @ step)
        largest_change = np.abs(step).max()
        if method == "linear":  # the second step only corrects the rounding errors of the first
            return replace(solution, pearson_chi2=pooled.pearson_chi2 - deviance_reduction)
        if largest_change < _TOLERANCE:
            return solution
        if deviance_reduction < 1e-5 and largest_change > 0.01:  # flat, but still far from a maximum
            raise SharedRefusal(
                f"the term '{_dominant_term(design, step)}' separates the outcomes: in part of the rows it predicts "
                "them perfectly, so its coefficient is infinite. Remove the term, or merge its categories."
            )
    raise SharedRefusal(
        f"the fit did not converge in {MAX_ITERATIONS} iterations, and the coefficient of "
        f"'{_dominant_term(design, step)}' changed most. The term may separate the outcomes, or have extreme values. "
        "Remove or transform it."
    )


def _dominant_term(design: _Design, direction: Floats) -> str:
    """Return the term that changes the linear predictor most along a direction in the transformed coefficients."""
    coefficient_changes = design.to_original @ direction
    predictor_changes = np.abs(coefficient_changes) * design.scales
    return design.names[int(np.argmax(predictor_changes))]


def _table_row(term: str, coefficient: float, error: float, residual_df: int | None) -> dict[str, Cell]:
    """Return a coefficient with its 95% interval and p-value.

    A linear model passes `residual_df`, and uses Student's t. The others use the normal distribution, and also report
    the exponentials, which are odds, rate or hazard ratios.
    """
    statistic = coefficient / error
    if residual_df is None:
        margin = normal_quantile(0.975) * error
        tail = normal_cdf(-abs(statistic))
    else:
        margin = t_quantile(residual_df, 0.975) * error
        tail = t_cdf(residual_df, -abs(statistic))
    low = coefficient - margin
    high = coefficient + margin
    row = {"coefficient": coefficient, "std_error": error, "low": low, "high": high}
    if residual_df is None:
        row |= {"ratio": np.exp(coefficient), "ratio_low": np.exp(low), "ratio_high": np.exp(high)}
    row |= {"statistic": statistic, "p_value": 2 * tail}
    return {"term": term, **{name: float(value) if np.isfinite(value) else None for name, value in row.items()}}
