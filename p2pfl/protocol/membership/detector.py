"""Detects failed peers with the SWIM protocol and Lifeguard's local health awareness.

The detector is a state machine without messages, connections or a clock. In each period it pings a few members, in an
order that is reshuffled after every full pass. A member that does not reply in time is pinged indirectly through other
members. If that also fails, the member is announced as suspected and is later declared dead. The more members confirm
the suspicion, the sooner that happens. Any message from the member clears the suspicion.

A peer that observes late replies or late timers is probably slow itself, so it extends its timeouts.

Sources: Das, Gupta and Motivala, "SWIM", 2002, section 4; Dadgar, Phillips and Currey, "Lifeguard", 2018, section IV.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TypeAlias

from p2pfl.seeds import derive_seed
from p2pfl.types import PeerId

_MAX_PENDING_PINGS = 16  # maximum number of unanswered pings tracked per peer
_MAX_DIRECT_MISSES = 3  # consecutive direct pings that an otherwise responsive peer may miss before its link is closed


@dataclass(frozen=True)
class SwimConfig:
    """Settings of the SWIM failure detector, which trade detection speed against false positives.

    Attributes:
        period_s: Interval between rounds of pings. A lower value detects failures sooner and sends more messages.
        timeout_s: Time to wait for a reply before pinging indirectly. A lower value causes needless indirect pings on
            busy machines.
        indirect_probes: Number of members asked to ping indirectly. A higher value tolerates more broken links at the
            same time. Each member costs two messages.
        members_per_ping: One in this many members is pinged per period. A higher value saves messages and detects
            failures later.
        max_pings: Maximum number of pings per period. A higher value detects failures sooner in networks with more
            than `members_per_ping` times this many members.
        suspicion_min_s: Time from suspicion to death when enough members confirm the suspicion. A higher value
            tolerates longer silences.
        suspicion_max_s: Time from suspicion to death when only one of many members suspects the peer. A higher value
            tolerates a mistaken accuser for longer.
        max_health_score: Maximum local health score. A slow peer multiplies its timeouts by one plus its score, so a
            higher value tolerates slower machines.
        max_timeout_s: Upper limit of the adaptive timeout on slow links. A lower value detects failures sooner
            there and tolerates less delay.
        lag_s: Timer delay that indicates that this process was suspended. A lower value restarts the timeouts too
            often.
    """

    period_s: float = 1.0
    timeout_s: float = 0.5
    indirect_probes: int = 3
    members_per_ping: int = 3
    max_pings: int = 8
    suspicion_min_s: float = 2.5
    suspicion_max_s: float = 4.0
    max_health_score: int = 8
    max_timeout_s: float = 10.0
    lag_s: float = 0.75


# Settings for many peers in a few processes on one machine. Timeouts are long because the peers share an event loop. A
# process that exits is still detected immediately, because its connections close.
SWIM_IN_SHARED_PROCESS = SwimConfig(
    period_s=10.0, timeout_s=20.0, max_pings=2, suspicion_min_s=30.0, suspicion_max_s=60.0
)


@dataclass(frozen=True)
class SendPing:
    """A request from the failure detector to ping a peer directly."""

    peer: PeerId
    number: int


@dataclass(frozen=True)
class SendIndirectPing:
    """A request from the failure detector to ping a peer indirectly, through the member `helper`."""

    helper: PeerId
    peer: PeerId
    number: int


@dataclass(frozen=True)
class AnnounceSuspicion:
    """A request from the failure detector to announce that a peer is suspected to have failed."""

    peer: PeerId


@dataclass(frozen=True)
class DeclareDead:
    """The failure detector's verdict that a suspected peer did not respond in time and is dead."""

    peer: PeerId


@dataclass(frozen=True)
class LinkUnusable:
    """The verdict that a peer replies only to indirect pings, so its connection should be closed and reopened."""

    peer: PeerId


DetectorAction: TypeAlias = SendPing | SendIndirectPing | AnnounceSuspicion | DeclareDead | LinkUnusable


def suspicion_timeout_s(swim: SwimConfig, confirmations: int, other_members: int) -> float:
    """Return the seconds until a suspected peer is declared dead.

    The timeout falls from `suspicion_max_s` to `suspicion_min_s` with the logarithm of the number of confirmations.

    Args:
        confirmations: Number of members that suspect the peer, not counting the first.
        other_members: Number of members that could confirm, which excludes this peer and the suspect.

    Source: Lifeguard, section IV-B.
    """
    expected = min(swim.indirect_probes, other_members)
    if expected < 1:
        return swim.suspicion_min_s
    fraction = math.log(min(confirmations, expected) + 1) / math.log(expected + 1)
    return swim.suspicion_max_s - (swim.suspicion_max_s - swim.suspicion_min_s) * fraction


