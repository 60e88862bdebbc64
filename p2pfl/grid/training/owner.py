"""Implements a data owner's training service, which receives proposals, runs approved ones and sends the models."""

import asyncio
import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from datetime import UTC, datetime

import msgspec

from p2pfl.command_lines import command_line
from p2pfl.errors import Denied, NetworkError, UsageError
from p2pfl.events import Finished, Listening, RoundFinished, RunEvent, Started, Warned
from p2pfl.grid.catalog.published_datasets import CatalogWatcher, read_published_datasets
from p2pfl.grid.child.jobs import CheckProposalJob, JobFailed, ReleaseModelJob, StatusReply, TrainJob
from p2pfl.grid.child.process import run_job, start_job
from p2pfl.grid.child.rendezvous import Rendezvous
from p2pfl.grid.messages.training import Ask, Clarify, Hand, ProposalStatus, Propose
from p2pfl.grid.node.node import GridNode
from p2pfl.grid.policy.ledger_recovery import recover_releases
from p2pfl.grid.policy.queue import DATASET_REMOVED, PROPOSER_BANNED, RequestQueue, TrainingRequest
from p2pfl.grid.policy.review import check_limits
from p2pfl.grid.questions.owner import register_query_handlers
from p2pfl.grid.training.status import build_proposal_status
from p2pfl.grid.training.training_records import (
    ENDED_BEFORE_JOINING,
    FINISHED_ELSEWHERE,
    OWNERS_BANNED,
    TrainingRecord,
    display_reason,
    read_training,
    trained_model_file,
)
from p2pfl.reasons import explain_reason
from p2pfl.types import PeerId

_POLL_INTERVAL_S = 1.0  # interval between checks for new decisions by the owner
_CHECK_TIMEOUT_S = 600.0  # long enough for a slow machine to import PyTorch and check a large model
_MAX_CONCURRENT_RUNS = 8  # runs that wait for other owners use memory, but almost no CPU time
_LOCAL_DETAIL_REASONS = ("not ready", "broke down", "data changed")  # details may contain paths, so they stay local


@asynccontextmanager
async def training_service(node: GridNode) -> AsyncIterator[None]:
    """Serve training proposals and statistics queries, and run approved trainings, while the context is open."""
    rendezvous = Rendezvous(node, _is_finished, lambda id: service.abort_finished_elsewhere(id))
    register_query_handlers(node, rendezvous)
    service = _TrainingService(node, rendezvous)
    node.register_handler(Propose, service.handle_proposal)
    node.register_handler(Ask, service.handle_status_request)
    node.register_handler(Clarify, service.handle_clarification)
    node.register_handler(Hand, service.handle_model_request)
    async with asyncio.TaskGroup() as group:
        poll_task = group.create_task(service.run_approved_requests(group))
        try:
            yield
        finally:
            poll_task.cancel()
            service.stop()


