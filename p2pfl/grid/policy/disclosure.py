"""Computes the test scores that an owner discloses, with noise for an epsilon of 1 per test sample.

A loss, or any other value that an untrusted model computes, could depend entirely on one sample. Each task therefore
has a few means, which replacing one of n samples changes by at most 2 / n in total. Test samples are not trained on, so
this epsilon does not add to that of the training.
"""

import math
from collections.abc import Callable
from typing import TYPE_CHECKING

from p2pfl.storage.models.model_metadata import round_up_epsilon as round_up_epsilon

if TYPE_CHECKING:
    import torch

# For two classes: the share of the samples that have the second class, and the share that are also predicted so.
SECOND_CLASS, SECOND_CLASS_FOUND = "second_class", "second_class_found"
NOISE = "noise"  # the standard deviation of the noise in each mean, to one digit
_SENSITIVITY = 2.0  # in samples
_MAX_ERROR = 4.0  # the width of a declared range after standardization
_CONSTANTS = 401  # the number of constant predictions among which the best is the baseline of a regression
_DIGITS = 3

Draw = Callable[[], float]  # returns a secret random number in [0, 1)


def noisy_class_scores(outputs: "torch.Tensor", targets: "torch.Tensor", draw: Draw) -> dict[str, float]:
    """Return the accuracy, with the shares of the second of two classes, or else with the accuracy of the majority."""
    predicted, samples = outputs.argmax(1), len(targets)

    def share(count: "torch.Tensor") -> float:
        return float(count) / samples + _noise(samples, draw)

    if outputs.shape[1] != 2:
        accuracy, majority = share((predicted == targets).sum()), share(targets.bincount().max())
        return {"accuracy": _fraction(accuracy), "trivial_accuracy": _fraction(majority)}
    cells = ((1, 1), (1, 0), (0, 1))  # of the confusion matrix; a sample is in at most one
    found, missed, false_alarms = (share(((targets == true) & (predicted == answer)).sum()) for true, answer in cells)
    return {  # the shares may be negative, since clipping would bias their mean over the owners
        "accuracy": _fraction(1 - missed - false_alarms),
        SECOND_CLASS: round(found + missed, _DIGITS),
        SECOND_CLASS_FOUND: round(found, _DIGITS),
    }


def noisy_regression_scores(
    outputs: "torch.Tensor", targets: "torch.Tensor", unit: float, draw: Draw
) -> dict[str, float]:
    """Return the mean absolute error of the outputs and of the best constant. No error counts more than `_MAX_ERROR`.

    Args:
        unit: The size of 1 in the standardized targets, in the unit of the results.
    """
    import torch

    def mean_error(predicted: "torch.Tensor") -> float:
        errors = (predicted.double() - targets.double()).abs().nan_to_num(_MAX_ERROR).clamp(max=_MAX_ERROR)
        return float(errors.mean()) / _MAX_ERROR

    constants = torch.linspace(-_MAX_ERROR / 2, _MAX_ERROR / 2, _CONSTANTS)
    errors = {"mae": mean_error(outputs.reshape(targets.shape)), "trivial_mae": min(map(mean_error, constants))}
    return {name: _fraction(error + _noise(len(targets), draw)) * _MAX_ERROR * unit for name, error in errors.items()}


def noise_level(samples: int, unit: float | None = None) -> float:
    """Return the value of `NOISE` for classes, or for a regression with this `unit`."""
    size = 1.0 if unit is None else _MAX_ERROR * unit
    return float(f"{math.sqrt(2) * _SENSITIVITY / samples * size:.1g}")


def _noise(samples: int, draw: Draw) -> float:
    """Return Laplace noise for a mean, as the difference of two exponential variables.

    Source: Dwork and Roth, "The algorithmic foundations of differential privacy", 2014, definition 3.2.
    """
    return (math.log1p(-draw()) - math.log1p(-draw())) * _SENSITIVITY / samples


def _fraction(value: float) -> float:
    return round(min(1.0, max(0.0, value)), _DIGITS)
