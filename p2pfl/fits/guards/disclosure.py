"""Refuses fits whose results would reveal individual patients.

A result that describes fewer than `MIN_ROWS` patients is refused. So are results that describe the same column in
nearly the same rows, or with terms that together single out a few rows, because they can be compared.
"""

import secrets
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain, product
from math import prod
from typing import Any, NamedTuple

from p2pfl.fits.guards.history import LOG_RANK_PREFIX, Answers, Subset, describe_cell
from p2pfl.fits.guards.leverage import are_totals_revealing
from p2pfl.fits.pooling.columns import LocalRows, Mask
from p2pfl.fits.pooling.sums import PAUSE_AFTER_CHECKS, Program, add_and_share, add_counts, share_message
from p2pfl.fits.requests.formula import Term, Variable, quote
from p2pfl.fits.requests.plan import FALLBACK_SEPARATOR, DerivedColumn, source_columns
from p2pfl.fits.requests.request import Deviation, FitError
from p2pfl.limits import MIN_ROWS
from p2pfl.printable import format_names
from p2pfl.specs.matching import match_key

MAX_CELLS = 400  # per fit; a cell is a combination of values of discrete variables
_MAX_PAIRS = 12_000  # two sums
_MAX_SHORTLIST = 1000  # fits into an owner's message
_MIN_RELIABLE_COUNT = 15  # a group that expects 7 events has this many in 3% of the fits that are answered
_MAX_NOISE = 4000  # keeps the totals of `add_counts` in range


class RowConflict(FitError):
    """Raised at all owners if a fit can be compared with another answer. It may be safe on fewer rows."""


class Selection(NamedTuple):
    """The rows that a fit uses: they have a value in the `complete` columns of the table, and meet the `criteria`."""

    complete: tuple[str, ...]
    criteria: Term

    def mask(self, rows: LocalRows) -> Mask:
        """Return which local rows are selected."""
        return rows.has_values(self.complete) & rows.matches(self.criteria)


