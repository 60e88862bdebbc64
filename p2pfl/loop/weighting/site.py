"""Publishes a site's weight in each round, and the counts from which the other sites derive theirs."""

from p2pfl.loop.member import SiteData
from p2pfl.loop.weighting.classes import ClassCounter
from p2pfl.loop.weighting.rule import site_weight
from p2pfl.protocol.loop_roster import LoopRoster
from p2pfl.protocol.messages.rounds import EQUAL_WEIGHT


class SiteWeighting:
    """The weighting of a prepared loop or a trainer, in the process that is the site's peer."""

    def __init__(self, roster: LoopRoster, data: SiteData) -> None:
        self._roster = roster
        self._may_adapt = data.may_adapt
        self.classes = ClassCounter(data.rows, data.batches)
        self._weight = 0  # for the next offer, or 0 if it has not been computed in advance
        roster.publish(weighting="adaptive", rows=data.rows)

    def end_round(self) -> None:
        """Publish the weight that follows from the counts of the earlier rounds, and then the new counts."""
        roster = self._roster
        if not self._may_adapt():  # the script may attach Opacus at any time
            roster.publish(weighting="unavailable", rows=0, class_rows={})
        if self._is_adaptive():
            weight = self._weight or self._compute_weight()
            self.classes.update()
            roster.publish(weight=weight, class_rows=self.classes.disclosed)
        else:
            self.classes.update()
            roster.publish(weight=EQUAL_WEIGHT)

    def start_round(self) -> None:
        """Compute the next weight now, when all sites have the same counts. A faster site soon publishes new ones."""
        self._weight = self._compute_weight() if self._is_adaptive() else 0

    def _is_adaptive(self) -> bool:
        notices = (self._roster.own, *self._roster.described_others)
        return self._roster.has_all_notices and all(notice.weighting == "adaptive" for notice in notices)

    def _compute_weight(self) -> int:
        return site_weight(self.classes.rows, self._roster.own, self._roster.described_others)
