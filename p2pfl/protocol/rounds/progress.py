"""Tracks the progress of other peers, to schedule membership changes and to detect when peers are done."""

from collections.abc import Iterable, Sequence
from heapq import nsmallest
from statistics import median_low

from p2pfl.protocol.messages import MAX_ROUND
from p2pfl.protocol.rounds.served_shares import MAX_ROUNDS_AHEAD
from p2pfl.types import PeerId

VIEW_CHANGE_DELAY_ROUNDS = 2  # a membership change takes effect this many rounds after the latest known round


class PeerProgress:
    """The current round of each peer, and the set of peers that have finished the run."""

    def __init__(self) -> None:
        self._round_by_peer: dict[PeerId, int] = {}
        self._done: set[PeerId] = set()

    def on_connected(self, peer: PeerId, round: int) -> None:
        """Record the round of a peer that has connected or reconnected, and mark the peer as not finished."""
        self._done.discard(peer)
        self._round_by_peer[peer] = round

    def record_round(self, peer: PeerId, round: int) -> None:
        """Record the round that a peer reports, replacing any previous value."""
        self._round_by_peer[peer] = round

    def record_offer(self, peer: PeerId, round: int) -> None:
        """Record that a peer offered a model share for a round, and has therefore reached at least that round."""
        self._round_by_peer[peer] = max(self.last_round(peer), round)

    def forget(self, peer: PeerId) -> None:
        """Discard the progress of a disconnected peer, which reports its round again when it reconnects."""
        self._round_by_peer.pop(peer, None)
        self._done.discard(peer)

    def mark_done(self, peer: PeerId) -> None:
        """Record that a peer has finished and needs nothing more from this peer."""
        self._done.add(peer)

    def last_round(self, peer: PeerId) -> int:
        """Return the last round that a peer reported, or 0 if it has not reported any round."""
        return self._round_by_peer.get(peer, 0)

    @property
    def reported_rounds(self) -> tuple[tuple[PeerId, int], ...]:
        """The last reported round of each peer, as (peer, round) pairs."""
        return tuple(self._round_by_peer.items())

    def is_done_before(self, peer: PeerId, round: int) -> bool:
        """Return whether a peer has finished without taking part in a round."""
        return peer in self._done and self.last_round(peer) <= round

    def all_done(self, peers: Iterable[PeerId]) -> bool:
        """Return whether all the given peers have finished and need nothing more from this peer."""
        return all(peer in self._done for peer in peers)


def confirmed_round(claimed_round: int, offered_round: int, other_rounds: Iterable[int]) -> int:
    """Return the round that a peer claims to be in, capped at the latest round supported by other evidence.

    A peer's claim alone must never cause other peers to be left behind.

    Args:
        claimed_round: The latest round that the peer claims to be in.
        offered_round: The latest round for which the peer has offered a share to this peer, or -1 if there is none.
        other_rounds: The latest rounds that the other members report.
    """
    return min(claimed_round, max((offered_round + 1, *other_rounds)))


def is_behind_nearly_all(round: int, linked_rounds: Iterable[int]) -> bool:
    """Return whether all linked members of a large network, except at most one, are beyond a round.

    A majority would not show that this peer was left behind, since distant members of a sparse topology may be far
    ahead. The exception is a neighbor that stalled together with this peer.
    """
    lowest = nsmallest(2, linked_rounds)
    return len(lowest) == 2 and lowest[1] > round


def max_plausible_round(local_round: int, other_count: int) -> int:
    """Return the latest round that another member can plausibly have reached, regardless of what it claims.

    Members differ by at most as many rounds as there are members, or by a few more in a small network with changing
    neighbors.

    Args:
        local_round: This peer's round.
        other_count: The number of other members.
    """
    return local_round + max(other_count + 1, 2 * MAX_ROUNDS_AHEAD)


def max_view_change_round(base_round: int, other_count: int) -> int:
    """Return the latest round for which any member can plausibly have announced a membership change.

    Args:
        base_round: This peer's round, or the round of the majority of members.
        other_count: The number of other members.
    """
    return min(max_plausible_round(base_round, other_count) + VIEW_CHANGE_DELAY_ROUNDS, MAX_ROUND)


def next_view_change_round(known_rounds: Sequence[int], local_round: int, *, joining: bool) -> int:
    """Return the first round in which a membership change announced now can take effect on all peers.

    Implausibly high rounds reported by other members are capped.

    Args:
        known_rounds: The rounds of the reachable members.
        local_round: This peer's round. While this peer is joining, the value is used only if `known_rounds` is empty.
    """
    if joining and known_rounds:
        local_round = median_low(known_rounds)
    latest = max((*known_rounds, local_round))
    return min(min(latest, max_plausible_round(local_round, len(known_rounds))) + VIEW_CHANGE_DELAY_ROUNDS, MAX_ROUND)
