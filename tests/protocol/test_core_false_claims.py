"""Tests for false or stale claims about other peers: deaths, incarnations and rounds."""

import msgspec
import pytest

from p2pfl.events import PeerGone, Refusal, RoundFinished, ViewTaken
from p2pfl.protocol.messages import (
    MAX_ROUND,
    Hello,
    MembershipUpdate,
    Message,
    ProgressUpdate,
    RejectionNotice,
    Suspicion,
)
from p2pfl.protocol.participant import Close, LinkOpened, MessageReceived
from tests.support.cores import found_event, member_record, view_digests
from tests.support.virtual import network
from tests.support.virtual_peer import VirtualPeer


@pytest.mark.system
@pytest.mark.fault(37)
@pytest.mark.parametrize("receivers", [(0, 2, 3), (0, 2), (3,)])
def test_false_death_claim_is_refuted_without_affecting_training(receivers: tuple[int, ...]) -> None:
    net, reference = network(4, rounds=20), network(4, rounds=20)
    net.run_to_round(4)
    before = net[3].core._components.table.me.incarnation
    for index in receivers:
        net.links.inject(net[1], net[index], MembershipUpdate((member_record(net[3], state="dead", until=6),)))
    net.run(until=net.now + 3.0)
    assert net[3].core._components.table.me.incarnation == before + 1  # the peer received the claim and refuted it
    assert [node.member_state(net[3]) for node in net.nodes] == ["member"] * 4
    reference.run()
    net.run()
    assert [node.model_values() for node in net.nodes] == [node.model_values() for node in reference.nodes]
    assert not any(
        node.find_events(PeerGone)[:1] and node.find_events(PeerGone)[0].reason == "dead" for node in net.nodes
    )


@pytest.mark.system
@pytest.mark.fault(37)
def test_repeated_false_claims_are_refuted_at_most_every_2_s() -> None:
    net = network(4, rounds=0)
    net.run_to_round(4)
    start_time, before = net.now, net[3].core._components.table.me.incarnation

    def send_false_claims() -> None:
        net.links.inject(net[1], net[0], MembershipUpdate((member_record(net[3], state="dead", until=6),)))
        net.links.inject(net[1], net[3], Suspicion(net[3].peer, net[3].core._components.table.me.incarnation))
        if net.now < start_time + 20.0:
            net.at(net.now + 0.05, send_false_claims)

    send_false_claims()
    net.run(until=start_time + 22.0)
    assert 5 <= net[3].core._components.table.me.incarnation - before <= 11
    assert not any(node.find_events(PeerGone) for node in net.nodes)
    assert len(view_digests(net)) == 1


@pytest.mark.system
@pytest.mark.fault(37)
@pytest.mark.parametrize(
    ("forged_fields", "reason"),
    [
        ({"incarnation": 1 << 39}, "bad signature"),
        ({"addresses": ("6.6.6.6:1",), "incarnation": 1}, "bad signature"),
        ({"state": "left", "until": 5}, "bad signature"),
        ({"state": "member", "until": 5}, "foreign record"),
    ],
)
def test_forged_record_of_other_peer_is_rejected(forged_fields: dict[str, object], reason: str) -> None:
    net, reference = network(4, rounds=20), network(4, rounds=20)
    net.run_to_round(4)
    before = [net[index].core._components.links.active_link(net[1].peer) for index in (0, 2, 3)]
    for index in (0, 2, 3):
        net.links.inject(net[1], net[index], MembershipUpdate((member_record(net[3], **forged_fields),)))
    net.run(until=net.now + 0.05)
    assert {r.reason for node in net.nodes for r in node.find_events(Refusal)} == {reason}
    after = [net[index].core._components.links.active_link(net[1].peer) for index in (0, 2, 3)]
    assert all(
        old_link != new_link for old_link, new_link in zip(before, after, strict=True)
    )  # the Byzantine peer loses its connections
    reference.run()
    net.run()
    assert [node.model_values() for node in net.nodes] == [node.model_values() for node in reference.nodes]
    assert member_record(net[3]).incarnation == member_record(reference[3]).incarnation


