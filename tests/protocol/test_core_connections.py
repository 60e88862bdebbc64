"""Tests for simultaneous dials, and for newcomers with a duplicate seat, identity or name, or another network."""

from functools import partial
from itertools import permutations

import pytest

from p2pfl.events import PeerJoined, Started, Warned
from p2pfl.protocol.membership.detector import SwimConfig
from p2pfl.protocol.messages import Hello, Message
from tests.support.cores import found_event, initial_members
from tests.support.messages import mentions
from tests.support.virtual import VirtualNetwork, network, pairs
from tests.support.virtual_peer import VirtualPeer


def links_between(a: VirtualPeer, b: VirtualPeer) -> int:
    return sum(end.other is not None and end.other.node is b for end in a.ends.values())


# Connections


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("seed", [*range(12), 70])
def test_simultaneous_dials_leave_one_link_per_pair_without_loss(seed: int) -> None:
    swim = SwimConfig(timeout_s=20.0, period_s=40.0)  # the mean one-way latency is 0.5 s, with a long tail
    net = network(3, lambda rng: rng.expovariate(2), seed, swim=swim, rounds=200, patience=1000.0)
    for index in (0, 1):
        net.feed_later(net[2], found_event(net[index]), 0.0)  # discovered by address as well as by ID
    net.run(until=60.0)
    assert all(links_between(a, b) == links_between(b, a) == 1 for a, b in pairs(net))
    assert all(len(node.find_events(PeerJoined)) == 2 for node in net.nodes)
    assert all(len(node.find_events(Started)) == 1 for node in net.nodes)
    assert all(not node.count_rejections() for node in net.nodes)


@pytest.mark.slow
def test_peer_found_by_address_introduces_other_peers() -> None:
    net = VirtualNetwork(min_peers=3)
    net.add(0, discovers="nobody")
    for index in (1, 2):
        net.add(index, at=0.1, discovers="nobody")
        net.at(0.2, lambda index=index: net.feed(net[index], found_event(net[0])))
    net.run()
    assert initial_members(net) == [("n0", "n1", "n2")] * 3


def test_peer_of_other_network_is_rejected_without_seat_conflict() -> None:
    net = network(2, rounds=3)
    stranger = net.add(1, name="stranger", identity_number=100, network="elsewhere", wait_s=60.0)
    net.run()
    assert [node.rounds() for node in net.nodes] == [[0, 1, 2], [0, 1, 2], []]
    assert stranger.done is not None
    assert mentions(stranger.done.error, "no peer", "60 s")
    assert all(member.name != "stranger" for node in net.nodes[:2] for member in node.core.members)


@pytest.mark.slow
@pytest.mark.parametrize("ids", [(100, 101), (101, 100)])
def test_later_peer_with_duplicate_seat_is_rejected(ids: tuple[int, int]) -> None:
    net = VirtualNetwork(min_peers=2)
    for number, identity_number in enumerate(ids):
        net.add(3, name=f"n{number}", identity_number=identity_number, at=1.0 * number, wait_s=60.0)
    net.add(0, at=2.0)
    net.run()
    first, second, third = net.nodes
    assert second.done is not None
    assert mentions(second.done.error, "partition 4", "n0", "--part")
    assert first.rounds() == third.rounds() == [0, 1, 2, 3, 4]


@pytest.mark.slow
def test_duplicate_seat_in_running_network_stops_newcomer() -> None:
    net = network(2, rounds=20)
    late = net.add(1, at=3.0, identity_number=100, name="late", asked={}, wait_s=60.0)
    net.run()
    assert late.done is not None
    assert "partition 2 is already used by n1" in late.done.error
    assert all(node.rounds() == list(range(20)) for node in net.nodes[:2])


@pytest.mark.slow
def test_duplicate_identity_stops_newcomer() -> None:
    net = network(2, rounds=20)
    duplicate = net.add(1, at=3.0, name="twin", asked={}, wait_s=60.0)
    net.run()
    assert duplicate.done is not None
    assert mentions(duplicate.done.error, "two processes", "identity")
    assert "p2pfl network renew" in duplicate.done.error
    # The running peers also report the copy, exactly once.
    warnings = [
        warning.text
        for node in net.nodes[:2]
        for warning in node.find_events(Warned)
        if "copy of this peer" in warning.text
    ]
    assert len(warnings) == 1
    assert all(node.rounds() == list(range(20)) for node in net.nodes[:2])


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("seed", range(6))
def test_only_one_of_simultaneous_copies_keeps_identity(seed: int, count: int) -> None:
    net = VirtualNetwork(lambda rng: rng.uniform(0.001, 0.02), seed, min_peers=count + 1, rounds=2)
    copies = [
        net.add(index, identity_number=1, at=0.004 * index, discovers="nobody", wait_s=60.0) for index in range(count)
    ]
    net.add(count)
    for copy, other in permutations(copies, 2):
        net.at(0.02 + 0.01 * net.latency(), partial(net.feed, copy, found_event(other)))  # each copy dials the others
    net.run(until=5.0)
    stopped = [copy for copy in copies if copy.done is not None]
    assert [mentions(str(copy.done), "two processes", "identity") for copy in stopped] == [True] * (count - 1)
    for copy in stopped:
        net.add(copies.index(copy), identity_number=9 + copies.index(copy), at=net.now)  # restart with a new identity
    net.run()
    assert [node.rounds() for node in net.nodes if node not in stopped] == [[0, 1]] * (count + 1)


def test_duplicate_names_get_id_prefix_appended() -> None:
    net = VirtualNetwork(min_peers=2, rounds=1)
    for index in range(2):
        net.add(index, name="laptop")
    net.run()
    assert initial_members(net)[0] == tuple(f"laptop-{node.peer[:4]}" for node in net.nodes)


@pytest.mark.slow
def test_run_started_during_handshake_is_announced_to_newcomer() -> None:
    net = VirtualNetwork(min_peers=2, rounds=3)
    net.add(0)
    net.add(2)
    third = net.add(1, discovers="nobody", asked={})
    held: list[Message] = []

    def hold(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message | None:
        if sender is third and isinstance(message, Hello):
            held.append(message)
        return None if sender is third or (sender is net[1] and receiver is third) else message

    net.links.alter.append(hold)
    net.at(0.0, lambda: net.feed(third, found_event(net[0])))
    net.run(until=0.5)  # two peers have started, after the first one sent its hello to the third
    assert [node.core.state for node in net.nodes] == ["running", "running", "lobby"]
    net.links.alter.clear()
    net.links.inject(third, net[0], held[0])
    net.run()
    assert third.rounds() == [2]
    assert third.done is not None
    assert third.done.error == ""
