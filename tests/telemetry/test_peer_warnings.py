"""Tests that `Peer` logs the warnings that `start` prints."""

import asyncio
import io

import pytest
import torch
from rich.console import Console

from p2pfl import LocalNetwork, Peer
from p2pfl.cli.output.live_table import LiveTable
from p2pfl.events import PeerGone, PeerJoined, RoundFinished, RoundsSkipped, ShareRejected, Told, Warned
from p2pfl.network.discovery.candidates import MemoryDiscovery, MemoryLan
from p2pfl.network.memory import MemoryNetwork
from p2pfl.telemetry.peer_warnings import WarningLog
from tests.support.messages import mentions


def test_log_and_terminal_report_each_problem_once(caplog):
    events = [
        PeerJoined(peer="a", other="b", name="bob", seat="1"),
        PeerGone(peer="a", other="c", name="cem", reason="left"),
        Told(peer="a", text="all is well"),
        ShareRejected(peer="a", other="c", round=0, reason="missing"),
        ShareRejected(peer="a", other="b", round=0, reason="late"),
        *(ShareRejected(peer="a", other="b", round=round, reason="missing") for round in (1, 2)),
        *(RoundFinished(peer="a", round=round, steps=2, neighbors=1, missing=1, reduced=True) for round in (1, 2)),
        PeerGone(peer="a", other="b", name="bob", reason="dead"),
        RoundsSkipped(peer="a", after=2, next=8),
        Warned(peer="a", text="the disk is \x1b[2Jfull"),
    ]
    terminal = io.StringIO()
    table = LiveTable(Console(file=terminal), ["ann"], 10)
    log = WarningLog("ann")
    for event in events:
        table.handle_event("ann", event)
        log(event)
    assert caplog.messages == [line for line in terminal.getvalue().splitlines() if line.startswith("ann:")]
    for message, fact in zip(caplog.messages, ["bob in round 2", "2 steps", "bob", "round 9", "disk"], strict=True):
        assert mentions(message, fact)
        assert "\x1b" not in message


def run_pair(*, bob_leaves=False, sinks=(), **settings):
    memory, lan = MemoryNetwork(), MemoryLan()

    def create(name, sinks):
        data = torch.randn(16, 2), torch.arange(16) % 2
        network = {
            "transport": memory.create_transport(),
            "discovery": lambda found, _: MemoryDiscovery(lan, "local", found),
        }
        training = {"steps": 1, "batch_size": 4, "wait_for_all": True, **settings}
        return Peer(name, torch.nn.Linear(2, 2), data, network="local", sinks=sinks, **network, **training)

    def leave(event):
        if bob_leaves and isinstance(event, RoundFinished):
            bob.stop()

    async def run():
        await asyncio.gather(ann.run(12), bob.run(12))

    ann, bob = create("ann", sinks), create("bob", (leave,))
    asyncio.run(run())


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("options", "fact"),
    [
        ({"bob_leaves": True}, "ALONE"),
        ({"bob_leaves": True, "common_model": True, "quorum_wait": 0}, "majority"),
        ({"noise": 1.0, "delta": 0.1}, "delta"),
    ],
)
def test_peer_logs_the_warnings_that_are_no_events(options, fact, caplog):
    run_pair(**options)
    assert sum(mentions(message, "ann", fact) for message in caplog.messages) == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize("options", [{}, {"common_model": True}, {"bob_leaves": True, "sinks": (lambda event: None,)}])
def test_healthy_peer_and_peer_with_sinks_log_nothing(options, caplog):
    run_pair(**options)
    assert caplog.messages == []


def test_log_names_keywords_instead_of_flags(caplog):
    WarningLog("ann")(Warned(peer="a", text="Raise --min-peers or add --resume."))
    assert caplog.messages == ["ann: Raise `min_peers` or add resume=True."]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "fact", "count"),
    [({}, "same data", 2), pytest.param({"noise": 1.0, "delta": 0.1}, "delta", 1, marks=pytest.mark.exhaustive)],
)
def test_local_network_logs_warnings_without_flags(settings, fact, count, caplog):
    network = LocalNetwork(steps=1, batch_size=4, **settings)
    data = torch.randn(16, 2), torch.arange(16) % 2
    for name in ("ann", "bob"):
        network.add(name, torch.nn.Linear(2, 2), data)
    network.run(1)
    assert sum(mentions(message, fact) for message in caplog.messages) == count
    assert not any("--" in message for message in caplog.messages)
