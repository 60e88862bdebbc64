"""Provides the membership view of each round to all simulated peers from one shared table.

Live peers agree on membership over a mesh of connections, which does not scale to thousands of simulated peers. The
views are the same values that live peers compare. Each view is built once, so all peers share its digest and positions.
"""

from bisect import bisect_right
from collections.abc import Iterable

from msgspec.structs import replace

from p2pfl.protocol.membership.table import RoundView
from p2pfl.protocol.messages import MemberRecord


class MembershipOracle:
    """A global table that records which peers are members in each round."""

    def __init__(self, members: tuple[MemberRecord, ...], initial_peers: Iterable[int], round: int) -> None:
        """Create the table with its initial members.

        Args:
            members: All peers that may ever take part, ordered by seat.
            initial_peers: Indices of the peers that take part from `round` onward.
        """
        self._members, self._first_round = members, round
        self._spans: dict[int, list[tuple[int, int | None]]] = {peer: [(round, None)] for peer in initial_peers}
        self._changes: list[int] = []  # sorted rounds in which the view changes
        self._views: dict[int, RoundView] = {}  # keyed by the number of changes up to a round
        self._view_by_round: dict[int, RoundView] = {}

    def view(self, round: int) -> RoundView:
        view = self._view_by_round.get(round)
        if view is None:
            if len(self._view_by_round) > 1 << 12:
                self._view_by_round.clear()
            view = self._view_by_round[round] = self._build_view(round)
        return view

    def admit(self, peer: int, since: int) -> None:
        """Add a peer to the membership from round `since`, which no peer may have started yet."""
        self.remove(peer, since)
        self._spans.setdefault(peer, []).append((since, None))
        self._record_change(since)

    def remove(self, peer: int, until: int) -> None:
        """Remove a peer from the membership from round `until`, which no peer may have started yet."""
        spans = self._spans.get(peer)
        if spans and spans[-1][1] is None:
            since, _ = spans.pop()
            if since < until:
                spans.append((since, until))
            self._record_change(min(since, until))
            self._record_change(until)

    def _record_change(self, round: int) -> None:
        if round not in self._changes:
            self._changes = sorted([*self._changes, round])
        self._views.clear()
        self._view_by_round.clear()

    def _build_view(self, round: int) -> RoundView:
        """Return the members of a round. All rounds between two membership changes share one cached view."""
        round = max(round, self._first_round)  # earlier rounds share its cached view
        epoch = bisect_right(self._changes, round)  # the number of changes up to this round
        if epoch not in self._views:
            present = sorted(
                (peer, since)
                for peer, spans in self._spans.items()
                for since, until in spans
                if since <= round and (until is None or round < until)
            )
            self._views[epoch] = RoundView(tuple(replace(self._members[peer], since=since) for peer, since in present))
        return self._views[epoch]
