"""Fits linear, logistic, Poisson and Cox regressions by Newton's method, with one secure sum per iteration.

The log-likelihood, its gradient and its Hessian are sums over rows, or over owners for a Cox model that is stratified
by owner. Their totals therefore equal those of the pooled rows. The design matrix is centered and decorrelated first,
so that the units of the columns do not affect the accuracy.

Sources: McCullagh and Nelder, "Generalized linear models", 1989, section 2.5; Breslow, "Covariance analysis of censored
survival data", 1974.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import product
from typing import NamedTuple

import numpy as np
from scipy import linalg, special

from p2pfl.fits.disclosure import DisclosureGuard, Subset, warn_of_selection
from p2pfl.fits.formula import MAX_PARAMETERS, Formula, Term, Variable
from p2pfl.fits.request import Cell, FitError, FitReport, Method, to_columns
from p2pfl.fits.sums import Floats, Program, add, exact_moments, mean_and_scatter
from p2pfl.fits.survival import follow_up_times
from p2pfl.printable import format_names
from p2pfl.privacy.aggregation.totals import MIN_ROWS

MAX_ITERATIONS = 30
MAX_LEVERAGE = 0.499  # a combination of terms that singles out one or two rows gives one a leverage of 0.5 or more
_MAX_CONCENTRATION = 0.99  # the largest share of a combination's sum of squares in fewer than `MIN_ROWS` local rows
_TOLERANCE = 1e-9  # the largest remaining step, in units of the linear predictor
_MIN_UNEXPLAINED = 1e-11  # a term is collinear if the earlier terms leave a smaller fraction of its variance
_PERFECT_FIT = 1e-28  # residuals with a smaller share of the outcome's sum of squares are rounding errors
_MAX_LOG_RATE = 70.0  # keeps the totals finite after a step that is too long
_OVERDISPERSION = 1.5  # the Pearson chi-squared per degree of freedom from which a Poisson model gets a warning
_MILD_OVERDISPERSION = 1.15  # raises the false positives from 5% to 7%
_MAX_TIE_BIAS = 0.3  # in standard errors; such a bias lowers the coverage of a 95% interval to 94%


class _Derivatives(NamedTuple):
    log_likelihood: float
    misfit: float  # the sum of squared Pearson residuals; for Cox, of the share of each event's risk set tied with it
    gradient: Floats
    information: Floats  # the negative Hessian


@dataclass(frozen=True)
class _Design:
    """The terms of a model, and the transformation that centers and decorrelates them over all owners."""

    names: Sequence[str]
    z: Floats  # the transformed local design matrix, [rows, parameters]
    to_original: Floats  # converts coefficients of `z` to those of the terms
    scales: Floats  # the standard deviation of each term, and 0 for the intercept


def fit_regression(method: Method, formula: Formula, guard: DisclosureGuard) -> Program[FitReport]:
    """Fit a regression. Raises `FitError` if it could reveal individual rows or has no unique finite solution."""
    assert formula.outcome is not None  # checked by `parse_request`
    rows, mask = guard.rows, guard.mask
    event = rows.event(formula.outcome) if method in ("logistic", "cox") else None
    y = rows.numbers(formula.outcome, mask) if event is None else rows.matches([event])[mask].astype(float)
    if method == "poisson" and ((y < 0) | (y != np.round(y))).any():
        raise FitError(f"a Poisson regression needs counts, but {formula.outcome} has negative or fractional values")
    time = follow_up_times(formula, guard) if method == "cox" else None
    offset = rows.numbers(formula.offset, mask) if formula.offset else np.zeros(len(y))

    counts = yield from _check_disclosure(method, formula, guard, event)
    parameters, references = _expand_terms(formula, guard, counts)
    design = yield from _build_design(parameters, guard, has_intercept=time is None)
    guard.record()
    evaluate = partial(_glm, method, design.z, y, offset) if time is None else partial(_cox, design.z, y, time)
    solution, covariance, misfit = yield from _maximize(evaluate, design, method)

    if method == "linear" and misfit <= _PERFECT_FIT * guard.count * (solution @ solution):
        raise FitError(
            f"{formula.outcome} is constant or follows exactly from the terms, so there are no standard errors. Remove "
            "the terms from which it was calculated."
        )
    residual_df = guard.count - len(solution)
    dispersion = misfit / residual_df
    covariance = design.to_original @ covariance @ design.to_original.T * (dispersion if method == "linear" else 1)
    coefficients, errors = design.to_original @ solution, np.sqrt(np.diag(covariance))
    estimates = zip(design.names, coefficients, errors, strict=True)
    table = [_table_row(*estimate, residual_df if method == "linear" else None) for estimate in estimates]
    notes = [f"The event is {event} ({counts[event,]} rows)."] if event else []
    if references:
        notes.append(f"Reference categories: {', '.join(map(str, references))}.")
    if method == "cox":
        notes.append("Each owner has its own baseline hazard. Tied times are handled by Breslow's method.")
    if method == "poisson" and dispersion > _OVERDISPERSION:
        notes.append(
            f"The counts vary {dispersion:.1f} times as much as the Poisson model assumes, so the intervals are too "
            "narrow and the p-values too small."
        )
    # Breslow's method shrinks a coefficient by about half of the mean share of a risk set that is tied.
    tie_bias = misfit / counts[event,] / 2 * np.abs(coefficients / errors).max() if event else 0.0
    caveats = list(_caveats(method, dispersion, tie_bias))
    if method != "linear" or rows.levels(formula.outcome):  # the count of a continuous outcome is the group's size
        caveats += warn_of_selection(n for cell, n in counts.items() if cell[-1].column == formula.outcome.column)
    return FitReport(table=to_columns(table), notes=tuple(notes), caveats=tuple(caveats))


def _caveats(method: Method, dispersion: float, tie_bias: float) -> Iterator[str]:
    """Yield the notes on the known limits of a method's intervals and p-values."""
    if method == "linear":
        yield "The intervals and p-values assume that the residuals have the same variance in all rows."
    if method == "cox" and tie_bias > _MAX_TIE_BIAS:
        yield (
            "Many events have tied times, so the hazard ratios and their intervals are biased toward 1. Use more "
            "precise times, such as days."
        )
    if method == "poisson" and _MILD_OVERDISPERSION < dispersion <= _OVERDISPERSION:
        yield f"The counts vary {dispersion:.1f} times as much as assumed, so the intervals may be too narrow."


