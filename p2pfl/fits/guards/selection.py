"""Chooses the rows of a fit, so that it cannot be compared with other answers, and accounts for all other rows."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction

import numpy as np

from p2pfl.fits.guards.disclosure import DisclosureGuard, Selection, is_small_nonzero
from p2pfl.fits.guards.history import Subset
from p2pfl.fits.pooling.columns import RANDOM_DRAW, UNDECLARED, LocalRows
from p2pfl.fits.pooling.sums import Program, add_over_owners
from p2pfl.fits.requests.formula import Term, Variable, nonempty_test
from p2pfl.fits.requests.plan import ParsedFit, needed_columns
from p2pfl.fits.requests.request import Deviation, Exclusion
from p2pfl.limits import MIN_ROWS
from p2pfl.specs.matching import find_name, match_key

_MAX_LOSS = 1 / 3  # of the usable patients; a fit that is only safe on fewer is refused
_MAX_COMMON_LOSS = 0.1  # up to this loss, the rows of another answer are preferred to withholding rows at random
_MAX_ALTERNATIVES = 32
# Each share of withheld patients includes the smaller ones, so repeating a fit never shows it on other patients.
_RANDOM_WITHHOLDING_CRITERIA = tuple(
    Variable(RANDOM_DRAW, ">=", f"{2 ** (-step / 2):.3g}") for step in range(44, 2, -1)
)
_COMMON_ROWS_NOTE = Deviation(
    "Some usable rows are left out, so that the results use a common set of rows. Results on nearly the same "
    "rows would reveal the few rows in which they differ."
)
_WITHHELD_NOTE = Deviation(
    "Some rows are withheld, so that a comparison with another result reveals no patient. They were chosen at "
    "random, regardless of their values."
)


@dataclass(frozen=True)
class PatientFlow:
    """The exclusions of a fit, and a note for each kind of exclusion that the fit itself does not need."""

    exclusions: tuple[Exclusion, ...] = ()
    notes: tuple[str, ...] = ()


@dataclass(frozen=True)
class _ExclusionStep:
    """One reason to exclude rows."""

    reason: str
    requirement: Variable  # the comparison that the remaining rows meet
    note: str = ""  # is added to the result if the step excludes any row


@dataclass(frozen=True)
class _ExclusionCount:
    """The rows and patients that one or more steps exclude over all owners."""

    reason: str
    rows: int
    patients: int


def required_columns(fit: ParsedFit, rows: LocalRows) -> tuple[str, ...]:
    """Return the table columns in which a row needs a value to be used in a fit.

    A baseline table does not require its terms, because it summarizes each over the rows that have it.
    """
    formula = fit.formula
    variables = (formula.outcome, *formula.complete) if fit.request.method == "baseline" else formula.variables
    return needed_columns((each.column for each in (*fit.criteria, *variables) if each), rows.derived)


def spell_criteria(criteria: Term, rows: LocalRows) -> Term:
    """Return criteria with the agreed spellings of their values. Raises `FitError` if one does not suit its column."""
    return tuple(map(rows.with_agreed_spelling, criteria))


def select_usable_rows(fit: ParsedFit, rows: LocalRows) -> Selection:
    """Return the selection of the rows that meet a fit's criteria and have all values that it requires."""
    columns_with_gaps = sorted(name for name in required_columns(fit, rows) if rows.missing_counts[name])
    return Selection(tuple(columns_with_gaps), spell_criteria(fit.criteria, rows))


def find_filled_columns(own: Selection, earlier: Sequence[Subset], rows: LocalRows) -> list[str]:
    """Return the columns that had empty cells at the time of an earlier answer, and have none now.

    Returns [] if an earlier answer used the fit's `own` selection, since the fit then adds no new set of rows.
    """
    if any(Selection(each.complete, each.criteria) == own for each in earlier):
        return []
    had_gaps = {match_key(name) for each in earlier for name in each.complete}
    return [name for name, gaps in rows.missing_counts.items() if gaps == 0 and match_key(name) in had_gaps]


def find_alternatives(
    own: Selection, earlier: Iterable[Subset], columns: Sequence[str], rows: LocalRows
) -> Program[list[Selection]]:
    """Return smaller selections in the order in which to try them: the rows of other answers, or fewer at random.

    Args:
        earlier: The subsets of the other answers about the columns of the fit.
        columns: Further columns whose empty cells may be omitted.
    """
    omissions = yield from _propose_omissions(own, earlier, columns, rows)
    complete_cases = _restrict(own, rows, [name for each in omissions for name in each.complete])
    # A base selection omits rows only for their empty cells. Random shares of its patients are then withheld.
    bases = dict.fromkeys(_restrict(own, rows, each.complete) for each in (own, *omissions, complete_cases))
    base_of = {
        _restrict(own, rows, base.complete, [share]): base for base in bases for share in _RANDOM_WITHHOLDING_CRITERIA
    }
    common = [*omissions, *bases]  # the selections that withhold no new random share

    candidates = list(dict.fromkeys((own, *common, *base_of)))
    totals = yield from add_over_owners([rows.count_patients(each.mask(rows)) for each in candidates])
    sizes = dict(zip(candidates, totals, strict=True))
    ranked = _rank_alternatives(own, sizes, common, base_of)
    tried = ranked[:_MAX_ALTERNATIVES]
    if complete_cases in ranked[_MAX_ALTERNATIVES:]:  # the last resort
        tried.append(complete_cases)
    return tried


