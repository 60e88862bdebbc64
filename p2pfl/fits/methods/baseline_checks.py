"""Decides on which rows, and in how much detail, a baseline table can describe each of its variables.

A variable that conflicts with another answer loses rows or cells of its own. The rest of the table is not affected.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, combinations, product
from typing import Final

import numpy as np

from p2pfl.fits.guards.disclosure import DisclosureGuard, RowConflict, Selection, is_small_nonzero
from p2pfl.fits.guards.history import Subset
from p2pfl.fits.guards.leverage import are_totals_revealing
from p2pfl.fits.guards.selection import find_alternatives
from p2pfl.fits.methods.survival_curve import Counts
from p2pfl.fits.pooling.columns import Mask
from p2pfl.fits.pooling.sums import Program, add_over_owners, run_together
from p2pfl.fits.requests.formula import ALL_ROWS, Term, Variable, nonempty_test
from p2pfl.fits.requests.plan import needed_columns
from p2pfl.limits import MIN_ROWS

OTHERS: Final = None  # the level that combines the rare and the unknown categories
ALL_GROUPS = -1  # in an array of counts by group, the index of their total
_MAX_OWN_LEVERAGE = 0.35  # in one variable, which leaves room for the leverage in the others
_TRIES_PER_STEP = 6  # after this many selections, a variable gives up its mean before it loses further rows


@dataclass(frozen=True)
class GroupCounts:
    """The numbers of rows and of patients in each group of a table. The last element is for all groups together."""

    rows: Counts
    patients: Counts

    def has_small_group(self) -> bool:
        """Return whether some group has too few patients to be described."""
        return any(map(is_small_nonzero, self.patients))


@dataclass
class ShownVariable:
    """What a table shows of one variable.

    Attributes:
        guard: Defines the rows over which the variable is summarized.
        sizes: The number of these rows in each group, and overall.
        levels: The rows and patients by group for each shown category, including `OTHERS`. Empty for a number.
    """

    variable: Variable
    guard: DisclosureGuard
    sizes: Counts
    levels: dict[Variable | None, GroupCounts]
    has_mean: bool = True
    has_std: bool = True

    @property
    def is_numeric(self) -> bool:
        """Whether the variable is summarized as a number, and so has no categories."""
        return not self.levels

    @property
    def named_levels(self) -> list[Variable]:
        """The shown categories, without the merged others."""
        return [level for level in self.levels if level is not OTHERS]


@dataclass(frozen=True)
class _MomentSubsets:
    """The totals of group membership, weighted by 1, x and x² for a numeric variable x."""

    count: Subset
    total: Subset
    squares: Subset


@dataclass(frozen=True)
class _MomentVerdict:
    """The result of the leverage check for one numeric variable."""

    is_mean_safe: bool
    is_std_safe: bool


class BaselineChecks:
    """The checks of the variables of one table.

    Attributes:
        cells: The comparisons that define each group, and finally the group "all".
        shown: The variables that have passed.
        conflicts: The reason for each variable that is not safe on any rows. All other variables have too few values.
    """

    def __init__(self, guard: DisclosureGuard, outcome: Variable | None, groups: Mapping[str, Term]) -> None:
        self.cells: dict[str, Term] = {**groups, "all": ALL_ROWS}
        self.shown: dict[Variable, ShownVariable] = {}
        self.conflicts: dict[Variable, str] = {}
        self._guard = guard
        self._outcome = outcome
        self._is_grouped = len(groups) > 1
        self._group_subsets = (
            [guard.define_subset(outcome.column, cell) for cell in self.cells.values()] if outcome else []
        )

    def run(self, variables: Sequence[Variable]) -> Program[None]:
        """Sort the variables into `shown` and `conflicts`. Raises `RowConflict` if even the group sizes are unsafe."""
        guard = self._guard
        complete, criteria = guard.selection
        filters = yield from _find_common_rows(guard, variables, is_grouped=self._is_grouped)
        selections = {variable: Selection(complete, criteria + filters[variable]) for variable in variables}
        try:
            yield from self._accept(selections)
        except RowConflict:
            yield from self._accept({})  # without variables, this raises only if the group sizes are at fault
            yield from self._accept_by_bisection(selections)
        for variable in list(self.conflicts):
            yield from self._accept_with_less_detail(variable, selections[variable])

    def _accept_by_bisection(self, selections: Mapping[Variable, Selection]) -> Program[None]:
        """Bisect variables that conflict as a whole: accept each safe half, and add single failures to `conflicts`."""
        items = list(selections.items())
        middle = len(items) // 2
        for half in (dict(items[:middle]), dict(items[middle:])):
            if not half:
                continue
            try:
                yield from self._accept(half)
            except RowConflict as conflict:
                if len(half) == 1:
                    [variable] = half
                    self.conflicts[variable] = str(conflict)
                else:
                    yield from self._accept_by_bisection(half)

    def _accept_with_less_detail(self, variable: Variable, failed: Selection) -> Program[None]:
        """Accept a variable on fewer rows or without its mean, if that is safe."""
        guard = self._guard
        described = [guard.define_subset(variable.column), *self._group_subsets]
        earlier = [*guard.answers.subsets_about(each.column_key for each in described), *guard.subsets]
        alternatives = yield from find_alternatives(failed, earlier, columns=[], rows=guard.rows)
        can_omit_moments = self._is_grouped and not guard.rows.levels(variable)  # only a number has a mean
        for selection, with_moments in _order_attempts(failed, alternatives, can_omit_moments=can_omit_moments):
            try:
                yield from self._accept({variable: selection}, with_moments=with_moments)
            except RowConflict:
                continue
            if variable in self.shown:  # otherwise this selection has left too few values
                del self.conflicts[variable]
                return

    def _accept(self, selections: Mapping[Variable, Selection], *, with_moments: bool = True) -> Program[None]:
        """Add the variables that have enough values to `shown`, or raise `RowConflict` and add none."""
        guard = self._guard
        counted = yield from run_together(*(self._count_if_enough(*item) for item in selections.items()))
        candidates: list[ShownVariable] = [each for each in counted if each]
        subsets = [*self._group_subsets, *chain(*map(self._described_subsets, candidates))]
        first_new = len(guard.subsets)
        try:
            moments, _ = yield from run_together(
                self._mark_safe_moments(candidates, with_moments), guard.check_subsets(subsets)
            )
            guard.add_subsets(moments)
            yield from guard.check_leverage(guard.subsets[first_new:], skip_new_columns=False)
        except RowConflict:
            del guard.subsets[first_new:]  # undo what this attempt has added
            raise
        self.shown |= {each.variable: each for each in candidates}

    def _count_if_enough(self, variable: Variable, selection: Selection) -> Program[ShownVariable | None]:
        """Return the counts of a variable in some rows, or None if they are too small."""
        guard = self._guard.for_column(variable.column, selection)
        rows = guard.rows
        levels = rows.levels(variable)
        level_masks = [rows.matches([level]) for level in levels]
        has_unknown_level = ~np.any(level_masks, axis=0)
        has_enough_rows = rows.count_patients(guard.mask) >= MIN_ROWS
        counts, [usable_owners] = yield from run_together(
            self._count_by_group([guard.mask, *level_masks, has_unknown_level], guard),
            add_over_owners([int(has_enough_rows)]),
        )
        with_value, *level_counts = counts
        if usable_owners < guard.min_owners or with_value.has_small_group():
            return None
        shown = _merge_rare_levels(dict(zip([*levels, OTHERS], level_counts, strict=True))) if levels else {}
        if list(shown) == [OTHERS]:  # all levels are rare
            return None
        # Showing that one side of a threshold or one range is empty would help to find the column's extreme values.
        if rows.is_threshold(variable) and len(shown) < 2:
            return None
        if rows.is_cut(variable) and len(shown) < len(levels):
            return None
        return ShownVariable(variable, guard, with_value.rows, shown)

    def _count_by_group(self, masks: Sequence[Mask], guard: DisclosureGuard) -> Program[list[GroupCounts]]:
        """Return for each mask its numbers of rows and patients in each group, over all owners."""
        group_masks = [guard.used_rows_with(cell) for cell in self.cells.values()]

        def count_rows_and_patients(mask: Mask) -> tuple[int, int]:
            return int(mask.sum()), guard.rows.count_patients(mask)

        local = [[count_rows_and_patients(mask & group) for group in group_masks] for mask in masks]
        totals = yield from add_over_owners(local)  # [masks, groups, 2]
        return [GroupCounts(rows=by_group[:, 0], patients=by_group[:, 1]) for by_group in totals.astype(int)]

    def _described_subsets(self, shown: ShownVariable) -> Iterator[Subset]:
        """Yield the subsets that a variable's counts describe, both for its own column and for the grouping column."""
        levels = shown.named_levels
        conditions = [ALL_ROWS]
        if not shown.variable.is_plain_column:  # levels such as "age > 60" can nearly equal those of another answer
            conditions += [(level,) for level in levels]
        for group, condition in product(self.cells.values(), conditions):
            yield shown.guard.define_subset(shown.variable.column, group + condition)
        if not self._outcome:
            return
        # Read the other way, the same counts show how the rows of each level are spread over the groups.
        grouping_column = self._outcome.column
        for condition in conditions:
            yield shown.guard.define_subset(grouping_column, condition)
        for level in levels:  # as a weight of 0 or 1, a level is checked only for its leverage
            yield shown.guard.define_subset(grouping_column, factors=(level,))

    def _mark_safe_moments(self, candidates: Sequence[ShownVariable], with_moments: bool) -> Program[list[Subset]]:
        """Set `has_mean` and `has_std` of the numeric candidates, and return the subsets that they then describe.

        The count, mean and deviation of x by group reveal the totals of group membership weighted by 1, x and x².
        """
        if not self._outcome or not self._is_grouped:  # there is no membership to reveal
            return []
        numeric = [each for each in candidates if each.is_numeric]
        moments = [_define_moment_subsets(shown, self._outcome.column) for shown in numeric]
        if with_moments:
            verdicts = yield from self._check_moments(moments)
        else:
            verdicts = [_MomentVerdict(is_mean_safe=False, is_std_safe=False) for _ in numeric]
        subsets: list[Subset] = []
        for shown, moment, verdict in zip(numeric, moments, verdicts, strict=True):
            shown.has_mean = verdict.is_mean_safe
            shown.has_std = verdict.is_mean_safe and verdict.is_std_safe
            subsets.append(moment.count)
            if shown.has_mean:
                subsets.append(moment.total)
            if shown.has_std:
                subsets.append(moment.squares)
        return subsets

    def _check_moments(self, moments: Sequence[_MomentSubsets]) -> Program[list[_MomentVerdict]]:
        """Return for each variable whether its mean and its standard deviation single out no rows."""
        revealed_totals = []
        for moment in moments:
            revealed_by_mean = [moment.count, moment.total]
            revealed_by_std = [moment.count, moment.total, moment.squares]
            revealed_totals += [revealed_by_mean, revealed_by_std]
        is_revealing = yield from are_totals_revealing(
            self._guard.answers, revealed_totals, self._guard.rows.patient_of_row, _MAX_OWN_LEVERAGE
        )
        return [
            _MomentVerdict(is_mean_safe=not mean_reveals, is_std_safe=not std_reveals)
            for mean_reveals, std_reveals in zip(is_revealing[0::2], is_revealing[1::2], strict=True)
        ]


