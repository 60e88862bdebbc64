"""Trains any PyTorch module with a configurable dataset, loss, optimizer, learning rate schedule and metrics."""

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from p2pfl.averaging.algorithms.algorithm import StepCorrection
from p2pfl.data.examples import Data, Examples
from p2pfl.data.from_python import to_examples, to_learner_datasets
from p2pfl.data.lazy_examples import LazyExamples, batch_size_note, stop_loader_workers
from p2pfl.learning.devices import DeviceChoice, fork_default_rng
from p2pfl.learning.learner import (
    DEFAULT_RNG_LOCK,
    DatasetLike,
    Evaluation,
    Loss,
    Metric,
    OptimizerFactory,
    OutgoingModelHook,
    ScheduleFactory,
    Training,
)
from p2pfl.learning.modules import preserve_rng_state, runs_user_code
from p2pfl.learning.step.class_weights import class_weighted_loss
from p2pfl.learning.step.device_fit import check_first_gradient
from p2pfl.learning.step.dry_run import try_first_batch
from p2pfl.learning.step.evaluation import Evaluator
from p2pfl.learning.step.flat_module import FlatModule, UnsharedTensorSnapshot, check_no_unfrozen_parameters
from p2pfl.learning.step.loss import BatchLoss, check_mixed_precision
from p2pfl.learning.step.model_data import initialize_lazy_layers, select_examples
from p2pfl.learning.step.optimizer_step import ModuleOptimizer
from p2pfl.learning.step.output_bias import fit_last_bias
from p2pfl.learning.step.proximal_term import ProximalTerm
from p2pfl.learning.step.training_batches import TrainingBatches
from p2pfl.learning.step_correction import step_corrector
from p2pfl.learning.training.learner_checks import (
    check_optimizer_arguments,
    check_step_settings,
    choose_loss,
    count_attacked_classes,
    usable_datasets,
)
from p2pfl.learning.training.neighbor_loss import LOCAL_LOSS_SAMPLES
from p2pfl.learning.training.rollback import RoundRollback
from p2pfl.learning.training.round_limits import check_finite_loss, limit_steps
from p2pfl.optimization.losses import NamedLoss
from p2pfl.optimization.optimizer import OptimizerConfig
from p2pfl.privacy.differential import PrivacyPlan, PrivacySettings
from p2pfl.seeds import derive_seed
from p2pfl.types import Buffers
from p2pfl.vectors.layout import ModelLayout, Vector
from p2pfl.vectors.state import State

if TYPE_CHECKING:
    from p2pfl.learning.dp.private_training import PrivateTraining


