"""Fits linear, logistic, Poisson and Cox regressions, and reports their coefficients with intervals and notes.

Source of the cluster-robust errors: Cameron and Miller, "A practitioner's guide to cluster-robust inference", 2015.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain

import numpy as np
from scipy.special import ndtr as normal_cdf
from scipy.special import ndtri as normal_quantile
from scipy.special import stdtr as t_cdf
from scipy.special import stdtrit as t_quantile

from p2pfl.fits.guards.categories import merge_small_categories
from p2pfl.fits.guards.disclosure import DisclosureGuard, warn_of_borderline_counts
from p2pfl.fits.methods import likelihoods
from p2pfl.fits.methods.design import DesignMatrix, build_design, expand_terms
from p2pfl.fits.methods.newton import Evaluate, NewtonSolution, maximize_likelihood
from p2pfl.fits.methods.regression_checks import (
    check_disclosure,
    check_outcome_varies,
    check_parameter_count,
    check_weighted_totals,
    outcome_levels,
)
from p2pfl.fits.methods.survival import follow_up_times
from p2pfl.fits.pooling.sums import Floats, Program, SharedRefusal, add_over_owners
from p2pfl.fits.requests.formula import ALL_ROWS, Formula, Term, Variable
from p2pfl.fits.requests.request import Cell, Deviation, FitError, FitReport, FitRequest, Method, Ties, to_columns
from p2pfl.printable import format_names

_ROUNDING_ERROR_SHARE = 1e-28  # residuals with a smaller share of the outcome's sum of squares are rounding errors
_MAX_DISPERSION = 1.15  # Pearson's chi-squared per degree of freedom that raises the false positives from 5% to 7%
_MAX_TIE_BIAS = 0.3  # in standard errors; such a bias lowers the coverage of a 95% interval to 94%


@dataclass(frozen=True)
class _ModelOutcome:
    """The dependent variable of a regression."""

    variable: Variable
    values: Floats  # in the used local rows
    event: Variable | None  # the level that a logistic or Cox model counts as an event
    revealed_levels: list[Variable]  # those whose count in each category follows from the result


@dataclass(frozen=True)
class _CheckedModel:
    """A regression that has passed the disclosure checks, and is ready to be fitted."""

    formula: Formula  # with small categories merged
    design: DesignMatrix
    evaluate: Evaluate
    has_site_intercepts: bool
    reference_categories: list[Variable]
    patients_by_cell: dict[Term, int]


@dataclass(frozen=True)
class _Estimates:
    """The coefficients and standard errors in the units of the terms, with the diagnostics of the fit."""

    coefficients: Floats
    errors: Floats
    residual_df: int
    overdispersion: float  # the factor by which the variances of a Poisson model were increased, or 1
    tied_shares: float  # see `likelihoods.Derivatives`


def fit_regression(request: FitRequest, formula: Formula, guard: DisclosureGuard) -> Program[FitReport]:
    """Fit a regression. Raises `FitError` if it could reveal individual rows or has no unique finite solution."""
    assert formula.outcome is not None  # checked by `parse_request`
    outcome = _read_outcome(request.method, formula.outcome, guard)
    model = yield from _prepare_model(request, formula, outcome, guard)
    estimates = yield from _estimate_coefficients(request.method, model, outcome, guard)
    table = _coefficient_table(request.method, model.design.names, estimates, guard)
    notes = _describe_fit(request, model, outcome, estimates, guard)
    return FitReport(table=to_columns(table), notes=tuple(notes))


def _read_outcome(method: Method, variable: Variable, guard: DisclosureGuard) -> _ModelOutcome:
    """Read the outcome of the used rows. Raises `FitError` if its values do not suit the method."""
    event = guard.rows.event(variable) if method in ("logistic", "cox") else None
    values = _response(method, variable, event, guard)
    if event and method == "cox":  # the standard errors reveal the number of events in each category
        return _ModelOutcome(variable, values, event, revealed_levels=[event])
    return _ModelOutcome(variable, values, event, revealed_levels=outcome_levels(variable, guard))


def _prepare_model(
    request: FitRequest, formula: Formula, outcome: _ModelOutcome, guard: DisclosureGuard
) -> Program[_CheckedModel]:
    """Merge small categories, apply the disclosure checks, and build the design matrix and the likelihood."""
    method = request.method
    predictors = [*chain(*formula.terms), *formula.strata]
    outcome_cells = [(level,) for level in outcome.revealed_levels]
    merged = yield from merge_small_categories(
        formula, predictors, outcome_cells, guard, needs_each_outcome=outcome.event is not None
    )
    needs_intercept = method != "cox"  # a Cox model has baseline hazards instead
    has_site_intercepts = needs_intercept and request.adjust_for_site and bool(merged.terms)
    has_common_intercept = needs_intercept and not has_site_intercepts

    counts = yield from check_disclosure(
        method, merged, guard, outcome.revealed_levels, has_site_intercepts=has_site_intercepts
    )
    check_outcome_varies(method, outcome.variable, guard, counts)
    parameters, references = expand_terms(merged, guard, counts)
    check_parameter_count(method, parameters, guard)
    design = yield from build_design(parameters, guard, has_intercept=has_common_intercept)
    evaluate = _local_likelihood(request, merged, guard, design, outcome.values)
    yield from check_weighted_totals(outcome.variable, parameters, guard, has_site_intercepts=has_site_intercepts)
    return _CheckedModel(merged, design, evaluate, has_site_intercepts, references, counts)


def _estimate_coefficients(
    method: Method, model: _CheckedModel, outcome: _ModelOutcome, guard: DisclosureGuard
) -> Program[_Estimates]:
    """Fit the model on its whitened design, and convert the coefficients and errors to the units of the terms."""
    design = model.design
    solution = yield from maximize_likelihood(model.evaluate, design, method)
    if method == "linear":
        yield from _refuse_perfect_fit(outcome.variable, outcome.values, solution, design, guard.row_count)
    site_intercepts = guard.site_count if model.has_site_intercepts else 0
    residual_df = guard.row_count - len(solution.coefficients) - site_intercepts
    dispersion = solution.pearson_chi2 / residual_df
    overdispersion = 1.0
    if method == "poisson" and not guard.is_clustered and dispersion > _MAX_DISPERSION:
        overdispersion = round(dispersion, 1)  # the exact value would release a further sum over the rows
    coefficients = design.to_original @ solution.coefficients
    covariance = yield from _estimate_covariance(method, solution, model.evaluate, guard, residual_df)
    errors = np.sqrt(overdispersion * np.diag(design.to_original @ covariance @ design.to_original.T))
    return _Estimates(coefficients, errors, residual_df, overdispersion, solution.tied_shares)


def _estimate_covariance(
    method: Method, solution: NewtonSolution, evaluate: Evaluate, guard: DisclosureGuard, residual_df: int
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


def _refuse_perfect_fit(
    outcome: Variable, y: Floats, solution: NewtonSolution, design: DesignMatrix, row_count: int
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
    request: FitRequest, formula: Formula, guard: DisclosureGuard, design: DesignMatrix, y: Floats
) -> Evaluate:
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


def _describe_fit(
    request: FitRequest, model: _CheckedModel, outcome: _ModelOutcome, estimates: _Estimates, guard: DisclosureGuard
) -> Iterator[str]:
    """Yield all notes of a regression: its event, reference categories, assumptions and warnings."""
    tie_bias = 0.0
    if outcome.event:
        event_count = model.patients_by_cell[outcome.event,]
        yield f"The event is {outcome.event} ({event_count} {guard.unit})."
        z_scores = estimates.coefficients / estimates.errors
        tie_bias = _tie_bias(request.ties, estimates.tied_shares / event_count, z_scores)
    if model.reference_categories:
        yield f"Reference categories: {', '.join(map(str, model.reference_categories))}."
    yield from _describe_model(request, model.formula, guard, model.design)
    yield from _caveats(request.method, estimates.overdispersion, tie_bias, is_clustered=guard.is_clustered)
    has_discrete_outcome = request.method != "linear" or bool(guard.rows.levels(outcome.variable))
    if has_discrete_outcome:
        # A cell that counts outcomes has the outcome's level as its last comparison.
        outcome_counts = [
            count for cell, count in model.patients_by_cell.items() if cell[-1] in outcome.revealed_levels
        ]
        yield from warn_of_borderline_counts(outcome_counts)


def _describe_model(
    request: FitRequest, formula: Formula, guard: DisclosureGuard, design: DesignMatrix
) -> Iterator[str]:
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


def _caveats(method: Method, overdispersion: float, tie_bias: float, *, is_clustered: bool) -> Iterator[str]:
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
    if overdispersion > 1:
        yield Deviation(
            f"The counts vary {overdispersion:.1f} times as much as the Poisson model assumes, so the standard errors "
            "are those of a quasi-Poisson model."
        )


def _coefficient_table(
    method: Method, names: Sequence[str], estimates: _Estimates, guard: DisclosureGuard
) -> list[dict[str, Cell]]:
    """Return a table row for each coefficient. Only a linear model uses t-tests, which need degrees of freedom."""
    if method != "linear":
        t_test_df = None
    elif guard.is_clustered:
        t_test_df = guard.patient_count - 1
    else:
        t_test_df = estimates.residual_df
    return [
        _table_row(name, coefficient, error, t_test_df)
        for name, coefficient, error in zip(names, estimates.coefficients, estimates.errors, strict=True)
    ]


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
