"""The matrix engine, which simulates synchronous rounds on one [peers, size] array of model parameters.

Peers are trained in blocks and mixed by sparse matrix products. They use the same samples, sample order and mixing
weights as live peers. Rounding differences stay within 1e-6 after one round in float32, and within 1e-10 after twenty
rounds in float64. No share is ever lost. Use the event engine to simulate time, message loss and churn.
"""

import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import Any

import numpy as np
import torch

from p2pfl.averaging.compression.named import NO_COMPRESSION
from p2pfl.averaging.mixing.divergence import parameter_element_count
from p2pfl.averaging.shares.shared_tensors import SharedTensors, select_shared_tensors
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.errors import UsageError
from p2pfl.graphs.schedule import cache_per_topology
from p2pfl.learning.devices import choose_device_for_dtype
from p2pfl.learning.learner import DEFAULT_RNG_LOCK
from p2pfl.runtime.processes import can_fork, can_train_in_fork
from p2pfl.runtime.worker_pool import Task, TaskResult, WorkerPool, available_cores, shared_zeros, single_threaded
from p2pfl.simulation.matrix.algorithm_rows import AlgorithmRows
from p2pfl.simulation.matrix.rounds import (
    EvaluationMetrics,
    MixReport,
    RoundLoop,
    mixes_with_neighbors,
    needs_algorithm_state,
    steps_per_peer,
)
from p2pfl.simulation.matrix.rows import PEER_METRICS, ModelRows, PlainRows, make_metric_arrays
from p2pfl.simulation.matrix.worker_tasks import WorkerTasks
from p2pfl.simulation.mixing.attackers import with_poisoned_labels
from p2pfl.simulation.mixing.row_mixing import MixingMatrix, columns_per_block, mean_and_spread, set_rows_to_average
from p2pfl.simulation.setup.engine_interface import FinalState, InitialState, PeerFloats, Recorder, StateTensors
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.setup.round_topologies import is_adaptive, with_round_topologies
from p2pfl.simulation.state.learner_state import LearnerStateTable
from p2pfl.simulation.state.resuming import algorithm_state
from p2pfl.simulation.training.forward_cost import forward_cost
from p2pfl.simulation.training.trainers import (
    TRAINING_PATHS,
    allocate_learner_states,
    fastest_training_path,
    group_into_blocks,
)
from p2pfl.vectors.layout import ModelLayout, module_to_vector

_TASKS_PER_WORKER = 8  # tasks per worker in each phase, for load balancing
_STEP_OVERHEAD_S = {
    "stacked": 2e-5,
    "dense": 3e-5,
    "vectorized": 2e-4,
    "learners": 3e-4,
}  # approximate overhead per step
_FLOPS_PER_CORE = 5e10  # approximate FLOP/s of one core
_MIN_PARALLEL_ROUND_S = 0.03  # minimum work per round that justifies worker processes
_MIN_PARALLEL_RUN_S = 0.5  # minimum work per run that justifies worker processes
_RUN_LOCK = threading.RLock()  # serializes runs, because each run sets the process-wide thread count