def _check_disclosure(
    method: Method, formula: Formula, guard: DisclosureGuard, event: Variable | None
) -> Program[dict[Term, int]]:
    """Apply the disclosure checks that need only counts, and return the number of rows in each cell."""
    assert formula.outcome is not None
    outcome, predictors = formula.outcome, [variable for term in formula.terms for variable in term]
    terms = [*((variable,) for variable in predictors), *formula.terms]
    cells = [cell for term in terms for cell in guard.cells(term)]
    # A column that is 0 in nearly all rows describes the few others, like a rare category.
    nonzero = {v: Variable(v.column, "!=", "0") for v in (outcome, *predictors) if not guard.rows.levels(v)}
    outcomes = guard.rows.levels(outcome) or [nonzero[outcome]]
    # A coefficient reveals the number of events in its cell: exactly, or in a Cox model through its standard error.
    revealed = [event] if event and method == "cox" else outcomes
    crossed = [(*cell, level) for term in formula.terms for cell in guard.cells(term) for level in revealed]
    is_exact = method == "linear" or (method != "cox" and not nonzero.keys() - {outcome})
    subsets = [Subset(outcome.column, (), guard.complete)]
    subsets += [Subset(outcome.column, cell, guard.complete, is_exact) for cell in (*guard.cells((outcome,)), *cells)]
    if guard.rows.is_threshold(outcome):  # moving it changes each predictor's counts by the rows in between
        columns = [variable.column for variable in predictors]
        subsets += [Subset(column, (level,), guard.complete, is_exact) for column in columns for level in outcomes]
    singles = [(level,) for level in (*outcomes, *nonzero.values())]
    counts = yield from guard.check_cells([*singles, *cells, *crossed], [outcome, *predictors], subsets)
    if method == "poisson" and counts.get((Variable(outcome.column, "==", "0"),)) == guard.count:
        raise FitError(f"{outcome} is 0 in all rows, so there is nothing to estimate")
    if event is not None and counts[event,] in ((0,) if method == "cox" else (0, guard.count)):
        raise FitError(f"{'all' if counts[event,] else 'no'} rows have {event}, so there is nothing to estimate")
    return counts