class DisclosureGuard:
    """The disclosure checks of one owner for one fit on one selection of rows.

    Attributes:
        mask: The local rows that the fit uses.
        row_count: The number of used rows over all owners. Set by `check_cells`, like the next two attributes.
        patient_count: The number of their patients.
        site_count: The number of owners that have any of them.
        min_owners: The number of owners that must have usable rows. `check_cells` raises it to the owners' maximum.
        subsets: The subsets that the fit describes, as far as they have been checked.
        version: The `Subset.version` of these.
    """

    def __init__(
        self, rows: LocalRows, selection: Selection, answers: Answers, min_owners: int, columns: Iterable[str]
    ) -> None:
        """Create the guard for a fit that uses some `columns` of the table."""
        self._columns = tuple(columns)
        content_hashes = _content_hashes(rows, selection, self._columns)
        self._content_hashes = tuple(sorted((name, digest) for name, digest in content_hashes.items() if digest))
        self.version = answers.oldest_unchanged_version(content_hashes)
        self.rows = rows
        self.selection = selection
        self.answers = answers
        self.min_owners = min_owners
        self.mask = selection.mask(rows)
        # These totals over all owners are unknown until `check_cells` has run.
        self.row_count = 0
        self.patient_count = 0
        self.site_count = 0
        self.notes: list[str] = []
        self.subsets: list[Subset] = []

    @property
    def is_clustered(self) -> bool:
        """Whether some patients have several used rows."""
        return self.patient_count < self.row_count

    @property
    def unit(self) -> str:
        """The word for what is counted in messages: "patients" if some have several rows, and otherwise "rows"."""
        return "rows" if self.patient_count == self.row_count else "patients"

    def for_column(self, column: str, selection: Selection) -> "DisclosureGuard":
        """Return a new guard for one column of a baseline table, which has its own selection of rows.

        It also watches for changes in the columns whose empty cells earlier answers about this column have omitted,
        because the rows of those answers are reconstructed from the current data.
        """
        columns = {*self._columns, column}
        for earlier in self.answers.subsets_about([self.define_subset(column).column_key]):
            columns.update(source_columns(earlier.nonempty_columns, earlier.derived))
        return DisclosureGuard(self.rows, selection, self.answers, self.min_owners, columns)

    def define_subset(self, column: str, conditions: Term = (), *, factors: Term = (), **flags: Any) -> Subset:
        """Return the history entry which says that the fit describes `column` in the used rows with `conditions`.

        Args:
            factors: The variables whose product weights each row.
            flags: The boolean fields of `Subset`.
        """
        complete, criteria = self.selection
        described = column.removeprefix(LOG_RANK_PREFIX)  # a log-rank test is recorded under its prefixed time column
        names = {described, *complete, *(each.column for each in conditions + criteria + factors)}
        return Subset(
            column,
            conditions,
            complete,
            criteria=criteria,
            factors=factors,
            derived=_needed_definitions(names, self.rows.derived),
            version=self.version,
            stamps=self._content_hashes,
            **flags,
        )

    def cells(self, term: Term) -> list[Term]:
        """Return all combinations of the values of a term's discrete variables, or [] if it has none."""
        levels = [found for variable in term if (found := self.rows.levels(variable))]
        if prod(map(len, levels)) > MAX_CELLS:
            raise FitError(f"the formula has more than {MAX_CELLS} combinations of categories. Use fewer interactions.")
        return list(product(*levels)) if levels else []

    def used_rows_with(self, conditions: Iterable[Variable]) -> Mask:
        """Return the used rows that meet all comparisons."""
        return self.mask & self.rows.matches(conditions)

    def check_cells(
        self,
        cells: Iterable[Term],
        variables: Iterable[Variable],
        subsets: Iterable[Subset] = (),
        hints: Mapping[Variable, str] | None = None,
    ) -> Program[dict[Term, int]]:
        """Return the number of patients in each cell, or raise `FitError` if there are too few rows or owners.

        The same sum also sets the guard's pooled counts, and raises `min_owners` to the strictest owner's value.

        Args:
            variables: The discrete variables of the cells. Every row must have one of their known values.
            subsets: Subsets to check as in `check_subsets`, which takes one sum less here.
            hints: A sentence for the refusal of a cell, by the cell's last comparison.
        """
        unique = list(dict.fromkeys(cells))
        if len(unique) > MAX_CELLS:
            raise FitError(f"the formula has more than {MAX_CELLS} categories and combinations. Use fewer terms.")
        levels = {variable: found for variable in variables if (found := self.rows.levels(variable))}
        local_unknown = [self._count_rows_outside(known) for known in levels.values()]
        local_sizes = [self.rows.count_patients(self.used_rows_with(cell)) for cell in unique]
        new_subsets = list(dict.fromkeys(subsets))
        counts, near_by_owner = yield from self._pool_and_check_owners(
            [*local_unknown, *local_sizes], self._find_locally_near(new_subsets)
        )
        unknown_by_variable = dict(zip(levels, counts[: len(levels)], strict=True))
        size_by_cell = dict(zip(unique, counts[len(levels) :], strict=True))
        self._check_known_values(unknown_by_variable)
        self._check_cell_sizes(size_by_cell, hints or {})
        yield from self._accept_unless_near(new_subsets, near_by_owner)
        return size_by_cell

    def _count_rows_outside(self, levels: Iterable[Variable]) -> int:
        """Count the used local rows that have none of a variable's known levels."""
        rows_with_level = sum(int(self.used_rows_with([level]).sum()) for level in levels)
        return int(self.mask.sum()) - rows_with_level

    def _pool_and_check_owners(
        self, counts: Sequence[int], subsets: list[Subset]
    ) -> Program[tuple[list[int], list[list[Subset]]]]:
        """Set the guard's pooled counts and `min_owners`, and raise `FitError` if too few owners have usable rows.

        The same sum carries the caller's `counts` and `subsets`. Returns the totals, and the subsets of each owner.
        """
        local_rows = int(self.mask.sum())
        local_patients = self.rows.count_patients(self.mask)
        has_patients = local_patients > 0
        has_enough_patients = local_patients >= MIN_ROWS
        totals, messages = yield from add_and_share(
            [local_rows, local_patients, int(has_patients), int(has_enough_patients), *counts],
            (self.min_owners, subsets),
            tuple[int, list[Subset]],
        )
        self.row_count, self.patient_count, self.site_count, usable_owners, *count_totals = map(int, totals)
        self.min_owners = max(self.min_owners, *(minimum for minimum, _ in messages))
        self._check_owners(usable_owners, len(messages))
        return count_totals, [owner_subsets for _, owner_subsets in messages]

    def _check_owners(self, usable: int, total: int) -> None:
        """Raise `FitError` unless `min_owners` owners have enough usable rows. Add a note if any owner lacks them."""
        if usable < self.min_owners:
            message = (
                f"only {usable} of the required {self.min_owners} owners have at least {MIN_ROWS} usable {self.unit}, "
                "so the result would reveal the values of single owners."
            )
            incomplete = format_names(self.selection.complete, max_names=len(self.selection.complete))
            if incomplete:
                message += f" These columns have empty cells: {incomplete}."
            raise FitError(message)
        if usable < total:
            self.notes.append(
                Deviation(f"Only {usable} of the {total} owners have {MIN_ROWS} or more usable {self.unit}.")
            )

    def _check_known_values(self, unknown_by_variable: Mapping[Variable, int]) -> None:
        """Raise `FitError` if some rows have a value that is not among the known levels of its variable."""
        for variable, count in unknown_by_variable.items():
            if count:
                example = f"I({quote(variable.column)} == {quote(self.rows.levels(variable)[0].argument)})"
                raise FitError(
                    f"column {variable.column!r} has a rare value, which occurs in fewer than {MIN_ROWS} rows of each "
                    f"owner and could identify a row. Compare one value with the rest, as in {example}, or let the "
                    "owners merge or declare the categories."
                )

    def _check_cell_sizes(self, size_by_cell: Mapping[Term, int], hints: Mapping[Variable, str]) -> None:
        """Raise `FitError` if a cell has only a few patients, or if one side of a threshold has none."""
        for cell, size in size_by_cell.items():
            # If "age > x" were answered for 0 rows but refused for 1, varying x would find the oldest patient's age.
            is_empty_threshold = size == 0 and len(cell) == 1 and self.rows.is_threshold(cell[0])
            if is_small_nonzero(size) or is_empty_threshold:
                raise FitError(
                    f"fewer than {MIN_ROWS} {self.unit} have {describe_cell(cell)}, so the result could reveal them. "
                    f"{hints.get(cell[-1], '')}"
                    "Remove the term from the formula, use larger categories, or include more patients."
                )

    def check_subsets(self, subsets: Iterable[Subset]) -> Program[None]:
        """Accept subsets, or raise `FitError` if one nearly equals another one of this fit or of an earlier fit."""
        new = list(dict.fromkeys(subsets))
        near_by_owner = yield from share_message(self._find_locally_near(new), list[Subset])
        yield from self._accept_unless_near(new, near_by_owner)

    def find_near_earlier(self, candidates: Sequence[Subset]) -> Program[set[Subset]]:
        """Return the candidates that differ from a subset of an earlier answer in only a few patients."""
        earlier = set(self.answers.subsets)
        # A repeated subset reveals nothing more, so only new ones prompt a search of each owner's rows.
        new = [subset for subset in candidates if subset not in earlier]
        near_by_owner = yield from share_message(self._find_locally_near(new, only_earlier=True), list[Subset])
        # Whatever any owner has found is then compared with every candidate, over the rows of all owners.
        near_pairs = yield from self._near_pairs(candidates, near_by_owner)
        return {candidate for candidate, _ in near_pairs}

    def add_subsets(self, subsets: Iterable[Subset]) -> None:
        """Add subsets to those that the fit describes. The caller is responsible for checking them."""
        self.subsets += subsets

    def finish_checks(self, *, skip_new_columns: bool = True) -> Program[None]:
        """Check that all answers together single out no rows, and pause until the plan's other fits are checked.

        Args:
            skip_new_columns: Whether to skip the columns that no earlier answer describes.
        """
        yield from self.check_leverage(self.subsets, skip_new_columns=skip_new_columns)
        yield PAUSE_AFTER_CHECKS

    def check_leverage(self, latest: Iterable[Subset], *, skip_new_columns: bool) -> Program[None]:
        """Raise `RowConflict` if all answers about a column of the `latest` subsets together single out few rows."""
        earlier = set(self.answers.subsets)
        totals = dict.fromkeys(subset for subset in (*self.answers.subsets, *self.subsets) if subset.is_total)
        columns_with_new_totals = dict.fromkeys(
            subset.column_key for subset in latest if subset.is_total and subset not in earlier
        )
        totals_by_column = []
        for key in columns_with_new_totals:
            column_totals = [subset for subset in totals if subset.column_key == key]
            is_new_column = earlier.isdisjoint(column_totals)
            if skip_new_columns and is_new_column:
                continue
            totals_by_column.append(column_totals)
        verdicts = yield from are_totals_revealing(self.answers, totals_by_column, self.rows.patient_of_row)
        for column_totals, is_revealing in zip(totals_by_column, verdicts, strict=True):
            if is_revealing:
                raise RowConflict(_leverage_message(column_totals))

    def _find_locally_near(self, new: Sequence[Subset], *, only_earlier: bool = False) -> list[Subset]:
        """Return the known subsets that differ from a new one in only a few of this owner's patients.

        These come from earlier answers, and also from this fit unless `only_earlier` is set.
        """
        others = self.answers.subsets_about(subset.column_key for subset in new)
        if not only_earlier:
            others += [*self.subsets, *new]
        return [
            other
            for other in dict.fromkeys(others)
            if any(
                is_small_nonzero(self.answers.count_differing_patients(*pair)) for pair in _pair_by_column(new, other)
            )
        ]

    def _accept_unless_near(self, new: Sequence[Subset], near_by_owner: Iterable[list[Subset]]) -> Program[None]:
        """Accept the new subsets, or raise `FitError` if one nearly equals another subset over all owners' rows."""
        near = yield from self._near_pairs(new, near_by_owner)
        if not near:
            self.subsets += new
            return
        # The pair with the fewest conditions gives the simplest message.
        subset, other = min(near, key=lambda pair: len(pair[0].conditions) + len(pair[1].conditions))
        is_same_fit = other in (*self.subsets, *new) and other not in self.answers.subsets
        has_same_selection = (subset.criteria, subset.complete) == (other.criteria, other.complete)
        message = _near_subsets_message(subset, other, is_same_fit)
        if is_same_fit and has_same_selection:  # the terms conflict, so omitting rows would not help
            raise FitError(message)
        raise RowConflict(message)

    def _near_pairs(
        self, new: Sequence[Subset], near_by_owner: Iterable[list[Subset]]
    ) -> Program[list[tuple[Subset, Subset]]]:
        """Return the pairs of a new subset and another one that differ in only a few patients over all owners.

        Such a pair is also near at some single owner, so only the subsets that an owner has found near are compared.
        """
        pairs = [pair for other in sorted(set(chain(*near_by_owner))) for pair in _pair_by_column(new, other)]
        if len(pairs) > _MAX_PAIRS:
            pairs = yield from self._drop_distant_pairs(pairs)
        if not pairs:
            return []
        totals = yield from add_counts(
            [_randomize_if_large(self.answers.count_differing_patients(*pair)) for pair in pairs]
        )
        return [pair for pair, total in zip(pairs, totals, strict=True) if is_small_nonzero(total)]

    def _drop_distant_pairs(self, pairs: Sequence[tuple[Subset, Subset]]) -> Program[list[tuple[Subset, Subset]]]:
        """Drop the pairs of subsets that some owner reports to differ in enough of its own patients.

        At a small owner, nearly all pairs are close. Such an owner sends no list, and so rules out no pair.
        """
        close = [index for index, pair in enumerate(pairs) if self.answers.count_differing_patients(*pair) < MIN_ROWS]
        shortlists = yield from _share_if_short(close)
        close_everywhere = set(range(len(pairs)))
        for close_at_owner in shortlists:
            close_everywhere.intersection_update(close_at_owner)
        return [pairs[index] for index in sorted(close_everywhere)]


