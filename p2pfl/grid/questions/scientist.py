"""Runs a scientist's statistics query or fit by selecting a group of owners and collecting their joint result."""

import asyncio
import operator
import secrets
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from p2pfl.errors import Denied, NetworkError, P2pflError, UsageError
from p2pfl.fits.requests.plan import StudyPlan, parse_plan
from p2pfl.fits.requests.request import METHOD_TITLES, StudyReport
from p2pfl.grid.catalog.cards import DatasetCard
from p2pfl.grid.catalog.comparison import describe_range_mismatch
from p2pfl.grid.messages.questions import (
    ColumnQuery,
    ColumnStatistics,
    ParticipationOffer,
    QueryParticipant,
    Question,
    Study,
    StudyQuestion,
    TakePart,
    TakePartInStudy,
    format_column_names,
)
from p2pfl.grid.node.node import GridNode
from p2pfl.grid.node.requests import Request
from p2pfl.grid.policy.owner_errors import OwnersFailed, OwnersRefused
from p2pfl.grid.questions.columns import build_column_query, merge_spelled_counts
from p2pfl.grid.questions.grouping import explain_no_group, largest_safe_group
from p2pfl.grid.questions.plan_check import check_plan, plan_mismatch_reason
from p2pfl.printable import printable
from p2pfl.types import PeerId

_READY_TIMEOUT_S = 20.0
_CONNECT_TIMEOUT_S = 3.0  # timeout for an owner that is not connected yet
_ANSWER_TIMEOUT_S = 240.0  # allows busy machines to import PyTorch and connect to each other
_FIT_TIMEOUT_S = 60.0  # for each further fit of a plan
_MAX_ATTEMPTS = 2  # the retry excludes an owner that failed, or uses the same group

BinSpec = tuple[float, float, int]  # lower bound, upper bound, and number of equal-width bins


@dataclass(frozen=True)
class StatisticsAnswer:
    """The result of a statistics query over the rows of several data owners.

    Attributes:
        count: The total number of rows.
        columns: The statistics of each requested column, keyed by column name.
        owners: The names of the owners whose rows are included.
        without: The reason why each excluded owner was excluded, keyed by owner name.
    """

    count: int
    columns: Mapping[str, ColumnStatistics]
    owners: tuple[str, ...]
    without: Mapping[str, str]


async def request_statistics(
    node: GridNode, entries: Sequence[DatasetCard], columns: Mapping[str, BinSpec | None]
) -> StatisticsAnswer:
    """Request joint statistics from the owners of the given datasets.

    Owners that are offline or refuse are excluded, provided that enough owners remain.

    Args:
        columns: A mapping from column names to histogram bins or None. If it is empty, only the rows are counted.

    Raises:
        UsageError: If a column does not exist, or too few owners participate. The message lists each owner's reason.
        NetworkError: If an owner disconnected before the result was complete.
    """
    _check_units(entries, columns)
    schemas = [entry.schema for entry in entries]
    queries = tuple(build_column_query(schemas, name, bins) for name, bins in columns.items())
    subject = f"statistics on {format_column_names(queries)}"
    state = _QueryState(node, entries, subject, lambda name: Question(name, queries), has_columns=bool(queries))
    (statistics, *_), names = await state.run(partial(state.statistics_request, queries), operator.eq)
    by_column = {
        name: merge_spelled_counts(result, schemas, name) for name, result in zip(columns, statistics, strict=False)
    }
    rows = max(column.count for column in statistics)  # a column with empty cells has a lower count
    return StatisticsAnswer(rows, by_column, names, state.exclusion_reasons)


def check_study(entries: Sequence[DatasetCard], plan: StudyPlan) -> dict[str, str]:
    """Check a plan against the published schemas, and return why each unsuitable dataset cannot take part.

    Raises:
        UsageError: If the plan does not suit any of them.
    """
    parsed, names = parse_plan(plan), _unique_owner_names(entries)
    check_plan([entry.schema for entry in entries], parsed)
    _check_units(entries, parsed.columns)
    return {names[each.owner]: reason for each in entries if (reason := plan_mismatch_reason(each.schema, parsed))}


