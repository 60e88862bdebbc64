"""Decides when a round starts training, when it stops waiting for model shares, and which round comes next.

A peer that waits until its deadline starts the next round late, and would miss the deadlines of its other neighbors.
Halfway to the deadline, it therefore announces the delay, and those neighbors wait longer for its next share.

A run with a common model also waits beyond these deadlines. See `extra_time`.
"""

from math import ceil, inf

from p2pfl.protocol.messages import ProgressUpdate
from p2pfl.protocol.participant import Effect
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.known_rounds import KnownRounds
from p2pfl.protocol.rounds.neighborhood import Neighborhood
from p2pfl.protocol.rounds.round_state import RoundState
from p2pfl.protocol.rounds.served_shares import MAX_ROUNDS_AHEAD, ServedShares
from p2pfl.protocol.rounds.synchronous.extra_time import ExtraTime
from p2pfl.protocol.rounds.synchronous.pace import choose_next_round
from p2pfl.protocol.rounds.synchronous.round_times import RoundTimes
from p2pfl.types import PeerId

DELAY_NOTICE_FRACTION = 0.5  # fraction of a timeout after which a waiting peer announces its delay
_RECHECK_FRACTION = (
    0.1  # of the time waited so far, after which a round without a deadline looks at its neighbors again
)