def _define_moment_subsets(shown: ShownVariable, grouping_column: str) -> _MomentSubsets:
    """Return the totals of the grouping column that a variable's count, mean and standard deviation reveal."""
    return _MomentSubsets(
        count=shown.guard.define_subset(grouping_column),
        total=shown.guard.define_subset(grouping_column, factors=(shown.variable,)),
        squares=shown.guard.define_subset(grouping_column, factors=(shown.variable, shown.variable)),
    )


def _order_attempts(
    failed: Selection, alternatives: Sequence[Selection], *, can_omit_moments: bool
) -> Iterator[tuple[Selection, bool]]:
    """Yield each selection of rows to try, and whether to show the mean and standard deviation (the moments).

    The `alternatives` lose more and more rows, so each batch is retried without the moments before the next one.
    The selection that has `failed` with the moments is tried only without them.
    """
    selections = [failed, *alternatives]
    for start in range(0, len(selections), _TRIES_PER_STEP):
        batch = selections[start : start + _TRIES_PER_STEP]
        yield from ((selection, True) for selection in batch if selection != failed)
        if can_omit_moments:
            yield from ((selection, False) for selection in batch)


def _find_common_rows(
    guard: DisclosureGuard, variables: Sequence[Variable], *, is_grouped: bool
) -> Program[dict[Variable, Term]]:
    """Return the comparisons that select the rows over which each variable is summarized.

    If two variables are empty in nearly the same rows, their counts would reveal the groups of the rows in between.
    Both then use only the rows that have both values.
    """
    rows = guard.rows
    filters: dict[Variable, Term] = {each: (nonempty_test(each.column),) for each in variables}
    incomplete = [variable for variable in variables if _may_have_empty_cells(variable, guard)]
    if not is_grouped or not incomplete:
        return filters
    totals = yield from add_over_owners(
        [rows.count_patients(guard.mask & ~guard.used_rows_with(filters[each])) for each in incomplete]
    )
    patients_without_value = {variable: count for variable, count in zip(incomplete, totals, strict=True) if count}
    # Omitting only a few patients would expose them. Such variables all omit the same rows, which may then be enough.
    nearly_complete = [variable for variable, count in patients_without_value.items() if is_small_nonzero(count)]
    shared_filter = tuple(sorted({nonempty_test(each.column) for each in nearly_complete}))
    for variable in nearly_complete:
        filters[variable] = shared_filter
    return (yield from _join_near_filters(filters, list(patients_without_value), guard))


