"""Merges the categories of a covariate that are too small to be described, instead of refusing the fit."""

import math
from collections.abc import Sequence
from dataclasses import replace
from itertools import chain, pairwise

import numpy as np
import numpy.typing as npt

from p2pfl.fits.guards.disclosure import MAX_CELLS, DisclosureGuard, is_small
from p2pfl.fits.pooling.sums import Program, add_arrays
from p2pfl.fits.requests.formula import COMPARISONS, Formula, Term, Variable
from p2pfl.fits.requests.plan import DerivedColumn
from p2pfl.fits.requests.request import Deviation
from p2pfl.printable import format_names
from p2pfl.privacy.aggregation.totals import MIN_ROWS

_MINOR_SHARE = 0.15  # a larger category without an order, such as a treatment arm, is not merged for its few events
_RARE = "rare values"  # those that no owner has declared or has in `MIN_ROWS` rows


def merge_small_categories(
    formula: Formula,
    variables: Sequence[Variable],
    outcomes: Sequence[Term],
    guard: DisclosureGuard,
    *,
    needs_all: bool = False,
) -> Program[Formula]:
    """Return the formula with merged forms of some variables, which are added to the guard's rows.

    A variable with only one category left is removed, unless the formula needs it.

    Args:
        outcomes: Further sets of rows in which no category may have a small count, such as the events.
        needs_all: Whether a count of 0 in one of them would make the category's coefficient infinite.
    """
    rows = guard.rows
    unmerged = {}
    for variable in dict.fromkeys(variables):
        if variable.operation not in COMPARISONS and rows.levels(variable):
            column = _unmerged_column(guard, variable)
            if len(column.labels) <= 2 * MAX_CELLS:
                unmerged[variable] = column
    if not unmerged:
        return formula
    totals = yield from add_arrays([_count_levels(column, outcomes, guard) for column in unmerged.values()])
    too_few = _describe_minimum(outcomes)
    for (variable, column), total in zip(unmerged.items(), totals, strict=True):
        counts = total.astype(int)
        patients = counts[:, 0]
        reference = column.labels.index(rows.levels(variable)[0].argument)
        is_cut = rows.is_cut(variable)
        is_ordered = is_cut or (column.kind == "cut" and np.count_nonzero(patients) > 2)
        groups = _group_levels(counts, None if is_ordered else reference, is_cut=is_cut, needs_all=needs_all)
        if len(groups) == 1 and np.count_nonzero(patients) > 1:  # all categories were merged into one
            formula = _drop_covariate(formula, variable, guard, too_few)
        if len(groups) <= 1 or not rows.is_factor(variable):
            continue

        is_rare = np.isin(column.labels, rows.columns[variable.column].values, invert=True)
        rare_patients = patients[is_rare].sum()
        has_joined_levels = any(len(group) > 1 for group in groups)
        if not has_joined_levels and not rare_patients:
            continue
        merged = _merged_column(column, groups, is_rare)
        guard.rows = guard.rows.with_merged(merged)
        if rare_patients >= MIN_ROWS:
            guard.notes += [
                Deviation(
                    f"The values of {variable} that no owner has in {MIN_ROWS} patients are merged as '{_RARE}'."
                ),
                "To keep rare values apart, let the owners declare them, or list them in a derived column.",
            ]
        if has_joined_levels:
            guard.notes.append(
                Deviation(
                    f"Categories of {variable} with {too_few} are merged, as {merged.name}: {'; '.join(merged.labels)}."
                )
            )
        reference_label = next((merged.labels[index] for index, group in enumerate(groups) if reference in group), "")
        formula = _substitute(formula, variable, Variable(merged.name, "C", reference_label))
    return formula


def _count_levels(column: DerivedColumn, outcomes: Sequence[Term], guard: DisclosureGuard) -> list[list[int]]:
    """Count the local patients in each level of a column: first overall, and then with each of the outcomes."""
    codes = guard.rows.categorize(column)
    masks = [guard.mask, *map(guard.select, outcomes)]
    return [[guard.rows.count((codes == level) & mask) for mask in masks] for level in range(len(column.labels))]


def _describe_minimum(outcomes: Sequence[Term]) -> str:
    """Return the phrase with which notes explain why a category is too small."""
    phrase = f"fewer than {MIN_ROWS} patients"
    cells = format_names([", ".join(map(str, cell)) for cell in outcomes if cell], conjunction="or")
    return f"{phrase} (overall, or with {cells})" if cells else phrase


