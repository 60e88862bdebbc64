"""Tests that unknown and Byzantine peers have only a bounded influence on which peers are dialed and when."""

import pytest

from p2pfl.protocol.membership.links import FORGET_DEAD_AFTER_S, MAX_TARGETS, MIN_EXPEDITE_INTERVAL_S, LinkTable
from tests.support.virtual import identity

ME, BOB, CAROL = (identity(number).peer for number in (1, 2, 3))


def fail_all_dials(links: LinkTable, until: float, now: float = 0.0) -> list[tuple[float, str]]:
    """Fail every dial immediately until the time `until`, and return the time and key of each dial."""
    dials = []
    while now < until:
        for dial in links.start_due_dials(now):
            dials.append((now, dial.key))
            links.record_dial_failure(dial.key, now)
        now = max(now + 1e-3, min(links.next_dial_time(now) or until, until))
    return dials


def add_unknown_targets(links: LinkTable, count: int, now: float = 0.0) -> None:
    for number in range(count):
        address = f"10.1.{number // 250}.{number % 250 + 1}:7470"
        links.add_target(address, (address,), now)


@pytest.mark.exhaustive
def test_unknown_targets_are_evicted_before_members_and_user_targets() -> None:
    links = LinkTable(ME, "home")
    links.add_target("10.9.9.9:7470", ("10.9.9.9:7470",), 0.0, is_user_specified=True)
    links.add_target(BOB, ("10.0.0.2:7470",), 0.0, is_member=True)
    add_unknown_targets(links, 2 * MAX_TARGETS)
    assert len(links._targets) == MAX_TARGETS
    assert {BOB, "10.9.9.9:7470"} <= links._targets.keys()
    links.add_target(CAROL, ("10.0.0.3:7470",), 0.1, is_member=True)
    assert CAROL in links._targets
    assert {BOB, CAROL, "10.9.9.9:7470"} <= {dial.key for dial in links.start_due_dials(0.1)}


@pytest.mark.slow
def test_newcomer_is_dialed_within_one_second_after_flood() -> None:
    links = LinkTable(ME, "home")
    add_unknown_targets(links, 2 * MAX_TARGETS)
    fail_all_dials(links, until=5.0)
    links.add_target("real", ("10.0.0.2:7470",), 5.0)
    assert "real" in {key for _, key in fail_all_dials(links, until=6.0, now=5.0)}


def test_unreachable_member_costs_few_dials_per_hour() -> None:
    links = LinkTable(ME, "home")
    links.add_target(BOB, ("203.0.113.7:80",), 0.0, is_member=True)
    assert len(fail_all_dials(links, until=FORGET_DEAD_AFTER_S)) <= 30


def test_abandoned_target_is_dialed_again_once_reported_as_member() -> None:
    links = LinkTable(ME, "home")
    links.dial_once(BOB, ("10.0.0.2:7470",), 0.0)
    assert [key for _, key in fail_all_dials(links, until=60.0)] == [BOB]
    links.add_target(BOB, ("10.0.0.2:7470",), 60.0, is_member=True)
    assert [dial.key for dial in links.start_due_dials(60.0)] == [BOB]


@pytest.mark.parametrize(("refused", "dials"), [(False, [(62.0, BOB)]), (True, [])])
def test_retry_during_an_unanswered_dial_skips_the_next_backoff_once(refused, dials) -> None:
    links = LinkTable(ME, "home")
    links.add_target(BOB, ("10.0.0.2:7470",), 0.0, is_member=True)
    fail_all_dials(links, until=20.0)
    assert links.start_due_dials(60.0)
    links.retry(BOB, 61.0)
    assert not links.start_due_dials(61.0)
    links.record_dial_failure(BOB, 62.0, refused=refused)
    assert fail_all_dials(links, until=72.0, now=62.0) == dials


def test_dead_member_is_forgotten_unless_user_specified() -> None:
    links = LinkTable(ME, "home")
    links.add_target(BOB, ("203.0.113.7:80",), 0.0, is_member=True)
    links.add_target(CAROL, ("203.0.113.8:80",), 0.0, is_member=True, is_user_specified=True)
    links.mark_dead(BOB)
    links.mark_dead(CAROL)
    fail_all_dials(links, until=2 * FORGET_DEAD_AFTER_S)
    assert links._targets.keys() == {CAROL}
    assert links.next_dial_time(2 * FORGET_DEAD_AFTER_S) is not None


def test_address_changes_trigger_rate_limited_dials() -> None:
    links = LinkTable(ME, "home")
    links.add_target(BOB, ("203.0.113.7:80",), 0.0, is_member=True)
    fail_all_dials(links, until=60.0)
    dials = []
    for step in range(1000):
        now = 60.0 + step * 0.01
        links.add_target(BOB, (f"203.0.113.7:{step + 1}",), now)
        for dial in links.start_due_dials(now):
            dials.append(now)
            links.record_dial_failure(dial.key, now)
    assert 1 <= len(dials) <= 10.0 / MIN_EXPEDITE_INTERVAL_S + 1


def test_dials_to_unreached_members_are_capped() -> None:
    links = LinkTable(ME, "home")
    for number in range(300):
        links.add_target(identity(number + 10).peer, ("203.0.113.7:80",), 0.0, is_member=True)
    assert len(links.start_due_dials(0.0)) == 64


def test_poll_without_due_dials_does_not_scan_targets() -> None:
    links = LinkTable(ME, "home")
    add_unknown_targets(links, MAX_TARGETS)
    assert len(links.start_due_dials(0.0)) == 16
    later = links.next_dial_time(0.0)
    assert later is None
    links._targets = None  # type: ignore[assignment]  # any access raises an error
    assert links.start_due_dials(0.1) == []
