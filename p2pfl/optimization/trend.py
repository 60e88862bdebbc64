"""Decides from the learning curves of a run whether it has converged, is still improving, or has another state.

The state predicts what training `HORIZON` times as long would do.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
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
MIN_FLAT_POINTS = 5  # to see that there is none, or to measure noise
_MIN_FLOOR_POINTS = 50  # to see that strong noise hides none
RECENT_FRACTION = 0.4  # of the values

# These thresholds were chosen on the tuning seeds of tests/benchmarks/diagnosis.py.
_RISE_ERRORS = 2.5  # standard errors that make a rise significant
_DECLINE_ERRORS = 3.0  # more, because the best of many values is partly luck
_FLOOR_START = 0.25  # the fraction of the values within which a noisy curve must have reached its level
# The others are in tolerances.
_IMPROVING_GAIN = 1.5
_GAIN_DESPITE_DECLINE = 3.0
_STEADY_GAIN = 1.0  # a gain between this and the improving one does not decide
_LINEAR_RISE = 0.1  # continued at the same speed, such a rise adds up to half a tolerance
_OVERFITTING_DECLINE = 0.2
_DIVERGING_DECLINE = 4.0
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
        return _block_means(self.gains, self.window)

    @cached_property
    def noise(self) -> float:
        """The standard deviation of the recent `gains` around a smooth curve."""
        return self._scatter(1)

    @cached_property
    def error(self) -> float:
        """The standard error of `smoothed_gains`.

        Successive values are correlated, so it comes from the scatter of block means, not of single values.
        """
        block = max(1, self.window // 2)
        return max(self._scatter(block), self.noise / sqrt(self.window))

    def _scatter(self, block: int) -> float:
        """Return the standard deviation of the means of `block` recent gains. Second differences remove the trend."""
        if len(self.values) < MIN_FLAT_POINTS:
            return 0.0
        means = _block_means(self.gains[-self.window - self.recent_count :], block)
        bends = means[2 * block :] - 2 * means[block:-block] + means[: -2 * block]
        return float(np.sqrt(np.mean(bends**2) / 6))

    @property
    def decline(self) -> float:
        """How many tolerances the last values are worse than the best ones, beyond what noise explains."""
        return float(self.smoothed_gains.max() - self.smoothed_gains[-1] - _DECLINE_ERRORS * self.error)

    @property
    def recent_count(self) -> int:
        """The number of values over which `rise` is measured."""
        return max(1, round(RECENT_FRACTION * len(self.values)))

    @property
    def rise(self) -> float:
        """The recent gain in tolerances, smoothed."""
        return float(self.smoothed_gains[-1] - self.smoothed_gains[-1 - self.recent_count])

    @property
    def expected_gain(self) -> float:
        """What a longer run would gain, in tolerances: as much as `rise`, unless the curve has flattened since."""
        latest = float(self.smoothed_gains[-1] - self.smoothed_gains[-1 - self.window])
        return min(self.rise, latest * self.recent_count / self.window) if self.is_rising else 0.0

    @property
    def is_rising(self) -> bool:
        """Whether `rise` is more than noise explains."""
        return self.rise > _RISE_ERRORS * self.error

    @property
    def is_straight(self) -> bool:
        """Whether the values improve at least half as fast as at first, as they do far from a minimum."""
        first, middle, last = (part.mean() for part in np.array_split(self.gains, 3))
        return bool(last - middle > (middle - first) / 2 > 0 and self.is_rising)

    @property
    def is_noisy(self) -> bool:
        """Whether noise could hide a change of one tolerance."""
        return self.error > _STEADY_ERROR

    @property
    def has_leveled_off(self) -> bool:
        """Whether the curve is known to be flat: it is precise, or has stayed within its noise for most of the run."""
        if self.decline > _STEADY_DECLINE or self.expected_gain > _STEADY_GAIN:
            return False
        count = len(self.values)
        return not self.is_noisy or (count >= _MIN_FLOOR_POINTS and self._settled_index <= _FLOOR_START * count)

    @property
    def settled_round(self) -> int:
        """The first round from which the values are within one tolerance of the last ones, apart from noise."""
        return int(self.rounds[self._settled_index])

    @property
    def _settled_index(self) -> int:
        final, margin = self.smoothed_gains[-1], max(1, _DECLINE_ERRORS * self.error)
        start = int(np.flatnonzero(np.abs(self.smoothed_gains - final) > margin).max(initial=-1)) + 1
        return start + int((np.abs(self.gains[start:] - final) <= margin).argmax())

    def until(self, round: int) -> "Curve | None":
        """Return the part of the curve up to a round, or None if it is empty."""
        count = int(np.searchsorted(self.rounds, round, side="right"))
        return replace(self, rounds=self.rounds[:count], values=self.values[:count]) if count else None


@dataclass(frozen=True, eq=False)
class GapCurve(Curve):
    """The positive distances from a known optimum. A tolerance is the same fraction of every value, however small."""

    @cached_property
    def gains(self) -> Floats:
        return -np.log(self.values) / LOSS_TOLERANCE


def _block_means(values: Floats, block: int) -> Floats:
    """Return the mean of every `block` consecutive values."""
    sums = np.cumsum(np.concatenate([[0.0], values - values[-1]]))
    return np.asarray((sums[block:] - sums[:-block]) / block + values[-1])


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
        gap: The excess over a known minimum at full precision, down to what rounding can resolve.
    """

    accuracy: Curve | None = None
    loss: Curve | None = None
    training_loss: Curve | None = None
    beats_trivial: bool | None = None
    gap: GapCurve | None = None

    @classmethod
    def from_rounds(cls, scores: Sequence[RoundScores]) -> "LearningCurves":
        rounds, accuracies, losses, training_losses = np.array(scores, dtype=np.float64).reshape(-1, 4).T
        return cls(
            finite_curve("test accuracy", rounds + 1, accuracies, is_accuracy=True),
            finite_curve("test loss", rounds + 1, losses),
            finite_curve("training loss", rounds + 1, training_losses),
        )

    def until(self, round: int) -> "LearningCurves":
        """Return the curves up to a round."""
        accuracy, loss, training_loss = (
            None if curve is None else curve.until(round) for curve in (self.accuracy, self.loss, self.training_loss)
        )
        return LearningCurves(accuracy, loss, training_loss, self.beats_trivial)

    @property
    def usable(self) -> list[Curve]:
        """The held-out curves that are long enough to show a trend, or else the training loss if it is."""
        for candidates in ((self.accuracy, self.loss), (self.training_loss,)):
            if curves := [curve for curve in candidates if curve and len(curve.values) >= _MIN_POINTS]:
                return curves
        return []

    @property
    def expected_gain(self) -> float:
        """The highest `Curve.expected_gain` of the usable curves."""
        return max((curve.expected_gain for curve in self.usable), default=0.0)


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
    declined = _declined_state(curves)
    for curve in usable:
        if curve.expected_gain >= (_GAIN_DESPITE_DECLINE if declined else _IMPROVING_GAIN):
            return "still improving", curve
    if declined:
        return declined
    if usable[-1].is_straight and usable[-1].rise >= _LINEAR_RISE:
        return "still improving", usable[-1]
    if len(usable[0].values) < MIN_FLAT_POINTS:
        return "too short to tell", None
    if not _has_learned(curves):
        return "not learning", usable[0]
    for curve in usable:
        if not curve.has_leveled_off:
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
    lowest = _block_means(loss.values, loss.window).min()
    has_grown = min(loss.level, loss.values[-1]) > max(loss.values[0], _MAX_LOSS_GROWTH * lowest)
    return loss if has_grown else None


def _declined_state(curves: LearningCurves) -> tuple[State, Curve] | None:
    """Return the state and the held-out curve if that has become worse: overfitting if the training loss fell."""
    held_out, training = curves.loss or curves.accuracy, curves.training_loss
    if held_out is None or len(held_out.values) < MIN_FLAT_POINTS:
        return None
    if training is not None:
        best_round = held_out.rounds[held_out.smoothed_gains.argmax()]
        start = min(int(np.searchsorted(training.rounds, best_round)), len(training.smoothed_gains) - 1)
        if training.smoothed_gains[-1] > training.smoothed_gains[start] + 1:
            return ("overfitting", held_out) if held_out.decline >= _OVERFITTING_DECLINE else None
    is_worsening = held_out.decline >= _DIVERGING_DECLINE and held_out.rise < -_STEADY_GAIN
    return ("diverged", held_out) if is_worsening else None
