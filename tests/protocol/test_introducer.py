"""Tests for membership and usable edges when two subnets are joined only by a machine that does not route."""

from functools import partial
from itertools import permutations

import msgspec
import pytest

from p2pfl.events import Refusal, RoundFinished, ShareRejected, Started, ViewTaken, Warned
from p2pfl.protocol.membership.records import sign_record
from p2pfl.protocol.membership.run_separation import STANDING
from p2pfl.protocol.messages import Extension, MemberRecord, Message, Start
from p2pfl.protocol.participant import DialFailed, Event, PeerDiscovered
from p2pfl.protocol.starting.connectivity_check import CONNECTIVITY_QUERY, CONNECTIVITY_REPLY
from p2pfl.protocol.starting.introducer import INTRODUCTION, INTRODUCTION_REQUEST, UNREACHABLE_PEERS, Introduction
from tests.support.messages import mentions
from tests.support.virtual import VirtualNetwork, identity
from tests.support.virtual_peer import VirtualPeer


def subnet_network(order: str, *, joined: bool = False, **settings: str | int) -> VirtualNetwork:
    """Create one peer per letter, in seat order. Peers `a` and `b` cannot reach each other, and `d` reaches all peers.

    Args:
        joined: Whether all peers can reach each other until `block_subnets` is called.
    """
    net = VirtualNetwork(min_peers=len(order), rounds=20, **settings)
    for index, subnet in enumerate(order):
        net.add(index, name=f"{subnet}{index}")
    if not joined:
        block_subnets(net)
    return net


def block_subnets(net: VirtualNetwork) -> None:
    for first in net.nodes:
        for second in net.nodes:
            if first.name[0] == "a" and second.name[0] == "b":
                net.links.block(first, second)


def starting_sizes(net: VirtualNetwork) -> list[int]:
    return [len(event.members) for node in net.nodes for event in node.find_events(Started)]


@pytest.mark.system
@pytest.mark.fault(52)
@pytest.mark.parametrize("order", ["daabb", "aabbd", "badab"])
def test_run_starts_with_all_members_for_any_introducer_seat(order: str) -> None:
    net = subnet_network(order, topology="complete")
    net.run()
    assert starting_sizes(net) == [5] * 5
    assert [node.rounds() for node in net.nodes] == [list(range(20))] * 5
    assert [event for node in net.nodes for event in node.find_events(ShareRejected)] == []
    last = [node.find_events(RoundFinished)[-1] for node in net.nodes]
    assert [(event.neighbors, event.missing) for event in last] == [(4, 0) if c == "d" else (2, 0) for c in order]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [628, 969])  # seeds for which queries are reordered or lost with a connection
def test_run_starts_promptly_after_simultaneous_dials(seed: int) -> None:
    net = VirtualNetwork(lambda rng: rng.expovariate(20), seed, min_peers=2, rounds=0)
    for index in range(5):
        net.add(index)
    net.run(until=3.0)
    assert starting_sizes(net) == [5] * 5


@pytest.mark.slow
def test_requested_settings_reach_peers_without_direct_connection() -> None:
    settings = {"min_peers": 3, "rounds": 3, "topology": "complete"}
    net = VirtualNetwork()
    for index, requested in enumerate(({"min_peers": 3}, {}, settings)):
        net.add(index, asked=requested)
    net.links.block(net[0], net[2])
    net.run()
    assert [node.find_events(Started)[0].settings for node in net.nodes] == [settings] * 3
    assert starting_sizes(net) == [3] * 3


@pytest.mark.slow
@pytest.mark.fault(52)
def test_unconnectable_neighbors_warn_once_and_miss_no_shares() -> None:
    net = subnet_network("aadbb")
    net.run()
    warnings = [[event.text for event in node.find_events(Warned)] for node in net.nodes]
    assert [len(texts) for texts in warnings] == [1, 0, 0, 0, 1]
    assert mentions(warnings[0][0], "a0 and b4", "cannot connect", "without")
    assert mentions(warnings[4][0], "b4 and a0", "cannot connect", "without")
    assert [event for node in net.nodes for event in node.find_events(ShareRejected)] == []
    assert {event.neighbors for event in net[0].find_events(RoundFinished)} == {1}


