"""Trains and evaluates the event engine's peers in blocks: vectorized on the CPU, and captured on a GPU.

The results match those of training each peer separately, up to rounding. Samples are visited in the same order as on
live peers.
"""

import math
from collections.abc import Sequence
from functools import cached_property, partial

import torch
from torch.func import functional_call

from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.data.sources.quadratic import loss_for_dataset
from p2pfl.learning.devices import is_gpu
from p2pfl.learning.learner import (
    DEFAULT_RNG_LOCK,
    Evaluation,
    compute_accuracy,
    default_loss,
    supports_accuracy,
)
from p2pfl.learning.step_correction import stack_step_corrections
from p2pfl.runtime.thread_limits import MIN_MULTITHREADED_COST
from p2pfl.runtime.worker_pool import single_threaded
from p2pfl.simulation.event.tasks import TrainingTask
from p2pfl.simulation.mixing.local_losses import LocalLossEvaluator
from p2pfl.simulation.setup.engine_interface import StateTensors
from p2pfl.simulation.setup.problem import OWN, Problem
from p2pfl.simulation.training.capture_trial import capture_failure
from p2pfl.simulation.training.captured import CapturedTrainer
from p2pfl.simulation.training.function_overrides import has_convolutions
from p2pfl.simulation.training.quiet_vmap import quiet_vmap
from p2pfl.simulation.training.trainers import allocate_learner_states
from p2pfl.simulation.training.trial import reference_only_reason, trial_failure
from p2pfl.simulation.training.vector_evaluator import VectorEvaluator
from p2pfl.simulation.training.vectorized import VectorizedTrainer
from p2pfl.simulation.training.verification import FastPathVerifier
from p2pfl.specs import is_function_reference
from p2pfl.torch_fallbacks import copy_each
from p2pfl.vectors.layout import ModelLayout, Vector

_BLOCK_PARAMETERS = 1 << 20  # parameters per block, so that they and their gradients fit in the last-level cache
_EVAL_BATCH_SIZE = 1000
_CPU = torch.device("cpu")


def batching_failure(problem: Problem) -> str | None:
    """Return why the peers cannot be trained in blocks, or None if they can. See `reference_only_reason`."""
    dtype = torch.float64 if problem.recipe.dtype == "float64" else torch.float32
    device = problem.choose_device()
    rule = problem.recipe.method.rule
    needs_learners = problem.of_object and rule is not None and rule.asks_losses  # see `local_loss`
    if is_gpu(device) and not needs_learners:
        with DEFAULT_RNG_LOCK:
            return capture_failure(problem, dtype, device) or None
    reason = reference_only_reason(problem)
    if reason is not None:
        return reason
    make_trainer = partial(VectorizedTrainer, dtype=dtype, device=_CPU, block_size=2, unoptimized=True)
    with single_threaded():
        return trial_failure(problem, make_trainer, dtype, _CPU) or None


