"""Reports which run members are reachable, their current rounds, and when membership changes can take effect."""

from collections.abc import Iterable
from statistics import median_low

from p2pfl.protocol.membership.dissemination import Disseminator
from p2pfl.protocol.membership.handshake import PeerMessenger
from p2pfl.protocol.membership.table import MemberTable
from p2pfl.protocol.messages import MAX_MESH_MEMBERS, MAX_ROUND, MemberRecord, RunDescriptor
from p2pfl.protocol.rounds.frontier import RoundFrontier
from p2pfl.protocol.rounds.progress import (
    VIEW_CHANGE_DELAY_ROUNDS,
    PeerProgress,
    is_behind_nearly_all,
    max_plausible_round,
    max_view_change_round,
    next_view_change_round,
)
from p2pfl.protocol.rounds.served_shares import MAX_ROUNDS_AHEAD
from p2pfl.protocol.starting.joining import established_members
from p2pfl.protocol.starting.lobby import Lobby
from p2pfl.types import PeerId

MAX_ROUNDS_BEHIND = 2 * MAX_ROUNDS_AHEAD  # a peer that is more rounds behind than this adopts the others' model
_MIN_SUSPENSION_S = 2.0  # shorter pauses indicate a busy machine, not a suspension
_STATUS_WAIT_S = 1.0  # time after a suspension for the other members to report their rounds
_RECONNECT_WAIT_S = 15.0  # time after a suspension for all connections to be restored


