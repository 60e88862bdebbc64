"""Tests that a restarted peer remembers the secure sum that it has not offered because its update had diverged."""

from dataclasses import replace

import pytest
import torch

from p2pfl.protocol.participant import Mixed
from tests.support.invariants import outcome
from tests.support.messages import mentions
from tests.support.virtual import network

pytestmark = pytest.mark.exhaustive

ROUNDS = 3


def run_until_divergence():
    """Return a network whose last peer diverges in the last round, and is killed after its checkpoint."""
    net = network(4, topology="complete", rounds=ROUNDS, secure=True, common_model=True)
    diverging = net[3]
    handle = diverging.core.handle

    def handle_with_divergence(event, now):
        is_last_average = isinstance(event, Mixed) and event.round == ROUNDS - 1
        return handle(replace(event, fell_back=True) if is_last_average else event, now)

    diverging.core.handle = handle_with_divergence
    net.run(when=lambda: ROUNDS in diverging.saves)
    net.kill(diverging)
    return net


def test_private_sum_survives_a_restart_of_all_peers():
    net = run_until_divergence()
    for node in net.nodes[:3]:
        net.kill(node)
    resumed = [net.resume(node) for node in tuple(net.nodes)]
    net.run()
    run, _ = resumed[3].agreement.describe_for_checkpoint()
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
