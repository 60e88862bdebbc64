"""Decides on which rows, and in how much detail, a baseline table can describe each of its variables.

A variable that conflicts with another answer loses rows or cells of its own. The rest of the table is not affected.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, combinations

import numpy as np

from p2pfl.fits.guards.disclosure import DisclosureGuard, RowConflict, Selection, is_small
from p2pfl.fits.guards.history import Subset
from p2pfl.fits.guards.leverage import find_revealing
from p2pfl.fits.guards.selection import find_alternatives
from p2pfl.fits.methods.survival_curve import Counts
from p2pfl.fits.pooling.sums import Program, add, together
from p2pfl.fits.requests.formula import Term, Variable
from p2pfl.fits.requests.plan import needed_columns
from p2pfl.privacy.aggregation.totals import MIN_ROWS

_MAX_OWN_LEVERAGE = 0.35  # in one variable, which leaves room for the leverage in the others
_TRIES_PER_STEP = 6  # after this many selections, a variable gives up its mean before it loses further rows


@dataclass(frozen=True)
class GroupCounts:
    """The numbers of rows and of patients in each group of a table. The last element is for all groups together."""

    rows: Counts
    patients: Counts

    def has_small_group(self) -> bool:
        """Return whether some group has too few patients to be described."""
        return any(map(is_small, self.patients))


@dataclass
class ShownVariable:
    """What a table shows of one variable.

    Attributes:
        guard: Defines the rows over which the variable is summarized.
        sizes: The number of these rows in each group, and overall.
        levels: The rows and patients by group for each shown category, with None for all others. Empty for a number.
    """

    variable: Variable
    guard: DisclosureGuard
    sizes: Counts
    levels: dict[Variable | None, GroupCounts]
    has_mean: bool = True
    has_std: bool = True


class BaselineChecks:
    """The checks of the variables of one table.

    Attributes:
        cells: The comparisons that define each group, and finally the group "all".
        shown: The variables that have passed.
        conflicts: The reason for each variable that is not safe on any rows. All other variables have too few values.
    """

    def __init__(self, guard: DisclosureGuard, outcome: Variable | None, groups: Mapping[str, Term]) -> None:
        self.cells: dict[str, Term] = {**groups, "all": ()}
        self.shown: dict[Variable, ShownVariable] = {}
        self.conflicts: dict[Variable, str] = {}
        self._guard = guard
        self._outcome = outcome
        self._is_grouped = len(groups) > 1
        self._group_sizes = [guard.subset(outcome.column, cell) for cell in self.cells.values() if outcome]

    def run(self, variables: Sequence[Variable]) -> Program[None]:
        """Check all variables. Raises `RowConflict` if not even the sizes of the groups are safe."""
        guard = self._guard
        complete, criteria = guard.selection
        filters = yield from _find_common_rows(guard, variables, is_grouped=self._is_grouped)
        selections = {variable: Selection(complete, criteria + filters[variable]) for variable in variables}
        try:
            yield from self._accept(selections)
        except RowConflict:
            yield from self._accept({})  # checks the sizes of the groups alone
            yield from self._accept_halves(selections)
        for variable in list(self.conflicts):
            yield from self._accept_reduced(variable, selections[variable])

    def _accept_halves(self, selections: Mapping[Variable, Selection]) -> Program[None]:
        """Accept the variables that are safe on all of their rows, and find the others by bisection."""
        items = list(selections.items())
        middle = len(items) // 2
        for half in filter(None, (dict(items[:middle]), dict(items[middle:]))):
            try:
                yield from self._accept(half)
            except RowConflict as conflict:
                if len(half) == 1:
                    self.conflicts |= dict.fromkeys(half, str(conflict))
                else:
                    yield from self._accept_halves(half)

    def _accept_reduced(self, variable: Variable, own: Selection) -> Program[None]:
        """Accept a variable on fewer rows or without its mean, if that is safe."""
        guard = self._guard
        described = [guard.subset(variable.column), *self._group_sizes]
        earlier = [*guard.answers.about(each.key for each in described), *guard.subsets]
        selections = [own, *(yield from find_alternatives(own, earlier, [], guard.rows))]
        can_omit_moments = self._is_grouped and not guard.rows.levels(variable)
        attempts = []  # pairs of a selection, and whether to show the mean and standard deviation
        for start in range(0, len(selections), _TRIES_PER_STEP):
            batch = selections[start : start + _TRIES_PER_STEP]
            attempts += [(selection, True) for selection in batch if selection != own]
            if can_omit_moments:
                attempts += [(selection, False) for selection in batch]
        for selection, with_moments in attempts:
            try:
                yield from self._accept({variable: selection}, with_moments=with_moments)
            except RowConflict:
                continue
            if variable in self.shown:
                del self.conflicts[variable]
                return

    def _accept(self, selections: Mapping[Variable, Selection], *, with_moments: bool = True) -> Program[None]:
        """Add the variables that have enough values to `shown`, or raise `RowConflict` and add none."""
        guard = self._guard
        counted = yield from together(*(self._count(*item) for item in selections.items()))
        candidates: list[ShownVariable] = [each for each in counted if each]
        subsets = [*self._group_sizes, *chain(*map(self._described_subsets, candidates))]
        first_new = len(guard.subsets)
        try:
            moments, _ = yield from together(
                self._choose_moments(candidates, with_moments), guard.check_subsets(subsets)
            )
            guard.add(moments)
            yield from guard.check_leverage(guard.subsets[first_new:], is_safe_alone=False)
        except RowConflict:
            del guard.subsets[first_new:]
            raise
        self.shown |= {each.variable: each for each in candidates}

    def _count(self, variable: Variable, selection: Selection) -> Program[ShownVariable | None]:
        """Return the counts of a variable in some rows, or None if they are too small."""
        guard = self._guard.for_column(variable.column, selection)
        rows = guard.rows
        levels = rows.levels(variable)
        group_masks = [guard.select(cell) for cell in self.cells.values()]
        level_masks = [rows.matches([level]) for level in levels]
        has_unknown_level = ~np.any(level_masks, axis=0)
        local = [
            [(int((mask & group).sum()), rows.count(mask & group)) for group in group_masks]
            for mask in (guard.mask, *level_masks, has_unknown_level)
        ]
        has_enough_rows = rows.count(guard.mask) >= MIN_ROWS
        totals, [owners] = yield from together(add(local), add([int(has_enough_rows)]))
        with_value, *level_counts = (GroupCounts(rows=each[:, 0], patients=each[:, 1]) for each in totals.astype(int))
        if owners < guard.min_owners or with_value.has_small_group():
            return None
        shown = _merge_rare_levels(dict(zip([*levels, None], level_counts, strict=True))) if levels else {}
        if list(shown) == [None]:  # all levels are rare
            return None
        if rows.is_threshold(variable) and len(shown) < 2:
            return None
        if rows.is_cut(variable) and len(shown) < len(levels):
            return None
        return ShownVariable(variable, guard, with_value.rows, shown)

    def _described_subsets(self, shown: ShownVariable) -> Iterator[Subset]:
        """Yield the subsets in which the counts of a variable describe its own column, and that of the groups."""
        levels = [level for level in shown.levels if level]
        conditions: list[Term] = [()]
        if shown.variable.operation:
            conditions += [(level,) for level in levels]
        for cell in self.cells.values():
            yield from (shown.guard.subset(shown.variable.column, cell + more) for more in conditions)
        if self._outcome:
            yield from (shown.guard.subset(self._outcome.column, more) for more in conditions)
            yield from (shown.guard.subset(self._outcome.column, factors=(level,)) for level in levels)

    def _choose_moments(self, candidates: Sequence[ShownVariable], with_moments: bool) -> Program[list[Subset]]:
        """Decide which means and standard deviations are shown, and return their subsets.

        The count, mean and standard deviation of a variable in each group are three totals of the groups' column.
        """
        if not self._outcome or not self._is_grouped:
            return []
        numeric = [each for each in candidates if not each.levels]
        moments = [
            [each.guard.subset(self._outcome.column, factors=(each.variable,) * power) for power in range(3)]
            for each in numeric
        ]
        stacks = []
        for count, total, squares in moments:
            stacks += [[count, total], [count, total, squares]]  # what the mean reveals, and what the deviation does
        is_withheld = [True] * len(stacks)
        if with_moments:
            guard = self._guard
            is_withheld = yield from find_revealing(guard.answers, stacks, guard.rows.patients, _MAX_OWN_LEVERAGE)
        subsets: list[Subset] = []
        for index, shown in enumerate(numeric):
            count, total, squares = moments[index]
            is_mean_withheld, is_std_withheld = is_withheld[2 * index : 2 * index + 2]
            shown.has_mean = not is_mean_withheld
            shown.has_std = shown.has_mean and not is_std_withheld
            subsets.append(count)
            if shown.has_mean:
                subsets.append(total)
            if shown.has_std:
                subsets.append(squares)
        return subsets


def _find_common_rows(
    guard: DisclosureGuard, variables: Sequence[Variable], *, is_grouped: bool
) -> Program[dict[Variable, Term]]:
    """Return the comparisons that select the rows over which each variable is summarized.

    If two variables are empty in nearly the same rows, their counts would reveal the groups of the rows in between.
    Both then use only the rows that have both values.
    """
    rows = guard.rows
    filters: dict[Variable, Term] = {each: (Variable(each.column, "!=", ""),) for each in variables}
    incomplete = [v for v in variables if any(rows.missing[name] for name in needed_columns([v.column], rows.derived))]
    if not is_grouped or not incomplete:
        return filters
    gaps = yield from add([rows.count(guard.mask & ~guard.select(filters[each])) for each in incomplete])
    # The variables with only a few empty cells all omit the same rows, which together may be enough.
    nearly_complete = [each for each, gap in zip(incomplete, gaps, strict=True) if is_small(gap)]
    has_all_values = tuple(sorted({Variable(each.column, "!=", "") for each in nearly_complete}))
    for variable in nearly_complete:
        filters[variable] = has_all_values
    incomplete_in_table = [each for each, gap in zip(incomplete, gaps, strict=True) if gap]
    while True:
        distinct = dict.fromkeys(filters[each] for each in incomplete_in_table)
        pairs = list(combinations(distinct, 2))
        if not pairs:
            return filters
        differences = yield from add(
            [rows.count(guard.select(first) ^ guard.select(second)) for first, second in pairs]
        )
        near = [pair for pair, difference in zip(pairs, differences, strict=True) if is_small(difference)]
        if not near:
            return filters
        for first, second in near:
            filters = _join_filters(filters, {*first, *second})


def _join_filters(filters: Mapping[Variable, Term], comparisons: set[Variable]) -> dict[Variable, Term]:
    """Replace all row filters that contain one of the `comparisons` by one filter that requires all of them."""
    union: set[Variable] = set()
    for term in filters.values():
        if comparisons.intersection(term):
            union.update(term)
    joined = tuple(sorted(union))
    return {variable: joined if union.issuperset(term) else term for variable, term in filters.items()}


def _merge_rare_levels(counts: dict[Variable | None, GroupCounts]) -> dict[Variable | None, GroupCounts]:
    """Return the rows and patients by group, with the rare levels added to the unknown ones under the key None.

    All groups merge the same levels. Otherwise, a hidden count would follow from the other groups and the total.
    """
    shown: dict[Variable | None, GroupCounts] = {
        level: count for level, count in counts.items() if level and count.rows.any() and not count.has_small_group()
    }
    while True:
        hidden = [count for level, count in counts.items() if level not in shown]
        others = GroupCounts(
            rows=np.sum([count.rows for count in hidden], axis=0),
            patients=np.sum([count.patients for count in hidden], axis=0),
        )
        if not others.has_small_group():
            break
        smallest = min(shown, key=lambda level: shown[level].rows[-1])
        del shown[smallest]
    if others.rows.any():
        shown[None] = others
    return shown
