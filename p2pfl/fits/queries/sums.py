"""Compares a statistics query with all earlier answers, records it, and only then computes its totals.

A query describes each of its columns in all rows that have a value, so it is refused where a fit would omit rows.
"""

from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Any

from p2pfl.fits.guards.changes import MAX_CHANGES_PER_OWNER, MIN_HIDING_CHANGES
from p2pfl.fits.guards.disclosure import DisclosureGuard, Selection
from p2pfl.fits.guards.history import Answers, Subset, SubsetHistory, load_answers, own_content, query_subset
from p2pfl.fits.guards.leverage import are_totals_revealing
from p2pfl.fits.pooling.agreement import LocalTable, agree_on_content_hashes
from p2pfl.fits.pooling.columns import RANDOM_DRAW, format_code
from p2pfl.fits.pooling.sums import (
    Program,
    add_over_owners,
    confirm_no_owner_failed,
    contribution_bits,
    encode_program,
    share_list,
)
from p2pfl.fits.requests.formula import Term, Variable, quote
from p2pfl.fits.requests.request import FitError, StudyReport
from p2pfl.limits import MIN_ROWS
from p2pfl.live.statistics.secure_sum import ParticipantTracker, SumRun, decode_totals
from p2pfl.live.statistics.sum_sequence import SequenceRun
from p2pfl.privacy.aggregation.totals import ColumnStatisticsQuery, ExactColumnTotals, merge_small_bins
from p2pfl.specs.matching import match_key, unify_spellings

Totals = dict[str, ExactColumnTotals]
Categories = Mapping[str, tuple[str, ...]]  # by column


@dataclass(frozen=True)
class LocalQuery:
    """One owner's side of a statistics query.

    Attributes:
        sums: The totals to compute.
        contribution: This owner's values, as encoded by `sums`.
        columns: The columns of the table that the totals describe.
        histograms: By column, the name in `sums` of a histogram whose small bins are merged before its release.
        criteria: The comparisons that select the rows of the query.
        amended: The columns since whose earlier answers too few owners have changed their rows to hide each other.
        has_table: Whether this owner has the other columns too, which define the rows of earlier fits.
        categories: By column, the categories that this owner has declared.
        recount: Returns the `contribution` in which the given categories count instead.
    """

    sums: ColumnStatisticsQuery
    contribution: int
    columns: Sequence[str]
    histograms: Mapping[str, str] = field(default_factory=dict)
    criteria: Term = ()
    amended: Collection[str] = ()
    has_table: bool = True
    categories: Categories = field(default_factory=dict)
    recount: Callable[[Categories], int] | None = None


