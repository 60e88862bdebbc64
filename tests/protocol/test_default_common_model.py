"""Tests on the virtual network that a common model which nobody has asked for never keeps a run from finishing."""

import pytest

from p2pfl.events import RoundFinished, Told
from tests.support.invariants import outcome
from tests.support.messages import mentions
from tests.support.virtual import network

ROUNDS = 12


def start(peers):
    net = network(peers, rounds=ROUNDS, topology="complete", prefers_common_model=True)
    net.run_to_round(3)
    return net


def assert_ends_with_own_model(node, *absent):
    result = outcome(node)
    assert (node.done.round, node.done.error, node.core.final_model.round) == (ROUNDS, "", ROUNDS)
    assert (result["required"], result["agreed"]) == (False, False)
    assert mentions(result["text"], "own model", *absent)


def assert_one_model(nodes):
    assert all(outcome(node)["agreed"] for node in nodes)
    assert len({tuple(node.core.final_model.vector.tolist()) for node in nodes}) == 1


@pytest.mark.parametrize(("peers", "killed"), [(2, 1), pytest.param(5, 3, marks=pytest.mark.slow)])
@pytest.mark.parametrize("silent", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_survivors_finish_with_their_own_models_within_two_minutes(peers, killed, silent):
    net = start(peers)
    for node in net.nodes[:killed]:
        net.kill(node, silent=silent)
    net.run(until=net.now + 120)
    for node in net.nodes[killed:]:
        assert_ends_with_own_model(node, "n0")
        assert node.find_events(RoundFinished)[-1].missing == 0


def test_survivor_does_not_wait_for_a_member_that_was_stopped():
    net = start(2)
    net.stop(net[0])
    net.run(until=net.now + 20)
    assert_ends_with_own_model(net[1], "n0")
    assert not any(event.pause for event in net[1].find_events(Told))


@pytest.mark.slow
def test_member_that_resumes_during_the_pause_gets_the_common_model():
    net = start(2)
    net.kill(net[0])
    net.run(until=net.now + 30)
    assert net[1].core.round <= 5
    resumed = net.resume(net[0])
    net.run()
    assert_one_model([net[1], resumed])


@pytest.mark.slow
def test_newcomer_joins_the_survivor():
    net = start(2)
    net.kill(net[0])
    newcomer = net.add(2, at=net.now + 20)
    net.run(until=net.now + 200)
    for node in (net[1], newcomer):
        assert_ends_with_own_model(node, "n0")
        assert node.find_events(RoundFinished)[-1].neighbors == 1


@pytest.mark.slow
def test_minority_resumes_and_finishes():
    net = start(3)
    for node in net.nodes:
        net.kill(node)
    resumed = net.resume(net[0], {"min_peers": 1})
    net.run(until=net.now + 120)
    assert_ends_with_own_model(resumed)


@pytest.mark.slow
def test_resumed_peer_waits_for_min_peers_without_a_limit():
    net = start(2)
    net.quorum_wait_s = 20
    for node in net.nodes:
        net.kill(node)
    resumed = [net.resume(net[0]), net.resume(net[1], at=net.now + 100)]
    net.run()
    assert_one_model(resumed)


@pytest.mark.slow
def test_common_model_that_one_member_asks_for_binds_all():
    net = network(1, rounds=ROUNDS, min_peers=2, prefers_common_model=True)
    net.add(1, asked={"common_model": True})
    net.run_to_round(3)
    net.kill(net[1])
    net.run(until=net.now + 120)
    assert net[0].done is None
    assert net[0].core.round <= 5
