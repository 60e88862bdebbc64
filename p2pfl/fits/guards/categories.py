"""Merges the categories of a covariate that are too small to be described, instead of refusing the fit."""

import math
from collections.abc import Sequence
from dataclasses import replace
from itertools import chain, pairwise

import numpy as np
import numpy.typing as npt

from p2pfl.fits.guards.disclosure import MAX_CELLS, DisclosureGuard, is_small_nonzero
from p2pfl.fits.pooling.sums import Program, add_arrays
from p2pfl.fits.requests.formula import COMPARISONS, Formula, Term, Variable
from p2pfl.fits.requests.plan import DerivedColumn
from p2pfl.fits.requests.request import Deviation
from p2pfl.printable import format_names
from p2pfl.privacy.aggregation.totals import MIN_ROWS

_MINOR_SHARE = 0.15  # of all patients
_RARE = "rare values"  # those that no owner has declared or has in `MIN_ROWS` rows


def merge_small_categories(
    formula: Formula,
    variables: Sequence[Variable],
    outcomes: Sequence[Term],
    guard: DisclosureGuard,
    *,
    needs_each_outcome: bool = False,
) -> Program[Formula]:
    """Return the formula with merged forms of some variables, which are added to the guard's rows.

    A variable with only one category left is removed, unless the formula needs it. The guard gets a note per change.

    Args:
        outcomes: Further sets of rows in which no category may have a small count, such as the events.
        needs_each_outcome: Whether a count of 0 in one of them would make the category's coefficient infinite.
    """
    rows = guard.rows
    unmerged = _mergeable_columns(variables, guard)
    if not unmerged:
        return formula
    totals = yield from add_arrays([_count_levels(column, outcomes, guard) for column in unmerged.values()])
    too_few_phrase = _describe_minimum(outcomes)
    for (variable, column), total in zip(unmerged.items(), totals, strict=True):
        counts = total.astype(int)
        patients = counts[:, 0]
        used_levels = np.count_nonzero(patients)
        reference = column.labels.index(rows.levels(variable)[0].argument)
        is_cut = rows.is_cut(variable)
        has_numeric_codes = column.kind == "cut"
        is_ordered = is_cut or (has_numeric_codes and used_levels > 2)
        groups = _group_levels(
            counts, reference, is_ordered=is_ordered, is_cut=is_cut, needs_each_outcome=needs_each_outcome
        )
        if len(groups) == 1 and used_levels > 1:  # all categories were merged into one
            formula = _drop_covariate(formula, variable, guard, too_few_phrase)
        if len(groups) <= 1 or not rows.is_factor(variable):
            continue

        is_rare = ~np.isin(column.labels, rows.columns[variable.column].values)
        rare_patients = patients[is_rare].sum()
        has_joined_levels = any(len(group) > 1 for group in groups)
        if has_joined_levels or rare_patients > 0:
            merged = _merged_column(column, groups, is_rare)
            guard.rows = guard.rows.with_merged(merged)
            if rare_patients >= MIN_ROWS:  # a note on fewer would reveal them
                guard.notes += _rare_value_notes(variable)
            if has_joined_levels:
                labels = "; ".join(merged.labels)
                note = f"Categories of {variable} with {too_few_phrase} are merged, as {merged.name}: {labels}."
                guard.notes.append(Deviation(note))
            reference_label = next((merged.labels[i] for i, group in enumerate(groups) if reference in group), "")
            formula = _substitute(formula, variable, Variable(merged.name, "C", reference_label))
    return formula


def _mergeable_columns(variables: Sequence[Variable], guard: DisclosureGuard) -> dict[Variable, DerivedColumn]:
    """Return a column with the unmerged levels of each discrete variable, unless it has too many for any fit."""
    columns = {}
    for variable in dict.fromkeys(variables):
        if variable.operation not in COMPARISONS and guard.rows.levels(variable):
            column = _unmerged_column(guard, variable)
            if len(column.labels) <= 2 * MAX_CELLS:  # each known number also has a level for the rare ones above it
                columns[variable] = column
    return columns


def _rare_value_notes(variable: Variable) -> list[str]:
    """Return the notes which say that a variable's rare values are merged, and how to avoid that."""
    return [
        Deviation(f"The values of {variable} that no owner has in {MIN_ROWS} patients are merged as '{_RARE}'."),
        "To keep rare values apart, let the owners declare them, or list them in a derived column.",
    ]


def _count_levels(column: DerivedColumn, outcomes: Sequence[Term], guard: DisclosureGuard) -> list[list[int]]:
    """Count the local patients in each level of a column: first overall, and then with each of the outcomes."""
    codes = guard.rows.categorize(column)
    masks = [guard.mask, *map(guard.used_rows_with, outcomes)]
    return [
        [guard.rows.count_patients((codes == level) & mask) for mask in masks] for level in range(len(column.labels))
    ]


def _describe_minimum(outcomes: Sequence[Term]) -> str:
    """Return the phrase with which notes explain why a category is too small."""
    phrase = f"fewer than {MIN_ROWS} patients"
    cells = format_names([", ".join(map(str, cell)) for cell in outcomes if cell], conjunction="or")
    return f"{phrase} (overall, or with {cells})" if cells else phrase


def _unmerged_column(guard: DisclosureGuard, variable: Variable) -> DerivedColumn:
    """Define a column with a category for each known value, and one for rare texts or each range of rare numbers."""
    name = f"{variable.column} (unmerged)"
    description = guard.rows.columns[variable.column]
    values = description.values
    # A binary column's second value may be too rare to be named. A range would show on which side of the first it is.
    has_unnamed_value = description.kind == "binary" and len(values) == 1
    if description.kind == "category" or has_unnamed_value:
        targets = tuple((value, index) for index, value in enumerate(values))
        return DerivedColumn(name, "merge", (variable.column,), (*values, _RARE), targets=targets, others=len(values))
    return _cut_around_values(name, variable.column, values)