def _needed_definitions(names: Iterable[str], definitions: Sequence[DerivedColumn]) -> tuple[DerivedColumn, ...]:
    """Return the definitions that are needed to compute some columns, directly or through other derived columns."""
    needed = set(names)
    for derived in reversed(definitions):  # a derived column can be computed from those before it
        if derived.name in needed:
            needed.update(derived.sources)
    return tuple(derived for derived in definitions if derived.name in needed)


def _share_if_short(indices: list[int]) -> Program[list[list[int]]]:
    """Return the list of each owner whose list fits into a message."""
    # The outer list distinguishes an empty list, [[]], from one that is too long to send, [].
    message = [indices] if len(indices) <= _MAX_SHORTLIST else []
    messages = yield from share_message(message, list[list[int]])
    return list(chain(*messages))


def _content_hashes(rows: LocalRows, selection: Selection, columns: Sequence[str]) -> dict[str, str]:
    """Return the content hash (stamp) of each table column that a fit uses or selects rows by, by `match_key`."""
    selecting = (*selection.complete, *(each.column for each in selection.criteria))
    sources = source_columns((*columns, *selecting), rows.derived)
    used = {match_key(name) for source in sources for name in source.split(FALLBACK_SEPARATOR)}
    return {match_key(name): column.stamp for name, column in rows.columns.items() if match_key(name) in used}


