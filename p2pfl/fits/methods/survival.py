"""Pools the counts of events and censored rows on a time grid, and reports survival curves with a log-rank test."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, product

import numpy as np
from msgspec.structs import replace

from p2pfl.fits.guards.categories import merge_small_categories
from p2pfl.fits.guards.disclosure import DisclosureGuard, is_small_nonzero, warn_of_borderline_counts
from p2pfl.fits.guards.history import LOG_RANK_PREFIX, Subset
from p2pfl.fits.methods.log_rank import compare_groups
from p2pfl.fits.methods.survival_curve import MAX_ERROR, Counts, SurvivalCurve, select_times
from p2pfl.fits.pooling.columns import Mask
from p2pfl.fits.pooling.sums import PAUSE_AFTER_CHECKS, Floats, Program, add_over_owners
from p2pfl.fits.requests.formula import ALL_ROWS, Formula, Term, Variable
from p2pfl.fits.requests.request import (
    MAX_INTERVALS,
    Cell,
    Deviation,
    FitError,
    FitReport,
    FitRequest,
    MedianSurvival,
    to_columns,
)
from p2pfl.fits.requests.times import Grid, interval_ending_at, round_times
from p2pfl.limits import MIN_ROWS
from p2pfl.privacy.aggregation.totals import Bins

MAX_GROUPS = 12
_COARSE_GRID_REASON = (
    f"the grid is too coarse to estimate survival within {100 * MAX_ERROR:g} percentage points. Start the grid at 0 "
    f"and use more intervals (up to {MAX_INTERVALS}). If times are whole months or years, end an interval at each."
)
_EARLIER_FIT_REASON = (
    f"this fit and an earlier fit would differ in fewer than {MIN_ROWS} events, which a comparison could reveal."
)


def follow_up_times(formula: Formula, guard: DisclosureGuard) -> Floats:
    """Return the follow-up time of each used row. Raises `FitError` if one is negative or infinite."""
    assert formula.time is not None  # checked by `parse_request`
    time = guard.rows.numbers(formula.time, guard.mask)
    if (time < 0).any():
        raise FitError(
            f"the time {formula.time} has negative values. If they mean 'missing', their owner must add "
            "--missing-code. Otherwise, exclude these rows with an inclusion criterion of a study plan."
        )
    return time


def find_groups(guard: DisclosureGuard, term: Term, *others: Variable) -> Program[dict[str, Term]]:
    """Return the comparisons that define each nonempty group of a term's values, by the group's name.

    Raises `FitError` if the groups are too small or too many, or if the term or one of `others` has a rare value.
    """
    for variable in term:
        if not guard.rows.levels(variable):
            raise FitError(
                f"{variable} is continuous, so it does not define groups. Use a threshold, as in "
                f"I({variable.column} > 60), or C({variable.column}) if its numbers are codes."
            )
    cells = guard.cells(term) or [ALL_ROWS]
    single_variable_cells = [cell for variable in term for cell in guard.cells((variable,))]
    counts = yield from guard.check_cells([*single_variable_cells, *cells], [*term, *others])
    ordered_levels = [guard.rows.in_declared_order(guard.rows.levels(variable)) for variable in term]
    groups = {_group_name(cell): cell for cell in product(*ordered_levels) if counts[cell]}
    if len(groups) > MAX_GROUPS:
        raise FitError(f"the formula defines {len(groups)} groups, but at most {MAX_GROUPS} are supported")
    return groups


def _group_name(comparisons: Term) -> str:
    """Name a group by its comparisons. The group without any has all rows."""
    return ", ".join(map(str, comparisons)) or "all"


@dataclass(frozen=True)
class _Timeline:
    """The times of a request's grid.

    Attributes:
        ends: The end of each interval.
        requested: The reporting times, by the index of the interval that ends there.
        preferred: The round times, by the same index.
    """

    grid: Bins
    ends: Floats
    requested: dict[int, float]
    preferred: dict[int, float]


@dataclass(frozen=True)
class _CurveSubsets:
    """Defines the sets of rows that survival curves count, which the guard compares with those of other fits."""

    guard: DisclosureGuard
    groups: Mapping[str, Term]
    time: Variable
    outcome: Variable
    event: Variable
    ends: Floats  # of the grid's intervals

    def counted_until(self, group: str, interval: int, outcome_level: Variable) -> Subset:
        """Return the rows of a group whose follow-up has ended with `outcome_level` by the end of an interval."""
        conditions = (*self.groups[group], outcome_level, self._ended_by(self.ends[interval]))
        return self.guard.define_subset(self.time.column, conditions)

    def counted_by_values(self, group: str, intervals: Iterable[int], *, is_rounded: bool) -> list[Subset]:
        """Return the rows that a curve's values count: the events so far, and unless rounded also the censored rows."""
        levels = [self.event] if is_rounded else self.guard.rows.levels(self.outcome)
        return [self.counted_until(group, interval, level) for interval in intervals for level in levels]

    def counted_by_test(self) -> list[Subset]:
        """Return each group's events within the grid, which the log-rank test counts. A single group has no test."""
        if len(self.groups) < 2:
            return []
        within_grid = self._ended_by(self.ends[-1])
        return [
            self.guard.define_subset(LOG_RANK_PREFIX + self.time.column, (*cell, self.event, within_grid))
            for cell in self.groups.values()
        ]

    def _ended_by(self, grid_time: float) -> Variable:
        """Return the comparison `time column <= grid_time`, in the units of the column."""
        divisor = float(self.time.argument or 1)  # the time is a column, or a column divided by a number
        return Variable(self.time.column, "<=", f"{grid_time * divisor:.14g}")