class MatrixEngine:
    """An `Engine` that simulates all peers as rows of one array, using the recipe's workers, device and dtype.

    `path` selects the training implementation from `trainers.TRAINING_PATHS`. None selects the fastest one that
    supports the model.
    """

    def __init__(self, path: str | None = None) -> None:
        self._path = path

    def objection(self, problem: Problem) -> str:
        recipe = problem.recipe
        if recipe.method.algorithm.exchange == "pairs":
            return (
                f"algorithm {recipe.algorithm} has no synchronous rounds, so only the event engine can simulate it. "
                "Use --engine event."
            )
        for setting, value in (("loss_rate", recipe.loss_rate), ("churn", recipe.churn)):
            if value:
                return (
                    f"{setting} is {value}, but only the event engine simulates message loss and churn. Use --engine "
                    "event."
                )
        if recipe.privacy is not None:
            privacy_setting = f"epsilon is {recipe.epsilon:g}" if recipe.epsilon else f"noise is {recipe.noise:g}"
            return f"{privacy_setting}, but only the event engine trains with differential privacy. Use --engine event."
        if recipe.secure and recipe.algorithm not in ("alone", "pooled"):
            return (
                f"secure is {recipe.secure}, but only the event engine simulates secure aggregation. Use --engine "
                "event."
            )
        if recipe.prox and recipe.algorithm in ("alone", "pooled"):
            return (
                f"prox is {recipe.prox:g}, but the matrix and Ray engines do not apply the proximal term to peers "
                "that never average. Remove --prox."
            )
        if recipe.method.compressor != NO_COMPRESSION and recipe.device != "cpu":
            return (
                f"compressors run only on the CPU, but device is {recipe.device}. Use --device cpu or --compressor "
                "none."
            )
        rule = recipe.method.rule
        if problem.of_object and rule is not None and rule.asks_losses:
            return (
                f"robust rule {rule.name} evaluates neighbors' models, which only the event engine supports for "
                "this model and data. Use --engine event."
            )
        empty_peer = next((peer for peer, part in enumerate(problem.parts) if not len(part)), None)
        if empty_peer is not None:
            return f"peer {problem.names[empty_peer]} has no training samples. Give every peer at least one sample."
        try:
            choose_device_for_dtype(recipe.device, recipe.dtype)
        except UsageError as error:
            return str(error)
        return ""

    def run(self, problem: Problem, recorder: Recorder, begin: InitialState) -> FinalState:
        """Simulate the recipe's rounds on this machine, starting at `begin.round`, and return the result.

        Raises:
            TrainingError: A loss is not finite, or a worker process died.
            ModelError, TopologyError: The model or the topology does not support averaging.
        """
        with _RUN_LOCK, single_threaded():
            return self._run(with_poisoned_labels(problem), recorder, begin)

    def _run(self, problem: Problem, recorder: Recorder, begin: InitialState) -> FinalState:
        recipe, (problem, adapt) = problem.recipe, with_round_topologies(problem)
        device = choose_device_for_dtype(recipe.device, recipe.dtype)
        dtype = torch.float64 if recipe.dtype == "float64" else torch.float32
        steps, cpu = steps_per_peer(problem), torch.device("cpu")
        # Building a module draws random numbers. Also, a lock that another thread holds during a fork stays locked
        # forever in the child.
        with DEFAULT_RNG_LOCK:
            module = problem.build_as(dtype)
            layout = recipe.model_layout(module)
            shared = select_shared_tensors(layout, recipe.share, recipe.buffers)
            path, facts = choose_training_path(problem, dtype, device, recorder, self._path)
            workers = 1 if device.type != "cpu" else _choose_worker_count(problem, path, layout, int(steps.sum()))
            zeros = partial(_zeros, dtype=dtype, workers=workers, device=device)
            models = zeros((problem.peers, layout.size))
            models[:] = module_to_vector(problem.build(), layout) if begin.vectors is None else begin.vectors
            metric_buffer = _zeros((len(PEER_METRICS), problem.peers), torch.float64, workers, cpu)
            metrics = make_metric_arrays(metric_buffer, steps, layout.framed_bytes)
            learner_device = cpu if path == "learners" else device
            learner_state = allocate_learner_states(
                path, problem, module, partial(_zeros, workers=workers, device=learner_device)
            )
            begin = restore_learners(learner_state, begin, recorder)
            rows: ModelRows
            if needs_algorithm_state(recipe):
                rows = AlgorithmRows(
                    problem, shared, models, steps, metrics, begin, zeros, learner_state.reset_optimizer_state
                )
            else:
                arrays = [models, zeros(models.shape)] if mixes_with_neighbors(problem) else [models]
                mixing = cache_per_topology(
                    problem.schedule, lambda topology: MixingMatrix(topology, dtype, problem.weights)
                )
                if adapt is None:
                    mixing(begin.round)  # fill the cache before the workers are forked
                current = _zeros((1,), torch.int64, workers, cpu)
                rows = PlainRows(
                    arrays,
                    current,
                    parameter_element_count(shared.layout),
                    metrics,
                    mixing,
                    learner_state.reset_optimizer_state,
                )
            facts |= {"workers": workers, "device": str(device)}
            backend = LocalBackend(problem, path, rows, shared, learner_state, zeros((layout.size,)), workers, facts)
        with backend.workers:
            loop = RoundLoop(problem, recorder, backend, layout.framed_bytes, adapt)
            done = loop.run(begin.round)
        return loop.build_result(done)


