"""Decides after how many steps a loop averages, so that a loop with fewer steps can end together with the others."""

from math import ceil, sqrt

from p2pfl.protocol.loop_roster import LoopRoster
from p2pfl.protocol.messages import MAX_ROUND

_MAX_STRETCH = 3  # a loop with still fewer steps finishes early, and then stays in the average


class Pace:
    """The steps of a loop's current round.

    Attributes:
        steps: The steps that the loop has taken in this round.
        due: The number of steps after which the round ends.
        remaining: The steps that were left at the start of this round, or 0 if that is unknown.
    """

    def __init__(self, every: int, roster: LoopRoster) -> None:
        self._every = every
        self._roster = roster
        self._is_announced = False
        self.steps = 0
        self.due = every
        self.remaining = 0

    @property
    def gain(self) -> float:
        """The factor for the update of a shortened round. An update grows more slowly than its number of steps."""
        return sqrt(self._every / self.due)

    def plan(self, steps: int) -> None:
        """Expect this many more steps. The next round announces the plan to the other loops."""
        self.remaining = self.steps + steps
        self._is_announced = False

    def start_round(self, round: int, *, is_distinct: bool) -> None:
        """Spread the remaining steps over the rounds of the longest loop, if this loop's data needs that."""
        self.remaining = max(0, self.remaining - self.steps)
        self.steps = 0
        self.due = self._every
        if not self.remaining:
            return
        if not self._is_announced:
            self._is_announced = True
            self._roster.publish(planned=float(min(round + self.remaining / self._every, MAX_ROUND)))
            self._roster.wake_peer()
        longest = max((notice.planned for notice in self._roster.others), default=0.0)
        if is_distinct and longest > max(round, self._roster.own.planned):
            steps = max(self.remaining / (longest - round), self._every / _MAX_STRETCH)
            self.due = min(ceil(steps), self._every)

    def is_in_last_round(self, round: int) -> bool:
        """Return whether all other loops plan to end within a round."""
        return all(0 < notice.planned <= round + 1 for notice in self._roster.others)
