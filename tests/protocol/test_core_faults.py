"""Tests for membership faults in virtual time. Each test confirms its fault, then checks the guarantee."""

from collections import Counter
from itertools import pairwise
from typing import Any

import msgspec
import pytest

from p2pfl.events import PeerGone, Refusal, RoundFinished, RoundsSkipped, ViewTaken
from p2pfl.protocol.membership.records import sign_record
from p2pfl.protocol.messages import Hello, MemberRecord, MembershipUpdate, ProgressUpdate, RejectionNotice
from p2pfl.protocol.participant import Dial, PeerDiscovered
from p2pfl.protocol.rounds.synchronous.round import SynchronousRound
from tests.support.virtual import VirtualNetwork, identity, network, pairs
from tests.support.virtual_peer import VirtualPeer

DAY_S = 86_400.0


def death_reports(net: VirtualNetwork) -> list[tuple[str, str]]:
    return [
        (node.name, gone.name) for node in net.nodes for gone in node.find_events(PeerGone) if gone.reason == "dead"
    ]


def table_digests(net: VirtualNetwork) -> set[bytes]:
    return {node.core._components.table.digest for node in net.living}


def backward_steps(node: VirtualPeer) -> list[tuple[int, int]]:
    rounds = node.rounds()
    return [(a, b) for a, b in pairwise(rounds) if b <= a]


@pytest.mark.sampled(1)
@pytest.mark.system
@pytest.mark.fault(2)
@pytest.mark.parametrize("peers", [2, 3, 4, 8, 16])
def test_power_loss_is_detected_within_6_s_without_false_positives(peers: int) -> None:
    for seed in range(3):
        net = network(peers, seed=seed, rounds=0)
        net.run_to_round(2)
        net.run(until=net.now + 0.37 * seed)
        link_counts = [len(node.ends) for node in net.nodes]
        net.kill(net[1], silent=True)
        start_time = net.now
        others = [node for node in net.nodes if node is not net[1]]
        assert [len(node.ends) for node in net.nodes] == link_counts  # no connection has broken
        net.run(when=lambda net=net, others=others: all(node.member_state(net[1]) == "dead" for node in others))  # type: ignore[misc]
        assert net.now - start_time < 6.0
        net.run(until=start_time + 30.0)
        assert sorted(death_reports(net)) == sorted((node.name, "n1") for node in others)
        assert len(table_digests(net)) == 1


@pytest.mark.fault(1)
def test_reset_and_refused_dial_mark_peer_dead_immediately() -> None:
    net = network(8, rounds=0)
    net.run_to_round(2)
    net.kill(net[1])
    start_time = net.now
    net.run(when=lambda: all(node.member_state(net[1]) == "dead" for node in net.living))
    assert net.now - start_time < 1.0


@pytest.mark.system
@pytest.mark.fault(3)
def test_peer_rejoins_after_30_s_outage() -> None:
    net = network(5, rounds=0)
    net.run_to_round(3)
    net.links.partition(net[4], silent=True)
    net.run(until=net.now + 30.0)
    assert all(node.member_state(net[4]) == "dead" for node in net.nodes[:4])
    net.links.heal()
    start_time = net.now
    net.run(when=lambda: len(net[0].find_events(ViewTaken)[-1].members) == 5 and net[4].core.state == "running")
    assert net.now - start_time < 10.0
    net.run(until=net.now + 10.0)
    assert len(table_digests(net)) == 1
    assert not backward_steps(net[4])


@pytest.mark.sampled(1)
@pytest.mark.system
@pytest.mark.fault(4)
@pytest.mark.parametrize("peers", [3, 6])
def test_mutually_unreachable_peers_stay_members_and_keep_training(peers: int) -> None:
    net = network(peers, rounds=0, topology="complete", max_wait_s=30.0)
    net.run_to_round(3)
    net.links.block(net[0], net[1])
    net.run(until=net.now + 20.0)
    link_counts = [len(node.ends) for node in net.nodes[:2]]
    assert link_counts == [peers - 2, peers - 2]  # the connection was dropped
    net.run(until=net.now + 60.0)
    assert death_reports(net) == []
    assert all(node.member_state(other) == "member" for node in net.nodes for other in net.nodes)
    assert len(table_digests(net)) == 1
    last_rounds = net[0].find_events(RoundFinished)[-10:]
    assert {(event.neighbors, event.missing) for event in last_rounds} == {
        (peers - 2, 0)
    }  # the unusable edge is excluded
    assert max(event.wait_s for event in last_rounds) < 1.0  # no peer waits on the unusable edge
    assert min(node.core.round for node in net.nodes) > 40


