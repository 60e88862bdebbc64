"""Stores which rows and terms earlier fits and statistics have described, so that a new one is checked with them.

networks/NAME.statistics/fits.json       the subsets of earlier answers, by dataset
networks/NAME.statistics/fits.key.json   the secret that decides which rows are withheld
"""

import hashlib
import math
import secrets
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

import msgspec
import numpy as np

from p2pfl.fits.pooling.agreement import LocalTable
from p2pfl.fits.pooling.columns import DRAW, TRAINED, LocalRows, Mask
from p2pfl.fits.pooling.sums import Floats, Program, share_list
from p2pfl.fits.requests.formula import Term, Variable
from p2pfl.fits.requests.plan import DerivedColumn, source_columns
from p2pfl.fits.requests.request import FitError
from p2pfl.printable import format_names
from p2pfl.specs.matching import match_key
from p2pfl.storage.files.home import network_folder
from p2pfl.storage.files.json_file import JsonFile

LOG_RANK_PREFIX = "log-rank test of "  # with a time column, the name under which such a test is recorded
TRAINED_ROWS = (Variable(TRAINED, "==", "1"),)
_MIGRATED = "\0migrated"  # after the name of a dataset, the key of the subsets that earlier releases have described
_DELETION_WARNING = "If you delete it, a later answer could be compared with an earlier one to reveal a row."


class Subset(msgspec.Struct, frozen=True, order=True, array_like=True, dict=True):
    """The definition of a set of rows in which a result describes a column. Earlier releases have the first 4 fields.

    Attributes:
        column: The described column, such as the outcome of a regression.
        conditions: The comparisons that select the set among the rows of the fit.
        complete: The columns in which the rows of the fit have a value. Columns without any empty cell are omitted.
        is_exact: Whether the total of `column` in these rows follows from the result alone. An odds ratio that is
            adjusted for a continuous variable depends on every row's value, so it gives no such total.
        criteria: The comparisons that the rows of the fit meet.
        factors: The variables whose product weights each row in the total.
        derived: The definitions of the derived columns among all these names.
        is_centered: Whether each owner subtracts its mean from the weights, as a model that adjusts for site does.
        version: A label that the fits share whose columns no amendment has changed in between.
        stamps: The `match_key` and the agreed `ColumnDescription.stamp` of each column of the fit.
        is_query: Whether the result is that of a statistics query.
    """

    column: str
    conditions: Term
    complete: tuple[str, ...]
    is_exact: bool = True
    criteria: Term = ()
    factors: Term = ()
    derived: tuple[DerivedColumn, ...] = ()
    is_centered: bool = False
    version: str = ""
    stamps: tuple[tuple[str, str], ...] = ()
    is_query: bool = False

    @cached_property
    def key(self) -> str:
        """The identifier of the described column, which a derived column shares with its source."""
        return self._key_of(self.column)

    @cached_property
    def is_total(self) -> bool:
        """Whether the subset stands for a total of its column. One that the column itself selects is only a count."""
        is_count = any(self._key_of(each.column) == self.key for each in self.conditions)
        return not is_count and not self.column.startswith(LOG_RANK_PREFIX)

    @cached_property
    def hidden_criteria(self) -> Term:
        """The criteria that the owners have added to those of the plan."""
        return tuple(each for each in self.criteria if each.column in (DRAW, TRAINED))

    def upgraded(self, table: LocalTable) -> "Subset":
        """Fill in the rows and the version, if an earlier release stored this subset in the grid without them."""
        if self.version or not table.version:
            return self
        return msgspec.structs.replace(self, criteria=TRAINED_ROWS, version=table.first_version)

    def is_covered_by(self, others: Iterable["Subset"]) -> bool:
        """Return whether one of the `others` defines the same total as this subset, which is that of a query."""
        return any(
            each._is_plain_total() and each._restrictions() == self._restrictions()
            for each in others
            if match_key(each.column) == each.key == self.key
        )

    def _is_plain_total(self) -> bool:
        """Return whether this is an unweighted total over all rows of its fit."""
        return not (self.conditions or self.factors or self.is_centered)

    def _restrictions(self) -> set[Variable]:
        """Return what the rows must meet, apart from having a value in the described column."""
        complete = (Variable(name, "!=", "") for name in self.complete)
        return {each for each in (*self.criteria, *complete) if each.argument or match_key(each.column) != self.key}

    def _key_of(self, column: str) -> str:
        """Return the `match_key` of a column, or that of its last source if it is derived."""
        return match_key(source_columns([column], self.derived)[-1])

    def __str__(self) -> str:
        parts = [str(each) for each in self.criteria if each.argument and each not in self.hidden_criteria]
        if self.conditions:
            parts.append(describe_cell(self.conditions))
        nonempty = [each.column for each in self.criteria if not each.argument]  # criteria of the form `column != ""`
        complete = list(dict.fromkeys((*nonempty, *self.complete)))
        if complete:
            parts.append(f"a value in {format_names(complete, conjunction='and')}")
        return f"the rows with {' and '.join(parts)}" if parts else "all rows"