class RunMembers:
    """Queries about the reachability and progress of the other members of a run."""

    def __init__(
        self,
        table: MemberTable,
        messenger: PeerMessenger,
        disseminator: Disseminator,
        progress: PeerProgress,
        frontier: RoundFrontier,
        lobby: Lobby,
    ) -> None:
        self._table = table
        self._messenger = messenger
        self._disseminator = disseminator
        self._progress = progress
        self._frontier = frontier
        self._lobby = lobby
        self._resumed_at: float | None = None  # time at which this process resumed from a suspension
        self._is_catching_up = False  # whether this peer is rejoining members that advanced during its suspension

    def earlier_members(self) -> list[PeerId]:
        """Return the members that joined the run before this peer or at its start, earliest first."""
        start = self._lobby.running.start if self._lobby.running else 0
        return [member.peer for member in established_members(self._table, self._table.me, start)]

    def connected_members(self) -> list[PeerId]:
        """Return the connected members that joined the run before this peer or at its start."""
        start = self._lobby.running.start if self._lobby.running else 0
        return self._without_early_finishers(
            established_members(self._messenger.connected_members(), self._table.me, start)
        )

    def _without_early_finishers(self, members: Iterable[MemberRecord]) -> list[PeerId]:
        """Return the members' IDs, without those that have finished in a round that another member has passed."""
        peers, progress = [member.peer for member in members], self._progress
        latest = max((progress.last_round(peer) for peer in peers if not progress.all_done([peer])), default=0)
        return [peer for peer in peers if not progress.is_done_before(peer, latest - 1)]

    def is_awaited_by_all(self) -> bool:
        """Return whether other peers are connected, but no member is left from before this peer's first round."""
        others = (m for m in self._messenger.connected_members() if m.state in ("member", "lobby"))
        return not self.earlier_members() and any(others)

    def have_all_finished(self) -> bool:
        """Return whether members are connected, and all of them have finished the run."""
        return bool(members := self.connected_members()) and self._progress.all_done(members)

    def is_needed(self, rounds: int | None) -> bool:
        """Return whether a connected peer has neither finished nor trained past this peer's synchronous `rounds`."""
        for member in self._messenger.connected_members():
            peer, since = member.peer, member.since
            is_past = rounds is not None and since is not None and since < rounds <= self._progress.last_round(peer)
            if (
                peer != self._table.me.peer
                and member.state in ("member", "lobby")
                and not (is_past or self._progress.all_done([peer]))
            ):
                return True
        return False

    def join_contacts(self, now: float, after_round: int) -> list[PeerId]:
        """Return the connected members that can answer a join request, excluding those that must rejoin themselves.

        Args:
            after_round: Only members beyond this round are returned, because the others may have fallen behind. The
                filter is skipped if no member is beyond it.
        """
        candidates = [peer for peer in self.connected_members() if not self._disseminator.must_rejoin(peer, now)]
        if self._table.is_large:  # members may be many rounds apart, and the fastest has a model first
            candidates.sort(key=lambda peer: -self._progress.last_round(peer))
        ahead = [peer for peer in candidates if self._progress.last_round(peer) > after_round]
        return candidates if all(map(self._may_be_joining, ahead)) else ahead

    def _may_be_joining(self, peer: PeerId) -> bool:
        """Return whether a member reports only the round that it was granted, which a paused run has not reached."""
        member, running = self._table.get(peer), self._lobby.running
        if member is None or running is None or member.since == running.start:
            return False
        return member.since == self._progress.last_round(peer)

    def reported_rounds(self) -> list[int]:
        """Return the most recently reported round of each reachable run member."""
        return self._rounds_reported_by(self.connected_members())

    def _rounds_reported_by(self, peers: Iterable[PeerId]) -> list[int]:
        return [self._progress.last_round(peer) for peer in peers]

    def _rounds_of_connected(self) -> list[int]:
        members = (member for member in self._messenger.connected_members() if member.state != "observer")
        return self._rounds_reported_by(self._without_early_finishers(members))

    def earliest_change_round(self, local_round: int, *, joining: bool) -> int:
        """Return the first round in which a membership change announced now can take effect.

        Args:
            local_round: This peer's current round.
            joining: Whether this peer is still waiting to join the run.
        """
        if self._table.is_large:
            latest_round = max(self._frontier_round(local_round), local_round)
            return min(latest_round + self._frontier.margin + VIEW_CHANGE_DELAY_ROUNDS, MAX_ROUND)
        return next_view_change_round(self.reported_rounds(), local_round, joining=joining)

    def _frontier_round(self, local_round: int) -> int:
        """Return the latest round of any member, capped in case that several members lie."""
        typical_round = max(median_low(self.reported_rounds() or [0]), local_round)
        limit = max_plausible_round(typical_round, self._table.active_count)
        return max(typical_round, min(self._frontier.round, limit))

    def max_change_round(self, local_round: int, *, is_outside_run: bool) -> int:
        """Return the highest round for which another peer can plausibly have announced a membership change.

        Args:
            local_round: This peer's current round.
            is_outside_run: Whether this peer has yet to join the run, or has finished. It then trusts the highest round
                that a connected peer reports.
        """
        base = (
            max(self._rounds_of_connected(), default=0) if is_outside_run else median_low(self.reported_rounds() or [0])
        )
        if self._table.is_large:  # other peers may have measured a larger margin
            latest_round = self._frontier_round(max(base, local_round))
            return max_view_change_round(latest_round + 2 * self._frontier.margin, MAX_MESH_MEMBERS)
        return max_view_change_round(max(base, local_round), len(established_members(self._table, self._table.me, 0)))

    def acceptable_start_round(self, running: RunDescriptor) -> int | None:
        """Return a run's first round, or None if most connected peers are already too far past it to start there."""
        return (
            running.start
            if median_low(self._rounds_of_connected() or [0]) <= running.start + MAX_ROUNDS_AHEAD
            else None
        )

    def max_first_round(self, local_round: int) -> int:
        """Return the highest round that this peer accepts for joining, given that it has reached `local_round`."""
        if self._table.is_large:
            return self.max_change_round(local_round, is_outside_run=False)
        member_rounds = self.reported_rounds() or self._rounds_of_connected()
        # After a suspension, ignore members that are not ahead of this peer, since they were suspended too.
        member_rounds = [
            round for round in member_rounds if self._is_catching_up and round > local_round
        ] or member_rounds
        return max_view_change_round(max(median_low(member_rounds or [0]), local_round), len(self.connected_members()))

    def is_far_behind(self, local_round: int) -> bool:
        """Return whether the members are so many rounds ahead that this peer should adopt their model and rejoin."""
        member_rounds, late_round = self.reported_rounds(), local_round + MAX_ROUNDS_BEHIND
        if self._table.is_large:
            return is_behind_nearly_all(late_round, member_rounds)
        return bool(member_rounds) and median_low(member_rounds) > late_round

    # Suspension

    def record_suspension(self, suspended_s: float, now: float) -> None:
        """Record that this process has resumed from a suspension, during which other members may have advanced."""
        if suspended_s >= _MIN_SUSPENSION_S and not self._table.is_large:  # there, a few are always ahead
            self._resumed_at = now

    def fell_behind_while_suspended(self, local_round: int, now: float) -> bool:
        """Return whether a few members advanced many rounds while this peer and most others were suspended.

        The result is True at most once per suspension. If a majority has advanced, the round logic skips ahead without
        this check, and a single false report has no effect. For a minority, one report is trusted, and a false report
        costs this peer a few rounds.

        Args:
            local_round: This peer's current round.
        """
        if self._resumed_at is None or now < self._resumed_at + _STATUS_WAIT_S:
            return False
        if now >= self._resumed_at + _RECONNECT_WAIT_S:
            self._resumed_at = None
            return False
        member_rounds = self.reported_rounds()
        if (
            not 0
            < sum(round > local_round + MAX_ROUNDS_BEHIND for round in member_rounds)
            <= max(1, len(member_rounds) // 2)
        ):
            return False
        self._resumed_at, self._is_catching_up = None, True
        return True

    def mark_caught_up(self) -> None:
        """Record that this peer has caught up and is training in the same rounds as the other members."""
        self._is_catching_up = False