@dataclass(frozen=True)
class _CurveRelease:
    """What may be released of the curves, given the earlier fits."""

    intervals: dict[str, list[int]]  # by group, those at whose ends a value is released
    is_rounded: bool
    has_withheld_times: bool
    is_test_withheld: bool


def estimate_survival(request: FitRequest, formula: Formula, guard: DisclosureGuard) -> Program[FitReport]:
    """Estimate the survival curve of each group. Raises `FitError` if it could reveal individual rows."""
    assert formula.outcome is not None  # checked by `parse_request`
    assert formula.time is not None
    assert request.times is not None
    timeline = _make_timeline(request.times, request.report_at)
    grid = timeline.grid
    event = guard.rows.event(formula.outcome)
    time = follow_up_times(formula, guard)
    groups = yield from _find_safe_groups(formula, event, guard)

    local = _place_on_grid(time, event, groups.values(), grid, guard)
    counts = (yield from add_over_owners([_count_by_interval(*rows, grid.count) for rows in local])).astype(int)
    curves = {name: SurvivalCurve(*group) for name, group in zip(groups, counts, strict=True)}

    subsets = _CurveSubsets(guard, groups, formula.time, formula.outcome, event, timeline.ends)
    has_small_counts = any(map(is_small_nonzero, counts.ravel()))
    release = yield from _decide_release(curves, timeline, subsets, has_small_counts=has_small_counts)
    _record_release(release, subsets)
    report = _report_curves(curves, release, timeline, event)
    yield PAUSE_AFTER_CHECKS  # the plan's later fits are now checked against the released times

    if release.is_test_withheld:
        note = Deviation(f"The log-rank test is withheld, because {_EARLIER_FIT_REASON} Keep the end of the grid.")
        return replace(report, notes=(*report.notes, note))
    test, notes = yield from compare_groups([*curves.values()], local, guard.min_owners, is_rounded=release.is_rounded)
    return replace(report, notes=(*report.notes, *notes), log_rank=test)


def _decide_release(
    curves: Mapping[str, SurvivalCurve], timeline: _Timeline, subsets: _CurveSubsets, *, has_small_counts: bool
) -> Program[_CurveRelease]:
    """Select the released times, avoiding those at which an earlier fit has counted nearly the same rows."""
    candidates = {name: _candidate_times(name, curve, timeline.grid) for name, curve in curves.items()}
    value_subsets = []
    for name in curves:
        value_subsets += subsets.counted_by_values(name, candidates[name], is_rounded=has_small_counts)
    test_subsets = subsets.counted_by_test()
    conflicts = yield from subsets.guard.find_near_earlier(value_subsets + test_subsets)

    # After any conflict, the values are rounded. That hides the censored rows, so only events rule out a time.
    is_rounded = has_small_counts or bool(conflicts)
    allowed = {
        name: [index for index in indices if subsets.counted_until(name, index, subsets.event) not in conflicts]
        for name, indices in candidates.items()
    }
    selected = select_times(curves, allowed, list(timeline.requested), list(timeline.preferred))
    unrestricted = select_times(curves, candidates, list(timeline.requested), list(timeline.preferred))
    return _CurveRelease(
        selected,
        is_rounded,
        has_withheld_times=selected != unrestricted,
        is_test_withheld=not conflicts.isdisjoint(test_subsets),
    )


