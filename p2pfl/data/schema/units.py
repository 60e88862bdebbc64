"""Decides whether the values of a column have another unit than the other members', or only another population.

A unit multiplies the mean and the standard deviation by the same factor. Older or younger patients do not.
"""

import re
from math import exp, floor, log, log1p, log10, sqrt

import numpy as np
import numpy.typing as npt

from p2pfl.data.scales import Scale, measure_bulk, round_scale, units_may_differ
from p2pfl.limits import MIN_ROWS

type Values = npt.NDArray[np.float64]

_MIN_FACTOR = 1.5  # populations often differ by less
_MIN_FACTOR_OF_AGES = 5.0  # the closest units of an age are weeks and months
_MAX_SPREAD_RATIO = 10.0  # of two standard deviations in the same unit
_SPREAD_TOLERANCE = 1.3  # ratio of two standard deviations that count as equal after a conversion
_MIXTURE_TOLERANCE = 1.12
_MIN_OTHER_SHARE = 0.4  # of the rows; the members with the most common unit need not convert

_AGE = re.compile(r"(?<![a-z])age(?![a-z])")
_BODY_MEASURES = (  # a pattern for the name, and the factors between the two usual units
    (re.compile(r"weight|mass|(?<![a-z])wt(?![a-z])"), {"lb to kg": 0.4536, "kg to lb": 2.2046}),
    (re.compile(r"height|waist"), {"inches to cm": 2.54, "cm to inches": 0.3937}),
)
_OTHER_FACTORS = (0.001, 0.01, 0.1, 10.0, 100.0, 1000.0)


def scale_of_others(values: Values, total: Scale, rows: int) -> Scale | None:
    """Return the scale that remains if `values` are removed from `rows` rows, or None if they cannot be among them."""
    other_rows = rows - len(values)
    if min(len(values), other_rows) < MIN_ROWS:
        return None
    deviations = values - total[0]
    shift = -float(deviations.sum()) / other_rows
    variance = (rows * total[1] ** 2 - float((deviations**2).sum())) / other_rows - shift**2
    return (total[0] + shift, sqrt(variance)) if variance > (1e-3 * total[1]) ** 2 else None


def is_far_off(values: Values, reference: Scale) -> bool:
    """Return whether the bulk of the values has another order of magnitude, or lies far outside the reference."""
    mean, std = float(values.mean()), float(values.std())
    if len(np.unique(values)) < 3 or not units_may_differ((mean, std), reference):
        return False  # binary columns have no unit
    bulk = measure_bulk(values, reference)
    if bulk.shortfall > bulk.margin and reference[1] > _MAX_SPREAD_RATIO * std:
        return True
    is_disjoint = abs(mean - reference[0]) > 4 * (std + reference[1])
    has_other_size = abs(bulk.shortfall) > log(_MIN_FACTOR)  # unlike years or coordinates
    return bulk.least_distance > 4 and has_other_size and (is_disjoint or std > _MAX_SPREAD_RATIO * reference[1])


def find_factor(name: str, values: Values, reference: Scale) -> float | None:
    """Return the factor that gives the values both the mean and the spread of the reference, if it is far from 1."""
    mean, std = float(values.mean()), float(values.std())
    if len(np.unique(values)) < 3 or mean * reference[0] <= 0:
        return None
    factor = reference[0] / mean
    min_factor = _MIN_FACTOR_OF_AGES if _AGE.search(name.casefold()) else _MIN_FACTOR
    if abs(log(factor)) < max(log(min_factor), _least_log_factor(values)):
        return None
    tolerance = _SPREAD_TOLERANCE * exp(1 / sqrt(len(values)))
    low, high = _std_before_rounding(reference)
    return factor if low / tolerance <= factor * std <= high * tolerance else None


def find_factor_in_mixture(name: str, values: Values, reference: Scale) -> float | None:
    """Return the factor to the other usual unit of a weight or height, if the reference mixes rows in both units.

    Almost any difference can be explained as some mixture, so only the factors that suit the name are tried.
    """
    mean, std = float(values.mean()), float(values.std())
    if len(np.unique(values)) < 3 or mean <= 0:
        return None
    for factor in _conversions_of(name).values():
        share = (reference[0] / mean - 1) / (factor - 1)
        if not _MIN_OTHER_SHARE <= share < 1 or abs(log(factor)) < _least_log_factor(values):
            continue
        within = std**2 * (1 - share + share * factor**2)
        between = share * (1 - share) * (mean * (factor - 1)) ** 2
        if abs(log(sqrt(within + between) / reference[1])) < log(_MIXTURE_TOLERANCE):
            return factor
    return None


def usual_factor(name: str, estimate: float) -> tuple[float, str] | None:
    """Return the common factor that is close to an estimate, with the names of its units if they are known."""
    conversions = _conversions_of(name) or {units: each for _, known in _BODY_MEASURES for units, each in known.items()}
    candidates = [*((each, units) for units, each in conversions.items()), *((each, "") for each in _OTHER_FACTORS)]
    closest = min(candidates, key=lambda candidate: abs(log(candidate[0] / estimate)))
    return closest if abs(log(closest[0] / estimate)) < 0.15 else None


def _conversions_of(name: str) -> dict[str, float]:
    return next((factors for pattern, factors in _BODY_MEASURES if pattern.search(name.casefold())), {})


def _least_log_factor(values: Values) -> float:
    """Return the logarithm of the smallest factor that moves the values clear of their own range."""
    magnitudes = np.log(np.abs(values[np.abs(values) > 1e-6 * np.abs(values).max()]))
    relative_spread = sqrt(log1p(float(values.var() / values.mean() ** 2)))  # also counts zeros and changes of sign
    return max(float(magnitudes.std()), relative_spread) * (2.5 + 4 / sqrt(len(values)))


def _std_before_rounding(scale: Scale) -> tuple[float, float]:
    """Return the range of a standard deviation, which a single peer sends with one significant digit."""
    if round_scale(scale) != scale:
        return scale[1], scale[1]
    step = 10.0 ** floor(log10(scale[1]))
    return max(0.95 * step, scale[1] - step / 2), scale[1] + step / 2
