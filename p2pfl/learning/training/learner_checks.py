"""Checks that the arguments of a `TorchLearner` are valid and fit together."""

from typing import Any

import torch
from torch import nn

from p2pfl.data.examples import Examples
from p2pfl.data.from_python import LearnerDatasets, with_stream_length
from p2pfl.data.model_call import extract_logits
from p2pfl.errors import DataError, ModelError, RecipeError
from p2pfl.learning.learner import (
    Loss,
    OptimizerFactory,
    ScheduleFactory,
    is_classification,
)
from p2pfl.learning.step.loss import BatchLoss
from p2pfl.optimization.losses import NamedLoss
from p2pfl.optimization.optimizer import OptimizerConfig


def check_step_settings(batch_size: int, epochs: int, steps: int | None, lr: float) -> None:
    """Raise `DataError` if a setting of the training steps is out of range."""
    has_invalid_steps = steps is not None and steps < 1
    if batch_size < 1 or epochs < 1 or has_invalid_steps or not lr > 0:
        raise DataError(
            "the batch size, epochs and steps must be at least 1, and the learning rate must be greater than 0"
        )


def check_optimizer_arguments(
    optimizer: OptimizerFactory | None, schedule: ScheduleFactory | None, stepping: OptimizerConfig | None
) -> None:
    """Raise `ModelError` if there are two optimizers, or a schedule has no `torch.optim` optimizer."""
    if schedule is not None and optimizer is None and (stepping is None or stepping.optimizer.own is None):
        raise ModelError("a learning rate schedule requires an optimizer. Pass optimizer= together with schedule=.")
    if stepping is not None and optimizer is not None:
        raise ModelError(
            "the recipe sets optimizer or lr_schedule, but this learner also has a custom optimizer. Remove one "
            "of them."
        )


def choose_loss(loss: Loss | None, named_loss: NamedLoss | None) -> Loss | None:
    """Return the custom loss or the recipe's loss, or raise `ModelError` if there are both."""
    if named_loss is not None and loss not in (None, named_loss):
        raise ModelError(
            f"the recipe sets loss {named_loss.spec}, but this learner also has a custom loss. Remove one of them."
        )
    return loss or named_loss


def usable_datasets(
    datasets: LearnerDatasets, batch_size: int, steps: int | None
) -> tuple[Examples | None, Examples | None]:
    """Return the training set, with a length if it is a stream, and the test set. Raise `DataError` if one is empty."""
    train = datasets.train
    if train is not None:
        samples_per_round = batch_size * steps if steps else 0
        train = with_stream_length(train, samples_per_round)
    for split, dataset in (("training", train), ("test", datasets.test)):
        if dataset is not None and not len(dataset):
            raise DataError(f"the {split} set contains no samples")
    return train, datasets.test


def count_attacked_classes(model: nn.Module, loss: BatchLoss, inputs: Any, targets: Any) -> int:
    """Return the number of classes for an attack on the labels, or raise `RecipeError` if the targets are numbers."""
    model.eval()
    with torch.no_grad():
        outputs = extract_logits(loss.forward(inputs, targets))
    if outputs is None or not isinstance(targets, torch.Tensor) or not is_classification(outputs, targets):
        raise RecipeError(
            "the attack changes class labels, but this peer's targets are numeric values. Use the sign-flip "
            "attack instead."
        )
    return outputs.shape[1]
