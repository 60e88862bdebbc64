"""Sets up each round by determining its members and this peer's neighbors."""

from collections.abc import Callable
from dataclasses import replace

from p2pfl.events import ViewTaken
from p2pfl.protocol.membership.table import MemberTenures, RoundView
from p2pfl.protocol.participant import Effect, Emit
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.neighborhood import Neighborhood, Neighbors, many_links_warning
from p2pfl.protocol.rounds.placement import LOOKAHEAD_ROUNDS, UnreachableByPeer, connected_groups
from p2pfl.protocol.rounds.round_state import RoundState
from p2pfl.protocol.rounds.synchronous.round_times import RoundTimes
from p2pfl.protocol.rounds.synchronous.share_records import ShareRecords
from p2pfl.protocol.warnings import WarningDeduplicator
from p2pfl.types import PeerId

_ROUNDS_BEFORE_WARNING = (
    2  # rounds for which a link must be missing before a warning, so that reconnections are ignored
)
_MAX_LISTED = 6  # maximum number of groups, and of peers per group, listed in a warning
_MISSING_MODEL_NOTE = "Each peer continues without the other's model."
_MISSING_SUM_NOTE = (
    "A secure sum requires all neighbors, so each peer keeps its own model. Fix the connection, or restart one of "
    "the two peers so that it rejoins without this link."
)


class MissingLinkDetector:
    """A detector that warns the user about neighbors that cannot connect and about a partitioned network."""

    def __init__(
        self,
        me: PeerId,
        neighborhood: Neighborhood,
        unreachable_by_peer: Callable[[], UnreachableByPeer],
        *,
        requires_all_neighbors: bool,
    ) -> None:
        """Create the detector for missing connections.

        Args:
            requires_all_neighbors: Whether a peer can only average with all of its neighbors or with none.
        """
        self._me = me
        self._consequence = _MISSING_SUM_NOTE if requires_all_neighbors else _MISSING_MODEL_NOTE
        self._neighborhood = neighborhood
        self._unreachable_by_peer = unreachable_by_peer
        self._last_checked: tuple[str, UnreachableByPeer] | None = None
        self._unchanged_rounds = 0  # consecutive rounds with the same view and missing connections

    def check_links(self, view: RoundView, round: int) -> list[str]:
        """Return the warnings about missing connections to show at the start of a round.

        Warnings are returned once, after the same connections have been missing for `_ROUNDS_BEFORE_WARNING`
        consecutive rounds.
        """
        unreachable = self._unreachable_by_peer()
        if (
            self._last_checked is None
            or self._last_checked[0] != view.digest
            or self._last_checked[1] is not unreachable
        ):
            self._last_checked, self._unchanged_rounds = (view.digest, unreachable), 0
        self._unchanged_rounds += 1
        if self._unchanged_rounds != _ROUNDS_BEFORE_WARNING or not any(unreachable.values()):
            return []
        names = dict(zip(view.positions, view.names, strict=True))
        neighbors = self._neighborhood.neighbors_at(view, round)
        messages = [
            f"{names[self._me]} and {names[peer]} are neighbors but cannot connect to each other. {self._consequence}"
            for peer in dict.fromkeys((*neighbors.sources, *neighbors.targets))
            if peer in unreachable.get(self._me, ())
        ]
        groups = self._connected_groups(view, round, unreachable)
        if len(groups) > 1:
            group_names = [", ".join(names[peer] for peer in group[:_MAX_LISTED]) for group in groups[:_MAX_LISTED]]
            messages.append(
                f"missing connections divide this network into {len(groups)} groups that never average with each "
                f"other ({'; '.join(group_names)}). Choose a topology with more links, such as complete, start a peer "
                "on a machine that can reach all groups, or set up routing between them."
            )
        return messages

    def _connected_groups(self, view: RoundView, round: int, unreachable: UnreachableByPeer) -> list[list[PeerId]]:
        """Return the groups of peers whose models can reach each other over the working connections."""
        topologies = {
            self._neighborhood.neighbors_at(view, round + offset).topology for offset in range(LOOKAHEAD_ROUNDS)
        }
        members = [member.peer for member in view.members]
        return [[members[i] for i in group] for group in connected_groups(topologies, members, unreachable)]


