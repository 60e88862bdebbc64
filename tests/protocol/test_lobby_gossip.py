"""Tests how the members of a large network agree on settings, schema and the last round without a full mesh."""

from statistics import fmean, pstdev

import pytest

from p2pfl.data.schema.schema import column_scales, decode_agreed_schema
from p2pfl.events import RoundFinished, Started
from p2pfl.optimization.stopping import reporting_seats
from p2pfl.protocol.loss_reports import LOSS_TOPICS, decode_report
from p2pfl.protocol.participant import DialFailed, PeerDiscovered
from p2pfl.protocol.starting.lobby_gossip import decode_lobby_notice
from tests.support.large_networks import advance, large_network, lost_shares, stranger_to
from tests.support.virtual import VirtualNetwork
from tests.support.virtual_peer import fingerprint


def agreed_schema(node):
    return decode_agreed_schema(node.core._components.lobby.running.meaning)


@pytest.mark.exhaustive
def test_settings_and_classes_of_unlinked_member_reach_everyone():
    net = VirtualNetwork()
    for index in range(15):
        asked, classes = ({"min_peers": 15, "rounds": 1}, ("a", "rare")) if index == 9 else ({}, ("a", "b"))
        net.add(index, at=0.0 if index in (0, 9) else 1.0, asked=asked, classes=classes, discovers="first")
    net.run()
    assert {len(node.find_events(Started)[0].ids) for node in net.nodes} == {15}
    assert {node.done.round for node in net.nodes} == {1}
    assert {agreed_schema(node).labels for node in net.nodes} == {("a", "b", "rare")}


@pytest.mark.exhaustive
def test_peers_with_incomplete_tables_pass_on_the_complete_start():
    net = large_network(40, rounds=0)
    advance(net, 3)
    assert [(event.round, len(event.ids)) for node in net.nodes for event in node.find_events(Started)] == [
        (0, 40)
    ] * 40


@pytest.mark.system
def test_run_starts_after_lowest_seat_dies_in_lobby():
    net = large_network(16, min_peers=15)
    net[0].prepare_s = 100.0
    advance(net, 6)
    distant = stranger_to(net, net[0])
    assert distant.core.state == "lobby"
    net.kill(net[0], silent=True)
    advance(net, 25)
    assert {len(node.find_events(Started)[0].ids) for node in net.nodes[1:]} == {15}


@pytest.mark.exhaustive
def test_scales_of_all_rows_come_from_sums_in_bounded_groups():
    net = large_network(32, rounds=1)
    for index, node in enumerate(net.nodes):
        node.ages = (20.0 + index, 30.0, 41.0 + 2 * index)
    net.run()
    assert {len(effect.secure_sum.senders) for node in net.nodes for effect in node.scale_sums} == {16}
    ages = [age for node in net.nodes for age in node.ages]
    for node in net.nodes:
        assert column_scales(agreed_schema(node))["age"] == pytest.approx((fmean(ages), pstdev(ages)), rel=0.02)
    assert not lost_shares(net)


@pytest.mark.parametrize("settings", [{}, {"topology": "random-regular:k=4", "secure": True}], ids=str)
@pytest.mark.exhaustive
def test_all_members_stop_by_the_losses_of_twelve(settings):
    net = large_network(20, rounds=30, stop_after=2, **settings)
    reporters = reporting_seats([str(index) for index in range(20)])
    for index, node in enumerate(net.nodes):
        node.validation_loss = (lambda round: abs(round - 3.0)) if str(index) in reporters else (lambda round: -round)
    net.run()
    assert len({(node.stopping.rule.best_round, node.done.round) for node in net.nodes}) == 1
    assert net[0].stopping.rule.best_round == 3
    assert net[0].done.round < 10


@pytest.mark.parametrize("arrival", [3.0, 0.0])
@pytest.mark.system
def test_schema_without_noise_is_not_published_to_private_network(arrival):
    net, published = large_network(14, epsilon=1.0), []
    newcomer = net.add(14, at=arrival, asked={"min_peers": 14}, discovers="none")
    net.at(arrival + 0.005, lambda: net.feed(newcomer, PeerDiscovered(net[0].peer, (net[0].address,))))
    net.links.tamper.append(lambda _, __, message: published.extend(getattr(message, "notices", ())) or message)
    advance(net, 5)
    assert newcomer.prepares[0] == {"min_peers": 14}
    ready = [decode_lobby_notice(notice.body).ready for notice in published if notice.peer == newcomer.peer]
    assert fingerprint({"min_peers": 14}) not in [message.fingerprint for message in ready if message]


@pytest.mark.system
def test_losses_are_not_published_while_an_excluded_peer_is_present():
    net = large_network(14, rounds=50, stop_after=20)
    excluded = net.add(14, discovers="first", prepare_s=100.0, seat="99")
    for node in net.nodes:
        node.validation_loss, node.withheld = (lambda round: 1 / (round + 1)), frozenset({excluded.peer})
    advance(net, 5)
    reports = [decode_report(body) for topic in LOSS_TOPICS for body in excluded.core.notices(topic).values()]
    assert reports
    assert not any(report.loss for report in reports)


@pytest.mark.system
def test_secure_sum_of_totals_waits_for_a_link_whose_first_dials_fail():
    net = large_network(14, topology="complete", secure=True, totals=True, rounds=1, min_deadline_s=90.0)
    dial, pair = net.links.dial, {net[3].peer, net[4].peer}

    def overloaded_dial(node, key, addresses):
        fails = net.now < 8 and {node.peer, key} == pair
        return net.feed_later(node, DialFailed(key, False)) if fails else dial(node, key, addresses)

    net.links.dial = overloaded_dial
    net.run(300)
    assert {(e.neighbors, e.missing) for node in net.nodes for e in node.find_events(RoundFinished)} == {(13, 0)}
