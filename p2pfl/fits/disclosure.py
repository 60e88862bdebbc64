"""Refuses fits whose results would reveal individual rows. These checks sum only counts, and precede all other sums.

A result that describes fewer than `MIN_ROWS` rows is refused. So are two results that describe the same column in
nearly the same rows, because their difference describes the few rows in between. Each owner therefore keeps the
definitions of the subsets that earlier fits have described:

    networks/NAME.statistics/fits.json    the subsets of earlier fits, by dataset
"""

import secrets
from collections.abc import Iterable, Sequence
from itertools import chain, product
from math import prod

import msgspec
import numpy as np

from p2pfl.fits.columns import LocalRows, Mask
from p2pfl.fits.formula import Term, Variable, quote
from p2pfl.fits.request import FitError
from p2pfl.fits.sums import Program, add_and_share, add_counts
from p2pfl.printable import format_names, pluralize
from p2pfl.privacy.aggregation.totals import MIN_ROWS
from p2pfl.specs.matching import match_key
from p2pfl.storage.files.home import network_folder
from p2pfl.storage.files.json_file import JsonFile

MAX_CELLS = 400  # per fit; a cell is a combination of values of discrete variables
_MAX_PAIRS = 12_000  # two sums
_MAX_SHORTLIST = 1000  # fits into an owner's message
_RARELY_SELECTED = 15  # a group that expects 7 events has this many in 3% of the fits that are answered
_MAX_NOISE = 4000  # keeps the totals of `add_counts` in range


class Subset(msgspec.Struct, frozen=True, order=True, array_like=True):
    """The definition of a set of rows in which a result describes a column.

    Attributes:
        column: The described column, such as the outcome of a regression.
        conditions: The comparisons that the rows meet.
        complete: The columns in which the rows have a value. Columns without any empty cell are omitted.
        is_exact: Whether the total of `column` in these rows follows from the result. An odds ratio that is adjusted
            for a continuous variable depends on every row's value, so it reveals no such total.
    """

    column: str
    conditions: Term
    complete: tuple[str, ...]
    is_exact: bool = True

    def __str__(self) -> str:
        complete = [f"a value in {format_names(self.complete, conjunction='and')}"] if self.complete else []
        criteria = " and ".join([_describe_cell(self.conditions), *complete] if self.conditions else complete)
        return f"the rows with {criteria}" if criteria else "all rows"


class SubsetHistory:
    """The subsets of one dataset that earlier fits have described. Raises `UsageError` if its file is damaged."""

    def __init__(self, network: str, dataset: str) -> None:
        self._file = JsonFile(
            network_folder(network) / "fits.json",
            dict[str, list[Subset]],
            lock=".questions.lock",
            deletion_warning="If you delete it, a later fit could be compared with an earlier one to reveal a row.",
        )
        self._dataset = dataset
        self.subsets = (self._file.read() or {}).get(dataset, [])

    def record(self, subsets: Iterable[Subset]) -> None:
        """Store further subsets. Raises `FitError` if another fit has stored some since this history was read."""
        with self._file.locked() as stored:
            if (stored or {}).get(self._dataset, []) != self.subsets:
                raise FitError("another fit on the same data is in progress. Try again.")
            self.subsets = list(dict.fromkeys((*self.subsets, *subsets)))
            self._file.write({**(stored or {}), self._dataset: self.subsets})


