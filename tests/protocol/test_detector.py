import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.protocol.membership.detector import (
    AnnounceSuspicion,
    DeclareDead,
    DetectorAction,
    FailureDetector,
    LinkUnusable,
    SendIndirectPing,
    SendPing,
    SwimConfig,
    pings_per_period,
    suspicion_timeout_s,
)
from p2pfl.protocol.peer.core import SuspendAwareClock

SWIM = SwimConfig()
PEERS = ("bob", "carol", "dave", "erin")


class DetectorHarness:
    """A failure detector that runs in virtual time and records its actions with timestamps."""

    def __init__(self, watched: tuple[str, ...] = PEERS, linked: tuple[str, ...] = PEERS) -> None:
        self.detector = FailureDetector("alice", SWIM)
        self.watched, self.linked = watched, linked
        self.actions: list[tuple[float, DetectorAction]] = []
        self.responsive: set[str] = set()  # peers that answer pings immediately
        self.now = 0.0

    def run(self, until: float) -> None:
        while True:
            for action in self.detector.poll(self.watched, lambda peer: peer in self.linked, self.now):
                self.actions.append((self.now, action))
                if isinstance(action, DeclareDead):
                    self.watched = tuple(peer for peer in self.watched if peer != action.peer)
                if isinstance(action, SendPing) and action.peer in self.responsive:
                    self.detector.record_activity(action.peer)
            deadline = self.detector.next_deadline(len(self.watched))
            if deadline is None or deadline > until:
                self.now = until
                return
            self.now = max(self.now, deadline)

    def times(self, kind: type) -> list[float]:
        return [time for time, action in self.actions if isinstance(action, kind)]


@pytest.mark.parametrize(
    ("confirmations", "others", "seconds"),
    [(0, 0, 2.5), (0, 1, 4.0), (1, 1, 2.5), (0, 8, 4.0), (1, 8, 3.25), (3, 8, 2.5), (9, 8, 2.5)],
)
def test_suspicion_timeout_shortens_with_confirmations(confirmations: int, others: int, seconds: float) -> None:
    assert suspicion_timeout_s(SWIM, confirmations, others) == pytest.approx(seconds)


@pytest.mark.parametrize(("others", "count"), [(1, 1), (2, 2), (3, 2), (4, 2), (7, 3), (15, 5), (24, 8), (500, 8)])
def test_pings_per_period_is_one_third_of_peers_between_two_and_eight(others: int, count: int) -> None:
    assert pings_per_period(SWIM, others) == count


def test_every_peer_is_pinged_once_per_cycle() -> None:
    harness = DetectorHarness()
    harness.responsive = set(PEERS)
    harness.run(7.5)
    pinged = [action.peer for _, action in harness.actions if isinstance(action, SendPing)]
    assert len(pinged) == 16
    assert all(sorted(pinged[i : i + 4]) == sorted(PEERS) for i in range(0, 16, 4))
    assert len({tuple(pinged[i : i + 4]) for i in range(0, 16, 4)}) > 1  # the order changes between cycles


def test_silent_peer_is_probed_then_suspected_then_declared_dead() -> None:
    harness = DetectorHarness()
    harness.responsive = {"carol", "dave", "erin"}
    harness.run(12.0)
    bob_actions = [(time, action) for time, action in harness.actions if getattr(action, "peer", "") == "bob"]
    first = bob_actions[0][0]
    assert [type(action) for _, action in bob_actions[:5]] == [
        SendPing,
        SendPing,
        SendIndirectPing,
        SendIndirectPing,
        SendIndirectPing,
    ]
    assert {action.helper for _, action in bob_actions if isinstance(action, SendIndirectPing)} == {
        "carol",
        "dave",
        "erin",
    }
    assert bob_actions[1][0] == first + SWIM.timeout_s
    assert harness.times(AnnounceSuspicion) == [first + SWIM.period_s]
    assert harness.times(DeclareDead) == [first + SWIM.period_s + SWIM.suspicion_max_s]


def test_indirect_ack_is_accepted_once_and_only_from_helper() -> None:
    harness = DetectorHarness(watched=("bob", "carol"), linked=("carol",))
    harness.detector.schedule_probe("bob", 0.0)
    harness.run(0.1)
    [probe] = [action for _, action in harness.actions if isinstance(action, SendIndirectPing) and action.peer == "bob"]
    assert harness.detector.handle_ack(probe.number, "mallory", 0.1) is None
    assert harness.detector.handle_ack(probe.number + 7, "carol", 0.1) is None
    assert harness.detector.handle_ack(probe.number, "carol", 0.1) == "bob"
    assert harness.detector.handle_ack(probe.number, "carol", 0.1) is None


