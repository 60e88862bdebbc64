"""Tracks the current round of the other peers, and limits how far their claims are trusted."""

from collections.abc import Callable, Iterable
from heapq import nlargest
from statistics import median_low

from p2pfl.protocol.membership.table import RoundView
from p2pfl.protocol.rounds.progress import confirmed_round, is_behind_nearly_all, max_plausible_round
from p2pfl.protocol.rounds.served_shares import MAX_ROUNDS_AHEAD
from p2pfl.types import PeerId


class KnownRounds:
    """The current round of each other peer, as reported to this peer."""

    def __init__(self, me: PeerId, is_large: Callable[[], bool] = lambda: False) -> None:
        """Create an empty record. If `is_large` returns True, only the few linked members report their rounds."""
        self._is_large = is_large
        self._me = me
        self._reported: dict[PeerId, int] = {}
        self._offered_ahead: dict[PeerId, int] = {}  # latest round offered early, until the peer's next report
        self._offered: dict[PeerId, int] = {}  # latest round for which each peer has offered a share

    def __contains__(self, peer: PeerId) -> bool:
        """Return whether the peer has reported its current round."""
        return peer in self._reported

    def record_round(self, peer: PeerId, round: int) -> None:
        self._reported[peer] = round
        self._offered_ahead.pop(peer, None)

    def record_early_offer(self, peer: PeerId, round: int, max_round: int) -> None:
        """Record that a peer offered a model share for a round that this peer has not started yet.

        Args:
            max_round: The latest plausible round. The offer does not count as evidence for any later round.
        """
        self._offered_ahead[peer] = max(self._offered_ahead.get(peer, 0), round)
        self._offered[peer] = max(self._offered.get(peer, 0), min(round, max_round))

    def forget(self, peer: PeerId) -> None:
        """Discard the recorded round of a disconnected peer, which reports its round again when it reconnects."""
        for rounds_by_peer in (self._reported, self._offered_ahead, self._offered):
            rounds_by_peer.pop(peer, None)

    def claimed_round(self, peer: PeerId) -> int:
        """Return the latest round that a peer has claimed to be in, or 0 if it has not reported any round."""
        return max(self._reported.get(peer, 0), self._offered_ahead.get(peer, 0))

    def claimed_rounds(self, view: RoundView) -> list[int]:
        """Return the latest claimed round of every other member of the view, or of the linked ones."""
        if self._is_large():
            return [self.claimed_round(member) for member in self._reported if member in view.positions]
        known = (member for member in {*self._reported, *self._offered_ahead} - {self._me} if member in view.positions)
        claims = sorted(map(self.claimed_round, known))  # in a simulation, only the neighbors report their rounds
        return [0] * (self._count_others(view) - len(claims)) + claims

    def _count_others(self, view: RoundView) -> int:
        return len(view) - 1 if self._me in view.positions else len(view)

    def rounds_to_follow(self, view: RoundView, next_round: int, neighbors: Iterable[PeerId]) -> list[int]:
        """Return the rounds of the members whose majority this peer follows if it has been left behind."""
        claims, last_awaited = self.claimed_rounds(view), next_round + MAX_ROUNDS_AHEAD
        if not self._is_large():
            return claims
        has_neighbor_moved_on = any(self.claimed_round(peer) > last_awaited for peer in neighbors)
        return claims if has_neighbor_moved_on and is_behind_nearly_all(last_awaited, claims) else []

    def confirmed_round_lookup(self, view: RoundView) -> Callable[[PeerId], int]:
        """Return a function that maps a peer to its latest round that is supported by more than its own claim.

        See `progress.confirmed_round`.
        """
        claims = [
            self.claimed_round(member) for member in {*self._reported, *self._offered_ahead} if member in view.positions
        ]
        top_claims = nlargest(2, claims)  # the second-highest claim is the best confirmation of the highest

        def lookup_confirmed_round(peer: PeerId) -> int:
            return confirmed_round(self.claimed_round(peer), self._offered.get(peer, -1), top_claims[1:])

        return lookup_confirmed_round

    def max_plausible_round(self, view: RoundView, local_round: int) -> int:
        """Return the latest round that another member can plausibly have reached.

        The limit is relative to this peer's round, or to the median round of the other members if this peer has fallen
        behind.
        """
        claims = self.claimed_rounds(view)
        median_round = median_low(claims) if len(claims) > 1 else 0  # low median: never trust a single peer
        return max_plausible_round(max(local_round, median_round), self._count_others(view))