@pytest.mark.system
@pytest.mark.fault(4)
def test_one_way_connection_is_dropped_and_peers_stay_members() -> None:
    net = network(5, rounds=0, topology="complete", max_wait_s=30.0)
    net.run_to_round(3)
    before = net[0].core._components.links.active_link(net[1].peer)
    net.links.mute(net[1], net[0])
    net.run(until=net.now + 60.0)
    assert net[0].core._components.links.active_link(net[1].peer) != before
    assert death_reports(net) == []
    assert all(node.member_state(other) == "member" for node in net.nodes for other in net.nodes)
    net.links.heal()
    net.run(until=net.now + 15.0)
    assert net[0].core._components.links.is_connected(net[1].peer)


@pytest.mark.sampled(1)
@pytest.mark.system
@pytest.mark.fault(5)
@pytest.mark.parametrize("healing", ["catch-up", "average"])
@pytest.mark.parametrize(("smaller", "silent"), [((4, 5, 6, 7), True), ((0, 1, 2, 3), False), ((0, 6), True)])
def test_healed_partition_converges_without_repeating_rounds(
    smaller: tuple[int, ...], silent: bool, healing: str
) -> None:
    net = network(8, rounds=0)
    for node in net.nodes:
        node.healing = healing
        if node.name in ("n4", "n5", "n6", "n7"):
            node.train_s = lambda round: 1.3
    net.run_to_round(3)
    partitioned = [net[index] for index in smaller]
    net.links.partition(*partitioned, silent=silent)
    net.run(until=net.now + 30.0)
    for node in net.nodes:
        side = {other.name for other in net.nodes if (other in partitioned) == (node in partitioned)}
        assert set(node.find_events(ViewTaken)[-1].members) == side
    net.links.heal()
    start_time, rounds = net.now, {node.name: node.core.round for node in net.nodes}
    net.run(
        when=lambda: (
            len(table_digests(net)) == 1 and {len(n.find_events(ViewTaken)[-1].members) for n in net.nodes} == {8}
        )
    )
    assert net.now - start_time < 12.0
    net.run(until=start_time + 60.0)
    assert len(table_digests(net)) == 1
    assert {node.core.state for node in net.nodes} == {"running"}
    assert not [step for node in net.nodes for step in backward_steps(node)]
    assert all(node.core.round > rounds[node.name] for node in net.nodes)
    if len(smaller) < 4:  # the larger side continued with few view changes
        assert all(len(node.find_events(ViewTaken)) <= 6 for node in net.nodes if node not in partitioned)
    spread = max((max(n.model_values()[0] for n in net.nodes) - min(n.model_values()[0] for n in net.nodes)), 0.0)
    assert spread < 4.0


@pytest.mark.sampled(1)
@pytest.mark.system
@pytest.mark.fault(15)
@pytest.mark.parametrize("jump_s", [DAY_S, -DAY_S])
def test_clock_jump_of_one_day_marks_no_peer_dead(jump_s: float) -> None:
    net = network(4, rounds=0)
    net.run_to_round(3)
    net[1].offset += jump_s
    net.run(until=net.now + 30.0)
    net[1].offset -= jump_s
    net.run(until=net.now + 30.0)
    assert death_reports(net) == []
    assert {reason for node in net.nodes for _, _, reason in node.count_rejections()} <= {"missing", "late"}
    assert min(node.core.round for node in net.nodes) > 40
    assert len(table_digests(net)) == 1


@pytest.mark.sampled(1)
@pytest.mark.system
@pytest.mark.fault(16)
@pytest.mark.parametrize("peers", [2, 4, 8])
def test_suspended_peer_rejoins_and_marks_no_peer_dead(peers: int) -> None:
    net = network(peers, rounds=0)
    net.run_to_round(3)
    net.suspend(net[1], 20.0)
    net.run(until=net.now + 19.0)
    assert all(node.member_state(net[1]) == "dead" for node in net.nodes if node is not net[1])
    start_time, before = net.now, net[1].core.round
    net.run(until=net.now + 15.0)
    assert {name for _, name in death_reports(net)} == {"n1"}
    assert len(table_digests(net)) == 1
    assert {len(node.find_events(ViewTaken)[-1].members) for node in net.nodes} == {peers}
    net.run(until=net.now + 10.0)
    assert {node.core.state for node in net.nodes} == {"running"}
    assert not backward_steps(net[1])
    assert net[1].core.round >= max(node.core.round for node in net.nodes) - 2
    assert net[1].core.round > before
    assert start_time < net.now


