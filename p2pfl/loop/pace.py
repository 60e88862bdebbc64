"""Decides after how many steps a loop averages, so that a loop with fewer steps can end together with the others."""

from collections.abc import Sequence
from fractions import Fraction
from math import ceil, sqrt

from p2pfl.protocol.loop_roster import LoopNotice, LoopRoster
from p2pfl.protocol.messages import MAX_ROUND

_MAX_STRETCH = 3  # a loop with still fewer steps finishes early


class Pace:
    """The steps of a loop's current round.

    Attributes:
        steps: The steps that the loop has taken in this round.
        due: The number of steps after which the round ends.
        remaining: The steps that were left at the start of this round, or 0 if that is unknown.
        gain: The factor for the round's update. An update grows more slowly than its number of steps.
    """

    def __init__(self, every: int, roster: LoopRoster) -> None:
        self._every = Fraction(every)
        self._roster = roster
        self._is_announced = False
        self._rounds = 0  # that have started
        self.steps = 0
        self.due = every
        self.remaining = 0
        self.gain = 1.0

    def plan(self, steps: int) -> None:
        """Expect this many more steps. The next round announces the plan to the other loops."""
        self.remaining = self.steps + steps
        self._is_announced = False

    def set_every(self, steps: Fraction) -> None:
        """Give the rounds this mean number of steps. Call this in the first round."""
        self._every = steps
        self.due = ceil(steps)

    def start_round(self, round: int, others: Sequence[LoopNotice], *, is_distinct: bool) -> None:
        """Spread the remaining steps over the rounds of the longest loop, if this loop's data needs that."""
        self.remaining = max(0, self.remaining - self.steps)
        self.steps = 0
        self._rounds += 1
        full_round = ceil(self._rounds * self._every) - ceil((self._rounds - 1) * self._every)
        self.due = full_round
        self.gain = 1.0
        if not self.remaining:
            return
        if not self._is_announced:
            self._is_announced = True
            self._roster.publish(planned=min(float(round + self.remaining / self._every), float(MAX_ROUND)))
            self._roster.wake_peer()
        longest = max((notice.planned for notice in others), default=0.0)
        if is_distinct and longest > max(round, self._roster.own.planned):
            steps = max(self.remaining / (longest - round), full_round / _MAX_STRETCH)
            self.due = min(ceil(steps), full_round)
            self.gain = sqrt(full_round / self.due)
