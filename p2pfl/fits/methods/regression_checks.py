"""Refuses regressions that could reveal individual rows, or that have nothing to estimate."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain, product

from p2pfl.fits.guards.disclosure import DisclosureGuard
from p2pfl.fits.guards.history import Subset
from p2pfl.fits.pooling.sums import (
    Program,
)
from p2pfl.fits.requests.formula import COMPARISONS, MAX_PARAMETERS, Formula, Term, Variable
from p2pfl.fits.requests.request import FitError, Method
from p2pfl.limits import MIN_ROWS

_FEW_CENSORED = f"A Cox model needs {MIN_ROWS} censored rows or none, also in each category of an interaction. "


@dataclass(frozen=True)
class _Predictors:
    """The variables of a formula's terms and strata."""

    variables: list[Variable]
    continuous: list[Variable]
    cells: list[Term]  # the categories of the discrete variables, and their combinations in a term or in the strata


def check_disclosure(
    method: Method, formula: Formula, guard: DisclosureGuard, revealed: Sequence[Variable], *, has_site_intercepts: bool
) -> Program[dict[Term, int]]:
    """Apply the disclosure checks that need only counts, and return the number of patients in each cell.

    Args:
        revealed: The levels of the outcome whose count in each cell follows from the result.
    """
    assert formula.outcome is not None
    outcome = formula.outcome
    predictors = _classify_predictors(formula, guard)
    cells = _cells_needing_minimum(formula, guard, predictors, revealed)
    subsets = _described_subsets(method, outcome, predictors, guard, has_site_intercepts=has_site_intercepts)
    # The only level whose count is not revealed is that of the censored rows in a Cox model.
    refusal_hints = {level: _FEW_CENSORED for level in outcome_levels(outcome, guard) if level not in revealed}
    return (yield from guard.check_cells(cells, [outcome, *predictors.variables], subsets, refusal_hints))


def check_outcome_varies(method: Method, outcome: Variable, guard: DisclosureGuard, counts: dict[Term, int]) -> None:
    """Raise `FitError` if all counts are 0, if there are no events, or if a logistic model has only events."""
    levels = outcome_levels(outcome, guard)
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


def check_parameter_count(method: Method, parameters: Sequence[Term], guard: DisclosureGuard) -> None:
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


def check_weighted_totals(
    outcome: Variable, parameters: Sequence[Term], guard: DisclosureGuard, *, has_site_intercepts: bool
) -> Program[None]:
    """Finish the disclosure checks with the numeric terms, each of which reveals a weighted total of the outcome."""
    for factors in parameters:
        is_categorical = all(factor.operation in COMPARISONS for factor in factors)
        if not is_categorical:  # `check_disclosure` has covered the categories
            guard.add_subsets([guard.define_subset(outcome.column, factors=factors, is_centered=has_site_intercepts)])
    # With a common intercept, `build_design` has checked this fit alone, so only earlier answers can add a risk.
    yield from guard.finish_checks(skip_new_columns=not has_site_intercepts)


def outcome_levels(outcome: Variable, guard: DisclosureGuard) -> list[Variable]:
    """Return a comparison for each value of a discrete outcome.

    A continuous one gets only `outcome != 0`, because a total of mostly zeros would reveal the few other values.
    """
    return guard.rows.levels(outcome) or [_nonzero(outcome)]


def _nonzero(variable: Variable) -> Variable:
    """Return the comparison `column != 0`. A column that is 0 in nearly all rows is checked like a rare category."""
    return Variable(variable.column, "!=", "0")


def _classify_predictors(formula: Formula, guard: DisclosureGuard) -> _Predictors:
    """Find the continuous predictors and the categories of the others. Raises `FitError` for continuous strata."""
    variables = [*chain(*formula.terms), *formula.strata]
    cells = [cell for variable in variables for cell in guard.cells((variable,))]
    cells += [cell for term in formula.terms for cell in guard.cells(term)]
    cells += guard.cells(formula.strata)
    continuous = [variable for variable in variables if not guard.rows.levels(variable)]
    for variable in formula.strata:
        if variable in continuous:
            raise FitError(f"{variable} is continuous, so it does not define strata. Use a threshold or categories.")
    return _Predictors(variables, continuous, cells)


def _cells_needing_minimum(
    formula: Formula, guard: DisclosureGuard, predictors: _Predictors, revealed: Sequence[Variable]
) -> list[Term]:
    """Return the sets of rows that a regression would reveal if they had only a few patients.

    Args:
        revealed: The levels of the outcome whose count in each cell follows from the result.
    """
    assert formula.outcome is not None
    outcomes = outcome_levels(formula.outcome, guard)
    # If only a few rows have a time above 0, they outlive all others, which exposes them like a few censored rows.
    positive_time = [_nonzero(formula.time)] if formula.time else []
    response_levels = [*outcomes, *positive_time]
    checked: list[Term] = [(level,) for level in response_levels]
    checked += [(_nonzero(variable),) for variable in predictors.continuous]
    checked += predictors.cells
    for term in formula.terms:
        checked += _split_cells(guard.cells(term), revealed)
    # An interaction fits a separate model within each category, so each needs the minimums of a whole model.
    for term in formula.terms:
        for variable in term:
            other_variables = tuple(each for each in term if each != variable)
            checked += _split_cells(guard.cells(other_variables), response_levels)
    return checked


def _split_cells(cells: Sequence[Term], levels: Sequence[Variable]) -> list[Term]:
    """Return each combination of a cell and one further comparison."""
    return [(*cell, level) for cell in cells for level in levels]


def _described_subsets(
    method: Method, outcome: Variable, predictors: _Predictors, guard: DisclosureGuard, *, has_site_intercepts: bool
) -> list[Subset]:
    """Return the sets of rows in which the result describes a column. None may nearly equal another known one."""
    # Exact totals need the intercept, but those of the sites are not released.
    is_exact = not has_site_intercepts and _gives_exact_totals(method, has_continuous_terms=bool(predictors.continuous))
    subsets = [guard.define_subset(outcome.column)]
    for cell in guard.cells((outcome,)):
        subsets.append(guard.define_subset(outcome.column, cell, is_exact=is_exact))
    for cell in predictors.cells:
        subsets.append(guard.define_subset(outcome.column, cell, is_exact=is_exact, is_centered=has_site_intercepts))
    if method == "linear":  # the standard errors follow from the sums of the terms
        subsets += [guard.define_subset(variable.column) for variable in predictors.variables]
    if guard.rows.is_threshold(outcome):  # two fits with close thresholds would reveal the predictors in between
        for variable, level in product(predictors.variables, outcome_levels(outcome, guard)):
            subsets.append(guard.define_subset(variable.column, (level,), is_exact=is_exact))
    return subsets


def _gives_exact_totals(method: Method, *, has_continuous_terms: bool) -> bool:
    """Return whether the total of the outcome in each category can be computed from the coefficients.

    With a nonlinear link and a continuous term, that would take every row's value. A Cox model gives no totals.
    """
    if method in ("logistic", "poisson"):
        return not has_continuous_terms
    return method == "linear"