def _unmerged_column(guard: DisclosureGuard, variable: Variable) -> DerivedColumn:
    """Define a column with a category for each known value, and one for rare texts or each range of rare numbers."""
    name = f"{variable.column} (merged)"
    description = guard.rows.columns[variable.column]
    values = description.values
    if description.kind == "category" or (description.kind == "binary" and len(values) == 1):
        targets = tuple((value, index) for index, value in enumerate(values))
        return DerivedColumn(name, "merge", (variable.column,), (*values, _RARE), targets=targets, others=len(values))
    ranges = [*(f"between {low} and {high}" for low, high in pairwise(values)), f"above {values[-1]}"]
    labels = [f"{_RARE} below {values[0]}"]
    points = []
    for value, following_range in zip(values, ranges, strict=True):
        number = float(value)
        just_above = number + math.ulp(number or 1.0)
        labels += [value, f"{_RARE} {following_range}"]
        points += [number, just_above]
    return DerivedColumn(name, "cut", (variable.column,), tuple(labels), tuple(points))


def _group_levels(
    counts: npt.NDArray[np.int64], reference: int | None, *, is_cut: bool, needs_all: bool
) -> list[list[int]]:
    """Join each small level with its smaller neighbor, or with the smallest other level if they have no order.

    Args:
        counts: The patients of each level, and then their numbers of each outcome.
        reference: None for ordered levels. Otherwise the level to keep apart, because all others are compared with it.
        is_cut: Whether an empty level counts as small. Cut points could otherwise find a column's maximum.
    """
    is_ordered = reference is None
    level_sizes = counts[:, 0]
    last_level = len(counts) - 1  # in a plan's cut column, it has the rare values, of which there are none
    groups = [[level] for level, size in enumerate(level_sizes) if size or (is_cut and level < last_level)]

    def needs_merging(group: list[int]) -> bool:
        """Return whether a group of levels has too few patients, overall or with one of the outcomes."""
        size = level_sizes[group].sum()
        totals = counts[group].sum(axis=0)
        has_small_count = any(map(is_small, totals))
        if size < _MINOR_SHARE * level_sizes.sum():
            lacks_outcome = needs_all and not totals.all()
            return has_small_count or lacks_outcome or not size
        return has_small_count if is_ordered else is_small(size)

    while len(groups) > 1:
        too_small = [index for index, group in enumerate(groups) if needs_merging(group)]
        if not too_small:
            break
        sizes = [level_sizes[group].sum() for group in groups]
        smallest = min(too_small, key=lambda index: sizes[index])
        partners = [index for index in range(len(groups)) if index != smallest]
        if is_ordered:
            partners = [index for index in partners if abs(index - smallest) == 1]
        partner = min(partners, key=lambda index: (reference in groups[index], sizes[index]))  # the reference is last
        kept, joined = sorted((smallest, partner))
        groups[kept] += groups.pop(joined)
    return groups


def _merged_column(
    column: DerivedColumn, groups: Sequence[Sequence[int]], is_rare: npt.NDArray[np.bool_]
) -> DerivedColumn:
    """Define the column that has one category for each group of the levels of `column`."""

    def name(group: Sequence[int]) -> str:
        """Name a group. Beside a known value, the range of its rare values could describe only a few patients."""
        known = [column.labels[level] for level in sorted(group) if not is_rare[level]]
        if not known:
            return " or ".join(column.labels[level] for level in group)
        if len(known) < len(group):
            return " or ".join([*known, _RARE])
        return " or ".join(known)

    labels = tuple(map(name, groups))
    if column.kind == "cut":
        lower_bounds = tuple(column.points[group[0] - 1] for group in groups[1:])
        return DerivedColumn(column.name, "cut", column.sources, labels, lower_bounds)
    group_of_level = {level: index for index, group in enumerate(groups) for level in group}
    targets = tuple((value, group_of_level[level]) for value, level in column.targets if level in group_of_level)
    others = group_of_level.get(column.others, 0)
    return DerivedColumn(column.name, "merge", column.sources, labels, targets=targets, others=others)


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


def _drop_covariate(formula: Formula, variable: Variable, guard: DisclosureGuard, too_few: str) -> Formula:
    """Remove a covariate. It stays if it is the only one or in an interaction, so that the fit is refused."""
    terms = tuple(term for term in formula.terms if term != (variable,))
    if not terms or variable in (*chain(*terms), *formula.strata, formula.outcome):
        return formula
    guard.notes.append(
        Deviation(
            f"{variable} is withheld and not adjusted for, because all but one of its categories together have "
            f"{too_few}."
        )
    )
    return replace(formula, terms=terms)