@pytest.mark.sampled(1)
@pytest.mark.system
@pytest.mark.fault(16, 49)
@pytest.mark.parametrize(
    ("peers", "frozen", "after_s", "settings"),
    [
        (5, (1, 2), 0.5, {}),  # suspended while training
        (5, (1, 2), 1.01, {}),  # while gathering
        (5, (1, 2), 1.06, {}),  # while mixing
        (4, (1, 2), 0.5, {}),
        (6, (1, 2, 3), 0.5, {}),
        (6, (1, 2), 0.5, {"topology": "chain", "exchange": "relay"}),
        (5, (1, 2), 0.5, {"topology": "complete", "secure": True}),
    ],
)
def test_suspended_neighbors_catch_up_and_others_skip_no_rounds(
    peers: int, frozen: tuple[int, ...], after_s: float, settings: dict[str, Any]
) -> None:
    net = network(peers, rounds=0, **settings)
    net.run_to_round(4)
    net.run(until=net.now + after_s)
    for index in frozen:
        net.suspend(net[index], 16.0)
    net.run(until=net.now + 15.9)
    reached = max(node.core.round for node in net.nodes)
    assert [net[index].core.round for index in frozen] == [4] * len(frozen)
    assert reached > 12
    net.run(until=net.now + 6.0)
    assert min(node.core.round for node in net.nodes) > reached + 3
    late = [
        (node.name, *rejection)
        for node in net.nodes
        for rejection in node.count_rejections()
        if rejection[2] in ("late", "missing")
    ]
    assert [rejection for rejection in late if rejection[1] > reached + 2] == []
    awake = [node for index, node in enumerate(net.nodes) if index not in frozen]
    assert all(node.rounds() == list(range(len(node.rounds()))) for node in awake)


@pytest.mark.system
@pytest.mark.fault(16, 49)
@pytest.mark.parametrize(("peers", "frozen"), [(5, (1, 2, 3)), (5, (0, 1, 2, 3)), (2, (1,))])
def test_suspended_majority_catches_up_within_five_rounds(peers: int, frozen: tuple[int, ...]) -> None:
    net = network(peers, rounds=0)
    net.run_to_round(4)
    net.run(until=net.now + 0.5)
    for index in frozen:
        net.suspend(net[index], 30.0)
    net.run(until=net.now + 29.9)
    reached = max(node.core.round for node in net.nodes)
    assert reached > 20
    assert [net[index].core.round for index in frozen] == [4] * len(frozen)
    net.run(until=net.now + 20.0)
    rejections = [
        rejection for node in net.nodes for rejection in node.count_rejections() if rejection[0] > reached + 5
    ]
    assert rejections == []
    rounds = [node.core.round for node in net.nodes]
    assert min(rounds) > reached + 12
    assert max(rounds) - min(rounds) <= 1


@pytest.mark.exhaustive
def test_false_round_claim_skips_no_rounds_while_neighbor_is_suspended() -> None:
    net = network(5, rounds=0)

    def inflate_round(sender: VirtualPeer, receiver: VirtualPeer, message: Any) -> Any:
        is_target = sender is net[0] and isinstance(message, ProgressUpdate)
        return msgspec.structs.replace(message, round=1 << 40) if is_target else message

    net.links.alter.append(inflate_round)
    net.run_to_round(4)
    net.suspend(net[1], 16.0)
    net.run(until=net.now + 22.0)
    rounds = [node.core.round for node in net.nodes]
    assert max(rounds) < 30
    assert max(rounds) - min(rounds) <= 1
    assert all(node.rounds() == list(range(len(node.rounds()))) for node in net.nodes[2:])


@pytest.mark.slow
@pytest.mark.parametrize("healing", ["catch-up", "average"])
def test_only_returning_peer_starts_round_as_joiner(healing: str, monkeypatch: pytest.MonkeyPatch) -> None:
    start_round, joins = SynchronousRound.start_round, list[tuple[str, int]]()

    def recording_start_round(self: SynchronousRound, round: int, vector: Any, now: float, **options: bool) -> Any:
        joins.extend([(self._context.me, round)] if options.get("joined") else [])
        return start_round(self, round, vector, now, **options)

    monkeypatch.setattr(SynchronousRound, "start_round", recording_start_round)
    net = network(3, rounds=0)
    for node in net.nodes:
        node.healing = healing
    net.run_to_round(3)
    net.links.partition(net[1])
    net.run(until=net.now + 15.0)
    net.links.heal()
    net.run(until=net.now + 15.0)
    assert [peer for peer, _ in joins] == [net[1].identity.peer]
    assert joins[0][1] > min(net[1].trains)