class WaitPolicy:
    """The policy that decides which neighbors a peer waits for in a synchronous round, and for how long."""

    def __init__(
        self,
        context: RoundContext,
        served: ServedShares,
        neighborhood: Neighborhood,
        times: RoundTimes,
        known_rounds: KnownRounds,
    ) -> None:
        self._context = context
        self._served = served
        self._neighborhood = neighborhood
        self._times = times
        self._known_rounds = known_rounds
        self._extra_time = ExtraTime(context, times)
        self._left_behind: set[PeerId] = set()  # peers that timed out and are not waited for until they catch up
        self._delayed_in: dict[PeerId, int] = {}  # round in which each peer has announced a delay

    def training_budget_s(self) -> float | None:
        """Return the time limit for the training that starts now, or None if the neighbors wait for all steps."""
        rules = self._context.rules
        budget_s = None if rules.is_open_ended else self._times.training_budget_s()
        if budget_s is None or not self._context.working.is_enabled:
            return budget_s
        return budget_s if self._times.local_training_s >= rules.progress_limit_s(budget_s) else None

    # Lagging peers

    def lagging_peers(self, current: RoundState) -> set[PeerId]:
        """Return the lagging peers that this peer should wait for because they still need an old model share."""
        lagging = self._served.peers_blocking_round(current.number)
        reachable = self._context.reachable
        return {p for p in lagging if p in self._known_rounds and p not in self._left_behind and reachable(p)}

    def may_train(self, current: RoundState, now: float) -> bool:
        """Return whether training may start, which requires that lagging peers have caught up or timed out."""
        lagging = self.lagging_peers(current)
        if lagging and now < self._catch_up_deadline(current):
            return False
        self._extra_time.end_wait(current, lagging, now)
        self._left_behind |= lagging
        return True

    def _catch_up_deadline(self, current: RoundState) -> float:
        """Return the time at which this peer stops waiting for lagging peers and starts training."""
        lagging = self.lagging_peers(current)
        is_delayed = not self._delayed_in.keys().isdisjoint(lagging)
        deadline = current.start_time + self._extended_s(self._times.catch_up_timeout_s(), is_delayed)
        return max(deadline, self._extra_time.deadline(current, lagging))

    def record_peer_round(self, peer: PeerId, round: int, local_round: int) -> None:
        """Record a peer's round, and resume waiting for that peer if it has caught up."""
        if round > local_round - MAX_ROUNDS_AHEAD:
            self._left_behind.discard(peer)

    def linger_s(self) -> float:
        """Return how many seconds to stay online after the last round so that lagging peers can finish.

        The estimate allows for a peer that is `MAX_ROUNDS_AHEAD` rounds behind.
        """
        if not self._served.has_pending_peers():
            return 0.0
        return min(MAX_ROUNDS_AHEAD * self._times.catch_up_timeout_s(), self._context.rules.max_wait_s)

    # Waiting for shares

    def should_stop_waiting(self, current: RoundState, now: float) -> bool:
        """Return whether all expected model shares have arrived or the round's deadline has passed."""
        awaited = self._awaited_peers(current)
        if awaited and now < self._deadline(current):
            return False
        self._extra_time.end_wait(current, awaited, now)
        return True

    def is_downloading(self, current: RoundState) -> bool:
        """Return whether the round waits for a download that deserves extra time."""
        return bool(self._extra_time.uploaders(current, self._awaited_peers(current)))

    def name_slow_members(self, current: RoundState, now: float) -> list[Effect]:
        """Report the members that get extra time for the first time."""
        if not self._context.working.is_enabled:
            return []
        is_overdue = now >= self._ordinary_deadline(current)
        return self._extra_time.name_slow_members(current, self._awaited_peers(current), now, is_overdue=is_overdue)

    def next_deadline(self, current: RoundState) -> float | None:
        """Return the time to stop waiting or to announce a delay, or None if the round is not waiting."""
        if current.phase not in ("waiting", "gathering"):
            return None
        deadline = self._catch_up_deadline(current) if current.phase == "waiting" else self._deadline(current)
        if (rules := self._context.rules).waits_for_all:  # no event reports that a neighbor's first round has moved
            waited_s = max(0.0, current.checked_at - current.start_time)
            return min(
                deadline, current.start_time + waited_s + max(rules.min_deadline_s, _RECHECK_FRACTION * waited_s)
            )
        return deadline if current.has_announced_delay else min(deadline, self._announcement_time(current))

    def _awaited_peers(self, current: RoundState) -> list[PeerId]:
        """Return the neighbors whose model share may still arrive in time and is still useful."""
        if current.has_too_many_failures:
            return []
        return [
            peer
            for peer in current.pending_sources()
            if self._context.reachable(peer)
            and (self._times.should_wait_for(peer) or self._extra_time.is_progressing(current, peer))
            and not self._has_passed_round(current, peer)
            and not self._is_futile_newcomer(current, peer)
        ]

    def _is_futile_newcomer(self, current: RoundState, peer: PeerId) -> bool:
        """Return whether a peer joins a secure sum whose senders have departed, maybe with the model that it needs."""
        if not current.min_shares or self._context.takes_part(peer, current.number - 1):
            return False
        return len({*self._context.active_peers(), *current.received} & {*current.sources}) < current.min_shares

    def _has_passed_round(self, current: RoundState, peer: PeerId) -> bool:
        """Return whether a neighbor has moved on to a later round without providing a usable share for this round."""
        has_no_share = peer in current.failed_peers or peer not in current.offers
        return has_no_share and self._known_rounds.claimed_round(peer) > current.number

    def _deadline(self, current: RoundState) -> float:
        deadline = self._ordinary_deadline(current)
        if not self._context.working.is_enabled:
            return deadline
        return max(deadline, self._extra_time.deadline(current, self._awaited_peers(current)))

    def _ordinary_deadline(self, current: RoundState) -> float:
        # A neighbor that keeps missing deadlines lags by more than the delay that it has announced.
        last_round = current.number if current.is_second_phase else current.number - 1
        delayed = {p for p, round in self._delayed_in.items() if round <= last_round and self._times.keeps_pace(p)}
        is_delayed = bool(delayed) and not delayed.isdisjoint(self._awaited_peers(current))
        timeout_s = self._timeout_s(current, current.arrivals_without_waiting_s())
        return max(current.start_time + self._extended_s(timeout_s, is_delayed), self._download_deadline(current))

    def _download_deadline(self, current: RoundState) -> float:
        """Return the earliest deadline after an exchange of parts, which may have used up the round's timeout.

        It allows `patience` times the duration of averaging a slice and of the median download, unless only members
        that offered no part are awaited.
        """
        if not current.ready_at or current.ready_at.keys().isdisjoint(self._awaited_peers(current)):
            return -inf
        patience = self._context.rules.patience
        ends = []
        for peer in current.received_at:
            started_at = current.accepted_at[peer] - current.averaging_s
            ends.append(started_at + patience * (current.received_at[peer] - started_at))
        return max(sorted(ends)[: ceil(len(current.sources) / 2)], default=-inf)

    def _timeout_s(self, current: RoundState, arrivals_s: list[float]) -> float:
        reachable = [peer for peer in current.sources if self._context.reachable(peer)]
        participant_count = 1 + len(reachable)
        moved_on_count = sum(self._has_passed_round(current, peer) for peer in reachable)
        arrivals_s = arrivals_s + [0.0] * moved_on_count  # these peers finished the round before it started here
        return self._times.round_timeout_s(arrivals_s, participant_count, current.sources)

    # Delays

    def announce_delay(self, current: RoundState, now: float) -> list[Effect]:
        """Tell the peers that will wait for this peer about its delay, once per round and when it is due."""
        current.checked_at = now
        if current.has_announced_delay or now < self._announcement_time(current):
            return []
        current.has_announced_delay = True
        rounds = range(current.number, current.number + MAX_ROUNDS_AHEAD + 1)
        neighbors = (self._neighborhood.neighbors_at(current.view, round) for round in rounds)
        peers = dict.fromkeys(peer for each in neighbors for peer in (*each.sources, *each.targets))
        notice = ProgressUpdate(current.number, delayed=True)
        return [effect for peer in peers for effect in self._context.send(peer, notice)]

    def _announcement_time(self, current: RoundState) -> float:
        if not self._context.rules.announces_delays:
            return inf
        timeout_s = self._times.catch_up_timeout_s()  # the round's own timeout is very long if most shares are late
        if current.phase == "gathering":
            timeout_s = min(timeout_s, self._timeout_s(current, current.arrivals_s))
        return current.start_time + DELAY_NOTICE_FRACTION * timeout_s

    def record_delay(self, peer: PeerId, round: int) -> None:
        """Record a peer's announcement that other peers hold it up in a round."""
        self._delayed_in[peer] = round

    def record_finished_round(self, finished_round: RoundState) -> None:
        """Forget the delays that a finished round has waited for, and those that are too old to matter."""
        number = finished_round.number
        self._delayed_in = {
            peer: round
            for peer, round in self._delayed_in.items()
            if round >= (number if peer in finished_round.sources else number - 2 * MAX_ROUNDS_AHEAD)
        }

    def forget(self, peer: PeerId) -> None:
        """Discard the announced delay of a peer that has disconnected or has used up its extra time."""
        self._delayed_in.pop(peer, None)

    def _extended_s(self, timeout_s: float, is_delayed: bool) -> float:
        """Add time for a delayed peer's own timeout. The amount is fixed, which limits what a false claim costs."""
        rules = self._context.rules
        return max(timeout_s, min((1 + rules.patience) * timeout_s, rules.max_wait_s)) if is_delayed else timeout_s

    # Choosing the next round

    def next_round(self, current: RoundState) -> int:
        """Return the round to continue with, skipping rounds if this peer has fallen behind.

        See `pace.choose_next_round`.
        """
        return choose_next_round(
            current.number,
            lambda round: self._neighborhood.neighbors_at(current.view, round).targets,
            self._known_rounds.confirmed_round_lookup(current.view),
            self._known_rounds.max_plausible_round(current.view, current.number),
            self._known_rounds.rounds_to_follow(current.view, current.number + 1, current.targets),
        )