def _propose_omissions(
    own: Selection, earlier: Iterable[Subset], columns: Sequence[str], rows: LocalRows
) -> Program[list[Selection]]:
    """Return variants of a fit's selection that omit what an earlier answer omits, or the empty cells of `columns`."""
    like_earlier = [_restrict(own, rows, each.complete, each.protective_criteria) for each in earlier]
    missing_counts = yield from add_over_owners(
        [rows.count_patients(own.mask(rows) & ~rows.has_values([name])) for name in columns]
    )
    nearly_complete = [name for name, count in zip(columns, missing_counts, strict=True) if is_small_nonzero(count)]
    by_single_column = [_restrict(own, rows, [name]) for name in columns]
    return [*like_earlier, _restrict(own, rows, nearly_complete), *by_single_column]


def _restrict(own: Selection, rows: LocalRows, complete: Iterable[str], criteria: Iterable[Variable] = ()) -> Selection:
    """Return a selection that also requires values in the `complete` columns, and further criteria."""
    names = {find_name(name, rows.columns) or name for name in (*own.complete, *complete)}
    added = (each for each in criteria if each not in own.criteria)
    return Selection(tuple(sorted(names)), (*own.criteria, *added))


def _rank_alternatives(
    own: Selection,
    sizes: Mapping[Selection, Fraction],
    common: Sequence[Selection],
    base_of: Mapping[Selection, Selection],
) -> list[Selection]:
    """Sort the acceptable selections by their loss of patients, but start with common ones that lose only a few.

    Args:
        own: All rows that the fit could use.
        sizes: The number of patients in each selection.
        common: The selections that omit the same rows as other answers, or rows with empty cells.
        base_of: For each other selection, the one from which it withholds patients at random.
    """
    losses = {each: 1 - size / sizes[own] for each, size in sizes.items() if size < sizes[own]}
    preferred = []
    others = []
    for selection in sorted(losses, key=lambda each: losses[each]):
        if losses[selection] > _MAX_LOSS:
            break
        if selection not in common:
            withheld_patients = sizes[base_of[selection]] - sizes[selection]
            if withheld_patients >= MIN_ROWS:  # fewer would not hide each other
                others.append(selection)
        elif losses[selection] <= _MAX_COMMON_LOSS:
            preferred.append(selection)
        else:
            others.append(selection)
    return preferred + others


def count_exclusions(fit: ParsedFit, guard: DisclosureGuard) -> Program[PatientFlow]:
    """Return the patient flow of a fit, in which each row is excluded for the first reason that applies."""
    steps = list(_exclusion_steps(fit, guard))
    if not steps:
        return PatientFlow()
    remaining = np.ones(len(guard.mask), bool)
    local = []
    for step in steps:
        excluded = remaining & ~guard.rows.matches([step.requirement])
        local.append([int(excluded.sum()), guard.rows.count_patients(excluded)])
        remaining &= ~excluded
    totals = yield from add_over_owners(local)
    counts = []
    needed_notes = set()
    for step, (rows, patients) in zip(steps, totals.astype(int).tolist(), strict=True):
        if rows:
            counts.append(_ExclusionCount(step.reason, rows, patients))
            needed_notes.add(step.note)
    exclusions = tuple(Exclusion(count.reason, count.rows) for count in _join_small_exclusions(counts))
    notes = tuple(note for note in (_COMMON_ROWS_NOTE, _WITHHELD_NOTE) if note in needed_notes)
    return PatientFlow(exclusions, notes)


def _join_small_exclusions(counts: Iterable[_ExclusionCount]) -> list[_ExclusionCount]:
    """Join the two smallest exclusions until none is small. If only one is left, the totals show its size anyway."""
    joined = list(counts)
    while len(joined) > 1 and min(count.patients for count in joined) < MIN_ROWS:
        by_size = sorted(range(len(joined)), key=lambda index: joined[index].patients)
        kept, removed = sorted(by_size[:2])
        first = joined[kept]
        second = joined.pop(removed)
        reason = f"{first.reason}, or {second.reason}"
        joined[kept] = _ExclusionCount(reason, first.rows + second.rows, first.patients + second.patients)
    return joined


def _exclusion_steps(fit: ParsedFit, guard: DisclosureGuard) -> Iterator[_ExclusionStep]:
    """Yield the steps of a patient flow: the fit's criteria, its empty cells, and then what the guards have added."""
    complete, criteria = guard.selection
    planned_criteria = criteria[: len(fit.criteria)]
    added_criteria = criteria[len(fit.criteria) :]

    def without_value(names: Iterable[str], suffix: str = "", note: str = "") -> Iterator[_ExclusionStep]:
        """Yield the steps that exclude the empty cells and the undeclared values of some columns."""
        for name in names:
            if name in complete:  # the selection lists only the columns that have unusable cells
                yield _ExclusionStep(f"no value for {name}{suffix}", nonempty_test(name), note)
                reason = f"a value for {name} that its owner has not declared{suffix}"
                yield _ExclusionStep(reason, Variable(name, "!=", UNDECLARED), note)

    for criterion in planned_criteria:
        yield from without_value(needed_columns([criterion.column], guard.rows.derived))
        yield _ExclusionStep(f"not {criterion}", criterion)
    yield from without_value(required_columns(fit, guard.rows))
    # The guards may require further columns, to match other answers. The columns above exclude no more rows here.
    yield from without_value(complete, " (common set of rows)", _COMMON_ROWS_NOTE)
    for criterion in added_criteria:
        note = _WITHHELD_NOTE if criterion.column == RANDOM_DRAW else _COMMON_ROWS_NOTE
        yield _ExclusionStep(describe_protective_criterion(criterion), criterion, note)


def describe_protective_criterion(criterion: Variable) -> str:
    """Return the reason for an exclusion that the guards have added: a random draw, or the limit to training rows."""
    if criterion.column == RANDOM_DRAW:
        return "withheld at random"
    return "dropped for training, as in earlier fits (common set of rows)"