class QuerySums:
    """One owner's part of a statistics query, as a `live.statistics.sum_sequence.SumSequence`."""

    def __init__(
        self,
        query: LocalQuery,
        table: LocalTable,
        history: SubsetHistory,
        *,
        owners: int,
        on_accepted: Callable[[], None] = lambda: None,
    ) -> None:
        """Prepare the query. `on_accepted` is called after its checks, and before any of its totals is sent."""
        # The sums of the disclosure checks and the sum of the statistics share one integer size, so take the larger.
        self._bits_per_check_sum = contribution_bits(owners)
        self.num_bits = max(self._bits_per_check_sum, query.sums.num_bits)
        self._query = query
        self._contribution = query.contribution
        self._table = table
        self._history = history
        self._on_accepted = on_accepted
        # Filled by the checks: for each column, the histogram edges that may be released, with the rows below each.
        self._releasable_edges: dict[str, dict[float, Subset]] = {}

    def make_run(
        self, tracker: ParticipantTracker, log_release: Callable[[], None], options: dict[str, Any]
    ) -> SumRun[Totals]:
        """Return the sequence of sums that checks the query against earlier answers, and then computes it.

        Args:
            log_release: Called before anything is shared.
            options: The keyword arguments of `make_sum_peer`.
        """
        # Another name keeps this run from mixing with that of an owner without a table, who computes a single sum.
        renamed: dict[str, Any] = {**options, "query_name": f"{options['query_name']}, compared with earlier fits"}
        return SequenceRun(self, tracker, log_release, **renamed)

    def start(self, position: int, peers: int) -> Generator[int, int, Totals]:
        """Return the generator of this owner's contributions. It raises `FitError` at all owners for a refusal."""

        def run(program: Program[None]) -> Generator[int, int]:
            """Run a program as secure sums, and raise `FitError` if any owner refuses."""
            report = yield from encode_program(_run_and_confirm(program), position, peers, self._bits_per_check_sum)
            if report.refusal:
                raise FitError(report.refusal)

        yield from run(self._check_and_record())
        encoded_totals = yield self._contribution
        totals = decode_totals(self._query.sums, encoded_totals, peers)
        if self._query.histograms:
            yield from run(self._withhold_unsafe_edges(totals))
        return totals

    def _check_and_record(self) -> Program[None]:
        """Check each column against the earlier answers, find the safe histogram edges, and record the query."""
        query = self._query
        # Earlier fits have withheld rows by these secret random numbers, which are needed to reconstruct their rows.
        frame = self._table.frame.assign(**{RANDOM_DRAW: self._history.draw(self._table.patient_ids())})
        rows = yield from agree_on_content_hashes(replace(self._table, frame=frame), query.columns)
        answers = yield from load_answers(self._history, self._table, rows, set(map(match_key, query.columns)))
        amendments = yield from add_over_owners([int(name in query.amended) for name in query.columns])
        new = []
        for name, amending_owners in zip(query.columns, amendments, strict=True):
            selection = Selection(complete=(), criteria=query_subset(name, query.criteria).criteria)
            guard = DisclosureGuard(rows, selection, answers, min_owners=0, columns=[name])
            subset = guard.define_subset(name, is_query=True)
            is_amended = (yield from self._has_small_change(name, answers)) or amending_owners > 0
            if not _is_repetition(subset, answers, is_amended=is_amended):
                yield from self._check_total(subset, guard, is_amended=is_amended)
                new.append(subset)
            elif not _is_repetition(subset, answers, is_amended=True):  # the next change is measured from these rows
                new.append(subset)
            if name in query.histograms:
                self._releasable_edges[name] = yield from _find_releasable_edges(name, self._bin_edges(name), guard)
        yield from self._share_categories()
        self._on_accepted()
        self._history.record(new)

    def _has_small_change(self, column: str, answers: Answers) -> Program[bool]:
        """Return whether a column differs from that of an earlier answer, in too few rows or owners to hide them."""
        key = match_key(column)
        stamps = sorted({stamp for each in answers.subsets_about([key]) for name, stamp in each.stamps if name == key})
        if not stamps:
            return False
        own = self._history.count_changed_rows(own_content(self._table, column), stamps)
        totals = yield from add_over_owners([min(count, MAX_CHANGES_PER_OWNER) for count in own])
        return any(0 < total < MIN_HIDING_CHANGES for total in totals)

    def _share_categories(self) -> Program[None]:
        """Exchange the owners' declared categories, and recompute this owner's contribution if they differ.

        The lists come from the owners, because a scientist could add guessed values to test whether they occur.
        """
        unshared = self._history.columns_with_own_categories()
        counted = {}
        for name, declared in self._query.categories.items():
            lists = yield from share_list([declared], list[tuple[str, ...]])
            # With a spelling of its own, an owner's count would be released separately.
            *respelled_lists, own = unify_spellings([*lists, declared])
            if match_key(name) in unshared:
                # An imported answer counted only this owner's categories. A difference would reveal its other counts.
                counted[name] = own
            else:
                counted[name] = tuple(dict.fromkeys(chain(*respelled_lists)))
        if self._query.recount and counted != self._query.categories:
            self._contribution = self._query.recount(counted)

    def _check_total(self, subset: Subset, guard: DisclosureGuard, *, is_amended: bool) -> Program[None]:
        """Raise `FitError` if the total of a column could be compared with earlier answers to reveal a few rows."""
        name = subset.column
        earlier = [each for each in guard.answers.subsets_about([subset.column_key]) if each.is_total]
        if not earlier:
            return
        fix = f'Request a baseline fit with the formula "~ {quote(name)}" instead, which can withhold further rows.'
        changed = (
            f"the values of {name!r} or their owners may have changed since an earlier answer, and a comparison "
            f"could reveal the changed rows. {fix}"
        )
        if not self._query.has_table:
            if is_amended:
                raise FitError(changed)
            raise FitError(
                f"an earlier fit has described {name!r} in only some rows, and without the other columns it is unknown "
                f"whether a comparison would reveal a row. {fix}"
            )
        is_near = yield from guard.find_near_earlier([subset])
        [is_revealing] = yield from are_totals_revealing(guard.answers, [[*earlier, subset]], guard.rows.patient_of_row)
        if is_revealing and any(guard.answers.spans_amendment([each, subset]) for each in earlier):
            raise FitError(changed)
        if is_near or is_revealing:
            raise FitError(
                f"the statistics of {name!r} in all rows and the earlier answers about it together single out fewer "
                f"than {MIN_ROWS} rows, which a comparison could reveal. {fix}"
            )

    def _withhold_unsafe_edges(self, totals: Totals) -> Program[None]:
        """Mark the edges in `totals` that must be withheld, and record those that remain after merging small bins."""
        released = []
        for name, key in self._query.histograms.items():
            edges = self._bin_edges(name)
            inner_edges = edges[1:-1]
            withheld = frozenset(inner_edges).difference(self._releasable_edges[name])
            totals[key] = replace(totals[key], withheld_edges=withheld)
            _, remaining = merge_small_bins(totals[key].histogram, edges, withheld)
            released += [self._releasable_edges[name][edge] for edge in remaining[1:-1]]
        self._history.record(released)
        yield from ()  # sends nothing, but makes this a generator, whose errors the caller shares with all owners

    def _bin_edges(self, column: str) -> tuple[float, ...]:
        """Return the bin edges of a column's histogram."""
        bins = self._query.sums.columns[self._query.histograms[column]]
        assert bins is not None
        return bins.edges


def _run_and_confirm(program: Program[None]) -> Program[StudyReport]:
    """Run a program, and then an empty sum that stops all owners if one of them has failed."""
    yield from program
    yield from confirm_no_owner_failed()
    return StudyReport()  # a report without a refusal means success


def _is_repetition(subset: Subset, answers: Answers, *, is_amended: bool) -> bool:
    """Return whether an earlier answer already gives a total. If its column was amended, older values do not count."""
    earlier = answers.subsets_about([subset.column_key])
    if is_amended:
        return subset.is_covered_by(each for each in earlier if not answers.spans_amendment([each, subset]))
    return subset.is_covered_by(earlier)


def _find_releasable_edges(column: str, edges: Sequence[float], guard: DisclosureGuard) -> Program[dict[float, Subset]]:
    """Return the inner edges of a histogram that may be released, each with the subset of the rows below it.

    An edge is left out if an earlier answer counted nearly, but not exactly, the same rows.
    """
    below = {
        edge: guard.define_subset(column, (Variable(column, "<", format_code(edge)),), is_query=True)
        for edge in edges[1:-1]
    }
    earlier = set(guard.answers.subsets)
    near = yield from guard.find_near_earlier([subset for subset in below.values() if subset not in earlier])
    return {edge: subset for edge, subset in below.items() if subset not in near}
