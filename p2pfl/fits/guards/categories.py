"""Merges the categories of a covariate that are too small to be described, instead of refusing the fit."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import chain, pairwise

import numpy as np
import numpy.typing as npt

from p2pfl.fits.guards.disclosure import MAX_CELLS, DisclosureGuard, is_small_nonzero
from p2pfl.fits.pooling.columns import LocalRows
from p2pfl.fits.pooling.sums import Program, add_arrays
from p2pfl.fits.requests.formula import COMPARISONS, Formula, Term, Variable
from p2pfl.fits.requests.plan import DerivedColumn
from p2pfl.fits.requests.request import Deviation
from p2pfl.limits import MIN_ROWS
from p2pfl.printable import format_names

_MINOR_SHARE = 0.15  # of all patients
_RARE = "rare values"  # those that no owner has declared or has in `MIN_ROWS` rows


@dataclass(frozen=True)
class _Levels:
    """The levels of a discrete variable before any are merged, with their counts over all owners."""

    variable: Variable
    column: DerivedColumn  # has one label per level
    patients: npt.NDArray[np.int64]  # [levels]
    patients_by_outcome: npt.NDArray[np.int64]  # [levels, outcomes]
    is_rare: npt.NDArray[np.bool_]  # which levels collect the values that are too rare to be named
    reference: int  # the level with which all others are compared
    are_planned_ranges: bool  # whether the plan defines the variable by cutting a number into ranges

    @property
    def nonempty_count(self) -> int:
        """The number of levels that have patients."""
        return int(np.count_nonzero(self.patients))

    @property
    def rare_patients(self) -> int:
        """The number of patients whose value is too rare to be named."""
        return int(self.patients[self.is_rare].sum())

    @property
    def is_ordered(self) -> bool:
        """Whether the levels are ranges, or more than two numeric codes."""
        has_numeric_codes = self.column.kind == "cut"  # see `_cut_around_values`
        return self.are_planned_ranges or (has_numeric_codes and self.nonempty_count > 2)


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
        levels = _describe_levels(variable, column, total.astype(int), rows)
        groups = _group_levels(levels, needs_each_outcome)
        if len(groups) == 1 and levels.nonempty_count > 1:  # all categories were merged into one
            formula = _drop_covariate(formula, variable, guard, too_few_phrase)
        elif len(groups) > 1 and rows.is_factor(variable):
            formula = _apply_groups(formula, levels, groups, guard, too_few_phrase)
    return formula


def _describe_levels(
    variable: Variable, column: DerivedColumn, counts: npt.NDArray[np.int64], rows: LocalRows
) -> _Levels:
    """Describe the levels of a variable, given its unmerged column and all owners' total of `_count_levels`."""
    reference_value = rows.levels(variable)[0].argument
    return _Levels(
        variable,
        column,
        patients=counts[:, 0],
        patients_by_outcome=counts[:, 1:],
        is_rare=~np.isin(column.labels, rows.columns[variable.column].values),
        reference=column.labels.index(reference_value),
        are_planned_ranges=rows.is_cut(variable),
    )


def _apply_groups(
    formula: Formula, levels: _Levels, groups: Sequence[Sequence[int]], guard: DisclosureGuard, too_few_phrase: str
) -> Formula:
    """Return the formula with one category per group of levels. The guard gets the merged column and notes on it."""
    has_joined_levels = any(len(group) > 1 for group in groups)
    if not has_joined_levels and levels.rare_patients == 0:
        return formula
    merged = _merged_column(levels.column, groups, levels.is_rare)
    guard.rows = guard.rows.with_merged(merged)
    if levels.rare_patients >= MIN_ROWS:  # a note on fewer would reveal them
        guard.notes += _rare_value_notes(levels.variable)
    if has_joined_levels:
        labels = "; ".join(merged.labels)
        note = f"Categories of {levels.variable} with {too_few_phrase} are merged, as {merged.name}: {labels}."
        guard.notes.append(Deviation(note))
    label_of_level = {level: label for label, group in zip(merged.labels, groups, strict=True) for level in group}
    reference_label = label_of_level.get(levels.reference, "")  # an empty level may be in no group
    return _substitute(formula, levels.variable, Variable(merged.name, "C", reference_label))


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


def _group_levels(levels: _Levels, needs_each_outcome: bool) -> list[list[int]]:
    """Return groups of levels, by repeatedly joining the smallest group that needs it with its smallest partner."""
    groups = [[level] for level in _levels_to_group(levels)]
    while len(groups) > 1:
        too_small = [index for index, group in enumerate(groups) if _needs_merging(group, levels, needs_each_outcome)]
        if not too_small:
            break
        sizes = [levels.patients[group].sum() for group in groups]
        smallest = min(too_small, key=lambda index: sizes[index])
        partner = min(_allowed_partners(smallest, groups, levels), key=lambda index: sizes[index])
        kept, joined = sorted((smallest, partner))
        groups[kept] += groups.pop(joined)
    return groups


def _levels_to_group(levels: _Levels) -> list[int]:
    """Return the levels that have patients, and also a plan's empty ranges: omitting those would reveal the maximum."""
    included = []
    rare_values_level = len(levels.patients) - 1
    for level, size in enumerate(levels.patients):
        is_planned_range = levels.are_planned_ranges and level != rare_values_level
        if size > 0 or is_planned_range:
            included.append(level)
    return included


def _needs_merging(group: list[int], levels: _Levels, needs_each_outcome: bool) -> bool:
    """Return whether a group of levels has too few patients, overall or with one of the outcomes."""
    size = int(levels.patients[group].sum())
    if is_small_nonzero(size):
        return True
    outcome_counts = levels.patients_by_outcome[group].sum(axis=0)
    has_rare_outcome = any(map(is_small_nonzero, outcome_counts))
    is_major = size >= _MINOR_SHARE * levels.patients.sum()
    if is_major:
        # A major category without an order, such as a treatment arm, is not merged just for its few events.
        return has_rare_outcome and levels.is_ordered
    lacks_outcome = needs_each_outcome and (outcome_counts == 0).any()
    return bool(has_rare_outcome or lacks_outcome or size == 0)


def _allowed_partners(index: int, groups: Sequence[Sequence[int]], levels: _Levels) -> list[int]:
    """Return the indices of the groups that a group may join: its neighbors, or any if the levels have no order."""
    others = [other for other in range(len(groups)) if other != index]
    if levels.is_ordered:
        return [other for other in others if abs(other - index) == 1]
    without_reference = [other for other in others if levels.reference not in groups[other]]
    return without_reference or others  # the reference category is joined only as a last resort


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
