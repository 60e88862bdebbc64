"""Tests that a ban ends the run of a standby machine, and what the sweep does then."""

import time

import pytest

from p2pfl.budget.source import random_id
from p2pfl.errors import NetworkError
from p2pfl.standby.messages import DescribeMachine, StartSweepRun
from p2pfl.standby.stored_runs import StoredRun
from p2pfl.standby.supervised_run import SupervisedRun
from p2pfl.storage.keys.identities import local_peer_ids
from tests.support.bans import STRANGER, notice_bans_at_once, store_ban
from tests.support.standby import NETWORK, run_spec

pytestmark = pytest.mark.slow


def _ban_during_first_run(monkeypatch, peer):
    """Ban a member once the first machine has started a run. The run cannot finish before it notices the ban."""
    notice_bans_at_once(monkeypatch)
    receive = SupervisedRun._receive
    first_ids = []

    async def ban_or_receive(run, pipe):
        if not first_ids:
            first_ids.append(run.job.request.id)
            store_ban(NETWORK, peer)
        if run.job.request.id not in first_ids:
            await receive(run, pipe)

    monkeypatch.setattr(SupervisedRun, "_receive", ban_or_receive)


def test_ban_of_the_submitter_ends_its_run_and_frees_the_machine(lab, monkeypatch):
    notice_bans_at_once(monkeypatch)
    machine = lab.add("a")
    first, second = lab.member("first"), lab.member("second")
    first(machine, StartSweepRun(random_id(), run_spec(), (0,), machine.id))  # its second peer never starts
    store_ban(NETWORK, local_peer_ids(NETWORK)["first"])
    deadline = time.monotonic() + 10
    while second(machine, DescribeMachine()).user:
        assert time.monotonic() < deadline
        time.sleep(0.01)
    assert StoredRun(lab.runs_of("a")[0]).read_end().failure.cause == "ban", lab.owner_events
    assert [child.process.is_alive() for child in lab.children] == [False]


def test_run_is_repeated_after_the_ban_of_another_member(lab, monkeypatch):
    lab.add("a")
    _ban_during_first_run(monkeypatch, STRANGER)
    assert lab.sweep(peers=1)["error"].isna().all()
    assert any("banned" in line and "Repeating" in line for line in lab.lines)


def test_sweep_exits_when_one_of_its_machines_is_banned(lab, monkeypatch):
    machine = lab.add("a")
    _ban_during_first_run(monkeypatch, lab.add("b").id)
    with pytest.raises(NetworkError, match=r"b has seats .* banned"):
        lab.sweep(peers=2)
    assert lab.member("other")(machine, DescribeMachine()).user == ""
