"""Tests that no peer gets a result that differs by one model from a secure sum that it knows but does not offer."""

from dataclasses import replace

import pytest
import torch

from p2pfl.extensions.agreement import ending
from p2pfl.extensions.agreement.consensus import own_sums
from p2pfl.extensions.agreement.stages import download
from p2pfl.protocol.participant import Mixed, Summed
from tests.support.invariants import outcome
from tests.support.messages import mentions
from tests.support.virtual import network

pytestmark = pytest.mark.exhaustive

ROUNDS = 3
LAST_ROUND = ROUNDS - 1
# The largest sum is that of node 0. It consists of the sum of node 1 and the model of node 3.
NESTED_SUMS = "graph:edges=0-1/0-2/0-3/0-5/1-2/1-5/2-4/5-6/3-4/3-6/4-6"


def secure_network(peers, topology):
    return network(peers, topology=topology, rounds=ROUNDS, secure=True, common_model=True)


def change_last_event(node, kind, **changes):
    handle = node.core.handle

    def handle_changed(event, now):
        is_affected = isinstance(event, kind) and event.round == LAST_ROUND
        return handle(replace(event, **changes) if is_affected else event, now)

    node.core.handle = handle_changed


def diverge(node):
    change_last_event(node, Mixed, fell_back=True)


def discard_as_noise(node):
    change_last_event(node, Summed, rms=50.0)


def discard_as_diverged(node):
    node.leaves_out = lambda round: round == LAST_ROUND


def names(net, *indices):
    return [net[index].name for index in indices]


@pytest.mark.parametrize("fault", [diverge, discard_as_noise, discard_as_diverged])
def test_voters_avoid_a_result_that_differs_from_an_unused_sum_by_one_model(fault):
    net = secure_network(7, NESTED_SUMS)
    fault(net[1])
    net.run()
    assert all(outcome(node)["agreed"] for node in net.nodes)
    assert outcome(net[1])["round"] == ROUNDS
    assert outcome(net[1])["contributors"] != names(net, 0, 1, 2, 3, 5)


def network_with_earlier_result():
    net = secure_network(7, NESTED_SUMS)
    for index in (0, 3, 4, 6):  # a majority offers the previous round
        discard_as_diverged(net[index])
    return net


def test_peer_refuses_a_result_that_differs_from_an_earlier_sum_by_one_model():
    net = network_with_earlier_result()
    net.run()
    assert outcome(net[0])["contributors"] == names(net, 0, 1, 2, 3, 5)
    assert not torch.equal(net[1].core.final_model.vector, net[0].core.final_model.vector)
    assert mentions(outcome(net[1])["text"], "secure sum", "reveal")


@pytest.mark.parametrize("is_killed", [False, True])
def test_resumed_peer_refuses_a_result_that_differs_from_an_earlier_sum_by_one_model(is_killed):
    net = network_with_earlier_result()
    if is_killed:
        net.run(when=lambda: ROUNDS in net[1].saves)
        net.kill(net[1])
    net.run()
    assert outcome(net[0])["contributors"] == names(net, 0, 1, 2, 3, 5)
    net.resume(net[0])
    late = net.resume(net[1])
    net.run()
    assert not outcome(late)["agreed"]
    assert mentions(outcome(late)["text"], "secure sum", "reveal")


@pytest.mark.parametrize(("topology", "is_safe"), [("complete", True), (NESTED_SUMS, False)])
def test_sum_that_is_too_large_for_a_status_is_checked_by_its_receiver(topology, is_safe, monkeypatch):
    monkeypatch.setattr(ending, "MAX_PRIVATE_SENDERS", 2)
    net = secure_network(7, topology)
    diverge(net[1])
    net.run()
    assert outcome(net[0])["round"] == ROUNDS
    assert outcome(net[1])["agreed"] == is_safe


def test_complete_graph_agrees_when_the_list_of_contributors_is_full(monkeypatch):
    monkeypatch.setattr(own_sums, "MAX_VOTERS", 4)
    net = secure_network(4, "complete")
    diverge(net[3])
    net.run()
    assert all(outcome(node)["agreed"] for node in net.nodes)


def test_voters_that_refuse_the_proposed_result_name_the_cause(monkeypatch):
    monkeypatch.setattr(download, "may_reveal_one_model", lambda *arguments: True)
    net = secure_network(7, NESTED_SUMS)
    net.run()
    refusing = [node for node in net.nodes if mentions(outcome(node)["text"], "proposed model", "secure sum", "reveal")]
    assert len(refusing) == 6  # all but the member that offers the model


def run_until_divergence():
    """Return a network whose last peer diverges in the last round, and is killed after its checkpoint."""
    net = secure_network(4, "complete")
    diverge(net[3])
    net.run(when=lambda: ROUNDS in net[3].saves)
    net.kill(net[3])
    return net


def test_private_sum_survives_a_restart_of_all_peers():
    net = run_until_divergence()
    for node in net.nodes[:3]:
        net.kill(node)
    resumed = [net.resume(node) for node in tuple(net.nodes)]
    net.run()
    run, _ = resumed[3].agreement.describe_for_checkpoint()
    assert [group.rounds for group in run.sums] == [(1, 2, 3)]
    assert run.private_sum.round == ROUNDS
    assert set(run.private_sum.senders) == {node.peer for node in resumed[:3]}
    assert all(outcome(node)["agreed"] for node in resumed)


@pytest.mark.parametrize("lacks_one_sender", [False, True])
def test_late_peer_refuses_a_result_that_differs_from_its_private_sum_by_one_model(lacks_one_sender):
    net = run_until_divergence()
    net.run()
    if lacks_one_sender:  # as if that member had not been its neighbor
        stored = net[3].folder.checkpoint.run_state["private_sum"]
        stored["senders"] = stored["senders"][1:]
    net.resume(net[0])
    late = net.resume(net[3])
    net.run()
    if lacks_one_sender:
        assert late.folder.model is None
        assert mentions(outcome(late)["text"], "secure sum", "reveal")
    else:
        assert torch.equal(late.folder.model, net[0].folder.model)
