"""Runs an averaging method for one peer: corrects its local steps, builds its share and mixes the received shares.

Used by live peers and by the event-driven simulation engine.
"""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace

import torch

from p2pfl.averaging.algorithm_steps import choose_recovery, skip_round
from p2pfl.averaging.algorithms.algorithm import (
    LocalResult,
    StepCorrection,
    send_trained_model,
    use_mixed_model,
)
from p2pfl.averaging.compression.named import NO_COMPRESSION
from p2pfl.averaging.method import Method
from p2pfl.averaging.mixing.divergence import parameter_element_count
from p2pfl.averaging.mixing.kernel import finite_and_norm
from p2pfl.averaging.mixing.overlap import OverlapState, add_training_update
from p2pfl.averaging.mixing.slices import join_slices
from p2pfl.averaging.mixing.tree_sums import TreeSumState, sum_tree_models
from p2pfl.averaging.peer_algorithm import PeerAlgorithm
from p2pfl.averaging.peer_compression import PeerCompression, tensors_with_prefix
from p2pfl.averaging.peer_mix import DivergenceGuard, MixInputs, MixResult, RobustCall, mix_peer
from p2pfl.averaging.shares.share import CollectedShares, ModelShare, share_layout
from p2pfl.averaging.shares.shared_tensors import SharedTensors, select_shared_tensors
from p2pfl.errors import ModelError
from p2pfl.types import PeerId, Seat
from p2pfl.vectors.layout import ModelLayout, Vector
from p2pfl.vectors.state import State
from p2pfl.vectors.wire import round_to_dtypes

_MAX_CLAIMED_WEIGHT = 1e12  # maximum weight that a peer may claim, to keep sums of shares from overflowing
_MAX_REJECTED_WEIGHT = 1e3  # the same for a rejected share, if all weights start at 1


