"""Computes round deadlines, training time limits for slow peers, and the round at which a lagging peer resumes."""

from collections.abc import Callable, Collection, Sequence
from statistics import median_high, median_low

from p2pfl.protocol.prepared import ProtocolRules
from p2pfl.protocol.rounds.served_shares import MAX_ROUNDS_AHEAD
from p2pfl.types import PeerId

_LOOKAHEAD_ROUNDS = 8  # a peer that lags by more rounds jumps to the round of the others
# Maximum speed, relative to this peer, that is accepted from a single neighbor. Without this cap, one false claim could
# stop all training.
_MAX_TRUSTED_SPEEDUP = 16
_RECENT_PEER_COUNT = 8  # with changing neighbors, typical times are estimated from this many recent peers


def round_timeout_s(
    rules: ProtocolRules,
    arrivals_s: Sequence[float],
    participant_count: int,
    *,
    previous_arrival_s: float | None = None,
    typical_training_s: float = 0.0,
) -> float:
    """Return the round's timeout in seconds from its start: `patience` times the median arrival time of the models.

    Args:
        arrivals_s: The arrival times of the shares, in seconds since the start of the round. The end of local training
            counts as one arrival.
        participant_count: The number of participants, which are this peer and its reachable neighbors.
        previous_arrival_s: The typical arrival time in earlier rounds, if neighbors change. It is used until a majority
            of the shares has arrived.
        typical_training_s: The time that the median participant needs for a full round of training. It serves as a
            lower bound, because shares from peers that are ahead arrive immediately and do not show how long the others
            need.
    """
    majority = participant_count // 2 + 1
    if len(arrivals_s) >= majority:
        reference_s = max(sorted(arrivals_s)[majority - 1], min(typical_training_s, rules.max_wait_s / rules.patience))
        return max(rules.min_deadline_s, rules.patience * reference_s)
    if previous_arrival_s is None:
        return rules.max_wait_s
    return min(rules.max_wait_s, max(rules.min_deadline_s, rules.patience * max(previous_arrival_s, *arrivals_s)))


def training_budget_s(
    rules: ProtocolRules,
    local_training_s: float | None,
    reported_training_s: Sequence[float],
    reported_medians_s: Sequence[float],
    neighbor_count: int,
    late_count: int,
) -> float | None:
    """Return a training time limit in seconds if this peer would delay at least half of its neighbors, or else None.

    Each neighbor waits for the median of its own neighborhood, so that median matters and the neighbor's own speed does
    not. A slow peer among fast peers is therefore limited, while one fast peer among slow peers limits no other peer.

    Args:
        local_training_s: The time that this peer needs for a full round of training, or None if it is not known yet.
        reported_training_s: The full training times that the neighbors reported.
        reported_medians_s: The median full training time that each neighbor reported for its own neighborhood. Only
            neighbors that know peers other than this one report it.
        neighbor_count: The number of neighbors that were offered the last share.
        late_count: The number of neighbors that declined the last share as late.
    """
    if rules.waits_for_all or not reported_training_s or local_training_s is None:
        return None
    estimates_s = reported_medians_s or (local_training_s, *reported_training_s)
    second_lowest_s = sorted((local_training_s, *estimates_s))[
        1
    ]  # the lowest time that does not rely on a single neighbor
    typical_s = max(median_low(estimates_s), min(second_lowest_s, local_training_s / _MAX_TRUSTED_SPEEDUP))
    if reported_medians_s:
        typical_s = min(typical_s, median_high((local_training_s, *reported_training_s)))
    if late_count and 2 * late_count >= neighbor_count:
        # The neighbors may have stopped waiting. Train less until an offer arrives in time, after which they wait
        # again.
        return max(typical_s / 2, min(second_lowest_s / 2, local_training_s / _MAX_TRUSTED_SPEEDUP))
    return typical_s if local_training_s > slow_training_s(rules, typical_s) else None


def slow_training_s(rules: ProtocolRules, typical_s: float) -> float:
    """Return the training time above which a peer counts as slow, given the typical time of its neighborhood."""
    return max(rules.min_deadline_s, rules.patience * typical_s)


