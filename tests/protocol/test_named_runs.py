"""Tests that the named runs of one network stay apart, and still share key changes."""

import pytest

from p2pfl.events import Refusal
from p2pfl.protocol.membership.key_rotation import create_key_change
from p2pfl.protocol.participant import LocalKeyChange, PeerDiscovered
from p2pfl.trust.network_key import KeyRing, NetworkKey
from tests.support.messages import mentions
from tests.support.virtual import VirtualNetwork

RING = KeyRing(NetworkKey("test", b"k" * 32))


@pytest.mark.slow
def test_runs_stay_apart_and_a_ban_reaches_all_of_them() -> None:
    net = VirtualNetwork(rounds=0)
    runs = ["test/a", "test/a", "test/b", "test/b", "test/b", "test", "test"]
    for index, run in enumerate(runs):
        net.add(index, network=run)
    net.run_to_round(2)
    assert [len(node.core.members) for node in net.nodes] == [2, 2, 3, 3, 3, 2, 2]
    change = create_key_change(net[0].identity, RING.rotated(NetworkKey("test", b"n" * 32), [net[4].peer]))
    net.feed(net[0], LocalKeyChange(change))
    net.run(until=net.now + 1.0)
    assert [[effect.change for effect in node.rekeys] == [change] for node in net.nodes] == [i != 4 for i in range(7)]
    assert net[2].member_state(net[4]) == "dead"


@pytest.mark.slow
def test_lone_peer_names_the_other_run_and_keeps_few_bridges() -> None:
    net = VirtualNetwork(rounds=0)
    for index in range(4):
        net.add(index, network="test/monday")
    net.run_to_round(1)
    lone = net.add(4, at=net.now, network="test/mondy", discovers="")
    for other in net.nodes[:4]:
        net.feed_later(lone, PeerDiscovered("", (other.address,)))
    net.run(until=net.now + 2)
    assert sum(end.open for end in lone.ends.values()) == 2
    assert lone.find_events(Refusal)[0].run_name == "monday"
    assert mentions(lone.find_events(Refusal)[0].detail, "was started with --run monday")
