"""Defers training and mixing until a round is over, so that the work of all peers runs as one batch.

Apart from `share_sizes`, the timing of simulated events does not depend on any model values. Training and mixing are
therefore only queued when a peer requests them. The vectors that peers exchange are placeholder rows of matrices, which
are filled in later, round by round: first all training of a round, then all of its mixing. A row must not be read
before it is filled in.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Protocol

import numpy as np
import torch

from p2pfl.averaging.mixing.divergence import parameter_element_count
from p2pfl.averaging.mixing.kernel import is_finite
from p2pfl.averaging.mixing.slices import split_vector
from p2pfl.averaging.peer_averaging import PeerAverager
from p2pfl.averaging.peer_mix import MixResult
from p2pfl.averaging.shares.shared_tensors import select_shared_tensors
from p2pfl.errors import TrainingDiverged
from p2pfl.learning.learner import Evaluation
from p2pfl.privacy.aggregation.sums import fixed_point_sum
from p2pfl.protocol.participant import AverageSlice, Mix, SumMaskedShares
from p2pfl.simulation.event.peer_averaging import AveragerGroup
from p2pfl.simulation.event.plain_mixing import mix_batched, mix_one, mixes_without_divergence
from p2pfl.simulation.event.slices import average_slice, resolve_slices
from p2pfl.simulation.event.tasks import TrainingTask
from p2pfl.simulation.setup.engine_interface import PeerCounts, PeerFloats, StateTensors
from p2pfl.simulation.state.resuming import VectorRegistry, pack_pending_metrics, unpack_pending_metrics
from p2pfl.torch_fallbacks import stacked_norms
from p2pfl.types import PeerId
from p2pfl.vectors.layout import ModelLayout, Vector

_SAVED_METRICS = ("loss", "distance", "bytes")  # fields of `_RoundBuffers` that checkpoints store
_RELEASED = torch.empty(0)
_MAX_DEFERRED_ROUNDS = 6  # older work is run without waiting for lagging peers


class PeerTrainer(Protocol):
    """The interface through which the event engine trains and evaluates peers."""

    @property
    def layout(self) -> ModelLayout:
        """The layout of a model's tensors in its flat vector."""
        ...

    def train(self, round: int, tasks: Sequence[TrainingTask]) -> Sequence[float | None]:
        """Train the model of each task, write it to the task's `out`, and return the mean training losses.

        A loss is None if the learner does not report one.
        """
        ...

    def skip(self, round: int, tasks: Sequence[TrainingTask]) -> None:
        """Account for training tasks that already ran before the run was resumed, without repeating them."""
        ...

    def state_dict(self) -> StateTensors:
        """Return the learner state, such as optimizer buffers, that peers carry between rounds.

        The models are not included. See `simulation.state.learner_state`.
        """
        ...

    def load_state_dict(self, memory: StateTensors) -> None:
        """Restore the peers' learner state from a checkpoint, or raise `ModelError` if it does not match."""
        ...

    def reset_optimizer(self, peer: int) -> None:
        """Reset the optimizer state of a peer that rejoins or whose model has diverged."""
        ...

    def evaluate(self, peers: Sequence[int], vectors: torch.Tensor) -> list[Evaluation]:
        """Evaluate the model vectors [k, size] of the given peers on the test set."""
        ...

    def local_loss(self, peer: int, vector: Vector) -> float:
        """Return the loss of a model on a subset of a peer's training samples."""
        ...


@dataclass
class _PendingWork:
    """The queued training and mixing operations of one round."""

    rejoining: list[int] = field(default_factory=list)  # rejoining peers whose state must be reset
    joining: list[tuple[int, Vector, Vector]] = field(default_factory=list)  # (peer, received, output)
    tasks: list[TrainingTask] = field(default_factory=list)
    mixes: list[tuple[int, Mix]] = field(default_factory=list)
    slices: list[tuple[AverageSlice, Vector]] = field(default_factory=list)
    sums: list[tuple[SumMaskedShares, Vector]] = field(default_factory=list)


