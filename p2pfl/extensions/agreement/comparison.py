"""Finds out whether the members of a run without a common model have ended with the same weights."""

from functools import partial

import msgspec

from p2pfl.extensions.agreement.consensus.board import Board
from p2pfl.extensions.agreement.consensus.notices import STATUS_TOPIC, Status, Tag, tag_of
from p2pfl.extensions.agreement.consensus.timing import NEVER, WaitTimer
from p2pfl.extensions.agreement.runs.config import AgreementConfig
from p2pfl.extensions.agreement.stages.final_models import FinalModels
from p2pfl.protocol.participant import Compute, Effect
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.model_history import RoundModel
from p2pfl.vectors.tolerant_hash import are_close, tolerant_hash

_NO_AGREEMENT = ""  # the value of `Status.run` in a run without a common model
_SAVE_WAIT_S = 30.0  # for the hash of a member that has finished, which it sends after saving its model


class HashComparison:
    """The exchange of the hashes of the final models.

    Attributes:
        is_over: Whether the peer has nothing more to wait for.
        deadline: The time at which it stops waiting.
    """

    def __init__(
        self, components: PeerComponents, context: RoundContext, board: Board, config: AgreementConfig
    ) -> None:
        self._components = components
        self._context = context
        self._board = board
        self._models = FinalModels(context, config.weights)
        self._config = config
        self._tolerant_hash = b""
        self._has_save_started = False
        self._has_save_ended = False
        self._is_saved = False
        self._wait_timer = WaitTimer()
        self._members = {tag_of(peer) for peer in context.view(components.lifecycle.round - 1).positions}
        self.is_over = False
        self.deadline = NEVER

    @property
    def hashes(self) -> dict[Tag, bytes]:
        """The known hashes of the members' final models."""
        known = {
            tag: status.model.hash
            for tag, status in self._board.statuses.items()
            if status.model and status.run == _NO_AGREEMENT
        }
        if self.own_hash:
            known[tag_of(self._context.me)] = self.own_hash
        return known

    @property
    def own_hash(self) -> bytes:
        """The hash of the model that this peer saves. Empty until it is computed, or if it must stay private."""
        offered = self._models.own
        saved = self._components.lifecycle.final_model
        if offered is None or saved is None:
            return b""
        # With secure aggregation, a complete sum is offered in place of a model that could reveal one peer's training.
        offers_saved_model = offered.vector is saved.vector
        return self._models.own_hash if offers_saved_model else b""

    @property
    def is_close_by_member(self) -> dict[Tag, bool]:
        """Whether each member's model equals this peer's up to rounding, for the members of which that is known."""
        known = {}
        for tag, digest in self.hashes.items():
            if digest == self.own_hash:
                known[tag] = True
            elif self._tolerant_hash and (other := self._board.statuses[tag].tolerant_hash):
                known[tag] = are_close(self._tolerant_hash, other)
        return known

    def update(self, now: float) -> list[Effect]:
        """Save and hash the final model, then publish its hashes and wait for those of the other members."""
        final_model = self._components.lifecycle.final_model
        assert final_model is not None  # the peer has finished
        effects = self._models.make_first_offer(final_model)
        if not self._has_save_started:
            self._has_save_started = True
            effects.append(Compute(partial(self._save_and_hash, final_model), self._on_saved))
        if self._models.is_ready and self._has_save_ended:
            self._board.post(STATUS_TOPIC, msgspec.msgpack.encode(self._own_status()))
            self._update_wait(now)
        return effects

    def _own_status(self) -> Status:
        """Return this peer's status, which has the hashes only if the model is saved and every member may see it."""
        context = self._context
        has_saved_offer = self._is_saved and self.own_hash
        if not has_saved_offer or any(context.withholds(peer) for peer in context.active_peers()):
            return Status(run=_NO_AGREEMENT, phase="finished")
        offer = self._models.describe_offer(run=_NO_AGREEMENT)
        return Status(run=_NO_AGREEMENT, phase="finished", model=offer, tolerant_hash=self._tolerant_hash)

    def _update_wait(self, now: float) -> None:
        """Set `deadline` and `is_over`, depending on which linked members have not published a status yet."""
        is_ready_to_leave = self._components.lifecycle.is_end_delayed  # only extensions still keep the peer
        self._wait_timer.run_while(is_ready_to_leave, now)
        awaited = self._linked_members(only_finished=is_ready_to_leave) - self._board.statuses.keys()
        self.deadline = self._wait_timer.deadline(_SAVE_WAIT_S)
        self.is_over = now >= self.deadline or not awaited

    def _linked_members(self, *, only_finished: bool) -> set[Tag]:
        """Return the members of the last round to which this peer has a link."""
        linked = list(self._components.links.peers)
        if only_finished:
            linked = [peer for peer in linked if self._components.progress.all_done([peer])]
        return self._members & {tag_of(peer) for peer in linked}

    def _save_and_hash(self, model: RoundModel) -> tuple[bool, bytes]:
        """Save the final model. Return whether that succeeded, and a hash that ignores rounding errors."""
        return self._config.save_result(model, None), tolerant_hash(self._config.weights.extract(model.vector))

    def _on_saved(self, result: tuple[bool, bytes]) -> None:
        self._has_save_ended = True
        self._is_saved, self._tolerant_hash = result
