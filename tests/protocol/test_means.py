"""Tests the protocol of `LoopPeer.mean` on the virtual network. Expected values come from `numpy.average`."""

import struct

import msgspec
import numpy as np
import pytest

from p2pfl.errors import NetworkError, UsageError
from p2pfl.events import Told, Warned
from p2pfl.extensions.loops.means.board import MeanValues
from p2pfl.limits import MAX_MEAN_NUMBERS
from p2pfl.protocol.membership.notices import MEAN_VALUES_TOPIC, MEAN_VOTE_TOPIC
from p2pfl.protocol.messages import MembershipUpdate, encode
from tests.support.messages import mentions
from tests.support.virtual_loops import Call, LoopNetwork, play

SECURE = {"secure": True, "topology": "complete"}


def start_loops(*calls, **settings):
    """Return a network with one loop for each call, and the loops."""
    net = LoopNetwork(len(calls), **settings)
    return net, [net.add_loop(index, call) for index, call in enumerate(calls)]


def record_messages(net):
    messages = []
    net.links.tamper.append(lambda sender, receiver, message: messages.append(message) or message)
    return messages


def values_in(messages):
    notices = [notice for message in messages if isinstance(message, MembershipUpdate) for notice in message.notices]
    return {notice for notice in notices if notice.topic == MEAN_VALUES_TOPIC}


def fails(call, kind, *facts):
    return isinstance(call.error, kind) and mentions(str(call.error), *facts)


def check_random_run(seed):
    net, first_loops, faults = play(seed)
    loops = list(net.loops.values())
    for loop in loops:
        if loop.node.alive and loop.node.done is None:
            assert all(call.request is None or call.request.is_answered for call in loop.calls), "a call hangs"
        assert faults or all(len(call.contributors) == len(loops) for call in loop.calls)
    for number in range(len(first_loops[0].calls)):
        answered = [loop.calls[number] for loop in first_loops if loop.calls[number].contributors]
        assert len({(call.mean.tobytes(), *call.contributors) for call in answered}) <= 1
        for call in answered[:1]:
            counted = [loop.calls[number] for loop in first_loops if loop.node.name in call.contributors]
            expected = np.average([part.value for part in counted], axis=0, weights=[part.weight for part in counted])
            np.testing.assert_allclose(call.mean, expected, rtol=0, atol=1e-14)
            assert 2 * len(counted) > len(first_loops)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("seed", range(100))
def test_sites_get_one_mean_of_the_named_contributors_or_an_error_under_random_faults(seed):
    check_random_run(seed)


@pytest.mark.parametrize("settings", [{}, SECURE], ids=["plain", "secure"])
def test_weight_0_is_ignored_and_other_nan_reaches_all_sites(settings):
    values = [[1.0, np.nan, np.inf], [4.0, 1.0, 1.0], [np.nan] * 3, [-2.0, 1.0, 1.0]]
    calls = [Call(0, np.array(value), weight) for value, weight in zip(values, (1, 2, 0, 1), strict=True)]
    start_loops(*calls, rounds=1, **settings)[0].run()
    for call in calls:
        np.testing.assert_array_equal(call.mean, [7 / 4, np.nan, np.nan if settings else np.inf])


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, SECURE], ids=["plain", "secure"])
def test_largest_value_fits_into_the_messages(settings):
    values = np.random.default_rng(0).normal(size=(4, MAX_MEAN_NUMBERS)) * np.logspace(-3, 11, MAX_MEAN_NUMBERS)
    weights = (1e6, 3, 1, 20)
    calls = [Call(0, {"𝄞" * 300: value}, weight) for value, weight in zip(values, weights, strict=True)]
    start_loops(*calls, rounds=1, **settings)[0].run()
    for call in calls:
        np.testing.assert_allclose(*call.mean.values(), np.average(values, axis=0, weights=weights), rtol=1e-11)


@pytest.mark.parametrize(("settings", "summed"), [({}, 0), (SECURE, 4)], ids=["plain", "secure"])
def test_secure_messages_contain_no_value_or_weight(settings, summed):
    calls = [Call(0, 1234.5 + site, 77.0 + site) for site in range(4)]
    net, loops = start_loops(*calls, rounds=1, **settings)
    messages = record_messages(net)
    net.run()
    assert {call.mean for call in calls} == {np.average([c.value for c in calls], weights=[c.weight for c in calls])}
    assert [loop.released for loop in loops] == [[("float64", summed)]] * 4
    traffic = b"".join(map(encode, messages))
    for call in calls:
        assert (struct.pack("<2d", call.value * call.weight, call.weight) in traffic) == (not settings)
    for notice in values_in(messages):  # unmasked fixed-point numbers would consist mostly of zeros
        assert not settings or msgspec.msgpack.decode(notice.body, type=MeanValues).numbers.count(0) < 8


def test_secure_mean_is_not_repeated_without_a_site_that_fails_after_its_call():
    calls = [Call(0, float(site)) for site in range(5)]
    net, loops = start_loops(*calls, **SECURE)
    messages = record_messages(net)
    net.run(when=lambda: loops[4].released)
    net.kill(loops[4].node)
    net.run()
    assert any(fails(call, NetworkError, "n4", "secure") for call in calls)
    assert all(call.error for call in calls[:4])
    assert sorted(notice.peer for notice in values_in(messages)) == sorted(loop.node.peer for loop in loops[:4])