class PeerAverager:
    """The state and per-round operations of one peer's model averaging.

    Methods must be called from one thread at a time. The order in each round is `step_correction`, `make_share`, `mix`.
    If communication overlaps with training, the order is `make_overlap_share`, `step_correction`,
    `record_overlapped_training`, `mix`.

    Attributes:
        checks_divergence: Whether diverged models are left out of the average (see `mixing.divergence`).
        excluded_peers: Peers whose models were left out of the latest average. With secure aggregation, this lists all
            contributors to the sum, because the diverged model cannot be identified.
        local_diverged: Whether the local model had diverged in the latest averaging.
        reads_in_blocks: Whether the trained model is only read, block by block, so that it can be a `BorrowedVector`.
    """

    def __init__(
        self,
        method: Method,
        layout: ModelLayout,
        *,
        seat: Seat = "0",
        seed: int = 0,
        lr: float | Callable[[int], float] = 0.0,
        prox: float = 0.0,
        examples: int = 1,
        shared: SharedTensors | None = None,
        is_masked: bool = False,
    ) -> None:
        """Set up model averaging for one peer, deferring creation of the algorithm state to the first round.

        Args:
            method: Algorithm, compressor and robust rule.
            layout: Layout of the model.
            seat: This peer's position in the member list.
            seed: Seed for the compressor's random draws, combined with the seat and the round.
            lr: Learning rate, or a function that returns the learning rate of a round.
            prox: Weight of the FedProx proximal term, or 0 to disable it.
            examples: Number of local training samples, at least 1.
            shared: Tensors that peers exchange, by default all. Methods take and return full models, but only these
                tensors are sent, averaged and tracked in the algorithm state.
            is_masked: Whether the shares are sent with secure aggregation.
        """
        self.method = method
        self.layout = layout
        self.shared = shared or select_shared_tensors(layout)
        self.shares = share_layout(self.shared.layout, method.algorithm)
        self.reads_in_blocks = method.plain and self.shared.is_full_model and not is_masked
        if is_masked or method.compressor != NO_COMPRESSION or not self.sends_trained_model:
            # Masks and compressors have their own formats, and rounding errors in a correction would accumulate.
            self.shares = self.shares.widened()
        self._size = self.shared.layout.size
        self._parameter_count = parameter_element_count(self.shared.layout)
        self.checks_divergence = not layout.digits  # digits of a secure sum can have any magnitude
        self.local_diverged = False
        self.excluded_peers: tuple[PeerId, ...] = ()
        self._fallback_model: Vector | None = None  # full model before the latest training, used as a fallback
        self._overlap = OverlapState()
        self._compression = PeerCompression(method, self.shares, seat, seed)
        self._prox = prox
        self._algorithm = PeerAlgorithm(method.algorithm, self.shared, lr, examples if method.multiplied else 1, seat)
        self._tree_sums = TreeSumState() if method.algorithm.exchange == "relay" else None
        self._latest_full_model: Vector | None = None  # latest full model, set only if some tensors are private

    @property
    def is_compressed(self) -> bool:
        return self._compression.compressor is not None

    @property
    def max_share_bytes(self) -> int:
        """The maximum size in bytes of a model share on the wire, which is exact if there is no compressor."""
        compressor = self._compression.compressor
        return self.shares.framed_bytes if compressor is None else compressor.most_bytes

    @property
    def exact_share_bytes(self) -> int | None:
        """The size in bytes of every model share on the wire, or None if a compressor determines it."""
        return None if self.is_compressed else self.max_share_bytes

    @property
    def full_model_bytes(self) -> int:
        """The size in bytes of a full model if peers send model differences, or 0 otherwise."""
        return self.shares.vector_bytes if self.method.algorithm.own_as_sent else 0

    # Steps of a round

    @property
    def sends_trained_model(self) -> bool:
        """Whether the algorithm sends the trained model itself, without transforming it."""
        return self.method.algorithm.send is send_trained_model

    @property
    def corrects_steps(self) -> bool:
        """Whether the algorithm or FedProx applies a correction to local training steps."""
        return self.method.algorithm.step_correction is not None or self._prox != 0

    def reset_for_new_members(self) -> None:
        """Reset the algorithm state if it is valid only for a fixed set of members.

        Call this first in any round in which the membership has changed.
        """
        if self.method.algorithm.balanced:
            self._algorithm.memory = None

    @property
    def forwarded_neighbors(self) -> tuple[PeerId, ...]:
        """The neighbors whose RelaySGD sums are included in the latest average."""
        return () if self._tree_sums is None else tuple(self._tree_sums.received_sums)

    def retain_tree_sums(self, peers: Collection[PeerId]) -> None:
        """Keep only the given neighbors' RelaySGD sums for the next model share, and discard the others.

        `peers` must be in seat order.
        """
        if self._tree_sums is not None:
            self._tree_sums.retain_neighbors(peers)

    def step_correction(self, model: Vector, round: int = 0) -> StepCorrection | None:
        """Return the algorithm's correction for the local steps of a round that starts from `model`, if any."""
        return self._algorithm.step_correction(model, round, self._prox)

    def make_share(
        self,
        round: int,
        before: Vector,
        after: Vector,
        steps: int,
        out: Vector | None = None,
        include_full_model: bool = False,
    ) -> ModelShare:
        """Build the model share that this peer sends to its neighbors, from the result of local training.

        Args:
            before: Model at the start of the round.
            after: Model after local training. The same as `before` if no steps were taken.
            steps: Number of local steps.
            out: Output buffer for the share. Not needed if `sends_trained_model` is true.
            include_full_model: Whether to also include the full model, for neighbors that lack the base model of a
                difference.
        """
        local = self._algorithm.record_training(round, before, after, steps)
        self._fallback_model = before
        self.store_private_tensors(after)
        local_share = local.after
        if not self.sends_trained_model:
            assert out is not None  # required unless `sends_trained_model`
            local_share = self._algorithm.write_share(out)
        if self._tree_sums is not None:
            self._tree_sums.add_received_sums(local_share)
        return self._compression.encode(round, local.before, local_share, include_full_model)

    def make_overlap_share(self, round: int, model: Vector) -> tuple[ModelShare, int]:
        """Build the model share from the model at the start of a round, so that sending can overlap with training.

        Args:
            model: Model at the start of the round. It is not copied and must not change while neighbors may still fetch
                it.

        Returns:
            The share, and the number of local steps in it that no earlier share included.
        """
        previous_model = self._algorithm.model
        if previous_model is None or (
            model.data_ptr() != previous_model.data_ptr() and not torch.equal(model, previous_model)
        ):
            self._overlap.reset()  # this peer has rejoined with another peer's model
        steps = self._overlap.unshared_steps
        share = self.make_share(round, model, model, steps)
        if self.average is not None:  # `model` is this average plus the latest training update
            self._fallback_model = self.average
        return share, steps

    def record_overlapped_training(self, after: Vector, steps: int) -> None:
        """Record the result of local training that ran during the model exchange, for the next `mix` to apply.

        Args:
            after: Model after the training. It is overwritten and may become the next model.
        """
        self._overlap.record_training(after, steps)

    @property
    def average(self) -> Vector | None:
        """The latest averaged full model, before the update from overlapped training was added."""
        return self._overlap.average

    @property
    def needs_divergence_check(self) -> bool:
        """Whether the previous round's local update has not yet been checked for divergence.

        If true, training from the current model may produce NaN.
        """
        return self._overlap.needs_divergence_check

    def decode_share(self, body: Vector, is_full_model: bool) -> Vector:
        """Decode a model share received from another peer, with NaN for elements that were not sent.

        Args:
            body: Received bytes.
            is_full_model: Whether the bytes are a full model, for an algorithm that normally sends differences.

        Raises:
            ProtocolError: If the bytes are malformed.
        """
        return self._compression.decode(body, is_full_model)

    def measure_share(self, values: Vector) -> tuple[bool, float]:
        """Return whether all values of a model share are finite, and the norm of the share.

        If shares are scaled by the sample count, the norm is that of the unscaled model.
        """
        if self.method.algorithm.counts:
            is_scaled, count = self.method.multiplied, float(values[-1])
            finite, norm = finite_and_norm(values[: self._size] if is_scaled else values)
            # Reject a weight of 0 or less, because neighbors would divide by zero.
            norm = norm / (count if is_scaled else 1) if count > 0 else math.inf
            return finite and count < _MAX_CLAIMED_WEIGHT, norm
        result = finite_and_norm(values)
        if result[0] or not self._compression.is_sparse:
            return result
        return finite_and_norm(values.nan_to_num(nan=0.0, posinf=torch.inf, neginf=-torch.inf))

    def measure_snapshot(self, model: Vector, round: int) -> tuple[bool, float]:
        """Return whether a downloaded model counts as finite, and its norm.

        The buffers of a run's first model may be infinite, as those of a quantization observer are before any step.
        """
        if round == 0 and not model[self._parameter_count :].isnan().any():
            return finite_and_norm(model[: self._parameter_count])
        return finite_and_norm(model)

    def mix(
        self,
        round_shares: CollectedShares,
        out: Vector,
        model: Vector | None = None,
        loss: Callable[[Vector], float] | None = None,
        norms: Sequence[float] = (),
    ) -> tuple[Vector, float | None]:
        """Average the local model with the model shares received in this round and return the next model.

        Args:
            round_shares: Shares of this round, with their weights.
            out: Share-sized output buffer for the average. May be one of the received shares.
            model: Output buffer for the next model. Defaults to a view of `out`, or to a new vector if some tensors are
                private.
            loss: Function that computes a model's loss on the local data, for robust rules that need it.
            norms: Results of `measure_share` for the local and the received shares, which save a pass over each.

        Returns:
            The next model, and the mean squared distance between the local model and the neighbors' models before
            averaging. The distance is None if there are no neighbors.
        """
        diverged_before = self.local_diverged
        self.excluded_peers = ()
        self.local_diverged = False
        overlapped_training = self._overlap.pop_training()
        if self._tree_sums is not None:
            distance = self._mix_tree_sums(self._tree_sums, round_shares, out)
        elif round_shares.slices is not None:
            join_slices(round_shares.slices.vectors, round_shares.own, out)
            distance = round_shares.slices.distance
        else:
            distance, self.excluded_peers, self.local_diverged = self._mix_shares(round_shares, out, loss, norms)
        if overlapped_training is not None:
            return self._add_overlapped_training(round_shares, out[: self._size], *overlapped_training, model), distance
        target = out[: self._size] if model is None or self._latest_full_model is not None else model
        recovery = choose_recovery(self.method.algorithm, diverged_before) if self.local_diverged else "update"
        if recovery == "skip":
            assert self._fallback_model is not None  # set whenever the divergence check runs
            assert self._algorithm.memory is not None
            target.copy_(self.shared.extract(self._fallback_model))
            skip_round(self._algorithm.memory)
            self._compression.memory = None
        elif recovery == "restart":
            target.copy_(out[: self._size])
            self._algorithm.memory = self._compression.memory = None
        elif self.method.algorithm.update is not use_mixed_model:
            self._algorithm.update(round_shares, out, target, self._parameter_count)
        elif target.data_ptr() != out.data_ptr():
            target.copy_(out[: self._size])
        return self._finish_round(self.merge_with_private(target, model)), distance

    def _finish_round(self, model: Vector) -> Vector:
        """Record and return the full model that the next round starts from."""
        if self.sends_trained_model:  # otherwise, the algorithm must see the rounding as part of the next training
            round_to_dtypes(self.layout, model)
        self._algorithm.model = model
        self._fallback_model = model
        self._algorithm.local_result = None
        self.store_private_tensors(model)
        return model

    def _add_overlapped_training(
        self, round_shares: CollectedShares, mixed: Vector, after: Vector, steps: int, model: Vector | None
    ) -> Vector:
        """Return the next model, which is the average plus the update from training that overlapped with the exchange.

        Args:
            mixed: Average of the shared tensors. It is retained as `average` until the next averaging.
            after: Full model after the overlapped training.
            model: Output buffer for the next model. Defaults to `after`.
        """
        assert self._algorithm.local_result is not None  # set by `make_share`
        has_diverged = not finite_and_norm(after)[0]
        if self.local_diverged or has_diverged:  # discard training that started from or produced a diverged model
            self.local_diverged = True
            self._algorithm.memory = self._compression.memory = None
            next_model = self._overlap.average = self.merge_with_private(mixed, model)
        else:
            start_model, trained = self._algorithm.local_result.before, self.shared.extract(after)
            # The private tensors of the average keep their values from before training.
            self._overlap.average = self.merge_with_private(mixed)
            self.store_private_tensors(after)
            add_training_update(mixed, start_model, trained, self._parameter_count)
            self._overlap.needs_divergence_check = True
            if self.method.algorithm.update is not use_mixed_model:
                self._algorithm.local_result = replace(self._algorithm.local_result, after=trained, steps=max(1, steps))
                self._algorithm.update(round_shares, trained, trained, self._parameter_count)
            next_model = self.merge_with_private(trained, model)
        if model is not None and next_model is not model:
            next_model = model.copy_(next_model)
        return self._finish_round(next_model)

    def _mix_shares(
        self, round_shares: CollectedShares, out: Vector, loss: Callable[[Vector], float] | None, norms: Sequence[float]
    ) -> MixResult:
        """Write the average of the local and received model shares to `out`, applying any robust rule."""
        received = self._compression.reconstruct_shares(round_shares)
        guard = None
        robust = None
        if self.checks_divergence and self._fallback_model is not None:
            trained_parameters = None
            if self._compression.replicas is not None and self._algorithm.local_result is not None:
                trained_parameters = self._algorithm.local_result.after[: self._parameter_count]
            has_only_parameters = self.shares.size == self._parameter_count and not self.is_compressed
            start_model = self.shared.extract(self._fallback_model)
            guard = DivergenceGuard(
                start_model[: self._parameter_count],
                self._revert_to_untrained_share,
                trained_parameters,
                norms if has_only_parameters else (),
                start_model[self._parameter_count :] if self._parameter_count < self._size else None,
            )
        if self.method.rule is not None:
            shared_loss = None if loss is None else lambda values: loss(self.merge_with_private(values))
            robust = RobustCall(
                self.method.rule, round_shares.round, shared_loss, max(0, len(round_shares.neighbors) - len(received))
            )
        inbox = MixInputs(
            round_shares.own,
            round_shares.own_weight + self._rejected_weight(round_shares),
            received,
            round_shares.steps,
            round_shares.parties,
            round_shares.total,
            round_shares.since,
            as_sent=self._compression.quantized_share,
            sparse=self._compression.is_sparse,
            neighbor_sum_count=len(round_shares.parties) if self.method.algorithm.counts else None,
            own_position=round_shares.own_position,
        )
        return mix_peer(inbox, out, guard, robust, self._size)

    def _rejected_weight(self, round_shares: CollectedShares) -> float:
        """Return the extra mixing weight with which the local share replaces the rejected push-sum shares."""
        if not self.method.algorithm.counts:
            return math.fsum(weight for weight, _ in round_shares.rejected)
        limit = _MAX_CLAIMED_WEIGHT if self.method.multiplied else _MAX_REJECTED_WEIGHT
        return math.fsum(
            weight * float(share[-1] / round_shares.own[-1])
            for weight, share in round_shares.rejected
            if 0 < share[-1] < limit
        )

    def _revert_to_untrained_share(self) -> Vector:
        """Revert to the model from the start of the round and return the share computed without local training."""
        assert self._fallback_model is not None  # set whenever the divergence check runs
        self.store_private_tensors(self._fallback_model)
        before = self.shared.extract(self._fallback_model)
        if self._algorithm.local_result is None or self._compression.replicas is not None:
            return before
        self._algorithm.local_result = replace(self._algorithm.local_result, after=before)
        return self._algorithm.write_share(torch.empty(self.shares.size, dtype=before.dtype))

    # Models with private tensors

    def store_private_tensors(self, model: Vector) -> None:
        if not self.shared.is_full_model:
            self._latest_full_model = model

    def merge_with_private(self, shared: Vector, out: Vector | None = None) -> Vector:
        """Return a full model that combines the given shared parameters with this peer's latest private parameters."""
        if self._latest_full_model is None:
            return shared
        out = torch.empty_like(self._latest_full_model) if out is None else out
        out.copy_(self._latest_full_model)
        self.shared.copy_into(shared, out)
        return out

    def _mix_tree_sums(self, tree_sums: TreeSumState, round_shares: CollectedShares, out: Vector) -> float | None:
        """Write the sum of the local model and the RelaySGD sums from all tree neighbors to `out`."""
        assert self._algorithm.local_result is not None  # set by `make_share`
        neighbor_shares = [values for _, values in round_shares.received]
        members = math.inf if round_shares.topology is None else round_shares.topology.nodes
        tree_sums.update(
            round_shares.own,
            list(zip(round_shares.parties, neighbor_shares, strict=True)),
            round_shares.echoing,
            round_shares.neighbors,
            members,
        )
        return sum_tree_models(self._algorithm.local_result.after, tree_sums.received_sums.values(), out)

    # Checkpoints

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Return the complete averaging state as named tensors, for checkpoints.

        Names that contain a space belong to a specific neighbor.
        """
        tensors = {f"memory/{name}": value for name, value in (self._algorithm.memory or {}).items()}
        tensors |= self._compression.state_dict()
        if self._algorithm.lr is not None:
            tensors["lr"] = torch.tensor([self._algorithm.lr], dtype=torch.float64)
        if self._tree_sums is not None:
            tensors |= {f"came from {peer}": value for peer, value in self._tree_sums.received_sums.items()}
            tensors |= {f"went to {peer}": value for peer, value in self._tree_sums.sent_sums.items()}
        if self._algorithm.local_result is not None:  # simulations may save a checkpoint in the middle of a round
            local = self._algorithm.local_result
            tensors |= {"local/before": local.before, "local/after": local.after}
            tensors["local/numbers"] = torch.tensor((int(local.steps), local.phase))
            if self._compression.quantized_share is not None:
                tensors["local/as-sent"] = self._compression.quantized_share
            if self._latest_full_model is not None:
                tensors["local/own"] = self._latest_full_model
        return tensors | self._overlap.state_dict()

    def state(self) -> State | None:
        """Return a copy of the averaging state for a checkpoint, or None if there is no state."""
        # omitted because it is model-sized
        tensors = {name: value for name, value in self.state_dict().items() if name != "average"}
        return State({name: value.clone() for name, value in tensors.items()}) if tensors else None

    def restore(self, tensors: Mapping[str, torch.Tensor], model: Vector) -> None:
        """Restore the averaging state from a checkpoint, given the model saved with it.

        Raises:
            ModelError: If the state belongs to a different algorithm or model.
        """
        expected = {
            f"memory/{name}": value.shape
            for name, value in self.method.algorithm.begin(self.shared.extract(model)).items()
        }
        if {name: value.shape for name, value in tensors.items() if name.startswith("memory/")} != expected:
            raise ModelError(
                "the saved state belongs to a different algorithm or model. Resume with the algorithm and model of "
                "the original run."
            )
        self._fallback_model = model
        self._algorithm.memory = tensors_with_prefix("memory/", tensors)
        self._compression.load_state_dict(tensors)
        self._algorithm.lr = float(tensors["lr"]) if "lr" in tensors else None
        self._algorithm.model = model
        if self._tree_sums is not None:
            self._tree_sums.received_sums = tensors_with_prefix("came from ", tensors)
            self._tree_sums.sent_sums = tensors_with_prefix("went to ", tensors)
        if "local/numbers" in tensors:
            steps, phase = tensors["local/numbers"].tolist()
            self._algorithm.local_result = LocalResult(tensors["local/before"], tensors["local/after"], steps, phase)
            self._compression.quantized_share = tensors.get("local/as-sent")
            self._latest_full_model = tensors.get("local/own")
        self._overlap.load_state_dict(tensors, model)
