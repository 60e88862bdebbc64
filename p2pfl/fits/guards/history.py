"""Stores which rows and terms earlier fits and statistics have described, so that a new one is checked with them.

networks/NAME.statistics/fits.json       the subsets of earlier answers, by dataset
networks/NAME.statistics/fits.key.json   the secret that decides which rows are withheld
networks/NAME.statistics/contents.json   this machine's part of each column that the owners have agreed on, by its stamp
"""

import hashlib
import math
import secrets
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import chain

import msgspec
import numpy as np

from p2pfl.fits.guards.changes import MIN_HIDING_CHANGES, ColumnContent, hash_cells, summarize_content
from p2pfl.fits.pooling.agreement import LocalTable, combine_content_hashes
from p2pfl.fits.pooling.columns import RANDOM_DRAW, TRAINED, LocalRows, Mask, find_cells
from p2pfl.fits.pooling.sums import Floats, Program, share_list
from p2pfl.fits.requests.formula import Term, Variable, nonempty_test
from p2pfl.fits.requests.plan import DerivedColumn, source_columns
from p2pfl.fits.requests.request import FitError
from p2pfl.migrations.answers import import_logged_queries, imported_subsets, missing_subset_fields
from p2pfl.printable import format_names
from p2pfl.specs.matching import match_key
from p2pfl.storage.files.home import network_folder
from p2pfl.storage.files.json_file import JsonFile

LOG_RANK_PREFIX = "log-rank test of "  # with a time column, the name under which such a test is recorded
TRAINED_ROWS = (Variable(TRAINED, "==", "1"),)
_UNKNOWN_HASH = ""
_LOCK = ".questions.lock"
_DELETION_WARNING = "If you delete it, a later answer could be compared with an earlier one to reveal a row."


class Subset(msgspec.Struct, frozen=True, order=True, array_like=True, dict=True):
    """The definition of a set of rows in which a result describes a column.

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
    def column_key(self) -> str:
        """The identifier of the described column, which a derived column shares with its source."""
        return self._key_of(self.column)

    @cached_property
    def is_total(self) -> bool:
        """Whether the answer reveals a sum of the column's values in these rows.

        If the rows are selected by the column itself, as in "age > 60" for age, it reveals only their number. A
        log-rank test reveals no sum either.
        """
        is_count = any(self._key_of(each.column) == self.column_key for each in self.conditions)
        return not is_count and not self.column.startswith(LOG_RANK_PREFIX)

    @cached_property
    def protective_criteria(self) -> Term:
        """The criteria that the guards have added: to withhold rows at random, or to use only the training rows."""
        return tuple(each for each in self.criteria if each.column in (RANDOM_DRAW, TRAINED))

    @property
    def is_weighted(self) -> bool:
        """Whether each row is weighted by the product of some variables."""
        return bool(self.factors)

    @property
    def has_squared_factor(self) -> bool:
        """Whether a variable occurs more than once in the product that weights each row."""
        return len(set(self.factors)) < len(self.factors)

    @property
    def nonempty_columns(self) -> list[str]:
        """The columns in which the rows must have a value, without repetitions."""
        tested = [each.column for each in self.criteria if each.is_nonempty_test]
        return list(dict.fromkeys((*tested, *self.complete)))

    @property
    def value_criteria(self) -> Term:
        """The criteria that compare a column with a value, such as "age >= 18"."""
        return tuple(each for each in self.criteria if not each.is_nonempty_test)

    def changed_columns(self, current_hashes: Mapping[str, str]) -> list[str]:
        """Return the columns whose current content hash differs from the one recorded in `stamps`."""
        return [name for name, recorded in self.stamps if name in current_hashes and current_hashes[name] != recorded]

    def in_current_format(self, table: LocalTable) -> "Subset":
        """Return the subset with the fields that its stored form may lack."""
        if not table.version:  # only the tables that grid nodes serve have versions
            return self
        return msgspec.structs.replace(self, **missing_subset_fields(self.version, table.first_version, TRAINED_ROWS))

    def is_covered_by(self, others: Iterable["Subset"]) -> bool:
        """Return whether one of the `others` already gives this query's total: the same column in the same rows."""
        for other in others:
            # A derived column has the key of its source, so the name must match too.
            is_same_column = other.column_key == self.column_key and match_key(other.column) == self.column_key
            if is_same_column and other._is_plain_total() and other._row_requirements() == self._row_requirements():
                return True
        return False

    def _is_plain_total(self) -> bool:
        """Return whether this is an unweighted total over all rows of its fit."""
        return not (self.conditions or self.factors or self.is_centered)

    def _row_requirements(self) -> set[Variable]:
        """Return what the rows must meet, apart from having a value in the described column."""
        requirements = {*self.criteria, *map(nonempty_test, self.complete)}
        implied = {each for each in requirements if each.is_nonempty_test and match_key(each.column) == self.column_key}
        return requirements - implied

    def _key_of(self, column: str) -> str:
        """Return the normalized name of a column, or of its source if it is derived. A duration uses its last end."""
        return match_key(source_columns([column], self.derived)[-1])

    def __str__(self) -> str:
        parts = [str(each) for each in self.value_criteria if each not in self.protective_criteria]
        if self.conditions:
            parts.append(describe_cell(self.conditions))
        if self.nonempty_columns:
            parts.append(f"a value in {format_names(self.nonempty_columns, conjunction='and')}")
        return f"the rows with {' and '.join(parts)}" if parts else "all rows"


