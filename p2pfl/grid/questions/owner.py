"""Handles statistics queries and fits on a data owner's node, subject to the dataset's policy."""

import asyncio
from collections.abc import Sequence
from typing import Any, NoReturn

from p2pfl.errors import Denied, NetworkError, UsageError
from p2pfl.events import Listening
from p2pfl.fits.requests.request import StudyReport
from p2pfl.grid.child.jobs import FitJob, FitReply, JobFailed, StatisticsJob, StatisticsReply
from p2pfl.grid.child.process import start_job
from p2pfl.grid.child.rendezvous import Rendezvous
from p2pfl.grid.messages.questions import (
    ColumnQuery,
    ColumnStatistics,
    ParticipationOffer,
    Question,
    Study,
    StudyQuestion,
    TakePart,
    TakePartInStudy,
    format_column_names,
)
from p2pfl.grid.node.node import GridNode
from p2pfl.grid.questions.review import Asker, review_question
from p2pfl.printable import printable
from p2pfl.runtime.tasks import run_unless
from p2pfl.types import PeerId

_DISCLOSED_REASONS = ("not allowed", "others lost", "revealing")  # their details may be sent to the scientist
_MAX_CONCURRENT_QUERIES = 4  # each query runs in a process that imports PyTorch


def register_query_handlers(node: GridNode, rendezvous: Rendezvous) -> None:
    service = _QueryService(node, rendezvous)
    node.register_handler(Question, service.confirm_ready)
    node.register_handler(TakePart, service.participate)
    node.register_handler(StudyQuestion, service.confirm_ready)
    node.register_handler(TakePartInStudy, service.participate_in_study)


class _QueryService:
    def __init__(self, node: GridNode, rendezvous: Rendezvous) -> None:
        self._node = node
        self._rendezvous = rendezvous
        self._active_queries = 0

    async def confirm_ready(self, peer: PeerId, request: Question | StudyQuestion) -> ParticipationOffer:
        """Confirm that this owner is willing to answer a statistics query or a plan, or raise `Denied`."""
        asked = request.columns if isinstance(request, Question) else request.study
        return await self._review(peer, request.dataset, asked)

    async def participate(self, peer: PeerId, request: TakePart) -> tuple[ColumnStatistics, ...]:
        """Compute the requested statistics jointly with the other owners, in a child process."""
        order = StatisticsJob(question=request, **await self._admit(peer, request, request.columns))
        reply = await self._run_worker(order)
        assert isinstance(reply, StatisticsReply)
        self._report(order, f"statistics on {format_column_names(request.columns)}")
        return reply.figures

    async def participate_in_study(self, peer: PeerId, request: TakePartInStudy) -> StudyReport:
        """Compute the fits of a plan jointly with the other owners, in a child process."""
        return await self._run_study(FitJob(question=request, **await self._admit(peer, request, request.study)))

    async def _run_study(self, order: FitJob) -> StudyReport:
        reply = await self._run_worker(order)
        plan = order.question.study.plan
        assert isinstance(reply, FitReply)
        subject = printable(f"the results of the study {plan.title!r}") if plan.title else plan.describe(plan.fits[0])
        if reply.report.refusal:
            subject = f"the refusal of {subject}"
        self._report(order, subject)
        return reply.report

    def _report(self, order: StatisticsJob | FitJob, answer: str) -> None:
        scientist, owners = self._node.peer_name(order.scientist), len(order.question.parts)
        self._node.info(f"sent {scientist} {answer} in {order.dataset}, as a secure sum over {owners} owners")

    async def _admit(
        self, peer: PeerId, request: TakePart | TakePartInStudy, asked: Sequence[ColumnQuery] | Study
    ) -> dict[str, Any]:
        """Check a request, and return the fields of its `QueryJob`. Raises `Denied` if this owner takes no part."""
        node, owners = self._node, {part.owner for part in request.parts}
        local_part = next((part for part in request.parts if part.owner == node.id), None)
        if local_part is None or len(owners) < len(request.parts) or peer in owners:
            raise Denied(
                "not allowed", "the group must include this owner, list each owner only once, and exclude the scientist"
            )
        ready = await self._review(peer, local_part.dataset, asked, len(owners))
        if ready.mark != local_part.mark:
            raise Denied("not allowed", "the dataset has changed since the query was submitted")
        if self._active_queries >= _MAX_CONCURRENT_QUERIES:
            raise Denied("busy", "the owner is already answering the maximum number of concurrent queries")
        id, ring = request.query_id(peer), node.ring
        assert ring is not None  # nodes always use encrypted connections
        return {
            "id": id,
            "scientist": peer,
            "dataset": local_part.dataset,
            "name": node.name,
            "secret": node.identity.secret,
            "key": ring.beside(_key_purpose(id)).token,
            "network": node.network,
            "interface": node.interface,
        }

    async def _review(
        self, peer: PeerId, dataset: str, asked: Sequence[ColumnQuery] | Study, owners: int | None = None
    ) -> ParticipationOffer:
        node = self._node
        asker = Asker(peer, node.peer_name(peer))
        try:
            return await asyncio.to_thread(review_question, dataset, asked, asker, node.network, node.identity, owners)
        except Denied as denial:
            if denial.reason == "not approved":
                node.info(f"{asker.name} asks to run a study on {dataset}. To read its plan, run: p2pfl requests")
            raise
        except UsageError as error:
            node.warn(f"cannot answer a statistics query on {dataset}: {error}")
            raise Denied("not ready", "a problem on the owner's machine must be fixed by the owner") from None

    async def _run_worker(self, order: StatisticsJob | FitJob) -> StatisticsReply | FitReply:
        return await run_unless(self._run_child(order), self._deny_on_ban(order))

    async def _deny_on_ban(self, order: StatisticsJob | FitJob) -> NoReturn:
        """Raise `Denied` once one of the owners is banned, because a total needs all of them."""
        banned = await self._node.wait_for_ban({part.owner for part in order.question.parts})
        reason = f"the owner {self._node.peer_name(banned)} is banned from the network"
        self._node.info(f"ended a query on {order.dataset}: {reason}")
        raise Denied("others lost", reason)

    async def _run_child(self, order: StatisticsJob | FitJob) -> StatisticsReply | FitReply:
        purpose = _key_purpose(order.id)
        self._active_queries += 1
        try:
            async with start_job(order) as child, self._rendezvous.register_child(order.id, child, purpose):
                async for message in child.messages():
                    match message:
                        case Listening(addresses=addresses):
                            self._rendezvous.announce(order.id, addresses, {p.owner for p in order.question.parts})
                        case JobFailed(reason=reason, detail=detail):
                            self._node.warn(f"refused a statistics query on {order.dataset}: {detail or reason}")
                            # Other details are withheld because they may name the owner's files.
                            raise Denied(
                                reason,
                                detail
                                if reason in _DISCLOSED_REASONS
                                else "a problem on the owner's machine must be fixed by the owner",
                            )
                        case StatisticsReply() | FitReply():
                            return message
        except (NetworkError, OSError) as error:
            raise Denied("others lost", str(error)) from error
        finally:
            self._active_queries -= 1
        raise Denied("others lost", "the secure sum ended without a result")


def _key_purpose(query_id: str) -> str:
    return f"ask-{query_id[:16]}"