class TorchLearner:
    """A learner that trains an `nn.Module` with mini-batches.

    The module's parameters become views of one flat vector, so loading or reading them takes a single copy. During
    training, PyTorch's default generator is seeded from (seed, seat, round) and restored afterwards. Dropout and the
    order of samples are therefore the same on every machine. With privacy noise, all draws are secret instead.

    By default, the optimizer lives as long as the learner. Its state, such as momentum, is local to the peer and is
    neither averaged nor sent. The state is retained when the peer loads another peer's model.

    Attributes:
        model: The module being trained.
        plan: The differential privacy plan, or None when training without differential privacy.
        noise_seed: The seed of the privacy noise in simulations, or None.
        rounds: The number of rounds so far, including rounds that other peers ran while this peer was absent.
        notes: Messages about settings that the learner does not use, such as the batch size of a DataLoader.
        validation_examples: The training samples that are held out to select the best round, or None.
        proximal_term: The FedProx term that is added to the training loss, or None. The reported loss excludes it.
        measures: An optional function that receives the learner and returns additional metrics for each evaluation.
    """

    def __init__(
        self,
        model: nn.Module,
        train: DatasetLike | None,
        test: DatasetLike | None = None,
        *,
        loss: Loss | None = None,
        optimizer: OptimizerFactory | None = None,
        schedule: ScheduleFactory | None = None,
        metrics: Mapping[str, Metric] | None = None,
        lr: float = 0.1,
        batch_size: int = 32,
        epochs: int = 1,
        steps: int | None = None,
        seed: int = 0,
        seat: str = "0",
        device: str | torch.device | DeviceChoice = "cpu",
        privacy: PrivacySettings | None = None,
        rounds: int = 0,
        noise_seed: int | None = None,
        leaving: OutgoingModelHook | None = None,
        evaluated_at_once: int = 0,
        buffers: Buffers = "refuse",
        stepping: OptimizerConfig | None = None,
        named_loss: NamedLoss | None = None,
        mixed_precision: str = "",
        rollback: bool = False,
        drop_last: bool = False,
        class_weight: str = "",
        class_names: Sequence[str] = (),
        reset_optimizer: bool = False,
        max_grad_norm: float = 0.0,
    ) -> None:
        """Set up a module for training.

        Args:
            model: The module, which is modified in place. Its parameters must be all float32 or all float64,
                except that frozen parameters may have half precision.
            train: The training data, as a `Data`, a Dataset, an IterableDataset, a DataLoader or a pair (inputs,
                targets), or None for a peer that only averages models. The manual page "Models, data and optimizers"
                lists the accepted forms.
            test: The data to evaluate on after each round. None disables evaluation.
            loss: The loss function. The default is the model's own loss if it computes one. Otherwise it is
                cross-entropy for integer targets and mean squared error for other targets.
            optimizer: A function that creates a `torch.optim` optimizer from the parameters. The default is plain SGD
                with `lr`.
            schedule: A function that creates a learning rate scheduler from the optimizer. The scheduler advances by
                one step per round. `ReduceLROnPlateau` receives the mean training loss of the round.
            metrics: Additional metrics, computed over the full test set. "accuracy" is added for integer targets if the
                model has one output per class.
            lr: The learning rate of plain SGD. A higher value learns faster but may diverge.
            batch_size: The number of samples per step. A larger value gives less noisy gradients and fewer steps per
                epoch.
            epochs: The number of passes over the training data per round.
            steps: The number of gradient steps per round. If provided, it overrides `epochs`.
            seed: The random seed. Together with `seat` and the round number, it determines all random draws, unless
                training adds privacy noise and `noise_seed` is not set.
            seat: The peer's position in the run, which gives each peer different random draws.
            device: The device to train on. For a `DeviceChoice`, a first gradient is compared with the CPU's.
            privacy: The differential privacy settings. If they specify neither epsilon nor noise, per-sample gradients
                are only clipped. The training loss is then not reported, even locally. Ignored without training data.
            rounds: The number of rounds in the run, used to calibrate the noise to an epsilon. 0 means unlimited.
            noise_seed: The seed of the privacy noise, for simulations only. By default the noise comes from the
                system's randomness, because neighbors that know the seed could subtract the noise.
            leaving: A function that modifies the model after each round, before it is sent to other peers. It receives
                the round number and the model vectors before and after training, and returns the vector to send.
            evaluated_at_once: The evaluation batch size. If set, the test loss is averaged over the batches. With 0,
                batches need no more memory than in training, and the loss is computed over all outputs together.
            buffers: Whether the model may have buffers that change during training, such as BatchNorm statistics. Such
                buffers are stored in the flat vector after the parameters.
            stepping: The built-in optimizer and learning rates of a recipe, used instead of plain SGD with `lr`.
            named_loss: The loss function of a recipe, used instead of `loss`.
            mixed_precision: "bfloat16" or "float16" to compute in that dtype where PyTorch considers it safe, as
                `torch.autocast` does. The weights stay in float32.
            rollback: Whether to repeat a round that diverges, from its initial model and with a lower learning rate.
            drop_last: Whether to skip the last batch of an epoch if it is smaller than the others.
            class_weight: The class weights in the training loss only: "balanced", or a string such as "yes=5,no=1".
            class_names: The names that `class_weight` refers to, if `train` does not have them.
            reset_optimizer: Whether every round starts with a new optimizer. A schedule continues.
            max_grad_norm: The norm to which each batch's gradient is clipped, or 0 for no clipping.

        Raises:
            ModelError: The module cannot be averaged, or two optimizers are specified.
            DataError: A dataset is empty, or a setting is out of range.
        """
        check_step_settings(batch_size, epochs, steps, lr)
        check_optimizer_arguments(optimizer, schedule, stepping)
        loss = choose_loss(loss, named_loss)
        self.chosen_loss = loss  # None for the default loss
        datasets = to_learner_datasets(train, test)
        self.notes = tuple(filter(None, [batch_size_note(datasets.train, batch_size)]))
        self._converted_train = datasets.train  # identifies the data in the privacy ledger
        self._may_run_on_samples = getattr(model, "mixes", "") is not None  # see `try_first_batch`
        self._train, self._test = usable_datasets(datasets, batch_size, steps)
        if self._may_run_on_samples:
            self._train, self._test = select_examples(model, loss, [self._train, self._test], batch_size)
        initialize_lazy_layers(model, self._test if self._train is None else self._train, seed)
        if isinstance(device, DeviceChoice):
            checked = check_first_gradient(device, model, loss, self._train if self._may_run_on_samples else None)
            if checked != device:
                self.notes += (checked.warning,)
            device = checked.name
        self._device = torch.device(device)
        self._original_device = next((parameter.device for parameter in model.parameters()), self._device)
        self._flat = FlatModule(model, self._device, buffers)
        self.model = self._flat.module
        check_mixed_precision(mixed_precision, self.layout.torch_dtype)
        self._loss = self._training_loss = BatchLoss(model, loss, mixed_precision)
        if class_weight and self._train is not None:
            names = class_names or (train.labels if isinstance(train, Data) else datasets.labels)
            weighted = class_weighted_loss(loss, class_weight, self._train, names, is_private=privacy is not None)
            self._training_loss = BatchLoss(model, weighted, mixed_precision)
        self.local_class_names = datasets.labels
        self._buffer_mode = buffers
        self._modifies_frozen = False  # whether `try_first_batch` saw the model modify frozen parameters
        self._metrics = dict(metrics or {})
        self._batch_size = batch_size
        self._batches: TrainingBatches | None = None
        self._planned_steps = 0
        if self._train is not None:
            self._batches = TrainingBatches(self._train, batch_size, seed, seat)
            self._planned_steps = steps or epochs * self._batches.per_epoch
        self._seed = seed
        self._seat = seat
        self._optimizer = ModuleOptimizer(
            model,
            stepping or OptimizerConfig.plain(lr),
            optimizer,
            schedule,
            scales_loss=mixed_precision == "float16",
            resets=reset_optimizer,
            max_grad_norm=max_grad_norm,
        )
        self._optimizer.allocate_state(self.layout, self._device)
        self._evaluator: Evaluator | None = None  # for the test set
        self.noise_seed = noise_seed
        self.build_module: Callable[[int], nn.Module] | None = None  # from a seed, if the recipe names the model
        self._private_training = self._create_private_training(privacy, rounds) if privacy is not None else None
        self.plan: PrivacyPlan | None = None if self._private_training is None else self._private_training.plan
        self._outgoing_hook = leaving
        self._eval_batch_size = evaluated_at_once
        self._step_correction: StepCorrection | None = None
        self._poison_labels: Callable[[torch.Tensor], torch.Tensor] | None = None  # label attack, set by `mislead`
        self._local_evaluators: dict[int, Evaluator] = {}  # by the distance between their samples
        self._drops_last = drop_last
        self._rollback = RoundRollback(self._flat, self._optimizer) if rollback and privacy is None else None
        self.rounds = 0
        self.first_loss: float | None = None  # of the first training step
        self.validation_examples: Examples | None = None
        self.proximal_term: ProximalTerm | None = None
        self.measures: Callable[[TorchLearner], Mapping[str, float]] | None = None

    @property
    def layout(self) -> ModelLayout:
        """The layout of the model's tensors in its flat parameter vector."""
        return self._flat.layout

    @property
    def device(self) -> torch.device:
        """The device that the learner trains on."""
        return self._device

    @property
    def only_mixes(self) -> bool:
        """Whether the learner has no training data, so that its peer only averages the models of other peers."""
        return self._train is None

    @property
    def examples(self) -> int:
        """The number of training samples, or 0 if the learner has no training data."""
        return 0 if self._train is None else len(self._train)

    @property
    def data(self) -> str:
        return "" if self.own_examples is None else self.own_examples.fingerprint()

    @property
    def own_examples(self) -> Examples | None:
        """The training dataset if its samples are in memory, and None otherwise."""
        return None if isinstance(self._converted_train, LazyExamples) else self._converted_train

    @property
    def training_examples(self) -> Examples | None:
        """The training dataset, or None if the learner has no training data."""
        return self._train

    @property
    def test_examples(self) -> Examples | None:
        """The dataset that the model is evaluated on after each round, or None if evaluation is disabled."""
        return self._test

    def parameters(self, out: Vector) -> None:
        self._flat.sync()
        out.copy_(self._flat.vector)

    def load(self, vector: Vector) -> None:
        self._flat.load(vector)

    def leave_out_frozen(self, leave: bool = True) -> None:
        """Exclude frozen parameters from the flat parameter vector, or include them again if `leave` is False."""
        if self._flat.leave_out_frozen(leave):
            self._optimizer.allocate_state(self.layout, self._device)

    @property
    def may_change_frozen(self) -> bool:
        """Whether parameters with `requires_grad=False` may change during training.

        This is true if the model modifies them itself, or if a custom scheduler class could modify them.
        """
        return self._optimizer.has_custom_schedule or self._modifies_frozen

    def try_first_batch(self) -> None:
        """Run one batch to check that the model, the data and the loss are compatible.

        The model and the random generator states are not changed. If the model needs its inputs converted, the
        conversion is applied to all later batches.

        Raises:
            ModelError: The model does not accept the inputs. The message includes the expected shape.
            DataError: The targets do not match the outputs.
        """
        if self._may_run_on_samples:  # the model may come from another peer, and an error could reveal the samples
            datasets, labels = (self._train, self._test), self.local_class_names
            result = try_first_batch(self._loss, *datasets, self._batch_size, buffers=self._buffer_mode, labels=labels)
            self._modifies_frozen = result.modifies_frozen

    def release_model(self, *, restores_device: bool = False) -> None:
        """Make the module an ordinary module again, whose tensors have their own storage, at the end of a run.

        Args:
            restores_device: Whether to move the module back to the device that it was on before.
        """
        if self._private_training is not None:
            self._private_training.close()
        self._flat.release()
        if restores_device:
            self.model.to(self._original_device)

    def stop_workers(self) -> None:
        """Stop the worker processes of the DataLoaders. They start again if the learner is used afterwards."""
        if self._batches is not None:
            self._batches.close()
        stop_loader_workers(self._train, self._test)

    def steer(self, steering: StepCorrection | None) -> None:
        """Set the correction that is applied to all subsequent local training steps, or remove it with None."""
        self._step_correction = steering

    def train(self, round: int, budget_s: float | None, stopped: Callable[[], bool], *, even: bool = False) -> Training:
        """Train the model on the local data for one round.

        Args:
            round: The zero-based round number.
            budget_s: The time limit in seconds, or None to take all steps. At least one step is always taken.
            stopped: A function that returns True when training should stop early.
            even: Whether to drop the last batch of an epoch if it is smaller than the others.

        Raises:
            TrainingError: The training loss is NaN or infinite.
            ModelError: An unshared buffer, or an unshared parameter with `requires_grad=False`, changed during
                training.
        """
        self.rounds = round + 1
        if self._train is None:
            return Training(0, 0, None, 0.0)
        check_no_unfrozen_parameters(self.model, self.layout, self._optimizer.torch_optimizer)
        self._flat.sync()
        is_peer_level = self._private_training is not None and self._private_training.is_peer_level
        initial = self._flat.vector.clone() if is_peer_level or self._outgoing_hook is not None else None
        with DEFAULT_RNG_LOCK:  # time spent waiting for other peers in this process does not count toward the budget
            attempt = partial(self._train_round, round, budget_s, stopped, even or self._drops_last)
            typical_loss = partial(self.own_loss, is_spread=True)  # the first of sorted samples are untypical
            result = attempt() if self._rollback is None else self._rollback.train(attempt, typical_loss)
        if self._private_training is not None:
            self._private_training.finish_round(round, result.steps, initial, self._flat.vector)
        if self._outgoing_hook is not None and initial is not None:
            self._flat.vector.copy_(self._outgoing_hook(round, initial, self._flat.vector))
        return result

    def count(self, round: int, steps: int) -> None:
        """Record the training steps of a round in the privacy accounting, if differential privacy is enabled."""
        if self._private_training is not None:
            self._private_training.record_steps(round, steps)

    @property
    def epsilon(self) -> float | None:
        """The privacy budget spent so far, or None before the first round with noise."""
        return None if self._private_training is None else self._private_training.epsilon_metrics.get("epsilon")

    def start_accounting(self, earlier_rounds: int) -> None:
        """Charge this many rounds to the privacy budget, instead of every round before the learner's first one."""
        if self._private_training is not None:
            self._private_training.start_accounting(earlier_rounds)

    def remove_noise(self) -> None:
        """Train without privacy noise from now on, which is only safe for a model that never leaves the machine.

        Each sample's gradient is still clipped, because the learning rate was chosen for clipped gradients.
        """
        if self._private_training is not None and self.plan is not None:
            self._private_training.close()
            clipping = replace(self.plan.wanted, epsilon=0.0, noise=0.0)
            self._private_training = self._create_private_training(clipping, 0) if clipping.unit == "sample" else None

    def _create_private_training(self, settings: PrivacySettings, rounds: int) -> "PrivateTraining | None":
        if self._train is None:
            return None
        from p2pfl.learning.dp.private_training import PrivateTraining

        return PrivateTraining(
            settings,
            self._train,
            self._training_loss,
            self._optimizer,
            batch_size=self._batch_size,
            steps=self._planned_steps,
            rounds=rounds,
        )

    def _train_round(
        self, round: int, budget_s: float | None, stopped: Callable[[], bool], drop_last: bool
    ) -> Training:
        start_time = time.perf_counter()
        self._optimizer.start_round(round)
        loss_sum = torch.zeros((), dtype=self.layout.torch_dtype, device=self._device)
        steps = 0
        snapshot = UnsharedTensorSnapshot(self.model, self.layout)
        self.model.train()
        key = derive_seed(self._seed, "training", self._seat, round)
        # On a live peer, a public seed would reveal noise that the user's code draws from NumPy.
        has_user_code = self._optimizer.torch_optimizer is not None or runs_user_code(self.model, self._loss.loss)
        simulates_user_code = self.noise_seed is not None and has_user_code
        may_use_any_rng = isinstance(self._train, LazyExamples) or simulates_user_code
        fork_rngs = preserve_rng_state if may_use_any_rng else fork_default_rng
        correction_context = step_corrector(self._step_correction, self._flat.vector, self.model, self.layout.frozen)
        draws: AbstractContextManager[None] = fork_rngs(self._device, key)
        plain_steps, private = partial(self._take_steps, round, drop_last), self._private_training
        if private is not None:
            draws = private.round_draws(draws, self.noise_seed, self._seat, round)
        step_losses = plain_steps() if private is None else private.take_steps(plain_steps, self._prepare)
        with draws, correction_context as correct_step:
            for step_loss in limit_steps(step_losses, self._planned_steps, budget_s, start_time, stopped):
                loss_sum += step_loss
                if self.first_loss is None:
                    self.first_loss = float(loss_sum)
                if correct_step is not None:
                    self._flat.sync()
                    correct_step()
                steps += 1
        loss = float(loss_sum) / max(1, steps)
        self._optimizer.end_round(loss)
        snapshot.check()
        self._flat.sync()
        if private is not None:
            return Training(steps, self._planned_steps, None, time.perf_counter() - start_time)
        check_finite_loss(loss, round)
        return Training(steps, self._planned_steps, loss, time.perf_counter() - start_time)

    def _take_steps(self, round: int, drop_last: bool, secret: Examples | None = None) -> Iterator[torch.Tensor]:
        """Take one training step for each value that is requested, and yield its loss."""
        assert self._batches is not None
        # BatchNorm raises an error on a batch with one sample. Whatever the batch size, the last batch of some peer may
        # have only one sample, so such a batch is skipped.
        min_size = self._batch_size if drop_last else 2 if self._flat.buffers else 1
        penalty = None if self.proximal_term is None else self.proximal_term.around(self.model)
        for inputs, targets, _ in self._batches.of_round(round, min_size, secret):
            yield self._optimizer.minimize(partial(self._training_loss, *self._prepare(inputs, targets)), penalty)

    def evaluate(self) -> Evaluation:
        result = Evaluation() if self._test is None else self.evaluate_on(self._test)
        extra_metrics = {} if self.measures is None else self.measures(self)
        privacy_metrics = {} if self._private_training is None else self._private_training.epsilon_metrics
        return replace(result, metrics={**result.metrics, **extra_metrics, **privacy_metrics})

    def evaluate_on(self, examples: DatasetLike, metrics: Mapping[str, Metric] | None = None) -> Evaluation:
        """Evaluate the current model on the given dataset.

        Args:
            examples: The dataset to evaluate on.
            metrics: The metrics to compute instead of the learner's metrics.
        """
        evaluator = self._evaluator if examples is self._test else None
        if evaluator is None:
            [selected] = select_examples(self.model, self._loss.loss, [to_examples("test", examples)], self._batch_size)
            assert selected is not None
            evaluator = Evaluator(self._loss, selected, self._batch_size, self._eval_batch_size)
            self._evaluator = evaluator if examples is self._test else self._evaluator
        return evaluator(self._metrics if metrics is None else metrics)

    def validate(self, examples: Examples) -> Evaluation:
        """Evaluate the current model on validation samples, with the loss that is trained, including class weights."""
        if self._training_loss is self._loss:
            return self.evaluate_on(examples)
        return Evaluator(self._training_loss, examples, self._batch_size, self._eval_batch_size)(self._metrics)

    def own_loss(self, *, is_spread: bool = False) -> float:
        """Return the current model's loss on the first training samples, or on samples spread over the whole set."""
        stride = max(1, self.examples // LOCAL_LOSS_SAMPLES) if is_spread else 1
        if stride not in self._local_evaluators:
            samples = self.local_samples(stride)
            if self._poison_labels is not None:
                samples = samples.with_targets(self._poison_labels(self._read_batch(samples)[1]))
            self._local_evaluators[stride] = Evaluator(self._loss, samples, self._batch_size, caches=True)
        loss = self._local_evaluators[stride]({}).loss
        return math.inf if loss is None else loss

    def fit_output_bias(self, examples: Examples) -> None:
        """Fit the model's last bias to the samples, with a standard normal prior on its change."""
        fit_last_bias(self.model, examples, self._training_loss, self._prepare, self._batch_size, self._device)

    def mislead(self, labels: Callable[[torch.Tensor, int], torch.Tensor]) -> None:
        """Train on poisoned labels from now on, to simulate a Byzantine peer.

        Args:
            labels: A function that receives the true labels and the number of classes, and returns the poisoned labels.

        Raises:
            RecipeError: The targets are numeric values instead of classes.
        """
        num_classes = count_attacked_classes(self.model, self._loss, *self.batch_for_model(self.local_samples()))
        self._poison_labels = lambda true_labels: labels(true_labels, num_classes)
        self._local_evaluators.clear()

    def local_samples(self, stride: int = 1) -> Examples:
        """Return `LOCAL_LOSS_SAMPLES` training samples at this distance, repeated if there are fewer."""
        assert self._train is not None  # never called for a peer without training data
        return self._train.subset(stride * torch.arange(LOCAL_LOSS_SAMPLES) % len(self._train))

    def _read_batch(self, examples: Examples) -> tuple[Any, Any]:
        with preserve_rng_state(self._device, seed=0):
            return examples.batch(torch.arange(len(examples)))

    def _prepare(self, inputs: Any, targets: Any) -> tuple[Any, Any]:
        """Prepare a training batch, poisoning the labels first if `mislead` was called."""
        return self._loss.prepare(inputs, targets if self._poison_labels is None else self._poison_labels(targets))

    def state(self) -> State:
        """Return a copy of the optimizer state, the scheduler state and the model's integer buffers.

        Raises:
            ModelError: The state cannot be serialized.
        """
        return self._optimizer.state()

    def restore(self, state: State) -> None:
        """Restore the optimizer state, the scheduler state and the integer buffers that `state` returned.

        Raises:
            ModelError: The state belongs to a different optimizer, scheduler or module. Do not use the learner after
                this error.
        """
        self._optimizer.restore(state)

    def set_loss_scale(self, state: Mapping[str, float]) -> None:
        """See `ModuleOptimizer.set_loss_scale`."""
        self._optimizer.set_loss_scale(state)

    def forget_steps(self) -> None:
        """Reset the optimizer state, such as momentum, after the model has been replaced."""
        self._optimizer.reset_state()

    def batch_for_model(self, examples: Examples) -> tuple[Any, Any]:
        """Return all inputs and targets of a dataset as one batch on the module's device."""
        return self._loss.prepare(*self._read_batch(examples))

    def placed(self, inputs: Any) -> Any:
        """Move inputs, also in dicts and tuples, to the module's device, and cast floats to the module's dtype."""
        return self._loss.prepare_inputs(inputs)