def query_subset(column: str, criteria: Term, version: str = "") -> Subset:
    """Return the subset that a statistics query describes: the rows that meet the criteria and have a value."""
    return Subset(
        column, conditions=(), complete=(), criteria=(*criteria, nonempty_test(column)), version=version, is_query=True
    )


def describe_cell(cell: Term) -> str:
    """Describe a small cell. Naming all values of a combination would reveal the values of its few rows."""
    if len(cell) == 1:
        return str(cell[0])
    return f"certain values of {format_names(list(dict.fromkeys(v.column for v in cell)), conjunction='and')}"


class SubsetHistory:
    """The subsets of one dataset that earlier answers have described. Raises `UsageError` if its file is damaged."""

    def __init__(self, network: str, dataset: str) -> None:
        folder = network_folder(network)
        self._file = _subsets_file(network)
        self._key_file = JsonFile(folder / "fits.key.json", bytes, lock=_LOCK, deletion_warning=_DELETION_WARNING)
        self._contents_file = JsonFile(
            folder / "contents.json", dict[str, list[ColumnContent]], lock=_LOCK, deletion_warning=_DELETION_WARNING
        )
        self._dataset = dataset
        self.subsets = (self._file.read() or {}).get(dataset, [])

    def record(self, subsets: Iterable[Subset]) -> None:
        """Store further subsets. Raises `FitError` if a concurrent request has described one of their columns."""
        new = list(subsets)
        with self._file.locked() as stored:
            on_disk = (stored or {}).get(self._dataset, [])
            added_by_others = set(on_disk).difference(self.subsets, new)
            if {each.column_key for each in added_by_others} & {each.column_key for each in new}:
                raise FitError("another fit or query on the same columns is in progress. Try again.")
            self.subsets = list(dict.fromkeys((*self.subsets, *new)))
            self._file.write({**(stored or {}), self._dataset: list(dict.fromkeys((*on_disk, *new)))})

    def columns_with_own_categories(self) -> set[str]:
        """Return the `match_key` of each column by which an imported answer has counted or selected rows.

        That answer counted only the categories that this owner has declared. Later answers must do the same, or their
        difference would be this owner's count of another category.
        """
        columns: list[str] = []
        for subset in imported_subsets(self._file, self._dataset):
            variables = (*subset.conditions, *subset.criteria, *subset.factors)
            columns += source_columns([subset.column, *(each.column for each in variables)], subset.derived)
        return set(map(match_key, columns))

    def draw(self, patients: Sequence[str]) -> Floats:
        """Return a secret random number from 0 to 1 for each patient ID, which is the same in every call."""
        key = self._load_key()
        digests = (hashlib.blake2b(id.encode(errors="replace"), digest_size=4, key=key).digest() for id in patients)
        return np.array([int.from_bytes(digest) / 2**32 for digest in digests])

    def with_stamps(self, table: LocalTable, columns: Iterable[str]) -> LocalTable:
        """Return a peer's table with the stamps of some columns, by which later answers notice that they changed.

        A peer's dataset is named after its file, so the answers about these columns in a renamed file are added first.
        """
        key = self._load_key()
        stamps = {}
        for name in columns:
            self._add_answers_of_copies(name, own_content(table, name))
            content = hash_cells(find_cells(table.frame, name)).astype("<u8").tobytes()
            stamps[match_key(name)] = hashlib.blake2b(content, digest_size=8, key=key, person=b"stamp").hexdigest()
        return replace(table, stamps=stamps)

    def _add_answers_of_copies(self, column: str, content: ColumnContent) -> None:
        """Record the subsets of other datasets whose answers have used this column with nearly the same content."""
        known = self._contents_file.read() or {}
        copied = []
        for subset in chain.from_iterable((self._file.read() or {}).values()):
            stamp = dict(subset.stamps).get(match_key(column), "")
            is_near = any(content.count_changed_rows(each) < MIN_HIDING_CHANGES for each in known.get(stamp, ()))
            if is_near and subset not in self.subsets:
                copied.append(subset)
        if copied:
            self.record(copied)

    def record_contents(self, contents: Mapping[str, ColumnContent]) -> None:
        """Store this owner's part of some columns, by their joint stamps. The dataset's name plays no role."""
        with self._contents_file.locked() as stored:
            known = stored or {}
            for stamp, content in contents.items():
                known[stamp] = list(dict.fromkeys((*known.get(stamp, ()), content)))
            self._contents_file.write(known)

    def count_changed_rows(self, current: ColumnContent, stamps: Sequence[str]) -> list[int]:
        """Count this owner's changes of a column since each joint stamp, or 0 if it has had no part in that one."""
        known = self._contents_file.read() or {}
        # Several owners can share a machine, and the nearest content is then this owner's.
        return [min(map(current.count_changed_rows, known.get(stamp, ())), default=0) for stamp in stamps]

    def _load_key(self) -> bytes:
        with self._key_file.locked() as key:
            if key is None:
                key = secrets.token_bytes(32)
                self._key_file.write(key)
        return key


