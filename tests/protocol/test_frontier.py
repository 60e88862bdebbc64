"""Tests the round in which a join or departure takes effect in a large network."""

import msgspec
import pytest

from p2pfl.events import RoundsSkipped, Started
from p2pfl.protocol.messages import Extension
from p2pfl.protocol.rounds.frontier import ROUND_CLAIMS
from tests.support.large_networks import (
    advance,
    large_network,
    lost_shares,
    record_of,
    running_network,
    send_to_links,
)


@pytest.mark.exhaustive
def test_change_at_slow_end_of_ring_takes_effect_beyond_fast_end():
    net = large_network(30, rounds=0, min_deadline_s=1000.0)
    for node in net.nodes:
        node.train_s = lambda round: 0.2
    net[0].train_s = lambda round: 14.0 if round == 1 else 0.2
    advance(net, 10)
    fastest = max(node.core.round for node in net.nodes)
    assert fastest - net[0].core.round >= 14
    newcomer = net.add(30, at=net.now, discovers="first")
    net.stop(net[1])
    advance(net, 1)
    assert record_of(net[15], net[1]).until > fastest + 1
    assert record_of(net[15], newcomer).since > fastest + 1
    net.run_to_round(record_of(net[15], newcomer).since + 3, *net.living)
    assert "view mismatch" not in lost_shares(net)
    assert all(len(node.find_events(Started)) == 1 and not node.find_events(RoundsSkipped) for node in net.nodes[2:30])


@pytest.mark.exhaustive
def test_rounds_that_are_faster_than_gossip_keep_one_view():
    net = running_network(train_s=0.001)
    for index in range(3):
        net.add(16 + index, at=net.now + index / 10, discovers="first", train_s=lambda round: 0.001)
    net.stop(net[7])
    advance(net, 5)
    assert all(node.core.state == "running" for node in net.living)
    assert "view mismatch" not in lost_shares(net)


@pytest.mark.parametrize("claimed", [10**9, 0])
@pytest.mark.exhaustive
def test_liar_moves_a_change_by_few_rounds(claimed):
    net = running_network()
    sign = net[1].core._components.notices.sign
    forged = msgspec.structs.replace(sign(ROUND_CLAIMS, claimed), peer=net[2].peer)
    send_to_links(net, net[1], Extension(ROUND_CLAIMS, msgspec.msgpack.encode([sign(ROUND_CLAIMS, claimed), forged])))
    advance(net, 1)
    net.stop(net[9])
    advance(net, 1)
    assert net[0].core.round == 1
    assert record_of(net[0], net[9]).until == (7 if claimed else 3)


@pytest.mark.exhaustive
def test_two_liars_postpone_changes_by_a_bounded_number_of_rounds_until_they_leave():
    net = running_network(train_s=1.0)
    for step in range(1, 12):
        claims = [liar.core._components.notices.sign(ROUND_CLAIMS, step * 10**6) for liar in (net[1], net[2])]
        send_to_links(net, net[1], Extension(ROUND_CLAIMS, msgspec.msgpack.encode(claims)))
        advance(net, 0.3)
    for node in (net[9], net[1], net[2]):
        net.stop(node)
    advance(net, 10)
    assert record_of(net[0], net[9]).until < net[0].core.round + 2 * 16 + 4
    net.stop(net[12])
    advance(net, 1)
    assert record_of(net[0], net[12]).until < net[0].core.round + 10
