"""Adds an owner's local totals to the secure sums of a statistics query or a fit, in a child process of the node."""

import hashlib
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt
import torch
from msgspec.structs import replace

from p2pfl.budget import queried_groups
from p2pfl.budget.account import Account
from p2pfl.budget.gate import ReleaseGate, ReleasePolicy
from p2pfl.budget.log import ReleaseLogEntry
from p2pfl.budget.source import ReleaseSource
from p2pfl.data.tables.encoding.preprocessing import (
    category_indices,
)
from p2pfl.errors import BudgetError, DataError, Denied, NetworkError, RecipeError, UsageError
from p2pfl.events import Listening, RunEvent
from p2pfl.fits.guards.history import TRAINED_ROWS, SubsetHistory, open_history
from p2pfl.fits.pooling.agreement import LocalTable
from p2pfl.fits.pooling.columns import ORIGINAL, TRAINED, with_declared_categories
from p2pfl.fits.program import FitSums
from p2pfl.fits.queries.sums import Categories, LocalQuery, QuerySums, Totals
from p2pfl.fits.requests.formula import Term, to_number
from p2pfl.fits.requests.plan import parse_plan
from p2pfl.fits.requests.request import FitError, StudyReport
from p2pfl.grid.catalog.published_datasets import PublishedDataset, get_published_dataset
from p2pfl.grid.catalog.schemas import Schema
from p2pfl.grid.catalog.table_rows import read_table_rows
from p2pfl.grid.child.commands import CommandListener, make_command_handler
from p2pfl.grid.child.jobs import FitJob, QueryJob, StatisticsJob
from p2pfl.grid.messages.questions import ColumnQuery, ColumnStatistics, format_column_names
from p2pfl.grid.policy.policy import parse_policy
from p2pfl.grid.questions.columns import (
    HISTOGRAM_SUFFIX,
    build_sum_spec,
    local_column_name,
    local_contributions,
    queryable_columns,
    totals_to_statistics,
)
from p2pfl.grid.questions.review import (
    answer_limit_refusal,
    budget_refusal,
    group_history_folder,
    group_history_keys,
    required_owners,
)
from p2pfl.limits import MIN_ROWS
from p2pfl.live.statistics.secure_sum import ParticipantTracker, SingleSum, SumRun, run_sum_peer
from p2pfl.live.statistics.sum_sequence import SequenceRun
from p2pfl.migrations.answers import first_data_version
from p2pfl.migrations.published_rows import answers_cover_all_rows
from p2pfl.privacy.aggregation.totals import Values
from p2pfl.specs.matching import match_key, respell
from p2pfl.trust.identity import Identity

if TYPE_CHECKING:
    import pandas as pd


_JOIN_TIMEOUT_S = 120.0  # wait for the other owners, since importing PyTorch is slow on a busy machine
_RESPONSE_TIMEOUT_S = 90.0  # wait for an owner that has joined but stopped responding
_SIMILAR_GROUP = (  # this message is for the scientist, who does not choose the owners
    "a nearly identical group of owners has answered before, so the difference between the answers would reveal one "
    "owner's rows. Repeat the query."
)


class _AnswerLimitPolicy(ReleasePolicy):
    """A release gate policy that limits the number of statistics queries answered for one scientist."""

    def __init__(self, order: QueryJob, published: PublishedDataset) -> None:
        self._order = order
        self._published = published

    def annotate(self, entry: ReleaseLogEntry) -> ReleaseLogEntry:
        return replace(entry, request=self._order.id, proposer=self._order.scientist)

    def refusal(self, entry: ReleaseLogEntry | None, log: Sequence[ReleaseLogEntry], account: Account | None) -> str:
        policy = parse_policy(self._published.policy, str(self._published.policy_path))
        has_budget = budget_refusal(self._published) if isinstance(self._order, FitJob) else ""
        return has_budget or answer_limit_refusal(self._published, policy, self._order.scientist)


class _GroupHistory:
    """Compares the owners of a request with those of the earlier answers about its columns.

    Attributes:
        has_guards: Whether the request is about columns of a table, so that the history of subsets applies too.
    """

    def __init__(self, order: StatisticsJob | FitJob, published: PublishedDataset, columns: Sequence[str]) -> None:
        self.has_guards = bool(columns and published.schema.columns)
        self._allows_amendments = isinstance(order, FitJob) or self.has_guards
        self._folder = group_history_folder(order.network)
        self._columns = columns
        self._keys = group_history_keys(published, columns)
        self._group = {part.history_key: part.name or part.owner[:8] for part in order.question.parts}

    def amended_columns(self) -> list[str]:
        """Return `LocalQuery.amended`."""
        pairs = zip(self._columns, self._keys, strict=True)
        return [name for name, key in pairs if not queried_groups.is_safe_group(self._folder, [key], self._group)]

    def check(self) -> None:
        """Raise `BudgetError` if a nearly identical group has answered before."""
        if not queried_groups.is_safe_group(
            self._folder, self._keys, self._group, allows_amendments=self._allows_amendments
        ):
            raise BudgetError(_SIMILAR_GROUP)

    def record(self) -> None:
        """Check the group, and store it."""
        try:
            queried_groups.record_query(
                self._folder, self._keys, self._group, allows_amendments=self._allows_amendments
            )
        except UsageError as error:
            raise BudgetError(_SIMILAR_GROUP) from error


