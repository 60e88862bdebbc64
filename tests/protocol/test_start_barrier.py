"""Tests for starting a run while its peers are still connecting to each other."""

import pytest
import torch

from p2pfl.events import Finished, RoundFinished, Started
from p2pfl.protocol.messages import Extension
from p2pfl.protocol.starting.start_barrier import START_BARRIER_TIMEOUT_S
from tests.support.virtual import network


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(12))
def test_first_round_waits_until_all_peers_are_connected(seed: int) -> None:
    net = network(8, lambda rng: rng.expovariate(50), seed, rounds=3, topology="complete")
    net.run()
    for node in net.nodes:
        assert not node.count_rejections()
        assert [(event.round, event.missing) for event in node.find_events(RoundFinished)] == [(0, 0), (1, 0), (2, 0)]


@pytest.mark.slow
def test_barrier_times_out_on_unreachable_peer_without_introducer() -> None:
    net = network(4, rounds=3)
    net.links.block(net[2], net[3])
    net.links.alter.append(lambda _, __, message: None if isinstance(message, Extension) else message)
    net.run()
    assert [node.rounds() for node in net.nodes] == [[0, 1, 2]] * 4
    start_times = [next(time for time, event in node.events if isinstance(event, Started)) for node in net.nodes]
    assert START_BARRIER_TIMEOUT_S <= max(start_times) - min(start_times) < START_BARRIER_TIMEOUT_S + 1.0


@pytest.mark.exhaustive
@pytest.mark.parametrize(("peers", "per_s"), [(3, 50), (3, 3), (5, 50)])
def test_secure_sum_includes_all_peers_in_any_message_order(peers: int, per_s: float) -> None:
    """The sum must start with all peers, because none can be added later.

    A handshake can overtake the start message, and a peer that refutes a rumor of its failure reports that it has not
    joined yet.
    """
    settings = {"rounds": 1, "secure": True, "totals": True, "min_deadline_s": 30.0, "max_wait_s": 30.0}
    for seed in range(40):
        net = network(peers, lambda rng: rng.expovariate(per_s), seed, topology="complete", **settings)
        for node in net.nodes:
            node.train_s = lambda round: 0.002
        net.run(until=60.0)
        assert [[event.missing for event in node.find_events(RoundFinished)] for node in net.nodes] == [[0]] * peers


@pytest.mark.exhaustive
def test_peers_share_one_initial_model_when_more_than_min_peers_join() -> None:
    """Two peers could each start a run with enough peers that do not know the other one yet."""
    for seed in range(60):
        net = network(5, lambda rng: rng.expovariate(50), seed, rounds=2, topology="complete", min_peers=3)
        for index, node in enumerate(net.nodes):
            node.init = torch.full((3,), float(index))
        net.run()
        assert {node.trains[0].vector[0].item() for node in net.nodes if 0 in node.trains} == {0.0}


def test_peer_joining_during_secure_sum_exits_without_delaying_others() -> None:
    net = network(3, rounds=1, secure=True, totals=True, topology="complete")
    late = net.add(3, at=0.5)
    net.run(until=60.0)
    assert [node.rounds() for node in net.nodes] == [[0], [0], [0], []]
    assert late.done is not None
    assert not late.done.error
    for node in net.nodes[:3]:
        sum_time, exit_time = (
            next(time for time, event in node.events if isinstance(event, event_type))
            for event_type in (RoundFinished, Finished)
        )
        assert exit_time < sum_time + 0.2


@pytest.mark.slow
def test_peer_cut_off_from_initiator_learns_of_run_from_others() -> None:
    net = network(4, rounds=20, min_peers=3)
    for node in net.nodes[:3]:
        node.prepare_s = 5.0  # all peers are connected by then
    net.links.block(net[0], net[3])
    net.run()
    assert net[3].rounds() == list(range(2, 20))