@pytest.mark.slow
def test_edge_is_used_again_after_connection_is_restored() -> None:
    net = subnet_network("adb", topology="complete")
    net.run_to_round(5)
    net.links.heal()
    net.run()
    neighbor_counts = [(event.neighbors, event.missing) for event in net[0].find_events(RoundFinished)]
    assert neighbor_counts[0] == (1, 0)
    assert neighbor_counts[-1] == (2, 0)


@pytest.mark.system
@pytest.mark.fault(52)
def test_members_are_rearranged_to_keep_topology_connected() -> None:
    net = subnet_network("abdabab")
    net.run()
    senders = {node.name: {net.find_node(peer).name for peer in node.mixes[19].parties} for node in net.nodes}
    assert senders == {
        "a0": {"a3"},
        "a3": {"a0", "a5"},
        "a5": {"a3", "d2"},
        "d2": {"a5", "b1"},
        "b1": {"d2", "b4"},
        "b4": {"b1", "b6"},
        "b6": {"b4"},
    }


@pytest.mark.slow
@pytest.mark.parametrize("dial_s", [0.001, 3.0])  # no route, or no response
def test_simultaneous_start_across_subnets_misses_no_shares(dial_s: float) -> None:
    net = VirtualNetwork(lambda rng: rng.uniform(0.003, 0.02), min_peers=7, rounds=5)
    for index, subnet in enumerate("abdabab"):
        net.add(index, name=f"{subnet}{index}", discovers="nobody", at=0.03 * index)
    block_subnets(net)
    for first, second in permutations(net.nodes, 2):
        if {first.name[0], second.name[0]} != {"a", "b"}:
            net.at(0.3, partial(net.feed, first, PeerDiscovered(second.peer, (second.address,))))
    feed_later = net.feed_later

    def delay_dial_failures(node: VirtualPeer, event: Event, delay: float | None = None) -> None:
        feed_later(node, event, dial_s if isinstance(event, DialFailed) else delay)

    net.feed_later = delay_dial_failures  # type: ignore[method-assign]
    net.run(until=60.0)
    assert starting_sizes(net) == [7] * 7
    assert [event for node in net.nodes for event in node.find_events(ShareRejected)] == []
    assert [len(node.mixes[0].parties) for node in net.nodes] == [1, 2, 2, 2, 2, 2, 1]
    assert max(node.find_events(RoundFinished)[-1].wait_s for node in net.nodes) < 0.5


@pytest.mark.exhaustive
def test_introduced_member_stays_while_one_introducer_remains() -> None:
    net = VirtualNetwork(min_peers=5, rounds=2, topology="complete")
    for index, subnet in enumerate("abdd"):
        net.add(index, name=f"{subnet}{index}")
    block_subnets(net)
    net.run(until=20.0)
    net.stop(net[3])
    for index in (4, 5):
        net.add(index, name=f"a{index}", at=net.now)
    block_subnets(net)
    net.run()
    assert [len(node.find_events(Started)[0].members) for node in net.nodes if node is not net[3]] == [5] * 5


