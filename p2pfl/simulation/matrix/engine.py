"""The matrix engine, which simulates synchronous rounds on one [peers, size] array of model parameters.

Peers are trained in blocks and mixed by sparse matrix products. They use the same samples, sample order and mixing
weights as live peers. Rounding differences stay within 1e-6 after one round in float32, and within 1e-10 after twenty
rounds in float64. No share is ever lost. Use the event engine to simulate time, message loss and churn.
"""

import threading
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from typing import Any

import torch

from p2pfl.averaging.compression.named import NO_COMPRESSION
from p2pfl.averaging.shares.shared_tensors import select_shared_tensors
from p2pfl.errors import UsageError
from p2pfl.graphs.schedule import cache_per_topology
from p2pfl.learning.devices import device_facts
from p2pfl.learning.learner import DEFAULT_RNG_LOCK
from p2pfl.recipe.checks import ALL_REDUCE
from p2pfl.recipe.recipe import Recipe
from p2pfl.runtime.shared_memory import SharedArena, shared_zeros
from p2pfl.runtime.worker_pool import (
    single_threaded,
)
from p2pfl.simulation.matrix.algorithm_rows import AlgorithmRows
from p2pfl.simulation.matrix.local_backend import SharedRun
from p2pfl.simulation.matrix.pending_rounds import PendingRounds, are_models_small
from p2pfl.simulation.matrix.rounds import (
    RoundLoop,
    mixes_plainly,
    mixes_with_neighbors,
    needs_algorithm_state,
    steps_per_peer,
)
from p2pfl.simulation.matrix.rows import PEER_METRICS, ModelRows, PlainRows, make_metric_arrays
from p2pfl.simulation.matrix.small_backend import create_backend
from p2pfl.simulation.matrix.worker_plan import WorkerPlan, plan_workers
from p2pfl.simulation.mixing.attackers import with_poisoned_labels
from p2pfl.simulation.mixing.row_mixing import MixingMatrix
from p2pfl.simulation.setup.engine_interface import FinalState, InitialState, Recorder, SpanRecorder
from p2pfl.simulation.setup.memory import has_global_model, stored_model_count
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.setup.round_topologies import with_round_topologies
from p2pfl.simulation.state.learner_state import LearnerStateTable
from p2pfl.simulation.state.one_model import copy_models, is_repeated, repeat_if_equal
from p2pfl.simulation.state.resuming import algorithm_state
from p2pfl.simulation.training.trainers import (
    TRAINING_PATHS,
    allocate_learner_states,
    fastest_training_path,
)
from p2pfl.simulation.workers.spawning import WorkersUnavailable
from p2pfl.vectors.layout import module_to_vector

_RUN_LOCK = threading.RLock()  # serializes runs, because each run sets the process-wide thread count