async def request_study(
    node: GridNode, entries: Sequence[DatasetCard], plan: StudyPlan
) -> tuple[StudyReport, tuple[str, ...], Mapping[str, str]]:
    """Request the fits of a plan, and return the report, its owners and the excluded ones. See `request_statistics`."""
    check_study(entries, plan)
    largest = {entry.owner: entry for entry in sorted(entries, key=lambda entry: -entry.samples)[::-1]}
    plan = replace(plan, labels=())  # a new label needs no new approval
    study = Study(plan, {owner: entry.amendments for owner, entry in largest.items() if entry.amendments})
    subject = "the study" if plan.title else f"the {METHOD_TITLES[plan.fits[0].method]}"
    state = _QueryState(node, entries, subject, lambda name: StudyQuestion(name, study), len(plan.fits))
    (report, *_), names = await state.run(partial(TakePartInStudy, study), StudyReport.agrees_with)
    return report, names, state.exclusion_reasons


def _check_units(entries: Sequence[DatasetCard], columns: Iterable[str]) -> None:
    mismatches = [f"column {name!r} ({text})" for name in columns if (text := describe_range_mismatch(entries, name))]
    if mismatches:
        raise UsageError(
            f"the owners declare incompatible ranges for {' and '.join(mismatches)}, so they may use different "
            "units. Query these owners separately, or ask them to publish the column in the same unit, with p2pfl "
            "dataset update NAME --factor COLUMN=NUMBER --column COLUMN=LOW:HIGH."
        )