def _record_release(release: _CurveRelease, subsets: _CurveSubsets) -> None:
    """Add the rows that the values and the test count to the guard. Raises `FitError` if a group has no value."""
    for name, intervals in release.intervals.items():
        if not intervals:
            raise FitError(f"in the group '{name}', {_EARLIER_FIT_REASON} Use the same times as in the earlier fit.")
        subsets.guard.add_subsets(subsets.counted_by_values(name, intervals, is_rounded=release.is_rounded))
    if not release.is_test_withheld:
        subsets.guard.add_subsets(subsets.counted_by_test())


def _report_curves(
    curves: dict[str, SurvivalCurve], release: _CurveRelease, timeline: _Timeline, event: Variable
) -> FitReport:
    """Return the table of the released values with the medians and notes, but without the log-rank test."""
    notes = _describe_curves(curves, event, timeline.grid, release.is_rounded)
    if release.has_withheld_times:
        notes.append(Deviation(f"Some times are withheld, because {_EARLIER_FIT_REASON}"))
    table: list[dict[str, Cell]] = []
    medians = []
    for name, curve in curves.items():
        released = release.intervals[name]
        notes += _explain_omissions(name, curve, timeline.requested, released)
        values = curve.table(timeline.ends, released, is_rounded=release.is_rounded)
        table += [{"group": name, **row} for row in values]
        medians.append(MedianSurvival(name, *curve.median(timeline.ends, released, values)))
    notes += _describe_medians(medians, timeline.grid.low, timeline.ends[0])
    return FitReport(table=to_columns(table), notes=tuple(notes), medians=tuple(medians))


def _find_safe_groups(formula: Formula, event: Variable, guard: DisclosureGuard) -> Program[dict[str, Term]]:
    """Merge small categories, and return the group of each curve. Raises `FitError` if a group is not safe."""
    outcome = formula.outcome
    assert outcome is not None  # checked by `parse_request`
    merged = yield from merge_small_categories(formula, [*chain(*formula.terms)], [(event,)], guard)
    grouping_term = merged.terms[0] if merged.terms else ()  # "~ 1" has no term, and gives one curve
    groups = yield from find_groups(guard, grouping_term, outcome)
    if guard.is_clustered:
        raise FitError(
            f"the {guard.row_count} rows belong to {guard.patient_count} patients, but a survival curve needs "
            "independent rows. Select one row per patient with an inclusion criterion of a study plan."
        )
    yield from guard.check_subsets(guard.define_subset(outcome.column, cell) for cell in (ALL_ROWS, *groups.values()))
    yield from guard.check_leverage(guard.subsets, skip_new_columns=True)
    return groups


def _place_on_grid(
    time: Floats, event: Variable, groups: Iterable[Term], grid: Bins, guard: DisclosureGuard
) -> list[tuple[Floats, Mask]]:
    """Return each group's local times in units of intervals, and which of them are events within the grid."""
    # Rounding prevents floating-point errors from moving a time across a grid point.
    position = np.round((time - grid.low) / (grid.high - grid.low) * grid.count, 9)
    is_event = guard.rows.matches([event])[guard.mask] & (position <= grid.count)
    group_masks = [guard.used_rows_with(cell)[guard.mask] for cell in groups]
    return [(position[mask], is_event[mask]) for mask in group_masks]


def _describe_medians(medians: Sequence[MedianSurvival], grid_start: float, first_end: float) -> Iterator[str]:
    """Yield a note on the accuracy of the medians, if any curve reaches its median."""
    reached = [each.median for each in medians if each.median is not None]
    if reached:
        # The first interval reaches back to time 0, so it is wider than the others if the grid starts later.
        regular_width = first_end - grid_start
        width = first_end if min(reached) <= first_end else regular_width
        yield f"A median is accurate to one interval of the grid ({width:g}), unless the curve is flat there."


