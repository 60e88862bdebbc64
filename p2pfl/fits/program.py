"""Builds the sequence of secure sums that one owner computes for a plan.

All fits are checked first, in the order of their ranks, so that a fit never loses rows to one of a lower rank. Their
subsets are then recorded, and only then are the results computed. A fit that fails is refused alone.
"""

from collections.abc import Generator, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial

import msgspec

from p2pfl.fits.guards.disclosure import DisclosureGuard, RowConflict, Selection
from p2pfl.fits.guards.durations import check_duration_ends
from p2pfl.fits.guards.exclusions import compare_exclusions
from p2pfl.fits.guards.history import LOG_RANK_PREFIX, Answers, Subset, SubsetHistory, load_answers
from p2pfl.fits.guards.selection import (
    count_exclusions,
    find_alternatives,
    find_filled_columns,
    required_columns,
    select_usable_rows,
)
from p2pfl.fits.methods.baseline import summarize_groups
from p2pfl.fits.methods.regression import fit_regression
from p2pfl.fits.methods.survival import estimate_survival
from p2pfl.fits.pooling.agreement import ColumnFindings, LocalTable, agree_on_columns, compare_columns
from p2pfl.fits.pooling.columns import RANDOM_DRAW, LocalRows
from p2pfl.fits.pooling.sums import (
    PAUSE_AFTER_CHECKS,
    Program,
    SharedRefusal,
    confirm_no_owner_failed,
    contribution_bits,
    encode_program,
    result_or_refusal,
    run_together,
)
from p2pfl.fits.requests.plan import ParsedFit, StudyPlan, needed_columns, parse_plan, source_columns
from p2pfl.fits.requests.request import Deviation, FitError, FitReport, StudyReport
from p2pfl.printable import printable, without_period
from p2pfl.specs.matching import match_key


@dataclass(frozen=True, eq=False)
class _CheckedFit:
    """A fit that has passed its checks. `paused_program` computes its result."""

    fit: ParsedFit
    guard: DisclosureGuard
    paused_program: Program[FitReport]
    warnings: tuple[str, ...] = ()


class FitSums:
    """One owner's part of a plan, as a `live.statistics.sum_sequence.SumSequence`."""

    def __init__(
        self, plan: StudyPlan, table: LocalTable, history: SubsetHistory, *, owners: int, min_owners: int
    ) -> None:
        """Prepare the plan.

        Args:
            table: The owner's rows, including the columns of earlier fits.
            owners: The number of owners that the plan waits for.
            min_owners: The minimum number of owners with usable rows that this owner requires.
        """
        self.num_bits = contribution_bits(owners)
        self._plan = parse_plan(plan)
        self._history = history
        self._min_owners = min_owners
        draws = history.draw(table.patient_ids())  # secret random numbers, which decide whose rows are withheld
        self._table = replace(table, frame=table.frame.assign(**{RANDOM_DRAW: draws}))

    def start(self, position: int, peers: int) -> Generator[int, int, StudyReport]:
        """Return the generator that yields this owner's contributions, receives the totals and returns the report."""
        return encode_program(self._run(), position, peers, self.num_bits)

    def _run(self) -> Program[StudyReport]:
        """Agree on the columns, check each fit against the answers before it, and compute the fits that pass."""
        fits = self._plan.fits
        table_rows = yield from agree_on_columns(self._table, self._plan)
        rows = table_rows.with_shared_categories()
        findings, answers = yield from run_together(compare_columns(self._table, rows), self._load_answers(table_rows))
        reports = yield from self._answer_fits(rows.with_derived(self._plan.derived), answers, findings)
        if all(report.refusal for report in reports.values()):
            return StudyReport(refusal=" ".join(_name_refusal(fit, reports[fit].refusal) for fit in fits))
        return StudyReport(tuple(reports[fit] for fit in fits))

    def _answer_fits(
        self, rows: LocalRows, answers: Answers, findings: Mapping[str, ColumnFindings]
    ) -> Program[dict[ParsedFit, FitReport]]:
        """Check all fits, and then compute those that have passed. Return the result or the refusal of each."""
        checked: list[_CheckedFit] = []
        reports: dict[ParsedFit, FitReport] = {}
        # A fit can lose rows to the fits before it, and models and curves have priority over baseline tables.
        baseline_tables_last = sorted(self._plan.fits, key=lambda fit: fit.request.method == "baseline")
        for fit in baseline_tables_last:
            verdict = yield from result_or_refusal(self._check(fit, rows, answers, findings))
            if isinstance(verdict, SharedRefusal):
                reports[fit] = FitReport(refusal=str(verdict))
            else:
                checked.append(verdict)
                answers.subsets += verdict.guard.subsets  # the following fits treat this one as an earlier answer
        if checked:
            reports |= yield from self._compute(checked)
        return reports

    def _compute(self, checked: list[_CheckedFit]) -> Program[dict[ParsedFit, FitReport]]:
        """Record the subsets of the checked fits, and compute their results."""
        self._history.record(subset for each in checked for subset in each.guard.subsets)
        _, *results = yield from run_together(confirm_no_owner_failed(), *map(_compute_or_refuse, checked))
        return {each.fit: result for each, result in zip(checked, results, strict=True)}

    def _load_answers(self, table_rows: LocalRows) -> Program[Answers]:
        """Return all owners' earlier answers about the columns of the plan, including the derived ones."""
        keys = _history_keys(self._plan.columns) | _history_keys(each.name for each in self._plan.derived)
        return load_answers(self._history, self._table, table_rows, keys)

    def _check(
        self, fit: ParsedFit, rows: LocalRows, answers: Answers, findings: Mapping[str, ColumnFindings]
    ) -> Program[_CheckedFit]:
        """Check the columns of a fit, its exclusions, and what it would disclose."""
        notes = []
        for name in source_columns((variable.column for variable in fit.variables), rows.derived):
            if findings[name].problem:
                raise FitError(findings[name].problem)
            notes += findings[name].notes
        usable = select_usable_rows(fit, rows)
        check_duration_ends(fit.formula, rows.derived)
        notes += yield from compare_exclusions(fit, usable, rows)
        checked = yield from self._find_safe_rows(fit, usable, rows, answers)
        return replace(checked, warnings=tuple(notes))

    def _find_safe_rows(
        self, fit: ParsedFit, own: Selection, rows: LocalRows, answers: Answers
    ) -> Program[_CheckedFit]:
        """Check a fit on its own rows, and then on fewer until it is safe. If it never is, raise the first conflict."""
        columns = _guarded_columns(fit, own, rows, answers)
        make_guard = partial(DisclosureGuard, rows, answers=answers, min_owners=self._min_owners, columns=columns)
        own_guard = make_guard(own)
        try:
            return (yield from _run_checks(fit, own_guard))
        except RowConflict as conflict:
            alternatives = yield from self._find_smaller_selections(fit, own_guard, rows, answers)
            for selection in alternatives:
                try:
                    return (yield from _run_checks(fit, make_guard(selection)))
                except RowConflict:
                    continue
            raise conflict from None

    def _find_smaller_selections(
        self, fit: ParsedFit, guard: DisclosureGuard, rows: LocalRows, answers: Answers
    ) -> Program[list[Selection]]:
        """Return the selections of rows to try after `guard` has found a conflict, or [] if fewer rows cannot help."""
        own = guard.selection
        names = [variable.column for variable in fit.formula.variables]
        earlier = answers.subsets_about(_history_keys(source_columns(names, rows.derived)))
        needed = needed_columns(names, rows.derived)
        columns_with_gaps = [name for name in needed if rows.missing_counts[name] and name not in own.complete]
        has_reencoded_column = any(column.shares_categories for column in rows.derived)
        earlier_rows_may_differ = has_reencoded_column or not all(_has_same_rows(subset, guard) for subset in earlier)
        has_other_fits = len(self._plan.fits) > 1
        if earlier_rows_may_differ or columns_with_gaps or has_other_fits:
            return (yield from find_alternatives(own, earlier, columns_with_gaps, rows))
        return []  # the conflict comes from the terms of the formula, and not from the choice of rows


