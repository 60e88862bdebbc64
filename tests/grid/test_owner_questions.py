"""Tests for the questions that owners ask a proposer before deciding on a request."""

from datetime import UTC, datetime

import msgspec
import pytest

from p2pfl.errors import Denied, UsageError
from p2pfl.grid.catalog.published_datasets import withdraw_dataset
from p2pfl.grid.messages.training import Ask, Clarify, ProposalStatus
from p2pfl.grid.node.node import GridNode
from p2pfl.grid.policy.queue import MAX_QUESTIONS, RequestQueue
from p2pfl.grid.training.owner import training_service
from p2pfl.grid.training.owner_questions import answer_owner
from p2pfl.grid.training.run_records import OwnerReply, RunRecord, refresh_run
from p2pfl.types import PeerId
from tests.support.grid_lan import GridLan
from tests.support.messages import mentions, naming
from tests.support.proposals import WEIGHTS, proposal, publish_scans, request
from tests.support.transports import run

MANUAL_APPROVAL_POLICY = 'recipes = ["train"]\nnoise = false\n'


def submitted_run(scientist: GridNode, *owners: GridNode) -> RunRecord:
    """Return the scientist's record of a proposal that was just submitted."""
    waiting = ProposalStatus(state="waiting")
    replies = [OwnerReply(owner=owner.id, name=owner.name, dataset="scans", standing=waiting) for owner in owners]
    id = proposal().request_id(scientist.id)
    return RunRecord(id=id, network="clinics", scientist="sue", proposal=proposal(), answers=tuple(replies))


def test_question_reaches_proposer_and_answer_reaches_owner(tmp_path) -> None:
    publish_scans(tmp_path)

    async def scenario() -> None:
        lan = GridLan()
        async with lan.node("ann") as ann, lan.node("sue", observer=True) as sue, training_service(ann):
            await lan.wait_until(lambda: bool(sue.peers))
            queued = RequestQueue().put(
                request(MANUAL_APPROVAL_POLICY, proposer=sue.id, now=datetime.now(UTC)), WEIGHTS
            )
            status = await refresh_run(sue, submitted_run(sue, ann))
            assert status.questions == {}
            RequestQueue().add_question(queued.id, "Who pays?", datetime.now(UTC))
            status = await refresh_run(sue, status)
            assert status.questions == {"ann": "Who pays?"}
            with pytest.raises(UsageError, match="ben has no open question"):
                await answer_owner(sue, status, "Nobody.", "ben")
            answered = await answer_owner(sue, status, "The university.")
            assert answered.questions == {}
            assert [(inquiry.text, inquiry.answer) for inquiry in RequestQueue().get(queued.id).inquiries] == [
                ("Who pays?", "The university.")
            ]
            with pytest.raises(Denied, match="no question"):
                await sue.ask(ann.id, Clarify(queued.id, "Who else?", "Nobody."))
            with pytest.raises(UsageError, match="no owner has an open question"):
                await answer_owner(sue, answered, "Once more.")

    run(scenario())


def test_other_member_cannot_answer_question() -> None:
    async def scenario() -> None:
        lan = GridLan()
        async with lan.node("ann") as ann, lan.node("eve", observer=True) as eve, training_service(ann):
            await lan.wait_until(lambda: bool(eve.peers))
            queued = RequestQueue().put(request(MANUAL_APPROVAL_POLICY, now=datetime.now(UTC)), WEIGHTS)
            RequestQueue().add_question(queued.id, "Who pays?", datetime.now(UTC))
            with pytest.raises(Denied, match="unknown request"):
                await eve.ask(ann.id, Clarify(queued.id, "Who pays?", "I do."))
            assert RequestQueue().get(queued.id).open_question == "Who pays?"

    run(scenario())


def test_undecided_request_expires_when_other_owners_finish(tmp_path) -> None:
    publish_scans(tmp_path)

    async def report_done(peer: PeerId, query: Ask) -> ProposalStatus:
        return ProposalStatus(state="done")

    async def scenario() -> None:
        lan = GridLan()
        async with (
            lan.node("ann") as ann,
            lan.node("ben") as ben,
            lan.node("sue", observer=True) as sue,
            training_service(ann),
        ):
            ben.register_handler(Ask, report_done)
            await lan.wait_until(lambda: len(sue.peers) == 2)
            queued = RequestQueue().put(
                request(MANUAL_APPROVAL_POLICY, proposer=sue.id, now=datetime.now(UTC)), WEIGHTS
            )
            refreshed = await refresh_run(sue, submitted_run(sue, ann, ben))
            assert [reply.standing.state for reply in refreshed.answers] == ["failed", "done"]
            assert mentions(refreshed.answers[0].standing.why, "over", "before", "decided")
            assert RequestQueue().get(queued.id).state(datetime.now(UTC)) == "expired"
            with pytest.raises(UsageError, match=naming("ended", "new proposal")):
                RequestQueue().approve(queued.id, datetime.now(UTC))

    run(scenario())


def test_refresh_succeeds_without_weights_for_reconnected_owner() -> None:
    async def scenario() -> None:
        lan = GridLan()
        async with lan.node("ann") as ann, lan.node("ben") as ben, lan.node("sue", observer=True) as sue:
            ann.register_handler(Ask, report_running)
            await lan.wait_until(lambda: len(sue.peers) == 2)
            record = submitted_run(sue, ann, ben)
            offline = msgspec.structs.replace(record.answers[1], asked=False, unheard="the owner is offline")
            refreshed = await refresh_run(sue, msgspec.structs.replace(record, answers=(record.answers[0], offline)))
            assert [reply.standing.state for reply in refreshed.answers] == ["running", "waiting"]
            assert "Propose the training again" in refreshed.answers[1].unheard

    async def report_running(peer: PeerId, query: Ask) -> ProposalStatus:
        return ProposalStatus(state="running", round=1, rounds=3)

    run(scenario())


def test_questions_are_sequential_and_limited_in_number() -> None:
    now = datetime.now(UTC)
    id = RequestQueue().put(request(MANUAL_APPROVAL_POLICY, now=now), WEIGHTS).id
    for number in range(MAX_QUESTIONS):
        RequestQueue().add_question(id, f"question {number}", now)
        with pytest.raises(UsageError, match=naming("not been answered")):
            RequestQueue().add_question(id, "and another", now)
        assert RequestQueue().record_answer(id, f"question {number}", "yes")
    with pytest.raises(UsageError, match=naming(f"{MAX_QUESTIONS} questions", "Approve", "deny")):
        RequestQueue().add_question(id, "one more", now)
    RequestQueue().approve(id, now)
    with pytest.raises(UsageError, match="is approved"):
        RequestQueue().add_question(id, "too late", now)


def test_waiting_proposal_reports_that_its_dataset_was_removed(tmp_path) -> None:
    publish_scans(tmp_path)

    async def scenario() -> None:
        lan = GridLan()
        async with lan.node("ann") as ann, lan.node("sue", observer=True) as sue, training_service(ann):
            await lan.wait_until(lambda: bool(sue.peers))
            RequestQueue().put(request(MANUAL_APPROVAL_POLICY, proposer=sue.id, now=datetime.now(UTC)), WEIGHTS)
            record = await refresh_run(sue, submitted_run(sue, ann))
            assert record.state == "waiting"
            withdraw_dataset("scans")
            record = await refresh_run(sue, record)
            assert record.state == "failed"
            assert mentions(record.answers[0].standing.why, "removed", "dataset")

    run(scenario())
