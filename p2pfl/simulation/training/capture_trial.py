"""Finds out whether a graph of a training step would do the same as calling the module each time."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

import torch

from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.errors import suppress_warnings
from p2pfl.learning.modules import preserve_rng_state
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.state.learner_state import LearnerStateTable
from p2pfl.simulation.training.captured import CapturedTrainer
from p2pfl.simulation.training.gpu.replica import flat_module, seeded_dropout
from p2pfl.simulation.training.trial import (
    learners_only_reason,
    python_side_effect,
    step_difference,
    summarize_failure,
    trial_problem,
)
from p2pfl.vectors.layout import module_tensors

_WAITING_ERROR = "synchronizing CUDA operation"


def capture_failure(problem: Problem, dtype: torch.dtype, device: torch.device) -> str:
    """Return why `CapturedTrainer` cannot train the peers, or an empty string."""
    train = problem.data.train
    if reason := learners_only_reason(problem):
        return reason
    if isinstance(train, LazyExamples) and not train.is_tensors:
        return f"batches are read on demand, because {train.reason}"
    trial = trial_problem(problem)
    try:
        module = trial.build_as(dtype)
        with preserve_rng_state(device, seed=0), suppress_warnings(), torch.enable_grad(), seeded_dropout(module):
            if reason := _side_effect(trial, dtype, device):  # PyTorch does not recover from every failed capture
                return reason
            learner_states = LearnerStateTable(module, trial.peers, device=device)
            return step_difference(trial, CapturedTrainer(trial, dtype, device, learner_states), dtype, device)
    except Exception as error:  # the reference step reports any error that it shares
        if _WAITING_ERROR in str(error):
            return "the model or the loss waits for the GPU, for example with .item(), a mask or a copy from the CPU"
        return summarize_failure(error)


def _side_effect(problem: Problem, dtype: torch.dtype, device: torch.device) -> str:
    flat = flat_module(problem, dtype, device)
    step = problem.batch_loss(flat.module)
    integer_buffers = [each for each in flat.module.buffers() if not (each.is_floating_point() or each.is_complex())]
    own_tensors = {id(tensor) for tensor in (*module_tensors(flat.module, flat.layout).values(), *integer_buffers)}

    def take_step(inputs: object, targets: object, is_repeated: bool) -> str:
        cpu_generator = torch.get_rng_state()
        with _without_waiting(device) if is_repeated else nullcontext():
            step(inputs, targets).backward()  # type: ignore[no-untyped-call]  # not annotated in torch
        if not torch.equal(cpu_generator, torch.get_rng_state()):
            return "the forward pass draws random numbers on the CPU, and not on the device of its inputs"
        return ""

    return python_side_effect(problem, step, own_tensors, take_step)


@contextmanager
def _without_waiting(device: torch.device) -> Iterator[None]:
    """Make an operation raise an error if it waits for a CUDA GPU."""
    if device.type != "cuda":
        yield
        return
    mode = torch.cuda.get_sync_debug_mode()
    torch.cuda.set_sync_debug_mode("error")
    try:
        yield
    finally:
        torch.cuda.set_sync_debug_mode(mode)
