"""Compares the rows that a fit omits for their empty cells with its outcome, because omitting them can bias it."""

import math
from dataclasses import dataclass

import numpy as np

from p2pfl.fits.guards.disclosure import Selection
from p2pfl.fits.pooling.columns import LocalRows, Mask
from p2pfl.fits.pooling.sums import Program, add_over_owners
from p2pfl.fits.requests.formula import Variable
from p2pfl.fits.requests.plan import ParsedFit, needed_columns
from p2pfl.fits.requests.request import Deviation, FitError
from p2pfl.limits import MIN_ROWS
from p2pfl.printable import format_names

# Differences between the shares that the patients with and without the event lose.
_NOTED_DIFFERENCE = 0.05
_MAX_TIME_DIFFERENCE = 0.2  # losing this share of the survivors turns a survival of 50% into 44%
_MAX_DIFFERENCE = 0.8
_MIN_STANDARD_ERRORS = 3  # a smaller difference may be chance
_TIME_FIX = (
    "Every patient needs a follow-up time. In a plan, let the duration end at the first date that exists, as in "
    '{ days_from = "surgery", to = ["death", "last visit"] }.'
)


@dataclass(frozen=True)
class _Loss:
    """How many of the patients with one outcome lack a value."""

    outcome: str
    lost: int
    patients: int

    @property
    def share(self) -> float:
        """The fraction of the patients that lack a value, or 0 if there are no patients."""
        return self.lost / max(self.patients, 1)

    def excess_over(self, other: "_Loss") -> float:
        """Return the difference of the shares, or 0 if it may be chance or would describe only a few patients."""
        if min(self.lost, other.patients) < MIN_ROWS:
            return 0.0
        pooled_share = (self.lost + other.lost) / (self.patients + other.patients)
        standard_error = math.sqrt(pooled_share * (1 - pooled_share) * (1 / self.patients + 1 / other.patients))
        difference = self.share - other.share
        return difference if difference > _MIN_STANDARD_ERRORS * standard_error else 0.0


@dataclass(frozen=True)
class _OutcomeCounts:
    """The numbers of patients with the event, without it, and with no recorded outcome, over all owners."""

    events: int
    non_events: int
    unknown: int


def compare_exclusions(fit: ParsedFit, usable: Selection, rows: LocalRows) -> Program[list[str]]:
    """Return a note if empty cells depend on the event, or raise `FitError` if that would invalidate the result."""
    formula = fit.formula
    has_events = fit.request.method in ("logistic", "cox", "kaplan-meier")
    omits_empty_cells = bool(usable.complete)
    if not (has_events and omits_empty_cells):
        return []
    assert formula.outcome is not None  # checked by `parse_request`
    time_columns = needed_columns([formula.time.column], rows.derived) if formula.time else ()
    eligible = _eligible_rows(usable, time_columns, rows)
    columns = list(dict.fromkeys(each.column for each in formula.variables))
    single_columns = [[name] for name in columns]
    column_sets = [*single_columns, columns]
    lost_rows = [eligible & ~rows.has_values(names) for names in column_sets]
    overall, *losses = yield from _count_outcomes([eligible, *lost_rows], formula.outcome, rows)
    if overall.non_events == 0 and min(overall.events, overall.unknown) >= MIN_ROWS:
        raise FitError(
            f"all patients with a value for {formula.outcome.column} have the event, so omitting the others would bias "
            "the result. If an empty cell means that there was no event, the owners must fill it in."
        )
    notes: list[str] = []
    for names, lost in zip(column_sets, losses, strict=True):
        pair = [_Loss("with", lost.events, overall.events), _Loss("without", lost.non_events, overall.non_events)]
        is_time = formula.time is not None and names == [formula.time.column]
        note = _compare_losses(pair, names, is_time=is_time)
        is_redundant = len(names) > 1 and bool(notes)  # a single column already explains the loss
        if note and not is_redundant:
            notes.append(note)
    return notes


def _count_outcomes(masks: list[Mask], outcome: Variable, rows: LocalRows) -> Program[list[_OutcomeCounts]]:
    """Count the patients by outcome in each of several sets of rows, over all owners."""
    has_outcome = rows.has_values([outcome.column])
    is_event = rows.matches([rows.event(outcome)])
    outcomes = [has_outcome & is_event, has_outcome & ~is_event, ~has_outcome]
    totals = yield from add_over_owners([[rows.count_patients(mask & each) for each in outcomes] for mask in masks])
    return [_OutcomeCounts(events, non_events, unknown) for events, non_events, unknown in totals.astype(int).tolist()]


def _compare_losses(pair: list[_Loss], columns: list[str], *, is_time: bool) -> str | None:
    """Return a note if one outcome loses more patients to empty cells, or raise `FitError` if it loses far more."""
    lower, higher = sorted(pair, key=lambda loss: loss.share)
    excess = higher.excess_over(lower)
    finding = (
        f"patients {higher.outcome} the event lack a value for {format_names(columns, conjunction='or')} more often "
        "than the others"
    )
    limit = _MAX_TIME_DIFFERENCE if is_time else _MAX_DIFFERENCE
    if excess > limit:
        fix = _TIME_FIX if is_time else "Use columns that were recorded regardless of the outcome."
        raise FitError(f"{finding}, so omitting them would bias the result. {fix}")
    if excess > _NOTED_DIFFERENCE:
        return Deviation(f"The {finding}, so omitting them can bias the result.")
    return None


def _eligible_rows(usable: Selection, time_columns: tuple[str, ...], rows: LocalRows) -> Mask:
    """Return the rows that meet the inclusion criteria.

    A row without a follow-up time passes a criterion such as `days > 0`, which would otherwise hide its loss.
    """
    eligible = np.ones(len(rows.frame), dtype=bool)
    for criterion in usable.criteria:
        tested_times = [name for name in needed_columns([criterion.column], rows.derived) if name in time_columns]
        lacks_tested_time = ~rows.has_values(tested_times)
        eligible &= rows.matches([criterion]) | lacks_tested_time
    return eligible
