"""Decides from the learning curves of a run whether it has converged, is still improving, or has another state.

The state predicts what training `HORIZON` times as long would do.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from math import sqrt
from typing import Literal, TypeAlias

import numpy as np
import numpy.typing as npt

from p2pfl.types import RoundScores

State: TypeAlias = Literal[
    "converged", "still improving", "overfitting", "diverged", "not learning", "too short to tell"
]
Floats: TypeAlias = npt.NDArray[np.float64]

HORIZON = 3
ACCURACY_TOLERANCE = 0.01  # a smaller change of the accuracy is negligible
LOSS_TOLERANCE = 0.05  # and so is a smaller relative change of a loss
_MIN_LOSS_LEVEL = 0.02  # of the first loss; otherwise, a loss that approaches 0 would never converge
_MAX_LOSS_GROWTH = 4.0  # relative to the lowest loss
_CHANCE_MARGIN = 0.03  # of accuracy
_DOMINANT_CLASS = 0.7  # with a larger majority class, a good model may be hardly more accurate than a constant
_MIN_POINTS = 3  # to see a trend
_MIN_FLAT_POINTS = 5  # to see that there is none
_RECENT_FRACTION = 0.4  # of the values

# These thresholds are in tolerances. They were chosen on the tuning seeds of tests/benchmarks/diagnosis.py.
_ACCURACY_RISE = 1.0
_LOSS_RISE = 0.5
_RISE_DESPITE_OVERFITTING = 3.0
_STRAIGHT_RISE = 0.05
_LINEAR_RISE = 0.1  # continued at the same speed, such a rise adds up to half a tolerance
_OVERFITTING_DECLINE = 0.6
_STEADY_DECLINE = 1.0
_STEADY_ERROR = 0.7


@dataclass(frozen=True, eq=False)
class Curve:
    """The finite values of one score.

    Attributes:
        name: The name of the score in sentences, such as "test loss".
        rounds: The number of completed rounds at each value, in increasing order.
        is_accuracy: Whether the values are fractions of which higher is better. Otherwise, they are losses.
    """

    name: str
    rounds: Floats
    values: Floats
    is_accuracy: bool = False

    @property
    def window(self) -> int:
        """The number of consecutive values whose mean replaces a single, noisy value."""
        return max(1, round(len(self.values) / 5))

    @property
    def level(self) -> float:
        """The mean of the last values."""
        return float(self.values[-self.window :].mean())

    @cached_property
    def gain_per_unit(self) -> float:
        """The factor that converts values to gains, which count tolerances and of which higher is better."""
        if self.is_accuracy:
            return 1 / ACCURACY_TOLERANCE
        scale = max(abs(self.level), _MIN_LOSS_LEVEL * abs(float(self.values[0]))) or 1.0
        return -1 / (LOSS_TOLERANCE * scale)

    @cached_property
    def gains(self) -> Floats:
        return self.values * self.gain_per_unit

    @cached_property
    def smoothed_gains(self) -> Floats:
        """The mean of `gains` in each window. Entry i starts at value i."""
        return np.convolve(self.gains, np.full(self.window, 1 / self.window), mode="valid")

    @cached_property
    def noise(self) -> float:
        """The standard deviation of `gains` around a smooth curve, in the second half of the values."""
        start = min(len(self.gains) // 2, len(self.gains) - _MIN_POINTS)
        return float(np.sqrt(np.mean(np.diff(self.gains[start:], 2) ** 2) / 6))

    @property
    def error(self) -> float:
        """The standard error of `smoothed_gains`."""
        return self.noise / sqrt(self.window)

    @property
    def decline(self) -> float:
        """How many tolerances the last values are worse than the best ones, beyond what noise explains."""
        return float(self.smoothed_gains.max() - self.smoothed_gains[-1] - 2 * self.error)

    @property
    def recent_count(self) -> int:
        """The number of values over which `rise` is measured."""
        return max(1, round(_RECENT_FRACTION * len(self.values)))

    @property
    def rise(self) -> float:
        """The recent gain in tolerances, smoothed."""
        return float(self.smoothed_gains[-1] - self.smoothed_gains[-1 - self.recent_count])

    @property
    def is_straight(self) -> bool:
        """Whether the values improve at least half as fast as at first, as they do far from a minimum."""
        first, middle, last = (part.mean() for part in np.array_split(self.gains, 3))
        return bool(last - middle > max((middle - first) / 2, self.noise, _STRAIGHT_RISE))

    @property
    def is_steady(self) -> bool:
        """Whether the last values are close enough to each other and to the best ones to show a small change."""
        return self.error <= _STEADY_ERROR and self.decline <= _STEADY_DECLINE

    @property
    def settled_round(self) -> int:
        """The first round from which the values are within one tolerance of the last ones, apart from noise."""
        is_near = self.gains >= self.smoothed_gains[-1] - 1
        stays_near = self.smoothed_gains >= self.smoothed_gains[-1] - 1
        start = int(np.flatnonzero(~stays_near).max(initial=-1)) + 1
        return int(self.rounds[start + int(is_near[start:].argmax())])


def finite_curve(name: str, rounds: npt.ArrayLike, values: npt.ArrayLike, *, is_accuracy: bool = False) -> Curve | None:
    """Return the curve of the values that are neither missing nor infinite, or None if there are none."""
    numbers = np.asarray(values, dtype=np.float64)
    is_finite = np.isfinite(numbers)
    if not is_finite.any():
        return None
    return Curve(name, np.asarray(rounds, dtype=np.float64)[is_finite], numbers[is_finite], is_accuracy)


@dataclass(frozen=True)
class LearningCurves:
    """What a run has measured about its progress.

    Attributes:
        accuracy: The accuracy on held-out data.
        loss: The loss on held-out data.
        beats_trivial: Whether the model is better than a constant prediction, or None if that is unknown.
    """

    accuracy: Curve | None = None
    loss: Curve | None = None
    training_loss: Curve | None = None
    beats_trivial: bool | None = None

    @classmethod
    def from_rounds(cls, scores: Sequence[RoundScores]) -> "LearningCurves":
        rounds, accuracies, losses, training_losses = np.array(scores, dtype=np.float64).reshape(-1, 4).T
        return cls(
            finite_curve("test accuracy", rounds + 1, accuracies, is_accuracy=True),
            finite_curve("test loss", rounds + 1, losses),
            finite_curve("training loss", rounds + 1, training_losses),
        )

    @property
    def usable(self) -> list[Curve]:
        """The held-out curves that are long enough to show a trend, or else the training loss if it is."""
        for candidates in ((self.accuracy, self.loss), (self.training_loss,)):
            if curves := [curve for curve in candidates if curve and len(curve.values) >= _MIN_POINTS]:
                return curves
        return []


def beats_constant(
    accuracy: float | None, loss: float | None, trivial_accuracy: float | None, trivial_loss: float | None
) -> bool | None:
    """Return whether either score is clearly better than that of a constant prediction, or None if they do not tell."""
    if accuracy is not None and trivial_accuracy is not None and accuracy > trivial_accuracy + _CHANCE_MARGIN:
        return True
    if loss is not None and trivial_loss is not None:
        return loss < (1 - LOSS_TOLERANCE) * trivial_loss
    if accuracy is not None and trivial_accuracy is not None and trivial_accuracy < _DOMINANT_CLASS:
        return False
    return None


def find_state(curves: LearningCurves) -> tuple[State, Curve | None]:
    """Return the state of a run, and the curve that shows it."""
    usable = curves.usable
    if loss := _diverged_loss(curves):
        return "diverged", loss
    if not usable:
        return "too short to tell", None
    overfitted = _overfitted_curve(curves)
    for curve in usable:
        least_rise = _ACCURACY_RISE if curve.is_accuracy else _LOSS_RISE
        is_chance = len(curve.values) >= _MIN_FLAT_POINTS and curve.rise < curve.error
        if curve.rise >= (_RISE_DESPITE_OVERFITTING if overfitted else least_rise) and not is_chance:
            return "still improving", curve
    if overfitted:
        return "overfitting", overfitted
    may_speed_up = curves.beats_trivial is False  # training often starts on a plateau
    if usable[-1].is_straight and (may_speed_up or usable[-1].rise >= _LINEAR_RISE):
        return "still improving", usable[-1]
    if len(usable[0].values) < _MIN_FLAT_POINTS:
        return "too short to tell", None
    if not _has_learned(curves):
        return "not learning", usable[0]
    for curve in usable:
        if not curve.is_steady:
            return "too short to tell", curve
    return "converged", max(usable, key=lambda curve: curve.settled_round)


def _has_learned(curves: LearningCurves) -> bool:
    if curves.beats_trivial is not None:
        return curves.beats_trivial
    measured = (curves.accuracy, curves.loss, curves.training_loss)
    return any(curve.smoothed_gains[-1] >= curve.gains[0] + 1 for curve in measured if curve)


def _diverged_loss(curves: LearningCurves) -> Curve | None:
    """Return the training loss if it has grown above its first value, and far above its lowest one."""
    loss = curves.training_loss or curves.loss
    if loss is None or loss.values.min() < 0:
        return None
    has_grown = min(loss.level, loss.values[-1]) > max(loss.values[0], _MAX_LOSS_GROWTH * loss.values.min())
    return loss if has_grown else None


def _overfitted_curve(curves: LearningCurves) -> Curve | None:
    """Return the held-out curve if it has become worse than it was, while the training loss has kept falling."""
    held_out, training = curves.loss or curves.accuracy, curves.training_loss
    if held_out is None or training is None or len(held_out.values) < _MIN_POINTS:
        return None
    best_round = held_out.rounds[held_out.smoothed_gains.argmax()]
    start = min(int(np.searchsorted(training.rounds, best_round)), len(training.smoothed_gains) - 1)
    has_fitted_more = training.smoothed_gains[-1] > training.smoothed_gains[start] + 1
    return held_out if has_fitted_more and held_out.decline >= _OVERFITTING_DECLINE else None
