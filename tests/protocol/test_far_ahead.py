"""Tests for peers that join with a model from a later round than the others, after a partition or from a checkpoint."""

import re

import pytest

from p2pfl.events import RoundFinished, Started, Warned
from tests.support.messages import mentions
from tests.support.virtual import network
from tests.support.virtual_peer import VirtualPeer


def wait_warning_times(node: VirtualPeer) -> list[float]:
    """Return the times at which the peer warned that it is waiting for the other members."""
    pattern = re.compile(r"(?=.*\d+ rounds)(?=.*\bwaiting\b)(?=.*round \d+)")
    return [time for time, event in node.events if isinstance(event, Warned) and pattern.match(event.text)]


@pytest.mark.exhaustive
def test_peer_resuming_far_ahead_warns_and_joins_when_others_catch_up() -> None:
    net = network(3, rounds=0)
    net.run_to_round(3)
    start_time = net.now
    late = net.add(3, at=start_time, asked={}, start_round=700)
    net.run(until=start_time + 100.0)
    [first] = wait_warning_times(late)
    assert first < start_time + 1.0
    assert late.core.state == "joining"
    net.run_to_round(705)
    assert [round(time - first, 6) >= 600.0 for time in wait_warning_times(late)[1:]] == [True]
    assert late.rounds()[0] == 700
    assert not any(event.missing for node in net.nodes[:3] for event in node.find_events(RoundFinished)[:700])


@pytest.mark.exhaustive
def test_group_that_is_ahead_after_partition_warns_that_it_waits() -> None:
    net = network(5, rounds=0)
    net.run_to_round(3)
    for node in net.nodes[3:]:
        node.train_s = lambda round: 0.2
    net.links.partition(*net.nodes[3:])
    net.run(until=net.now + 60.0)
    assert net[4].core.round > net[0].core.round + 50
    net.links.heal()
    net.run(until=net.now + 20.0)
    assert [node.core.state for node in net.nodes] == ["running"] * 3 + ["joining"] * 2
    assert [len(wait_warning_times(node)) for node in net.nodes] == [0, 0, 0, 1, 1]


@pytest.mark.slow
@pytest.mark.parametrize("round", [20, 30])
def test_peer_at_or_past_last_round_finishes_with_unchanged_model(round: int) -> None:
    net = network(3, rounds=20)
    net.run_to_round(3)
    late = net.add(3, at=net.now, asked={}, start_round=round, init=[7.0, 8.0, 9.0])
    net.run(until=net.now + 2.0)
    assert late.done is not None
    assert (late.done.round, late.done.error) == (round, "")
    assert late.model_values() == [7.0, 8.0, 9.0]
    (warned,) = late.find_events(Warned)
    assert mentions(warned.text, "completed", "last round (20)", "model")
    assert not late.find_events(Started)
    net.run()
    assert [node.rounds() for node in net.nodes[:3]] == [list(range(20))] * 3
    assert not any(event.missing for node in net.nodes[:3] for event in node.find_events(RoundFinished))


@pytest.mark.slow
def test_ordinary_newcomer_gets_no_wait_warning() -> None:
    net = network(3, rounds=0)
    net.run_to_round(3)
    late = net.add(3, at=net.now, asked={})
    net.run_to_round(10)
    assert late.find_events(Warned) == []
