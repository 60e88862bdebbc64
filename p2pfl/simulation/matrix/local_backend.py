"""Executes the phases of the matrix engine's rounds as tasks, in this process or in workers that share all arrays."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from multiprocessing.connection import Connection
from typing import Any

import msgspec
import numpy as np
import torch

from p2pfl.averaging.shares.shared_tensors import SharedTensors
from p2pfl.learning.devices import is_gpu
from p2pfl.learning.precision import full_float32_precision
from p2pfl.recipe.user_code.loading import PLUGIN_SETTINGS
from p2pfl.recipe.user_code.objects import collect_custom_functions
from p2pfl.runtime.processes import can_train_in_fork
from p2pfl.runtime.shared_memory import SharedArena
from p2pfl.runtime.worker_pool import Task, TaskMethods, TaskResult, WorkerPool, serve_tasks
from p2pfl.simulation.matrix.rounds import MixReport
from p2pfl.simulation.matrix.rows import ModelRows
from p2pfl.simulation.matrix.worker_plan import WorkerPlan
from p2pfl.simulation.matrix.worker_tasks import WorkerTasks
from p2pfl.simulation.mixing.row_mixing import columns_per_block, mean_and_spread, set_rows_to_average
from p2pfl.simulation.setup.engine_interface import EvaluationMetrics, PeerCounts, PeerFloats, StateTensors
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.setup.round_topologies import is_adaptive
from p2pfl.simulation.state.learner_state import LearnerStateTable
from p2pfl.simulation.state.one_model import have_equal_buffers, is_repeated, repeat_if_equal, stored_rows
from p2pfl.simulation.training.blocks import group_into_blocks
from p2pfl.simulation.training.verification import checked_peers
from p2pfl.simulation.workers.spawning import WorkerProgram, WorkerSpawner

_TASKS_PER_WORKER = 8  # tasks per worker in each phase, for load balancing


@dataclass(frozen=True)
class SharedRun:
    """The inputs and arrays that the tasks of a run work on.

    Attributes:
        path: The training implementation, one of `trainers.TRAINING_PATHS`.
        shared: The tensors of a model that peers average.
        mean: The averaged model [size].
        has_server_rows: Whether `rows` has only the models that a round of FedAvg's server needs.
    """

    problem: Problem
    path: str
    rows: ModelRows
    shared: SharedTensors
    learner_state: LearnerStateTable
    mean: torch.Tensor
    has_server_rows: bool

    def make_tasks(self, is_verified: bool = True) -> WorkerTasks:
        """Return the tasks of one process. See `WorkerTasks`."""
        arguments = self.problem, self.path, self.rows, self.learner_state
        return WorkerTasks(*arguments, is_verified=is_verified, has_server_rows=self.has_server_rows)


class LocalBackend:
    """A `RoundBackend` that executes rounds on this machine."""

    def __init__(self, run: SharedRun, plan: WorkerPlan, facts: dict[str, Any]) -> None:
        """Split the work into tasks, which run in this process until `start_workers` succeeds."""
        self._run = run
        self._plan = plan
        self._problem = run.problem
        self._counts = run.problem.counts
        self._rows = run.rows
        self._learner_state = run.learner_state
        self._facts = {**facts, "workers": 1}
        self._is_adaptive = is_adaptive(run.problem.recipe)
        self._is_pinned = run.path == "learners"  # a learner stays in the worker that created it
        # Beside a GPU, forks can run the stacked path, but not autograd. This process then runs the checks.
        workers_can_verify = plan.count == 1 or plan.is_spawned or can_train_in_fork()
        tasks = run.make_tasks(is_verified=workers_can_verify)
        self._trainer = tasks.trainer
        self._verifying_tasks = None if workers_can_verify else run.make_tasks()
        peers = run.problem.peers
        block_size = tasks.block_size if tasks.block_size > 1 else max(1, peers // (_TASKS_PER_WORKER * plan.count))
        self._blocks = group_into_blocks(peers, block_size)
        row_tasks = _TASKS_PER_WORKER * plan.count if plan.count > 1 else 1
        self._row_ranges = _split_range(peers, row_tasks)
        self._evaluation_ranges = _split_range(peers, row_tasks, tasks.evaluation_block_size)
        column_tasks = 2 * plan.count if plan.count > 1 else 1
        self._column_ranges = _split_range(len(run.mean), column_tasks, columns_per_block(len(run.rows.models)))
        self._methods = _task_methods(run, tasks)
        self._workers = WorkerPool(self._methods)

    def start_workers(self, arena: SharedArena, cleanup: ExitStack) -> None:
        """Start the planned workers, or raise `WorkersUnavailable`.

        Args:
            arena: The memory of the run's arrays, if the workers are spawned.
            cleanup: The stack that stops the workers when it exits.
        """
        problem = self._problem
        if self._plan.is_spawned:
            functions = collect_custom_functions(msgspec.structs.asdict(problem.recipe), PLUGIN_SETTINGS)
            spawner = WorkerSpawner(WorkerProgram(_serve, self._run, [lambda: problem]), functions, arena)
            cleanup.callback(spawner.close)
            self._workers = WorkerPool(self._methods, spawner.start([{}] * self._plan.count))
        elif self._plan.count > 1:
            self._workers = WorkerPool.forked(self._methods, self._plan.count)
        cleanup.enter_context(self._workers)
        self._facts["workers"] = self._workers.count

    def train(self, round: int, then_mix: bool) -> tuple[PeerFloats, PeerFloats]:
        blocks = self._blocks
        if self._verifying_tasks is not None:
            checked = set(checked_peers(self._problem, round))
            blocks = [block for block in self._blocks if checked.isdisjoint(block)]
            for block in filter(checked.intersection, self._blocks):
                self._verifying_tasks.train(round, block)
        self._workers.run_tasks([("train", (round, *block)) for block in blocks], pinned=self._is_pinned)
        return self._copy_metric("train_loss"), self._copy_metric("train_s")

    def mix(self, round: int) -> MixReport:
        def run(phase: str) -> None:
            if self._is_adaptive:  # only this process knows the round's graph
                self._rows.tasks[phase](round, 0, self._problem.peers)
            else:
                self._workers.run_tasks([(phase, (round, low, high)) for low, high in self._row_ranges])

        self._rows.make_shares(round, run)
        self._rows.mix(round, run)
        distances, seconds, share_bytes = map(self._copy_metric, ("neighbor_distance", "mix_s", "share_bytes"))
        return MixReport(distances, seconds, share_bytes, [self._rows.diverged_peers(round)])

    def norms(self) -> tuple[PeerFloats, PeerFloats]:
        return self._copy_metric("share_norm"), self._copy_metric("begun_norm")

    def set_to_average(self, excluded: Sequence[int], diverged: Sequence[int]) -> None:
        for peer in diverged:
            self._learner_state.reset_optimizer_state(peer)
        weights = self._row_weights(excluded)
        unequal_weights = weights.tolist() if np.ptp(weights) else []
        self._workers.run_tasks([("level", (low, high, *unequal_weights)) for low, high in self._column_ranges])

    def _row_weights(self, excluded: Sequence[int]) -> PeerCounts:
        """Return the weight of each row in the exact average, up to a common factor."""
        weights = self._counts.copy()
        if self._problem.recipe.sample_weight_fn is None:
            weights[:] = 1
        weights[list(excluded)] = 0
        return weights

    def measure_consensus(self) -> tuple[float, float]:
        return self._measure(before_mixing=False)

    def distance_before_mixing(self) -> float:
        return self._measure(before_mixing=True)[0]

    def evaluate(self) -> EvaluationMetrics:
        is_one_model = self._has_equal_models() and have_equal_buffers(self._learner_state.buffers_of_all())
        scores = self._score_first() if is_one_model else self._score_each()
        average = self._run.mean
        if self._problem.objective is not None:  # the distance to a known optimum needs float64, which some GPUs lack
            average = stored_rows(self.vectors()).mean(dim=0, dtype=torch.float64)
        return EvaluationMetrics(*scores, average)

    def _has_equal_models(self) -> bool:
        return self._problem.peers == 1 or is_repeated(repeat_if_equal(self._rows.models))

    def _score_first(self) -> tuple[PeerFloats, PeerFloats, float, float]:
        """Return what `_score_each` would if all models are equal."""
        loss, accuracy = self._workers.run_tasks([("evaluate_first", (0,))])[0]
        return np.full(self._problem.peers, loss), np.full(self._problem.peers, accuracy), loss, accuracy

    def _score_each(self) -> tuple[PeerFloats, PeerFloats, float, float]:
        """Return the peers' test losses and accuracies, followed by those of the average model."""
        tasks: list[Task] = [("evaluate_mean", ()), *(("evaluate", rows) for rows in self._evaluation_ranges)]
        loss, accuracy = self._workers.run_tasks(tasks)[0]
        return self._copy_metric("test_loss"), self._copy_metric("test_accuracy"), loss, accuracy

    def training_losses(self, block_size: int) -> PeerFloats | None:
        if self._problem.recipe.attack:  # the workers' labels may be poisoned
            return None
        ranges = _split_range(self._problem.peers, 2 * self._plan.count if self._plan.count > 1 else 1, block_size)
        return np.concatenate(self._workers.run_tasks([("training_losses", rows) for rows in ranges]))

    def vectors(self, copy: bool = False) -> torch.Tensor:
        return self._rows.models.to("cpu", copy=copy)

    def trained_vectors(self) -> torch.Tensor:
        return self._rows.trained_models

    def state_dict(self) -> StateTensors:
        return {**self._rows.state_dict(), **self._learner_state.checkpoint_state()}

    def summary_info(self) -> dict[str, Any]:
        return self._facts

    def _measure(self, before_mixing: bool) -> tuple[float, float]:
        partial_sums = self._workers.run_tasks(
            [("measure", (int(before_mixing), low, high)) for low, high in self._column_ranges]
        )
        squared_distance, squared_norm = np.array(partial_sums, dtype=np.float64).sum(axis=0)
        return float(squared_distance) / len(self._rows.models), float(np.sqrt(squared_norm))

    def _copy_metric(self, name: str) -> PeerFloats:
        return self._rows.metrics[name].copy()


