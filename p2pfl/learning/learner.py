"""Defines the learner interface, through which a peer trains and evaluates its model on local data."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeAlias, runtime_checkable

import numpy as np
import numpy.typing as npt
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

from p2pfl.data.examples import NO_CLASS, Data
from p2pfl.runtime.random_state import DEFAULT_RNG_LOCK as DEFAULT_RNG_LOCK
from p2pfl.seeds import derive_round_digests, derive_seed
from p2pfl.vectors.layout import ModelLayout, Vector

Loss: TypeAlias = Callable[..., torch.Tensor]  # (outputs, targets) -> scalar
Metric: TypeAlias = Callable[[Any, Any], torch.Tensor | float | None]  # computed over the full test set
OptimizerFactory: TypeAlias = Callable[[Sequence[nn.Parameter]], torch.optim.Optimizer]
ScheduleFactory: TypeAlias = Callable[[torch.optim.Optimizer], torch.optim.lr_scheduler.LRScheduler]
OutgoingModelHook: TypeAlias = Callable[
    [int, Vector, Vector], Vector
]  # (round, model before, model after) -> model to send
DatasetLike: TypeAlias = Data | Dataset[Any] | DataLoader[Any] | Sequence[Any] | torch.Tensor  # see `data.from_python`


@dataclass(frozen=True)
class Training:
    """The result of one round of local training.

    Attributes:
        steps: The number of gradient steps taken.
        full_steps: The number of steps planned. It exceeds `steps` if training stopped early because time ran out.
        loss: The mean training loss over the batches, or None if it is not reported.
        seconds: The duration of the training, in seconds.
        lowered_lr: The new learning rate if the round diverged and was repeated with a lower one, or else None.
    """

    steps: int
    full_steps: int
    loss: float | None
    seconds: float
    lowered_lr: float | None = None


@dataclass(frozen=True)
class Evaluation:
    """The loss, accuracy and other metrics of a model on the test set.

    Attributes:
        loss: The test loss, or None if it is not available.
        accuracy: The fraction of correct predictions, or None for regression.
        metrics: Additional metrics by name.
    """

    loss: float | None = None
    accuracy: float | None = None
    metrics: Mapping[str, float] = field(default_factory=dict)

    @property
    def scores(self) -> dict[str, float]:
        """All values that are known, by name."""
        values = {"accuracy": self.accuracy, "loss": self.loss, **self.metrics}
        return {name: value for name, value in values.items() if value is not None}


class TrainingFinished(Exception):
    """Raised by the `train` method of a learner in an open-ended run, when it has no more steps to take."""


class Learner(Protocol):
    """The interface through which a peer trains and evaluates its model on local data.

    A learner is called from one thread at a time. Optional capabilities are defined by separate protocols:

    - `Stateful` saves and restores state other than the model, such as optimizer momentum.
    - `SupportsStepCorrection` lets algorithms apply a correction to local steps.
    - `HasSampleCount` reports the number of training samples.
    - `SupportsLocalLoss` evaluates other peers' models on the local samples.
    - `SupportsExcludingFrozen` shares only the trainable parameters.

    A learner that trains with differential privacy has a `plan` attribute, like `TorchLearner.plan`.
    Networks that set an epsilon require this attribute.
    """

    @property
    def layout(self) -> ModelLayout:
        """The layout of the model's tensors in its flat parameter vector."""
        ...

    @property
    def data(self) -> str:
        """A fingerprint of the training data, or an empty string if it is unknown."""
        ...

    def parameters(self, out: Vector) -> None:
        """Copy the model's parameters into the flat vector `out`."""
        ...

    def load(self, vector: Vector) -> None:
        """Load the model's parameters from a flat vector."""
        ...

    def train(self, round: int, budget_s: float | None, stopped: Callable[[], bool]) -> Training:
        """Train the model on the local data for one round.

        Args:
            round: The zero-based round number.
            budget_s: The time limit in seconds, or None to take all steps. At least one step is always taken.
            stopped: A function that returns True when training should stop early. Call it after each step, because
                the calls also show that the training does not hang.
        """
        ...

    def evaluate(self) -> Evaluation:
        """Evaluate the current model on the test set."""
        ...


