"""Defines the matrix engine's training paths, and selects the fastest path that supports a problem."""

from collections.abc import Sequence
from functools import partial

import torch
from torch import nn

from p2pfl.averaging.algorithms.algorithm import StepCorrection
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.errors import TrainingDiverged
from p2pfl.learning.devices import is_gpu
from p2pfl.learning.modules import copy_module
from p2pfl.learning.precision import full_precision_on_gpu
from p2pfl.learning.step.optimizer_step import ModuleOptimizer, initial_builtin_state
from p2pfl.learning.step_correction import split_step_correction
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.state.learner_state import LearnerStateTable, ZerosFactory, zeros
from p2pfl.simulation.training.blocks import BlockTrainer
from p2pfl.simulation.training.capture_trial import capture_failure
from p2pfl.simulation.training.captured import CapturedTrainer
from p2pfl.simulation.training.dense_layers import extract_dense_layers
from p2pfl.simulation.training.stacked import StackedTrainer
from p2pfl.simulation.training.trial import reference_only_reason, trial_failure
from p2pfl.simulation.training.vectorized import VectorizedTrainer
from p2pfl.simulation.training.verification import FastPathVerifier
from p2pfl.vectors.row_views import Vectors

TRAINING_PATHS = {
    "stacked": "handwritten backward pass, applied to a block of peers at once",
    "vectorized": "vectorized with torch.func, applied to a block of peers at once",
    "captured": "the unchanged module on a GPU, as CUDA graphs that run for several peers at once",
    "learners": "a separate learner for each peer, trained sequentially",
}
_CPU = torch.device("cpu")
_MIN_KEPT_PARTICIPATION = 0.5  # from which a server's clients keep their learners, which at most doubles their memory


def discards_learners(problem: Problem) -> bool:
    """Return whether a client's learner lasts for only one round, because a `LearnerStateTable` has all its state."""
    recipe, train = problem.recipe, problem.data.train
    if not recipe.has_server or recipe.participation >= _MIN_KEPT_PARTICIPATION:
        return False
    keeps_own_optimizer = recipe.optimizer_config.optimizer.own is not None and not recipe.reset_optimizer
    is_stream = isinstance(train, LazyExamples) and train.is_stream
    has_loss_scale = recipe.mixed_precision == "float16"
    return not any((keeps_own_optimizer, is_stream, has_loss_scale, problem.scheduler, problem.model_state))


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
        self._discards_learners = learner_states is not None and discards_learners(problem)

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
        if self._discards_learners:
            del self._learners[peer]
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
    is_stackable = reason is None
    if reason is None:
        reason = _stacking_failure(problem, dtype, device)
        if not reason:
            return "stacked", ""
    if is_gpu(device):
        failure = capture_failure(problem, dtype, device)
        return ("learners", failure) if failure else ("captured", reason)
    if not is_stackable:
        return "learners", reason
    if failure := trial_failure(
        problem, partial(VectorizedTrainer, dtype=dtype, device=device, block_size=2), dtype, device
    ):
        return "learners", failure
    return (
        ("vectorized", reason)
        if VectorizedTrainer(problem, dtype, device).is_faster_than_learners
        else ("learners", "")
    )


def _stacking_failure(problem: Problem, dtype: torch.dtype, device: torch.device) -> str:
    layers = extract_dense_layers(problem.build(), problem)
    if isinstance(layers, str):
        return layers
    with full_precision_on_gpu(device):
        return trial_failure(problem, partial(make_trainer, "stacked", dtype=dtype, device=device), dtype, device)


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
        learner_states = allocate_learner_states(path, problem, problem.build_as(dtype), device=device)
    if path == "learners":
        return PerLearnerTrainer(problem, dtype, device, learner_states)
    trainer: BlockTrainer
    loss_scales = None
    if path == "stacked":
        layers = extract_dense_layers(problem.build(), problem)
        assert not isinstance(layers, str)  # already checked by `fastest_training_path`
        trainer = StackedTrainer(problem, layers, dtype, device, learner_states)
    elif path == "captured":
        assert learner_states is not None  # only the other paths have trial runs without it
        trainer = CapturedTrainer(problem, dtype, device, learner_states)
        loss_scales = trainer.loss_scales
    else:
        trainer = VectorizedTrainer(problem, dtype, device, learner_states=learner_states)
    if problem.recipe.reset_optimizer and learner_states is not None and learner_states.keeps_builtin_state:
        trainer = ResettingTrainer(trainer, learner_states)
    if not is_verified:
        return trainer
    return VerifiedTrainer(trainer, FastPathVerifier(problem, device, learner_states, loss_scales))


def allocate_learner_states(
    path: str, problem: Problem, module: nn.Module, zeros: ZerosFactory = zeros, device: torch.device = _CPU
) -> LearnerStateTable:
    """Allocate the per-peer state that persists between rounds, such as optimizer state and integer buffers.

    Module buffers are included only if they can change on the path. Only a fast path keeps the state on `device`.
    """
    layout = problem.recipe.model_layout(module)
    optimizer_config = problem.recipe.optimizer_config
    peers = problem.peers
    if optimizer_config.optimizer.own is not None:
        custom_optimizer = ModuleOptimizer(
            copy_module(module), optimizer_config, schedule=problem.scheduler, resets=problem.recipe.reset_optimizer
        )
        return LearnerStateTable(module, peers, zeros, custom_optimizer=custom_optimizer)
    initial_state = initial_builtin_state(optimizer_config, module, layout, _CPU)
    is_kept = path == "captured" or not problem.recipe.reset_optimizer  # that path updates the rows in place
    if path == "learners":
        return LearnerStateTable(module, peers, zeros, initial_state, keeps_builtin_state=is_kept)
    with_buffers = module if path == "captured" or layout.buffers else nn.Module()
    return LearnerStateTable(with_buffers, peers, zeros, initial_state, device=device, keeps_builtin_state=is_kept)


def non_finite_loss_error(loss: float, peer: int, round: int) -> TrainingDiverged:
    """Return the error for a peer whose training loss has become NaN or infinite."""
    return TrainingDiverged(
        f"the training loss of peer {peer} became {loss} in round {round + 1}. Lower --lr, use --model auto, or "
        "check the data for invalid values."
    )