class DisclosureGuard:
    """The disclosure checks of one owner for one fit.

    Attributes:
        mask: The local rows that the fit uses, which have a value in all required columns.
        complete: The required columns that have empty cells at some owner.
        count: The number of used rows over all owners. Set by `check_cells`, like `dropped` and `notes`.
        min_owners: The number of owners that must have usable rows. `check_cells` raises it to the owners' maximum.
    """

    def __init__(self, rows: LocalRows, required: Sequence[str], history: SubsetHistory, min_owners: int) -> None:
        self.rows = rows
        self.mask = rows.has_values(required)
        self.complete = tuple(sorted(name for name in set(required) if rows.missing[name]))
        self.min_owners = min_owners
        self.count = self.dropped = 0
        self.notes: list[str] = []
        self._history = history
        self._subsets: list[Subset] = []
        self._cached_bits: dict[Subset, tuple[int, int]] = {}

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
        self, cells: Iterable[Term], variables: Iterable[Variable], subsets: Iterable[Subset] = ()
    ) -> Program[dict[Term, int]]:
        """Return the number of rows in each cell, or raise `FitError` if there are too few rows or owners.

        Args:
            variables: The discrete variables of the cells. Every row must have one of their known values.
            subsets: Subsets to check as in `check_subsets`, which takes one sum less here.
        """
        unique = list(dict.fromkeys(cells))
        if len(unique) > MAX_CELLS:
            raise FitError(f"the formula has more than {MAX_CELLS} categories and combinations. Use fewer terms.")
        levels = {variable: found for variable in variables if (found := self.rows.levels(variable))}
        used = int(self.mask.sum())
        unknown = [used - sum(int(self.select([level]).sum()) for level in found) for found in levels.values()]
        sizes = [int(self.select(cell).sum()) for cell in unique]
        new = list(dict.fromkeys(subsets))
        totals, messages = yield from add_and_share(
            [used, len(self.mask) - used, int(used >= MIN_ROWS), *unknown, *sizes],
            (self.min_owners, self._find_suspects(new)),
            tuple[int, list[Subset]],
        )
        self.count, self.dropped, owners, *counts = map(int, totals)
        self.min_owners = max(self.min_owners, *(minimum for minimum, _ in messages))
        empty_cells = format_names(
            [f"{name} ({self.rows.missing[name]})" for name in self.complete], len(self.complete)
        )
        if owners < self.min_owners:
            cause = f" These columns have empty cells: {empty_cells}." if empty_cells else ""
            raise FitError(
                f"only {owners} of the required {self.min_owners} owners have at least {MIN_ROWS} usable rows, so the "
                f"result would reveal the values of single owners.{cause}"
            )
        if self.dropped:
            self.notes.append(
                f"Dropped {self.dropped} of {pluralize(self.count + self.dropped, 'row')} because of empty cells in "
                f"{empty_cells}."
            )
        if owners < len(messages):
            self.notes.append(f"Only {owners} of the {len(messages)} owners have {MIN_ROWS} or more usable rows.")
        for variable, count in zip(levels, counts, strict=False):
            if count:
                example = f"I({quote(variable.column)} == {quote(levels[variable][0].argument)})"
                raise FitError(
                    f"column {variable.column!r} has a rare value, which occurs in fewer than {MIN_ROWS} rows of each "
                    f"owner and could identify a row. Compare one value with the rest, as in {example}, or let the "
                    "owners merge or declare the categories."
                )
        size_by_cell = dict(zip(unique, counts[len(levels) :], strict=True))
        for cell, count in size_by_cell.items():
            # Treating no row differently from few rows would let a series of thresholds find a column's maximum.
            if is_small(count) or (not count and len(cell) == 1 and self.rows.is_threshold(cell[0])):
                raise FitError(
                    f"fewer than {MIN_ROWS} rows have {_describe_cell(cell)}, so the result could reveal them. "
                    "Remove the term from the formula, or use larger categories."
                )
        yield from self._compare_subsets(new, (suspects for _, suspects in messages))
        return size_by_cell

    def check_subsets(self, subsets: Iterable[Subset]) -> Program[None]:
        """Raise `FitError` if a subset nearly equals another one of this call, or one of an earlier fit."""
        new = list(dict.fromkeys(subsets))
        _, suspects = yield from add_and_share([], self._find_suspects(new), list[Subset])
        yield from self._compare_subsets(new, suspects)

    def find_near_earlier(self, candidates: Sequence[Subset]) -> Program[set[Subset]]:
        """Return the candidates that nearly equal a subset of an earlier fit. Pass the ones that are used to `add`."""
        earlier = set(self._history.subsets)
        new = [subset for subset in candidates if subset not in earlier]
        _, suspects = yield from add_and_share([], self._find_suspects(new, only_earlier=True), list[Subset])
        return {subset for subset, _ in (yield from self._near_pairs(candidates, suspects))}

    def add(self, subsets: Iterable[Subset]) -> None:
        """Add subsets that have passed `find_near_earlier`, and that are known to differ enough from each other."""
        self._subsets += subsets

    def record(self) -> None:
        """Store the checked subsets. A further sum must follow, so that all owners learn of a failure."""
        self._history.record(self._subsets)

    def _find_suspects(self, new: Sequence[Subset], *, only_earlier: bool = False) -> list[Subset]:
        """Return the subsets that nearly equal a new one in this owner's rows.

        A pair that differs in only a few rows overall also does so at some owner, so no other pair must be summed.
        """
        return [
            other
            for other in dict.fromkeys((*self._history.subsets, *(() if only_earlier else new)))
            if any(is_small(self._difference(*pair)) for pair in _pair_by_column(new, other))
        ]

    def _compare_subsets(self, new: Sequence[Subset], suspects: Iterable[list[Subset]]) -> Program[None]:
        if near := (yield from self._near_pairs(new, suspects)):
            subset, other = min(near, key=lambda pair: len(pair[0].conditions) + len(pair[1].conditions))
            raise FitError(_near_subsets_message(subset, other, other in new))
        self._subsets += new

    def _near_pairs(
        self, new: Sequence[Subset], suspects: Iterable[list[Subset]]
    ) -> Program[list[tuple[Subset, Subset]]]:
        pairs = [pair for other in sorted(set(chain(*suspects))) for pair in _pair_by_column(new, other)]
        if len(pairs) > _MAX_PAIRS:  # nearly all sets are close at a small owner, but the other owners rule most out
            close = [index for index, pair in enumerate(pairs) if self._difference(*pair) < MIN_ROWS]
            _, shortlists = yield from add_and_share([], [close] * (len(close) <= _MAX_SHORTLIST), list[list[int]])
            pairs = [pairs[index] for index in sorted(set(range(len(pairs))).intersection(*chain(*shortlists)))]
        # A large difference becomes a random one, which hides the small differences of other owners in the total.
        differences = [
            count if (count := self._difference(*pair)) < MIN_ROWS else MIN_ROWS + secrets.randbelow(_MAX_NOISE)
            for pair in pairs
        ]
        totals = (yield from add_counts(differences)) if pairs else []
        return [pair for pair, total in zip(pairs, totals, strict=True) if is_small(total)]

    def _difference(self, first: Subset, second: Subset) -> int:
        """Return the number of local rows that are in only one of two subsets."""
        (members, complete), (other_members, other_complete) = self._bits(first), self._bits(second)
        differing = members ^ other_members
        if first.conditions and not (first.is_exact and second.is_exact):
            differing &= complete & other_complete
        return differing.bit_count()

    def _bits(self, subset: Subset) -> tuple[int, int]:
        """Return the local members of a subset and its complete rows, with one bit per row."""
        if subset not in self._cached_bits:
            complete = self.rows.has_values(subset.complete)
            masks = complete & self.rows.matches(subset.conditions), complete
            members, complete_rows = (int.from_bytes(np.packbits(mask).tobytes()) for mask in masks)
            self._cached_bits[subset] = members, complete_rows
        return self._cached_bits[subset]