@runtime_checkable
class HasSampleCount(Protocol):
    """A learner that reports its number of training samples, so that averaging can weight peers by dataset size."""

    @property
    def examples(self) -> int:
        """The number of training samples, which is 0 only for a peer that averages models without training."""
        ...


@runtime_checkable
class HasOptimizerState(Protocol):
    """A learner whose optimizer keeps state between steps, such as momentum."""

    def forget_steps(self) -> None:
        """Reset the optimizer state, which is stale once the model has been replaced."""
        ...


@runtime_checkable
class SupportsExcludingFrozen(Protocol):
    """A learner that can exclude frozen parameters from its parameter vector, so that they are not sent to peers.

    A custom function that builds a learner must call `leave_out_frozen` to enable this. Otherwise all parameters are
    sent, because such a learner may unfreeze more of them later.
    """

    def leave_out_frozen(self, leave: bool = True) -> None:
        """Exclude frozen parameters from the parameter vector and its layout, or include them if `leave` is False.

        Call this method before training starts.
        """
        ...


def shuffle_generator(seed: int, seat: str, round: int, epoch: int) -> torch.Generator:
    """Return the seeded generator that `torch.randperm` uses to shuffle a peer's samples in one epoch of a round."""
    return torch.Generator().manual_seed(derive_seed(seed, "order", seat, round, epoch))


def shuffle_seeds(seed: int, seats: Sequence[str], rounds: Iterable[int], epoch: int) -> npt.NDArray[np.int64]:
    """Return the seeds [seats, rounds] of `shuffle_generator`."""
    digests = np.frombuffer(derive_round_digests(seed, "order", seats, rounds, epoch), dtype=">u8")
    return np.asarray(digests >> 1, dtype=np.int64).reshape(len(seats), -1)


def default_loss(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    """Return the mean cross-entropy for class targets, or the mean squared error for numeric targets.

    For sequences, the mean is taken over the positions that have a target class. If there are none, the loss is 0,
    whereas PyTorch would return NaN.
    """
    target = as_class_indices(output, target)
    if is_classification(output, target):
        if target.ndim == 1:
            return nn.functional.cross_entropy(output, target)
        total = nn.functional.cross_entropy(output, target, reduction="sum")
        return total / (target != NO_CLASS).sum().clamp(min=1)
    return nn.functional.mse_loss(output, target.to(output.dtype).view_as(output))


def is_classification(output: torch.Tensor, target: torch.Tensor) -> bool:
    """Return whether the targets are class indices and the outputs have one score per class."""
    return not target.is_floating_point() and output.ndim == target.ndim + 1


def as_class_indices(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    """Convert integer targets to the int64 class indices that cross-entropy expects.

    Targets of shape [n, 1] are squeezed if the model has several outputs. Floating-point targets are returned
    unchanged.
    """
    if target.is_floating_point():
        return target
    if target.ndim == output.ndim == 2 and target.shape[1] == 1 < output.shape[1]:
        target = target[:, 0]
    return target if target.dtype == torch.int64 else target.long()


def supports_accuracy(output: torch.Tensor, target: torch.Tensor) -> bool:
    """Return whether accuracy can be computed by argmax, which requires class targets and at least two outputs."""
    return is_classification(output, target) and output.shape[1] > 1


def compute_accuracy(output: torch.Tensor, classes: torch.Tensor) -> float:
    """Return the fraction of predictions whose argmax equals the target class, ignoring positions without a target."""
    correct = output.argmax(1) == classes
    return int(correct.sum()) / max(1, int((classes != NO_CLASS).sum()))
