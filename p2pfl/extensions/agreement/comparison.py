"""Finds out whether the members of a run without a common model have ended with the same weights."""

from math import inf

import msgspec

from p2pfl.extensions.agreement.board import Board
from p2pfl.extensions.agreement.final_models import FinalModels
from p2pfl.extensions.agreement.notices import STATUS_TOPIC, Status, Tag, tag_of
from p2pfl.extensions.agreement.weights import SharedWeights
from p2pfl.protocol.participant import Effect
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.rounds.context import RoundContext

_WAIT_S = 1.0  # for the hashes of members that have finished; earlier releases send none


class Comparison:
    """The exchange of the hashes of the final models.

    Attributes:
        is_over: Whether the peer has nothing more to wait for.
        deadline: The time at which it stops waiting.
    """

    def __init__(self, components: PeerComponents, context: RoundContext, board: Board, weights: SharedWeights) -> None:
        self._components, self._context, self._board = components, context, board
        self._models = FinalModels(context, weights)
        self._members = {tag_of(peer) for peer in context.view(components.lifecycle.round - 1).positions}
        self.is_over, self.deadline = False, inf

    @property
    def hashes(self) -> dict[Tag, bytes]:
        """The known hashes of the members' final models."""
        known = {
            tag: status.model.hash for tag, status in self._board.statuses.items() if status.model and not status.run
        }
        return known | ({tag_of(self._context.me): self.own_hash} if self.own_hash else {})

    @property
    def own_hash(self) -> bytes:
        """The hash of the model that this peer saves, unless it may not send that model."""
        own, local = self._models.own, self._components.lifecycle.final_model
        is_saved = own is not None and local is not None and own.vector is local.vector
        return self._models.own_hash if is_saved else b""

    def update(self, now: float) -> list[Effect]:
        lifecycle, context = self._components.lifecycle, self._context
        assert lifecycle.final_model is not None  # the peer has finished
        effects = self._models.finish(lifecycle.final_model)
        if not self._models.is_ready:
            return effects
        may_send = self.own_hash and not any(map(context.withholds, context.active_peers()))
        status = Status("", "finished", self._models.record("") if may_send else None)
        self._board.post(STATUS_TOPIC, msgspec.msgpack.encode(status))
        self.deadline = min(self.deadline, now + _WAIT_S) if lifecycle.is_end_delayed else inf
        peers, progress = self._components.links.peers, self._components.progress
        linked = {tag_of(peer) for peer in peers if not lifecycle.is_end_delayed or progress.all_done([peer])}
        self.is_over = now >= self.deadline or self._members & linked <= self._board.statuses.keys()
        return effects
