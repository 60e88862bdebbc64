"""Applies differential privacy to a learner: calibrates the noise, adds it, and tracks the privacy budget."""

import secrets
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, TypeAlias

import torch
from torch.utils.data import TensorDataset

from p2pfl.averaging.mixing.kernel import is_finite
from p2pfl.data.examples import Examples
from p2pfl.data.lazy_examples import LazyExamples, TensorSamples
from p2pfl.errors import DataError, ModelError, TrainingDiverged
from p2pfl.learning.dp.dp_sgd import NUM_CHECK_SAMPLES, DPSGDTrainer
from p2pfl.learning.dp.loss_checks import (
    StateGuard,
    check_loss_decomposes,
    check_state_ignores_data,
    check_stored_targets,
    join_samples,
    keeping_class_weights,
)
from p2pfl.learning.dp.secret_draws import (
    DrawInBatch,
    DrawMonitor,
    PossibleDrawInBatch,
    SecretDraws,
    with_secret_workers,
)
from p2pfl.learning.modules import has_only_known_layers, perturbed_weights, preserve_rng_state
from p2pfl.learning.step.dry_run import try_first_batch
from p2pfl.learning.step.loss import BatchLoss
from p2pfl.learning.step.optimizer_step import ModuleOptimizer
from p2pfl.optimization.losses import LOSSES, NamedLoss
from p2pfl.privacy.differential import PrivacySettings, plan_privacy, privatize_update
from p2pfl.privacy.secure_random import KEY_BYTES, SecureGenerator
from p2pfl.seeds import derive_seed
from p2pfl.specs import parse_name
from p2pfl.vectors.layout import Vector

_PrepareBatch: TypeAlias = Callable[[Any, Any], tuple[Any, Any]]