def query_subset(column: str, criteria: Term, version: str = "") -> Subset:
    """Return the subset in which a statistics query describes a column, without stamps."""
    return Subset(column, (), (), criteria=(*criteria, Variable(column, "!=", "")), version=version, is_query=True)


def describe_cell(cell: Term) -> str:
    """Describe a small cell. Naming all values of a combination would reveal the values of its few rows."""
    if len(cell) == 1:
        return str(cell[0])
    return f"certain values of {format_names(list(dict.fromkeys(v.column for v in cell)), conjunction='and')}"


class SubsetHistory:
    """The subsets of one dataset that earlier answers have described. Raises `UsageError` if its file is damaged."""

    def __init__(self, network: str, dataset: str) -> None:
        folder = network_folder(network)
        lock = ".questions.lock"
        self._file = JsonFile(
            folder / "fits.json", dict[str, list[Subset]], lock=lock, deletion_warning=_DELETION_WARNING
        )
        self._key_file = JsonFile(folder / "fits.key.json", bytes, lock=lock, deletion_warning=_DELETION_WARNING)
        self._dataset = dataset
        self.subsets = (self._file.read() or {}).get(dataset, [])

    def record(self, subsets: Iterable[Subset]) -> None:
        """Store further subsets. Raises `FitError` if another request has meanwhile described one of their columns."""
        new = list(subsets)
        with self._file.locked() as stored:
            current = (stored or {}).get(self._dataset, [])
            unseen = set(current).difference(self.subsets, new)
            if {each.key for each in unseen} & {each.key for each in new}:
                raise FitError("another fit or query on the same columns is in progress. Try again.")
            self.subsets = list(dict.fromkeys((*self.subsets, *new)))
            self._file.write({**(stored or {}), self._dataset: list(dict.fromkeys((*current, *new)))})

    def migrate(self, find_queries: Callable[[], Iterable[Subset]]) -> None:
        """Add the statistics queries that earlier releases did not store here. Only the first call has an effect."""
        with self._file.locked() as stored:
            datasets = stored or {}
            self.subsets = datasets.get(self._dataset, [])
            if self._dataset + _MIGRATED not in datasets:
                queries = [each for each in find_queries() if not each.is_covered_by(self.subsets)]
                self.subsets = [*queries, *self.subsets]
                self._file.write({**datasets, self._dataset: self.subsets, self._dataset + _MIGRATED: self.subsets})

    def columns_of_earlier_releases(self) -> set[str]:
        """Return the `match_key` of each column by which an earlier release has counted or selected rows.

        That release counted only the categories that this owner has declared. Later answers must do the same, or their
        difference would be this owner's count of another category.
        """
        columns: list[str] = []
        for subset in (self._file.read() or {}).get(self._dataset + _MIGRATED, []):
            variables = (*subset.conditions, *subset.criteria, *subset.factors)
            columns += source_columns([subset.column, *(each.column for each in variables)], subset.derived)
        return set(map(match_key, columns))

    def draw(self, patients: Sequence[str]) -> Floats:
        """Return a secret random number from 0 to 1 for each patient ID, which is the same in every call."""
        with self._key_file.locked() as key:
            if key is None:
                key = secrets.token_bytes(32)
                self._key_file.write(key)
        digests = (hashlib.blake2b(id.encode(errors="replace"), digest_size=4, key=key).digest() for id in patients)
        return np.array([int.from_bytes(digest) / 2**32 for digest in digests])


@dataclass(frozen=True)
class _RowBits:
    """Two sets of local rows with one bit per row, so that many pairs of subsets can be compared quickly."""

    members: int  # the rows of a subset
    complete: int  # the rows with a value in all of its `complete` columns


def _pack_mask(mask: Mask) -> int:
    """Convert a mask to an integer with one bit per row."""
    return int.from_bytes(np.packbits(mask).tobytes())


def _unpack_mask(bits: int, row_count: int) -> Mask:
    """Convert the result of `_pack_mask` back to a mask."""
    packed = np.frombuffer(bits.to_bytes(math.ceil(row_count / 8)), np.uint8)
    return np.unpackbits(packed, count=row_count).astype(bool)