def _randomize_if_large(count: int) -> int:
    """Replace a large count by a random large one, which hides the small counts of other owners in the total."""
    return count if count < MIN_ROWS else MIN_ROWS + secrets.randbelow(_MAX_NOISE)


def _pair_by_column(subsets: Iterable[Subset], other: Subset) -> list[tuple[Subset, Subset]]:
    """Pair `other` with each subset that describes the same column. Weighted ones are left to the leverage check."""
    if other.is_weighted:
        return []
    return [(subset, other) for subset in subsets if subset.column_key == other.column_key and not subset.is_weighted]


def is_small_nonzero(count: float) -> bool:
    """Return whether a number of rows is too small to be described. An empty set reveals no row."""
    return 0 < count < MIN_ROWS


def warn_of_borderline_counts(counts: Iterable[int]) -> list[str]:
    """Return a note if one of the counts of outcomes may have passed the minimum only by chance."""
    note = Deviation(
        f"A group has fewer than {_MIN_RELIABLE_COUNT} events or non-events, and a fit with fewer than {MIN_ROWS} is "
        "refused. The count may have passed that limit only by chance, so the intervals and p-values are unreliable."
    )
    return [note] if any(MIN_ROWS <= count < _MIN_RELIABLE_COUNT for count in counts) else []