def _expand_terms(
    formula: Formula, guard: DisclosureGuard, counts: dict[Term, int]
) -> tuple[list[Term], list[Variable]]:
    """Return the factors of each column of the design matrix, and the reference categories.

    As in R, a categorical variable loses its reference category if the model also has the term without the variable.
    """
    present = {frozenset(term) for term in ((), *formula.terms)}
    parameters: list[Term] = []
    references: dict[Variable, None] = {}
    for term in formula.terms:
        choices = []
        for variable in term:
            levels = [variable]
            if guard.rows.is_factor(variable):
                levels = [level for level in guard.rows.levels(variable) if counts[level,]]
                if len(levels) < 2:
                    raise FitError(f"all used rows have {levels[0]}. Remove {variable} from the formula.")
                if frozenset(term) - {variable} in present:
                    references[levels.pop(0)] = None
            choices.append(levels)
        parameters += product(*choices)
    allowed = min(MAX_PARAMETERS, guard.count // MIN_ROWS)
    if (needed := len(parameters) + (formula.time is None)) > allowed:
        raise FitError(
            f"the model has {needed} parameters, but {guard.count} rows allow at most {allowed} (one per {MIN_ROWS} "
            f"rows, up to {MAX_PARAMETERS}). More parameters could reveal individual rows. Use fewer terms."
        )
    return parameters, list(references)


def _build_design(parameters: Sequence[Term], guard: DisclosureGuard, *, has_intercept: bool) -> Program[_Design]:
    """Build the design matrix in one sum. Raises `FitError` if terms are collinear or single out a row."""
    names = [" × ".join(map(str, factors)) for factors in parameters]
    x = np.ones((int(guard.mask.sum()), len(parameters)))
    for index, factors in enumerate(parameters):
        for factor in factors:
            x[:, index] *= guard.rows.numbers(factor, guard.mask)
    upper, moments = np.triu_indices(len(names) + 1), exact_moments(x)
    moments[upper] = moments.T[upper] = yield from add(moments[upper])
    means, scatter = mean_and_scatter(moments)
    scales = np.sqrt(np.maximum(np.diag(scatter), 0) / guard.count)
    _check_collinearity(names, means, scales, scatter / guard.count)
    whitening = np.linalg.inv(np.linalg.cholesky(scatter / guard.count / np.outer(scales, scales))).T / scales[:, None]
    z = (x - means) @ whitening
    with_intercept = np.column_stack([np.ones(len(z)), z])
    _check_leverage(with_intercept / math.sqrt(guard.count))
    if not has_intercept:
        return _Design(names, z, whitening, scales)
    to_original = linalg.block_diag(1.0, whitening)[: len(names) + 1]
    to_original[0, 1:] = -means @ whitening
    return _Design(["intercept", *names], with_intercept, to_original, np.array([0.0, *scales]))


def _check_leverage(basis: Floats) -> None:
    """Raise `FitError` if few local rows dominate a combination of columns that are orthonormal over all owners."""
    leverages = np.square(basis).sum(axis=1)
    extreme = basis[np.argsort(-leverages)[: MIN_ROWS - 1]]
    if leverages.max(initial=0) > MAX_LEVERAGE or np.linalg.eigvalsh(extreme.T @ extreme)[-1] > _MAX_CONCENTRATION:
        raise FitError(
            f"the terms together single out fewer than {MIN_ROWS} rows, whose outcomes the result would reveal. Remove "
            "terms that are nearly equal, or take the logarithm of a column with extreme values."
        )


def _check_collinearity(names: Sequence[str], means: Floats, scales: Floats, covariance: Floats) -> None:
    for index, name in enumerate(names):
        if scales[index] <= 1e-13 * abs(means[index]):
            raise FitError(f"the term '{name}' has the same value in all used rows. Remove it from the formula.")
        correlation = covariance[: index + 1, : index + 1] / np.outer(scales[: index + 1], scales[: index + 1])
        weights = np.linalg.solve(correlation[:index, :index], correlation[:index, index])
        if 1 - weights @ correlation[:index, index] < _MIN_UNEXPLAINED:
            others = [f"'{other}'" for other, weight in zip(names, weights, strict=False) if abs(weight) > 1e-4]
            raise FitError(
                f"the term '{name}' is collinear with {format_names(others, conjunction='and')}, so their effects "
                "cannot be separated. Remove one of them from the formula."
            )


def _maximize(
    evaluate: Callable[[Floats | None], _Derivatives], design: _Design, method: Method
) -> Program[tuple[Floats, Floats, float]]:
    """Return the maximum likelihood estimate, the inverse of its information, and its `misfit`.

    Args:
        evaluate: Returns the local derivatives at some coefficients. Given None, it returns a system of equations
            whose solution is a good starting point.
    """
    size = design.z.shape[1]
    upper = np.triu_indices(size)
    estimate, step, best = np.zeros(size), np.zeros(size), -math.inf
    for iteration in range(MAX_ITERATIONS):
        local = evaluate(estimate + step if iteration else None)
        totals = (yield from add([*local[:2], *local.gradient, *local.information[upper]])).astype(float)
        log_likelihood, misfit, gradient = totals[0], totals[1], totals[2 : 2 + size]
        if log_likelihood < best - 1e-9 * abs(best):
            step /= 2
            continue
        estimate, best = estimate + step, log_likelihood if iteration or method == "cox" else best
        information = np.zeros((size, size))
        information[upper] = information.T[upper] = totals[2 + size :]
        eigenvalues, eigenvectors = np.linalg.eigh(information)
        if method == "cox" and not iteration and eigenvalues[0] <= 1e-10 * max(eigenvalues[-1], 1):
            raise FitError(
                f"the effect of '{_dominant_term(design, eigenvectors[:, 0])}' cannot be estimated, because each owner "
                "has its own baseline hazard and the term does not vary within any owner with events. Remove it."
            )
        covariance = eigenvectors / eigenvalues @ eigenvectors.T
        step = covariance @ gradient
        if iteration and method == "linear":  # this step only corrects the rounding errors of the first
            return estimate + step, covariance, misfit - gradient @ step
        if iteration and np.abs(step).max() < _TOLERANCE:
            return estimate + step, covariance, misfit
        if iteration and gradient @ step < 1e-5 and np.abs(step).max() > 0.01:  # flat, but still far from a maximum
            raise FitError(
                f"the term '{_dominant_term(design, step)}' separates the outcomes: in part of the rows it predicts "
                "them perfectly, so its coefficient is infinite. Remove the term, or merge its categories."
            )
    raise FitError(
        f"the fit did not converge in {MAX_ITERATIONS} iterations, and the coefficient of "
        f"'{_dominant_term(design, step)}' changed most. The term may separate the outcomes, or have extreme values. "
        "Remove or transform it."
    )


def _dominant_term(design: _Design, direction: Floats) -> str:
    """Return the term that changes the linear predictor most along a direction in the transformed coefficients."""
    return design.names[int(np.argmax(np.abs(design.to_original @ direction) * design.scales))]


def _glm(method: Method, z: Floats, y: Floats, offset: Floats, coefficients: Floats | None) -> _Derivatives:
    """Return the derivatives of a generalized linear model with its canonical link."""
    if method == "linear":  # subtracting the intercept first keeps the precision of outcomes that are far from 0
        residuals = y if coefficients is None else y - coefficients[0] - z[:, 1:] @ coefficients[1:]
        return _Derivatives(
            0.0, 0.0 if coefficients is None else float(residuals @ residuals), z.T @ residuals, z.T @ z
        )
    if coefficients is not None:
        predictor = z @ coefficients + offset
    else:  # start from the outcomes, moved away from the edges of their range
        predictor = special.logit((y + 0.5) / 2) if method == "logistic" else np.log(y + 0.5)
    if method == "logistic":
        mean, variance = special.expit(predictor), special.expit(predictor) * special.expit(-predictor)
        log_likelihood, pearson = y @ predictor - np.logaddexp(0, predictor).sum(), 0.0
    else:
        predictor = np.clip(predictor, -_MAX_LOG_RATE, _MAX_LOG_RATE)
        mean = variance = np.exp(predictor)
        log_likelihood, pearson = y @ predictor - mean.sum(), (np.square(y - mean) / variance).sum()
    residuals = y - mean if coefficients is not None else y - mean + variance * (predictor - offset)
    return _Derivatives(log_likelihood, pearson, z.T @ residuals, z.T * variance @ z)


def _cox(z: Floats, events: Floats, time: Floats, coefficients: Floats | None) -> _Derivatives:
    """Return the derivatives of the partial likelihood of one stratum."""
    order = np.argsort(-time, kind="stable")
    z, events, time = z[order], events[order], time[order]
    predictor = np.zeros(len(z)) if coefficients is None else z @ coefficients
    predictor = np.maximum(predictor - predictor.max(initial=-math.inf), -700.0)
    risk = np.exp(predictor)
    first_tied, last_tied = np.searchsorted(-time, -time, side="left"), np.searchsorted(-time, -time, side="right") - 1
    total_risk = risk.cumsum()[last_tied]
    mean_at_risk = (z * risk[:, None]).cumsum(axis=0)[last_tied] / total_risk[:, None]
    expected = risk * (events / total_risk)[::-1].cumsum()[::-1][first_tied]  # each row's cumulative hazard
    information = z.T * expected @ z - mean_at_risk.T * events @ mean_at_risk
    tied = float(events @ ((np.bincount(first_tied, events)[first_tied] - 1) / (last_tied + 1)))
    return _Derivatives(events @ (predictor - np.log(total_risk)), tied, events @ (z - mean_at_risk), information)


def _table_row(term: str, coefficient: float, error: float, residual_df: int | None) -> dict[str, Cell]:
    """Return a coefficient with its 95% interval: by Student's t with `residual_df`, or else by Wald, with ratios."""
    statistic = coefficient / error
    if residual_df is None:
        margin, tail = special.ndtri(0.975) * error, special.ndtr(-abs(statistic))
    else:
        margin, tail = special.stdtrit(residual_df, 0.975) * error, special.stdtr(residual_df, -abs(statistic))
    low, high = coefficient - margin, coefficient + margin
    row = {"coefficient": coefficient, "std_error": error, "low": low, "high": high}
    if residual_df is None:
        row |= {"ratio": np.exp(coefficient), "ratio_low": np.exp(low), "ratio_high": np.exp(high)}
    row |= {"statistic": statistic, "p_value": 2 * tail}
    return {"term": term, **{name: float(value) if np.isfinite(value) else None for name, value in row.items()}}
