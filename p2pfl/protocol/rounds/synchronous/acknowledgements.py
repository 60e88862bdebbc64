"""Tracks which model shares their receivers have acknowledged, as push-sum requires.

Push-sum splits a peer's model into weighted parts, so an undelivered part would be lost to the whole network. The
sender therefore retains each part until the receiver acknowledges it. The sender reclaims a part, and adds it to its
next averaging step, in three cases:

- The receiver has passed the round without acknowledging the part.
- The part was not fetched while it was being served. A stalled neighbor thus holds only what it has fetched.
- The receiver has left permanently without acknowledging the part.

A receiver also acknowledges a part that has diverged. It keeps the weight, and substitutes its own model.

After a reconnection, acknowledgements are resent before any other message.
"""

from collections import Counter, deque
from collections.abc import Collection
from dataclasses import dataclass, field

from p2pfl.protocol.rounds.served_shares import MAX_ROUNDS_AHEAD
from p2pfl.types import PeerId
from p2pfl.vectors.layout import Vector


@dataclass
class _PushSumPart:
    """The weighted part of a push-sum model share that was offered to each target in one round."""

    weight: float
    vector: Vector
    unacknowledged: set[PeerId]  # targets that have not acknowledged the part
    fetched_by: set[PeerId] = field(default_factory=set)  # targets that may have downloaded the part


class Acknowledgements:
    """The push-sum record of a peer's unacknowledged model shares and of the shares that it has averaged in."""

    def __init__(self) -> None:
        self._parts: dict[int, _PushSumPart] = {}  # keyed by round
        self._reclaimed: list[tuple[float, Vector]] = []
        # Acknowledgements to resend after a reconnection. Other peers may lag this far behind and hold equally old
        # parts.
        self._mixed_senders: deque[tuple[int, Collection[PeerId]]] = deque(maxlen=2 * MAX_ROUNDS_AHEAD)

    def record_offer(self, round: int, vector: Vector, weight: float, targets: Collection[PeerId]) -> None:
        """Record that a model share was offered to the targets, each of which may add it with the given weight."""
        if targets:
            self._parts[round] = _PushSumPart(weight, vector, set(targets))

    def reclaim_withheld(self, vector: Vector, weight: float, target_count: int) -> None:
        """Reclaim the push-sum parts meant for neighbors that must not receive them.

        Args:
            target_count: The number of such neighbors.
        """
        self._reclaimed += [(weight, vector)] * target_count

    def record_acknowledgement(self, peer: PeerId, round: int) -> None:
        """Record a peer's acknowledgement that it has averaged in this peer's model share of a round."""
        if round in self._parts:
            self._parts[round].unacknowledged.discard(peer)
            self._prune()

    def reclaim_passed(self, peer: PeerId, round: int) -> None:
        """Reclaim the push-sum parts of earlier rounds that a peer did not acknowledge before reaching `round`."""
        for part_round, part in self._parts.items():
            if part_round < round and peer in part.unacknowledged:
                part.unacknowledged.discard(peer)
                self._reclaimed.append((part.weight, part.vector))
        self._prune()

    def record_fetch(self, peer: PeerId, round: int) -> None:
        """Record that a peer is downloading the model share of a round, and may therefore average it in."""
        if round in self._parts:
            self._parts[round].fetched_by.add(peer)

    def reclaim_unfetched(self, before: int) -> None:
        """Reclaim the push-sum parts that were never downloaded and are no longer served.

        Args:
            before: The earliest round whose share is still served.
        """
        for part_round, part in self._parts.items():
            if part_round < before:
                unfetched = part.unacknowledged - part.fetched_by
                part.unacknowledged -= unfetched
                self._reclaimed += [(part.weight, part.vector)] * len(unfetched)
        self._prune()

    @property
    def unresponsive_peers(self) -> set[PeerId]:
        """The peers that have downloaded more than `MAX_ROUNDS_AHEAD` push-sum parts without acknowledging them.

        These peers receive no further parts until they respond. Their outstanding parts are not reclaimed, because the
        acknowledgements may only be delayed, and counting a part twice does more harm than losing it.
        """
        unacknowledged_counts = Counter(
            peer for part in self._parts.values() for peer in part.unacknowledged & part.fetched_by
        )
        return {peer for peer, count in unacknowledged_counts.items() if count > MAX_ROUNDS_AHEAD}

    def reclaim_from_departed(self, members: Collection[PeerId]) -> None:
        """Reclaim the unacknowledged push-sum parts of all peers that are no longer members of the run."""
        for part in self._parts.values():
            departed = part.unacknowledged - set(members)
            part.unacknowledged -= departed
            self._reclaimed += [(part.weight, part.vector)] * len(departed)
        self._prune()

    def pop_reclaimed(self) -> tuple[tuple[float, Vector], ...]:
        """Remove and return the reclaimed (weight, vector) parts, which must be added in the next averaging step."""
        reclaimed, self._reclaimed = tuple(self._reclaimed), []
        return reclaimed

    @property
    def outstanding_weight(self) -> float:
        """The total weight of the push-sum parts that are unacknowledged, or reclaimed but not yet averaged in."""
        return sum(part.weight * len(part.unacknowledged) for part in self._parts.values()) + sum(
            w for w, _ in self._reclaimed
        )

    # Acknowledgements sent by this peer

    def record_mixed(self, round: int, senders: Collection[PeerId]) -> None:
        """Record the senders whose model shares this peer averaged in during a round."""
        self._mixed_senders.append((round, senders))

    def rounds_mixed_from(self, sender: PeerId) -> list[int]:
        """Return the recent rounds in which this peer averaged in a model share from the sender."""
        return [round for round, senders in self._mixed_senders if sender in senders]

    def _prune(self) -> None:
        self._parts = {round: part for round, part in self._parts.items() if part.unacknowledged}