def test_accusations_shorten_suspicion_but_never_cause_death() -> None:
    harness = DetectorHarness()
    harness.responsive = {"carol", "dave", "erin", "bob"}
    for accuser in ("carol", "dave", "erin"):
        harness.detector.record_accusation("bob", accuser, 0.0)
    harness.run(10.0)
    assert harness.times(DeclareDead) == []
    harness.responsive.discard("bob")
    for accuser in ("carol", "dave", "erin"):
        harness.detector.record_accusation("bob", accuser, 10.0)
    harness.run(20.0)
    [suspected], [dead] = harness.times(AnnounceSuspicion), harness.times(DeclareDead)
    assert dead - suspected == pytest.approx(SWIM.suspicion_min_s)


def test_activity_clears_suspicion() -> None:
    harness = DetectorHarness()
    harness.responsive = {"carol", "dave", "erin"}
    harness.run(3.0)
    assert harness.detector.suspects("bob")
    harness.detector.record_activity("bob")
    harness.responsive.add("bob")
    harness.run(20.0)
    assert harness.times(DeclareDead) == []


def test_silent_link_is_dropped_if_peer_answers_indirect_pings() -> None:
    harness = DetectorHarness(watched=("bob", "carol"), linked=("bob", "carol"))
    harness.responsive = {"carol"}
    while not harness.times(LinkUnusable) and harness.now < 60.0:
        harness.run(harness.now + 0.25)
        for _, action in harness.actions:
            if isinstance(action, SendIndirectPing):
                harness.detector.handle_ack(action.number, action.helper, harness.now)
    assert harness.times(LinkUnusable)
    assert harness.times(AnnounceSuspicion) == []


def test_timeouts_restart_after_local_process_stalls() -> None:
    harness = DetectorHarness()
    harness.run(3.0)
    assert harness.times(AnnounceSuspicion)
    harness.now = 23.0
    harness.detector.restart_timeouts(23.0)
    harness.responsive = set(PEERS)
    harness.run(40.0)
    assert harness.times(DeclareDead) == []


@pytest.mark.slow
@given(st.lists(st.sampled_from(["hear", "ack", "wait", "lag", "accuse", "doubt"]), max_size=60), st.randoms())
def test_responsive_peer_is_never_declared_dead(steps: list[str], rng: object) -> None:
    harness = DetectorHarness()
    harness.responsive = set(PEERS)
    for step in steps:
        if step == "lag":
            harness.now += 30.0
            harness.detector.restart_timeouts(harness.now)
        elif step == "accuse":
            harness.detector.record_accusation("bob", "carol", harness.now)
        elif step == "doubt":
            harness.detector.schedule_probe("dave", harness.now)
        elif step == "hear":
            harness.detector.record_activity("erin")
        harness.run(harness.now + 0.4)
    harness.run(harness.now + 20.0)
    assert harness.times(DeclareDead) == []
    assert 0 <= harness.detector.health_score <= SWIM.max_health_score


def test_clock_ignores_suspension_and_time_jumps() -> None:
    clock = SuspendAwareClock(0.75)
    assert clock.read(10.0) == (10.0, False)
    clock.set_deadline(11.0)
    assert clock.read(11.5) == (11.5, False)  # a short delay is not a suspension
    clock.set_deadline(12.0)
    assert clock.read(40.0) == (12.0, True)
    assert clock.to_driver_time(13.0) == 41.0
    clock.set_deadline(13.0)
    assert clock.read(40.5) == (12.5, False)
    assert clock.read(-86400.0) == (12.5, True)
    clock.set_deadline(None)
    now, lagged = clock.read(-86399.0)
    assert (pytest.approx(now), lagged) == (13.5, False)


def test_repeated_local_delays_do_not_close_links() -> None:
    harness = DetectorHarness()
    for step in range(1, 9):
        harness.run(harness.now + 0.1)
        harness.now = float(step)
        harness.detector.restart_timeouts(harness.now)
    assert harness.times(LinkUnusable) == []


def test_ping_sent_under_load_stops_waiting_once_the_load_is_over() -> None:
    harness = DetectorHarness(("bob",), ("bob",))
    harness.detector.extra_timeout_s = 30.0
    harness.run(until=0.5)
    harness.detector.extra_timeout_s = 0.0
    harness.run(until=10)
    assert harness.times(AnnounceSuspicion) == [2 * SWIM.period_s]