class _TrainingService:
    def __init__(self, node: GridNode, rendezvous: Rendezvous) -> None:
        self._node = node
        self._rendezvous = rendezvous
        self._queue = RequestQueue()
        self._check_lock = asyncio.Lock()  # one proposal check at a time, because each needs a CPU core and memory
        self._running: dict[str, asyncio.Task[None]] = {}
        self._started: set[str] = set()  # the running requests whose first round has begun
        # The failure reason of each request that could not be trained. These are retried when the catalog changes.
        self._failed: dict[str, str] = {}
        self._catalog_watcher = CatalogWatcher()
        self._aborting: dict[str, str] = {}  # runs that are being aborted, with the reason

    async def handle_proposal(self, peer: PeerId, request: Propose) -> ProposalStatus:
        """Validate a received training proposal in a child process, queue it, and return its status."""
        if self._node.id not in request.proposal.owners:
            raise Denied("not asked", "this node is not among the owners listed in the proposal")
        name = self._node.peer_name(peer)
        job = CheckProposalJob(
            proposal=request.proposal,
            proposer=peer,
            proposer_name=name,
            owner=self._node.id,
            dataset=request.dataset,
            weights=request.weights,
        )
        await self._repair_ledger()
        try:
            async with self._check_lock:
                reply = await run_job(job, _CHECK_TIMEOUT_S)
        except Denied as error:
            if error.reason not in _LOCAL_DETAIL_REASONS:
                raise
            self._node.warn(f"could not check the training proposal from {name}: {error.detail}")
            raise Denied(error.reason) from None
        except NetworkError as error:
            self._node.warn(f"could not check the training proposal from {name}: {error}")
            raise Denied("broke down") from None
        assert isinstance(reply, StatusReply)
        state, id = reply.standing.state, request.proposal.request_id(peer)
        summary = f"{name} proposes to train {request.proposal.name!r} on dataset {request.dataset}"
        outcome = _OUTCOME_MESSAGES[state].format(id=id[:8], why=display_reason(reply.standing.why))
        self._node.info(f"{summary}: {outcome}")
        return reply.standing

    async def handle_status_request(self, peer: PeerId, request: Ask) -> ProposalStatus:
        proposal_status = await asyncio.to_thread(self._proposal_status, peer, request.id)
        if not request.over or proposal_status.state not in ("waiting", "approved", "running"):
            return proposal_status
        if proposal_status.state == "waiting":
            await asyncio.to_thread(self._queue.mark_ended, request.id)
            self._node.info(
                f"request {request.id[:8]} from {self._node.peer_name(peer)} ended before you approved or denied it"
            )
        elif not proposal_status.members and not proposal_status.round:
            await self.abort(request.id, ENDED_BEFORE_JOINING)
        return await asyncio.to_thread(self._proposal_status, peer, request.id)

    async def handle_clarification(self, peer: PeerId, request: Clarify) -> ProposalStatus:
        """Store the proposer's answer to the owner's question, and return the status of the proposal."""
        await asyncio.to_thread(self._proposal_status, peer, request.id)  # raises unless `peer` is the proposer
        if not await asyncio.to_thread(self._queue.record_answer, request.id, request.question, request.answer):
            raise Denied(
                "no question", "the owner has since asked a different question, or has already decided on the proposal"
            )
        self._node.info(
            f"{self._node.peer_name(peer)} has answered your question. To read the answer, run: "
            f"{command_line('requests show', request.id[:8])}"
        )
        return await asyncio.to_thread(self._proposal_status, peer, request.id)

    async def handle_model_request(self, peer: PeerId, request: Hand) -> bytes:
        """Return the trained model file for its proposer, after recording the transfer in the release log."""
        proposal_status = await asyncio.to_thread(self._proposal_status, peer, request.id)
        path = trained_model_file(request.id)
        if not proposal_status.model_bytes or path is None:
            raise Denied(
                "no model", "the training has not finished, or the owner's policy does not allow downloading the model"
            )
        await run_job(ReleaseModelJob(request=request.id, recipient=peer), _CHECK_TIMEOUT_S)
        self._node.info(f"sending the trained model for request {request.id[:8]} to {self._node.peer_name(peer)}")
        return await asyncio.to_thread(path.read_bytes)

    def _proposal_status(self, peer: PeerId, id: str) -> ProposalStatus:
        try:
            request = self._queue.get(id)
        except UsageError:
            request = None
        if request is None or request.proposer != peer:  # other peers must not learn that the request exists
            raise Denied("unknown request", "this owner never received your proposal, or it was withdrawn")
        if request.dataset not in read_published_datasets():  # deleted by hand, or withdrawn during the check
            request = self._queue.close(id, DATASET_REMOVED)
        proposal_status = build_proposal_status(request, read_training(id), datetime.now(UTC))
        if id in self._failed and proposal_status.state in ("approved", "running"):
            return msgspec.structs.replace(proposal_status, state="failed", why=explain_reason(self._failed[id]))
        return proposal_status

    async def run_approved_requests(self, group: asyncio.TaskGroup) -> None:
        """Poll the request queue indefinitely, and start training each request as soon as it is approved."""
        last_stamp: int | None = None
        while True:
            try:
                stamp = await asyncio.to_thread(lambda: self._queue.change_token)
                if await asyncio.to_thread(self._catalog_watcher.has_changed):
                    self._failed, last_stamp = {}, None
                if stamp != last_stamp:
                    for request in await asyncio.to_thread(self._closed_trainings):
                        await self.abort(request.id, request.closed)
                    due = [
                        candidate
                        for candidate in await asyncio.to_thread(self._runnable_requests)
                        if candidate.id not in self._running
                    ]
                    free_slots = _MAX_CONCURRENT_RUNS - len(self._running)
                    for request in due[:free_slots]:
                        self._running[request.id] = group.create_task(self._train(request))
                    last_stamp = (
                        stamp if len(due) <= free_slots else None
                    )  # check again until all due requests have started
            except UsageError as error:
                self._node.warn(str(error))
            await asyncio.sleep(_POLL_INTERVAL_S)  # other processes change the files without notification

    async def _repair_ledger(self) -> None:
        """Restore any privacy ledger entries that are missing according to the release log.

        This must happen before any decision that depends on the ledger.
        """
        try:
            restored_rounds = await asyncio.to_thread(recover_releases, self._queue)
        except UsageError as error:
            self._node.warn(str(error))
            return
        if restored_rounds:
            self._node.warn(
                f"the privacy ledger was replaced by an older copy, so {restored_rounds} missing rounds were restored "
                "from the release log"
            )

    def abort_finished_elsewhere(self, id: str) -> None:
        """Abort a training run that the other owners finished while this owner was offline."""
        if id in self._running:  # the ID may also belong to a statistics query
            self._node.start_task(self.abort(id, FINISHED_ELSEWHERE))

    async def abort(self, id: str, reason: str) -> None:
        """Abort a training run permanently, because it has too few owners or its request is closed."""
        if (task := self._running.get(id)) is None:
            await self._record_abort(id, reason)
        elif id not in self._aborting:
            self._aborting[id] = reason
            task.cancel()

    async def _record_abort(self, id: str, reason: str) -> None:
        def save_failure() -> None:
            record = read_training(id) or TrainingRecord(request=id, state="running")
            msgspec.structs.replace(record, state="failed", why=reason).save()
            self._queue.mark_ended(id)

        self._failed[id] = "broke down"  # prevents a retry even if saving the record fails
        await self._try_save(save_failure)
        self._node.info(f"request {id[:8]} has ended: {reason}")

    async def _try_save(self, change: Callable[[], object]) -> None:
        """Run `change` in a thread to save a request's state, and only warn if it fails, such as on a full disk."""
        try:
            await asyncio.to_thread(change)
        except UsageError as error:
            self._node.warn(str(error))

    def stop(self) -> None:
        """Cancel all training runs. Unfinished runs resume when the node is restarted."""
        for task in self._running.values():
            task.cancel()

    def _runnable_requests(self) -> list[TrainingRequest]:
        now = datetime.now(UTC)
        approved = (
            request
            for request in self._queue.all()
            if request.state(now) == "approved" and request.id not in self._failed
        )
        with_records = ((request, read_training(request.id)) for request in approved)
        return [request for request, training in with_records if training is None or training.state == "running"]

    def _closed_trainings(self) -> list[TrainingRequest]:
        """Return the closed requests whose training has begun and not ended."""
        with_records = ((request, read_training(request.id)) for request in self._queue.all() if request.closed)
        return [
            request
            for request, training in with_records
            if (request.id in self._running if training is None else training.state == "running")
        ]

    async def _train(self, request: TrainingRequest) -> None:
        """Run an approved training in a child process, and report its progress and its result or failure."""
        node = self._node
        id = request.id
        ring = node.ring
        assert ring is not None  # nodes always use encrypted connections
        purpose = f"run-{id}"
        job = TrainJob(
            request=id,
            name=node.name,
            secret=node.identity.secret,
            key=ring.beside(purpose).token,
            interface=node.interface,
        )

        ban_watch = asyncio.create_task(self._abort_on_ban(request))
        try:
            await self._repair_ledger()
            if request.trouble:  # other requests may have been approved in its place
                await asyncio.to_thread(check_limits, request, datetime.now(UTC))
            async with start_job(job) as child, self._rendezvous.register_child(id, child, purpose):
                async for message in child.messages():
                    if isinstance(message, JobFailed):
                        self._failed[id] = message.reason
                        await self._report_failure(id, message.detail or message.reason)
                    elif isinstance(message, RunEvent):
                        self._report_progress(request, message)
                        if isinstance(message, Started):
                            self._started.add(id)
                            await self._try_save(lambda: self._queue.record_failure(id, ""))
            if id not in self._failed:
                node.info(self._result_message(request))
            if (record := read_training(id)) is not None and record.state == "failed":
                await self._try_save(lambda: self._queue.mark_ended(id))
        except (NetworkError, OSError, UsageError) as error:
            self._failed[id] = "broke down"
            await self._report_failure(id, str(error))
        finally:
            ban_watch.cancel()
            self._started.discard(id)
            if id in self._aborting:
                await self._record_abort(id, self._aborting[id])
                del self._aborting[id]
            self._running.pop(id, None)  # done last, or the run would restart before its end is saved

    async def _abort_on_ban(self, request: TrainingRequest) -> None:
        """Abort a run once its proposer is banned, or once bans leave too few owners to start it."""
        await self._node.wait_until(lambda: bool(self._ban_reason(request)), math.inf)
        await self.abort(request.id, self._ban_reason(request))

    def _ban_reason(self, request: TrainingRequest) -> str:
        banned, owners = self._node.banned, set(request.proposal.owners)
        if request.proposer in banned:
            return PROPOSER_BANNED
        if banned.isdisjoint(owners) or request.id in self._started:
            return ""
        return OWNERS_BANNED if len(owners - banned) < _min_owners(request) else ""

    async def _report_failure(self, id: str, reason: str) -> None:
        """Log why an approved request cannot be trained, and save the reason for display on the web page."""
        self._node.warn(f"cannot train request {id[:8]}: {reason}")
        await self._try_save(lambda: self._queue.record_failure(id, reason))

    def _report_progress(self, request: TrainingRequest, event: RunEvent) -> None:
        """Log the progress of a training run, and announce its listening addresses to the other owners."""
        node, short_id = self._node, request.id[:8]
        match event:
            case Listening(addresses=addresses):
                self._rendezvous.announce(request.id, addresses, request.proposal.owners)
                if (min_owners := _min_owners(request)) > 1:
                    node.info(f"request {short_id}: training starts once {min_owners} owners are ready")
            case Started(members=members):
                node.info(f"request {short_id}: training started with the owners {', '.join(members)}")
            case RoundFinished(round=round, test_accuracy=accuracy):
                accuracy_text = f", test accuracy {100 * accuracy:.1f} %" if accuracy is not None else ""
                node.info(f"request {short_id}: round {round + 1} of {request.asked.rounds}{accuracy_text}")
            case Warned(text=text):
                node.warn(f"request {short_id}: {text}")
            case Finished():
                node.info(f"request {short_id}: training has stopped")

    def _result_message(self, request: TrainingRequest) -> str:
        record = read_training(request.id)
        if record is None or record.state != "done":
            return f"request {request.id[:8]} has ended" + (
                f": {display_reason(record.why)}" if record is not None and record.why else ""
            )
        if record.never_averaged and request.asked.others:
            return f"request {request.id[:8]} has ended without averaging with any other owner's model"
        joint_accuracy, local_accuracy = record.metrics.get("accuracy"), record.alone.get("accuracy")
        if joint_accuracy is None or local_accuracy is None:
            return f"request {request.id[:8]}: training finished"
        return (
            f"request {request.id[:8]}: training finished with test accuracy {100 * joint_accuracy:.1f} % (trained "
            f"alone {100 * local_accuracy:.1f} %)"
        )


def _min_owners(request: TrainingRequest) -> int:
    return int(request.proposal.settings.get("min_peers") or 1)


def _is_finished(id: str) -> bool:
    """Return whether this owner has successfully finished the training run with the given ID."""
    record = read_training(id)
    return record is not None and record.state == "done"


_OUTCOME_MESSAGES = {
    "approved": "approved automatically by the dataset's policy",
    "waiting": "review it with 'p2pfl requests show {id}', then run 'p2pfl requests approve {id}' or 'p2pfl requests "
    "deny {id}'",
    "denied": "denied automatically by the dataset's policy ({why})",
    "running": "this training is already running",
    "done": "this training has already finished",
    "failed": "{why}",
}
