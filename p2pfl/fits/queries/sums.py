"""Compares a statistics query with all earlier answers, records it, and only then computes its totals.

A query describes each of its columns in all rows that have a value, so it is refused where a fit would omit rows.
"""

from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Any

from p2pfl.fits.guards.disclosure import DisclosureGuard, Selection
from p2pfl.fits.guards.history import Subset, SubsetHistory, load_answers, query_subset
from p2pfl.fits.guards.leverage import find_revealing
from p2pfl.fits.pooling.agreement import LocalTable, agree_on_stamps
from p2pfl.fits.pooling.columns import DRAW, format_code
from p2pfl.fits.pooling.sums import Program, add, contribution_bits, encode_program, share_list
from p2pfl.fits.requests.formula import Term, Variable, quote
from p2pfl.fits.requests.request import FitError, StudyReport
from p2pfl.live.statistics.secure_sum import ParticipantTracker, SingleSum, SumRun, decode_totals
from p2pfl.live.statistics.sum_sequence import SequenceRun
from p2pfl.privacy.aggregation.totals import MIN_ROWS, ColumnStatisticsQuery, ExactColumnTotals, merge_small_bins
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
        self._check_bits = contribution_bits(owners)
        self.num_bits = max(self._check_bits, query.sums.num_bits)
        self._query = query
        self._contribution = query.contribution
        self._table = table
        self._history = history
        self._on_accepted = on_accepted
        self._safe_edges: dict[str, dict[float, Subset]] = {}

    def make_run(
        self, tracker: ParticipantTracker, record: Callable[[], None], options: dict[str, Any], *, compares: bool
    ) -> SumRun[Totals]:
        """Return the run of the query. See `SingleSum` for the arguments.

        Args:
            compares: Whether all owners have agreed to compare the query with their histories. Otherwise, a query
                that needs no comparison is a single sum, in which earlier releases can take part.
        """
        query = self._query
        earlier = [subset.upgraded(self._table) for subset in self._history.subsets]
        asked = [query_subset(name, query.criteria, self._table.version) for name in query.columns]
        new = [subset for subset in asked if not subset.is_covered_by(earlier)]
        described = {subset.key for subset in earlier if subset.is_total}
        with_thresholds = {subset.key for subset in earlier if not subset.is_total and not subset.is_query}
        has_other_rows = any(subset.key in described for subset in new)
        edges_may_conflict = any(match_key(column) in with_thresholds for column in query.histograms)
        if compares or has_other_rows or edges_may_conflict:
            name = f"{options['query_name']}, compared with earlier fits"
            renamed: dict[str, Any] = {**options, "query_name": name}
            return SequenceRun(self, tracker, record, **renamed)

        def record_all() -> None:
            """Log the release, report that the query was accepted, and add its subsets to the history."""
            record()
            self._on_accepted()
            self._history.record(new)

        return SingleSum(query.sums, query.contribution, tracker, record_all, **options)

    def start(self, position: int, peers: int) -> Generator[int, int, Totals]:
        """Return the generator of this owner's contributions. It raises `FitError` at all owners for a refusal."""

        def run(program: Program[None]) -> Generator[int, int, None]:
            """Run a program as secure sums, and raise `FitError` if any owner refuses."""
            report = yield from encode_program(_run_and_confirm(program), position, peers, self._check_bits)
            if report.refusal:
                raise FitError(report.refusal)

        yield from run(self._check())
        totals = decode_totals(self._query.sums, (yield self._contribution), peers)
        if self._query.histograms:
            yield from run(self._release_edges(totals))
        return totals

    def _check(self) -> Program[None]:
        """Check each column against the earlier answers, find the safe histogram edges, and record the query."""
        query = self._query
        frame = self._table.frame.assign(**{DRAW: self._history.draw(self._table.patient_ids())})
        rows = yield from agree_on_stamps(replace(self._table, frame=frame), query.columns)
        answers = yield from load_answers(self._history, self._table, rows, set(map(match_key, query.columns)))
        amendments = yield from add([int(name in query.amended) for name in query.columns])
        new = []
        for name, is_amended in zip(query.columns, amendments, strict=True):
            selection = Selection((), query_subset(name, query.criteria).criteria)
            guard = DisclosureGuard(rows, selection, answers, min_owners=0, columns=[name])
            subset = guard.subset(name, is_query=True)
            comparable = answers.about([subset.key])
            if is_amended:
                comparable = [each for each in comparable if not answers.spans_amendment([each, subset])]
            if not subset.is_covered_by(comparable):
                yield from self._check_total(subset, guard)
                new.append(subset)
            if name in query.histograms:
                self._safe_edges[name] = yield from _find_safe_edges(name, self._edges(name), guard)
        yield from self._share_categories()
        self._on_accepted()
        self._history.record(new)

    def _share_categories(self) -> Program[None]:
        """Exchange the declared categories, and recount if they differ. A scientist's list could contain guesses."""
        unshared = self._history.columns_of_earlier_releases()
        counted = {}
        for name, declared in self._query.categories.items():
            lists = yield from share_list([declared], list[tuple[str, ...]])
            # With a spelling of its own, an owner's count would be released separately.
            *shared, own = unify_spellings([*lists, declared])
            counted[name] = own if match_key(name) in unshared else tuple(dict.fromkeys(chain(*shared)))
        if self._query.recount and counted != self._query.categories:
            self._contribution = self._query.recount(counted)

    def _check_total(self, subset: Subset, guard: DisclosureGuard) -> Program[None]:
        """Raise `FitError` if the total of a column could be compared with earlier answers to reveal a few rows."""
        name = subset.column
        earlier = [each for each in guard.answers.about([subset.key]) if each.is_total]
        if not earlier:
            return
        fix = f'Request a baseline fit with the formula "~ {quote(name)}" instead, which can withhold further rows.'
        if not self._query.has_table:
            raise FitError(
                f"an earlier fit has described {name!r} in only some rows, and without the other columns it is unknown "
                f"whether a comparison would reveal a row. {fix}"
            )
        is_near = yield from guard.find_near_earlier([subset])
        [is_revealing] = yield from find_revealing(guard.answers, [[*earlier, subset]], guard.rows.patients)
        if is_revealing and any(guard.answers.spans_amendment([each, subset]) for each in earlier):
            raise FitError(
                f"the values of {name!r} or their owners may have changed since an earlier answer, and a comparison "
                f"could reveal the changed rows. {fix}"
            )
        if is_near or is_revealing:
            raise FitError(
                f"the statistics of {name!r} in all rows and the earlier answers about it together single out fewer "
                f"than {MIN_ROWS} rows, which a comparison could reveal. {fix}"
            )

    def _release_edges(self, totals: Totals) -> Program[None]:
        """Mark the edges in `totals` that must be withheld, and record those that remain after merging small bins."""
        released = []
        for name, key in self._query.histograms.items():
            edges = self._edges(name)
            withheld = frozenset(edges[1:-1]).difference(self._safe_edges[name])
            totals[key] = replace(totals[key], withheld_edges=withheld)
            _, remaining = merge_small_bins(totals[key].histogram, edges, withheld)
            released += [self._safe_edges[name][edge] for edge in remaining[1:-1]]
        self._history.record(released)
        yield from ()  # as a `Program`, a failure to record stops all owners

    def _edges(self, column: str) -> tuple[float, ...]:
        """Return the bin edges of a column's histogram."""
        bins = self._query.sums.columns[self._query.histograms[column]]
        assert bins is not None
        return bins.edges


def _run_and_confirm(program: Program[None]) -> Program[StudyReport]:
    """Run a program, and then an empty sum that stops all owners if one of them has failed."""
    yield from program
    yield from add([])
    return StudyReport()


def _find_safe_edges(column: str, edges: Sequence[float], guard: DisclosureGuard) -> Program[dict[float, Subset]]:
    """Return the rows below each inner edge of a histogram, unless an earlier answer counted nearly the same rows."""
    below = {
        edge: guard.subset(column, (Variable(column, "<", format_code(edge)),), is_query=True) for edge in edges[1:-1]
    }
    earlier = set(guard.answers.subsets)
    near = yield from guard.find_near_earlier([subset for subset in below.values() if subset not in earlier])
    return {edge: subset for edge, subset in below.items() if subset not in near}