@pytest.mark.slow
def test_peer_that_missed_start_message_joins_through_members() -> None:
    net = VirtualNetwork(min_peers=4, rounds=12)
    for index in range(4):
        net.add(index)

    def drop_start(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message | None:
        return None if isinstance(message, Start) and (sender, receiver) == (net[0], net[3]) else message

    net.links.alter.append(drop_start)
    net.run()
    assert [node.rounds()[-1:] for node in net.nodes] == [[11]] * 4


@pytest.mark.slow
def test_disconnected_groups_produce_warning_with_fix() -> None:
    net = subnet_network("badab", joined=True, max_wait_s=5.0)
    net.run_to_round(2)
    block_subnets(net)
    net.run()
    for node in net.nodes:
        (text,) = (event.text for event in node.find_events(Warned) if "divide" in event.text)
        assert mentions(text, "missing connections", "2 groups")
        assert mentions(text, "topology", "complete")


@pytest.mark.exhaustive
def test_secure_sums_omit_links_missing_at_start() -> None:
    net = subnet_network("dddaabb", topology="complete", secure=True)
    net.run()
    assert [
        event for node in net.nodes for event in (*node.find_events(ShareRejected), *node.find_events(Warned))
    ] == []
    assert [node.find_events(RoundFinished)[-1].neighbors for node in net.nodes] == [6, 6, 6, 4, 4, 4, 4]
    assert all(mix.total is not None for node in net.nodes for mix in node.mixes.values())


@pytest.mark.exhaustive
def test_warning_names_missing_link_that_blocks_secure_sum() -> None:
    net = subnet_network("dddab", joined=True, topology="complete", secure=True)
    net.run_to_round(2)
    block_subnets(net)
    net.run()
    warnings = {event.text for event in net[3].find_events(Warned)}
    assert any(mentions(text, "a3 and b4", "cannot connect", "secure") for text in warnings)


@pytest.mark.slow
def test_forged_or_unrequested_introduction_is_not_accepted() -> None:
    net = subnet_network("adb")
    net.run_to_round(2)
    stranger = sign_record(MemberRecord(identity(9).peer, "9", "ghost", ("10.9.9.9:1",)), "test", identity(9))
    forged = Introduction(msgspec.structs.replace(stranger, name="other"), {})
    net.links.inject(net[1], net[0], Extension(INTRODUCTION, msgspec.msgpack.encode(forged)))
    net.run(until=net.now + 0.02)
    assert [event.reason for event in net[0].find_events(Refusal)] == ["bad signature"]
    net.links.inject(net[1], net[2], Extension(INTRODUCTION, msgspec.msgpack.encode(Introduction(stranger, {}))))
    net.run(until=net.now + 1.0)
    assert all(member.name != "ghost" for member in net[2].core.members)  # no peer requested this introduction


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", [UNREACHABLE_PEERS, INTRODUCTION_REQUEST, INTRODUCTION, CONNECTIVITY_QUERY, CONNECTIVITY_REPLY]
)
@pytest.mark.parametrize("body", [b"", b"\xc1", b"\x91\x01", b"\x91" * 5000, msgspec.msgpack.encode(["a" * 8] * 600)])
def test_malformed_introduction_message_is_rejected(kind: str, body: bytes) -> None:
    net = subnet_network("da")
    net.run_to_round(1)
    net.links.inject(net[1], net[0], Extension(kind, body))
    net.run(until=net.now + 0.02)
    assert [event.reason for event in net[0].find_events(Refusal)] == ["malformed message"]


@pytest.mark.slow
def test_late_joiner_becomes_member_for_peers_that_cannot_reach_it() -> None:
    net = subnet_network("aad", topology="complete")
    net.run_to_round(3)
    late = net.add(3, name="b3", at=net.now, asked={})
    block_subnets(net)
    net.run()
    assert late.rounds()[-1] == 19
    assert [len(node.find_events(ViewTaken)[-1].members) for node in net.nodes] == [4] * 4
    lost = [
        event for node in net.nodes for event in node.find_events(ShareRejected) if event.round > late.rounds()[0] + 6
    ]
    assert lost == []


@pytest.mark.slow
def test_run_completes_if_peers_do_not_support_introductions() -> None:
    net = VirtualNetwork(min_peers=3, rounds=3)
    for index in range(4):
        net.add(index)
    net.links.block(net[0], net[3])

    def drop_extensions(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message | None:
        return None if isinstance(message, Extension) and message.kind != STANDING else message

    net.links.alter.append(drop_extensions)
    net.run()
    assert [node.rounds()[-1:] for node in net.nodes] == [[2]] * 4