@dataclass(frozen=True)
class RoundTripTime:
    """The smoothed mean and deviation of the ping round-trip time to a peer."""

    mean_s: float
    deviation_s: float

    @property
    def timeout_s(self) -> float:
        """The number of seconds after which a ping reply counts as late."""
        return self.mean_s + 4.0 * self.deviation_s


def update_round_trip_time(estimate: RoundTripTime | None, sample_s: float) -> RoundTripTime:
    """Return the round-trip time estimate, updated with a new measurement.

    Source: RFC 6298, section 2.
    """
    if estimate is None:
        return RoundTripTime(sample_s, sample_s / 2)
    deviation_s = 0.75 * estimate.deviation_s + 0.25 * abs(estimate.mean_s - sample_s)
    return RoundTripTime(0.875 * estimate.mean_s + 0.125 * sample_s, deviation_s)


def pings_per_period(swim: SwimConfig, other_members: int) -> int:
    """Return the number of members to ping in each period.

    At least two are pinged if possible, because a network of three peers would otherwise detect failures too late.
    """
    return min(swim.max_pings, other_members, max(2, math.ceil(other_members / swim.members_per_ping)))


@dataclass
class _Probe:
    number: int
    indirect_at: float  # time of the indirect ping; infinity once it has been sent
    expires_at: float
    helpers: frozenset[PeerId] = frozenset()
    is_direct: bool = True


@dataclass
class _Suspicion:
    started_at: float
    accusers: set[PeerId] = field(default_factory=set)


