"""Implements one actor of the Ray engine, which holds a subset of the peers and their rows of the model array.

A shard trains, mixes and evaluates with the matrix engine's `ModelRows` and `WorkerTasks`, using the same blocks in the
same order. A peer's results therefore do not depend on its shard. A shard does not build topologies, but receives its
part of each one from the driver.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from typing import Any, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt
import torch
from torch import nn

from p2pfl.averaging.shares.shared_tensors import select_shared_tensors
from p2pfl.data.examples import Data, Examples
from p2pfl.data.partition import Indices
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.learning.learner import Loss, ScheduleFactory
from p2pfl.learning.modules import copy_module
from p2pfl.recipe.recipe import Recipe
from p2pfl.recipe.user_code.fresh_state import seed_worker
from p2pfl.simulation.matrix.algorithm_rows import AlgorithmRows
from p2pfl.simulation.matrix.rounds import needs_algorithm_state
from p2pfl.simulation.matrix.rows import (
    PEER_METRICS,
    SHARE_METRICS,
    DivergedPeers,
    ModelRows,
    PlainRows,
    make_metric_arrays,
)
from p2pfl.simulation.matrix.worker_tasks import WorkerTasks
from p2pfl.simulation.mixing.row_mixing import MixingMatrix
from p2pfl.simulation.ray.ship_code import PortableModule, ValueWithCode
from p2pfl.simulation.ray.subnetwork import ShardMembers, ShardTopology, make_shard_problem
from p2pfl.simulation.setup.engine_interface import InitialState, PeerFloats
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.training.trainers import allocate_learner_states
from p2pfl.vectors.layout import module_to_vector
from p2pfl.vectors.row_views import row_index

Array: TypeAlias = npt.NDArray[Any]
Arrays: TypeAlias = Mapping[str, Array]  # arrays by name, with one row per peer
Shares: TypeAlias = tuple[Array, PeerFloats]  # shares [k, share size] as received, and their `SHARE_METRICS`


@dataclass(frozen=True)
class ShardSpec:
    """The part of a problem that is serialized and sent to one shard.

    Attributes:
        peers: The shard's peers in ascending order.
        blocks: The same peers, grouped into blocks that are trained together.
        data: The dataset, with only the training samples of these peers.
        parts: Indices into these samples for every peer of the simulation. Other shards' peers have a placeholder.
        model_and_loss: The module with its initial weights, the loss function and the scheduler factory.
        of_object: See `Problem`.
    """

    recipe: Recipe
    peers: tuple[int, ...]
    blocks: tuple[tuple[int, ...], ...]
    path: str
    data: Data
    parts: tuple[Indices, ...]
    model_and_loss: ValueWithCode[tuple[PortableModule, Loss | None, ScheduleFactory | None]]
    of_object: bool = False


def make_shard_spec(problem: Problem, blocks: Sequence[Sequence[int]], path: str, module: nn.Module) -> ShardSpec:
    """Extract the data, model and settings that a shard needs to train the given blocks of peers."""
    peers = tuple(sorted(peer for block in blocks for peer in block))
    sample_indices = np.unique(np.concatenate([problem.parts[peer] for peer in peers]))
    train = problem.data.train.subset(torch.from_numpy(sample_indices)).without_rows()
    parts = [np.zeros_like(part) for part in problem.parts]  # all sizes affect the blocks, and so the rounding
    for peer in peers:
        parts[peer] = np.searchsorted(sample_indices, problem.parts[peer])
    data = replace(problem.data, train=train, test=(problem.test or train).without_rows())
    model_and_loss = ValueWithCode(
        (PortableModule(module), problem.loss, problem.scheduler), msgspec.structs.asdict(problem.recipe)
    )
    return ShardSpec(
        problem.recipe, peers, tuple(map(tuple, blocks)), path, data, tuple(parts), model_and_loss, problem.of_object
    )


class Shard:
    """A Ray actor that simulates a subset of the peers. Returned arrays have one entry per peer, in ascending order."""

    def __init__(
        self, spec: ShardSpec, test: Examples | None, members: ShardMembers, begin: InitialState, learner_state: Arrays
    ) -> None:
        """Build the shard's model rows, trainer and evaluator.

        Args:
            test: The test set on which every peer is evaluated.
            begin: The first round, and the members' initial models and algorithm state.
            learner_state: The learner state of the shard's peers.
        """
        torch.set_num_threads(1)
        recipe = spec.recipe
        seed_worker(recipe.seed, recipe.seed_for("data"))

        # Rebuild the problem for training. Its topology is a placeholder, because mixing uses `_topologies`.
        portable, loss, scheduler = spec.model_and_loss.value
        peers = len(spec.parts)
        placeholder_schedule = Schedule.from_topology(Topology("shard", 1, ()))
        names = tuple(map(str, range(peers)))
        module = portable.module
        build = partial(copy_module, portable.module)
        problem = Problem(
            recipe,
            spec.data,
            spec.parts,
            test,
            placeholder_schedule,
            build,
            loss,
            names,
            of_object=spec.of_object,
            scheduler=scheduler,
        )

        layout = recipe.model_layout(module)
        shared = select_shared_tensors(layout, recipe.share, recipe.buffers)
        self._peers = list(spec.peers)
        self._blocks = spec.blocks
        self._period = members.period
        self._shared_spans = shared.spans
        self._shared_mask = slice(None) if shared.parameters.is_full_model else shared.parameters.mask
        self._row_by_peer = {peer: row for row, peer in enumerate(members.peers)}
        local_rows = [self._row_by_peer[peer] for peer in spec.peers]
        self._local_rows = row_index(local_rows)
        self._local_ranges = _contiguous_ranges(local_rows)
        self._topologies: dict[int, ShardTopology] = {}  # keyed by schedule phase
        self._learner_state = allocate_learner_states(spec.path, problem, module)
        for name, rows in learner_state.items():
            self._learner_state.arrays[name][self._peers] = torch.tensor(rows)

        def reset_optimizer(row: int) -> None:
            self._learner_state.reset_optimizer_state(members.peers[row])

        @lru_cache(members.period or 1)
        def mixing(phase: int) -> MixingMatrix:
            topology = self._topologies[phase]
            return MixingMatrix.from_weights(
                topology.weights, topology.links, topology.dense, layout.torch_dtype, len(local_rows)
            )

        # Allocate one row of models for each member.
        models = module_to_vector(module, layout).repeat(len(members.peers), 1)
        if begin.vectors is not None:
            models.copy_(begin.vectors)
        has_algorithm_state = needs_algorithm_state(recipe)
        metric_buffer = torch.zeros(
            len(PEER_METRICS), len(models) if has_algorithm_state else peers, dtype=torch.float64
        )
        metrics = make_metric_arrays(metric_buffer, members.steps, layout.framed_bytes)
        self._rows: ModelRows
        if has_algorithm_state:
            shard_problem = make_shard_problem(problem, members, self._topologies)
            self._rows = AlgorithmRows(
                shard_problem, shared, models, members.steps, metrics, begin, models.new_zeros, reset_optimizer
            )
        else:
            arrays = [models, torch.empty_like(models)] if recipe.averages_models else [models]
            current = torch.zeros(1, dtype=torch.int64)
            self._rows = PlainRows(
                arrays, current, recipe, shared, metrics, lambda round: mixing(self._phase(round)), reset_optimizer
            )
        self._tasks = WorkerTasks(problem, spec.path, self._rows, self._learner_state, self._row_by_peer)

    def ready(self) -> bool:
        """Return True, so that the caller can wait until the actor is initialized."""
        return True

    def peer_metrics(self, *names: str) -> list[PeerFloats]:
        """Return copies of the named per-peer metrics (see `PEER_METRICS`) for the shard's peers."""
        return [self._rows.metrics[name][self._local_rows].copy() for name in names]

    def train(self, round: int) -> list[PeerFloats]:
        """Train the shard's peers for one round, and return their training losses and times in seconds.

        Raises `TrainingError` or `ModelError` if training fails.
        """
        for block in self._blocks:
            self._tasks.train(round, block)
        return self.peer_metrics("train_loss", "train_s")

    def set_topology(self, phase: int, topology: ShardTopology) -> None:
        """Store the shard's links and mixing weights for one phase of the topology schedule.

        If the schedule never repeats, only the latest phase is stored.
        """
        if self._period is None:
            self._topologies.clear()
        self._topologies[phase] = topology
        if isinstance(self._rows, PlainRows):
            self._rows.reserve(len(topology.peers), keep=len(self._peers))

    def make_shares(self, round: int) -> None:
        """Build the model shares that the shard's peers send in a round."""
        self._rows.make_shares(round, partial(self._run, round, self._local_ranges))

    def shares(self, peers: Sequence[int]) -> Shares:
        """Return copies of the given peers' model shares, and the metrics needed to check them for divergence."""
        rows = [self._row_by_peer[peer] for peer in peers]
        metrics = np.stack([self._rows.metrics[name][rows] for name in SHARE_METRICS])
        return self._rows.shares[rows].numpy(), metrics

    def mix(
        self, round: int, shares_ready: None, rows: Sequence[Sequence[int]], *received: Shares
    ) -> tuple[list[PeerFloats], DivergedPeers]:
        """Copy the model shares from other shards into `rows`, mix, and return this shard's part of a `MixReport`.

        Args:
            shares_ready: The result of `make_shares`, which is passed only so that Ray propagates its errors.
        """
        for target_rows, (shares, metrics) in zip(rows, received, strict=True):
            self._rows.shares.numpy()[target_rows] = shares
            for name, values in zip(SHARE_METRICS, metrics, strict=True):
                self._rows.metrics[name][target_rows] = values
        peers = self._topologies[self._phase(round)].peers
        self._rows.mix(round, partial(self._run, round, [(0, len(peers))]))
        excluded, reverted = (peers[diverged_rows].tolist() for diverged_rows in self._rows.diverged_peers(round))
        local_reverted = [peer for peer in reverted if peer in self._peers]
        return self.peer_metrics("neighbor_distance", "mix_s", "share_bytes"), (excluded, local_reverted)

    def set_models(self, mean: Array, diverged: Sequence[int]) -> None:
        """Copy the shared tensors of the averaged model `mean` to every peer, and reset the diverged optimizers."""
        for span in self._shared_spans:
            self._rows.models.numpy()[self._local_rows, span] = mean[span]
        for peer in diverged:
            self._learner_state.reset_optimizer_state(peer)

    def total(self, weights: PeerFloats | None, before_mixing: bool) -> PeerFloats:
        """Return the sum [size] of the shard's models, scaled by `weights` (one per peer of the network) if given."""
        rows = self._models(before_mixing)
        if weights is not None:
            local_weights = torch.from_numpy(weights[self._peers])
            rows = rows[local_weights > 0].double() * local_weights[local_weights > 0].unsqueeze(1)
        total: PeerFloats = rows.sum(dim=0, dtype=torch.float64).numpy()
        return total

    def sum_squared_distances(self, mean: Array, before_mixing: bool) -> float:
        """Return the sum of squared distances from the shard's models to `mean`, over the shared parameters only."""
        average = torch.tensor(mean)[self._shared_mask]
        return float(
            sum((row[self._shared_mask] - average).double().square().sum() for row in self._models(before_mixing))
        )

    def evaluate(self) -> list[PeerFloats]:
        """Evaluate the shard's models, and return their test losses and accuracies."""
        for low, high in self._local_ranges:
            self._tasks.evaluate(low, high)
        return self.peer_metrics("test_loss", "test_accuracy")

    def evaluate_mean(self, mean: Array) -> tuple[float, float]:
        """Return the test loss and accuracy of the averaged model."""
        return self._tasks.evaluate_model(torch.tensor(mean))

    def vectors(self) -> Array:
        """Return a copy of the shard's model vectors."""
        return self._models().numpy().copy()

    def trained_vectors(self) -> Array:
        """Return a copy of the shard's model vectors between training and mixing."""
        return self._rows.trained_models[self._local_rows].numpy().copy()

    def memory(self) -> tuple[Arrays, Arrays]:
        """Return the algorithm state and the learner state of the shard's peers."""
        algorithm = {name: rows[self._local_rows].numpy() for name, rows in self._rows.state_dict().items()}
        return algorithm, {name: rows[self._peers].numpy() for name, rows in self._learner_state.arrays.items()}

    def _models(self, before_mixing: bool = False) -> torch.Tensor:
        return (self._rows.previous_models if before_mixing else self._rows.models)[self._local_rows]

    def _phase(self, round: int) -> int:
        return round % self._period if self._period else round

    def _run(self, round: int, ranges: Sequence[tuple[int, int]], task: str) -> None:
        for low, high in ranges:
            self._rows.tasks[task](round, low, high)


def _contiguous_ranges(rows: Sequence[int]) -> list[tuple[int, int]]:
    """Group ascending row indices into contiguous (start, end) ranges."""
    cuts = [position for position in range(1, len(rows)) if rows[position] != rows[position - 1] + 1]
    return [(rows[low], rows[high - 1] + 1) for low, high in zip([0, *cuts], [*cuts, len(rows)], strict=True)]