class Answers:
    """The subsets that all owners' earlier answers and the checked fits of the current plan describe.

    Attributes:
        subsets: These subsets in the order of their answers, which is the same at all owners.
        version: The `LocalTable.version` of the current rows.
    """

    def __init__(self, rows: LocalRows, earlier: Iterable[Subset], version: str) -> None:
        self.subsets = list(earlier)
        self.version = version
        self._rows = rows
        self._rows_by_derived: dict[tuple[DerivedColumn, ...], LocalRows] = {(): rows}
        self._bits: dict[Subset, _RowBits] = {}

    def about(self, keys: Iterable[str]) -> list[Subset]:
        """Return the subsets that describe any of some columns."""
        wanted = set(keys)
        return [subset for subset in self.subsets if subset.key in wanted]

    def version_for(self, stamps: Mapping[str, str]) -> str:
        """Return the oldest version since which no answer has seen other values in some columns, given their stamps."""
        outdated = {each.version for each in self.subsets if self._is_outdated(each, stamps)}
        newest_first = reversed(dict.fromkeys(each.version for each in self.subsets))
        oldest = self.version
        for version in newest_first:
            if version in outdated:
                break
            oldest = version
        return oldest

    def spans_amendment(self, subsets: Sequence[Subset]) -> bool:
        """Return whether a column may have had different values for some subsets of one described column."""
        stamps = {subset.key: "" for subset in subsets}
        stamps.update(item for subset in subsets for item in subset.stamps)
        return any(self._is_outdated(subset, stamps) for subset in subsets)

    def _is_outdated(self, subset: Subset, stamps: Mapping[str, str]) -> bool:
        """Return whether a column may have been amended since a subset was recorded, given the current stamps."""
        if subset.stamps:
            return any(stamps.get(name, stamp) != stamp for name, stamp in subset.stamps)
        if subset.is_query and subset.key not in stamps:
            return False
        return subset.version != self.version

    def withheld_rows(self, subsets: Iterable[Subset]) -> Mask:
        """Return the local rows that some of the subsets withhold at random."""
        random_criteria = {criterion for subset in subsets for criterion in subset.criteria if criterion.column == DRAW}
        return ~self._rows.matches(random_criteria)

    def weights(self, subset: Subset) -> Floats:
        """Return the weight of each local row in the total that a subset stands for."""
        rows = self._rows_for(subset)
        members, selected = self._masks(subset)
        weights = np.prod([members.astype(float), *map(rows.value, subset.factors)], axis=0)
        if subset.is_centered and selected.any():
            weights[selected] -= weights[selected].mean()
        return np.asarray(weights)

    def difference(self, first: Subset, second: Subset) -> int:
        """Return the number of local patients with a row that is in only one of two subsets."""
        if first.is_total != second.is_total and (first.is_query or second.is_query):
            return 0  # a count of rows cannot be subtracted from a total of their values
        first_bits = self._as_bits(first)
        second_bits = self._as_bits(second)
        is_exact = first.is_exact and second.is_exact
        # A few withheld rows in a category change only its count, and nobody knows which rows they are.
        is_blurred = not first.is_total and first.hidden_criteria != second.hidden_criteria
        is_same_cell = bool(first.conditions) and first.conditions == second.conditions
        if is_same_cell and (is_blurred or not is_exact):
            return 0  # left to the comparison of all rows of the two fits, and to the leverage check
        differing = first_bits.members ^ second_bits.members
        if first.conditions and not is_exact:
            differing &= first_bits.complete & second_bits.complete
        if self._rows.patients is None:
            return differing.bit_count()
        return self._rows.count(_unpack_mask(differing, len(self._rows.frame)))

    def _rows_for(self, subset: Subset) -> LocalRows:
        """Return the local rows with the derived columns of a subset. The result is cached."""
        if subset.derived not in self._rows_by_derived:
            self._rows_by_derived[subset.derived] = self._rows.with_derived(subset.derived)
        return self._rows_by_derived[subset.derived]

    def _masks(self, subset: Subset) -> tuple[Mask, Mask]:
        """Return the local members of a subset, and all rows of its fit."""
        rows = self._rows_for(subset)
        selected = rows.has_values(subset.complete) & rows.matches(subset.criteria)
        return selected & rows.matches(subset.conditions), selected

    def _as_bits(self, subset: Subset) -> _RowBits:
        """Return the members of a subset and the complete rows, with one bit per row."""
        if subset not in self._bits:
            members, _ = self._masks(subset)
            complete = self._rows_for(subset).has_values(subset.complete)
            self._bits[subset] = _RowBits(_pack_mask(members), _pack_mask(complete))
        return self._bits[subset]


def load_answers(history: SubsetHistory, table: LocalTable, rows: LocalRows, keys: Collection[str]) -> Program[Answers]:
    """Return all owners' earlier answers about some columns, given their `Subset.key`s."""
    own = [subset.upgraded(table) for subset in history.subsets if subset.key in keys]
    earlier = yield from share_list(own, list[Subset])
    return Answers(rows, earlier, table.version)