class PrivateTraining:
    """The differential privacy mechanism and privacy accounting of one learner.

    Attributes:
        plan: The noise level and the privacy unit (a sample or a peer).
        dp_sgd: The DP-SGD trainer for sample-level privacy. None for peer-level privacy, which protects all of a peer's
            data as one unit.
    """

    def __init__(
        self,
        settings: PrivacySettings,
        examples: Examples,
        loss: BatchLoss,
        optimizer: ModuleOptimizer,
        *,
        batch_size: int,
        steps: int,
        rounds: int,
    ) -> None:
        """Calibrate the noise and, for sample-level privacy, check that the model supports DP-SGD.

        Args:
            batch_size: The training batch size.
            steps: The number of training steps per round.
            rounds: The number of rounds in the run, or 0 if it is unlimited.

        Raises:
            ModelError: The model or the loss mixes the samples of a batch, or the optimizer is not supported.
            DataError: The samples come from a stream.
            UsageError: The privacy settings are rejected by `plan_privacy`.
            MissingExtra: Opacus is not installed.
        """
        if isinstance(examples, LazyExamples) and examples.is_stream:
            raise DataError(
                "differential privacy draws every batch at random from a known set of samples, but the samples come "
                "from an IterableDataset. Use a Dataset that defines __len__ and __getitem__."
            )
        self._examples, num_samples = examples, len(examples)
        self._loss = BatchLoss(loss.model, keeping_class_weights(loss.loss))
        self._maps_tensor_to_tensor, self._optimizer = True, optimizer
        self._guard: StateGuard | None = None  # for a model with custom code
        self._draws: SecretDraws | None = None  # set inside `_secret_draws`
        self._has_probed = self._runs_samples_alone = False
        self._may_draw = True  # whether the model or the loss may use random numbers
        self._batch_size = min(batch_size, num_samples)
        self.plan = plan_privacy(settings, samples=num_samples, batch_size=self._batch_size, steps=steps, rounds=rounds)
        self._rng = SecureGenerator(secrets.token_bytes(KEY_BYTES))
        self._num_releases: int | None = None  # noisy steps or updates released so far, None before the first
        self.dp_sgd = None if self.is_peer_level else self._create_dp_sgd(loss, optimizer)

    @property
    def is_peer_level(self) -> bool:
        """Whether all of the peer's data is protected as one unit, by adding noise to each round's model update."""
        return self.plan.wanted.unit == "peer"

    @property
    def epsilon_metrics(self) -> dict[str, float]:
        """The privacy budget spent so far as `{"epsilon": value}`. Empty without noise or before the first round."""
        return {"epsilon": self.plan.spent(self._num_releases)} if self.plan.noise and self._num_releases else {}

    def round_draws(
        self, public_draws: AbstractContextManager[None], noise_seed: int | None, seat: str, round: int
    ) -> AbstractContextManager[None]:
        """Return the context in which a round trains. Its draws are secret if the round adds secret noise.

        Args:
            public_draws: The seeded context of plain training, which is returned otherwise.
            noise_seed: A seed that makes the noise reproducible. Use it only in simulations, because anyone who knows
                the seed can subtract the noise.
        """
        if noise_seed is not None:
            self._rng.reseed(derive_seed(noise_seed, "noise", seat, round).to_bytes(KEY_BYTES, "big"))
        return self._secret_draws() if self.plan.noise and noise_seed is None else public_draws

    def take_steps(
        self, plain_steps: Callable[[Examples | None], Iterator[torch.Tensor]], prepare: _PrepareBatch
    ) -> Iterator[torch.Tensor | float]:
        """Take one step for each value that is requested inside `round_draws`, and yield its loss, or 0 with DP-SGD.

        Args:
            plain_steps: The learner's ordinary steps, for peer-level privacy. If the draws are secret, the function
                receives the `secret_examples` of `TrainingBatches.of_round`.
            prepare: A function that moves a batch to the module.
        """
        while self.dp_sgd is not None:
            self._step(prepare)
            yield 0.0
        yield from plain_steps(None if self._draws is None else with_secret_workers(self._examples))

    @contextmanager
    def _secret_draws(self) -> Iterator[None]:
        """Make every random draw of the model, the loss, the optimizer and the dataset secret in the `with` block."""
        if self.dp_sgd is not None and not self._has_probed:
            self._probe_draws(self.dp_sgd)
        self._draws = self._find_draws()
        try:
            with self._draws.forked():
                yield
        finally:
            self._draws = None

    def _find_draws(self) -> SecretDraws:
        return SecretDraws(self._loss.device, [self._loss, self._examples, self._optimizer])

    def _probe_draws(self, dp_sgd: DPSGDTrainer) -> None:
        """Run one sample in training mode, and choose a method that gives each sample its own draws.

        In a batch, a random model may mix samples, as mixup does. `vmap` prevents that, but shares a draw of NumPy
        between the samples, and hands out those of a newly seeded generator by position.
        """
        model, loss = self._loss.model, self._loss.loss
        if getattr(model, "mixes", "") == "":  # otherwise it may come from another peer, and can only use dropout
            monitor = DrawMonitor(draws := self._find_draws())
            with draws.forked(), perturbed_weights(model):
                check_stored_targets(self._examples)
                sample = self._loss.prepare(*self._examples.batch(torch.arange(1)))
                draws.renew()
                states = draws.other_states()
                with monitor:
                    self._loss(*sample)
                self._runs_samples_alone = monitor.has_own_generator or states != self._find_draws().other_states()
            dp_sgd.isolates_samples |= monitor.has_drawn
            self._may_draw = monitor.has_drawn or loss is not None or not has_only_known_layers(model)
        self._has_probed = True

    def _renew_draws(self) -> None:
        if self._draws is not None:
            self._draws.renew()

    def _monitor_draws(self) -> AbstractContextManager[DrawMonitor | None]:
        return DrawMonitor(self._draws) if self._draws and self._may_draw else nullcontext()

    def start_accounting(self, earlier_rounds: int) -> None:
        """Start the privacy accounting as if the peer had taken all steps of this many rounds."""
        self._num_releases = earlier_rounds * self.plan.steps

    def record_steps(self, round: int, steps: int) -> None:
        """Record the training steps of a round in the privacy accounting."""
        # After resuming from a checkpoint, assume that every earlier round took the maximum number of steps.
        previous_releases = round * self.plan.steps if self._num_releases is None else self._num_releases
        self._num_releases = previous_releases + (1 if self.is_peer_level else steps)

    def finish_round(self, round: int, steps: int, initial: Vector | None, trained: Vector) -> None:
        """Record a round in the privacy accounting and, for peer-level privacy, clip and add noise to its update.

        Args:
            steps: The number of steps taken in the round.
            initial: The model vector before the round. Required for peer-level privacy.
            trained: The model vector after the round. It is modified in place.

        Raises:
            TrainingError: The model contains NaN or infinite values.
        """
        self.record_steps(round, steps)
        if self.is_peer_level and initial is not None:
            privatize_update(initial, trained, self.plan.wanted.clip, self.plan.noise, self._rng)
        if not is_finite(trained.cpu()):
            raise TrainingDiverged(
                f"the model contains NaN or infinite values in round {round + 1}. Lower --lr or --clip."
            )

    def _step(self, prepare: _PrepareBatch) -> None:
        """Draw a batch by Poisson sampling and take one DP-SGD step."""
        assert self.dp_sgd is not None
        indices = self.dp_sgd.poisson_sample(len(self._examples))
        is_batched = self._maps_tensor_to_tensor and not self._runs_samples_alone
        if is_batched and not isinstance(self._examples, LazyExamples):
            samples = [prepare(*self._examples.batch(indices))]
            batch: Any = samples[0]
        else:  # collate each sample on its own, because a collate function may mix samples or pad them to each other
            samples = [prepare(*self._read_sample(index)) for index in indices]
            batch = join_samples(samples) if samples else (torch.empty(0), torch.empty(0))
        if self._guard is not None and len(indices):
            self._guard.watch(*samples[0])
        self._renew_draws()
        isolates_once = False
        if is_batched and batch is not None and not self.dp_sgd.isolates_samples:
            try:
                self.dp_sgd.step(
                    batch[0], batch[1], self._draws.forbidden() if self._draws and self._may_draw else None
                )
                return
            except DrawInBatch as draw:  # the model has become random, for example after a warm-up
                self.dp_sgd.close()
                self.dp_sgd.isolates_samples, isolates_once = True, isinstance(draw, PossibleDrawInBatch)
        with self._monitor_draws() as monitor:
            if is_batched and batch is not None:
                self.dp_sgd.step(*batch)
            else:
                self.dp_sgd.step_on_losses(self._loss(*sample) for sample in samples)
        if isolates_once:
            self.dp_sgd.close()
            self.dp_sgd.isolates_samples = False
        if monitor is not None and len(indices) and getattr(self._loss.model, "mixes", "") is None:
            self._may_draw = monitor.has_drawn  # a safe graph runs the same operations in every step

    def _read_sample(self, index: torch.Tensor) -> tuple[Any, Any]:
        samples = self._examples.samples if isinstance(self._examples, LazyExamples) else None
        if samples is not None and type(samples) not in (TensorDataset, TensorSamples):
            self._renew_draws()  # the dataset may have seeded a generator for the previous sample
        return self._examples.batch(index[None])

    def close(self) -> None:
        """Remove any hooks that DP-SGD has added to the module."""
        if self.dp_sgd is not None:
            self.dp_sgd.close()

    def _create_dp_sgd(self, loss: BatchLoss, optimizer: ModuleOptimizer) -> DPSGDTrainer:
        _check_supported(loss, optimizer)
        model = loss.model
        step = self._loss
        examples = self._examples
        dp_sgd = DPSGDTrainer(model, optimizer.as_torch_optimizer(), self.plan, self._batch_size, self._rng, step.loss)
        if getattr(model, "mixes", "") != "":  # the model may come from another peer, and declares what it does
            dp_sgd.check_sample_independence(torch.empty(0))
            return dp_sgd
        dry_run = try_first_batch(step, examples, None, 1)
        loss.conversion = step.conversion
        self._maps_tensor_to_tensor = dry_run.maps_tensor_to_tensor
        if dry_run.is_reentrant:
            raise ModelError(
                "sample-level differential privacy needs each sample's gradient, which reentrant checkpointing does "
                "not provide. Pass use_reentrant=False to checkpoint()."
            )
        if dry_run.returns_loss:
            raise ModelError(
                "sample-level differential privacy requires a model that returns its predictions, but this model "
                "returns an object with its loss. Make forward() return only the logits, or set dp_unit = peer to "
                "protect each peer's data as a whole."
            )
        if not has_only_known_layers(model):
            check_state_ignores_data(step, examples)
            self._guard = StateGuard(step)
            dp_sgd.before_update = self._guard.check
            dp_sgd.isolates_samples = True  # no check could rule out that custom code mixes only some batches
        with preserve_rng_state(step.device, seed=0):
            samples = [examples.batch(index[None]) for index in torch.arange(min(NUM_CHECK_SAMPLES, len(examples)))]
            if self._maps_tensor_to_tensor:
                dp_sgd.check_sample_independence(step.prepare_inputs((join_samples(samples) or samples[0])[0]))
            is_built_in = isinstance(loss.loss, NamedLoss) and parse_name(loss.loss.spec) in LOSSES
            if loss.loss is not None and not is_built_in:
                with perturbed_weights(model.eval()):
                    check_loss_decomposes(step, examples, self._batch_size)
        return dp_sgd


def _check_supported(loss: BatchLoss, optimizer: ModuleOptimizer) -> None:
    """Raise `ModelError` if training would use the samples other than through one noisy gradient per step."""
    if optimizer.needs_closure:
        problem = f"{type(optimizer.torch_optimizer).__name__} evaluates the loss itself through a closure"
        fix = "Use an optimizer such as SGD or Adam"
    elif optimizer.max_grad_norm:
        problem = "max_grad_norm clips the gradient of a whole batch"
        fix = "Remove it, and set clip to limit each sample's gradient"
    elif optimizer.follows_loss:
        problem = "ReduceLROnPlateau reacts to the training loss, which has no noise"
        fix = "Use a schedule that depends only on the round"
    elif loss.mixed_precision:
        problem = "rounding in mixed precision can exceed the clipping bound"
        fix = "Remove the mixed precision setting"
    else:
        return
    raise ModelError(f"sample-level differential privacy is not possible because {problem}. {fix}.")
