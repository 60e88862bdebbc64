"""Defines the metrics that a dataset's task adds to, or uses instead of, the default accuracy."""

from functools import partial
from typing import Any

import torch

from p2pfl.data.examples import Data
from p2pfl.data.model_call import extract_logits
from p2pfl.data.schema.schema import MIN_ROWS_TO_DISCLOSE
from p2pfl.data.text.encoding import NEXT_WORD
from p2pfl.learning.learner import Loss, Metric
from p2pfl.learning.models.next_word import top3_accuracy
from p2pfl.optimization.losses import NamedLoss
from p2pfl.printable import pluralize


def task_metrics(data: Data, loss: Loss | None = None) -> dict[str, Metric]:
    """Return the task-specific metrics of a dataset, which supplement or replace the default accuracy.

    Regression uses the mean absolute error in the original unit of the target. Next-word prediction uses top-3
    accuracy.

    Args:
        loss: The custom loss function, if any. With targets of 0 and 1, it suggests that the outputs are logits.
    """
    if data.preparation.get("kind") == NEXT_WORD:
        return {"accuracy": top3_accuracy}
    if data.left_out is not None and len(data.left_out.test):
        return {"accuracy": partial(_accuracy, left_out=len(data.left_out.test))}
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


def _accuracy(outputs: Any, targets: torch.Tensor, left_out: int) -> float | None:
    """Return the accuracy if `left_out` further samples, whose classes the model lacks, count as errors."""
    logits = extract_logits(outputs)
    return None if logits is None else int((logits.argmax(1) == targets).sum()) / (len(targets) + left_out)


def left_out_note(data: Data) -> str:
    """Return advice on the classes that the network does not use, or "". A model card shows it, so it names none."""
    if data.left_out is None:
        return ""
    return (
        f"The model lacks {len(data.left_out.labels) - len(data.labels)} of this site's classes, "
        f"so it is wrong on {pluralize(len(data.left_out.test), 'test row')}. A peer does not disclose a class with "
        f"fewer than {MIN_ROWS_TO_DISCLOSE} rows. To keep such classes, list all classes with --classes (classes= in "
        "Python)."
    )
