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
from p2pfl.fits.guards.leverage import find_revealing
from p2pfl.fits.pooling.columns import LocalRows, Mask
from p2pfl.fits.pooling.sums import CHECKED, Program, add_and_share, add_counts
from p2pfl.fits.requests.formula import Term, Variable, quote
from p2pfl.fits.requests.plan import FALLBACK_SEPARATOR, source_columns
from p2pfl.fits.requests.request import Deviation, FitError
from p2pfl.printable import format_names
from p2pfl.privacy.aggregation.totals import MIN_ROWS
from p2pfl.specs.matching import match_key

MAX_CELLS = 400  # per fit; a cell is a combination of values of discrete variables
_MAX_PAIRS = 12_000  # two sums
_MAX_SHORTLIST = 1000  # fits into an owner's message
_RARELY_SELECTED = 15  # a group that expects 7 events has this many in 3% of the fits that are answered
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
        count: The number of used rows over all owners. Set by `check_cells`, like the next two attributes.
        patients: The number of their patients.
        sites: The number of owners that have any of them.
        min_owners: The number of owners that must have usable rows. `check_cells` raises it to the owners' maximum.
        subsets: The subsets that the fit describes, as far as they have been checked.
        version: The `Subset.version` of these.
    """

    def __init__(
        self, rows: LocalRows, selection: Selection, answers: Answers, min_owners: int, columns: Iterable[str]
    ) -> None:
        """Create the guard for a fit that uses some `columns` of the table."""
        self._columns = tuple(columns)
        selecting = (*selection.complete, *(each.column for each in selection.criteria))
        sources = source_columns((*self._columns, *selecting), rows.derived)
        used = {match_key(name) for source in sources for name in source.split(FALLBACK_SEPARATOR)}
        stamps = {match_key(name): column.stamp for name, column in rows.columns.items() if match_key(name) in used}
        self._stamps = tuple(sorted((name, stamp) for name, stamp in stamps.items() if stamp))
        self.version = answers.version_for(stamps)
        self.rows = rows
        self.selection = selection
        self.answers = answers
        self.min_owners = min_owners
        self.mask = selection.mask(rows)
        self.count = self.patients = self.sites = 0
        self.notes: list[str] = []
        self.subsets: list[Subset] = []

    @property
    def is_clustered(self) -> bool:
        """Whether some patients have several used rows."""
        return self.patients < self.count

    @property
    def unit(self) -> str:
        """What the minimums count, for messages."""
        return "rows" if self.patients == self.count else "patients"

    def for_column(self, column: str, selection: Selection) -> "DisclosureGuard":
        """Return a guard that defines the subsets of one column of a table, on rows of its own.

        Earlier subsets are evaluated on the current rows, so an amendment of a column that selected them also counts.
        """
        columns = {*self._columns, column}
        for earlier in self.answers.about([self.subset(column).key]):
            selecting = (*earlier.complete, *(each.column for each in earlier.criteria if not each.argument))
            columns.update(source_columns(selecting, earlier.derived))
        return DisclosureGuard(self.rows, selection, self.answers, self.min_owners, columns)

    def subset(self, column: str, conditions: Term = (), *, factors: Term = (), **more: Any) -> Subset:
        """Define the subset of the used rows in which the fit describes a column. See `Subset` for the arguments."""
        complete, criteria = self.selection
        names = {column.removeprefix(LOG_RANK_PREFIX), *(each.column for each in conditions + criteria + factors)}
        names.update(complete)
        for derived in reversed(self.rows.derived):
            if derived.name in names:
                names.update(derived.sources)
        used = tuple(derived for derived in self.rows.derived if derived.name in names)
        more |= {"version": self.version, "stamps": self._stamps}
        return Subset(column, conditions, complete, criteria=criteria, factors=factors, derived=used, **more)

    def cells(self, term: Term) -> list[Term]:
        """Return all combinations of the values of a term's discrete variables, or [] if it has none."""
        levels = [found for variable in term if (found := self.rows.levels(variable))]
        if prod(map(len, levels)) > MAX_CELLS:
            raise FitError(f"the formula has more than {MAX_CELLS} combinations of categories. Use fewer interactions.")
        return list(product(*levels)) if levels else []

    def select(self, conditions: Iterable[Variable]) -> Mask:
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

        Args:
            variables: The discrete variables of the cells. Every row must have one of their known values.
            subsets: Subsets to check as in `check_subsets`, which takes one sum less here.
            hints: A sentence for the refusal of a cell, by the cell's last comparison.
        """
        unique = list(dict.fromkeys(cells))
        if len(unique) > MAX_CELLS:
            raise FitError(f"the formula has more than {MAX_CELLS} categories and combinations. Use fewer terms.")
        levels = {variable: found for variable in variables if (found := self.rows.levels(variable))}
        local_rows = int(self.mask.sum())
        local_patients = self.rows.count(self.mask)
        unknown = [local_rows - sum(int(self.select([level]).sum()) for level in known) for known in levels.values()]
        sizes = [self.rows.count(self.select(cell)) for cell in unique]
        new = list(dict.fromkeys(subsets))
        totals, messages = yield from add_and_share(
            [local_rows, local_patients, int(local_patients > 0), int(local_patients >= MIN_ROWS), *unknown, *sizes],
            (self.min_owners, self._find_suspects(new)),
            tuple[int, list[Subset]],
        )
        self.count, self.patients, self.sites, usable_owners, *counts = map(int, totals)
        unknown_by_variable = dict(zip(levels, counts[: len(levels)], strict=True))
        size_by_cell = dict(zip(unique, counts[len(levels) :], strict=True))
        self.min_owners = max(self.min_owners, *(minimum for minimum, _ in messages))

        self._check_owners(usable_owners, len(messages))
        self._check_known_values(unknown_by_variable)
        self._check_cell_sizes(size_by_cell, hints or {})
        yield from self._compare_subsets(new, (suspects for _, suspects in messages))
        return size_by_cell

    def _check_owners(self, usable: int, total: int) -> None:
        """Raise `FitError` if too few owners have enough usable rows. Otherwise, add a note unless all have."""
        if usable < self.min_owners:
            message = (
                f"only {usable} of the required {self.min_owners} owners have at least {MIN_ROWS} usable {self.unit}, "
                "so the result would reveal the values of single owners."
            )
            incomplete = format_names(self.selection.complete, len(self.selection.complete))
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
            # Treating no row differently from few rows would let a series of thresholds find a column's maximum.
            is_empty_threshold = size == 0 and len(cell) == 1 and self.rows.is_threshold(cell[0])
            if is_small(size) or is_empty_threshold:
                raise FitError(
                    f"fewer than {MIN_ROWS} {self.unit} have {describe_cell(cell)}, so the result could reveal them. "
                    f"{hints.get(cell[-1], '')}"
                    "Remove the term from the formula, use larger categories, or include more patients."
                )

    def check_subsets(self, subsets: Iterable[Subset]) -> Program[None]:
        """Raise `FitError` if a subset nearly equals another one of this fit, or one of an earlier fit."""
        new = list(dict.fromkeys(subsets))
        _, suspects = yield from add_and_share([], self._find_suspects(new), list[Subset])
        yield from self._compare_subsets(new, suspects)

    def find_near_earlier(self, candidates: Sequence[Subset]) -> Program[set[Subset]]:
        """Return the candidates that nearly equal a subset of an earlier fit. Pass the ones that are used to `add`."""
        earlier = set(self.answers.subsets)
        new = [subset for subset in candidates if subset not in earlier]
        _, suspects = yield from add_and_share([], self._find_suspects(new, only_earlier=True), list[Subset])
        near = yield from self._near_pairs(candidates, suspects)
        return {candidate for candidate, _ in near}

    def add(self, subsets: Iterable[Subset]) -> None:
        """Add subsets that have passed `find_near_earlier`, and that are known to differ enough from each other."""
        self.subsets += subsets

    def finish_checks(self, *, is_safe_alone: bool = True) -> Program[None]:
        """Check the leverage in the terms of all answers together, and wait until the whole plan has been checked.

        Args:
            is_safe_alone: Whether other checks suffice for a column that no earlier answer describes.
        """
        yield from self.check_leverage(self.subsets, is_safe_alone=is_safe_alone)
        yield CHECKED

    def check_leverage(self, latest: Iterable[Subset], *, is_safe_alone: bool) -> Program[None]:
        """Raise `RowConflict` if all answers about a column of the `latest` subsets together single out few rows."""
        earlier = set(self.answers.subsets)
        totals = dict.fromkeys(subset for subset in (*self.answers.subsets, *self.subsets) if subset.is_total)
        keys = dict.fromkeys(subset.key for subset in latest if subset.is_total and subset not in earlier)
        stacks = [[subset for subset in totals if subset.key == key] for key in keys]  # all totals of each column
        if is_safe_alone:  # only the columns of earlier answers need the check
            stacks = [stack for stack in stacks if earlier.intersection(stack)]
        verdicts = yield from find_revealing(self.answers, stacks, self.rows.patients)
        for stack, is_revealing in zip(stacks, verdicts, strict=True):
            if is_revealing:
                raise RowConflict(_leverage_message(stack))

    def _find_suspects(self, new: Sequence[Subset], *, only_earlier: bool = False) -> list[Subset]:
        """Return the subsets that nearly equal a new one in this owner's rows.

        A pair that differs in only a few rows overall also does so at some owner, so no other pair must be summed.
        """
        others = self.answers.about(subset.key for subset in new)
        if not only_earlier:
            others += [*self.subsets, *new]
        return [
            other
            for other in dict.fromkeys(others)
            if any(is_small(self.answers.difference(*pair)) for pair in _pair_by_column(new, other))
        ]

    def _compare_subsets(self, new: Sequence[Subset], suspects: Iterable[list[Subset]]) -> Program[None]:
        """Accept the new subsets, or raise `FitError` if one nearly equals a subset that some owner suspects."""
        near = yield from self._near_pairs(new, suspects)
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
        self, new: Sequence[Subset], suspects: Iterable[list[Subset]]
    ) -> Program[list[tuple[Subset, Subset]]]:
        """Return the pairs of a new subset and a suspect that differ in only a few patients over all owners."""
        pairs = [pair for other in sorted(set(chain(*suspects))) for pair in _pair_by_column(new, other)]
        if len(pairs) > _MAX_PAIRS:
            pairs = yield from self._shortlist(pairs)
        if not pairs:
            return []
        totals = yield from add_counts([_randomize_large(self.answers.difference(*pair)) for pair in pairs])
        return [pair for pair, total in zip(pairs, totals, strict=True) if is_small(total)]

    def _shortlist(self, pairs: Sequence[tuple[Subset, Subset]]) -> Program[list[tuple[Subset, Subset]]]:
        """Drop the pairs of subsets that some owner reports to differ in enough of its own patients.

        At a small owner, nearly all pairs are close. Such an owner sends no list, and so rules out no pair.
        """
        close = [index for index, pair in enumerate(pairs) if self.answers.difference(*pair) < MIN_ROWS]
        message = [close] if len(close) <= _MAX_SHORTLIST else []
        _, messages = yield from add_and_share([], message, list[list[int]])
        remaining = set(range(len(pairs)))
        for shortlist in chain(*messages):
            remaining.intersection_update(shortlist)
        return [pairs[index] for index in sorted(remaining)]


def _randomize_large(count: int) -> int:
    """Replace a large count by a random large one, which hides the small counts of other owners in the total."""
    return count if count < MIN_ROWS else MIN_ROWS + secrets.randbelow(_MAX_NOISE)


def _pair_by_column(subsets: Iterable[Subset], other: Subset) -> list[tuple[Subset, Subset]]:
    """Return the pairs of unweighted subsets that describe the same column."""
    key = other.key
    return [(subset, other) for subset in subsets if not (subset.factors or other.factors) and subset.key == key]


def is_small(count: float) -> bool:
    """Return whether a number of rows is too small to be described. An empty set reveals no row."""
    return 0 < count < MIN_ROWS


def warn_of_selection(counts: Iterable[int]) -> list[str]:
    """Return a note if one of the counts of outcomes may have passed the minimum only by chance."""
    note = Deviation(
        f"A group has fewer than {_RARELY_SELECTED} events or non-events, and a fit with fewer than {MIN_ROWS} is "
        "refused. The count may have passed that limit only by chance, so the intervals and p-values are unreliable."
    )
    return [note] if any(MIN_ROWS <= count < _RARELY_SELECTED for count in counts) else []


def _leverage_message(stack: Sequence[Subset]) -> str:
    """Explain why the totals of a column are refused: an amendment if there was one, or else their terms."""
    latest = stack[-1]
    current = dict(latest.stamps)
    amended = sorted({name for each in stack for name, stamp in each.stamps if current.get(name, stamp) != stamp})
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
    subject = "also" if is_same_fit else "an earlier fit or another analysis of the plan does so"
    return (
        f"this fit describes {subset.column!r} in {subset}, and {subject} "
        f"in {other}. These sets differ in fewer than {MIN_ROWS} rows, which a comparison could reveal. {fix}"
    )
