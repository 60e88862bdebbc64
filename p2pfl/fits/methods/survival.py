"""Pools the counts of events and censored rows on a time grid, and reports survival curves with a log-rank test."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, product

import numpy as np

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
from p2pfl.privacy.aggregation.totals import MIN_ROWS, Bins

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
    ordered = product(*(guard.rows.in_declared_order(guard.rows.levels(variable)) for variable in term))
    groups = {", ".join(map(str, cell)) or "all": cell for cell in ordered if counts[cell]}
    if len(groups) > MAX_GROUPS:
        raise FitError(f"the formula defines {len(groups)} groups, but at most {MAX_GROUPS} are supported")
    return groups


@dataclass(frozen=True)
class _Timeline:
    """The times of a request's grid.

    Attributes:
        ends: The end of each interval.
        requested: The reporting times, by the index of the interval that ends there.
        preferred: The round times, by the same index.
    """

    ends: Floats
    requested: dict[int, float]
    preferred: dict[int, float]


def estimate_survival(request: FitRequest, formula: Formula, guard: DisclosureGuard) -> Program[FitReport]:
    """Estimate the survival curve of each group. Raises `FitError` if it could reveal individual rows."""
    assert formula.outcome is not None  # checked by `parse_request`
    assert formula.time is not None
    assert request.times is not None
    grid = Bins(*request.times)
    timeline = _make_timeline(request.times, request.report_at)
    event = guard.rows.event(formula.outcome)
    time = follow_up_times(formula, guard)
    groups = yield from _find_safe_groups(formula, event, guard)

    # Pool each group's counts on the grid.
    local = _place_on_grid(time, event, groups.values(), grid, guard)
    counts = (yield from add_over_owners([_count_by_interval(*rows, grid.count) for rows in local])).astype(int)
    curves = {name: SurvivalCurve(*group) for name, group in zip(groups, counts, strict=True)}
    candidates = {name: _candidate_times(name, curve, grid) for name, curve in curves.items()}
    has_small_counts = any(map(is_small_nonzero, counts.ravel()))

    time_column = formula.time.column
    divisor = float(formula.time.argument or 1)  # the time is a column, or a column divided by a number

    def rows_until(group: str, interval: int, level: Variable = event, described: str = time_column) -> Subset:
        """Return the subset of a group's rows whose follow-up has ended with `level` by the end of an interval."""
        limit = Variable(time_column, "<=", f"{timeline.ends[interval] * divisor:.14g}")
        return guard.define_subset(described, (*groups[group], level, limit))

    # Find the times at which an earlier fit has counted nearly the same rows.
    # A value reveals the events until its time. Unless it is rounded, it also reveals the censored rows.
    revealed = [event] if has_small_counts else guard.rows.levels(formula.outcome)
    value_subsets = [
        rows_until(name, index, level) for name in groups for index in candidates[name] for level in revealed
    ]
    test_subsets = []
    if len(groups) > 1:
        last_interval = grid.count - 1
        test_subsets = [rows_until(name, last_interval, described=LOG_RANK_PREFIX + time_column) for name in groups]
    withheld = yield from guard.find_near_earlier(value_subsets + test_subsets)
    is_rounded = has_small_counts or bool(withheld)
    if is_rounded:
        revealed = [event]

    # Select the released times among the others, and tabulate the curves.
    notes = _describe_curves(curves, event, grid, is_rounded)
    allowed = {
        name: [index for index in candidates[name] if rows_until(name, index) not in withheld] for name in curves
    }
    selected = select_times(curves, allowed, list(timeline.requested), list(timeline.preferred))
    if selected != select_times(curves, candidates, list(timeline.requested), list(timeline.preferred)):
        notes.append(Deviation(f"Some times are withheld, because {_EARLIER_FIT_REASON}"))
    table: list[dict[str, Cell]] = []
    medians = []
    for name, curve in curves.items():
        released = selected[name]
        if not released:
            raise FitError(f"in the group '{name}', {_EARLIER_FIT_REASON} Use the same times as in the earlier fit.")
        notes += _explain_omissions(name, curve, timeline.requested, released)
        guard.add_subsets(rows_until(name, index, level) for index in released for level in revealed)
        values = curve.table(timeline.ends, released, is_rounded=is_rounded)
        table += [{"group": name, **row} for row in values]
        medians.append(MedianSurvival(name, *curve.median(timeline.ends, released, values)))
    notes += _describe_medians(medians, grid.low, timeline.ends[0])
    has_test = withheld.isdisjoint(test_subsets)
    if has_test:
        guard.add_subsets(test_subsets)
    yield PAUSE_AFTER_CHECKS  # the plan's later fits are now checked against the released times

    test = None
    if has_test:
        test, test_notes = yield from compare_groups([*curves.values()], local, guard.min_owners, is_rounded=is_rounded)
        notes += test_notes
    else:
        notes.append(
            Deviation(f"The log-rank test is withheld, because {_EARLIER_FIT_REASON} Keep the end of the grid.")
        )
    return FitReport(table=to_columns(table), notes=tuple(notes), log_rank=test, medians=tuple(medians))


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
    ends = np.array(Bins(*grid).edges[1:])
    requested = _by_interval(report_at, grid)
    preferred = _by_interval(round_times(grid), grid)
    for index, end in (preferred | requested).items():
        ends[index] = end  # without the grid's floating-point error
    return _Timeline(ends, requested, preferred)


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
    if is_small_nonzero(curve.events.sum()) or not curve.release_times(curve.safe_intervals):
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
    return notes + warn_of_borderline_counts(events_until_last_value)