async def answer_query(
    order: StatisticsJob, emit: Callable[[RunEvent], None], listen: CommandListener
) -> tuple[ColumnStatistics, ...]:
    """Join the secure sum of a statistics query, and return the statistics once all owners have the totals.

    Args:
        emit: Callback that receives the peer's events.
        listen: Callback that registers a handler for the node's commands, as in `owner_training.run_approved_training`.

    Raises:
        UsageError: If the data cannot be read, or a nearly identical group of owners has answered before.
        Denied: If a comparison with earlier answers could reveal a few rows.
        BudgetError: If the scientist has reached the policy's limit on answers.
        NetworkError: If another owner did not join or disconnected, so that the total cannot be computed.
    """
    queries = order.question.columns
    published = get_published_dataset(order.dataset)
    local_values = load_column_values(published, queries)
    question = build_sum_spec(queries)
    contribution = question.encode(local_values)
    columns = [query.column for query in queries]
    history = _GroupHistory(order, published, columns)

    def make_run(tracker: ParticipantTracker, record: Callable[[], None], options: dict[str, Any]) -> SumRun[Totals]:
        if not history.has_guards:
            return SingleSum(question, contribution, tracker, record, **options)
        local = LocalQuery(
            question,
            contribution,
            columns,
            histograms={query.column: query.column + HISTOGRAM_SUFFIX for query in queries if query.bins},
            criteria=_query_criteria(published),
            amended=history.amended_columns(),
            categories={query.column: _own_categories(published.schema, query) for query in queries if query.values},
            recount=lambda categories: question.encode(load_column_values(published, queries, categories)),
        )
        table, subsets = _load_table_and_history(order, published, columns)
        sums = QuerySums(local, table, subsets, owners=len(order.question.parts), on_accepted=history.record)
        return sums.make_run(tracker, record, options)

    rows = len(next(iter(local_values.values())))
    # A query that the guards refuse must not count as an answer on the amended rows.
    admit_group = history.check if history.has_guards else history.record
    try:
        totals = await _run_sums(order, published, rows, admit_group, make_run, emit, listen)
    except FitError as error:
        raise Denied("revealing", str(error)) from error
    except RecipeError as error:
        raise Denied("revealing", "only the owners of tables can compare this query with earlier answers") from error
    return totals_to_statistics(queries, totals)


async def answer_fit(order: FitJob, emit: Callable[[RunEvent], None], listen: CommandListener) -> StudyReport:
    """Compute the fits of a plan with the other owners. The arguments and errors are as in `answer_query`."""
    published = get_published_dataset(order.dataset)
    plan = order.question.study.plan
    parts = order.question.parts
    columns = parse_plan(plan).columns
    table, history = _load_table_and_history(order, published, columns)
    min_owners = required_owners(parse_policy(published.policy, str(published.policy_path)))
    sums = FitSums(plan, table, history, owners=len(parts), min_owners=min_owners)

    def make_run(
        tracker: ParticipantTracker, record: Callable[[], None], options: dict[str, Any]
    ) -> SumRun[StudyReport]:
        return SequenceRun(sums, tracker, record, **options)

    groups = _GroupHistory(order, published, columns)
    return await _run_sums(order, published, len(table.frame), groups.record, make_run, emit, listen)


def _load_table_and_history(
    order: StatisticsJob | FitJob, published: PublishedDataset, columns: Sequence[str]
) -> tuple[LocalTable, SubsetHistory]:
    folder = group_history_folder(order.network)
    version = queried_groups.group_version(part.history_key for part in order.question.parts)
    groups = queried_groups.load_queried_groups(folder, group_history_keys(published, columns))
    first_version = first_data_version(groups, version)
    history = open_history(folder, published.ledger_name, version, _query_criteria(published))
    table = load_local_table(published, version, first_version, order.secret, history.columns_with_own_categories())
    return table, history


def _query_criteria(published: PublishedDataset) -> Term:
    """Return the comparisons that select the rows of `load_column_values`."""
    return () if answers_cover_all_rows(published.rows_id) else TRAINED_ROWS


def load_local_table(
    published: PublishedDataset, version: str, first_version: str, secret: bytes, unshared: Collection[str] = ()
) -> LocalTable:
    """Read all rows of a published table for fits.

    Args:
        secret: The owner's key for the stamps of `LocalTable`.
        unshared: The `match_key` of each column in which the categories of other owners must not count.
    """
    rows = read_table_rows(published)
    frame = rows.frame.assign(**{TRAINED: rows.is_trained})
    for name, declared in queryable_columns(published.schema).items():
        is_numeric_target = name == published.schema.target and None not in map(to_number, declared)
        if declared and not (is_numeric_target and frame[name].dtype.kind in "iuf"):
            if match_key(name) not in unshared:
                frame[ORIGINAL + name] = frame[name]
            frame[name] = with_declared_categories(frame[name], rows.sort_as_declared(name, declared))
    stamps = {
        name: hashlib.blake2b(content.encode(), digest_size=8, key=secret[:64], person=b"p2pfl column 1").hexdigest()
        for name, content in rows.column_hashes().items()
    }
    return LocalTable(frame, rows.group, rows.declared, version, first_version, stamps)