@dataclass
class _RoundBuffers:
    """The queued work of one round, and the [peers, size] matrices that receive its results."""

    trained: list[Vector]
    mixed_matrix: torch.Tensor
    mixed: tuple[Vector, ...]
    loss: PeerFloats
    distance: PeerFloats  # mean squared distance to the neighbors' shares
    local_shares: list[Vector]  # shares as mixed by their senders (the trained models, if sent unchanged)
    sent_shares: list[Vector]  # shares as received by other peers
    bytes: PeerCounts  # size of each share on the wire
    start_models: list[Vector]  # each peer's model at the start of the round, retained until it has mixed
    averages: dict[int, Vector] = field(default_factory=dict)  # mixed models without overlapped training, if requested
    diverged: dict[int, MixResult] = field(default_factory=dict)  # mix results that excluded diverged models, by peer
    sliced_shares: dict[int, Mix] = field(default_factory=dict)  # the whole shares behind each peer's slice
    pending: _PendingWork = field(default_factory=_PendingWork)
    has_started: bool = False  # whether some of the work has already run


class DeferredWork:
    """A queue of all peers' training and mixing operations, which are executed in batches round by round."""

    def __init__(
        self, trainer: PeerTrainer, peers: int, batched: bool, averagers: AveragerGroup | None, device: torch.device
    ) -> None:
        """Create an empty work queue.

        Args:
            averagers: The averaging state, or None if peers only average their trained models.
            device: The device of the vectors, which must be the CPU if there are `averagers`.
        """
        self.device = device
        self._trainer = trainer
        self._parameter_count = parameter_element_count(trainer.layout)
        self.checks_divergence = True  # whether diverged models are excluded from mixing
        self._averagers = averagers
        self._peers = peers
        self._batched = batched
        self._dtype = trainer.layout.torch_dtype
        # Sizes of a share on the wire. See `PeerAverager`.
        self.max_share_bytes = trainer.layout.framed_bytes if averagers is None else averagers.max_share_bytes
        self.full_model_bytes = 0 if averagers is None else averagers.full_model_bytes
        self.shared = select_shared_tensors(trainer.layout) if averagers is None else averagers.shared
        self._rounds: dict[int, _RoundBuffers] = {}
        self.is_replaying = False  # whether only virtual time advances, and queued work is skipped
        self._referenced_vectors = VectorRegistry()
        self._latest: dict[int, Vector] = {}  # the output row of each peer's latest mixing
        self._rejoining: set[int] = set()  # rejoining peers that have not started yet

    def join(self, round: int, peer: int, vector: Vector) -> Vector:
        """Queue the initialization of a joining peer from a received model, and return a placeholder for its model."""
        if self.shared.is_full_model:
            return vector
        self._queue_reset_if_rejoining(round, peer)
        model = torch.empty_like(vector)
        self._round_buffers(round).pending.joining.append((peer, vector, model))
        self._referenced_vectors.add(round, model)
        return model

    def train(
        self,
        round: int,
        peer: int,
        vector: Vector,
        steps: int,
        members_changed: bool = False,
        forwarded_neighbors: tuple[PeerId, ...] = (),
        overlaps: bool = False,
    ) -> tuple[Vector, Vector]:
        """Queue a peer's local training, and return placeholders for its model share as mixed locally and as sent."""
        self._queue_reset_if_rejoining(round, peer)
        work = self._round_buffers(round)
        work.start_models[peer] = vector
        if overlaps and self._averagers is not None and self._averagers.sends_trained_model:
            work.local_shares[peer] = vector
            if not self._averagers.is_compressed:
                work.sent_shares[peer] = vector
        task = TrainingTask(
            peer,
            vector,
            steps,
            work.trained[peer],
            members_changed=members_changed,
            forwarded_neighbors=forwarded_neighbors,
            overlaps=overlaps,
        )
        work.pending.tasks.append(task)
        return work.local_shares[peer], work.sent_shares[peer]

    def mix(self, peer: int, effect: Mix) -> Vector:
        """Queue the mixing of a peer's model with its neighbors' models, and return a placeholder for the result."""
        work = self._round_buffers(effect.round)
        if effect.slices is not None:
            effect = replace(work.sliced_shares.pop(peer), slices=effect.slices)
        work.pending.mixes.append((peer, effect))
        mixed = self._latest[peer] = work.mixed[peer]
        return mixed

    def average(self, peer: int, round: int) -> Vector:
        """Return a placeholder for a peer's mixed model before its overlapped training update is added.

        Joining peers receive this model when secure aggregation is enabled.
        """
        work = self._round_buffers(round)
        row = work.averages[peer] = torch.empty_like(work.mixed[peer])
        self._referenced_vectors.add(round, row)
        return row

    def average_slice(self, peer: int, effect: AverageSlice) -> Vector:
        """Queue the averaging of a peer's slice, and return a placeholder for the result."""
        work = self._round_buffers(effect.shares.round)
        row = torch.empty_like(split_vector(effect.shares.own, effect.header.count)[effect.header.index])
        self._referenced_vectors.add(effect.shares.round, row)
        work.sliced_shares[peer] = effect.shares
        work.pending.slices.append((effect, row))
        return row

    def secure_sum(self, peer: int, effect: SumMaskedShares) -> Vector:
        """Queue a secure aggregation sum, and return a placeholder for the result."""
        work = self._round_buffers(effect.round)
        row = work.mixed[peer]
        if not self.shared.is_full_model:
            row = torch.empty_like(effect.parts[0])
            self._referenced_vectors.add(effect.round, row)
        work.pending.sums.append((effect, row))
        return row

    def complete(self, round: int) -> None:
        """Run all queued work up to and including `round`, raising `TrainingError` if training diverges."""
        for number in sorted(number for number in self._rounds if number <= round):
            work = self._rounds[number]
            pending = work.pending
            work.pending = _PendingWork()
            work.has_started = True
            if self.is_replaying:
                self._trainer.skip(number, [task for task in pending.tasks if task.steps])
            else:
                self._execute(number, work, pending)
            for peer, _ in pending.mixes:  # peers that still need the share hold their own reference
                for rows in (work.trained, work.local_shares, work.sent_shares, work.start_models):
                    rows[peer] = _RELEASED

    def _execute(self, round: int, work: _RoundBuffers, pending: _PendingWork) -> None:
        """Run the queued work of a round: joins, training, secure sums, slices and mixing."""
        for peer in pending.rejoining:
            self._trainer.reset_optimizer(peer)
            if self._averagers is not None:
                self._averagers.reset_peer(peer)
        for peer, received, model in pending.joining:
            assert self._averagers is not None  # otherwise the full model is shared
            self._averagers[peer].merge_with_private(self.shared.extract(received), model)
        # Sort by peer, so that results do not depend on the order of events.
        tasks = sorted(pending.tasks, key=lambda task: task.peer)
        mixes = sorted(pending.mixes, key=lambda entry: entry[0])
        if tasks:
            self._train(round, work, tasks)
        if self._averagers is not None:
            self._averagers.forge_shares(round, work.local_shares, [task.peer for task in tasks])
        for sum_effect, row in pending.sums:
            fixed_point_sum(sum_effect.weights, sum_effect.limit, sum_effect.parts, row)
        for slice_effect, row in pending.slices:
            checked_elements = parameter_element_count(self.shared.layout) if self.checks_divergence else 0
            average_slice(slice_effect, row, checked_elements)
        mixes = [(peer, resolve_slices(effect)) for peer, effect in mixes]
        batched_mixes = self._select_batched_mixes(mixes)
        batched_peers = {peer for peer, _ in batched_mixes}
        for peer, effect in mixes:
            if peer not in batched_peers:
                self._mix_peer(peer, effect, work)
        mix_batched(batched_mixes, work.mixed_matrix, work.distance)

    def _select_batched_mixes(self, mixes: list[tuple[int, Mix]]) -> list[tuple[int, Mix]]:
        """Return the mixes that are plain weighted averages of whole models, which can run as one batch."""
        if not self._batched or self._averagers is not None:
            return []
        plain = mixes_without_divergence(mixes, self._parameter_count) if self.checks_divergence else mixes
        return [(peer, mix) for peer, mix in plain if mix.total is None and mix.slices is None]

    def _mix_peer(self, peer: int, effect: Mix, work: _RoundBuffers) -> None:
        """Mix one peer's shares into its row of the round's buffers, and record any divergence."""
        if self._averagers is not None:
            result = self._averagers.mix(peer, effect, work.mixed[peer])
            if peer in work.averages:
                average = self._averagers[peer].average
                work.averages[peer].copy_(work.mixed[peer] if average is None else average)
        else:
            start_model = work.start_models[peer] if self.checks_divergence else None
            result = mix_one(effect, work.mixed[peer], start_model, self._parameter_count)
        work.distance[peer] = np.nan if result.distance is None else result.distance
        if result.excluded_peers or result.local_diverged:
            work.diverged[peer] = result
        if result.local_diverged:
            self._trainer.reset_optimizer(peer)

    def reset_peer(self, peer: int) -> None:
        """Mark a rejoining peer for a state reset, which waits because its earlier work may still be queued."""
        self._latest.pop(peer, None)
        self._rejoining.add(peer)

    def _queue_reset_if_rejoining(self, round: int, peer: int) -> None:
        if peer in self._rejoining:
            self._rejoining.remove(peer)
            self._round_buffers(round).pending.rejoining.append(peer)

    def forwarded_neighbors(self, peer: int) -> tuple[PeerId, ...]:
        """Return the neighbors whose RelaySGD sums a peer holds when it starts."""
        return () if self._averagers is None else self._averagers[peer].forwarded_neighbors

    def losses(self, round: int) -> PeerFloats:
        """Return each peer's mean training loss in a round, or NaN for peers that did not train."""
        return self._round_buffers(round).loss

    def distances(self, round: int) -> PeerFloats:
        """Return each peer's mean squared distance to its neighbors' model shares, or NaN if it received none."""
        return self._round_buffers(round).distance

    def diverged_mixes(self, round: int) -> Mapping[int, MixResult]:
        """Return the mix results of a round that excluded diverged models, keyed by peer."""
        return self._round_buffers(round).diverged

    def share_bytes(self, round: int) -> PeerCounts:
        """Return the size in bytes of the model share that each peer sent in a round."""
        return self._round_buffers(round).bytes

    def models(self, round: int) -> torch.Tensor:
        """Return the models [peers, size] after a round. Rows of peers that did not finish it are undefined."""
        return self._round_buffers(round).mixed_matrix

    def release_round(self, round: int) -> None:
        """Release the buffers of a round. Rows that are still referenced elsewhere remain valid."""
        self._rounds.pop(round, None)
        if self._averagers is not None:
            self._averagers.release_round(round)

    def state_dict(self) -> StateTensors | None:
        """Return the in-flight vectors and metrics needed to resume the run, or None if they are too large.

        The virtual time and the averaging state are saved separately.
        """
        started_rounds = [round for round, work in self._rounds.items() if work.has_started]
        vectors = self._referenced_vectors.checkpoint_state(
            self._peers * self._trainer.layout.vector_bytes, self._rounds.keys() - started_rounds
        )
        if vectors is None:
            return None
        metrics = {name: [getattr(self._rounds[round], name) for round in started_rounds] for name in _SAVED_METRICS}
        forged_shares = {} if self._averagers is None else self._averagers.forged_shares(started_rounds)
        return {**vectors, **pack_pending_metrics(started_rounds, metrics), **forged_shares}

    def load_state_dict(self, memory: StateTensors) -> None:
        """Load the saved vectors and metrics after virtual time has been replayed up to the checkpoint."""
        self.is_replaying = False
        self._referenced_vectors.restore(memory)
        for round, metrics in unpack_pending_metrics(memory).items():
            for name in _SAVED_METRICS:
                setattr(self._rounds[round], name, metrics[name])
        if self._averagers is not None:
            self._averagers.restore_forged_shares(memory)

    def start_models(self, vectors: torch.Tensor) -> Sequence[Vector]:
        """Return the model from which each peer starts its next local training."""
        models = [self._latest.get(peer, vector) for peer, vector in enumerate(vectors)]
        for round in sorted(self._rounds, reverse=True):
            for task in self._rounds[round].pending.tasks:
                models[task.peer] = task.vector
        return models

    def _train(self, round: int, work: _RoundBuffers, tasks: list[TrainingTask]) -> None:
        if self._averagers is not None:
            for task in tasks:
                self._averagers[task.peer].retain_tree_sums(task.forwarded_neighbors)
                if task.members_changed:
                    self._averagers[task.peer].reset_for_new_members()
                if task.overlaps:
                    self._make_share(round, work, task)
            tasks = [self._with_step_correction(round, task, self._averagers[task.peer]) for task in tasks]
        for task in tasks:
            if not task.steps:
                task.out.copy_(task.vector)
        training = [task for task in tasks if task.steps]
        loss_by_peer = dict(zip((task.peer for task in training), self._trainer.train(round, training), strict=True))
        losses = [loss_by_peer.get(task.peer) for task in tasks]
        peers = [task.peer for task in tasks]
        work.loss[peers] = [np.nan if loss is None else loss for loss in losses]
        norms = stacked_norms([task.out for task in tasks]).tolist()
        for task, loss, norm in zip(tasks, losses, norms, strict=True):
            is_finite = math.isfinite(norm) and (loss is None or math.isfinite(loss))
            if not (task.may_have_diverged or is_finite):
                check_finite(round, task, loss)
            if task.overlaps and task.steps:
                assert self._averagers is not None  # overlap always requires averaging state
                self._averagers[task.peer].record_overlapped_training(task.out, task.steps)
            elif self._averagers is not None and not task.overlaps:
                self._make_share(round, work, task)

    @staticmethod
    def _with_step_correction(round: int, task: TrainingTask, averager: PeerAverager) -> TrainingTask:
        """Return a copy of a training task with the algorithm's step correction attached.

        With overlap, the peer's model share must be created first.
        """
        correction = averager.step_correction(task.vector, round)
        return replace(
            task, step_correction=correction, may_have_diverged=task.overlaps and averager.needs_divergence_check
        )

    def _make_share(self, round: int, work: _RoundBuffers, task: TrainingTask) -> None:
        """Create a peer's model share for a round and record its size in bytes."""
        assert self._averagers is not None  # otherwise the share is the trained model itself
        share = work.local_shares[task.peer], work.sent_shares[task.peer]
        work.bytes[task.peer] = self._averagers.make_share(round, task, *share)

    def _round_buffers(self, round: int) -> _RoundBuffers:
        work = self._rounds.get(round)
        if work is None:
            self.complete(round - _MAX_DEFERRED_ROUNDS)
            shape = (self._peers, self._trainer.layout.size)
            trained = torch.empty(shape, dtype=self._dtype, device=self.device)
            mixed = torch.empty_like(trained)
            loss, distance = np.full(self._peers, np.nan), np.full(self._peers, np.nan)
            rows = list(trained.unbind(0))
            local_shares, sent_shares = rows.copy(), rows.copy()
            if self._averagers is not None and not self._averagers.sends_trained_model:
                local_shares = list(torch.empty((self._peers, self._averagers.share_size), dtype=self._dtype).unbind(0))
                sent_shares = local_shares.copy()
            if self._averagers is not None and self._averagers.is_compressed:
                sent_shares = list(torch.empty((self._peers, self._averagers.share_size), dtype=self._dtype).unbind(0))
            bytes = np.full(self._peers, self.max_share_bytes, dtype=np.int64)
            start_models = [_RELEASED] * self._peers
            work = _RoundBuffers(
                rows, mixed, mixed.unbind(0), loss, distance, local_shares, sent_shares, bytes, start_models
            )
            self._rounds[round] = work
            unique_rows = {id(row): row for row in (*rows, *work.mixed, *local_shares, *sent_shares)}
            self._referenced_vectors.add(round, *unique_rows.values())
        return work


def check_finite(round: int, task: TrainingTask, loss: float | None) -> None:
    """Raise `TrainingError` if the training loss or the trained model is NaN or infinite."""
    diverged = loss is not None and not np.isfinite(loss)
    if diverged or not is_finite(task.out):
        quantity = "training loss" if diverged else "model"
        raise TrainingDiverged(
            f"the {quantity} of peer {task.peer} is NaN or infinite after round {round + 1}. Lower --lr, use --model "
            "auto, or check the data for invalid values."
        )