@pytest.mark.slow
def test_secure_mean_of_two_sites_is_refused():
    calls = [Call(0, 1.0, delay_s=1) for _ in range(3)]
    net, loops = start_loops(*calls, totals=True, **SECURE)  # without `totals`, a secure run needs four sites
    net.run_to_round(0)
    net.kill(loops[2].node)
    net.run()
    assert any(fails(call, NetworkError, "at least 3") for call in calls)
    assert not any(loop.released for loop in loops)


@pytest.mark.parametrize("settings", [{}, SECURE], ids=["plain", "secure"])
def test_failed_site_is_left_out_and_named_once(settings):
    net = LoopNetwork(5, rounds=1, **settings)
    loops = [net.add_loop(site, Call(0, site, delay_s=1), Call(0, 2 * site)) for site in range(5)]
    net.run_to_round(0)
    net.kill(loops[4].node)
    net.run()
    for loop in loops[:4]:
        assert [call.mean for call in loop.calls] == [1.5, 3]
        [warning] = loop.messages(Warned)
        assert mentions(warning, "n4")


@pytest.mark.slow
def test_slow_site_is_awaited_by_name_then_left_out_and_gets_the_same_mean():
    calls = [Call(0, 1), Call(0, 2), Call(0, 9, delay_s=40)]
    net, loops = start_loops(*calls, max_wait_s=30.0)
    net.run()
    assert [call.mean for call in calls] == [1.5] * 3
    assert mentions(*loops[0].messages(Told), "n2", 30)
    assert all(mentions(*loop.messages(Warned), "n2") for loop in loops)


@pytest.mark.parametrize("cause", ["killed", "slow"])
def test_half_of_the_sites_are_no_majority(cause):
    calls = [Call(0, 1.0, delay_s=delay_s) for delay_s in (1, 1, 9, 9)]
    net, loops = start_loops(*calls, max_wait_s=3.0)
    net.run_to_round(0)
    for loop in loops[2:] if cause == "killed" else ():
        net.kill(loop.node)
    net.run()
    assert all(fails(call, NetworkError, "majority", "n2", "n3") for call in calls[:2])


@pytest.mark.parametrize("other", [{"acc": 1.0}, {"loss": np.ones(2)}, {"loss": np.float32(1)}])
def test_other_keys_shapes_or_dtypes_are_an_error_at_all_sites_before_any_value_is_sent(other):
    calls = [Call(0, {"loss": 1.0}), Call(0, {"loss": 2.0}), Call(0, other, delay_s=1)]
    net, loops = start_loops(*calls)
    net.run()
    assert all(fails(call, UsageError, "'loss'", repr(*other), "n2") for call in calls[:2])
    assert fails(calls[2], UsageError, "n0", "n1")
    assert not any(loop.released for loop in loops)


@pytest.mark.parametrize("topology", ["complete", "ring"])
def test_site_that_ends_the_round_without_the_call_is_named_at_once(topology):
    calls = [Call(1, 1.0), Call(1, 1.0), Call(2, 1.0), Call(1, 1.0)]
    net, _ = start_loops(*calls, topology=topology)
    net.run(until=10)
    assert all(fails(call, UsageError, "n2", "round 2", "prepare") for call in calls if call.round == 1)


@pytest.mark.slow
def test_member_without_a_loop_is_named_and_receives_no_value():
    net = LoopNetwork(3)
    loops = [net.add_loop(site, Call(0, 1.0)) for site in range(2)]
    net.add(2)
    net.run(until=20)
    assert all(fails(loop.calls[0], UsageError, "n2", "p2pfl.gossip") for loop in loops[:1])
    assert all(loop.calls[0].error and not loop.released for loop in loops)


@pytest.mark.slow
@pytest.mark.parametrize("index", [2, 3], ids=["restarted", "late"])
def test_site_that_joins_later_is_not_awaited_and_cannot_call(index):
    calls = [Call(8, float(site)) for site in range(3)]
    net, loops = start_loops(*calls, rounds=10)
    net.run_to_round(1)
    if index == 2:
        net.kill(loops[2].node)
    late = net.add_loop(index, Call(7, 50.0), at=net.now + 0.1)
    net.run(until=30)
    assert [call.mean for call in calls[:2]] == [(index - 1) / 2] * 2
    assert fails(late.calls[0], UsageError, "min_peers")


@pytest.mark.slow
@pytest.mark.parametrize("numbers", [b"short", struct.pack("<2d", 5, -1), struct.pack("<2d", 5, np.nan)])
def test_site_with_malformed_notices_is_left_out(numbers):
    calls = [Call(0, 1.0), Call(0, 2.0), Call(0, 9.0)]
    net, loops = start_loops(*calls, rounds=1)
    board = loops[2].node.core._components.notices
    post = board.post

    def post_malformed(topic, body):
        if topic == MEAN_VALUES_TOPIC:
            values = msgspec.msgpack.decode(body, type=MeanValues)
            body = msgspec.msgpack.encode(msgspec.structs.replace(values, numbers=numbers))
        post(topic, b"\xc1" if topic == MEAN_VOTE_TOPIC else body)

    board.post = post_malformed
    net.run()
    assert [(call.mean, call.contributors) for call in calls[:2]] == [(1.5, ["n0", "n1"])] * 2
