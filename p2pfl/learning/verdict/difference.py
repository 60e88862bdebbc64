"""Tests whether one model is better than another on the same samples."""

import torch
from torch import Tensor

from p2pfl.learning.verdict.record import Difference, Outcome

_MIN_GROUPS = 5  # with fewer independent units in a stratum, the variance cannot be estimated
_MIN_DIFFERING = 6  # fewer units that all favor one model do so by chance in more than 5 % of cases
_NARROW = 0.05  # an interval within this fraction of the metric's scale shows that any difference is small


def paired_difference(
    changes: Tensor, groups: Tensor, strata: Tensor, *, is_auc: bool = False, error: float | None = None
) -> Difference:
    """Estimate the difference in a metric that averages a per-sample score within each stratum and then over strata.

    The interval is Student's, with a cluster-robust variance. The variance includes one extra disagreement per
    stratum, so that a few samples that happen to agree prove nothing.

    Args:
        changes: The score of the first model minus that of the second for each sample, shape [n].
        groups: Each sample's group. Only samples of different groups are treated as independent.
        strata: Each sample's class if the metric weights all classes equally, or else a constant.
        is_auc: Whether the scores are placement values, of which each class alone averages to the AUC.
        error: The second model's mean error if the scores are errors, so that lower is better. None for fractions.

    Source: DeLong, DeLong and Clarke-Pearson, "Comparing the areas under two or more correlated ROC curves", 1988.
    """
    from scipy.special import stdtrit  # imported here, because SciPy would add 15 MB to every idle peer

    _, strata, sizes = torch.unique(strata, return_inverse=True, return_counts=True)
    groups = torch.unique(groups, return_inverse=True)[1]
    means = strata.bincount(changes) / sizes
    value = float(means.mean())
    units = min((len(torch.unique(groups[strata == index])) for index in range(len(sizes))), default=0)
    if units < _MIN_GROUPS:
        return Difference(value, None, None, "too few rows")
    weights = (1.0 if is_auc else 1 / len(sizes)) / sizes
    variance = groups.bincount(weights[strata] * (changes - means[strata])).square().sum() * units / (units - 1)
    # The difference of two unrelated placement values has a variance of 1/6.
    variance += weights.square().sum() * (changes.square().mean() if error is not None else 1 / 6 if is_auc else 1.0)
    margin = float(stdtrit(units - 1, 0.975)) * float(variance.sqrt())
    if groups.bincount(changes).count_nonzero() < _MIN_DIFFERING:
        margin = max(margin, abs(value))
    is_narrow = abs(value) + margin <= _NARROW * (1.0 if error is None else error)
    outcome: Outcome = "no clear difference" if is_narrow else "too few rows"
    if abs(value) > margin:
        outcome = "better" if (value > 0 if error is None else value < 0) else "worse"
    return Difference(value, value - margin, value + margin, outcome)
