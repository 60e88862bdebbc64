"""Tests for detecting and diagnosing missing models and isolation from a peer's events, in virtual time."""

import re
from collections import Counter

import pytest

from p2pfl.events import (
    PeerGone,
    Refusal,
    RoundFinished,
    ShareReceived,
    ShareRejected,
    ViewTaken,
)
from p2pfl.live.monitors.isolation import (
    MIN_FAILED_ROUNDS,
    IsolationDetector,
    PeerStatus,
    PortStatus,
    diagnose_missing_models,
)
from tests.support.messages import mentions

ME, ANN, BEN = "m" * 52, "a" * 52, "b" * 52
ADDRESS = "10.0.0.2:7470"


def is_one_message(texts: list[str], *facts: object) -> bool:
    """Return whether there is exactly one message, and it contains all facts."""
    return len(texts) == 1 and mentions(texts[0], *facts)


class Run:
    """A driver that feeds one peer's rounds, each `round_s` long, to an `IsolationDetector`."""

    def __init__(self, round_s: float = 1.0, others: tuple[str, ...] = (ANN, BEN)) -> None:
        self.detector = IsolationDetector("home")
        self.now, self.round, self._round_s = 100.0, 0, round_s
        self.statuses = {peer: PeerStatus(peer[:1], address=ADDRESS) for peer in others}
        self.view(1 + len(others))

    def view(self, members: int) -> None:
        names = tuple(str(seat) for seat in range(members))
        self.detector.observe(ViewTaken(peer=ME, round=self.round, members=names, topology="ring"), self.now)

    def rounds(
        self,
        count: int,
        *,
        neighbors: int | None = None,
        declined: str = "",
        fetched: bool | None = True,
        **outcomes: str,
    ) -> list[str]:
        """Finish `count` rounds, and return the reported messages.

        `outcomes` maps each neighbor to the reason why its share was rejected, or to "" if the share was accepted.
        `fetched` is None if the peer offers no model.
        """
        messages = []
        for _ in range(count):
            self.now += self._round_s
            for name, reason in outcomes.items():
                other = name * 52
                if reason:
                    event = ShareRejected(peer=ME, round=self.round, other=other, reason=reason)
                else:
                    event = ShareReceived(peer=ME, round=self.round, other=other, bytes=1)
                self.detector.observe(event, self.now)
            self.detector.offers += fetched is not None
            if declined:
                self.detector.observe(Refusal(peer=ME, what="offer", reason=declined, other=ANN), self.now)
            missing = sum(bool(reason) for reason in outcomes.values())
            neighbor_count = len(outcomes) if neighbors is None else neighbors
            finished = RoundFinished(
                peer=ME,
                round=self.round,
                steps=1,
                neighbors=neighbor_count,
                missing=missing,
                bytes_sent=int(bool(fetched)),
            )
            self.detector.observe(finished, self.now)
            self.round += 1
            if self.detector.has_messages(self.now):
                messages += self.detector.pop_messages(self.statuses, self.now)
        return messages


def test_missing_neighbor_is_reported_once_after_five_rounds() -> None:
    run = Run()
    assert run.rounds(MIN_FAILED_ROUNDS - 1, a="missing", b="") == []
    [text] = run.rounds(1, a="missing", b="")
    assert mentions(text, "no model", "from a", "5 rounds")
    assert run.rounds(200, a="missing", b="") == []
    assert is_one_message(run.rounds(1, a="", b=""), "from a", "again")
    assert run.rounds(9, a="", b="") == []
    assert not run.detector.isolated
    assert run.detector.mixed_rounds == MIN_FAILED_ROUNDS + 210


def test_new_cause_is_reported_when_found() -> None:
    run = Run()
    run.rounds(5, a="missing", b="")
    run.statuses[ANN] = PeerStatus("a", address=ADDRESS, port="mute")
    [text] = run.rounds(5, a="missing", b="")
    assert mentions(text, "from a", "10 rounds", "suspended", ADDRESS, "restart")


