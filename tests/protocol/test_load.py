"""Tests that the failure detector waits longer while a large network is busy."""

from types import SimpleNamespace

import pytest

from p2pfl.protocol.membership.load import LoadEstimate


def estimate(is_large=True):
    table = SimpleNamespace(observers=[], is_large=is_large)
    return LoadEstimate(table), table.observers[0]


def record(peer, incarnation=1, state="member"):
    return SimpleNamespace(peer=peer, incarnation=incarnation, state=state)


def test_joins_extend_timeouts_for_some_seconds_and_deaths_do_not():
    load, change = estimate()
    for number in range(100):
        change(None, record(str(number)))
        change(record(f"gone {number}"), record(f"gone {number}", state="dead"))
    assert load.extra_timeout_s(1.0) == pytest.approx(3.0)
    assert load.extra_timeout_s(9.0) == pytest.approx(0.0)


def test_member_that_keeps_refuting_and_answering_late_counts_once():
    load, change = estimate()
    for incarnation in range(100):
        change(record("liar", incarnation), record("liar", incarnation + 1))
        load.record_reply("liar", 30.0)
    assert load.extra_timeout_s(1.0) == pytest.approx(1.25)


@pytest.mark.parametrize(("is_large", "expected_s"), [(True, (4.0, 1.0)), (False, (0.0, 0.0))])
def test_start_and_late_timers_extend_timeouts_only_in_large_network(is_large, expected_s):
    waiting, delayed = estimate(is_large)[0], estimate(is_large)[0]
    delayed.record_delay(100.0)
    assert (waiting.extra_timeout_s(101.0, is_starting=True), delayed.extra_timeout_s(101.0)) == expected_s


def test_lasting_overload_backs_off_and_fades_but_one_suspension_does_not():
    suspended, overloaded = estimate()[0], estimate()[0]
    suspended.record_delay(100.0)
    for now in range(70, 101, 2):
        overloaded.record_delay(now)
    assert (suspended.extra_timeout_s(101.0), suspended.slowdown) == (1.0, 1.0)
    assert 20 < overloaded.extra_timeout_s(101.0) <= 34
    assert overloaded.slowdown > 10
    assert (overloaded.extra_timeout_s(220.0), overloaded.slowdown) == (0.0, 1.0)


def test_false_suspicions_of_many_members_extend_timeouts_beyond_the_usual_limit():
    load, change = estimate()
    for number in range(40):
        change(record(str(number)), record(str(number), incarnation=2))
    assert load.extra_timeout_s(1.0) > 20


def test_paths_that_are_always_slow_cause_no_backoff():
    load = estimate()[0]
    for now in range(200):
        load.extra_timeout_s(now)
        load.record_reply(str(now % 4), 1.2)
    assert (load.extra_timeout_s(200.0), load.slowdown) == (4.0, 1.0)