def _may_have_empty_cells(variable: Variable, guard: DisclosureGuard) -> bool:
    """Return whether a column that a variable needs has empty cells, even if only outside the table's rows."""
    columns = needed_columns([variable.column], guard.rows.derived)
    return any(guard.rows.missing_counts[name] for name in columns)


def _join_near_filters(
    filters: dict[Variable, Term], variables: Sequence[Variable], guard: DisclosureGuard
) -> Program[dict[Variable, Term]]:
    """Return the row filters after joining those of the `variables` until no two differ in only a few patients."""
    while True:
        distinct = dict.fromkeys(filters[each] for each in variables)
        pairs = list(combinations(distinct, 2))
        if not pairs:
            return filters
        differences = yield from add_over_owners(
            [
                guard.rows.count_patients(guard.used_rows_with(first) ^ guard.used_rows_with(second))
                for first, second in pairs
            ]
        )
        near = [pair for pair, difference in zip(pairs, differences, strict=True) if is_small_nonzero(difference)]
        if not near:
            return filters
        for first, second in near:
            filters = _join_filters(filters, {*first, *second})


def _join_filters(filters: Mapping[Variable, Term], comparisons: set[Variable]) -> dict[Variable, Term]:
    """Unite the row filters that contain one of the `comparisons`. The union replaces every filter that it contains."""
    union: set[Variable] = set()
    for term in filters.values():
        if comparisons.intersection(term):
            union.update(term)
    joined = tuple(sorted(union))
    return {variable: joined if union.issuperset(term) else term for variable, term in filters.items()}


def _merge_rare_levels(counts: dict[Variable | None, GroupCounts]) -> dict[Variable | None, GroupCounts]:
    """Return the rows and patients by group, with the rare levels added to the unknown ones as `OTHERS`.

    All groups merge the same levels. Otherwise, a hidden count would follow from the other groups and the total.
    """
    shown: dict[Variable | None, GroupCounts] = {
        level: count
        for level, count in counts.items()
        if level is not OTHERS and count.rows.any() and not count.has_small_group()
    }
    while True:
        hidden = [count for level, count in counts.items() if level not in shown]
        others = GroupCounts(
            rows=np.sum([count.rows for count in hidden], axis=0),
            patients=np.sum([count.patients for count in hidden], axis=0),
        )
        if not others.has_small_group():
            break
        smallest = min(shown, key=lambda level: shown[level].rows[ALL_GROUPS])
        del shown[smallest]
    if others.rows.any():
        shown[OTHERS] = others
    return shown
