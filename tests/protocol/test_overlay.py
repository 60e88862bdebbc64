"""Tests the links of networks that are too large for a full mesh, and training over those links."""

import pytest
import torch

from p2pfl.events import PeerJoined, Started
from p2pfl.protocol.participant import LinksPinned
from tests.support.large_networks import (
    advance,
    large_network,
    link_counts,
    linked,
    lost_shares,
    reported_dead,
    running_network,
    stranger_to,
)
from tests.support.virtual import VirtualNetwork


@pytest.mark.exhaustive
def test_twelve_members_keep_a_full_mesh():
    assert link_counts(running_network(12)) == [11] * 12


@pytest.mark.parametrize("discovers", ["first", "all"])
@pytest.mark.exhaustive
def test_peer_links_to_ring_neighbors_and_at_most_six_others(discovers):
    net = large_network(20, discovers, rounds=0)
    advance(net, 9)
    assert 4 <= link_counts(net)[0] <= link_counts(net)[-1] <= 8
    for index, node in enumerate(net.nodes):
        assert node.core.is_connected(net[index - 1].peer)
        assert len(node.find_events(PeerJoined)) == 19
    assert net.links.opened < 20 * 7
    assert not lost_shares(net)
    assert not net.links.sent["Suspicion"]


@pytest.mark.exhaustive
def test_mesh_that_grows_closes_links_without_losing_a_model():
    net = VirtualNetwork(rounds=0, min_peers=10)
    for index in range(20):
        net.add(index, at=0.0 if index < 10 else index - 7.0)
    advance(net, 30)
    assert all(node.core.state == "running" for node in net.nodes)
    assert link_counts(net)[-1] <= 8
    assert not lost_shares(net)
    assert not reported_dead(*net.nodes)


@pytest.mark.parametrize(
    "settings",
    [
        {"topology": "matchings"},
        {"topology": "strides"},
        {"topology": "blinking"},
        {"topology": "complete"},
        {"topology": "random-regular:k=4", "secure": True},
        {"overlap": True},
        {"exchange": "pairs"},
    ],
    ids=str,
)
@pytest.mark.exhaustive
def test_links_open_in_time_for_every_round(settings):
    net = large_network(14, rounds=8, **settings)
    net.run()
    assert [(node.done.round, node.done.error) for node in net.nodes] == [(8, "")] * 14
    assert not lost_shares(net) or settings == {"exchange": "pairs"}
    assert not reported_dead(*net.nodes)


@pytest.mark.exhaustive
def test_models_do_not_depend_on_how_peers_met():
    runs = [large_network(16, discovers, seed) for seed, discovers in enumerate(("first", "all"))]
    for net in runs:
        net.run()
    assert all(torch.equal(a.saves[5], b.saves[5]) for a, b in zip(*(net.nodes for net in runs), strict=True))


@pytest.mark.exhaustive
def test_link_stays_open_while_one_end_needs_it():
    net = running_network()
    other = stranger_to(net, net[3])
    net.feed(net[3], LinksPinned(frozenset({other.peer})))
    advance(net, 5)
    assert any(node is other for node in linked(net[3]))
    assert net[3].core.needs_link(other.peer)
    assert not other.core.needs_link(net[3].peer)
    net.feed(net[3], LinksPinned(frozenset()))
    advance(net, 5)
    assert not net[3].core.is_connected(other.peer)
    assert not net.links.sent["Suspicion"]


@pytest.mark.exhaustive
def test_members_that_cannot_connect_are_not_declared_dead():
    net = running_network()
    for other in linked(net[5])[:3]:
        net.links.block(net[5], other)
    advance(net, 60)
    assert not reported_dead(*net.nodes)


@pytest.mark.exhaustive
def test_newcomer_with_taken_partition_is_refused_by_distant_member():
    net = running_network(20)
    newcomer = net.add(20, at=net.now, seat=stranger_to(net, net[0]).name[1:], discovers="first", prepare_s=8.0)
    advance(net, 10)
    assert "already used" in newcomer.done.error


@pytest.mark.parametrize("settings", [{}, {"topology": "random-regular:k=4", "secure": True}], ids=str)
@pytest.mark.exhaustive
def test_newcomers_join_through_one_address(settings):
    net = running_network(train_s=1.0, **settings)
    newcomers = [net.add(16 + index, at=net.now, discovers="first") for index in range(2)]
    advance(net, 20)
    assert [len(node.find_events(Started)) for node in newcomers] == [1, 1]
    assert "view mismatch" not in lost_shares(net)
    assert link_counts(net)[-1] <= 10