@pytest.mark.sampled(1)
@pytest.mark.system
@pytest.mark.fault(16)
@pytest.mark.parametrize("restart_after_s", [1.9, 6.3])
@pytest.mark.parametrize("seed", [3, 10])  # the restarted peer's hello coincides with the reset of its old connection
def test_resumed_peer_does_not_mark_restarted_peer_dead(seed: int, restart_after_s: float) -> None:
    net = network(8, lambda rng: rng.expovariate(200), seed, rounds=0)
    net.run_to_round(3)
    net.run(until=net.now + 0.37 * (seed % 7))
    start_time = net.now
    net.suspend(net[6], 13.6)
    net.run(until=start_time + 5.1)
    net.kill(net[2])
    restarted = net.add(2, at=start_time + 5.1 + restart_after_s)
    net.run(until=start_time + 13.5)
    assert all(node.member_state(net[6]) == "dead" for node in net.living if node is not net[6])  # the faults occurred
    assert restarted.core._components.table.me.incarnation > net[2].core._components.table.me.incarnation
    before = len(death_reports(net))
    net.run(until=start_time + 40.0)
    assert death_reports(net)[before:] == []
    assert {node.core.state for node in net.living} == {"running"}
    assert len(table_digests(net)) == 1


@pytest.mark.system
@pytest.mark.fault(16)
def test_suspicion_timers_restart_after_suspension() -> None:
    net = network(4, rounds=0)
    net.run_to_round(3)
    net.links.partition(net[1], silent=True)
    net.run(when=lambda: any(net[1].core._components.prober._detector.suspects(node.peer) for node in net.nodes))
    net.links.heal()
    net.suspend(net[1], 20.0)
    net.run(until=net.now + 40.0)
    assert {name for _, name in death_reports(net)} == {"n1"}
    assert len(table_digests(net)) == 1


@pytest.mark.system
@pytest.mark.fault(38)
@pytest.mark.parametrize("subject", ["itself", "a stranger", "a crowd"])
def test_forged_address_causes_at_most_one_dial_per_peer_and_record(subject: str) -> None:
    net = network(4, rounds=0)
    third = net.add(77, network="elsewhere", discovers="nobody")
    net.run_to_round(3, *net.nodes[:4])
    strangers = [identity(500 + number) for number in range(20 if subject == "a crowd" else 1)]
    forged = [
        sign_record(
            MemberRecord(stranger.peer, f"x{number}", "ghost", (third.address,), state="member", since=0),
            "test",
            stranger,
        )
        for number, stranger in enumerate(strangers)
    ]
    if subject == "itself":
        moved = msgspec.structs.replace(net[3].core._components.table.me, addresses=(third.address,), incarnation=9)
        forged = [sign_record(moved, "test", net[3].identity)]
    dials: list[tuple[str, str]] = []
    moved_s: list[float] = []
    for node in net.nodes[:4]:
        record_dials(net, node, third, dials)
    for _ in range(5):
        for node in net.nodes[:3]:
            net.links.inject(net[3], node, MembershipUpdate(tuple(forged)))
        net.run(until=net.now + 0.015)
        addresses = {member.peer: member.addresses for member in net[0].core.members}
        if subject == "itself" and net[0].core.members[3].incarnation == 9:
            moved_s.append(net.now)
            assert addresses[net[3].peer] == (third.address,)
        net.run(until=net.now + 20.0)
    if subject == "itself":
        assert moved_s  # the other peers accepted the new address
        assert dials == []  # they are already connected to the peer
    else:
        assert sorted(dials) == sorted((n.name, stranger.peer) for n in net.nodes[:3] for stranger in strangers)
        assert all(member.name != "ghost" for node in net.nodes for member in node.core.members)
    assert third.core.members == (third.core._components.table.me,)