def test_same_cause_is_reported_again_only_after_one_hour() -> None:
    run = Run()
    for _ in range(20):
        run.rounds(5, a="missing", b="")
        run.rounds(1, a="", b="")
    assert run.rounds(5, a="missing", b="") == []
    run.now += 3600
    assert len(run.rounds(1, a="", b="")) == 0
    assert len(run.rounds(5, a="missing", b="")) == 1


def test_brief_outage_with_short_rounds_is_not_reported() -> None:
    run = Run(round_s=0.01)
    assert run.rounds(250, a="missing", b="missing") == []
    assert not run.detector.isolated
    assert len(run.rounds(100, a="missing", b="missing")) == 1
    assert run.detector.isolated


def test_isolation_is_reported_in_one_message_with_all_causes() -> None:
    run = Run()
    run.statuses[ANN] = PeerStatus("a", "dead", connected=False, address=ADDRESS, port="closed")
    [text] = run.rounds(5, a="missing", b="recipe mismatch")
    assert mentions(text, "is isolated", "5 rounds", "round 1")
    assert re.search(rf"\ba: .*exited.*{ADDRESS}.*\bb: .*recipe mismatch", text)
    assert run.detector.isolated
    assert run.rounds(4, a="missing", b="recipe mismatch") == []
    assert is_one_message(run.rounds(1, a="missing", b=""), "no longer isolated", "round 10")
    assert not run.detector.isolated


def test_start_and_end_of_every_isolation_are_reported() -> None:
    run = Run(others=(ANN,))
    run.statuses[ANN] = PeerStatus("a", "left", connected=False)
    for number in range(7):
        warnings, recoveries = run.rounds(10, a="missing"), run.rounds(10, a="")
        assert is_one_message(warnings, "is isolated", "5 rounds", f"round {20 * number + 1}")
        assert is_one_message(recoveries, "no longer isolated", f"round {20 * number + 11}")


@pytest.mark.slow
@pytest.mark.parametrize("ends_isolated", [True, False])
def test_flapping_isolation_is_rate_limited_and_last_report_is_true(ends_isolated: bool) -> None:
    run = Run(others=(ANN,))
    messages = [text for _ in range(1000) for text in (*run.rounds(5, a="missing"), *run.rounds(1, a=""))]
    assert 20 < len(messages) <= 20 + 6000 / 60 + 1
    messages += run.rounds(65, a="missing" if ends_isolated else "")
    assert mentions(messages[-1], "is isolated" if ends_isolated else "no longer isolated")


def test_peer_in_empty_network_reports_isolation() -> None:
    run = Run(others=())
    [text] = run.rounds(5)
    assert mentions(text, "no other member", "'home'")
    assert (run.detector.isolated, run.detector.mixed_rounds) == (True, 0)


def test_last_remaining_peer_names_departed_peer() -> None:
    run = Run(others=(ANN,))
    run.rounds(3, a="")
    run.detector.observe(PeerGone(peer=ME, other=ANN, name="a", reason="left"), run.now)
    run.statuses[ANN] = PeerStatus("a", "left", connected=False)
    run.view(1)
    [text] = run.rounds(5)
    assert mentions(text, "5 rounds", "round 4", "a:", "left")


def test_dead_neighbor_is_reported_with_cause_despite_replacement() -> None:
    run = Run()
    run.rounds(3, a="", b="")
    run.detector.observe(PeerGone(peer=ME, other=ANN, name="a", reason="dead"), run.now)
    run.statuses[ANN] = PeerStatus("a", "dead", connected=False, address=ADDRESS, port="silent")
    [text] = run.rounds(9, b="")
    assert mentions(text, "from a", "5 rounds", "not respond", ADDRESS, "asleep")


def test_rounds_without_assigned_neighbor_are_tolerated_up_to_limit() -> None:
    run = Run()
    assert run.rounds(8) == []
    assert run.rounds(1, a="") == []
    assert run.rounds(19) == []
    assert not run.detector.isolated
    [text] = run.rounds(1)
    assert mentions(text, "topology", "no neighbor")
    assert run.detector.isolated


