"""Publishes a site's weight in each round, and the gradient readings from which the other sites derive theirs."""

from torch import nn

from p2pfl.loop.member import SiteData
from p2pfl.loop.weighting.gradients import GradientMeter
from p2pfl.loop.weighting.rule import AdaptiveWeight, find_largest
from p2pfl.protocol.loop_roster import KEPT_READINGS, LoopNotice, LoopRoster
from p2pfl.protocol.messages.rounds import EQUAL_WEIGHT

_MAX_UNMEASURED_ROUNDS = 8  # a reading needs four steps, and a round may have only one


class SiteWeighting:
    """The weighting of a prepared loop or a trainer, in the process that is the site's peer."""

    def __init__(self, model: nn.Module, roster: LoopRoster, data: SiteData) -> None:
        self._roster = roster
        self._may_adapt = data.may_adapt
        self._meter = GradientMeter(model, data.size.batch_rows, data.size.rows, data.has_short_batch)
        self._rule = AdaptiveWeight()
        self._has_new_reading = False
        self._unmeasured_rounds = 0  # before the first reading
        roster.publish(weighting="adaptive", rows=data.size.rows)
        self._meter.start_round()

    @property
    def _others(self) -> list[LoopNotice]:
        """The notices of the other loops, without those that have just joined and have yet to describe their data."""
        return [notice for notice in self._roster.others if not notice.may_prepare]

    @property
    def _is_adaptive(self) -> bool:
        notices = (self._roster.own, *self._others)
        return self._roster.has_all_notices and all(notice.weighting == "adaptive" for notice in notices)

    def end_round(self, round: int) -> None:
        """Publish the round's reading, and the weight that follows from the earlier ones."""
        self._meter.stop()
        roster = self._roster
        # The script may attach Opacus at any time, or update its weights without an optimizer.
        if not self._may_adapt() or self._unmeasured_rounds >= _MAX_UNMEASURED_ROUNDS:
            roster.publish(weighting="unavailable", rows=0)
        if not self._is_adaptive:
            roster.publish(weight=EQUAL_WEIGHT)
            return
        if reading := self._meter.read(round):
            self._has_new_reading = True
            roster.publish(gradients=(*roster.own.gradients, reading)[-KEPT_READINGS:])
        elif not roster.own.gradients:
            self._unmeasured_rounds += 1
        roster.publish(weight=self._rule.weight(roster.own, self._others), weighted_rounds=round + 1)

    def has_largest_reading(self, round: int) -> bool:
        """Return whether the notice with which the largest site has ended a round has arrived, or is not needed."""
        largest = find_largest(self._roster.own, self._others)
        return not self._is_adaptive or largest.is_finished or largest.weighted_rounds > round

    def start_round(self) -> None:
        """Derive the next weight from the readings of the round that has ended, and measure the next steps."""
        if self._has_new_reading and self._is_adaptive:
            self._rule.update(self._roster.own, self._others)
        self._has_new_reading = False
        if self._roster.own.weighting == "adaptive":
            self._meter.start_round()

    def stop(self) -> None:
        """Stop measuring."""
        self._meter.stop()
