"""Defines the metrics that a dataset's task adds to, or uses instead of, the default accuracy."""

from functools import partial
from typing import Any

import torch

from p2pfl.data.examples import Data
from p2pfl.data.model_call import extract_logits
from p2pfl.data.text.encoding import NEXT_WORD
from p2pfl.learning.decision import Weights, decide
from p2pfl.learning.learner import Loss, Metric
from p2pfl.learning.models.next_word import top3_accuracy
from p2pfl.optimization.losses import NamedLoss


def task_metrics(data: Data, loss: Loss | None = None, weights: Weights = ()) -> dict[str, Metric]:
    """Return the task-specific metrics of a dataset, which supplement or replace the default accuracy.

    Regression uses the mean absolute error in the original unit of the target. Next-word prediction uses top-3
    accuracy.

    Args:
        loss: The custom loss function, if any. With targets of 0 and 1, it suggests that the outputs are logits.
        weights: The decision weights that the model's file has.
    """
    if data.preparation.get("kind") == NEXT_WORD:
        return {"accuracy": top3_accuracy}
    if (left_out := 0 if data.left_out is None else len(data.left_out.test)) or weights:
        return {"accuracy": partial(_accuracy, weights=weights, left_out=left_out, tests=len(data.test))}
    targets = data.train.targets
    if data.task != "regression" or targets.shape[1] != data.outputs:  # such as quadratics with Hessians
        return {}
    if loss is not None and not isinstance(loss, NamedLoss) and ((targets == 0) | (targets == 1)).all():
        return {}
    scale = data.preparation.get("target_std", 1.0)
    return {"mae": partial(_mean_absolute_error, factor=float(scale) if isinstance(scale, int | float) else 1.0)}


def _mean_absolute_error(outputs: Any, targets: Any, factor: float) -> float | None:
    """Return the scaled mean absolute error, or None if the model does not predict one value for each target."""
    if not isinstance(outputs, torch.Tensor) or outputs.numel() != targets.numel():
        return None
    return float((outputs - targets.view_as(outputs)).abs().mean()) * factor


def _accuracy(outputs: Any, targets: torch.Tensor, weights: Weights, left_out: int, tests: int) -> float | None:
    """Return the accuracy, in which the `left_out` samples of the test set count as errors."""
    if (logits := extract_logits(outputs)) is None:
        return None
    is_correct = decide(logits.double().softmax(1), weights) == targets
    is_test_set = len(targets) == tests
    sample_count = len(targets) + left_out if is_test_set else len(targets)
    return int(is_correct.sum()) / sample_count
