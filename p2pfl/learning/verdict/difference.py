"""Tests whether one model is better than another on the same samples."""

import math
from collections.abc import Mapping

import torch
from torch import Tensor

from p2pfl.data.examples import Examples
from p2pfl.data.text.vocabulary import PADDING
from p2pfl.learning.verdict.record import Difference, Outcome

_MIN_GROUPS = 5  # with fewer independent units in a stratum, the variance cannot be estimated
_MIN_DIFFERING = 6  # fewer units that all favor one model do so by chance in more than 5 % of cases
_UNSEEN_UNITS = 3  # the rule of three: 5 % of all test sets lack an outcome that is expected in three of their units
_UNSEEN_ERROR = 4  # the size of an unseen change of the error, as a multiple of the root mean square change
# A margin grows by exp(stretch · skewness of the estimate). The Edgeworth expansion of Student's t gives a stretch of
# 0.74. A sample underestimates the skewness of unbounded errors. Their constants are calibrated on log-normal errors.
_BOUNDED_STRETCH, _UNBOUNDED_STRETCH = 0.74, 2.5
_NARROW = 0.05  # an interval within this fraction of the metric's scale shows that any difference is small


def sample_groups(examples: Examples, preparation: Mapping[str, object]) -> Tensor:
    """Return each sample's independent unit: its declared group, its chat message, or else the sample itself."""
    if examples.rows is not None and examples.rows.groups is not None:
        return torch.from_numpy(examples.rows.groups)
    if preparation.get("kind") == "next word":
        return (examples.inputs == PADDING).all(1).cumsum(0)
    return torch.arange(len(examples))


def effective_size(groups: Tensor) -> float:
    """Return how many independent samples give a mean as precise as these do if each group has only one outcome."""
    sizes = torch.unique(groups, return_counts=True)[1]
    return len(groups) ** 2 / max(1, int(sizes.square().sum()))


def paired_difference(
    changes: Tensor, groups: Tensor, strata: Tensor, *, is_auc: bool = False, error: float | None = None
) -> Difference:
    """Estimate the difference in a metric that averages a per-sample score within each stratum and then over strata.

    The interval is Student's, with a jackknife variance over groups. Groups of unequal size count as fewer units. The
    variance includes one extra disagreeing unit per stratum, so that a few units that happen to agree prove nothing.
    A test set that lacks the rare large changes underestimates both their mean and their variance, so the interval is
    extended on the side of the longer tail.

    Args:
        changes: The score of the first model minus that of the second for each sample, shape [n].
        groups: Each sample's group. Only samples of different groups are treated as independent.
        strata: Each sample's class if the metric weights all classes equally, or else a constant.
        is_auc: Whether the scores are placement values, of which each class alone averages to the AUC.
        error: The second model's mean error if the scores are errors, so that lower is better. None for fractions.

    Source: DeLong, DeLong and Clarke-Pearson, "Comparing the areas under two or more correlated ROC curves", 1988.
    """
    _, strata, sizes = torch.unique(strata, return_inverse=True, return_counts=True)
    groups = torch.unique(groups, return_inverse=True)[1]
    means = strata.bincount(changes) / sizes
    value = float(means.mean())
    counts = [groups[strata == index].bincount().double() for index in range(len(sizes))]
    if min((int(count.count_nonzero()) for count in counts), default=0) < _MIN_GROUPS:
        return Difference(value, None, None, "too few rows")
    weight = 1.0 if is_auc else 1 / len(sizes)
    residuals = torch.zeros(int(groups.max()) + 1).double()
    units = math.inf
    unit_variance = 0.0
    for index, count in enumerate(counts):
        own_changes = changes[strata == index]
        own_groups = groups[strata == index]
        size = int(sizes[index])
        totals = own_groups.bincount(own_changes - means[index])
        residuals[: len(count)] += weight * totals / (size - count)  # the effect of leaving out each group
        group_size = size / effective_size(own_groups)
        units = max(2.0, min(units, size / group_size))
        unit_variance += (weight * (1 + (group_size - 1) * _agreement(own_changes, own_groups)) / size) ** 2
    if error is not None:
        unit_variance *= float(changes.square().mean())
    elif is_auc:
        unit_variance *= 1 / 6  # the variance of the difference of two unrelated placement values
    below, above = _interval_margins(residuals, units, unit_variance, is_bounded=error is None)
    low = value - below
    high = value + above
    if error is None:
        low = max(low, -1.0)
        high = min(high, 1.0)
    if groups.bincount(changes).count_nonzero() < _MIN_DIFFERING:
        low = min(low, 0.0)
        high = max(high, 0.0)
    return Difference(value, low, high, _judge_interval(value, low, high, error))


def _interval_margins(residuals: Tensor, units: float, unit_variance: float, is_bounded: bool) -> tuple[float, float]:
    """Return how far the 95 % interval extends below and above the estimate.

    Args:
        residuals: The effect of leaving out each group.
        units: The effective number of independent units in the smallest stratum.
        unit_variance: The variance that one disagreeing unit per stratum adds.
        is_bounded: Whether the scores are fractions, and not errors.
    """
    from scipy.special import stdtrit  # imported here, because SciPy would add 15 MB to every idle peer

    variance = float(residuals.square().sum()) * (1 - 1 / units) + unit_variance
    margin = float(stdtrit(units - 1, 0.975)) * math.sqrt(variance)
    skewness = 0.0
    if variance:
        skewness = float(residuals.pow(3).sum() / (residuals.square().sum() + unit_variance) ** 1.5)
    unseen = _UNSEEN_UNITS * math.sqrt(unit_variance)
    if is_bounded:
        stretch = skewness * _BOUNDED_STRETCH
    else:
        stretch = skewness * _UNBOUNDED_STRETCH
        unseen *= _UNSEEN_ERROR
    below = margin * math.exp(max(-stretch, 0))
    above = margin * math.exp(max(stretch, 0))
    return max(unseen, below), max(unseen, above)


def _judge_interval(value: float, low: float, high: float, error: float | None) -> Outcome:
    """Return what the interval of a difference shows about the first model. See `paired_difference` for `error`."""
    if low > 0 or high < 0:
        is_better = value > 0 if error is None else value < 0
        return "better" if is_better else "worse"
    scale = 1.0 if error is None else error
    return "no clear difference" if max(-low, high) <= _NARROW * scale else "too few rows"


def _agreement(changes: Tensor, groups: Tensor) -> float:
    """Return the uncentered correlation of changes within groups, from 0 to 1, or 1 if the samples cannot show it."""
    squares = changes.square()
    most = float((squares * (groups.bincount()[groups] - 1)).sum())
    return max(0.0, float(groups.bincount(changes).square().sum() - squares.sum()) / most) if most else 1.0