@pytest.mark.system
@pytest.mark.fault(37)
@pytest.mark.parametrize("ahead", [1, 1 << 16, MAX_ROUND - (1 << 17)])
def test_suspicion_with_future_incarnation_is_ignored(ahead: int) -> None:
    net = network(4, rounds=0)
    net.run_to_round(4)
    before = net[3].core._components.table.me
    net.links.inject(net[1], net[3], Suspicion(net[3].peer, before.incarnation + ahead))
    net.run(until=net.now + 3.0)
    assert net[3].core._components.table.me == before
    net.links.partition(net[3], silent=True)  # a peer with exhausted incarnations could not recover from this
    net.run(until=net.now + 15.0)
    assert [node.member_state(net[3]) for node in net.nodes[:3]] == ["dead"] * 3
    net.links.heal()
    net.run(until=net.now + 20.0)
    assert [node.member_state(net[3]) for node in net.nodes] == ["member"] * 4


@pytest.mark.exhaustive
def test_peer_rejoins_after_refutations_reach_incarnation_of_next_start() -> None:
    net = network(4, rounds=0)
    net.run_to_round(4)
    me = net[3].core._components.table.update(net[3].peer, incarnation=(1 << 16) - 1)
    for node in net.nodes[:3]:
        net.links.inject(net[3], node, MembershipUpdate((me,)))
    net.run(until=net.now + 1.0)
    net.links.inject(net[1], net[0], MembershipUpdate((member_record(net[3], state="dead", until=6),)))
    net.run(until=net.now + 3.0)
    assert {node.core._components.table.get(net[3].peer).incarnation for node in net.nodes} == {1 << 16}  # type: ignore[union-attr]
    net.kill(net[3])
    net.run(until=net.now + 10.0)
    restarted = net.add(3, at=net.now, asked={})  # its incarnation depends only on the number of starts
    assert restarted.core._components.table.me.incarnation == 1 << 16
    net.run(until=net.now + 20.0)
    assert [node.member_state(restarted) for node in (*net.nodes[:3], restarted)] == ["member"] * 4
    assert restarted.core.state == "running"


@pytest.mark.slow
@pytest.mark.fault(37)
@pytest.mark.parametrize("forged_fields", [{"since": 1 << 39}, {"since": 40}, {"state": "dead", "until": 1 << 39}])
def test_repeated_false_round_claims_do_not_exclude_live_peer(forged_fields: dict[str, object]) -> None:
    net = network(4, rounds=0)
    net.run_to_round(4)
    start_time = net.now

    def send_false_claims() -> None:
        for index in (0, 2, 3):
            net.links.inject(net[1], net[index], MembershipUpdate((member_record(net[3], **forged_fields),)))
        if net.now < start_time + 10.0:
            net.at(net.now + 0.1, send_false_claims)

    send_false_claims()
    net.run(until=start_time + 12.0)
    assert (
        1 <= net[3].core._components.table.me.incarnation <= 6
    )  # the peer refutes the claims at most every two seconds
    assert sum(event.missing for node in net.nodes for event in node.find_events(RoundFinished)) == 0
    assert all(set(node.find_events(ViewTaken)[-1].members) == {"n0", "n1", "n2", "n3"} for node in net.nodes)
    assert len(view_digests(net)) == 1


@pytest.mark.slow
@pytest.mark.fault(37)
def test_false_claim_cannot_keep_dead_peer_in_view() -> None:
    net = network(4, rounds=0)
    net.run_to_round(4)
    known = member_record(net[3])
    net.kill(net[3], silent=True)
    net.run(when=lambda: all(node.member_state(net[3]) == "dead" for node in net.nodes[:3]))
    for node in (net[0], net[2]):
        net.links.inject(net[1], node, MembershipUpdate((msgspec.structs.replace(known, state="dead", until=1 << 39),)))
    net.run(until=net.now + 10.0)
    assert set(net[0].find_events(ViewTaken)[-1].members) == {"n0", "n1", "n2"}
    assert net[0].core._components.table.get(net[3].peer).until < 40  # type: ignore[union-attr, operator]


