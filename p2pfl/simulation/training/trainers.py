"""Defines the matrix engine's training paths, and selects the fastest path that supports a problem."""

from collections.abc import Sequence
from functools import partial

import torch
from torch import nn

from p2pfl.averaging.algorithms.algorithm import StepCorrection
from p2pfl.errors import TrainingDiverged
from p2pfl.learning.devices import is_gpu
from p2pfl.learning.modules import copy_module
from p2pfl.learning.step.optimizer_step import ModuleOptimizer, initial_builtin_state
from p2pfl.learning.step_correction import split_step_correction
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.state.learner_state import LearnerStateTable, ZerosFactory, zeros
from p2pfl.simulation.training.blocks import BlockTrainer
from p2pfl.simulation.training.dense_layers import extract_dense_layers
from p2pfl.simulation.training.gpu_blocks import ShrinkingTrainer, peers_fitting_gpu
from p2pfl.simulation.training.stacked import StackedTrainer
from p2pfl.simulation.training.trial import reference_only_reason, trial_failure
from p2pfl.simulation.training.vectorized import VectorizedTrainer
from p2pfl.simulation.training.verification import FastPathVerifier
from p2pfl.vectors.row_views import Vectors

TRAINING_PATHS = {
    "stacked": "handwritten backward pass, applied to a block of peers at once",
    "vectorized": "vectorized with torch.func, applied to a block of peers at once",
    "learners": "a separate learner for each peer, trained sequentially",
}


class PerLearnerTrainer:
    """A `BlockTrainer` that lazily creates one `TorchLearner` per peer, and so supports any model."""

    def __init__(
        self,
        problem: Problem,
        dtype: torch.dtype,
        device: torch.device,
        learner_states: LearnerStateTable | None = None,
    ) -> None:
        """Create the trainer. If `learner_states` is provided, it supplies and stores the state of each round."""
        self._problem = problem
        self._learner_states = learner_states
        self._dtype, self._device = dtype, device
        self._learners: dict[int, TorchLearner] = {}

    @property
    def peers_per_block(self) -> int:
        return 1

    def train(
        self, round: int, peers: Sequence[int], rows: Vectors, steering: StepCorrection | None = None
    ) -> list[float]:
        """Train the peers one at a time and return their mean losses. May raise `TrainingError` or `ModelError`."""
        peer_arguments = zip(peers, rows, split_step_correction(steering, len(peers)), strict=True)
        return [self._train_peer(round, *arguments) for arguments in peer_arguments]

    def _train_peer(self, round: int, peer: int, row: torch.Tensor, steering: StepCorrection | None) -> float:
        learner = self._learners.get(peer)
        if learner is None:
            learner = self._learners[peer] = self._problem.make_learner(peer, self._dtype, self._device)
            needs_restore = self._learner_states is not None
        else:
            needs_restore = bool(self._problem.recipe.optimizer_config.optimizer.remembers)
            if self._learner_states is not None and self._learner_states.is_optimizer_reset(peer):
                learner.forget_steps()
        if (
            needs_restore and self._learner_states is not None
        ):  # the optimizer state may have been reset since the last round
            self._learner_states.load_into(peer, learner)
        learner.load(row)
        learner.steer(steering)
        loss = learner.train(round, None, lambda: False).loss
        learner.parameters(row)
        if self._learner_states is not None:
            self._learner_states.store_from(peer, learner)
        return float("nan") if loss is None else loss


class VerifiedTrainer:
    """A `BlockTrainer` that trains on a fast path, and raises `FastPathMismatch` if a check of that path fails."""

    def __init__(self, trainer: BlockTrainer, verifier: FastPathVerifier) -> None:
        self._trainer = trainer
        self._verifier = verifier

    @property
    def peers_per_block(self) -> int:
        return self._trainer.peers_per_block

    def train(
        self, round: int, peers: Sequence[int], rows: Vectors, steering: StepCorrection | None = None
    ) -> list[float]:
        train = partial(self._trainer.train, round, peers, rows, steering)
        return self._verifier.run(train, round, peers, rows, steering)


class ResettingTrainer:
    """A `BlockTrainer` that resets the peers' optimizer state before a fast path trains them."""

    def __init__(self, trainer: BlockTrainer, learner_states: LearnerStateTable) -> None:
        self._trainer = trainer
        self._learner_states = learner_states

    @property
    def peers_per_block(self) -> int:
        return self._trainer.peers_per_block

    def train(
        self, round: int, peers: Sequence[int], rows: Vectors, steering: StepCorrection | None = None
    ) -> list[float]:
        self._learner_states.reset_optimizer_state(list(peers))
        return self._trainer.train(round, peers, rows, steering)


