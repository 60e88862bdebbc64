"""Compares and rounds column scales, which are (mean, standard deviation) pairs."""

from math import floor, hypot, log, log10, sqrt
from typing import Literal, TypeAlias

import numpy as np
import numpy.typing as npt

Scale: TypeAlias = tuple[float, float]  # (mean, standard deviation), with a positive standard deviation

_UNIT_MISMATCH_FACTOR = (
    5.0  # limit for the distance of two means in standard deviations, and for the ratio of two standard deviations
)


def scale_from_range(low: float, high: float) -> Scale:
    """Return the (mean, standard deviation) that standardizes the range [low, high] to [-2, 2]."""
    return (low + high) / 2, (high - low) / 4


def round_scale(scale: Scale) -> Scale:
    """Round a standard deviation to one significant digit, and the mean to the same decimal place."""
    mean, std = scale
    decimals = -floor(log10(std))
    return round(mean, decimals) + 0.0, round(std, decimals)


def units_may_differ(scale: Scale, reference: Scale) -> bool:
    """Return whether two scales of a column differ enough to suggest different units, such as mmHg and kPa."""
    return (
        abs(scale[0] - reference[0]) > _UNIT_MISMATCH_FACTOR * reference[1]
        or not 1 / _UNIT_MISMATCH_FACTOR <= scale[1] / reference[1] <= _UNIT_MISMATCH_FACTOR
    )


def scale_mismatch(
    values: npt.NDArray[np.float64], scale: Scale, reference: Scale, *, is_declared: bool = False
) -> Literal["", "warning", "error"]:
    """Return how strongly a column's values, whose scale is `scale`, suggest another unit than that of `reference`.

    A few extreme rows can dominate either scale. A difference therefore counts only if the bulk of the values confirms
    it, by a margin that is larger for fewer rows. This does not apply to a declared scale.
    """
    if len(np.unique(values)) < 3:
        return ""  # binary columns have no unit
    # Whatever its tails, at most half of a population is more than 1.5 standard deviations from its mean.
    below_median = max(0.0, 0.5 - 1 / sqrt(len(values)))  # lower confidence limit
    least_distance, distance = np.quantile(np.abs(values - reference[0]) / reference[1], (below_median, 0.5))
    # Values in a larger unit are all near 0, which can be within the reference's spread. Compare orders of magnitude.
    magnitudes = np.log(np.abs(values[np.abs(values) > 1e-6 * np.abs(values).max()]))
    shortfall = log(hypot(*reference)) - float(magnitudes.mean())
    margin = max(0.1, 2 / len(magnitudes), float(magnitudes.std())) * (4 + 20 / sqrt(len(magnitudes)))
    if units_may_differ(scale, reference) and (is_declared or least_distance > 4 or shortfall > margin):
        return "error"
    is_unusual = abs(scale[0] - reference[0]) > reference[1] or not 1 / 3 <= scale[1] / reference[1] <= 3
    is_confirmed = is_declared or distance > 1 or shortfall > margin / 2
    return "warning" if is_unusual and is_confirmed else ""
