"""Compares and rounds column scales, which are (mean, standard deviation) pairs."""

from math import floor, hypot, log, log10, sqrt
from typing import NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

Scale: TypeAlias = tuple[float, float]  # (mean, standard deviation), with a positive standard deviation
KeptScale: TypeAlias = tuple[float, ...]  # a scale from a sum, followed by the number of values if that is known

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


class Bulk(NamedTuple):
    """Where most values of a column lie relative to a scale. A few extreme rows do not affect it.

    Attributes:
        distance: The median distance from the mean, in standard deviations.
        least_distance: The lower confidence limit of `distance`.
        shortfall: The logarithm of the factor by which the nonzero values are smaller than the scale.
        margin: The shortfall that chance and long tails can explain.
    """

    distance: float
    least_distance: float
    shortfall: float
    margin: float


def measure_bulk(values: npt.NDArray[np.float64], reference: Scale) -> Bulk:
    """Compare values, which must not all be 0, with a scale."""
    # Whatever its tails, at most half of a population is more than 1.5 standard deviations from its mean.
    below_median = max(0.0, 0.5 - 1 / sqrt(len(values)))
    least_distance, distance = np.quantile(np.abs(values - reference[0]) / reference[1], (below_median, 0.5))
    # Values in a larger unit are all near 0, which can be within the reference's spread. Compare orders of magnitude.
    magnitudes = np.log(np.abs(values[np.abs(values) > 1e-6 * np.abs(values).max()]))
    shortfall = log(hypot(*reference)) - float(magnitudes.mean())
    margin = max(0.1, 2 / len(magnitudes), float(magnitudes.std())) * (4 + 20 / sqrt(len(magnitudes)))
    return Bulk(distance, least_distance, shortfall, margin)


def scale_mismatch(values: npt.NDArray[np.float64], scale: Scale, reference: Scale) -> bool:
    """Return whether a column's values, whose scale is `scale`, are unusual for `reference`, for whatever reason.

    A few extreme rows can dominate either scale, so the bulk of the values must confirm the difference.
    """
    if len(np.unique(values)) < 3:
        return False  # binary columns have no unit
    bulk = measure_bulk(values, reference)
    is_unusual = abs(scale[0] - reference[0]) > reference[1] or not 1 / 3 <= scale[1] / reference[1] <= 3
    return bool(is_unusual and (bulk.distance > 1 or bulk.shortfall > bulk.margin / 2))
