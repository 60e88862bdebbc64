"""Runs training and mixing immediately, for peers that average in pairs and may be many rounds apart.

A fast peer's fiftieth model may be mixed into a slow peer's fifth, so the work cannot be batched by round as in
`deferred`. Every model is a separate vector that is never modified, because a peer that downloaded it may still need
it.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence

import numpy as np
import torch

from p2pfl.averaging.mixing.divergence import parameter_element_count
from p2pfl.averaging.peer_mix import MixResult
from p2pfl.averaging.shares.shared_tensors import select_shared_tensors
from p2pfl.protocol.participant import Mix, SumMaskedShares
from p2pfl.simulation.event.deferred import PeerTrainer, check_finite
from p2pfl.simulation.event.peer_averaging import AveragerGroup
from p2pfl.simulation.event.plain_mixing import mix_one
from p2pfl.simulation.event.tasks import TrainingTask
from p2pfl.simulation.setup.engine_interface import PeerCounts, PeerFloats, StateTensors
from p2pfl.simulation.state.resuming import VectorRegistry, pack_pending_metrics, unpack_pending_metrics
from p2pfl.types import PeerId
from p2pfl.vectors.layout import Vector


class ImmediateWork:
    """An executor that runs each peer's training and mixing immediately, with the interface of `DeferredWork`."""

    def __init__(self, trainer: PeerTrainer, peers: int, averagers: AveragerGroup | None = None) -> None:
        """Create the executor. `averagers` is None if peers only average their trained models."""
        self._trainer = trainer
        self._averagers = averagers
        self.max_share_bytes = trainer.layout.framed_bytes  # size of a share on the wire
        self.full_model_bytes = 0  # unused, because shares are never sent as differences
        self.shared = select_shared_tensors(trainer.layout)
        self.is_replaying = False  # whether only virtual time advances, and computation is skipped
        self._referenced_vectors = VectorRegistry()
        self._peers = peers
        self.device = torch.device("cpu")  # of the vectors
        self.checks_divergence = True  # whether diverged models are excluded from mixing
        self._parameter_count = parameter_element_count(trainer.layout)
        self._start_models: dict[int, Vector] = {}  # each peer's model at the start of its round
        self._diverged: dict[int, dict[int, MixResult]] = defaultdict(dict)
        self._models: dict[int, dict[int, Vector]] = defaultdict(dict)  # by round, then by peer
        self._losses: dict[int, PeerFloats] = defaultdict(self._nan_per_peer)
        self._distances: dict[int, PeerFloats] = defaultdict(self._nan_per_peer)

    def join(self, round: int, peer: int, vector: Vector) -> Vector:
        """Return the initial model of a joining peer, which is the model that it received."""
        return vector

    def train(
        self,
        round: int,
        peer: int,
        vector: Vector,
        steps: int,
        members_changed: bool = False,
        forwarded_neighbors: tuple[PeerId, ...] = (),
    ) -> tuple[Vector, Vector]:
        """Train a peer, and return its new model twice: as the local copy and as the copy sent to its partner.

        Raises `TrainingError` if the loss or the model is not finite.
        """
        out = torch.empty_like(vector)
        self._start_models[peer] = vector
        self._referenced_vectors.add(round, out)
        if self.is_replaying:
            self._trainer.skip(round, [TrainingTask(peer, vector, steps, out)])
            return out, out
        correction = None if self._averagers is None else self._averagers[peer].step_correction(vector, round)
        task = TrainingTask(peer, vector, steps, out, correction)
        [loss] = self._trainer.train(round, [task])
        check_finite(round, task, loss)
        self._losses[round][peer] = np.nan if loss is None else loss
        return out, out

    def mix(self, peer: int, effect: Mix) -> Vector:
        """Mix a peer's model with its partner's model and return the result.

        A peer that has finished may mix again in the same round to serve a slower peer.
        """
        mixed = self._models[effect.round][peer] = torch.empty_like(effect.own)
        self._referenced_vectors.add(effect.round, mixed)
        start_model, self._start_models[peer] = self._start_models[peer], mixed  # the round may have another exchange
        if self.is_replaying:
            return mixed
        result = mix_one(effect, mixed, start_model if self.checks_divergence else None, self._parameter_count)
        if result.distance is not None:
            self._distances[effect.round][peer] = result.distance
        if result.excluded_peers or result.local_diverged:
            self._diverged[effect.round][peer] = result
        if result.local_diverged:
            self._trainer.reset_optimizer(peer)
        return mixed

    def secure_sum(self, peer: int, effect: SumMaskedShares) -> Vector:
        """Raise `NotImplementedError`, because pairwise averaging does not support secure aggregation."""
        raise NotImplementedError

    def reset_peer(self, peer: int) -> None:
        """Reset the optimizer state of a rejoining peer."""
        self._trainer.reset_optimizer(peer)

    def forwarded_neighbors(self, peer: int) -> tuple[PeerId, ...]:
        """Return an empty tuple, because pairwise averaging does not forward RelaySGD sums."""
        return ()

    def complete(self, round: int) -> None:
        """Do nothing, because all training and mixing has already run."""

    def losses(self, round: int) -> PeerFloats:
        """Return each peer's mean training loss in a round, or NaN for peers that did not train."""
        return self._losses[round]

    def distances(self, round: int) -> PeerFloats:
        """Return the squared distance between each peer's model and its partner's, or NaN if it had no partner."""
        return self._distances[round]

    def diverged_mixes(self, round: int) -> Mapping[int, MixResult]:
        """Return the mix results of a round that excluded diverged models, keyed by peer."""
        return self._diverged[round]

    def share_bytes(self, round: int) -> PeerCounts:
        """Return the size in bytes of the model share that each peer sent in a round."""
        return np.full(self._peers, self.max_share_bytes, dtype=np.int64)

    def models(self, round: int) -> torch.Tensor:
        """Return the models [peers, size] after a round. Rows of peers that did not finish it are undefined."""
        model_by_peer = self._models[round]
        models = torch.zeros(self._peers, self._trainer.layout.size, dtype=self._trainer.layout.torch_dtype)
        for peer, vector in model_by_peer.items():
            models[peer] = vector
        return models

    def release_round(self, round: int) -> None:
        """Release the stored models and metrics of a round."""
        for by_round in (self._models, self._losses, self._distances, self._diverged):
            by_round.pop(round, None)

    def state_dict(self) -> StateTensors | None:
        """Return the in-flight vectors and metrics needed to resume the run, or None if they are too large."""
        vectors = self._referenced_vectors.checkpoint_state(self._peers * self._trainer.layout.vector_bytes)
        if vectors is None:
            return None
        rounds = sorted({*self._losses, *self._distances})
        metrics = {"loss": self._losses, "distance": self._distances}
        return {
            **vectors,
            **pack_pending_metrics(
                rounds, {name: [by_round[round] for round in rounds] for name, by_round in metrics.items()}
            ),
        }

    def load_state_dict(self, memory: StateTensors) -> None:
        """Load the saved vectors and metrics after virtual time has been replayed up to the checkpoint."""
        self.is_replaying = False
        self._referenced_vectors.restore(memory)
        for round, metrics in unpack_pending_metrics(memory).items():
            self._losses[round], self._distances[round] = metrics["loss"], metrics["distance"]

    def start_models(self, vectors: torch.Tensor) -> Sequence[Vector]:
        """Split `vectors` into one model per peer. Pairwise peers have no algorithm state tied to these models."""
        return vectors.unbind(0)

    def _nan_per_peer(self) -> PeerFloats:
        return np.full(self._peers, np.nan)
