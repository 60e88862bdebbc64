"""Tracks which members are making progress, so that a run can wait for them beyond its ordinary deadlines.

A member reports only while it computes or downloads, and never while it waits. Members therefore cannot keep each other
waiting in a cycle. Reports cannot be verified, so every wait has a limit.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from math import inf

from p2pfl.types import PeerId

REPORT_INTERVAL_S = 0.5
_REPORT_LIFETIME_S = 2.0  # the shortest ordinary deadline, so that a frozen member costs no more than that
_BACKOFF_FACTOR = 8  # after its nth futile wait in a row, a member gets no extra time for 8ⁿ rounds


@dataclass(frozen=True)
class ReportedWork:
    """A member's uninterrupted computation or download in one round, and the times of its first and last report."""

    round: int
    is_computing: bool
    since: float
    reported_at: float

    @property
    def expires_at(self) -> float:
        return self.reported_at + _REPORT_LIFETIME_S


class WorkingMembers:
    """The members that have recently reported progress.

    Attributes:
        is_enabled: Whether the run waits for them. See `extensions.pacing`.
    """

    def __init__(self) -> None:
        self.is_enabled = False
        self._work: dict[PeerId, ReportedWork] = {}
        self._futile_waits: Counter[PeerId] = Counter()
        self._ignored_through: dict[PeerId, int] = {}  # the last round in which each member gets no extra time

    def record_report(self, peer: PeerId, round: int, is_computing: bool, now: float) -> None:
        since = now
        previous = self._work.get(peer)
        if previous is not None and (previous.round, previous.is_computing) == (round, is_computing):
            since = previous.since
        self._work[peer] = ReportedWork(round, is_computing, since, now)

    def discard_expired(self, now: float) -> None:
        self._work = {peer: work for peer, work in self._work.items() if now < work.expires_at}

    def record_futile_wait(self, peers: Iterable[PeerId], round: int) -> None:
        """Deny extra time for some rounds to members that have used it up without delivering a model."""
        for peer in peers:
            if self.gets_extra_time(peer, round):
                self._futile_waits[peer] += 1
                self._ignored_through[peer] = round + _BACKOFF_FACTOR ** self._futile_waits[peer]

    def record_delivery(self, peer: PeerId) -> None:
        self._futile_waits.pop(peer, None)
        self._ignored_through.pop(peer, None)

    def gets_extra_time(self, peer: PeerId, round: int) -> bool:
        """Return whether a member's progress extends the deadlines of a round."""
        return self.is_enabled and round > self._ignored_through.get(peer, -1)

    def work_up_to(self, round: int) -> dict[PeerId, ReportedWork]:
        """Return the work in this or an earlier round that deserves extra time."""
        return {
            peer: work for peer, work in self._work.items() if work.round <= round and self.gets_extra_time(peer, round)
        }

    def busy_until(self, round: int) -> float:
        """Return the time until which some member counts as working on this or an earlier round."""
        return max((work.expires_at for work in self.work_up_to(round).values()), default=-inf)
