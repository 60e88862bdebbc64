"""Tests the record of each member's steps and averages, and the warning about a member that falls short."""

import msgspec
import pytest

from p2pfl.events import FELL_SHORT, RoundFinished, Warned
from p2pfl.extensions.participation.protocol import TALLY_REPORT
from p2pfl.protocol.messages import Extension
from tests.support.messages import mentions
from tests.support.virtual import network

pytestmark = pytest.mark.slow


def warnings_of(node):
    return [event.text for event in node.find_events(Warned) if event.reason == FELL_SHORT]


def shortfalls_of(node):
    return {name: entry["shortfall"] for name, entry in node.participation.entries().items() if entry["shortfall"]}


def is_report(message):
    return isinstance(message, Extension) and message.kind == TALLY_REPORT


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("settings", "averages"),
    [
        ({}, 2 * 5),
        ({"overlap": True}, 2 * 6),
        ({"topology": "complete", "slices": True}, 3 * 5),
        ({"topology": "complete", "secure": True, "common_model": True}, 3 * 5),
    ],
    ids=str,
)
def test_every_member_has_the_full_record_of_a_healthy_run(settings, averages):
    net = network(4, rounds=5, **settings)
    net.run()
    entry = {"rounds": 5, "steps": 50, "planned_steps": 50, "averages": averages, "expected_averages": averages}
    for node in net.nodes:
        assert node.participation.entries() == {f"n{index}": {**entry, "shortfall": None} for index in range(4)}
        assert not warnings_of(node)


def test_pairwise_averages_are_counted():
    net = network(2, exchange="pairs")
    net.run()
    entry = net[0].participation.entries()["n1"]
    assert (entry["steps"], entry["averages"]) == (50, sum(bool(mix.parties) for mix in net[0].all_mixes))


@pytest.mark.exhaustive
def test_large_network_lists_the_neighbors():
    net = network(14, rounds=2)
    net.run()
    steps = {name: entry["steps"] for name, entry in net[1].participation.entries().items()}
    assert steps == {"n0": 20, "n1": 20, "n2": 20}


@pytest.mark.exhaustive
def test_every_member_is_warned_once_about_skipped_steps():
    net = network(4, rounds=30)
    net[2].train_s = lambda round: 5.0
    net.run()
    steps = sum(event.steps for event in net[2].find_events(RoundFinished))
    for node in net.nodes:
        assert shortfalls_of(node) == {"n2": "slow"}
        assert node.participation.entries()["n2"]["steps"] == steps
        assert [mentions(text, "n2", "wait_for_all") for text in warnings_of(node)] == [True]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("settings", [{}, {"secure": True}, {"common_model": True, "patience": 2.0}], ids=str)
def test_only_the_slow_uplink_is_blamed(settings):
    net = network(4, topology="complete", **settings)
    net[2].upload_s = 20.0
    net.run()
    for node in net.nodes:
        assert shortfalls_of(node) == {"n2": "late"}
        assert [mentions(text, "n2", "0 of 15", "wait_for_all") for text in warnings_of(node)] == [True]


@pytest.mark.parametrize("departure", ["stop", "kill"])
def test_member_that_departs_early_is_absent_from_a_common_model(departure):
    net = network(3, rounds=8, common_model=True)
    net.run_to_round(3)
    getattr(net, departure)(net[2])
    net.run()
    assert net[0].participation.entries()["n2"]["steps"] == 30
    assert shortfalls_of(net[0]) == {"n2": "absent"}
    assert [mentions(text, "n2", "min_peers") for text in warnings_of(net[0])] == [True]


def test_hidden_steps_are_neither_sent_nor_recorded():
    net = network(2, hides_size=True)
    sent = []
    net.links.alter.append(lambda _, __, message: sent.append(message) or message)
    net.run()
    assert {tuple(msgspec.msgpack.decode(report.body)[0][1:]) for report in filter(is_report, sent)} == {(0, 0)}
    for entry in net[0].participation.entries().values():
        assert (entry["steps"], entry["planned_steps"], entry["averages"]) == (None, None, 5)


@pytest.mark.parametrize("replacement", [None, Extension(TALLY_REPORT, b"\x92\x91\xff\x80")])
def test_offers_replace_missing_and_malformed_reports(replacement):
    net = network(4)
    net.links.alter.append(lambda _, __, message: replacement if is_report(message) else message)
    net.run()
    assert [entry["steps"] for entry in net[0].participation.entries().values()] == [50, 50, None, 50]
    assert not warnings_of(net[0])