def _leverage_message(totals: Sequence[Subset]) -> str:
    """Explain why the totals of a column are refused: an amendment if there was one, or else their terms."""
    latest = totals[-1]
    current_hashes = dict(latest.stamps)
    amended = sorted({name for each in totals for name in each.changed_columns(current_hashes)})
    if amended:
        return (
            f"the values of {format_names(amended, conjunction='and')} or their owners have changed since an earlier "
            "answer, and a comparison could reveal the changed rows. Use fewer terms."
        )
    return (
        f"the terms of this fit and of the other answers about {latest.column!r} together single out fewer than "
        f"{MIN_ROWS} rows, which a comparison could reveal. Use fewer terms, and use a column in the same form in all "
        "fits, for example always with the same threshold."
    )


def _near_subsets_message(subset: Subset, other: Subset, is_same_fit: bool) -> str:
    """Explain that two subsets differ in too few rows, and how to change the request."""
    if is_same_fit:
        fix = "Remove one of the two terms."
    elif subset.conditions == other.conditions:
        fix = "Omitting further rows did not help. Use the same criteria and the same columns with empty cells in both."
    else:
        fix = "Use the same thresholds in both."
    second_use = "also" if is_same_fit else "an earlier fit or another analysis of the plan does so"
    return (
        f"this fit describes {subset.column!r} in {subset}, and {second_use} "
        f"in {other}. These sets differ in fewer than {MIN_ROWS} rows, which a comparison could reveal. {fix}"
    )
