"""The Ray engine, which distributes the peers of the matrix engine over the actors of a Ray cluster.

Each actor stores the models and samples of its own peers. After training, shares that cross shards go directly from
actor to actor, once per receiving actor. The driver process only coordinates, and it fetches the models only when a
checkpoint is due.

Results are bitwise identical to those of the matrix engine. The exceptions are dense topologies, fedavg, and robust
rules that process many peers together, for which a different summation order changes the rounding.

Ray sends the model and the user's functions with a serialization that can execute code, so use only trusted clusters.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch

from p2pfl.averaging.shares.shared_tensors import select_shared_tensors
from p2pfl.errors import NetworkError
from p2pfl.learning.learner import DEFAULT_RNG_LOCK
from p2pfl.runtime.worker_pool import single_threaded
from p2pfl.simulation.matrix.engine import MatrixEngine, choose_training_path, restore_learners
from p2pfl.simulation.matrix.rounds import MixReport, RoundLoop, needs_algorithm_state
from p2pfl.simulation.ray.cluster import connect_to_cluster, missing_ray_message
from p2pfl.simulation.ray.shard import Shard, make_shard_spec
from p2pfl.simulation.ray.subnetwork import ShardMembers, make_shard_topology, shard_members
from p2pfl.simulation.setup.engine_interface import (
    EvaluationMetrics,
    FinalState,
    InitialState,
    PeerFloats,
    Recorder,
    StateTensors,
)
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.setup.round_topologies import with_round_topologies
from p2pfl.simulation.state.learner_state import LearnerStateTable
from p2pfl.simulation.training.batches import steps_per_round
from p2pfl.simulation.training.blocks import group_into_blocks
from p2pfl.simulation.training.trainers import (
    allocate_learner_states,
    make_trainer,
)
from p2pfl.vectors.layout import ModelLayout

_ACTOR_START_TIMEOUT_S = 180.0  # time allowed for every actor to get a core and finish its imports
_CPU = torch.device("cpu")


class RayEngine:
    """An `Engine` that runs one Ray actor per worker in the recipe, or one per cluster core if workers is 0."""

    def __init__(self, address: str | None = None) -> None:
        """Create the engine without connecting to a cluster.

        Args:
            address: Cluster address as host:port or "auto". None starts a local cluster for the duration of the run.
        """
        self._address = address

    def objection(self, problem: Problem) -> str:
        if problem.recipe.device not in ("cpu", "auto"):
            return f"the Ray engine runs only on the CPU, but device is {problem.recipe.device}. Use --device cpu."
        if problem.recipe.attack:
            return (
                "it does not support attacks, because attackers need access to the models of all actors. "
                "Use the matrix engine (--engine matrix)."
            )
        if problem.recipe.method.algorithm.exchange == "relay":
            return (
                f"it does not support algorithm {problem.recipe.algorithm}, which forwards sums along a "
                "tree. Use the matrix engine (--engine matrix)."
            )
        return MatrixEngine().objection(problem) or missing_ray_message()

    def run(self, problem: Problem, recorder: Recorder, begin: InitialState) -> FinalState:
        """Simulate the recipe's rounds on a Ray cluster, starting at `begin.round`, and return the result.

        Raises:
            TrainingError: A loss is not finite.
            NetworkError: The cluster is unreachable or has no free cores, or an actor was lost.
            ModelError, TopologyError: The model or the topology does not support averaging.
        """
        with connect_to_cluster(self._address, problem.recipe.workers) as ray:
            actors: list[Any] = []
            try:
                return run_on_cluster(ray, actors, problem, recorder, begin)
            finally:
                for actor in actors:
                    ray.kill(actor)


class _Actor(NamedTuple):
    handle: Any  # Ray handle of a `Shard`
    peers: npt.NDArray[np.int64]  # in ascending order
    members: ShardMembers


class _Route(NamedTuple):
    """The model shares that one actor receives from another actor."""

    source: _Actor
    peers: list[int]
    rows: list[int]  # destination rows in the receiving actor


def run_on_cluster(
    ray: Any, actors: list[Any], problem: Problem, recorder: Recorder, begin: InitialState
) -> FinalState:
    """Start the actors on a connected Ray cluster and run a simulation on them.

    Raises the same errors as `RayEngine.run`, as well as Ray's own exceptions.

    Args:
        ray: The Ray module.
        actors: List to which the started actors are appended, so that the caller can stop them.
    """
    recipe = problem.recipe
    problem, adapt = with_round_topologies(problem, recorder.warn)
    dtype = torch.float64 if recipe.dtype == "float64" else torch.float32
    with DEFAULT_RNG_LOCK, single_threaded():
        module = problem.build_as(dtype)
        layout = recipe.model_layout(module)
        path, facts = choose_training_path(problem, dtype, _CPU, recorder)
        block_size = make_trainer(path, problem, dtype, _CPU).peers_per_block
        learner_state = allocate_learner_states(path, problem, module)
        begin = restore_learners(learner_state, begin, recorder)

    # Start one actor for each shard, which is a group of peers that runs on one core.
    cores = int(ray.cluster_resources().get("CPU", 1))
    shards = _assign_shards(problem, block_size, min(recipe.workers or cores, cores))
    test = ray.put(None if problem.test is None else problem.test.without_rows())
    actor_class = ray.remote(num_cpus=1, max_restarts=0, scheduling_strategy="SPREAD")(Shard)
    started = []
    for blocks in shards:
        spec = make_shard_spec(problem, blocks, path, module)
        shard_peers = np.array(spec.peers, dtype=np.int64)
        members = shard_members(problem, spec.peers)
        shard_learner_state = {name: rows.numpy()[shard_peers] for name, rows in learner_state.arrays.items()}
        actor = actor_class.remote(spec, test, members, _shard_start_state(begin, members), shard_learner_state)
        actors.append(actor)
        started.append(_Actor(actor, shard_peers, members))

    ready_futures = [actor.ready.remote() for actor in actors]
    _, late = ray.wait(ready_futures, num_returns=len(ready_futures), timeout=_ACTOR_START_TIMEOUT_S)
    if late:
        raise NetworkError(
            f"{len(late)} of {len(ready_futures)} Ray actors did not start within {_ACTOR_START_TIMEOUT_S:.0f} s. The "
            "cluster may have no free cores. Check `ray status`, or lower --workers."
        )
    ray.get(ready_futures)  # raises the error of an actor that failed to start

    backend = RayBackend(ray, started, problem, layout, learner_state, facts)
    loop = RoundLoop(problem, recorder, backend, layout, adapt)
    return loop.build_result(loop.run(begin.round))


def _shard_start_state(begin: InitialState, members: ShardMembers) -> InitialState:
    """Return the initial models and algorithm state restricted to the peers that have a row in one shard."""
    peers = list(members.peers)
    memory = {name: rows[peers].clone() for name, rows in begin.memory.items()}
    return replace(begin, vectors=None if begin.vectors is None else begin.vectors[peers].clone(), memory=memory)


class RayBackend:
    """A `RoundBackend` that executes rounds on Ray actors, each of which processes its requests in order."""

    def __init__(
        self,
        ray: Any,
        actors: Sequence[_Actor],
        problem: Problem,
        layout: ModelLayout,
        learner_state: LearnerStateTable,
        facts: dict[str, Any],
    ) -> None:
        self._ray = ray
        self._actors = actors
        self._problem = problem
        self._layout = layout
        self._learner_state = learner_state
        self._facts = facts
        self._needs_algorithm_state = needs_algorithm_state(problem.recipe)
        shared = select_shared_tensors(layout, problem.recipe.share, problem.recipe.buffers)
        self._shared_mask = shared.parameters.mask.numpy()
        self._shares_full_model = shared.is_full_model
        self._actor_by_peer = self._merge_metric(range(len(actors))).astype(np.int64)  # actor index of each peer
        self._routes: dict[int, list[list[_Route]]] = {}  # by schedule phase, then by receiving actor
        self._rows_crossing = 0  # shares sent between actors in the last round
        self._mix_futures: list[Any] = []  # futures of a mixing step that was started early
        self._is_averaged = False  # whether all peers hold the last average
        self._average: PeerFloats = np.empty(0)
        self._mean: Any = None  # reference to the last average, in the model dtype, in Ray's object store

    def train(self, round: int, then_mix: bool) -> tuple[PeerFloats, PeerFloats]:
        training = self._call_all("train", round)
        self._is_averaged, self._mix_futures = False, self._start_mixing(round) if then_mix else []
        losses, seconds = self._merge_metrics(self._ray.get(training))
        return losses, seconds

    def mix(self, round: int) -> MixReport:
        futures, self._mix_futures = self._mix_futures or self._start_mixing(round), []
        metrics, diverged = zip(*self._ray.get(futures), strict=True)
        distances, seconds, share_bytes = self._merge_metrics(metrics)
        return MixReport(distances, seconds, share_bytes, diverged)

    def norms(self) -> tuple[PeerFloats, PeerFloats]:
        trained_norms, start_norms = self._merge_metrics(
            self._ray.get(self._call_all("peer_metrics", "share_norm", "begun_norm"))
        )
        return trained_norms, start_norms

    def set_to_average(self, excluded: Sequence[int], diverged: Sequence[int]) -> None:
        problem, weights = self._problem, None
        if excluded or problem.recipe.sample_weight_fn is not None:
            weights = (
                np.ones(problem.peers) if problem.recipe.sample_weight_fn is None else problem.counts.astype(np.float64)
            )
            weights[list(excluded)] = 0
        self._compute_average(weights)
        self._ray.get(self._call_all("set_models", self._mean, diverged))
        self._is_averaged = self._shares_full_model

    def measure_consensus(self) -> tuple[float, float]:
        if not self._is_averaged:
            self._compute_average()
        shared = self._average.astype(self._layout.dtype)[self._shared_mask]
        return self._consensus_distance(before_mixing=False), float(np.linalg.norm(shared.astype(np.float64)))

    def distance_before_mixing(self) -> float:
        self._compute_average(before_mixing=True)
        return self._consensus_distance(before_mixing=True)

    def evaluate(self) -> EvaluationMetrics:
        mean_future, peer_futures = self._actors[0].handle.evaluate_mean.remote(self._mean), self._call_all("evaluate")
        loss, accuracy = map(float, self._ray.get(mean_future))
        losses, accuracies = self._merge_metrics(self._ray.get(peer_futures))
        return EvaluationMetrics(losses, accuracies, loss, accuracy, torch.from_numpy(self._average))

    def training_losses(self, block_size: int) -> None:
        return None  # an actor has only the data of its own peers

    def vectors(self, copy: bool = False) -> torch.Tensor:
        return self._gather_models("vectors")

    def trained_vectors(self) -> torch.Tensor:
        return self._gather_models("trained_vectors")

    def _gather_models(self, method: str) -> torch.Tensor:
        models = torch.empty(self._problem.peers, self._layout.size, dtype=self._layout.torch_dtype)
        for actor, future in zip(self._actors, self._call_all(method), strict=True):
            models.numpy()[actor.peers] = self._ray.get(future)
        return models

    def state_dict(self) -> StateTensors:
        state: dict[str, torch.Tensor] = {}
        for actor, future in zip(self._actors, self._call_all("memory"), strict=True):
            algorithm_state, learner_state = self._ray.get(future)
            for name, rows in algorithm_state.items():
                if name not in state:
                    state[name] = torch.from_numpy(np.empty((self._problem.peers, *rows.shape[1:]), rows.dtype))
                state[name].numpy()[actor.peers] = rows
            for name, rows in learner_state.items():
                self._learner_state.arrays[name].numpy()[actor.peers] = rows
        return {**state, **self._learner_state.checkpoint_state()}

    def summary_info(self) -> dict[str, Any]:
        nodes = len({node["NodeID"] for node in self._ray.nodes() if node["Alive"]})
        return self._facts | {"workers": len(self._actors), "nodes": nodes, "rows_crossing": self._rows_crossing}

    def _start_mixing(self, round: int) -> list[Any]:
        """Ask the actors to exchange model shares and mix them, and return futures for the results of `Shard.mix`."""
        routes = self._routes_for_round(round)
        self._rows_crossing = sum(len(route.peers) for incoming in routes for route in incoming)
        share_futures = (
            self._call_all("make_shares", round) if self._needs_algorithm_state else [None] * len(self._actors)
        )
        # Request the shares from all actors before asking any actor to mix.
        shares = [[route.source.handle.shares.remote(route.peers) for route in incoming] for incoming in routes]
        return [
            actor.handle.mix.remote(round, ready, [route.rows for route in incoming], *received)
            for actor, ready, incoming, received in zip(self._actors, share_futures, routes, shares, strict=True)
        ]

    def _routes_for_round(self, round: int) -> list[list[_Route]]:
        """Return the model shares that each actor receives in a round, and send any new topology to the actors."""
        schedule = self._problem.schedule
        phase = round % schedule.period if schedule.period else round
        if phase in self._routes:
            return self._routes[phase]
        if schedule.period is None:
            self._routes.clear()
        topology = schedule.at(phase)
        weights = self._problem.weights(topology)
        routes = self._routes[phase] = []
        for actor in self._actors:
            shard_topology = make_shard_topology(topology, weights, actor.peers, actor.members)
            actor.handle.set_topology.remote(phase, shard_topology)
            rows = np.flatnonzero(
                np.isin(shard_topology.peers, np.setdiff1d(weights[actor.peers].indices, actor.peers))
            )
            source_actors = self._actor_by_peer[shard_topology.peers[rows]]
            by_source = ((self._actors[int(each)], rows[source_actors == each]) for each in np.unique(source_actors))
            routes.append(
                [
                    _Route(source, shard_topology.peers[source_rows].tolist(), source_rows.tolist())
                    for source, source_rows in by_source
                ]
            )
        return routes

    def _compute_average(self, weights: PeerFloats | None = None, before_mixing: bool = False) -> None:
        total = np.sum(self._ray.get(self._call_all("total", weights, before_mixing)), axis=0)
        self._average = total / (self._problem.peers if weights is None else weights.sum())
        self._mean = self._ray.put(self._average.astype(self._layout.dtype))

    def _consensus_distance(self, before_mixing: bool) -> float:
        sums = self._ray.get(self._call_all("sum_squared_distances", self._mean, before_mixing))
        return float(sum(sums)) / self._problem.peers

    def _call_all(self, method: str, *arguments: Any) -> list[Any]:
        """Call a method on every Ray actor, and return the futures of the results."""
        return [getattr(actor.handle, method).remote(*arguments) for actor in self._actors]

    def _merge_metrics(self, results: Sequence[Sequence[PeerFloats]]) -> list[PeerFloats]:
        """Merge the actors' lists of metric arrays into one list of [peers] arrays."""
        return [self._merge_metric(parts) for parts in zip(*results, strict=True)]

    def _merge_metric(self, parts: Sequence[npt.ArrayLike]) -> PeerFloats:
        merged = np.empty(self._problem.peers)
        for actor, part in zip(self._actors, parts, strict=True):
            merged[actor.peers] = part
        return merged


def _assign_shards(problem: Problem, block_size: int, shards: int) -> list[list[list[int]]]:
    """Assign blocks of peers to shards so that all shards have about the same number of training steps.

    Consecutive peers stay together because they communicate the most. A block is never split.
    """
    sizes = [len(part) for part in problem.parts]
    blocks = group_into_blocks(problem.peers, block_size)
    work = np.array([sum(steps_per_round(problem.recipe, sizes[peer]) for peer in block) for block in blocks])
    middle = work.cumsum() - work / 2
    shard_by_block = (middle * shards / work.sum()).astype(int)
    assignments = [
        [block for block, assigned in zip(blocks, shard_by_block, strict=True) if assigned == shard]
        for shard in range(shards)
    ]
    return [shard_blocks for shard_blocks in assignments if shard_blocks]