class BatchedTrainer:
    """A `PeerTrainer` that trains several peers in one call."""

    def __init__(self, problem: Problem) -> None:
        """Build the trainer. `batching_failure` must have found no failure."""
        recipe = problem.recipe
        self._problem = problem
        self._metrics = problem.task_metrics
        self._dtype = torch.float64 if recipe.dtype == "float64" else torch.float32
        self._module = problem.build_as(self._dtype).eval()
        self.layout: ModelLayout = recipe.model_layout(self._module)
        self._device = problem.choose_device()
        self._stepper: CapturedTrainer | VectorizedTrainer
        loss_scales = None
        if is_gpu(self._device):
            self._block_size = problem.peers
            self._learner_state = allocate_learner_states("captured", problem, self._module, device=self._device)
            with DEFAULT_RNG_LOCK:
                self._stepper = CapturedTrainer(problem, self._dtype, self._device, self._learner_state)
            loss_scales = self._stepper.loss_scales
        else:
            self._block_size = max(4, min(512, _BLOCK_PARAMETERS // self.layout.size))
            self._learner_state = allocate_learner_states("vectorized", problem, self._module)
            self._stepper = VectorizedTrainer(
                problem,
                self._dtype,
                _CPU,
                block_size=None if has_convolutions(self._module) else self._block_size,  # their activations are large
                unoptimized=True,
                learner_states=self._learner_state,
            )
        self._verifier = FastPathVerifier(problem, self._device, self._learner_state, loss_scales)
        self._buffers = dict(self._module.named_buffers())
        self._batched_forward = quiet_vmap(self._forward, in_dims=(0, None))
        self._test_losses = quiet_vmap(problem.loss or default_loss, in_dims=(0, None))

    @property
    def benefits_from_threads(self) -> bool:
        """Whether a training step of a block is large enough for several threads."""
        if has_convolutions(self._module):  # they use each parameter many times
            return True
        problem = self._problem
        batch_size = min(problem.recipe.batch_size, max(map(len, problem.parts)))
        return min(problem.peers, self._block_size) * batch_size * self.layout.size >= MIN_MULTITHREADED_COST

    def train(self, round: int, tasks: Sequence[TrainingTask]) -> list[float]:
        losses: list[float] = []
        for start in range(0, len(tasks), self._block_size):
            block = tasks[start : start + self._block_size]
            peers, steps, models = zip(*((task.peer, task.steps, task.out) for task in block), strict=True)
            copy_each(models, [task.vector for task in block])
            if self._problem.recipe.reset_optimizer:
                self._learner_state.reset_optimizer_state(list(peers))
            with stack_step_corrections([task.step_correction for task in block]) as correction, DEFAULT_RNG_LOCK:
                train = partial(self._stepper.train, round, peers, models, correction, steps)
                losses += self._verifier.run(train, round, peers, models, correction, steps)
        return losses

    def skip(self, round: int, tasks: Sequence[TrainingTask]) -> None:
        """Do nothing, because the batched trainer does not track steps taken before a run was resumed."""

    def state_dict(self) -> StateTensors:
        """Return the optimizer state and the integer buffers of all peers for a checkpoint."""
        return self._learner_state.checkpoint_state()

    def load_state_dict(self, memory: StateTensors) -> None:
        self._learner_state.restore(memory)

    def reset_optimizer(self, peer: int) -> None:
        self._learner_state.reset_optimizer_state(peer)

    def evaluate(self, peers: Sequence[int], vectors: torch.Tensor) -> list[Evaluation]:
        if self._problem.test is None:
            return [Evaluation() for _ in peers]
        if self._evaluator is not None:
            buffers = map(self._learner_state.buffers, peers)
            return list(map(self._evaluator.evaluate, vectors, buffers, strict=True))
        evaluations: list[Evaluation] = []
        with torch.no_grad():
            for block in torch.split(vectors, self._block_size):
                evaluations += self._evaluate_block(block)
        return evaluations

    def local_loss(self, peer: int, vector: Vector) -> float:
        return float(self._local_losses(torch.tensor([peer]), vector[None]))

    @cached_property
    def _evaluator(self) -> VectorEvaluator | None:
        """The reference evaluator, or None for a built-in dense model and loss, which are evaluated in blocks."""
        problem = self._problem
        assert problem.test is not None  # checked by `evaluate`
        is_built_in = problem.recipe.model != OWN and not is_function_reference(problem.recipe.model)
        is_simple = is_built_in and problem.loss is loss_for_dataset(problem.recipe.data)
        is_simple &= not has_convolutions(self._module) and not is_gpu(self._device)
        return (
            None
            if is_simple and not isinstance(problem.test, LazyExamples)
            else VectorEvaluator(problem, self._dtype, self._device, problem.test)
        )

    @cached_property
    def _local_losses(self) -> LocalLossEvaluator:
        return LocalLossEvaluator(self._problem, self._dtype, self._device)

    def _forward(self, tensors: dict[str, torch.Tensor], inputs: torch.Tensor) -> torch.Tensor:
        outputs: torch.Tensor = functional_call(self._module, (tensors, self._buffers), (inputs,))
        return outputs

    def _evaluate_block(self, vectors: torch.Tensor) -> list[Evaluation]:
        test = self._problem.test
        assert test is not None  # checked by `evaluate`
        views = self.layout.views(vectors)
        batch_outputs = []
        for positions in torch.split(torch.arange(len(test)), _EVAL_BATCH_SIZE):
            inputs, _ = test.batch(positions)
            batch_outputs.append(self._batched_forward(views, inputs.to(self._dtype)))
        outputs, targets = torch.cat(batch_outputs, dim=1), test.targets
        losses = self._test_losses(outputs, targets).tolist()
        evaluations = []
        for loss, output in zip(losses, outputs, strict=True):
            values = {name: metric(output, targets) for name, metric in self._metrics.items()}
            metrics = {name: float(value) for name, value in values.items() if value is not None}
            accuracy = metrics.pop("accuracy", None)
            if accuracy is None and supports_accuracy(output, targets):
                accuracy = compute_accuracy(output, targets)
            evaluations.append(Evaluation(loss if math.isfinite(loss) else None, accuracy, metrics))
        return evaluations
