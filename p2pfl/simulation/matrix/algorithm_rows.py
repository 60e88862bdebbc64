"""Runs a decentralized algorithm for all peers together: it builds shares, mixes them, and updates models and state.

The formulas are the same as for a single peer. See `averaging.algorithm_steps`.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import TypeAlias

import numpy as np
import torch

from p2pfl.averaging.algorithm_steps import (
    choose_recovery,
    compute_step_correction,
    rescale_memory,
    skip_round,
    store_velocity,
    update_models,
    write_shares,
)
from p2pfl.averaging.algorithms.algorithm import Algorithm, LocalResult, send_trained_model
from p2pfl.averaging.algorithms.fedprox import proximal_shrink_factor
from p2pfl.averaging.compression.encoding import ShareCodec
from p2pfl.averaging.compression.named import make_compressor
from p2pfl.averaging.mixing.divergence import parameter_element_count
from p2pfl.averaging.peer_mix import DivergenceGuard, RobustCall, mix_peer
from p2pfl.averaging.shares.share import share_layout
from p2pfl.averaging.shares.shared_tensors import SharedTensors
from p2pfl.errors import ModelError
from p2pfl.runtime.worker_pool import TaskResult
from p2pfl.simulation.matrix.compression_rows import CompressionRows
from p2pfl.simulation.matrix.mixing_choice import choose_mixing
from p2pfl.simulation.matrix.overlap_rows import OverlapRows, nonfinite_rows
from p2pfl.simulation.matrix.rows import MetricArrays, ModelRows, RunPhase, TrainingRows, row_norms
from p2pfl.simulation.matrix.tree_sum_rows import TreeSumRows
from p2pfl.simulation.mixing.mass_check import check_sums_preserved
from p2pfl.simulation.mixing.strategies import MixedBlock, peer_loss_function
from p2pfl.simulation.setup.engine_interface import InitialState, PeerCounts, StateTensors
from p2pfl.simulation.setup.problem import Problem
from p2pfl.vectors.row_views import copy_rows, row_index, row_views, select_rows

ZerosFactory: TypeAlias = Callable[[Sequence[int]], torch.Tensor]  # allocates shared zeros in the model dtype

_INIT_CHUNK_ELEMENTS = 1 << 16  # model elements per chunk when the algorithm state is initialized


class AlgorithmRows(ModelRows):
    """The models and algorithm state of peers that need more than plain averaging, with one row per peer."""

    def __init__(
        self,
        problem: Problem,
        shared: SharedTensors,
        models: torch.Tensor,
        steps: PeerCounts,
        metrics: MetricArrays,
        begin: InitialState,
        zeros: ZerosFactory,
        reset_optimizer: Callable[[int], None],
    ) -> None:
        """Allocate the arrays that the algorithm needs. This must happen before the workers start.

        See `ModelRows` for `metrics` and `reset_optimizer`.

        Args:
            shared: The shared tensors of a model. The algorithm operates only on these.
            models: Initial models [peers, size], which every round updates in place.
            steps: Local steps [peers] in a round with training.
            begin: The first round, and the saved state if the run is resumed.

        Raises:
            ModelError: The saved state belongs to a different algorithm.
        """
        recipe = problem.recipe
        schedule = problem.schedule
        peers = problem.peers
        algorithm = self.algorithm = recipe.method.algorithm
        layout = share_layout(shared.layout, algorithm)
        self._full_models = models
        self._shared = shared
        self._models = shared.extract(models)
        self._size = shared.layout.size
        self._timetable = recipe.timetable
        self._has_all_peers = problem.whole
        self._steps = torch.from_numpy(steps).to(models).unsqueeze(1)
        self._radius = problem.radius if algorithm.spectral else 0.0
        self._seats = problem.seats
        self._lr_at = recipe.lr_at
        self._prox = recipe.proximal_step_weight

        # The algorithm's state, such as momentum, has one row per peer.
        initial_memory = algorithm.begin(torch.zeros_like(self._models[:1]))
        self._memory = {name: zeros((peers, value.shape[1])) for name, value in initial_memory.items()}
        # everything that checkpoints store
        self._checkpoint_arrays = {f"memory/{name}": rows for name, rows in self._memory.items()}
        self._lr: torch.Tensor | None = None  # [peers, 1] learning rate by which the state is scaled, if it varies
        if algorithm.rescale is not None and recipe.lr_schedule != "constant":
            self._lr = self._checkpoint_arrays["lr"] = zeros((peers, 1)).fill_(recipe.lr_at(begin.round))

        share_compressor = make_compressor(recipe.method.compressor, layout)
        # The rows hold the exact local shares, then the shares as received (if compressed), then the forged Byzantine
        # shares.
        self._honest_row_count = peers if share_compressor is None else 2 * peers
        forged_row_count = peers if recipe.attack else 0
        self._vectors = zeros((self._honest_row_count + forged_row_count, layout.size))
        self._local_shares = self._vectors[:peers]
        self._sent_shares = self._vectors[self._honest_row_count - peers : self._honest_row_count]
        metrics["share_bytes"][:] = layout.framed_bytes
        self._compression: CompressionRows | None = None
        if share_compressor is not None:
            if algorithm.own_as_sent:  # all peers know each other's initial models
                self._checkpoint_arrays["replica"] = self._sent_shares.copy_(self._models)
            has_saved_state = begin.round > 0 and bool(begin.memory)
            first_round = None if has_saved_state else begin.round
            encoding = ShareCodec(share_compressor, algorithm.own_as_sent, recipe.seed)
            self._compression = CompressionRows(encoding, problem.seats, self._sent_shares, first_round, zeros)
            self._checkpoint_arrays |= {f"sender/{name}": rows for name, rows in self._compression.memory.items()}

        uses_tree_sums = algorithm.exchange == "relay"
        # If a share starts with the trained model, peers train directly in the share buffer.
        self._in_place = (
            not uses_tree_sums and not recipe.overlap and shared.is_full_model and _sends_trained_model_first(algorithm)
        )
        self.trained = self._local_shares[:, : self._size] if self._in_place else zeros((peers, shared.model.size))
        # Non-contiguous shared tensors are gathered into copies, which `build_shares` and `average` keep up to date.
        self._is_noncontiguous = len(shared.spans) > 1
        if self._is_noncontiguous:
            self._models = zeros(self._models.shape).copy_(self._models)
            self._trained_shared = zeros(self._models.shape)
        else:
            self._trained_shared = shared.extract(self.trained)

        self._overlap: OverlapRows | None = None
        if recipe.overlap:
            self._overlap = OverlapRows(models, shared, self._steps, metrics, zeros)
        self._tree_sums: TreeSumRows | None = None
        if uses_tree_sums:
            tree = schedule.at(0)
            self._checkpoint_arrays["came"] = zeros((len(tree.links), layout.size))
            self._tree_sums = TreeSumRows(tree, self._checkpoint_arrays["came"], self._trained_shared)

        self._parameter_count = parameter_element_count(shared.layout)
        self._rule = recipe.method.rule
        mixing_setup = choose_mixing(problem, share_compressor, self._vectors, self._size, self._merge_with_private)
        super().__init__(metrics, mixing_setup.mixing, reset_optimizer)
        self._checks_divergence = not uses_tree_sums and mixing_setup.attackers is None
        self._excludes_diverged = self._rule is None
        self._mixer = self._tree_sums or mixing_setup.mixer
        self._sparse = mixing_setup.sparse
        self._attackers = mixing_setup.attackers
        self._losses = mixing_setup.losses
        # Sample counts by which each peer's push-sum state is scaled. See `push_sum`.
        self._sample_counts: torch.Tensor | None = None
        if recipe.method.multiplied:
            self._sample_counts = torch.from_numpy(problem.counts).to(models).unsqueeze(1)
        self._restore(begin.memory)

    def _merge_with_private(self, peers: torch.Tensor, shared: torch.Tensor) -> torch.Tensor:
        """Build full models from the given shared values and each peer's locally trained private tensors."""
        if self._shared.is_full_model:
            return shared
        models = (self.trained if self._overlap is None else self._full_models)[peers]
        self._shared.copy_into(shared, models)
        return models

    def _restore(self, memory: StateTensors) -> None:
        """Restore the algorithm state of a resumed run, or initialize it from the models if `memory` is empty."""
        if self._overlap is not None:
            memory = self._overlap.restore(memory)
        if not memory:
            chunk_size = max(1, _INIT_CHUNK_ELEMENTS // self._size)
            for first in range(0, len(self._models), chunk_size):
                rows = slice(first, first + chunk_size)
                for name, value in self.algorithm.begin(self._models[rows]).items():
                    self._memory[name][rows] = (
                        value if self._sample_counts is None else value * self._sample_counts[rows]
                    )
            return
        if self._attackers is not None:
            memory = self._attackers.restore(memory)
        if _shapes(memory) != _shapes(self._checkpoint_arrays):
            raise ModelError(
                "the checkpoint contains the state of a different algorithm. Resume with the original algorithm, or "
                "start a new run."
            )
        for name, values in self._checkpoint_arrays.items():
            values.copy_(memory[name])

    @property
    def models(self) -> torch.Tensor:
        return self._full_models

    @property
    def trained_models(self) -> torch.Tensor:
        return self.trained

    @property
    def shares(self) -> torch.Tensor:
        return self._sent_shares

    @property
    def tasks(self) -> Mapping[str, Callable[[int, int, int], TaskResult]]:
        return {
            "share": self.build_shares,
            "relay": self.forward_tree_sums,
            "weigh": self.record_norms,
            "average": self.average,
        }

    def make_shares(self, round: int, run: RunPhase) -> None:
        is_trained_model = self._in_place and self.algorithm.send is send_trained_model and self._compression is None
        if not (is_trained_model and self._timetable.at(round).trains):
            run("share")
        run("weigh" if self._tree_sums is None else "relay")
        if self._attackers is not None:  # runs in the main process, which holds the attackers' state
            self._vectors[self._honest_row_count :] = self._attackers.forge_shares(round, self._local_shares)

    def mix(self, round: int, run: RunPhase) -> None:
        run("average")
        conserves = __debug__ and self.algorithm.exchange == "push" and self._has_all_peers
        if conserves and not self._check_divergence(
            round, 0, len(self._local_shares)
        ):  # replacing a diverged model changes the sums
            check_sums_preserved(self._local_shares, torch.cat((self._memory["sum"], self._memory["mass"]), 1))

    def state_dict(self) -> StateTensors:
        state = {name: rows.cpu().clone() for name, rows in self._checkpoint_arrays.items()}
        if self._overlap is not None:
            state |= self._overlap.state_dict()
        return state if self._attackers is None else state | self._attackers.state_dict()

    # Training

    @contextmanager
    def training(self, round: int, rows: Sequence[int]) -> Iterator[TrainingRows]:
        """Copy the selected peers' models into `trained`, and yield them with the algorithm's step correction."""
        index = row_index(rows)
        is_view = isinstance(index, slice)  # a slice gives views, whereas a list gives copies to write back
        models = select_rows(self._full_models, index)
        copy_rows(self._full_models, self.trained, index)
        memory = {name: select_rows(array, index) for name, array in self._memory.items()}
        lr = self._lr_at(round)
        if self._lr is not None and bool((self._lr[index] != self._lr.new_tensor(lr)).any()):
            rescale_memory(self.algorithm, self._shared.extract(models), memory, lr / self._lr[index])
            self._lr[index] = lr
            if not is_view:  # write the modified copies back
                for name, values in memory.items():
                    self._memory[name][index] = values
        shrink_factor = proximal_shrink_factor(lr, self._prox)
        correction, velocity = compute_step_correction(self.algorithm, memory, models, shrink_factor, self._shared)
        yield row_views(self.trained, index), correction
        store_velocity(velocity, None if correction is None else correction.velocity, self._shared)
        for name, values in memory.items():
            if values is velocity and not is_view:
                self._memory[name][index] = values

    # Sharing

    def build_shares(self, round: int, begin: int, end: int) -> TaskResult:
        """Build the model shares of peers `begin` to `end`, and compress them if a compressor is set."""
        if not self._timetable.at(round).trains:
            self.trained[begin:end] = self._full_models[begin:end]
        if self._is_noncontiguous:
            self._trained_shared[begin:end] = self._shared.extract(self.trained[begin:end])
        if self._overlap is not None:
            self._local_shares[begin:end] = self._models[begin:end]
        elif self.algorithm.send is not send_trained_model or not self._in_place:
            write_shares(self.algorithm, *self._local_state(round, begin, end), self._local_shares[begin:end])
        if self._tree_sums is not None:
            self._tree_sums.add_received_sums(self._local_shares[begin:end], begin, end)
        if self._compression is not None:
            sizes = self._compression.encode(round, begin, end, self._models, self._local_shares)
            self.metrics["share_bytes"][begin:end] = sizes
        return ()

    def forward_tree_sums(self, round: int, begin: int, end: int) -> TaskResult:
        """Update the RelaySGD sums on the tree links of peers `begin` to `end`."""
        assert self._tree_sums is not None  # checked by `make_shares`
        self._tree_sums.update_link_sums(self._local_shares, begin, end)
        return ()

    def record_norms(self, round: int, begin: int, end: int) -> TaskResult:
        """Record the norms of the shared models and start-of-round models of peers `begin` to `end`."""
        rows = slice(begin, end)
        if self._overlap is not None:
            self._overlap.record_share_steps(begin, end)
        count = self._parameter_count
        shares = select_rows(self._sent_shares, rows)
        start_models = self._fallback_models(rows)
        if self._sparse:
            shares = torch.where(shares[:, :count].isnan(), start_models[:, :count], shares[:, :count])
        norms = row_norms(shares, count)
        if self.algorithm.counts:
            with np.errstate(all="ignore"):
                norms /= self._sent_shares[rows, -1].cpu().numpy()
        if self.algorithm.own_as_sent:
            norms = np.maximum(norms, row_norms(select_rows(self._trained_shared, rows), count))
        self.metrics["share_norm"][rows] = norms
        self.metrics["begun_norm"][rows] = row_norms(start_models, count)
        return ()

    # Mixing

    def average(self, round: int, begin: int, end: int) -> TaskResult:
        """Mix the model shares for peers `begin` to `end`, and update their models and algorithm state."""
        start_time = time.perf_counter()
        first, last = end, begin  # the range of the mixed peers, which is empty so far
        for block in self._mixer(round, begin, end):
            fallback_models = self._remix_diverged_block(round, block)
            recoveries = {
                peer: choose_recovery(self.algorithm, bool(self.metrics["fell_back"][peer])) for peer in fallback_models
            }
            memories = {peer: self._copy_peer_memory(peer) for peer in fallback_models if recoveries[peer] == "skip"}
            self.metrics["fell_back"][block.begin : block.end] = 0
            self._update(round, block)
            for peer, model in fallback_models.items():
                if recoveries[peer] == "skip":
                    skip_round(memories[peer])
                    self._overwrite_peer(peer, self._shared.extract(model), memories[peer])
                elif recoveries[peer] == "restart":
                    self._overwrite_peer(peer, block.mixed[peer - block.begin, : self._size])
                self._revert_local_training(peer, model)
            self.metrics["neighbor_distance"][block.begin : block.end] = block.distances
            first = min(first, block.begin)
            last = block.end
        if first < last:
            self.metrics["mix_s"][first:last] = (time.perf_counter() - start_time) / (last - first)
        return ()

    def _update(self, round: int, block: MixedBlock) -> None:
        """Compute the next models and algorithm state of a block of peers from their mixed shares."""
        rows = slice(block.begin, block.end)
        local_shares = (
            select_rows(self._sent_shares, rows)
            if self.algorithm.own_as_sent
            else select_rows(self._local_shares, rows)
        )
        local, memory = self._local_state(round, block.begin, block.end)
        mixed = block.mixed
        if self._overlap is not None:
            if self._timetable.at(round).trains:
                self._overlap.add_training_updates(mixed, local.before, local.after, block.begin)
                mixed = local.after
            else:
                self._overlap.finish(block.begin, block.end)
        update_models(
            self.algorithm, local, local_shares, mixed, memory, select_rows(self._models, rows), self._parameter_count
        )
        if not self._shared.is_full_model:
            self._shared.copy_private(self.trained[rows], self._full_models[rows])
            self._shared.copy_into(select_rows(self._models, rows), self._full_models[rows])

    # Diverged models (see `averaging.peer_mix`)

    def _remix_diverged_block(self, round: int, block: MixedBlock) -> dict[int, torch.Tensor]:
        """Mix a block of peers again without diverged models, and return a fallback model for each diverged peer."""
        fallback_models: dict[int, torch.Tensor] = {}
        if self._overlap is not None and self._timetable.at(round).trains:
            nonfinite_peers = [block.begin + row for row in nonfinite_rows(self.trained[block.begin : block.end])]
            fallback_models = {peer: self._full_models[peer].clone() for peer in nonfinite_peers}
        for peer in self._check_divergence(round, block.begin, block.end):
            if self._mix_without_diverged(round, peer, block):
                fallback_model = (
                    self._full_models[peer] if self._overlap is None else self._overlap.fallback_models(peer)
                )
                fallback_models[peer] = fallback_model.clone()
        return fallback_models

    def _fallback_models(self, rows: slice) -> torch.Tensor:
        """Return the shared tensors of the models to which peers revert if their training diverges."""
        return (
            select_rows(self._models, rows)
            if self._overlap is None
            else self._shared.extract(self._overlap.fallback_models(rows))
        )

    def _mix_without_diverged(self, round: int, peer: int, block: MixedBlock) -> bool:
        """Mix one peer's shares again without diverged models, and return whether its own model diverged."""
        local, memory = self._local_state(round, peer, peer + 1)
        before = self._fallback_models(slice(peer, peer + 1))

        def untrained_share() -> torch.Tensor:
            share = torch.empty_like(self._local_shares[:1])
            write_shares(self.algorithm, replace(local, after=before), memory, share)
            return share[0].cpu()

        # Collect the shares as a live peer would see them.
        sends_differences = self.algorithm.own_as_sent
        own_shares = self._sent_shares if sends_differences else self._local_shares
        inbox = self._mix_inputs(round, peer, own_shares[peer])
        is_rounded = self._compression is not None and not sends_differences and not self._sparse
        inbox = inbox._replace(
            as_sent=self._sent_shares[peer].cpu() if is_rounded else None,
            sparse=self._sparse,
            neighbor_sum_count=len(inbox.received) if self.algorithm.counts else None,
        )

        # The guard detects diverged models by comparing them with the start of the round.
        trained = self._trained_shared[peer, : self._parameter_count].cpu() if sends_differences else None
        start_parameters = before[0, : self._parameter_count].cpu().clone()
        guard = DivergenceGuard(start_parameters, untrained_share, trained)

        robust = None if self._rule is None else RobustCall(self._rule, round, peer_loss_function(self._losses, peer))
        mixed = torch.empty_like(inbox.own)
        result = mix_peer(inbox, mixed, guard, robust, self._size)
        block.mixed[peer - block.begin] = mixed
        block.distances[peer - block.begin] = np.nan if result.distance is None else result.distance
        return result.local_diverged

    def _copy_peer_memory(self, peer: int) -> StateTensors:
        return {name: rows[peer].clone() for name, rows in self._memory.items()}

    def _overwrite_peer(self, peer: int, model: torch.Tensor, memory: StateTensors | None = None) -> None:
        """Overwrite the shared tensors of a peer's next model and its algorithm state, which is reset by default."""
        self._models[peer] = model
        if memory is None:
            memory = {name: rows[0] for name, rows in self.algorithm.begin(self._models[peer : peer + 1]).items()}
        for name, value in memory.items():
            self._memory[name][peer] = value
        if self._compression is not None:
            self._compression.reset_peer(peer, self._models[peer])

    def _revert_local_training(self, peer: int, before: torch.Tensor) -> None:
        """Reset the optimizer and restore the private tensors of a peer whose model has diverged."""
        self.metrics["fell_back"][peer] = 1
        self._reset_optimizer(peer)
        self._shared.copy_private(before, self._full_models[peer])
        self._shared.copy_into(self._models[peer], self._full_models[peer])
        if self._overlap is not None:
            self._overlap.discard_training(peer)

    def _local_state(self, round: int, begin: int, end: int) -> tuple[LocalResult, dict[str, torch.Tensor]]:
        """Return the local training results and the algorithm state of peers `begin` to `end`."""
        rows = slice(begin, end)
        phase = round % self.algorithm.mixes
        local = LocalResult(
            select_rows(self._models, rows),
            select_rows(self._trained_shared, rows),
            select_rows(self._steps, rows),
            phase,
            self._radius,
            round,
            self._seats[rows],
        )
        return local, {name: select_rows(array, rows) for name, array in self._memory.items()}


def _shapes(memory: StateTensors) -> dict[str, tuple[int, ...]]:
    return {name: tuple(values.shape) for name, values in memory.items()}


def _sends_trained_model_first(algorithm: Algorithm) -> bool:
    """Return whether the first tensor that an algorithm sends is the unmodified trained model."""
    x, trained_x = torch.zeros(1), torch.zeros(1)
    return algorithm.send(LocalResult(x, trained_x, 1), algorithm.begin(x))[0] is trained_x