def _pair_by_column(subsets: Iterable[Subset], other: Subset) -> list[tuple[Subset, Subset]]:
    key = match_key(other.column)
    return [(subset, other) for subset in subsets if match_key(subset.column) == key]


def _describe_cell(cell: Term) -> str:
    """Describe a small cell. Naming all values of a combination would reveal the values of its few rows."""
    if len(cell) == 1:
        return str(cell[0])
    return f"certain values of {format_names(list(dict.fromkeys(v.column for v in cell)), conjunction='and')}"


def is_small(count: float) -> bool:
    """Return whether a number of rows is too small to be described. An empty set reveals no row."""
    return 0 < count < MIN_ROWS


def warn_of_selection(counts: Iterable[int]) -> list[str]:
    """Return a note if one of the counts of outcomes may have passed the minimum only by chance."""
    note = (
        f"A group has fewer than {_RARELY_SELECTED} events or non-events, and a fit with fewer than {MIN_ROWS} is "
        "refused. The count may have passed that limit only by chance, so the intervals and p-values are unreliable."
    )
    return [note] if any(MIN_ROWS <= count < _RARELY_SELECTED for count in counts) else []


def _near_subsets_message(subset: Subset, other: Subset, is_same_fit: bool) -> str:
    lacking = [quote(name) for name in other.complete if match_key(name) not in map(match_key, subset.complete)]
    if is_same_fit:
        fix = "Remove one of the two terms."
    elif subset.conditions != other.conditions:
        fix = "Use the same thresholds as in the earlier fit."
    elif lacking:
        fix = "To use the same rows as before, add to the formula:" + "".join(f" + complete({n})" for n in lacking)
    else:
        fix = "Leave out the new columns with empty cells, or add complete(NAME) for a column with more empty cells."
    return (
        f"this fit describes {subset.column!r} in {subset}, and {'also' if is_same_fit else 'an earlier fit did so'} "
        f"in {other}. These sets differ in fewer than {MIN_ROWS} rows, which a comparison could reveal. {fix}"
    )