class _QueryState:
    """The state of one statistics query or fit on the scientist's side."""

    def __init__(
        self,
        node: GridNode,
        entries: Sequence[DatasetCard],
        subject: str,
        make_question: Callable[[str], Request[ParticipationOffer]],
        fits: int = 0,
        *,
        has_columns: bool = True,
    ) -> None:
        """Create the state. `make_question` returns the first request to an owner, given the name of its dataset."""
        self._node = node
        self._subject = subject
        self._make_question = make_question
        self._fits = fits  # the number of fits, or 0 for a statistics query
        self._approvals: dict[str, str] = {}  # the command of each owner that has yet to approve a plan
        self.exclusion_reasons: dict[str, str] = {}  # reason for each excluded owner, keyed by name
        self._has_columns = has_columns  # a query without columns only counts the rows
        self.last_failure = ""  # reason why the last attempt failed
        self.names = _unique_owner_names(entries)
        self._candidates: dict[PeerId, DatasetCard] = {}  # the largest dataset of each owner
        for entry in sorted(entries, key=lambda entry: -entry.samples):
            if self._candidates.setdefault(entry.owner, entry) is not entry:
                self.exclusion_reasons[f"{self.names[entry.owner]}/{entry.name}"] = (
                    "only the largest dataset of each owner is used"
                )

    async def run[T](
        self,
        make_request: Callable[[tuple[QueryParticipant, ...], bytes], Request[T]],
        agree: Callable[[T, T], bool],
    ) -> tuple[list[T], tuple[str, ...]]:
        """Return the owners' agreeing answers and their names. `make_request` receives the group and a nonce."""
        for _ in range(_MAX_ATTEMPTS):
            parts = await self.select_group()
            if answers := await self.collect_answers(parts, make_request(parts, secrets.token_bytes(16))):
                if not all(agree(answers[0], answer) for answer in answers):
                    raise NetworkError("the owners returned different totals, so at least one of them is dishonest")
                return answers, tuple(sorted(self.names[part.owner] for part in parts))
        failure = f"the owners returned no answer: {self.last_failure or 'try again'}"
        raise OwnersFailed(failure, self.exclusion_reasons.items())

    async def select_group(self) -> tuple[QueryParticipant, ...]:
        """Select the owners that may answer the query together, raising `UsageError` if there are too few."""
        replies = await asyncio.gather(*map(self._check_owner_ready, self._candidates.values()))
        ready = dict(reply for reply in replies if reply is not None)
        if self._approvals:  # an owner that is left out now could not join later
            commands = (f"{name}: {command}" for name, command in sorted(self._approvals.items()))
            message = (
                "the plan has been sent, and is waiting for the approval of these owners, on their page or with a "
                "command. Send the same plan again when they have decided."
            )
            raise UsageError("\n".join([message, *commands]))
        # The guards of tables hide amendments, so only the owners of earlier groups matter.
        if self._has_columns and all(map(self._has_table, ready)):
            keys = {part.owner: part.history_key for part in ready}
            for part, offer in ready.items():
                before = (tuple(keys.get(unit.partition("/")[0], unit) for unit in group) for group in offer.before)
                ready[part] = replace(offer, before=tuple(before))
        parts = largest_safe_group(ready)
        if not parts:
            reason = explain_no_group(ready, self.names)
            message = f"no group of owners can provide {self._subject}: {reason}"
            raise OwnersRefused(message, self.exclusion_reasons.items())
        for part in ready.keys() - set(parts):
            self._exclude(
                part.owner,
                "the other owners answered an earlier query without this owner, so the difference would reveal its "
                "contribution",
            )
        return parts

    def statistics_request(
        self, queries: tuple[ColumnQuery, ...], parts: tuple[QueryParticipant, ...], nonce: bytes
    ) -> TakePart:
        """Return the request for a selected group, or raise `UsageError` if it mixes tables with other datasets."""
        without_table = [part.name for part in parts if not self._has_table(part)]
        if queries and 0 < len(without_table) < len(parts):
            raise UsageError(
                f"tables cannot be queried together with other datasets, such as that of {printable(without_table[0])}"
                ". Query them separately."
            )
        return TakePart(queries, parts, nonce)

    def _has_table(self, part: QueryParticipant) -> bool:
        return bool(self._candidates[part.owner].schema.columns)

    async def collect_answers[T](self, parts: tuple[QueryParticipant, ...], request: Request[T]) -> list[T]:
        """Return the answers of a group of owners, or [] if an owner disconnects or refuses.

        The failing owner is excluded from later attempts.
        """
        timeout_s = _ANSWER_TIMEOUT_S + _FIT_TIMEOUT_S * max(0, self._fits - 1)
        owner_by_task = {
            asyncio.create_task(self._node.ask(part.owner, request, timeout_s=timeout_s)): part.owner for part in parts
        }
        answers: list[T] = []
        try:
            pending = set(owner_by_task)
            while pending:
                done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    try:
                        answers.append(task.result())
                    except P2pflError as error:
                        if isinstance(error, Denied) and error.reason == "revealing":  # a decision of all owners
                            raise UsageError(printable(error.detail)) from None
                        if not (isinstance(error, Denied) and error.reason == "others lost"):
                            self._exclude(owner_by_task[task], _error_message(error))
                            return []
                        self.last_failure = error.detail
        finally:
            for task in owner_by_task:
                task.cancel()
            await asyncio.gather(*owner_by_task, return_exceptions=True)
        return answers

    async def _check_owner_ready(self, entry: DatasetCard) -> tuple[QueryParticipant, ParticipationOffer] | None:
        name = self.names[entry.owner]
        try:
            if not await self._node.try_connect(entry.owner, _CONNECT_TIMEOUT_S):
                raise NetworkError(f"{name} could not be reached")
            ready = await self._node.ask(entry.owner, self._make_question(entry.name), timeout_s=_READY_TIMEOUT_S)
        except P2pflError as error:
            if isinstance(error, Denied) and error.reason == "not approved":
                self._approvals[name] = error.detail
            self._exclude(entry.owner, _error_message(error))
            return None
        return QueryParticipant(owner=entry.owner, name=name[:64], dataset=entry.name, mark=ready.mark), ready

    def _exclude(self, owner: PeerId, reason: str) -> None:
        self.exclusion_reasons[self.names[owner]] = reason
        self._candidates.pop(owner, None)


def _error_message(error: P2pflError) -> str:
    return error.detail or error.reason if isinstance(error, Denied) else str(error)


def _unique_owner_names(entries: Sequence[DatasetCard]) -> dict[PeerId, str]:
    """Return a unique display name for each owner, keyed by peer ID."""
    names = {entry.owner: entry.owner_name or entry.owner[:8] for entry in entries}
    count = Counter(names.values())
    return {peer: name if count[name] == 1 else f"{name}-{peer[:4]}" for peer, name in names.items()}