def open_history(network: str, dataset: str, version: str = "", criteria: Term = ()) -> SubsetHistory:
    """Return the history of a dataset. The first call imports the queries that only the release log lists.

    Call this before the current request is logged, or it would be imported as answered even if it is refused.

    Args:
        version: The `LocalTable.version` of the current rows.
        criteria: The comparisons that select the rows of a statistics query.
    """

    def make_subset(column: str, queried_version: str) -> Subset:
        return query_subset(column, criteria, queried_version)

    import_logged_queries(_subsets_file(network), network, dataset, version, make_subset)
    return SubsetHistory(network, dataset)


def _subsets_file(network: str) -> JsonFile[dict[str, list[Subset]]]:
    path = network_folder(network) / "fits.json"
    return JsonFile(path, dict[str, list[Subset]], lock=_LOCK, deletion_warning=_DELETION_WARNING)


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


def _can_be_subtracted(first: Subset, second: Subset) -> bool:
    """Return whether the difference between the answers about two subsets describes the rows in which they differ."""
    involves_query = first.is_query or second.is_query
    if involves_query and first.is_total != second.is_total:
        return False  # one is a count of rows, and the other a total of their values
    is_same_category = bool(first.conditions) and first.conditions == second.conditions
    if is_same_category:
        return _can_subtract_within_category(first, second)
    return True


def _can_subtract_within_category(first: Subset, second: Subset) -> bool:
    """Return whether two answers about the same category, such as "sex == f", have a revealing difference."""
    is_count = not first.is_total
    withhold_different_rows = first.protective_criteria != second.protective_criteria
    if is_count and withhold_different_rows:
        return False  # the difference counts withheld rows, and nobody knows which rows they are
    # An inexact answer, such as an odds ratio that is adjusted for age, gives no total that could be subtracted.
    return first.is_exact and second.is_exact