async def _run_sums[T](
    order: StatisticsJob | FitJob,
    published: PublishedDataset,
    rows: int,
    admit_group: Callable[[], None],
    make_run: Callable[[ParticipantTracker, Callable[[], None], dict[str, Any]], SumRun[T]],
    emit: Callable[[RunEvent], None],
    listen: CommandListener,
) -> T:
    """Connect to the other owners, log one release per query or fit, and compute all sums of a request."""
    parts, notes = order.question.parts, ParticipantTracker()
    if isinstance(order, FitJob):
        plan = order.question.study.plan
        descriptions = [*map(plan.describe, plan.fits)]
    else:
        descriptions = [format_column_names(order.question.columns)]

    def record() -> None:
        """Check and log the release. This owner's totals may be sent only after this function returns."""
        if notes.group.keys() != {part.owner for part in parts}:
            raise BudgetError("the owners that joined the secure sum differ from the agreed group")
        admit_group()
        gate = ReleaseGate(ReleaseSource(published.ledger_name), policy=_AnswerLimitPolicy(order, published))
        others = {part.owner: part.name for part in parts if part.owner != identity.peer}
        recipients = {order.scientist: "", **others}
        for description in descriptions:
            gate.release("totals", recipients, columns=description, samples=rows, summed=len(parts))

    def sink(event: RunEvent) -> None:
        emit(event)
        if isinstance(event, Listening):
            listen(make_command_handler(run.peer))

    identity = Identity(order.secret)
    options = {
        "name": order.name,
        "query_name": f"question-{order.id}",
        "min_peers": len(parts),
        "timeout_s": _RESPONSE_TIMEOUT_S,
        "sinks": (sink,),
        "key": order.key,
        "identity": identity,
        "seat": identity.peer,
        "interface": order.interface,
        "forward": False,  # the node forwards, if its owner allows that
        "wait_s": _JOIN_TIMEOUT_S,
    }
    run = make_run(notes, record, options)
    result = await run_sum_peer(run.peer)
    if not result.history:
        raise NetworkError("the other owners continued without this owner")
    try:
        return run.result(result)
    except NetworkError as error:
        raise NetworkError(
            f"{notes.lost_names or 'one of the owners'} disconnected before the secure sum was complete, and the total "
            "requires every owner's contribution"
        ) from error


def load_column_values(
    published: PublishedDataset, queries: Sequence[ColumnQuery], categories: Categories | None = None
) -> dict[str, Values]:
    """Load this owner's values for each column of a statistics query (see `columns.local_contributions`).

    In a table, the given `categories` are counted, or by default those that this owner has declared.

    Raises:
        DataError: If the data is missing, has changed since it was published, or has too few rows.
    """
    if published.schema.columns:
        table = read_table_rows(published)
        frame = table.frame if answers_cover_all_rows(published.rows_id) else table.frame[table.is_trained]
        rows = len(frame)
        columns = {query.column: _encode_column(frame, query, published.schema, categories or {}) for query in queries}
    else:
        data = published.load_data()
        targets = data.train.targets if published.source.part else torch.cat([data.train.targets, data.test.targets])
        rows = len(targets)
        columns = {query.column: _category_indices(targets.numpy(), data.labels, query.values) for query in queries}
    if min((len(values) for values in columns.values()), default=rows) < MIN_ROWS:
        raise DataError(f"the dataset has fewer than {MIN_ROWS} usable rows, so a total could reveal individual rows")
    return local_contributions(queries, columns, rows)


def _own_categories(schema: Schema, query: ColumnQuery) -> tuple[str, ...]:
    return queryable_columns(schema)[local_column_name(schema, query.column)]


def _encode_column(frame: "pd.DataFrame", query: ColumnQuery, schema: Schema, categories: Categories) -> Values:
    name = local_column_name(schema, query.column)
    cells = frame[name].dropna() if name == schema.target else frame[name]
    if query.values:
        declared = categories.get(query.column) or _own_categories(schema, query)
        return _category_indices(category_indices(cells, declared), declared, query.values)
    return cells.dropna().to_numpy(dtype=np.float64)  # cells may be empty if missing values are imputed


def _category_indices(indices: npt.NDArray[np.int64], declared: Sequence[str], queried: Sequence[str]) -> Values:
    """Convert indices into `declared` to indices into `queried`. All other values get `len(queried)`."""
    positions = {value: index for index, value in enumerate(queried)}
    converted = [positions.get(value, len(queried)) for value in respell(declared, queried)]
    return np.array([*converted, len(queried)], dtype=np.float64)[indices]