def choose_training_path(
    problem: Problem, dtype: torch.dtype, device: torch.device, recorder: Recorder, requested_path: str | None = None
) -> tuple[str, dict[str, Any]]:
    """Choose the training implementation, and return its name and a description for the run summary.

    Warns if the model requires the slow implementation, which trains one peer at a time.
    """
    path, reason = (requested_path, "") if requested_path is not None else fastest_training_path(problem, dtype, device)
    if path == "learners" and reason:
        recorder.warn(f"peers are trained one at a time, which is slower than batched training: {reason}")
    return path, {"path": path, "path_is": TRAINING_PATHS[path], "why": reason}


def restore_learners(learner_state: LearnerStateTable, begin: InitialState, recorder: Recorder) -> InitialState:
    """Restore the learners' state from a checkpoint, and return `begin` with only the algorithm state left.

    Raises `ModelError` if the saved state does not match the learners.
    """
    learner_state.restore(begin.memory)
    if learner_state.warning:
        recorder.warn(learner_state.warning)
    return replace(begin, memory=algorithm_state(begin.memory))


class LocalBackend:
    """A `RoundBackend` that executes rounds in local worker processes, which share all arrays.

    Attributes:
        workers: The forked worker processes, as a context manager that stops them on exit.
    """

    def __init__(
        self,
        problem: Problem,
        path: str,
        rows: ModelRows,
        shared: SharedTensors,
        learner_state: LearnerStateTable,
        mean: torch.Tensor,
        workers: int,
        facts: dict[str, Any],
    ) -> None:
        """Split the work into tasks and fork the workers. `mean` [size] is shared memory for the averaged model."""
        self._problem, self._rows, self._learner_state, self._mean, self._facts = (
            problem,
            rows,
            learner_state,
            mean,
            facts,
        )
        self._is_pinned = path == "learners"  # a learner stays in the worker that created it
        shared_mask = None if shared.parameters.is_full_model else shared.parameters.mask.to(mean.device)
        tasks, peers = WorkerTasks(problem, path, rows, learner_state), problem.peers
        if tasks.block_size > 1:
            blocks = group_into_blocks(problem.counts.tolist(), tasks.block_size)
        else:
            block_size = max(1, peers // (_TASKS_PER_WORKER * workers))
            blocks = [list(range(low, min(low + block_size, peers))) for low in range(0, peers, block_size)]
        self._row_ranges = _split_range(peers, _TASKS_PER_WORKER * workers if workers > 1 else 1)
        width = columns_per_block(peers)
        columns = _split_range(-(-len(mean) // width), 2 * workers if workers > 1 else 1)
        self._column_ranges = [(low * width, min(high * width, len(mean))) for low, high in columns]
        self._block_count = len(blocks)
        # These functions must not refer to `self`, because a reference cycle would keep the arrays alive after the run.
        methods: dict[str, Callable[..., TaskResult]] = {
            "train": lambda round, block: tasks.train(round, blocks[block]),
            "level": partial(_average_columns, problem, rows),
            "measure": lambda before, low, high: mean_and_spread(
                rows.previous_models if before else rows.models, mean, low, high, shared_mask
            ),
            "evaluate": tasks.evaluate,
            "evaluate_mean": lambda: tasks.evaluate_model(mean),
        }
        self.workers = WorkerPool({**methods, **rows.tasks}, workers)

    def train(self, round: int, then_mix: bool) -> tuple[PeerFloats, PeerFloats]:
        self.workers.run_tasks(
            [("train", (round, block)) for block in range(self._block_count)], pinned=self._is_pinned
        )
        return self._copy_metric("train_loss"), self._copy_metric("train_s")

    def mix(self, round: int) -> MixReport:
        def run(phase: str) -> None:
            if is_adaptive(self._problem.recipe):  # only this process knows the round's graph
                self._rows.tasks[phase](round, 0, self._problem.peers)
            else:
                self.workers.run_tasks([(phase, (round, low, high)) for low, high in self._row_ranges])

        self._rows.make_shares(round, run)
        self._rows.mix(round, run)
        distances, seconds, share_bytes = map(self._copy_metric, ("neighbor_distance", "mix_s", "share_bytes"))
        return MixReport(distances, seconds, share_bytes, [self._rows.diverged_peers(round)])

    def norms(self) -> tuple[PeerFloats, PeerFloats]:
        return self._copy_metric("share_norm"), self._copy_metric("begun_norm")

    def set_to_average(self, excluded: Sequence[int]) -> None:
        for peer in excluded:
            self._learner_state.reset_optimizer_state(peer)
        self.workers.run_tasks([("level", (low, high, *excluded)) for low, high in self._column_ranges])

    def measure_consensus(self) -> tuple[float, float]:
        return self._measure(before_mixing=False)

    def distance_before_mixing(self) -> float:
        return self._measure(before_mixing=True)[0]

    def evaluate(self) -> EvaluationMetrics:
        tasks: list[Task] = [("evaluate_mean", ()), *(("evaluate", rows) for rows in self._row_ranges)]
        loss, accuracy = self.workers.run_tasks(tasks)[0]
        # Measuring the distance to a known optimum at full precision requires float64, which some GPUs lack.
        average = self._mean if self._problem.objective is None else self.vectors().mean(dim=0, dtype=torch.float64)
        return EvaluationMetrics(
            self._copy_metric("test_loss"), self._copy_metric("test_accuracy"), loss, accuracy, average
        )

    def vectors(self, copy: bool = False) -> torch.Tensor:
        return self._rows.models.to("cpu", copy=copy)

    def trained_vectors(self) -> torch.Tensor:
        return self._rows.trained_models

    def state_dict(self) -> StateTensors:
        return {**self._rows.state_dict(), **self._learner_state.checkpoint_state()}

    def summary_info(self) -> dict[str, Any]:
        return self._facts

    def _measure(self, before_mixing: bool) -> tuple[float, float]:
        partial_sums = self.workers.run_tasks(
            [("measure", (int(before_mixing), low, high)) for low, high in self._column_ranges]
        )
        squared_distance, squared_norm = np.array(partial_sums, dtype=np.float64).sum(axis=0)
        return float(squared_distance) / self._problem.peers, float(np.sqrt(squared_norm))

    def _copy_metric(self, name: str) -> PeerFloats:
        return self._rows.metrics[name].numpy().copy()


def _average_columns(problem: Problem, rows: ModelRows, begin: int, end: int, *excluded: int) -> TaskResult:
    """Set columns `begin` to `end` of every model to the exact average, excluding the peers in `excluded`."""
    weights = None
    if problem.recipe.sample_weight_fn is not None:
        weights = torch.from_numpy(problem.counts / problem.counts.sum()).to(rows.models)
    if excluded:
        weights = rows.models.new_ones(problem.peers) if weights is None else weights
        weights[list(excluded)] = 0
        weights /= weights.sum()
    set_rows_to_average(rows.models, begin, end, weights)
    return ()


def _choose_worker_count(problem: Problem, path: str, layout: ModelLayout, steps: int) -> int:
    """Return the number of worker processes to use, which is 1 if forking is unsafe or not worth the overhead."""
    requested = problem.recipe.workers
    max_workers = min(requested or available_cores(), problem.peers)
    uses_autograd = path not in ("dense", "stacked")
    if max_workers == 1 or not (can_train_in_fork() if uses_autograd else can_fork()):
        return 1
    if requested:
        return max_workers
    if isinstance(problem.data.train, LazyExamples):  # the Dataset may have open files, or workers of its own
        return 1
    step_s = _STEP_OVERHEAD_S[path] + 6 * problem.recipe.batch_size * layout.size / _FLOPS_PER_CORE
    if uses_autograd:  # convolutions and sequence models use each parameter many times
        step_s += forward_cost(problem, layout.torch_dtype).seconds
    round_s = steps * step_s
    return (
        max_workers
        if round_s >= _MIN_PARALLEL_ROUND_S and round_s * problem.recipe.rounds >= _MIN_PARALLEL_RUN_S
        else 1
    )


def _zeros(shape: Sequence[int], dtype: torch.dtype, workers: int, device: torch.device) -> torch.Tensor:
    """Allocate a zero tensor, in shared memory if there are several worker processes."""
    return shared_zeros(shape, dtype) if workers > 1 else torch.zeros(tuple(shape), dtype=dtype, device=device)


def _split_range(count: int, max_ranges: int) -> list[tuple[int, int]]:
    """Split `range(count)` into at most `max_ranges` non-empty (start, end) ranges of nearly equal length."""
    ends = np.linspace(0, count, min(max_ranges, count) + 1).astype(int).tolist()
    return list(pairwise(ends))
