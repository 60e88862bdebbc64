"""Extends a round's deadline while the members that it depends on are making progress, and names them."""

from collections.abc import Collection
from math import inf

from p2pfl.events import Told
from p2pfl.protocol.participant import Effect, Emit
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.round_state import RoundState
from p2pfl.protocol.rounds.synchronous.pace import slow_training_s
from p2pfl.protocol.rounds.synchronous.round_times import RoundTimes
from p2pfl.protocol.rounds.working_members import ReportedWork
from p2pfl.types import PeerId


class ExtraTime:
    """The wait beyond a round's ordinary deadline. `awaited` has the neighbors that the round waits for."""

    def __init__(self, context: RoundContext, times: RoundTimes) -> None:
        self._context = context
        self._working = context.working
        self._times = times
        self._named: set[PeerId] = set()

    def deadline(self, current: RoundState, awaited: Collection[PeerId]) -> float:
        """Return the time at which the extra time ends, unless there is further progress."""
        if self.uploaders(current, awaited):  # the transport aborts a download that stalls
            return self._limit(current)
        expirations = (work.expires_at for work in self._blocking_work(current, awaited).values())
        return min(max(expirations, default=-inf), self._limit(current))

    def is_progressing(self, current: RoundState, peer: PeerId) -> bool:
        """Return whether a neighbor is working toward its pending share, or is sending it."""
        return peer in self._working.work_up_to(current.number) or bool(self.uploaders(current, [peer]))

    def uploaders(self, current: RoundState, awaited: Collection[PeerId]) -> list[PeerId]:
        """Return the neighbors whose share is being downloaded, and deserves extra time."""
        offered = (peer for peer in current.pending_sources() if peer in awaited and peer in current.offers)
        return [peer for peer in offered if self._working.gets_extra_time(peer, current.number)]

    def _blocking_work(self, current: RoundState, awaited: Collection[PeerId]) -> dict[PeerId, ReportedWork]:
        """Return the work of the awaited neighbors, and of the members that those may be waiting for."""
        return {
            peer: work
            for peer, work in self._working.work_up_to(current.number).items()
            if peer in awaited or work.round < current.number
        }

    def _limit(self, current: RoundState) -> float:
        return current.start_time + self._context.rules.progress_limit_s(self._times.local_training_s)

    def end_wait(self, current: RoundState, awaited: Collection[PeerId], now: float) -> None:
        """Record the members that have used up all extra time, if any."""
        if awaited and now >= self._limit(current):
            overdue = [*self.uploaders(current, awaited), *self._blocking_work(current, awaited)]
            self._working.record_futile_wait(overdue, current.number)

    def name_slow_members(
        self, current: RoundState, awaited: Collection[PeerId], now: float, *, is_overdue: bool
    ) -> list[Effect]:
        """Report each member once that a run without extra time would leave out, or limit to fewer steps."""
        typical_s = max(self._times.local_training_s, self._times.median_training_s(len(current.sources)))
        slow_s = slow_training_s(self._context.rules, typical_s)
        causes = {
            peer: "which needs longer for a round"
            for peer, work in self._blocking_work(current, awaited).items()
            if work.is_computing and work.reported_at - max(work.since, current.start_time) > slow_s
        }
        for peer in self.uploaders(current, awaited):
            if is_overdue and now - current.accepted_at[peer] > self._context.rules.min_deadline_s:
                causes[peer] = "whose model arrives slowly"
        effects: list[Effect] = []
        for peer, name in zip(current.view.positions, current.view.names, strict=True):
            if peer in causes and peer not in self._named:
                self._named.add(peer)
                text = f"waiting for {name}, {causes[peer]}, so that the common model includes its training"
                effects.append(Emit(Told(peer=self._context.me, text=text, slow_member=name)))
        return effects