def median_training_s(
    local_training_s: float | None, reported_training_s: Sequence[float], neighbor_count: int
) -> float:
    """Return the median time in seconds that this peer and its neighbors need for a full round of training.

    The result is 0 if too few times are known. It is also 0 with a single neighbor, which would learn nothing new from
    it.

    Args:
        local_training_s: This peer's full training time.
        reported_training_s: The full training times that other peers reported. Neighbors without a report count as the
            slowest.
        neighbor_count: The current number of neighbors.
    """
    participant_count = 1 + max(neighbor_count, len(reported_training_s))
    majority = participant_count // 2 + 1
    if local_training_s is None or participant_count < 3 or 1 + len(reported_training_s) < majority:
        return 0.0
    return sorted((local_training_s, *reported_training_s))[majority - 1]


def choose_next_round(
    finished_round: int,
    targets: Callable[[int], Sequence[PeerId]],
    peer_round: Callable[[PeerId], int],
    max_round: int,
    other_rounds: Collection[int] = (),
) -> int:
    """Return the next round to take part in: the first for which at least half of the receivers still need a share.

    A peer only passes a round without this peer's share after a timeout. In normal operation the result is therefore
    the immediately following round, however far ahead other peers are.

    Neighbors that stalled at the same time would hold each other back, because each still needs the other's shares. A
    peer in such a lagging group (see `majority_round_ahead`) therefore jumps to the round of the majority and considers
    only the neighbors that have reached it. The other lagging peers do the same.

    Args:
        targets: A function that returns the receivers of this peer's share in a round.
        peer_round: A function that returns the latest round that a peer reports. That peer needs no earlier shares.
        max_round: The latest plausible round. A false claim thus costs only a few rounds at a time, and a peer that
            lags further catches up in several steps. A sole neighbor that keeps making false claims can end a run
            early.
        other_rounds: The rounds of all other members, with 0 for members that have not reported a round.
    """
    majority_round = majority_round_ahead(finished_round, other_rounds)
    first_candidate = max(finished_round + 1, majority_round)
    rounds_of_peers_ahead: dict[PeerId, int] = {}
    for round in range(first_candidate, first_candidate + _LOOKAHEAD_ROUNDS):
        receivers = [peer for peer in targets(round) if peer_round(peer) >= majority_round]
        peers_ahead = [peer for peer in receivers if peer_round(peer) > round]
        if 2 * len(peers_ahead) <= len(receivers) and (receivers or not rounds_of_peers_ahead):
            return round
        rounds_of_peers_ahead |= {peer: peer_round(peer) for peer in peers_ahead}
    return min(max(first_candidate + _LOOKAHEAD_ROUNDS, median_low(rounds_of_peers_ahead.values())), max_round)


def majority_round_ahead(finished_round: int, other_rounds: Collection[int]) -> int:
    """Return the earliest round of a majority that has moved on without this peer, or 0 if there is no such majority.

    When members that wait for each other are sorted by round, consecutive members differ by at most `MAX_ROUNDS_AHEAD`
    rounds. A wider gap means that the members beyond it no longer wait for those before it. The group beyond the gap is
    trusted only if it contains more than half of the other members and at least two, so a single Byzantine peer cannot
    use this rule to make a peer skip rounds.

    Args:
        finished_round: The round that this peer has finished.
        other_rounds: The rounds of all other members, with 0 for members that have not reported a round.
    """
    reached_round = finished_round + 1
    if max(other_rounds, default=0) <= reached_round + MAX_ROUNDS_AHEAD:
        return 0
    for index, round in enumerate(sorted(other_rounds)):
        if round > reached_round + MAX_ROUNDS_AHEAD:
            ahead_count = len(other_rounds) - index
            return round if ahead_count > max(1, len(other_rounds) // 2) else 0
        reached_round = max(reached_round, round)
    return 0


class RecentDurations:
    """The latest duration in seconds for each peer, limited to the most recently updated peers.

    The limit is large enough for all neighbors in a static topology.
    """

    def __init__(self) -> None:
        self._seconds: dict[PeerId, float] = {}

    def record(self, peer: PeerId, seconds: float, neighbor_count: int) -> None:
        """Record a peer's latest duration, and evict the least recently updated peer if the limit is exceeded."""
        self._seconds.pop(peer, None)
        self._seconds[peer] = seconds
        if len(self._seconds) > max(_RECENT_PEER_COUNT, neighbor_count):
            del self._seconds[next(iter(self._seconds))]

    def values_excluding(self, peers: Collection[PeerId]) -> list[float]:
        """Return the recorded durations of all peers except the given ones."""
        return [seconds for peer, seconds in self._seconds.items() if peer not in peers]

    def keep_only(self, peers: Collection[PeerId]) -> None:
        """Discard the recorded durations of all peers except the given ones."""
        self._seconds = {peer: seconds for peer, seconds in self._seconds.items() if peer in peers}