def _cut_around_values(name: str, source: str, values: Sequence[str]) -> DerivedColumn:
    """Define a column with a category for each of some ascending numbers, and for each range around them."""
    ranges = [*(f"between {low} and {high}" for low, high in pairwise(values)), f"above {values[-1]}"]
    labels = [f"{_RARE} below {values[0]}"]
    points = []
    for value, following_range in zip(values, ranges, strict=True):
        number = float(value)
        just_above = number + math.ulp(number or 1.0)  # one floating-point step; that of 0 would be subnormal
        labels += [value, f"{_RARE} {following_range}"]
        points += [number, just_above]
    return DerivedColumn(name, "cut", (source,), tuple(labels), tuple(points))


def _group_levels(
    counts: npt.NDArray[np.int64], reference: int, *, is_ordered: bool, is_cut: bool, needs_each_outcome: bool
) -> list[list[int]]:
    """Join each small level with its smaller neighbor, or with the smallest other level if they have no order.

    Args:
        counts: The patients of each level, and then their numbers of each outcome.
        reference: The level with which all others are compared. Without an order, it is joined only as a last resort.
        is_cut: Whether the levels are a plan's ranges. Empty ones are merged too, or they would reveal the maximum.
        needs_each_outcome: Whether a minor level must have each outcome at least once.
    """
    level_sizes = counts[:, 0]
    rare_values_level = len(counts) - 1
    groups = []
    for level, size in enumerate(level_sizes):
        is_planned_range = is_cut and level != rare_values_level
        if size > 0 or is_planned_range:
            groups.append([level])

    def needs_merging(group: list[int]) -> bool:
        """Return whether a group of levels has too few patients, overall or with one of the outcomes."""
        size = level_sizes[group].sum()
        totals = counts[group].sum(axis=0)
        has_small_count = any(map(is_small_nonzero, totals))
        is_minor = size < _MINOR_SHARE * level_sizes.sum()
        if is_minor:
            lacks_outcome = needs_each_outcome and (totals == 0).any()
            return bool(has_small_count or lacks_outcome or size == 0)
        # A major category without an order, such as a treatment arm, is not merged just for its few events.
        return has_small_count if is_ordered else is_small_nonzero(size)

    while len(groups) > 1:
        too_small = [index for index, group in enumerate(groups) if needs_merging(group)]
        if not too_small:
            break
        sizes = [level_sizes[group].sum() for group in groups]
        smallest = min(too_small, key=lambda index: sizes[index])
        partners = [index for index in range(len(groups)) if index != smallest]
        if is_ordered:
            partners = [index for index in partners if abs(index - smallest) == 1]
        elif len(partners) > 1:
            partners = [index for index in partners if reference not in groups[index]]
        partner = min(partners, key=lambda index: sizes[index])
        kept, joined = sorted((smallest, partner))
        groups[kept] += groups.pop(joined)
    return groups


def _merged_column(
    column: DerivedColumn, groups: Sequence[Sequence[int]], is_rare: npt.NDArray[np.bool_]
) -> DerivedColumn:
    """Define the column that has one category for each group of the levels of `column`."""

    def label_group(group: Sequence[int]) -> str:
        """Join a group's labels. Beside known values, ranges of rare values are not named: they may reveal patients."""
        known = [column.labels[level] for level in sorted(group) if not is_rare[level]]
        if not known:
            return " or ".join(column.labels[level] for level in group)
        if len(known) < len(group):
            return " or ".join([*known, _RARE])
        return " or ".join(known)

    name = f"{column.sources[0]} (merged)"
    labels = tuple(map(label_group, groups))
    if column.kind == "cut":
        lower_bound_of_level = (-math.inf, *column.points)
        lower_bounds = tuple(lower_bound_of_level[group[0]] for group in groups[1:])
        return DerivedColumn(name, "cut", column.sources, labels, lower_bounds)
    group_of_level = {level: index for index, group in enumerate(groups) for level in group}
    targets = tuple((value, group_of_level[level]) for value, level in column.targets if level in group_of_level)
    others = group_of_level.get(column.others, 0)  # a level in no group has no patients, so any group will do
    return DerivedColumn(name, "merge", column.sources, labels, targets=targets, others=others)


def _substitute(formula: Formula, old: Variable, new: Variable) -> Formula:
    """Return the formula with a variable replaced in its terms, strata and outcome."""

    def substitute_in(term: Term) -> Term:
        return tuple(new if variable == old else variable for variable in term)

    return replace(
        formula,
        terms=tuple(map(substitute_in, formula.terms)),
        strata=substitute_in(formula.strata),
        outcome=new if formula.outcome == old else formula.outcome,
    )


def _drop_covariate(formula: Formula, variable: Variable, guard: DisclosureGuard, too_few_phrase: str) -> Formula:
    """Return the formula without a covariate that has too few patients, and add a note to the guard.

    If it is the only term or is also used elsewhere, the formula is unchanged, and a later check refuses the fit.
    """
    terms = tuple(term for term in formula.terms if term != (variable,))
    if not terms or variable in (*chain(*terms), *formula.strata, formula.outcome):
        return formula
    guard.notes.append(
        Deviation(
            f"{variable} is withheld and not adjusted for, because all but one of its categories together have "
            f"{too_few_phrase}."
        )
    )
    return replace(formula, terms=terms)
