"""Holds a peer's own final model and the proposed results that it has downloaded and checked."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from p2pfl.extensions.agreement.consensus.notices import Record, join_tags, tag_of
from p2pfl.extensions.agreement.runs.weights import SharedWeights, is_near
from p2pfl.extensions.agreement.stages.transfers import NamedModel
from p2pfl.protocol.participant import Compute, Effect
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.model_history import RoundModel
from p2pfl.vectors.layout import Vector


@dataclass(frozen=True)
class _Inspection:
    """The findings about a downloaded model."""

    digest: bytes
    is_trusted: bool


class FinalModels:
    """The models that a peer could end with.

    Attributes:
        own: The model that this peer offers as the result, if it has one that it may send.
        own_hash: Its hash, once that is computed.
        by_hash: The models that this peer may accept as the result.
        refused: The hashes of the models that are too far from this peer's.
        unchecked: The hashes of the models that are being loaded or verified.
        downloadable: The hashes of the models that have been proposed as the result, which others may download.
    """

    def __init__(self, context: RoundContext, weights: SharedWeights, accepted: Record | None = None) -> None:
        """Start without models. `accepted` is a result that this peer has voted for before a restart."""
        self._record_to_restore = accepted
        self._last_sent_to_hashing: NamedModel | None = None
        self._context = context
        self._weights = weights
        self._local: RoundModel | None = None
        self._is_smoothed = False
        self.own: NamedModel | None = None
        self.own_hash = b""
        self.by_hash: dict[bytes, NamedModel] = {}
        self.refused: set[bytes] = set()
        self.unchecked: set[bytes] = set()
        self.downloadable: set[bytes] = set()

    @property
    def is_ready(self) -> bool:
        """Whether the peer has finished training, and has either hashed its offer or has no model to offer."""
        has_finished = self._local is not None
        return has_finished and (self.own is None or bool(self.own_hash))

    def is_known(self, digest: bytes) -> bool:
        """Return whether the model with a hash needs no download, because it is kept, refused or being checked."""
        return digest in self.by_hash or digest in self.refused or digest in self.unchecked

    def describe_offer(self, run: str) -> Record | None:
        """Return the record of the model that this peer offers, or None until there is one with a known hash."""
        own = self.own
        if own is None or not self.own_hash:
            return None
        return Record(run, own.round, own.contributors, self.own_hash, self._is_smoothed)

    def restore_accepted(self, load: Callable[[Record], Vector | None]) -> list[Effect]:
        """Load the weights that this peer has accepted before a restart. Only the first call has an effect."""
        record = self._record_to_restore
        self._record_to_restore = None
        if record is None:
            return []

        def on_loaded(vector: Vector | None) -> None:
            self.unchecked.discard(record.hash)
            if vector is not None:
                self.by_hash[record.hash] = NamedModel(vector, record.round, record.contributors)
                self.downloadable.add(record.hash)

        self.unchecked.add(record.hash)
        return [Compute(partial(load, record), on_loaded)]

    def make_first_offer(self, local: RoundModel) -> list[Effect]:
        """Choose this peer's offer, given the model that it would save. Only the first call has an effect."""
        if self._local is not None:
            return []
        self._local = local
        context = self._context
        # With secure aggregation, a model from a sum that lacks some senders could reveal a single peer's training.
        model = context.history.of_complete_sums(local) if context.rules.secure else local
        if model is None or model.round == 0:
            return []
        self._is_smoothed = model.is_smoothed
        # A model that was downloaded from a member has unknown contributors.
        is_copy = model.vector is context.history.downloaded
        contributors = () if is_copy else context.history.contributors(model.round, context.me)
        tags = join_tags(map(tag_of, contributors))
        return self.offer(NamedModel(model.vector, model.round, tags, context.prepared.sample_count))

    def offer(self, model: NamedModel) -> list[Effect]:
        """Replace the model that this peer offers, once its hash is known."""
        if model is self._last_sent_to_hashing:
            return []
        self._last_sent_to_hashing = model

        def on_hashed(digest: bytes) -> None:
            self.own = model
            self.own_hash = digest
            self.by_hash[digest] = model

        if self.own is None:  # set at once, or the peer would seem to have nothing to offer while the hash is computed
            self.own = model
        return [Compute(partial(self._weights.digest, model.vector), on_hashed)]

    def verify_and_keep(self, expected: bytes, model: NamedModel, local: RoundModel) -> list[Effect]:
        """Keep a downloaded model if it has the expected hash. With a robust rule, it must be near this peer's own."""
        own = local.vector if self.own is None else self.own.vector
        must_be_near = self._context.rules.is_robust and local.round > 0  # an untrained model is no reference

        def inspect(vector: Vector) -> _Inspection:
            self._weights.copy_private(own, vector)  # fills in the tensors that are never sent
            return _Inspection(self._weights.digest(vector), is_trusted=not must_be_near or is_near(vector, own))

        def on_inspected(inspection: _Inspection) -> None:
            self.unchecked.discard(expected)
            if inspection.digest != expected:
                return
            if inspection.is_trusted:
                self.by_hash[expected] = model
            else:
                self.refused.add(expected)

        self.unchecked.add(expected)
        return [Compute(partial(inspect, model.vector), on_inspected)]