def _guarded_columns(fit: ParsedFit, own: Selection, rows: LocalRows, answers: Answers) -> tuple[str, ...]:
    """Return the columns that the guard of a fit watches for changes since earlier answers."""
    outcome_columns = source_columns([fit.formula.outcome.column], rows.derived) if fit.formula.outcome else ()
    earlier = answers.subsets_about(_history_keys(outcome_columns))
    # An earlier answer has omitted the rows with empty cells, so filling in those cells changes its rows too.
    filled = find_filled_columns(own, earlier, rows)
    return (*required_columns(fit, rows), *filled)


def _has_same_rows(subset: Subset, guard: DisclosureGuard) -> bool:
    """Return whether an earlier answer used the guard's selection of rows, in the same version of the data."""
    return Selection(subset.complete, subset.value_criteria) == guard.selection and subset.version == guard.version


def _history_keys(columns: Iterable[str]) -> set[str]:
    """Return the `Subset.column_key`s under which answers about some columns of the table are recorded."""
    return {prefix + match_key(name) for name in columns for prefix in ("", LOG_RANK_PREFIX)}


def _run_checks(fit: ParsedFit, guard: DisclosureGuard) -> Program[_CheckedFit]:
    """Run the program of a fit until it yields `PAUSE_AFTER_CHECKS`, and return it paused there."""
    request = fit.request
    formula = fit.formula
    if request.method == "kaplan-meier":
        program = estimate_survival(request, formula, guard)
    elif request.method == "baseline":
        program = summarize_groups(formula, guard)
    else:
        program = fit_regression(request, formula, guard)
    contribution = next(program)
    while contribution is not PAUSE_AFTER_CHECKS:
        received = yield contribution
        contribution = program.send(received)
    return _CheckedFit(fit, guard, program)


def _name_refusal(fit: ParsedFit, reason: str) -> str:
    """Put the name of a fit, if it has one, before the reason for its refusal."""
    name = fit.request.name
    return f"{printable(name)!r}: {without_period(reason)}." if name else reason


def _compute_or_refuse(checked: _CheckedFit) -> Program[FitReport]:
    """Return the report of a fit. A refusal becomes a report too, so that the plan's other fits continue."""
    try:
        return (yield from _compute_report(checked))
    except SharedRefusal as refusal:
        return FitReport(refusal=str(refusal))


def _compute_report(checked: _CheckedFit) -> Program[FitReport]:
    """Compute the result of a fit, and add its patient flow and all notes."""
    fit = checked.fit
    guard = checked.guard
    report, flow = yield from run_together(checked.paused_program, count_exclusions(fit, guard))
    notes = dict.fromkeys((*checked.warnings, *flow.notes, *guard.notes, *report.notes))
    completed: FitReport = msgspec.structs.replace(
        report,
        rows=guard.row_count,
        dropped=sum(exclusion.rows for exclusion in flow.exclusions),
        flow=flow.exclusions,
        clusters=guard.patient_count if guard.is_clustered else 0,
        notes=tuple(map(str, notes)),  # msgspec cannot encode a subclass of str
        deviations=tuple(str(note) for note in notes if isinstance(note, Deviation)),
    )
    return completed
