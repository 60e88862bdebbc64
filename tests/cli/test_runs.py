"""Tests for what a scientist sees of a proposed run outside a terminal, and after a failure or a ban."""

import asyncio
import io
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, cast

import pytest
from rich.console import Console

from p2pfl.cli.grid.runs import follow_run, print_run
from p2pfl.errors import NetworkError
from p2pfl.grid.client import Network
from p2pfl.grid.messages.training import ProposalStatus
from p2pfl.grid.node.node import GridNode
from p2pfl.grid.training.proposing import ProposedRun
from p2pfl.grid.training.run_records import OwnerReply, RunRecord, refresh_run
from p2pfl.grid.training.training_records import OWNERS_BANNED
from p2pfl.storage.keys.network_keys import create_network
from tests.support.grid_lan import GridLan
from tests.support.messages import mentions
from tests.support.proposals import SCIENTIST, proposal

Run = Callable[..., tuple[int, str, str]]


class ScriptedRun(ProposedRun):
    """A run whose only owner reports the given statuses in order."""

    id = proposal().request_id(SCIENTIST)

    def __init__(self, *statuses: ProposalStatus) -> None:
        self._statuses: Iterator[ProposalStatus] = iter(statuses)

    def refresh(self) -> RunRecord:
        reply = OwnerReply(owner="o" * 52, name="ann", dataset="scans", standing=next(self._statuses))
        self._record = RunRecord(id=self.id, network="home", scientist="sue", proposal=proposal(), answers=(reply,))
        return self._record


def test_follow_run_prints_each_new_state_and_tenth_of_rounds() -> None:
    waiting, training = (
        ProposalStatus(state="waiting"),
        [ProposalStatus(state="running", round=r, rounds=20) for r in range(6)],
    )
    run = ScriptedRun(waiting, waiting, ProposalStatus(state="approved"), *training, ProposalStatus(state="denied"))
    output = io.StringIO()
    assert follow_run(Console(file=output), run, poll_interval_s=0.0).state == "denied"
    lines = ["waiting", "approved", *(f"{done} of 20 rounds done" for done in (0, 2, 4))]
    assert output.getvalue().splitlines() == [f"run {run.id[:8]}: {line}" for line in lines]


def run_with(**statuses: ProposalStatus) -> RunRecord:
    """Return a run that needs two owners, with the given status by owner name."""
    replies = [OwnerReply(owner=name, name=name, dataset="scans", standing=each) for name, each in statuses.items()]
    return RunRecord(
        id=ScriptedRun.id, network="clinics", scientist="sue", proposal=proposal(min_peers=2), answers=tuple(replies)
    )


def shown(record: RunRecord) -> str:
    output = io.StringIO()
    print_run(Console(file=output), record, json=False)
    return output.getvalue()


def test_run_that_failed_in_training_states_its_rounds() -> None:
    failed = ProposalStatus(state="failed", round=3, rounds=10)
    text = shown(run_with(ann=failed, ben=failed))
    assert "failed after 3 of 10 rounds" in text
    assert "no owner" not in text


def test_banned_owner_is_named_and_not_counted_on() -> None:
    async def ask(owner: str, *_: object, **__: object) -> ProposalStatus:
        assert owner == "ann"
        return ProposalStatus(state="failed", rounds=10, why=OWNERS_BANNED)

    node = SimpleNamespace(ask=ask, banned={"eve"}, is_banned=False)
    approved = ProposalStatus(state="approved", rounds=10)
    text = shown(asyncio.run(refresh_run(cast(Any, node), run_with(ann=approved, eve=approved))))
    assert mentions(text, "failed", "eve is banned")
    assert "--owners" not in text
    assert "unreachable" not in text


def test_banned_scientist_does_not_wait_for_a_run() -> None:
    async def ask(*_: object, **__: object) -> ProposalStatus:
        raise NetworkError("ann could not be reached")

    node = SimpleNamespace(ask=ask, banned=set(), is_banned=True, network="clinics")
    running = ProposalStatus(state="running", round=3, rounds=10)
    with pytest.raises(NetworkError, match="this machine was banned"):
        asyncio.run(refresh_run(cast(Any, node), run_with(ann=running, ben=running)))


def connect_alone(*_: object, **__: object) -> Network:
    return Network(GridLan().node("sue", observer=True))


@pytest.mark.parametrize("command", ["search", "model list"])
@pytest.mark.parametrize(("sign", "value"), [("is_banned", True), ("lockout_message", "another key, or banned")])
def test_search_fails_on_a_banned_machine(
    command: str, sign: str, value: object, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_network("clinics")
    monkeypatch.setattr("p2pfl.grid.client.connect", connect_alone)
    monkeypatch.setattr(GridNode, sign, value)
    status, out, err = run(*command.split(), "--json")
    assert (status, out) == (2, "")
    assert "banned" in err


@pytest.mark.slow
def test_show_explains_that_the_owners_reject_this_machine(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refresh(node: GridNode, record: RunRecord) -> RunRecord:
        return record

    create_network("clinics")
    run_with(ann=ProposalStatus(state="running", round=3, rounds=10)).save()
    monkeypatch.setattr("p2pfl.cli.grid.runs.connect_as_proposer", connect_alone)
    monkeypatch.setattr("p2pfl.grid.training.proposing.refresh_run", refresh)
    monkeypatch.setattr(GridNode, "lockout_message", "another key, or banned")
    status, out, err = run("runs", "show", ScriptedRun.id)
    assert (status, "3 of 10 rounds" in out) == (2, True)
    assert mentions(err, "last known status", "banned")
