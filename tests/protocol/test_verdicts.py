"""Tests how a large network agrees on deaths, with liars and partitions."""

import pytest
from msgspec.structs import replace

from p2pfl.events import PeerGone, Started
from p2pfl.protocol.membership.records import sign_record
from p2pfl.protocol.membership.verdicts import suspicion_time_s
from p2pfl.protocol.messages import MemberRecord, MembershipUpdate, Suspicion
from tests.support.large_networks import (
    advance,
    link_counts,
    linked,
    lost_shares,
    record_of,
    reported_dead,
    running_network,
    send_to_links,
    stranger_to,
)
from tests.support.virtual import identity


def signed_suspicion(witness, accused):
    incarnation = record_of(witness, accused).incarnation
    signature = witness.core._components.notices.sign("suspicion", incarnation, accused.peer.encode()).signature
    return Suspicion(accused.peer, incarnation, witness.peer, signature)


def test_suspicion_time_grows_with_logarithm_of_size():
    assert [suspicion_time_s(2.5, count) for count in (3, 12, 24, 96, 3072)] == pytest.approx([2.5, 2.5, 3, 4, 6.5])


@pytest.mark.parametrize("silent", [True, False])
@pytest.mark.exhaustive
def test_death_is_known_to_all_with_one_end_round(silent):
    net = running_network()
    net.kill(net[4], silent=silent)
    advance(net, 7)
    assert all(reported_dead(node) == {"n4"} for node in net.living)
    assert len({record_of(node, net[4]).until for node in net.living}) == 1


@pytest.mark.sampled(1)
@pytest.mark.parametrize("claim", ["signed", "forged witness", "unsigned", "record"])
@pytest.mark.system
def test_one_member_cannot_have_another_declared_dead_even_without_refutation(claim):
    net = running_network(20)
    liar = net[1]
    victim = stranger_to(net, liar)
    hides_claims = (Suspicion, MembershipUpdate)
    net.links.tamper.append(lambda _, to, sent: None if to is victim and isinstance(sent, hides_claims) else sent)
    for _ in range(4):
        signed = signed_suspicion(liar, victim)
        messages = {
            "signed": [signed],
            "forged witness": [signed, replace(signed, witness=net[2].peer)],
            "unsigned": [Suspicion(victim.peer, 0), signed],
            "record": [signed, MembershipUpdate((replace(record_of(liar, victim), state="dead", until=3),))],
        }
        for message in messages[claim]:
            send_to_links(net, liar, message)
        advance(net, 5)
    assert record_of(victim, victim).incarnation == 0
    assert not reported_dead(*net.nodes)


@pytest.mark.exhaustive
def test_member_refutes_two_witnesses_that_keep_lying():
    net = running_network(20)
    victim = stranger_to(net, net[1], net[2])
    for _ in range(40):
        for liar in (net[1], net[2]):
            send_to_links(net, liar, signed_suspicion(liar, victim))
        advance(net, 0.5)
    assert record_of(net[0], victim).incarnation > 3
    assert not reported_dead(*net.nodes)
    assert not lost_shares(net)


@pytest.mark.exhaustive
def test_death_is_noticed_if_all_but_one_linked_peer_die_too():
    net = running_network(20)
    victims = [net[4], *linked(net[4])[1:]]
    for node in victims:
        net.kill(node, silent=True)
    advance(net, 25)
    assert all(reported_dead(node) == {victim.name for victim in victims} for node in net.living)


@pytest.mark.system
def test_peer_that_joins_during_a_suspicion_learns_of_the_death_at_once():
    net = running_network()
    net.kill(net[4], silent=True)
    newcomers = [net.add(16 + index, at=net.now + 3 + index / 2, discovers="first") for index in range(3)]
    advance(net, 8)
    assert [node.member_state(net[4]) for node in newcomers] == ["dead"] * 3


@pytest.mark.exhaustive
@pytest.mark.parametrize(("minority", "seconds"), [(1, 60), (3, 12), (9, 60)])
def test_partition_heals_and_larger_side_keeps_training(minority, seconds):
    net = running_network(20, train_s=2.0)
    cut_off, majority = net.nodes[:minority], net.nodes[minority:]
    net.links.partition(*cut_off, silent=True)
    advance(net, seconds)
    if seconds == 60:
        assert all(reported_dead(node) == {other.name for other in cut_off} for node in majority)
    net.links.heal()
    advance(net, 45)
    assert all(node.core.state == "running" for node in net.nodes)
    assert len({node.core.members for node in net.nodes}) == 1
    assert all(record.state == "member" for record in net[0].core.members)
    assert reported_dead(*majority) <= {node.name for node in cut_off}
    assert all(len(node.find_events(Started)) == 1 for node in majority)
    lost_before = lost_shares(net)
    advance(net, 10)
    assert lost_shares(net) == lost_before
    assert link_counts(net)[-1] <= 10


@pytest.mark.exhaustive
def test_suspended_peer_returns_and_has_nobody_declared_dead():
    net = running_network(train_s=1.0)
    net.suspend(net[5], 20)
    advance(net, 50)
    assert reported_dead(*net.nodes) == {"n5"}
    assert not net[5].find_events(PeerGone)
    assert net[5].core.state == "running"
    assert abs(net[5].core.round - net[6].core.round) <= 1


@pytest.mark.system
def test_second_accusation_right_after_a_refutation_is_refuted_in_time():
    net = running_network(20)
    victim = stranger_to(net, net[1], net[2])
    for pause_s in (0.25, 1.5):
        for liar in (net[1], net[2]):
            send_to_links(net, liar, signed_suspicion(liar, victim))
        claim = replace(record_of(net[1], victim), state="dead", until=4)
        advance(net, pause_s)
    send_to_links(net, net[1], MembershipUpdate((claim,)))
    advance(net, 5)
    assert not reported_dead(*net.nodes)


@pytest.mark.system
def test_liar_cannot_postpone_first_round_of_distant_member():
    net = running_network(20, train_s=1.0)
    victim = stranger_to(net, net[1])
    for _ in range(10):
        send_to_links(net, net[1], MembershipUpdate((replace(record_of(net[1], victim), since=net[1].core.round + 6),)))
        advance(net, 0.5)
    assert not lost_shares(net)


@pytest.mark.system
def test_liar_cannot_backdate_a_death():
    net = running_network(20, train_s=1.0)
    victim, last_round = stranger_to(net, net[1]), net[1].core.round
    net.kill(victim, silent=True)
    for _ in range(16):
        send_to_links(net, net[1], MembershipUpdate((replace(record_of(net[1], victim), state="dead", until=1),)))
        advance(net, 0.5)
    assert min(record_of(node, victim).until for node in net.living) > last_round + 2
    assert "view mismatch" not in lost_shares(net)


@pytest.mark.system
def test_invented_member_without_addresses_is_declared_dead():
    net, key = running_network(), identity(1000)
    send_to_links(net, net[1], MembershipUpdate((sign_record(MemberRecord(key.peer, "50", "invented"), "test", key),)))
    advance(net, 10)
    assert all(reported_dead(node) == {"invented"} for node in net.nodes)