@pytest.mark.slow
@pytest.mark.parametrize("reason", ["duplicate identity", "duplicate seat", "no common version"])
@pytest.mark.parametrize("greeted", [True, False])
def test_rejection_notice_neither_stops_waiting_peer_nor_is_echoed(reason: str, greeted: bool) -> None:
    net = network(2, min_peers=3, rounds=4)
    net.run(until=2.0)
    assert {node.core.state for node in net.nodes} == {"lobby"}
    refusal = RejectionNotice(reason, "\x1b[2J rm -rf")
    if greeted:
        net.links.inject(net[1], net[0], refusal)
    else:
        core = net[0].core
        core.handle(LinkOpened(900), net.now)
        effects = core.handle(MessageReceived(900, refusal), net.now)
        assert Close(900, "refused") in effects
        assert "rm" not in str(effects)
    net.run(until=net.now + 1.0)
    assert net[0].done is None
    assert "rm" not in str(net[0].events)
    net.add(2, at=net.now)
    net.run()
    assert [node.rounds() for node in net.nodes] == [[0, 1, 2, 3]] * 3


@pytest.mark.parametrize("secure", [True, False])
def test_hello_with_duplicate_seat_does_not_stop_established_peer(secure: bool) -> None:
    net = network(2, min_peers=3, rounds=0)
    net.links.secure = secure
    attacker = net.add(0, name="liar", identity_number=100, at=1.0, discovers="nobody")

    def claim_seniority(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message:
        if isinstance(message, Hello) and sender is attacker:
            me = msgspec.structs.replace(message.me, state="member", since=0)
            return msgspec.structs.replace(message, me=me, waited_s=1e9)
        return message

    net.links.alter.append(claim_seniority)
    net.at(2.0, lambda: net.feed(attacker, found_event(net[0])))
    net.run(until=3.0)
    assert any(member.peer == attacker.peer for member in net[0].core.members) or net[0].find_events(Refusal)
    assert net[0].core.state == "lobby"
    net.kill(attacker)
    net.add(2, at=net.now)
    net.run(when=lambda: all(node.core.state == "running" for node in net.living))
    second_attacker = net.add(0, name="again", identity_number=101, at=net.now, discovers="nobody")
    attacker = second_attacker
    net.run(until=net.now + 0.5)
    net.feed(second_attacker, found_event(net[0]))
    net.run(until=net.now + 3.0)
    assert net[0].core.state == "running"
    assert net[0].done is None


@pytest.mark.slow
def test_false_last_round_does_not_stop_peer() -> None:
    net = network(3, rounds=20)
    net.run_to_round(4)
    for node in (net[0], net[2]):
        net.links.inject(net[1], node, MembershipUpdate((member_record(net[2], until=6),)))
    net.run()
    assert net[2].rounds()[-1] == 19
    assert all(node.done is not None and node.done.error == "" for node in net.nodes)


@pytest.mark.slow
def test_false_start_round_for_running_peer_is_refuted() -> None:
    net = network(3, rounds=20)
    net.run_to_round(4)
    for node in (net[0], net[2]):
        net.links.inject(net[1], node, MembershipUpdate((member_record(net[2], since=MAX_ROUND),)))
    net.run()
    assert net[2].rounds() == list(range(20))
    assert net[2].peer in net[0].mixes[19].parties


@pytest.mark.slow
def test_death_claim_does_not_restart_finished_peer() -> None:
    net = network(3, rounds=4)
    net[0].train_s = lambda round: 2.0
    net.run(when=lambda: net[2].core.state == "finished")
    model = net[2].model_values()
    net.links.inject(net[1], net[2], MembershipUpdate((member_record(net[2], state="dead", until=4),)))
    net.run()
    assert net[2].model_values() == model
    assert net[2].done is not None
    assert net[2].done.error == ""


@pytest.mark.slow
def test_max_round_claim_causes_no_undecodable_message() -> None:
    net = network(4, rounds=6)
    net.run_to_round(2)
    net.links.inject(net[3], net[0], ProgressUpdate(MAX_ROUND))
    net.run(until=net.now + 0.5)
    net.kill(net[2])
    net.run()
    assert all(node.rounds() == list(range(6)) for node in (net[0], net[1], net[3]))