class MatrixEngine:
    """An `Engine` that simulates all peers as rows of one array, using the recipe's workers, device and dtype.

    `path` selects the training implementation from `trainers.TRAINING_PATHS`. None selects the fastest one that
    supports the model.
    """

    def __init__(self, path: str | None = None) -> None:
        self._path = path

    @staticmethod
    def objection_to_settings(recipe: Recipe) -> str:
        """Return the part of `objection` that needs neither the data nor the model."""
        if recipe.method.algorithm.exchange == "pairs":
            return (
                f"algorithm {recipe.algorithm} has no synchronous rounds, so only the event engine can simulate it. "
                "Use --engine event."
            )
        if recipe.algorithm == ALL_REDUCE:
            return f"only the event engine simulates {ALL_REDUCE}. Use --engine event, or --algorithm fedavg."
        if recipe.has_server and recipe.compressor != NO_COMPRESSION:
            return "only the event engine simulates a server that receives compressed updates. Use --engine event."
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
        return ""

    def objection(self, problem: Problem) -> str:
        if objection := self.objection_to_settings(problem.recipe):
            return objection
        rule = problem.recipe.method.rule
        if problem.of_object and rule is not None and rule.asks_losses:
            return (
                f"robust rule {rule.name} evaluates neighbors' models, which only the event engine supports for "
                "this model and data. Use --engine event."
            )
        empty_peer = next((peer for peer, part in enumerate(problem.parts) if not len(part)), None)
        if empty_peer is not None:
            return f"peer {problem.names[empty_peer]} has no training samples. Give every peer at least one sample."
        try:
            problem.choose_device()
        except UsageError as error:
            return str(error)
        return ""

    def run(self, problem: Problem, recorder: Recorder, begin: InitialState) -> FinalState:
        """Simulate the recipe's rounds on this machine, starting at `begin.round`, and return the result.

        Raises:
            TrainingError: A loss is not finite, or a worker process died.
            ModelError, TopologyError: The model or the topology does not support averaging.
        """
        problem = replace(problem, metrics=())  # the recorder computes them, so they need not reach the workers
        with _RUN_LOCK, single_threaded(), ExitStack() as cleanup:
            return self._run(with_poisoned_labels(problem), recorder, begin, cleanup)

    def _run(self, problem: Problem, recorder: Recorder, begin: InitialState, cleanup: ExitStack) -> FinalState:
        recipe, (problem, adapt) = problem.recipe, with_round_topologies(problem, recorder.warn)
        device = problem.choose_device()
        dtype = torch.float64 if recipe.dtype == "float64" else torch.float32
        steps, cpu = steps_per_peer(problem), torch.device("cpu")
        # Building a module draws random numbers. Also, a lock that another thread holds during a fork stays locked
        # forever in the child.
        with DEFAULT_RNG_LOCK:
            module = problem.build_as(dtype)
            layout = recipe.model_layout(module)
            shared = select_shared_tensors(layout, recipe.share, recipe.buffers)
            path, facts = choose_training_path(problem, dtype, device, recorder, self._path)
            stop_round = begin.stop_round or recipe.rounds
            plan = plan_workers(problem, path, layout, device, stop_round - begin.round)
            arena = cleanup.enter_context(closing(SharedArena()))
            allocate = partial(_zeros, plan, arena)
            zeros = partial(allocate, dtype=dtype, device=device)
            has_server_rows = has_global_model(recipe, layout) and _starts_with_one_model(begin)
            count = stored_model_count(problem, layout) if has_server_rows else problem.peers
            models = zeros((count, layout.size))
            models[:] = module_to_vector(problem.build(), layout) if begin.vectors is None else begin.vectors[:count]
            metric_buffer = allocate((len(PEER_METRICS), count), torch.float64, cpu)
            metrics = make_metric_arrays(metric_buffer, steps[:count], layout.framed_bytes)
            learner_state = allocate_learner_states(path, problem, module, partial(allocate, device=cpu), device)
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
                current = allocate((1,), torch.int64, cpu)
                rows = PlainRows(
                    arrays,
                    current,
                    recipe,
                    shared,
                    metrics,
                    mixing,
                    learner_state.reset_optimizer_state,
                )
            run = SharedRun(problem, path, rows, shared, learner_state, zeros((layout.size,)), has_server_rows)
            backend = create_backend(run, plan, facts | device_facts(device))
            try:
                backend.start_workers(arena, cleanup)
            except WorkersUnavailable as warning:
                recorder.warn(str(warning))
        pending = None
        if isinstance(recorder, SpanRecorder) and are_models_small(models):
            mask = None if shared.parameters.is_full_model else shared.parameters.mask
            pending = PendingRounds(recorder, rows, run.mean, mask, keeps_unmixed=mixes_plainly(problem))
        loop = RoundLoop(problem, recorder, backend, layout, adapt, pending)
        result = loop.build_result(loop.run(begin.round))
        if plan.is_spawned:  # every result that the user keeps would otherwise keep a file descriptor open
            return replace(result, vectors=copy_models(result.vectors))
        return result


def _starts_with_one_model(begin: InitialState) -> bool:
    return begin.vectors is None or is_repeated(repeat_if_equal(begin.vectors))


def choose_training_path(
    problem: Problem, dtype: torch.dtype, device: torch.device, recorder: Recorder, requested_path: str | None = None
) -> tuple[str, dict[str, Any]]:
    """Choose the training implementation, and return its name and a description for the run summary.

    Warns if the model requires the slow implementation, which trains one peer at a time.
    """
    if problem.fast_path_mismatch:
        requested_path = None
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


def _zeros(
    plan: WorkerPlan, arena: SharedArena, shape: Sequence[int], dtype: torch.dtype, device: torch.device
) -> torch.Tensor:
    """Allocate a zero tensor that the planned workers can read and modify."""
    if plan.is_spawned:
        return arena.zeros(shape, dtype)
    if plan.count > 1:
        return shared_zeros(shape, dtype)
    return torch.zeros(tuple(shape), dtype=dtype, device=device)