def fastest_training_path(problem: Problem, dtype: torch.dtype, device: torch.device) -> tuple[str, str]:
    """Return the fastest training path that passes a trial step, and why faster paths are not used, if known."""
    reason = reference_only_reason(problem)
    if reason is not None:
        return "learners", reason
    layers = extract_dense_layers(problem.build(), problem)
    paths = [] if isinstance(layers, str) else ["stacked"]
    reason = layers if isinstance(layers, str) else ""
    for path in (*paths, "vectorized"):
        make = partial(VectorizedTrainer, block_size=2) if path == "vectorized" else partial(make_trainer, path)
        failure = trial_failure(problem, partial(make, dtype=dtype, device=device), dtype, device)
        if not failure:
            is_slower = path == "vectorized" and not _is_vectorizing_faster(problem, dtype, device)
            return ("learners", "") if is_slower else (path, reason)
        reason = failure
    return "learners", reason


def _is_vectorizing_faster(problem: Problem, dtype: torch.dtype, device: torch.device) -> bool:
    if is_gpu(device):
        return peers_fitting_gpu(problem, dtype, device) > 1
    return VectorizedTrainer(problem, dtype, device).is_faster_than_learners


def make_trainer(
    path: str,
    problem: Problem,
    dtype: torch.dtype,
    device: torch.device,
    learner_states: LearnerStateTable | None = None,
    is_verified: bool = False,
) -> BlockTrainer:
    """Create the trainer for the given training path, which must support the problem.

    `learner_states` stores the peers' learner state. It may be None for a trial run. With `is_verified`, a fast path
    is compared with the reference step while it trains.
    """
    if learner_states is None and not problem.recipe.optimizer_config.optimizer.plain:
        learner_states = allocate_learner_states(path, problem, problem.build_as(dtype))
    if path == "learners":
        return PerLearnerTrainer(problem, dtype, device, learner_states)
    make = partial(_make_fast_trainer, path, problem, dtype, device, learner_states)
    trainer = (
        ShrinkingTrainer(make, peers_fitting_gpu(problem, dtype, device), learner_states) if is_gpu(device) else make()
    )
    if problem.recipe.reset_optimizer and learner_states is not None:
        trainer = ResettingTrainer(trainer, learner_states)
    return VerifiedTrainer(trainer, FastPathVerifier(problem, device, learner_states)) if is_verified else trainer


def _make_fast_trainer(
    path: str,
    problem: Problem,
    dtype: torch.dtype,
    device: torch.device,
    learner_states: LearnerStateTable | None,
    block_size: int | None = None,
) -> BlockTrainer:
    if path == "stacked":
        layers = extract_dense_layers(problem.build(), problem)
        assert not isinstance(layers, str)  # already checked by `fastest_training_path`
        return StackedTrainer(problem, layers, dtype, device, learner_states, block_size)
    return VectorizedTrainer(problem, dtype, device, block_size=block_size, learner_states=learner_states)


def allocate_learner_states(
    path: str, problem: Problem, module: nn.Module, zeros: ZerosFactory = zeros
) -> LearnerStateTable:
    """Allocate the per-peer state that persists between rounds, such as optimizer state and integer buffers.

    Module buffers are included only if they can change on the path.
    """
    layout = problem.recipe.model_layout(module)
    optimizer_config = problem.recipe.optimizer_config
    peers = problem.peers
    if optimizer_config.optimizer.own is not None:
        custom_optimizer = ModuleOptimizer(
            copy_module(module), optimizer_config, schedule=problem.scheduler, resets=problem.recipe.reset_optimizer
        )
        return LearnerStateTable(module, peers, zeros, custom_optimizer=custom_optimizer)
    initial_state = initial_builtin_state(optimizer_config, module, layout, torch.device("cpu"))
    has_changing_buffers = path == "learners" or layout.buffers
    return LearnerStateTable(module if has_changing_buffers else nn.Module(), peers, zeros, initial_state)


def non_finite_loss_error(loss: float, peer: int, round: int) -> TrainingDiverged:
    """Return the error for a peer whose training loss has become NaN or infinite."""
    return TrainingDiverged(
        f"the training loss of peer {peer} became {loss} in round {round + 1}. Lower --lr, use --model auto, or "
        "check the data for invalid values."
    )
