"""Tests the links and the member list of grid nodes on the virtual network."""

import pytest

from p2pfl.events import PeerGone
from p2pfl.protocol.messages import MembershipUpdate, Suspicion
from p2pfl.protocol.participant import Tick
from tests.support.large_networks import link_counts, linked, reported_dead
from tests.support.virtual import VirtualNetwork
from tests.support.virtual_peer import VirtualPeer
from tests.support.virtual_rosters import add_roster, grid


def all_are_online(net: VirtualNetwork) -> bool:
    return all(a.core.roster.is_online(b.peer) for a in net.living for b in net.living if a is not b)


def stranger(net: VirtualNetwork, node: VirtualPeer) -> VirtualPeer:
    return next(other for other in net.living if other is not node and not node.core.roster.is_connected(other.peer))


@pytest.mark.slow
def test_twelve_nodes_keep_a_full_mesh_without_pings() -> None:
    net = grid(12)
    assert link_counts(net) == [11] * 12
    assert not net.links.sent["Ping"]


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(("nodes", "discovers"), [(14, "first"), (24, "all"), (64, "first")])
def test_large_network_keeps_few_links_and_all_nodes_online(nodes: int, discovers: str) -> None:
    net = grid(nodes, discovers=discovers)
    net.run(20.0, max_actions=4_000_000)
    assert link_counts(net)[0] >= 2
    assert link_counts(net)[-1] <= 6
    assert all_are_online(net)
    assert not any(node.find_events(PeerGone) for node in net.nodes)


@pytest.mark.slow
def test_held_link_stays_open_and_then_closes_without_a_suspicion() -> None:
    net = grid(14)
    caller, callee = net[1], stranger(net, net[1])
    for change, is_linked in ((1, True), (1, True), (-1, True), (-1, False)):
        caller.core.roster.change_holds(callee.peer, change)
        net.feed(caller, Tick())
        net.run(net.now + 5)
        assert callee.core.roster.is_connected(caller.peer) == is_linked
    assert all_are_online(net)
    assert not net.links.sent["Suspicion"]


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(("fault", "limit_s"), [("silence", 20), ("crash", 12), ("goodbye", 1)])
def test_all_nodes_notice_a_departure_and_the_return(fault: str, limit_s: float) -> None:
    net = grid(14)
    net.stop(net[5]) if fault == "goodbye" else net.kill(net[5], silent=fault == "silence")
    net.run(net.now + limit_s)
    net.kill(net[5])
    expected = [("n5", "left" if fault == "goodbye" else "dead")]
    for node in net.living:
        assert [(event.name, event.reason) for event in node.find_events(PeerGone)] == expected
        assert not node.core.roster.is_online(net[5].peer)
    add_roster(net, 5)
    net.run(net.now + 6)
    assert all_are_online(net)


@pytest.mark.slow
def test_one_node_cannot_have_another_declared_dead() -> None:
    net = grid(14)
    liar, victim = net[1], stranger(net, net[1])
    table = liar.core.roster._membership.table
    net.links.alter.append(  # the refutation would hide a missing check
        lambda sender, _, message: None if sender is victim and isinstance(message, MembershipUpdate) else message
    )
    accusation = Suspicion(victim.peer, table.get(victim.peer).incarnation)
    claim = MembershipUpdate((table.update(victim.peer, state="dead"),))
    for other in linked(liar):
        net.links.inject(liar, other, accusation)
        net.links.inject(liar, other, claim)
    net.run(net.now + 25)
    assert not reported_dead(*net.nodes)


@pytest.mark.exhaustive
@pytest.mark.parametrize("cut_off", [1, 7])
@pytest.mark.parametrize("seconds", [5, 20, 120])
def test_partition_heals(cut_off: int, seconds: float) -> None:
    net = grid(20)
    net.links.partition(*net.nodes[1 : 1 + cut_off])
    net.run(net.now + seconds)
    net.links.heal()
    net.run(net.now + 60)
    assert all_are_online(net)
    assert link_counts(net)[-1] <= 6


@pytest.mark.exhaustive
def test_suspended_node_accuses_nobody_and_returns() -> None:
    net = grid(16)
    net.suspend(net[3], 60)
    net.run(net.now + 90)
    assert reported_dead(*net.nodes) == {"n3"}
    assert all_are_online(net)
