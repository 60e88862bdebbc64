"""Names the members that a peer of a large network must be linked to for its run."""

from collections.abc import Iterable

from p2pfl.protocol.membership.table import MemberTable
from p2pfl.protocol.peer.lifecycle import Lifecycle
from p2pfl.protocol.rounds.synchronous.round import SynchronousRound
from p2pfl.protocol.rounds.upcoming_neighbors import UpcomingNeighbors
from p2pfl.protocol.starting.lobby import Lobby
from p2pfl.types import PeerId


class NeededLinks:
    """The answers to the overlay's questions about the higher layers."""

    def __init__(self, table: MemberTable, lobby: Lobby, lifecycle: Lifecycle) -> None:
        self._table = table
        self._lobby = lobby
        self._lifecycle = lifecycle
        self._upcoming: UpcomingNeighbors | None = None

    def neighbors(self) -> Iterable[PeerId]:
        """Return the members that this peer exchanges models with in its current and next rounds."""
        prepared, running = self._lobby.prepared, self._lobby.running
        if self._upcoming is None and prepared is not None and running is not None:
            self._upcoming = UpcomingNeighbors(self._table, prepared.rules, running)
        rounds = self._lifecycle.rounds
        awaited = rounds.pending_sources if isinstance(rounds, SynchronousRound) else []  # the view may have changed
        return () if self._upcoming is None else self._upcoming.from_round(self._lifecycle.round).union(awaited)

    def reset(self) -> None:
        """Compute the neighbors anew, because the model's recipe or the run has changed."""
        self._upcoming = None

    def contacts(self) -> Iterable[PeerId]:
        """Return the members from which this peer expects a first round or a model."""
        of_extensions = (peer for each in self._lifecycle.attached.extensions for peer in each.needed_links())
        return [*filter(None, [self._lifecycle.join_contact]), *of_extensions]