class FailureDetector:
    """The SWIM failure detector with which one peer monitors all other members.

    Report received messages with `record_activity` and `handle_ack`, and call `poll` to get the actions to perform.
    """

    def __init__(self, me: PeerId, swim: SwimConfig) -> None:
        self._me = me
        self._swim = swim
        self._probes: dict[PeerId, _Probe] = {}
        self._suspicions: dict[PeerId, _Suspicion] = {}
        self._misses: dict[PeerId, int] = {}  # consecutive missed direct pings
        self._pending_pings: dict[PeerId, dict[int, float]] = {}  # send times of unanswered pings, by ping number
        self._round_trip_times: dict[PeerId, RoundTripTime] = {}
        self._last_helper: dict[PeerId, PeerId] = {}  # the last helper that reached each peer
        self._ping_order: list[PeerId] = []  # peers not yet pinged in the current pass
        self._shuffle_count = 0  # number of times the ping order has been shuffled
        self._ping_number = 0
        self._next_period: float | None = None
        self.health_score = 0  # 0 is healthy; timeouts are multiplied by 1 + this score
        self.extra_timeout_s = 0.0  # added to the minimum ping timeout while the network is known to be busy

    # Inputs

    def record_activity(self, peer: PeerId) -> None:
        """Record that a message arrived directly from a peer, which clears any suspicion of that peer."""
        self._misses.pop(peer, None)
        self._mark_alive(peer)

    def handle_ack(self, number: int, sender: PeerId, now: float) -> PeerId | None:
        """Process a ping reply, and return the peer that it proves alive, or None if it is late or unexpected."""
        pending = self._pending_pings.get(sender, {})
        if number in pending:
            self._misses.pop(sender, None)
            self._round_trip_times[sender] = update_round_trip_time(
                self._round_trip_times.get(sender), now - pending[number]
            )
            self._pending_pings[sender] = {
                pending_number: sent_at for pending_number, sent_at in pending.items() if pending_number > number
            }
        for peer, probe in self._probes.items():
            if probe.number == number and (sender == peer or sender in probe.helpers):
                self._mark_alive(peer)
                if sender != peer:
                    self._last_helper[peer] = sender
                return peer
        return None

    def waiting_s(self, number: int, peer: PeerId, now: float) -> float | None:
        """Return the seconds since a ping was sent to a peer, or None if no such ping is unanswered."""
        sent_at = self._pending_pings.get(peer, {}).get(number)
        return None if sent_at is None else now - sent_at

    def _mark_alive(self, peer: PeerId) -> None:
        probe = self._probes.pop(peer, None)
        if probe is not None and probe.is_direct:
            self.health_score = max(0, self.health_score - 1)
        self._suspicions.pop(peer, None)

    def forget(self, peer: PeerId) -> None:
        """Discard the detector's state for a peer that has left, died or restarted."""
        for state_by_peer in (
            self._probes,
            self._suspicions,
            self._misses,
            self._pending_pings,
            self._round_trip_times,
            self._last_helper,
        ):
            state_by_peer.pop(peer, None)

    def record_accusation(self, peer: PeerId, accuser: PeerId, now: float) -> None:
        """Record that another member suspects a peer, and probe that peer immediately.

        The accusation only counts once this peer also suspects the accused peer.
        """
        suspicion = self._suspicions.setdefault(peer, _Suspicion(math.inf))
        suspicion.accusers.add(accuser)
        self.schedule_probe(peer, now)

    def schedule_probe(self, peer: PeerId, now: float) -> None:
        """Schedule an immediate probe of a peer, unless the peer is already being probed or is suspected."""
        if peer not in self._probes and not self.suspects(peer):
            self._probes[peer] = self._new_probe(peer, now, indirect_at=now)

    def suspects(self, peer: PeerId) -> bool:
        return peer in self._suspicions and self._me in self._suspicions[peer].accusers

    def restart_timeouts(self, now: float) -> None:
        """Restart all probe and suspicion timeouts after this process was suspended or delayed."""
        self._degrade_health()
        self._pending_pings.clear()
        self._misses.clear()  # otherwise repeated delays would close working links
        for peer in self._probes:
            self._probes[peer] = self._new_probe(peer, now, indirect_at=now)
        for suspicion in self._suspicions.values():
            if suspicion.started_at < math.inf:
                suspicion.started_at, suspicion.accusers = now, {self._me}
        if self._next_period is not None:
            self._next_period = now

    # Timers

    def poll(
        self, watched: Sequence[PeerId], is_connected: Callable[[PeerId], bool], now: float
    ) -> list[DetectorAction]:
        """Advance the detector's timers, and return the pings, suspicions and verdicts that are due.

        Args:
            watched: All members except this peer, in any order that is stable between calls.
            is_connected: Returns whether this peer has a connection to a given peer.
        """
        states = (
            self._probes,
            self._suspicions,
            self._misses,
            self._pending_pings,
            self._round_trip_times,
            self._last_helper,
        )
        for peer in set().union(*states).difference(watched):
            self.forget(peer)
        actions: list[DetectorAction] = []
        if not watched:
            self._next_period = None
            return actions
        if self._next_period is None or self._next_period <= now:
            self._next_period = now + self._scale_by_health(self._swim.period_s)
            self._shorten_probes(now)
            for peer in self._next_ping_targets(watched):
                if peer not in self._probes:
                    new_probe = self._probes[peer] = self._new_probe(peer, now)
                    if is_connected(peer):
                        actions.append(SendPing(peer, new_probe.number))
                    else:
                        new_probe.indirect_at, new_probe.is_direct = now, False
        for peer, probe in list(self._probes.items()):
            if probe.indirect_at <= now:
                actions += self._probe_indirectly(peer, probe, watched, is_connected)
            if probe.expires_at <= now:
                actions += self._handle_probe_timeout(peer, is_connected, now)
        for peer, suspicion in list(self._suspicions.items()):
            if suspicion.started_at + self._suspicion_timeout_s(peer, suspicion, len(watched)) <= now:
                self.forget(peer)
                actions.append(DeclareDead(peer))
        for action in actions:
            if isinstance(action, SendPing):
                self._record_ping(action, now)
        return actions

    def _shorten_probes(self, now: float) -> None:
        """Let no probe wait longer than a new one would. The timeouts may have been far longer when it was sent."""
        for peer, probe in self._probes.items():
            indirect_at, expires_at = self._probe_times(peer, now)
            probe.expires_at = min(probe.expires_at, expires_at)
            if probe.indirect_at < math.inf:
                probe.indirect_at = min(probe.indirect_at, indirect_at)

    def _record_ping(self, ping: SendPing, now: float) -> None:
        """Record the send time of a ping. A repeated ping keeps the time of the first attempt."""
        pending = self._pending_pings.setdefault(ping.peer, {})
        pending.setdefault(ping.number, now)
        if len(pending) > _MAX_PENDING_PINGS:
            del pending[next(iter(pending))]

    def next_deadline(self, watched_count: int) -> float | None:
        """Return the time at which `poll` must be called next, or None if no members are monitored.

        Args:
            watched_count: Number of members, not counting this peer.
        """
        if self._next_period is None:
            return None
        times = [self._next_period, *(min(probe.indirect_at, probe.expires_at) for probe in self._probes.values())]
        times += [
            s.started_at + self._suspicion_timeout_s(peer, s, watched_count) for peer, s in self._suspicions.items()
        ]
        return min(times)

    def _suspicion_timeout_s(self, peer: PeerId, suspicion: _Suspicion, watched_count: int) -> float:
        extra_s = 2 * (self._timeout_s(peer) - self._swim.timeout_s)
        return suspicion_timeout_s(self._swim, len(suspicion.accusers) - 1, watched_count - 1) + extra_s

    def _timeout_s(self, peer: PeerId) -> float:
        """Return a peer's ping timeout: the configured value, or longer if the measured round-trip time is high."""
        round_trip = self._round_trip_times.get(peer)
        measured_s = 0.0 if round_trip is None else min(round_trip.timeout_s, self._swim.max_timeout_s)
        return max(self._swim.timeout_s + self.extra_timeout_s, measured_s)

    def _next_ping_targets(self, watched: Sequence[PeerId]) -> list[PeerId]:
        """Return the peers to ping in this period, going through all members in a shuffled round-robin order."""
        count = pings_per_period(self._swim, len(watched))
        present = set(watched)
        targets: list[PeerId] = []
        while len(targets) < count:
            self._ping_order = [peer for peer in self._ping_order if peer in present]
            if not self._ping_order:
                self._shuffle_count += 1
                key = {
                    peer: derive_seed(self._shuffle_count, "ping", self._me, peer)
                    for peer in watched
                    if peer not in targets
                }
                self._ping_order = sorted(key, key=key.__getitem__)
            targets.append(self._ping_order.pop())
        return targets

    def _new_probe(self, peer: PeerId, now: float, indirect_at: float | None = None) -> _Probe:
        self._ping_number += 1
        times = self._probe_times(peer, now)
        if indirect_at is not None:
            return _Probe(self._ping_number, indirect_at, times[0], is_direct=False)
        return _Probe(self._ping_number, *times)

    def _probe_times(self, peer: PeerId, now: float) -> tuple[float, float]:
        """Return the times at which a direct ping that is sent now is retried indirectly, and has failed."""
        wait_s = self._scale_by_health(self._timeout_s(peer))
        return now + wait_s, now + max(2 * wait_s, self._scale_by_health(self._swim.period_s))

    def _probe_indirectly(
        self, peer: PeerId, probe: _Probe, watched: Sequence[PeerId], is_connected: Callable[[PeerId], bool]
    ) -> list[DetectorAction]:
        """Retry an unanswered ping, both directly and indirectly through other members."""
        probe.indirect_at = math.inf
        if probe.is_direct and not self.suspects(peer):
            self._degrade_health()
        self._misses[peer] = self._misses.get(peer, 0) + 1
        random_keys = {
            p: derive_seed(probe.number, "helper", self._me, p) for p in watched if p != peer and is_connected(p)
        }
        # If a single machine bridges two subnets, few helpers can reach the peer. Prefer the last successful one.
        last_helper = self._last_helper.get(peer)
        helpers = sorted(random_keys, key=lambda p: (p != last_helper, random_keys[p]))[: self._swim.indirect_probes]
        probe.helpers = frozenset(helpers)
        retries: list[DetectorAction] = [SendPing(peer, probe.number)] if is_connected(peer) else []
        unusable: list[DetectorAction] = []
        if is_connected(peer) and self._misses[peer] > _MAX_DIRECT_MISSES and not self.suspects(peer):
            self._misses.pop(peer)
            unusable, retries = [LinkUnusable(peer)], []
        return [*retries, *(SendIndirectPing(helper, peer, probe.number) for helper in helpers), *unusable]

    def _handle_probe_timeout(
        self, peer: PeerId, is_connected: Callable[[PeerId], bool], now: float
    ) -> list[DetectorAction]:
        """Mark a peer as suspected after a failed probe, and start another probe.

        Probes repeat until the suspicion times out. Their timeouts are not scaled by the local health score.
        """
        self._ping_number += 1
        wait_s = self._timeout_s(peer)
        self._probes[peer] = _Probe(self._ping_number, now + wait_s, now + 2 * wait_s, is_direct=False)
        retries: list[DetectorAction] = [SendPing(peer, self._ping_number)] if is_connected(peer) else []
        if self.suspects(peer):
            return retries
        suspicion = self._suspicions.setdefault(peer, _Suspicion(now))
        suspicion.started_at = now
        suspicion.accusers.add(self._me)
        return [AnnounceSuspicion(peer), *retries]

    def _degrade_health(self) -> None:
        self.health_score = min(self._swim.max_health_score, self.health_score + 1)

    def _scale_by_health(self, seconds: float) -> float:
        return seconds * (1 + self.health_score)
