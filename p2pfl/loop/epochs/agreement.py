"""Derives the length of an epoch, and its number of rounds, from the notices of all loops."""

from fractions import Fraction
from math import ceil
from typing import Self

from msgspec.structs import replace

from p2pfl.loop.member import LoopMember
from p2pfl.protocol.loop_roster import EpochNotice, LoopNotice

# Without `every`, a short epoch has this many rounds. A site that repeats few rows drifts far within 50 steps.
_DEFAULT_ROUNDS = 5
_MIN_DEFAULT_EVERY = 10


class EpochAgreement:
    """The epoch that the loops of a run share. A loop that joins later follows them, but never drops its own batches.

    Attributes:
        batches: The batches in one pass over this loop's data.
        length: The batches in this loop's epoch.
        every: The optimizer steps between two averages that the loop with the most batches has asked for. A late
            joiner with longer epochs has longer rounds, so that it has equally many.
        notices: Those of all loops that take part, including this one.
    """

    def __init__(self, member: LoopMember, own: EpochNotice) -> None:
        self._member = member
        self.notices = [own, *self._others]
        self.batches = own.batches
        self.length = max(_matching_length(own, notice) for notice in self.notices)
        self._own = replace(own, length=self.length)
        loops = (member.roster.own, *member.state.others)
        first_round = min(loop.first_round for loop in loops if loop.epoch)
        founders = [loop.epoch for loop in loops if loop.epoch and loop.first_round == first_round]
        longest = min(founders, key=lambda notice: (-notice.batches, notice.every, notice.has_default_every))
        run_length = max(longest.batches, longest.length)
        every = longest.every
        if longest.has_default_every and all(loop.epoch for loop in loops):
            every = shorten_default_every(every, run_length)
        self.every = Fraction(every * max(self.length, run_length), run_length)

    @classmethod
    def negotiate(cls, member: LoopMember, own: EpochNotice) -> Self:
        """Wait until every other loop has published its epoch, or has begun to average without one."""
        member.roster.publish(epoch=own, may_prepare=False)
        if member.is_open:
            member.wait_for_others(lambda notice: not notice.may_prepare)
        agreement = cls(member, own)
        member.roster.publish(epoch=agreement._own)
        return agreement

    @property
    def repeats(self) -> bool:
        """Whether this loop passes over its data more than once in an epoch."""
        return self.length > self.batches

    @property
    def ends_epochs_with_rounds(self) -> bool:
        """Whether a trainer averages after each epoch, as a prepared loop does, and not by a count of steps."""
        if not all(notice.is_trainer for notice in self.notices):
            return True
        if any(notice.epoch is None for notice in self._member.state.others):
            return False
        return all(notice.has_default_every and notice.epochs == self._own.epochs for notice in self.notices)

    def scale(self, batches: int) -> int:
        """Return the length of an epoch over a loader that replaces the first one, with as many passes."""
        return round(batches * self.length / self.batches)

    def count_rounds(self, accumulation: int = 1) -> int:
        """Return the rounds of an epoch, if the loop with the most steps takes one per `accumulation` batches."""
        return ceil(self.length / (accumulation * self.every))

    def publish_accumulation(self, batches: int) -> None:
        """Publish the batches in one of this loop's steps. Only the first call counts."""
        if not self._own.accumulation:
            self._own = replace(self._own, accumulation=batches)
            self._member.roster.publish(epoch=self._own)

    def wait_for_least_accumulation(self) -> int:
        """Return the fewest batches that any loop has in one step. Call `publish_accumulation` first."""
        self._member.wait_for_others(_has_published_accumulation)
        return min(notice.accumulation for notice in (self._own, *self._others) if notice.accumulation)

    @property
    def _others(self) -> list[EpochNotice]:
        return [notice.epoch for notice in self._member.state.others if notice.epoch is not None]


def shorten_default_every(every: int, epoch_steps: int) -> int:
    """Return the steps between two averages for an epoch, if the script has not chosen them."""
    return min(every, max(_MIN_DEFAULT_EVERY, ceil(epoch_steps / _DEFAULT_ROUNDS)))


def _matching_length(own: EpochNotice, other: EpochNotice) -> int:
    """Return the length with which a loop keeps up with another. A trainer with more epochs needs shorter ones."""
    if 0 < other.epochs < own.epochs:
        return ceil(other.batches * other.epochs / own.epochs)
    return max(other.batches, other.length) if other.epochs == own.epochs else other.batches


def _has_published_accumulation(notice: LoopNotice) -> bool:
    return notice.is_finished or notice.epoch is None or notice.epoch.accumulation > 0
