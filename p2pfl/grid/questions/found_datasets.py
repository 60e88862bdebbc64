"""Represents the results of a dataset search, and requests statistics from the datasets' owners."""

import warnings
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, TypeAlias, overload

from p2pfl.errors import SuspectData, UsageError
from p2pfl.grid.catalog.cards import DatasetCard
from p2pfl.grid.catalog.titles import display_rows
from p2pfl.grid.node.not_found import check_not_banned, explain_not_found
from p2pfl.grid.node.session import Session
from p2pfl.printable import format_columns, printable
from p2pfl.types import PeerId

if TYPE_CHECKING:
    from p2pfl.fits.result import FitResult
    from p2pfl.fits.study.plan_file import PlanSource
    from p2pfl.fits.study.result import StudyResult
    from p2pfl.grid.messages.questions import ColumnStatistics
    from p2pfl.grid.questions.scientist import StatisticsAnswer

_CONNECT_TIMEOUT_S = 1.0  # wait for owners that are only known from other members' catalogs
BinSpec: TypeAlias = tuple[float, float, int]  # lower bound, upper bound, and number of equal-width bins


class FoundDatasets:
    """The published datasets that match a search. Printing this object shows a table.

        found = network.search("#patients")
        found.count(), found.mean("age"), found.histogram("age", bins=(0, 100, 10))

    All statistics are computed over the combined rows of all owners. At least 3 owners must participate, and no owner
    reveals its individual contribution.

    Attributes:
        advice: The reason why nothing matched, with the name of the network, and "" otherwise.
        away: The IDs of the owners that are offline.
    """

    def __init__(
        self,
        entries: Sequence[DatasetCard],
        advice: str = "",
        away: frozenset[PeerId] = frozenset(),
        session: Session | None = None,
    ) -> None:
        """Store the search results and the `session` through which statistics are requested."""
        self._entries = tuple(entries)
        self.advice = advice
        self.away = away
        self._session = session
        self._answers: dict[tuple[tuple[str, BinSpec | None], ...], StatisticsAnswer] = {}

    @overload
    def __getitem__(self, index: int) -> DatasetCard: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[DatasetCard]: ...
    def __getitem__(self, index: int | slice) -> DatasetCard | Sequence[DatasetCard]:
        return self._entries[index]

    def __len__(self) -> int:
        return len(self._entries)

    def __iter__(self) -> Iterator[DatasetCard]:
        return iter(self._entries)

    def ask(self, *columns: str, bins: BinSpec | Mapping[str, BinSpec] | None = None) -> "StatisticsAnswer":
        """Request the count, sum, mean, standard deviation, histogram or value counts of several columns.

        The call takes several seconds, because the owners have to connect to each other. Results are cached.

        Args:
            columns: The names of table columns, or `class` for image labels. If omitted, only the rows are counted.
            bins: The histogram bins as (low, high, count) for all columns, or a mapping from column names to bins.

        Raises:
            UsageError: If a column does not exist, or fewer than 3 owners participate. The message lists each owner's
                reason.
            NetworkError: If the connection to an owner was lost.
        """
        from p2pfl.grid.catalog.comparison import coding_warnings
        from p2pfl.grid.questions.scientist import request_statistics

        by_column = bins if isinstance(bins, Mapping) else {} if bins is None else dict.fromkeys(columns, bins)
        if unrequested := sorted(by_column.keys() - set(columns)):
            raise UsageError(
                f"bins were specified for column {unrequested[0]!r}, which is not among the requested columns. Add the "
                "column, or remove its bins."
            )
        column_bins = {column: by_column.get(column) for column in columns}
        key = tuple(sorted(column_bins.items()))
        if key not in self._answers:
            session = self._require_session()
            self._answers[key] = session.run_coroutine(
                lambda: request_statistics(session.node, self._entries, column_bins)
            )
            for warning in coding_warnings(self._entries, columns):
                warnings.warn(warning, SuspectData, stacklevel=2)
        return self._answers[key]

    def fit(self, method: str, formula: str, *, times: BinSpec | None = None) -> "FitResult":
        """Request a regression, survival curves or a baseline table over the rows of all owners.

            found.fit("logistic", "ill ~ age + sex").table

        The owners iterate among themselves and send only the final result. Their policies must allow fits.

        Args:
            method: "linear", "logistic", "poisson", "cox", "kaplan-meier" or "baseline".
            formula: The outcome and the terms. The manual page "Fits" describes the syntax. Only plans default to site
                intercepts and Efron's ties.
            times: The time grid of a Kaplan-Meier estimate, as (start, end, number of intervals).

        Raises:
            UsageError: If the formula is invalid, the result could reveal individual rows, the model has no unique
                solution, or fewer than 3 owners participate.
            NetworkError: If the connection to an owner was lost.
        """
        from p2pfl.fits.requests.formula import make_request
        from p2pfl.fits.requests.plan import StudyPlan
        from p2pfl.fits.result import to_result
        from p2pfl.grid.questions.scientist import request_study

        plan, session = StudyPlan((make_request(method, formula, times),)), self._require_session()
        report, owners, without = session.run_coroutine(lambda: request_study(session.node, self._entries, plan))
        return to_result(plan.fits[0], report.only_fit(), owners, without)

    def study(self, plan: "PlanSource") -> "StudyResult":
        """Request all tables, curves and models of a study, which the owners check and approve as a whole.

            found.study("study.toml").save("results")

        Args:
            plan: A TOML file, or a mapping with the same keys. The manual page "Study plans" describes them.

        Raises:
            UsageError: As in `fit`, or if an owner has yet to approve the plan. In that case, call again later.
            NetworkError: If the connection to an owner was lost.
        """
        from p2pfl.fits.study.plan_file import load_plan
        from p2pfl.fits.study.result import to_study_result
        from p2pfl.grid.questions.scientist import request_study

        (loaded, text), session = load_plan(plan), self._require_session()
        answer = session.run_coroutine(lambda: request_study(session.node, self._entries, loaded))
        amended = sorted({entry.owner_name for entry in self._entries if entry.amendments})
        return to_study_result(loaded, text, *answer, amended)

    def check_study(self, plan: "PlanSource") -> Mapping[str, str]:
        """Check a plan against the published schemas, without sending it. Raises `UsageError` if it is invalid.

        Returns the reason for each owner that lacks a column, and would be left out.
        """
        from p2pfl.fits.study.plan_file import load_plan
        from p2pfl.grid.questions.scientist import check_study

        self._require_session()
        return check_study(self._entries, load_plan(plan)[0])

    def _require_session(self) -> Session:
        if self._session is None or not self._entries:
            raise UsageError(
                self.advice or "there are no datasets to compute statistics on. Search for datasets first."
            )
        return self._session

    def count(self) -> int:
        """Return the total number of rows over all owners.

        This method and the other statistics methods raise the same errors as `ask`.
        """
        return self._ask_and_warn().count

    def mean(self, column: str) -> float:
        """Return the mean of a numeric column over the rows of all owners."""
        return self._numeric_statistics(column).mean

    def std(self, column: str) -> float:
        """Return the standard deviation of a numeric column over the rows of all owners."""
        return self._numeric_statistics(column).std

    def histogram(self, column: str, bins: BinSpec) -> tuple[tuple[int, ...], tuple[float, ...]]:
        """Return the counts and bin edges of a column's histogram, merging bins with fewer than 10 rows.

        Args:
            bins: The bins as (low, high, count). Values outside the range are counted in the first or last bin.
        """
        statistics = self._column_statistics(column, bins)
        return statistics.histogram, statistics.edges

    def counts(self, column: str = "class") -> Mapping[str, int]:
        """Return the row count of each category or class, merging those with fewer than 10 rows into `others`."""
        statistics = self._column_statistics(column)
        if not statistics.values:
            raise UsageError(
                f"column {column!r} is numeric, so it has no value counts. Use mean() or histogram() instead."
            )
        return statistics.values

    def _numeric_statistics(self, column: str) -> "ColumnStatistics":
        statistics = self._column_statistics(column)
        if statistics.values:
            raise UsageError(
                f"column {column!r} is categorical ({', '.join(statistics.values)}). Use counts() instead."
            )
        return statistics

    def _column_statistics(self, column: str, bins: BinSpec | None = None) -> "ColumnStatistics":
        return self._ask_and_warn(column, bins=bins).columns[column]

    def _ask_and_warn(self, *columns: str, bins: BinSpec | None = None) -> "StatisticsAnswer":
        """Request statistics, and issue a warning for each owner that is excluded from the result."""
        answer = self.ask(*columns, bins=bins)
        for name, reason in answer.without.items():
            warnings.warn(f"{name} is excluded from the result: {reason}", stacklevel=4)
        return answer

    def rows(self) -> Iterator[tuple[str, ...]]:
        """Yield the search results as table rows of strings, starting with the header row."""
        yield ("owner", "name", "samples", "schema", "tags", "offers")
        for entry in self._entries:
            owner = entry.owner_name or entry.owner[:8]
            if entry.owner in self.away:
                owner += " (offline)"
            samples = f"{entry.samples:,}" if entry.samples else "< 10"
            tags = " ".join(f"#{tag}" for tag in entry.tags)
            yield tuple(map(printable, (owner, entry.name, samples, str(entry.schema), tags, entry.policy)))

    def __repr__(self) -> str:
        return format_columns(display_rows(self.rows())) if self._entries else self.advice or "no datasets found"


def search(session: Session, query: str, wait_s: float = 0.0) -> FoundDatasets:
    """Search the catalogs known to the local node for datasets (see `Network.search`)."""
    node = session.node

    async def search() -> FoundDatasets:
        await node.wait_until(lambda: bool(node.table.search(query)), wait_s)
        entries = node.table.search(query)
        offline = await node.wait_for_peers({entry.owner for entry in entries}, _CONNECT_TIMEOUT_S)
        check_not_banned(node)
        advice = "" if entries else explain_not_found(node, node.table.explain_empty_search(query))
        return FoundDatasets(entries, advice, offline, session)

    return session.run_coroutine(search)
