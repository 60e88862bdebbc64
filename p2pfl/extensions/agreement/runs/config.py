"""Defines what a driver provides for the agreement."""

from collections.abc import Callable
from dataclasses import dataclass, field

from p2pfl.extensions.agreement.consensus.notices import Record, State
from p2pfl.extensions.agreement.runs.records import ResumedFolder, RunEnd, RunMemory
from p2pfl.extensions.agreement.runs.weights import SharedWeights
from p2pfl.limits import DEFAULT_QUORUM_WAIT_S, OPTIONAL_QUORUM_WAIT_S
from p2pfl.privacy.provenance import UNKNOWN_ORIGIN, Provenance
from p2pfl.protocol.rounds.model_history import RoundModel
from p2pfl.types import PeerId
from p2pfl.vectors.layout import Vector

SEARCH_S = 10.0  # time allowed for finding a member that is running


@dataclass(frozen=True)
class AgreementConfig:
    """The user's choices and the peer's storage. The functions and methods may block, so they run through `Compute`.

    Attributes:
        requested: The value of `common_model` that the user or the checkpoint has chosen.
        save_result: Saves the final model for the user, with its end if it is agreed. Returns whether that succeeded.
        load_result: Returns the model that the resumed folder has, or None.
        release: Passes a result through the release gate of its run, and returns whether it may be sent to a peer.
    """

    weights: SharedWeights
    requested: bool | None = None
    quorum_wait_s: float = DEFAULT_QUORUM_WAIT_S
    memory: RunMemory = field(default_factory=RunMemory)
    resumed: ResumedFolder | None = None
    save_result: Callable[[RoundModel, RunEnd | None], bool] = lambda model, end: True
    load_result: Callable[[], Vector | None] = lambda: None
    release: Callable[[RunEnd, PeerId], bool] = lambda end, peer: False
    provenance: Callable[[RunEnd], Provenance] = lambda end: UNKNOWN_ORIGIN  # of a result that this peer holds
    optional_wait_s: float = OPTIONAL_QUORUM_WAIT_S  # replaces `quorum_wait_s` in a run for which `is_optional` holds

    def is_optional(self, state: State | None) -> bool:
        """Return whether a run has a common model only by default, so that this peer may finish without it."""
        return state is not None and state.is_optional and self.requested is None

    def keep_weights(self, record: Record, vector: Vector) -> None:
        """Store a result's weights, so that this peer still has them after a restart."""
        self.memory.save_weights(record, self.weights.serialize(vector))

    def load_kept_weights(self, record: Record) -> Vector | None:
        """Return the weights of a result that this peer had accepted before a restart, or None."""
        data = self.memory.load_weights(record)
        return None if data is None else self.weights.deserialize(data)

    def record_and_save(self, vector: Vector, end: RunEnd) -> bool:
        """Record the end, then save the agreed model, and return whether the model was saved."""
        self.memory.save_end(end.lineage.id, end)
        return self.save_result(RoundModel(vector, end.record.round), end)
