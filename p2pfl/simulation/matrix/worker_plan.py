"""Decides how many worker processes the matrix engine uses, and how they start."""

from dataclasses import dataclass

import torch

from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.runtime.processes import MAX_WORKERS, can_fork, can_train_in_fork, is_worker_process
from p2pfl.runtime.resources import FORK_BYTES, INTERPRETER_BYTES, available_cores, workers_fitting_memory
from p2pfl.simulation.matrix.rounds import steps_per_peer
from p2pfl.simulation.setup.memory import estimate_run_bytes, model_bytes, stored_model_count
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.training.blocks import cheap_block_size
from p2pfl.simulation.training.forward_cost import ForwardCost, forward_cost
from p2pfl.simulation.workers.spawning import SPAWN_S
from p2pfl.vectors.layout import ModelLayout

_STEP_OVERHEAD_S = {"stacked": 2e-5, "vectorized": 2e-4, "learners": 3e-4}
_BLOCK_PATHS = ("stacked", "vectorized")
_EVALUATION_OVERHEAD_S = 2e-4
_FLOPS_PER_CORE = 5e10  # approximate FLOP/s of one core
_COPIES_PER_WORKER = 4  # of the model that a worker trains: its weights, gradients and optimizer state
_MIN_PARALLEL_ROUND_S = 0.03  # minimum work per round that justifies worker processes
_MIN_PARALLEL_RUN_S = 0.5  # minimum work per run that justifies worker processes


@dataclass(frozen=True)
class WorkerPlan:
    """The number of processes that run a simulation's tasks, and whether they are new interpreters instead of forks."""

    count: int = 1
    is_spawned: bool = False


def plan_workers(problem: Problem, path: str, layout: ModelLayout, device: torch.device, rounds: int) -> WorkerPlan:
    """Plan the requested number of workers, or as many as fit in memory and repay their start in `rounds`."""
    requested = problem.recipe.workers
    count = min(requested or available_cores(), stored_model_count(problem, layout), MAX_WORKERS)
    if count <= 1 or device.type != "cpu" or problem.shared_state:
        return WorkerPlan()
    is_forked = can_fork() if path == "stacked" else can_train_in_fork()  # "stacked" does not use autograd
    if requested:
        return WorkerPlan(count, is_spawned=not is_forked)
    if is_worker_process():  # its siblings use the other cores
        return WorkerPlan()
    if isinstance(problem.data.train, LazyExamples):  # the Dataset may have open files, or workers of its own
        return WorkerPlan()
    round_s = estimate_round_s(problem, path, layout)
    if path in _BLOCK_PATHS:
        cost = forward_cost(problem, layout.torch_dtype)
        if cheap_block_size(problem, cost, layout.vector_bytes) == problem.peers:  # only evaluation is worth sharing
            round_s = min(round_s, _estimate_evaluation_s(problem, cost))
    run_s = round_s * rounds
    if round_s < _MIN_PARALLEL_ROUND_S or run_s < _MIN_PARALLEL_RUN_S:
        return WorkerPlan()
    worker_bytes = (FORK_BYTES if is_forked else INTERPRETER_BYTES) + _COPIES_PER_WORKER * model_bytes(layout)
    count = min(count, workers_fitting_memory(worker_bytes, estimate_run_bytes(problem, layout)))
    if is_forked:
        return WorkerPlan(count)
    count = min(count, int(run_s / SPAWN_S))
    return WorkerPlan(count, is_spawned=True) if count > 1 else WorkerPlan()


def estimate_round_s(problem: Problem, path: str, layout: ModelLayout) -> float:
    """Estimate the time that one core needs to train the participants of a round."""
    step_s = _STEP_OVERHEAD_S[path] + 6 * problem.recipe.batch_size * layout.size / _FLOPS_PER_CORE
    if path != "stacked":  # convolutions and sequence models use each parameter many times
        step_s += forward_cost(problem, layout.torch_dtype).seconds
    return int(steps_per_peer(problem).sum()) * problem.participant_share * step_s


def _estimate_evaluation_s(problem: Problem, cost: ForwardCost) -> float:
    """Estimate the time per round that one core needs to evaluate all peers."""
    if problem.test is None:
        return 0.0
    model_s = _EVALUATION_OVERHEAD_S + cost._replace(samples=len(problem.test)).seconds
    return problem.peers * model_s / problem.recipe.evaluate_every