@pytest.mark.system
@pytest.mark.fault(38)
def test_forged_address_of_dead_member_gets_few_dials_and_no_data() -> None:
    net = network(4, rounds=0)
    third = net.add(77, network="elsewhere", discovers="nobody")
    net.run_to_round(3, *net.nodes[:4])
    moved = msgspec.structs.replace(net[3].core._components.table.me, addresses=(third.address,), incarnation=9)
    for node in net.nodes[:3]:
        net.links.inject(net[3], node, MembershipUpdate((sign_record(moved, "test", net[3].identity),)))
    net.run(until=net.now + 0.015)
    assert {m.peer: m.addresses for m in net[0].core.members}[net[3].peer] == (third.address,)
    dials: list[tuple[str, str]] = []
    for node in net.nodes[:3]:
        record_dials(net, node, third, dials)
    leaked: list[object] = []

    def record_leak(sender: VirtualPeer, receiver: VirtualPeer, message: object) -> object:
        if receiver is third and not isinstance(message, Hello | RejectionNotice):
            leaked.append(message)
        return message

    net.links.tamper.append(record_leak)  # type: ignore[arg-type]
    net.kill(net[3])
    start_time = net.now
    net.run(until=start_time + 60.0)
    dial_counts = Counter(name for name, _ in dials)
    assert set(dial_counts) == {"n0", "n1", "n2"}  # the fault occurred: all peers dialed the forged address
    assert all(count <= 30 for count in dial_counts.values())  # at most one dial every two seconds
    assert all(node.member_state(net[3]) == "dead" for node in net.nodes[:3])
    assert {refusal.reason for node in net.nodes[:3] for refusal in node.find_events(Refusal)} <= {
        "wrong peer id",
        "other network",
    }
    assert third.core.members == (third.core._components.table.me,)
    assert leaked == []  # nothing is sent after the handshake


def record_dials(net: VirtualNetwork, node: VirtualPeer, third: VirtualPeer, dials: list[tuple[str, str]]) -> None:
    """Record in `dials` each dial from `node` to the third party's address."""
    original_handle = node.core.handle

    def handle(event: object, now: float) -> object:
        effects = original_handle(event, now)  # type: ignore[arg-type]
        dials.extend((node.name, e.key) for e in effects if isinstance(e, Dial) and third.address in e.addresses)
        return effects

    node.core.handle = handle  # type: ignore[method-assign, assignment]


@pytest.mark.slow
@pytest.mark.fault(34)
def test_impersonating_hello_is_rejected_and_reported() -> None:
    net = network(3, rounds=0)
    attacker = net.add(3, discovers="nobody", asked={})

    def impersonate(sender: VirtualPeer, receiver: VirtualPeer, message: object) -> object:
        if sender is attacker and isinstance(message, Hello):
            return msgspec.structs.replace(message, me=net[1].core._components.table.me)
        return message

    net.links.alter.append(impersonate)  # type: ignore[arg-type]
    net.at(3.0, lambda: net.feed(attacker, PeerDiscovered("", (net[0].address,))))
    net.run(until=10.0)
    [reason] = {r.reason for r in net[0].find_events(Refusal)}
    assert reason == "wrong peer id"
    assert net[0].find_events(Refusal)[0].other == attacker.peer
    assert [name for reporter, name in death_reports(net) if reporter != attacker.name] == []
    assert net[0].member_state(attacker) == ""


@pytest.mark.slow
@pytest.mark.fault(12)
def test_spoofed_discovery_does_not_separate_connected_peers() -> None:
    net = network(2, rounds=0, max_wait_s=30.0)
    attacker = net.add(3, discovers="nobody", asked={})
    net.run_to_round(3, net[0], net[1])
    until = net.now + 30.0

    def spoof_discovery() -> None:
        net.feed(net[0], PeerDiscovered(net[1].peer, (attacker.address,)))
        net.feed(net[1], PeerDiscovered(net[0].peer, (attacker.address,)))
        if net.now < until:
            net.at(net.now + 0.5, spoof_discovery)

    spoof_discovery()
    net.run(until=net.now + 5.0)
    for end in list(net[0].ends.values()):
        net.links.close(end)
    net.run(until=until + 20.0)
    assert death_reports(net) == []
    assert net[0].core._components.links.is_connected(net[1].peer)
    assert net[0].find_events(RoundFinished)[-1].missing == net[1].find_events(RoundFinished)[-1].missing == 0
    assert all(member.peer != attacker.peer for member in net[0].core.members)


@pytest.mark.fault(12)
def test_peer_with_unexpected_id_at_dialed_address_is_rejected() -> None:
    net = network(2, rounds=0)
    attacker = net.add(3, discovers="nobody", asked={})
    net.at(3.0, lambda: net.feed(net[0], PeerDiscovered(identity(9).peer, (attacker.address,))))
    net.run(until=20.0)
    assert {r.reason for r in net[0].find_events(Refusal)} == {"wrong peer id"}
    assert all(member.peer != identity(9).peer for member in net[0].core.members)


@pytest.mark.exhaustive
def test_healthy_network_skips_no_rounds_and_stays_connected() -> None:
    net = network(4, rounds=0)
    net.run(until=60.0)
    assert not any(node.find_events(RoundsSkipped) for node in net.nodes)
    assert death_reports(net) == []
    assert all(a.core._components.links.is_connected(b.peer) for a, b in pairs(net))