def test_share_rejected_after_arrival_does_not_count_as_mixed() -> None:
    run = Run(others=(ANN,))
    for _ in range(5):
        run.detector.observe(ShareReceived(peer=ME, round=run.round, other=ANN, bytes=1), run.now)
        run.rounds(1, a="absurd norm")
    assert (run.detector.isolated, run.detector.mixed_rounds) == (True, 0)


def test_neighbor_rejecting_local_models_is_reported() -> None:
    run = Run()
    [text] = run.rounds(5, a="", b="", declined="absurd norm")
    assert mentions(text, "a has rejected", "5 rounds", "absurd norm", "1,000 times")
    assert run.rounds(1, a="", b="") == []
    assert is_one_message(run.rounds(3, a="", b=""), "a accepts", "again")


def test_peer_that_offers_no_model_expects_no_download() -> None:
    run = Run()
    assert run.rounds(30, a="", b="", fetched=None) == []
    assert not run.detector.undelivered


def test_undownloaded_models_are_reported_until_one_is_downloaded() -> None:
    run = Run()
    assert run.rounds(4, a="", b="", fetched=False) == []
    [text] = run.rounds(30, a="", b="", fetched=False)
    assert mentions(text, "no other peer", "downloaded", "5 rounds", "p2pfl doctor")
    assert run.detector.undelivered
    assert is_one_message(run.rounds(1, a="", b=""), "downloading", "again")
    assert not run.detector.undelivered


@pytest.mark.exhaustive
def test_detector_memory_is_bounded() -> None:
    run = Run()
    run.statuses = {f"{number:052}": PeerStatus(str(number)) for number in range(3000)}
    for number in range(3000):
        other = f"{number:052}"
        run.detector.observe(ShareRejected(peer=ME, round=run.round, other=other, reason="missing"), run.now)
        run.rounds(1, b="")
        run.detector.observe(PeerGone(peer=ME, other=other, name="", reason="dead"), run.now)
    containers = [value for value in vars(run.detector).values() if isinstance(value, dict | set | list)]
    assert max(map(len, containers)) <= 1024


@pytest.mark.parametrize(
    ("status", "reason", "expected"),
    [
        (("a", "left", False), "missing", "left"),
        (("a", "dead", False), "missing", "dead"),
        (("a", "dead", False, ADDRESS, "closed", False, True), "missing", "banned"),
        (("a", "dead", False, ADDRESS, "closed"), "missing", "ended"),
        (("a", "dead", False, ADDRESS, "mute"), "missing", "frozen"),
        (("a", "dead", False, ADDRESS, "silent"), "missing", "no answer"),
        (("a", "member", False, ADDRESS, "silent"), "missing", "no link"),
        (("a", "member", False, ADDRESS, "answers"), "missing", "no link"),
        (("a", "member", True, ADDRESS, "silent"), "unreachable", "fetch"),
        (("a", "member", True, ADDRESS, "closed"), "missing", "fetch"),
        (("a", "member", True, ADDRESS, "answers", True), "missing", "slow link"),
        (("a", "member", True, ADDRESS, "answers"), "missing", "missing"),
        (("a", "member", True, ADDRESS, "answers"), "late", "late"),
        (("a", "member", True, ADDRESS, "answers"), "too slow", "too slow"),
        (("a", "member", True, ADDRESS, "answers"), "schema mismatch", "schema mismatch"),
    ],
)
def test_diagnose_missing_models_identifies_cause(
    status: tuple[str, str, bool, str, PortStatus, bool, bool], reason: str, expected: str
) -> None:
    key, explanation = diagnose_missing_models(PeerStatus(*status), Counter({reason: 5}))
    assert key == expected
    assert explanation.endswith(".")  # callers add no punctuation
    assert not explanation.endswith("..")
