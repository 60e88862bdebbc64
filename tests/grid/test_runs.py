"""Tests for the records of proposed runs, which combine the states and metrics of several owners."""

from pathlib import Path

import msgspec
import pytest

from p2pfl.cli.options.run_folders import select_model_file
from p2pfl.errors import UsageError
from p2pfl.grid.catalog.cards import DatasetCard
from p2pfl.grid.catalog.schemas import Schema
from p2pfl.grid.messages.training import Ask, ProposalStatus, Propose, State
from p2pfl.grid.node.node import GridNode
from p2pfl.grid.training import run_records
from p2pfl.grid.training.run_records import (
    OwnerReply,
    RunRecord,
    find_run,
    propose_to_owners,
    read_run_records,
    refresh_run,
)
from p2pfl.trust.identity import Identity
from p2pfl.types import PeerId
from tests.support.grid_lan import GridLan
from tests.support.proposals import SCIENTIST, WEIGHTS, proposal
from tests.support.transports import run as run_scenario


def make_run(*statuses: ProposalStatus, nonce: int = 0) -> RunRecord:
    answers = tuple(
        OwnerReply(owner=str(index), name=f"owner {index}", dataset="scans", standing=status)
        for index, status in enumerate(statuses)
    )
    proposed = proposal(nonce)
    return RunRecord(
        id=proposed.request_id(SCIENTIST), network="home", scientist="sofia", proposal=proposed, answers=answers
    )


@pytest.mark.parametrize(
    ("states", "expected"),
    [
        (["denied", "waiting"], "waiting"),
        (["denied", "approved", "waiting"], "approved"),
        (["failed", "running", "done"], "done"),  # a model exists
        (["failed", "running", "approved"], "running"),
        (["failed", "done", "waiting"], "done"),
        (["denied", "denied"], "denied"),
        (["denied", "failed"], "failed"),
    ],
)
def test_run_state_combines_owner_states(states: list[State], expected: str) -> None:
    assert make_run(*(ProposalStatus(state=state) for state in states)).state == expected


def test_unreachable_owner_does_not_determine_run_state() -> None:
    record = make_run(ProposalStatus(state="running"), ProposalStatus(state="done"))
    unreachable, reachable = record.answers
    unreachable = msgspec.structs.replace(unreachable, unheard="owner 0 is not there")
    assert msgspec.structs.replace(record, answers=(unreachable, reachable)).state == "done"
    assert msgspec.structs.replace(record, answers=(unreachable,)).state == "running"


def test_metrics_are_averaged_over_owners_that_disclose_them() -> None:
    statuses = [
        ProposalStatus(state="done", metrics=metrics)
        for metrics in ({"accuracy": 0.8}, {}, {"accuracy": 0.9, "mae": 2.0})
    ]
    assert make_run(*statuses).metrics == {"accuracy": pytest.approx(0.85), "mae": 2.0}


def test_run_is_found_by_name_or_id_prefix() -> None:
    record = make_run(ProposalStatus(state="waiting"))
    record.save()
    assert read_run_records() == [record]
    assert find_run(record.id[:6].upper()) == find_run("digits") == record
    with pytest.raises(UsageError, match="use 'p2pfl runs'"):
        find_run("zzzz")


def test_runs_with_same_name_are_distinguished_by_id() -> None:
    first, second = make_run(nonce=1), make_run(nonce=2)
    first.save()
    second.save()
    assert {record.id for record in read_run_records()} == {first.id, second.id}
    assert find_run(first.id) == first


@pytest.mark.exhaustive
def test_offline_owner_receives_proposal_after_reconnecting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_records, "_CONNECT_TIMEOUT_S", 0.1)
    schema = Schema(task="classification", shape=(1, 28, 28), dtype="uint8", outputs=2, labels=("0", "1"))
    proposed: list[str] = []

    def owner(lan: GridLan, name: str) -> GridNode:
        node = lan.node(name, identity=Identity(name.encode() * 8))

        async def on_propose(peer: PeerId, request: Propose) -> ProposalStatus:
            assert request.weights == WEIGHTS
            proposed.append(name)
            return ProposalStatus(state="approved")

        async def on_status_request(peer: PeerId, request: Ask) -> ProposalStatus:
            return ProposalStatus(state="running")  # ready, and waiting for the other owner

        node.register_handler(Propose, on_propose)
        node.register_handler(Ask, on_status_request)
        return node

    async def scenario() -> None:
        lan = GridLan()
        async with lan.node("sofia", observer=True) as sofia, owner(lan, "anna") as anna:
            async with owner(lan, "bert") as bert:
                await lan.wait_until(lambda: sofia.is_connected(anna.id) and sofia.is_connected(bert.id))
                cards = [
                    DatasetCard(owner=node.id, owner_name=node.name, name="scans", schema=schema, samples=100)
                    for node in (anna, bert)
                ]
            await lan.wait_until(lambda: not sofia.is_connected(bert.id))
            record = await propose_to_owners(sofia, proposal(min_peers=2), WEIGHTS, cards)
            assert [(answer.name, answer.asked) for answer in record.answers] == [("anna", True), ("bert", False)]
            record = await refresh_run(sofia, record)
            assert (record.state, proposed) == ("approved", ["anna"])  # training has not started
            async with owner(lan, "bert") as bert:
                await lan.wait_until(lambda: sofia.is_connected(bert.id))
                record = await refresh_run(sofia, record)
            assert proposed == ["anna", "bert"]
            assert all(answer.asked and not answer.unheard for answer in record.answers)
            assert find_run(record.id) == record

    run_scenario(scenario())


def test_commands_take_a_proposal_for_its_downloaded_model(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    run = make_run(ProposalStatus(state="done"))
    run.save()
    run.model_path.write_bytes(b"")
    assert select_model_file(Path(run.id[:8])) == run.model_path
    assert select_model_file(Path("unknown")) == Path("unknown")
    Path(run.id[:8]).touch()
    assert select_model_file(Path(run.id[:8])) == Path(run.id[:8])
