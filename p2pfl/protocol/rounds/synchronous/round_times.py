"""Tracks the round timings of a peer and its neighbors, and derives training time limits and timeouts."""

from collections import deque
from collections.abc import Collection, Sequence

from p2pfl.protocol.messages import MAX_SECONDS, ModelOffer
from p2pfl.protocol.participant import OverlapTrained, Trained
from p2pfl.protocol.prepared import ProtocolRules
from p2pfl.protocol.rounds.served_shares import MAX_ROUNDS_AHEAD
from p2pfl.protocol.rounds.synchronous.pace import (
    RecentDurations,
    median_training_s,
    round_timeout_s,
    training_budget_s,
)
from p2pfl.types import PeerId

_MAX_CONSECUTIVE_MISSES = 2
_RETRY_INTERVAL_ROUNDS = 8


class RoundTimes:
    """A peer's statistics on training times, model arrival times, round durations and missed deadlines."""

    def __init__(self, rules: ProtocolRules) -> None:
        self._rules = rules
        self._train_s = RecentDurations()  # full training time reported by each neighbor
        self._reported_medians_s = RecentDurations()  # median full training time reported by each neighbor
        self._arrivals_s = RecentDurations()  # arrival time of each neighbor's last share, from the start of its round
        self._local_training_s: float | None = None  # local time for all the steps that the recipe requires
        self._round_s: deque[float] = deque(maxlen=MAX_ROUNDS_AHEAD)
        self._last_share: tuple[Collection[str], int] = ((), 0)  # download tokens and number of targets
        self._declined_as_late: set[PeerId] = set()  # neighbors that declined the last share as late
        self._misses: dict[PeerId, int] = {}  # consecutive deadlines missed by each neighbor

    # Recording measurements

    def on_view_changed(self, members: Collection[PeerId]) -> None:
        """Discard the timing statistics that a membership change has made outdated."""
        self._arrivals_s.keep_only(())
        self._train_s.keep_only(members)
        self._reported_medians_s.keep_only(())  # the neighbors' neighborhoods may have changed or become empty

    def record_training(self, event: Trained | OverlapTrained) -> None:
        """Record this peer's training time, extrapolated to a full round of steps.

        Rounds without training steps, in which some algorithms only average, are ignored.
        """
        if event.full_steps:
            self._local_training_s = event.seconds * event.full_steps / max(1, event.steps)

    def record_sent_share(self, tokens: Collection[str], target_count: int) -> None:
        """Record the download tokens of this round's model share and the number of neighbors that it was offered to."""
        self._last_share = tokens, target_count

    def record_late_decline(self, peer: PeerId, token: str) -> None:
        """Record that a neighbor declined this peer's latest model share because it arrived too late."""
        if token in self._last_share[0]:
            self._declined_as_late.add(peer)

    def record_reported_times(self, peer: PeerId, offer: ModelOffer, neighbor_count: int) -> None:
        """Record the training time and the neighborhood's median training time that a neighbor reports in its offer."""
        if offer.steps:
            self._train_s.record(peer, offer.train_s, neighbor_count)
            if offer.usual_s:
                self._reported_medians_s.record(peer, offer.usual_s, neighbor_count)

    def record_arrival(self, peer: PeerId, after_s: float, neighbor_count: int) -> None:
        """Record how many seconds after the start of the round a neighbor's model share arrived."""
        self._misses[peer] = 0
        self._arrivals_s.record(peer, after_s, neighbor_count)

    def record_miss(self, peer: PeerId) -> None:
        """Record that a neighbor's model share missed the round's deadline."""
        self._misses[peer] = self._misses.get(peer, 0) + 1

    def reset_misses(self, peer: PeerId) -> None:
        """Reset a neighbor's count of missed deadlines, so that this peer waits for that neighbor again."""
        self._misses[peer] = 0

    def reset_all_misses(self) -> None:
        """Reset all counts of missed deadlines, because a peer that missed one may have restarted since."""
        self._misses.clear()

    def record_round_duration(self, round_s: float) -> None:
        """Record the total duration of a finished round, in seconds."""
        self._round_s.append(round_s)

    # Derived limits

    @property
    def local_training_s(self) -> float:
        """The time in seconds that this peer needs for a full round of training, or 0 if it has not trained yet."""
        return min(MAX_SECONDS, self._local_training_s or 0.0)

    def median_training_s(self, neighbor_count: int) -> float:
        """Return the median time in seconds that this peer and its neighbors need for a full round of training.

        See `pace.median_training_s`.
        """
        return median_training_s(self._local_training_s, self._train_s.values_excluding(()), neighbor_count)

    def training_budget_s(self) -> float | None:
        """Return the training time limit in seconds for the round that is starting, or None to train all steps.

        See `pace.training_budget_s`.
        """
        late_peers, self._declined_as_late = self._declined_as_late, set()
        target_count = self._last_share[1]
        return training_budget_s(
            self._rules,
            self._local_training_s,
            self._train_s.values_excluding(()),
            self._reported_medians_s.values_excluding(()),
            target_count,
            len(late_peers),
        )

    def catch_up_timeout_s(self) -> float:
        """Return how many seconds to wait for a lagging peer to catch up: a multiple of the recent round durations."""
        timeout_s = round_timeout_s(self._rules, tuple(self._round_s), len(self._round_s))
        # Even without deadlines this wait must end, because a restarted peer may never ask for its old shares.
        return max(timeout_s, self._rules.max_wait_s) if self._rules.waits_for_all else timeout_s

    def round_timeout_s(
        self, arrivals_s: Sequence[float], participant_count: int, sources: Collection[PeerId]
    ) -> float:
        """Return how many seconds after its start the current round stops waiting for model shares.

        See `pace.round_timeout_s`.

        Args:
            arrivals_s: The arrival times of the shares, in seconds since the start of the round. The end of local
                training counts as one arrival.
            participant_count: The number of participants, which are this peer and its reachable neighbors.
            sources: The neighbors that send a share in this round.
        """
        if self._rules.waits_for_all:
            return MAX_SECONDS
        previous_arrivals_s = self._arrivals_s.values_excluding(sources)
        previous_arrival_s = sorted(previous_arrivals_s)[len(previous_arrivals_s) // 2] if previous_arrivals_s else None
        return round_timeout_s(
            self._rules,
            arrivals_s,
            participant_count,
            previous_arrival_s=previous_arrival_s,
            typical_training_s=self.median_training_s(len(sources)),
        )

    def should_wait_for(self, peer: PeerId) -> bool:
        """Return whether to wait for a neighbor's model share.

        After two consecutive missed deadlines, the neighbor is waited for only once every few rounds.
        """
        return self.keeps_pace(peer) or self._misses[peer] % _RETRY_INTERVAL_ROUNDS == 0

    def keeps_pace(self, peer: PeerId) -> bool:
        """Return whether a neighbor has met at least one of its last two deadlines."""
        return self._misses.get(peer, 0) < _MAX_CONSECUTIVE_MISSES