def _serve(pipe: Connection, load_run: Callable[[], SharedRun]) -> None:
    run = load_run()
    serve_tasks(pipe, _task_methods(run, run.make_tasks()))


def _task_methods(run: SharedRun, tasks: WorkerTasks) -> TaskMethods:
    """Return the functions that tasks call. A reference to the backend would keep the arrays alive after the run."""
    parameters = run.shared.parameters
    shared_mask = None if parameters.is_full_model else parameters.mask.to(run.mean.device)

    def measure(is_before_mixing: int, low: int, high: int) -> TaskResult:
        models = run.rows.previous_models if is_before_mixing else run.rows.models
        return mean_and_spread(models, run.mean, low, high, shared_mask)

    methods: TaskMethods = {
        "train": lambda round, *peers: tasks.train(round, peers),
        "level": partial(_average_columns, run),
        "measure": measure,
        "evaluate": tasks.evaluate,
        "training_losses": tasks.training_losses,
        "evaluate_mean": lambda: tasks.evaluate_model(run.mean),
        "evaluate_first": lambda peer: tasks.evaluate_model(run.rows.models[0], peer),
        **run.rows.tasks,
    }
    if is_gpu(run.mean.device):
        # TF32 would round the models that are mixed, and make a stack differ too much from the reference step.
        names = ["train", *run.rows.tasks] if run.path == "stacked" else run.rows.tasks
        return {**methods, **{name: full_float32_precision()(methods[name]) for name in names}}
    return methods


def _average_columns(run: SharedRun, begin: int, end: int, *row_weights: int) -> TaskResult:
    """Set the shared columns from `begin` to `end` to their exact average. Without weights, all rows count equally."""
    rows = run.rows
    weights = None
    if row_weights:
        weights = torch.from_numpy(np.array(row_weights) / sum(row_weights)).to(rows.models)
    mask = None if run.shared.is_full_model else run.shared.mask.to(rows.models.device)
    set_rows_to_average(rows.models, begin, end, weights, mask)
    return ()


def _split_range(count: int, max_ranges: int, width: int = 1) -> list[tuple[int, int]]:
    """Split `range(count)` at multiples of `width` into at most `max_ranges` (start, end) ranges of similar length."""
    blocks = -(-count // width)
    ends = np.linspace(0, blocks, min(max_ranges, blocks) + 1).astype(int).tolist()
    return [(low * width, min(high * width, count)) for low, high in pairwise(ends)]