class Answers:
    """The subsets that all owners' earlier answers and the checked fits of the current plan describe.

    Attributes:
        subsets: These subsets in the order of their answers, which is the same at all owners.
        version: The `LocalTable.version` of the current rows, or among peers a hash of the requested columns.
    """

    def __init__(self, rows: LocalRows, earlier: Iterable[Subset], version: str) -> None:
        self.subsets = list(earlier)
        self.version = version
        self._rows = rows
        self._rows_by_derived: dict[tuple[DerivedColumn, ...], LocalRows] = {(): rows}
        self._bits: dict[Subset, _RowBits] = {}

    def subsets_about(self, keys: Iterable[str]) -> list[Subset]:
        """Return the subsets that describe any of some columns."""
        wanted = set(keys)
        return [subset for subset in self.subsets if subset.column_key in wanted]

    def oldest_unchanged_version(self, current_hashes: Mapping[str, str]) -> str:
        """Return the oldest data version since which some columns are unchanged, given their current content hashes."""
        outdated = {each.version for each in self.subsets if self._is_outdated(each, current_hashes)}
        newest_first = reversed(dict.fromkeys(each.version for each in self.subsets))
        oldest = self.version
        for version in newest_first:
            if version in outdated:
                break
            oldest = version
        return oldest

    def spans_amendment(self, subsets: Sequence[Subset]) -> bool:
        """Return whether the data may have changed between the answers behind some subsets, given oldest first."""
        # `_is_outdated` considers only the listed columns, so list the described ones even if no hash was recorded.
        latest_hashes = {subset.column_key: _UNKNOWN_HASH for subset in subsets}
        for subset in subsets:
            latest_hashes.update(subset.stamps)
        return any(self._is_outdated(subset, latest_hashes) for subset in subsets)

    def _is_outdated(self, subset: Subset, current_hashes: Mapping[str, str]) -> bool:
        """Return whether one of the columns in `current_hashes` may have changed since a subset was recorded."""
        has_recorded_hashes = bool(subset.stamps)
        if has_recorded_hashes:
            return bool(subset.changed_columns(current_hashes))
        if subset.is_query and subset.column_key not in current_hashes:  # a query depends only on its own column
            return False
        return subset.version != self.version  # any change of the data may have affected the columns

    def withheld_rows(self, subsets: Iterable[Subset]) -> Mask:
        """Return the local rows that some of the subsets withhold at random."""
        random_criteria = {
            criterion for subset in subsets for criterion in subset.criteria if criterion.column == RANDOM_DRAW
        }
        kept_by_all = self._rows.matches(random_criteria)
        return ~kept_by_all

    def weights(self, subset: Subset) -> Floats:
        """Return each local row's weight in a subset's total: the product of the factors for members, and else 0.

        A centered subset then subtracts the mean weight from all rows of its fit.
        """
        rows = self._rows_for(subset)
        members, fit_rows = self._members_and_fit_rows(subset)
        weights = np.prod([members.astype(float), *map(rows.values_or_zeros, subset.factors)], axis=0)
        if subset.is_centered and fit_rows.any():
            weights[fit_rows] -= weights[fit_rows].mean()
        return np.asarray(weights)

    def count_differing_patients(self, first: Subset, second: Subset) -> int:
        """Count the local patients that subtracting two answers would isolate, which are in only one subset."""
        if not _can_be_subtracted(first, second):
            return 0
        first_bits = self._as_bits(first)
        second_bits = self._as_bits(second)
        differing = first_bits.members ^ second_bits.members
        has_exact_totals = first.is_exact and second.is_exact
        is_category = bool(first.conditions)  # as opposed to all rows of its fit
        if is_category and not has_exact_totals:
            # Ignore the rows that either fit omits for empty cells. Each fit also has a subset of all its rows, and
            # the comparison of those two counts them.
            differing &= first_bits.complete & second_bits.complete
        if self._rows.patient_of_row is None:  # each row is another patient
            return differing.bit_count()
        return self._rows.count_patients(_unpack_mask(differing, len(self._rows.frame)))

    def _rows_for(self, subset: Subset) -> LocalRows:
        """Return the local rows with the derived columns of a subset. The result is cached."""
        if subset.derived not in self._rows_by_derived:
            self._rows_by_derived[subset.derived] = self._rows.with_derived(subset.derived)
        return self._rows_by_derived[subset.derived]

    def _members_and_fit_rows(self, subset: Subset) -> tuple[Mask, Mask]:
        """Return the local members of a subset, and all rows of its fit."""
        rows = self._rows_for(subset)
        selected = rows.has_values(subset.complete) & rows.matches(subset.criteria)
        return selected & rows.matches(subset.conditions), selected

    def _as_bits(self, subset: Subset) -> _RowBits:
        """Return two cached bit sets: a subset's rows, and the rows with a value in all columns that it requires."""
        if subset not in self._bits:
            members, _ = self._members_and_fit_rows(subset)
            complete = self._rows_for(subset).has_values(subset.complete)
            self._bits[subset] = _RowBits(_pack_mask(members), _pack_mask(complete))
        return self._bits[subset]


def load_answers(history: SubsetHistory, table: LocalTable, rows: LocalRows, keys: Collection[str]) -> Program[Answers]:
    """Return all owners' earlier answers about some columns, given their `Subset.column_key`s.

    The current contents of the agreed columns are stored, so that later queries can be compared with them.
    """
    stamps = {name: column.stamp for name, column in rows.columns.items() if column.stamp}
    if stamps:
        history.record_contents({stamp: own_content(table, name) for name, stamp in stamps.items()})
    own = [subset.in_current_format(table) for subset in history.subsets if subset.column_key in keys]
    earlier = yield from share_list(own, list[Subset])
    return Answers(rows, earlier, table.version or combine_content_hashes([*stamps.values()]))


def own_content(table: LocalTable, column: str) -> ColumnContent:
    """Return an owner's content of a column, which is empty if its table lacks the column."""
    return summarize_content(find_cells(table.frame, column))