class RoundSetup:
    """A builder of the initial state of each round, which also detects membership changes."""

    def __init__(
        self,
        context: RoundContext,
        neighborhood: Neighborhood,
        records: ShareRecords,
        times: RoundTimes,
        warnings: WarningDeduplicator,
    ) -> None:
        self._context = context
        self._neighborhood = neighborhood
        self._records = records
        self._times = times
        self._warnings = warnings
        self._missing_links = MissingLinkDetector(
            context.me,
            neighborhood,
            context.unreachable_by_peer,
            requires_all_neighbors=context.rules.secure and not context.rules.recover,
        )
        self._last_view = ("", False)  # the digest, and whether the members use the complete graph
        self._last_members: MemberTenures = ()

    def create_round(self, round: int, now: float, norm: float | None) -> tuple[RoundState, list[Effect]]:
        """Return the initial state of a round, and the events and warnings about its members and topology.

        Args:
            norm: The norm of this peer's last trained model, or None if it has not trained yet.
        """
        context = self._context
        view = context.view(round)
        neighbors = self._neighborhood.neighbors_at(view, round)
        members_changed = self._detect_membership_change(view, round)
        if members_changed:
            self._times.reset_all_misses()  # the misses of a peer that has rejoined belong to its previous session
        uses_complete = context.rules.uses_complete(view.positions, round)
        is_new = (view.digest, uses_complete) != self._last_view
        self._last_view = (view.digest, uses_complete)
        effects = self._apply_view(view, neighbors, round) if is_new else []
        for text in (neighbors.warning, *self._missing_links.check_links(view, round)):
            effects += self._warnings.warn(text)
        is_average = context.rules.exchange == "average"
        unlinked = context.unlinked_peers()
        return RoundState(round, view, neighbors, now, norm, is_average, members_changed, unlinked), effects

    def prepare_shares(self, current: RoundState, *, joined: bool) -> None:
        """Remove the targets that must not receive this peer's share, and start the round in the share records.

        Args:
            joined: Whether the other peers have run earlier rounds without this peer, which takes part from now on.
        """
        records = self._records
        unresponsive_peers = records.acknowledgements.unresponsive_peers if records.acknowledgements is not None else ()
        skipped = self._context.finished_peers().union(unresponsive_peers)
        current.withheld = tuple(p for p in current.targets if self._context.withholds(p) or p in skipped)
        if current.withheld:
            targets = tuple(peer for peer in current.targets if peer not in current.withheld)
            current.neighbors = replace(current.neighbors, targets=targets)
        if records.tree_sums is not None:
            records.tree_sums.start_round(current.number, current.sources, joined)

    def _detect_membership_change(self, view: RoundView, round: int) -> bool:
        """Return whether members joined or left since the previous round, or since the checkpoint when resuming."""
        previous_members = self._last_members or self._context.view(round - 1).tenures
        self._last_members = view.tenures
        return previous_members != view.tenures if previous_members else self._context.prepared.members_changed

    def _apply_view(self, view: RoundView, neighbors: Neighbors, round: int) -> list[Effect]:
        """Update the share records and timing statistics after a membership change, and report the new members."""
        if self._records.acknowledgements is not None:
            self._records.acknowledgements.reclaim_from_departed(view.positions)
        self._times.on_view_changed(view.positions)
        name, drift_warning = self._neighborhood.describe_topology(view, neighbors)
        if self._context.rules.uses_complete(view.positions, round):
            name = "complete"
        view_event = Emit(ViewTaken(peer=self._context.me, round=round, members=view.names, topology=name))
        link_warning = many_links_warning(self._context.rules, len(view))
        return [view_event, *self._warnings.warn(drift_warning), *self._warnings.warn(link_warning)]
