"""Tests for the totals that a run accumulates across restarts."""

from types import SimpleNamespace

import pytest

from p2pfl.events import RoundFinished, RunEvent, ShareRejected, Started
from p2pfl.live.driver import event_reporter
from p2pfl.live.driver.event_reporter import EventReporter, RunCounters
from p2pfl.storage.models.model_files import CheckpointMetadata, RunTotals

ME = "m" * 52


def checkpoint(round: int, totals: RunTotals | None) -> CheckpointMetadata:
    return CheckpointMetadata(
        peer=ME, seat="0", name="m", network="n", incarnation=0, round=round, settings={}, tally=totals
    )


def totals_after_four_rounds(resumed_from: CheckpointMetadata | None, round: int) -> RunTotals:
    """Return the totals after training for 4 rounds, averaging in 3 of them, and missing one model share."""
    events: list[RunEvent] = []
    reporter = EventReporter(ME, events.append, lambda: None)
    counters = RunCounters(resumed_from, reporter)
    for number in range(round, round + 4):
        counters.observe(RoundFinished(peer=ME, round=number, steps=1, neighbors=1, missing=0))
    reporter.traffic.sent, reporter.traffic.received, reporter.traffic.control_sent = 30, 20, 10
    reporter.emit(ShareRejected(peer=ME, round=round, other="b" * 52, reason="missing"))
    return counters.totals(mixed_rounds=3)


def test_time_excludes_the_wait_for_the_first_round(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(monotonic=lambda: now)
    monkeypatch.setattr(event_reporter, "time", clock)
    now = 0.0
    counters = RunCounters(None, EventReporter(ME, print, lambda: None))
    now = 100.0
    assert counters.totals(0).wall_s == 0
    counters.observe(Started(peer=ME, settings={}, round=0, members=("m",)))
    now = 103.0
    assert counters.totals(0).wall_s == 3


def test_totals_continue_from_checkpoint() -> None:
    first = totals_after_four_rounds(None, 0)
    assert (first.rounds, first.mixed, first.sent, first.failures) == (4, 3, 30, {"missing": 1})
    earlier = RunTotals(
        rounds=300, mixed=282, wall_s=1000.0, sent=5, received=6, control_sent=7, failures={"missing": 1, "late": 2}
    )
    totals = totals_after_four_rounds(checkpoint(454, earlier), 454)
    assert (totals.rounds, totals.mixed, totals.sent, totals.received, totals.control_sent) == (304, 285, 35, 26, 17)
    assert totals.failures == {"missing": 2, "late": 2}
    assert totals.wall_s == pytest.approx(1000, abs=5)