def _make_timeline(grid: Grid, report_at: Sequence[float]) -> _Timeline:
    """Find the ends of a grid's intervals, and the reporting times and round times among them."""
    bins = Bins(*grid)
    ends = np.array(bins.edges[1:])
    requested = _by_interval(report_at, grid)
    preferred = _by_interval(round_times(grid), grid)
    for index, end in (preferred | requested).items():
        ends[index] = end  # without the grid's floating-point error
    return _Timeline(bins, ends, requested, preferred)


def _by_interval(times: Iterable[float], grid: Grid) -> dict[int, float]:
    """Return the times at which an interval of the grid ends, by the index of that interval."""
    return {index: time for time in times if (index := interval_ending_at(time, grid)) is not None}


def _explain_omissions(
    name: str, curve: SurvivalCurve, requested: Mapping[int, float], released: Sequence[int]
) -> Iterator[str]:
    """Yield a note for each reporting time at which a group has no value."""
    reported = [index for index in requested if index in released]
    for index, time in requested.items():
        if index in released:
            continue
        if index not in curve.safe_intervals:
            cause = f"fewer than {MIN_ROWS} rows are still at risk."
        elif index not in curve.accurate_intervals:
            cause = _COARSE_GRID_REASON
        elif not curve.is_separated_by_events(index, reported, allow_no_events=True):
            cause = f"fewer than {MIN_ROWS} events separate it from time 0 or from another reporting time."
        else:
            cause = _EARLIER_FIT_REASON
        yield Deviation(f"Survival at {time:g} is withheld for '{name}', because {cause}")


def _count_by_interval(position: Floats, is_event: Mask, intervals: int) -> list[Counts]:
    """Count each interval's local events, rows censored inside it, and rows censored at its end or after the grid."""
    # A position is a time in units of intervals, so the interval with index i ends at i + 1.
    end = np.clip(np.ceil(position), 1, intervals).astype(int)
    is_censored_inside = ~is_event & (position < end)
    is_censored_at_end = ~is_event & (position >= end)
    masks = (is_event, is_censored_inside, is_censored_at_end)
    return [np.bincount(end[mask] - 1, minlength=intervals) for mask in masks]


def _candidate_times(name: str, curve: SurvivalCurve, grid: Bins) -> list[int]:
    """Return the intervals at whose ends a group's values may be released, or raise `FitError` if none would be."""
    if is_small_nonzero(int(curve.events.sum())) or not curve.release_times(curve.safe_intervals):
        raise FitError(
            f"at every time of the grid until {grid.high:g}, the group '{name}' has fewer than {MIN_ROWS} events or "
            f"fewer than {MIN_ROWS} rows at risk, so its curve could reveal them. Use larger groups, more intervals, "
            "or a later end."
        )
    if not curve.release_times(curve.accurate_intervals):
        raise FitError(f"for the group '{name}', {_COARSE_GRID_REASON}")
    return curve.accurate_intervals


def _describe_curves(curves: dict[str, SurvivalCurve], event: Variable, grid: Bins, is_rounded: bool) -> list[str]:
    """Return the notes on the event, on rounding, on a coarse grid, and on groups with few events."""
    notes = [f"The event is {event}. Follow-up ends at {grid.high:g}. Survival refers to the end of each interval."]
    if is_rounded:
        notes.append(
            Deviation(
                f"To protect individual rows, a value is shown only after {MIN_ROWS} or more events, and is rounded. "
                f"Counts are multiples of {MIN_ROWS} and can be off by up to {1.5 * MIN_ROWS:g}. The exact group "
                f"sizes are {'; '.join(f'{curve.size} ({name})' for name, curve in curves.items())}."
            )
        )
    if any(
        curve.release_times(curve.accurate_intervals) != curve.release_times(curve.safe_intervals)
        for curve in curves.values()
    ):
        notes.append(Deviation(f"Some times are omitted, because {_COARSE_GRID_REASON}"))
    events_until_last_value = [curve.events[: curve.accurate_intervals[-1] + 1].sum() for curve in curves.values()]
    return notes + warn_of_borderline_counts(map(int, events_until_last_value))
