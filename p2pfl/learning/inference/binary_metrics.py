"""Computes the binary classification metrics used in medicine: AUC, sensitivity, specificity and calibration."""

from math import sqrt

import msgspec
import torch

from p2pfl.learning.decision import Weights, decide

_MIN_WILSON_COUNT = 5  # fewest samples of each outcome for the normal approximation


class BinaryMetrics(msgspec.Struct, frozen=True):
    """The metrics of a binary classifier on one dataset.

    A metric is None if the dataset lacks the samples needed to compute it.
    """

    cases: int  # number of samples in the positive class, such as "ill"
    others: int  # number of samples in the negative class
    auc: float | None  # probability that a random positive sample scores higher than a random negative one
    sensitivity: float | None  # true positive rate
    specificity: float | None  # true negative rate


def compute_binary_metrics(
    outputs: torch.Tensor, targets: torch.Tensor, positive_class: int = 1, weights: Weights = ()
) -> BinaryMetrics:
    """Compute the AUC, sensitivity and specificity of a binary classifier.

    Args:
        outputs: Model outputs of shape [n, 2]. The more likely class has the larger value.
        targets: Class indices (0 or 1) of shape [n] and dtype int64.
        positive_class: The index of the positive class.
        weights: The model's decision weights.
    """
    is_positive = targets == positive_class
    positives, negatives = int(is_positive.sum()), int((~is_positive).sum())
    predicted_positive = decide(outputs.double().softmax(1), weights) == positive_class
    return BinaryMetrics(
        positives,
        negatives,
        float(placements(outputs, targets)[is_positive].mean()) if positives and negatives else None,
        int((predicted_positive & is_positive).sum()) / positives if positives else None,
        int((~predicted_positive & ~is_positive).sum()) / negatives if negatives else None,
    )


def wilson_interval(count: float, total: float) -> tuple[float, float] | None:
    """Return the 95 % Wilson confidence interval of the proportion `count / total`, or None if `total` is 0.

    Wilson's interval covers as little as 84 % near 0 and 1. If either outcome is rare, the result is the exact
    Clopper-Pearson interval instead.

    Source: Wilson, "Probable inference, the law of succession, and statistical inference", 1927.
    """
    from scipy.special import betaincinv  # imported here, because SciPy would add 15 MB to every idle peer

    if not total:
        return None
    if min(count, total - count) < _MIN_WILSON_COUNT:
        low = float(betaincinv(count, total - count + 1, 0.025)) if count else 0.0
        return low, float(betaincinv(count + 1, total - count, 0.975)) if count < total else 1.0
    z = 1.96
    proportion, scale = count / total, 1 + z**2 / total
    center = (proportion + z**2 / (2 * total)) / scale
    half_width = z * sqrt(proportion * (1 - proportion) / total + z**2 / (4 * total**2)) / scale
    return max(0.0, center - half_width), min(1.0, center + half_width)


def placements(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """Return for each sample the fraction of the other class that it is ranked correctly against. Ties count half.

    The mean over either class is the AUC.
    """
    scores, result = (outputs[:, 1] - outputs[:, 0]).double(), torch.empty(len(targets), dtype=torch.float64)
    for is_own, signed in ((targets == 1, scores), (targets != 1, -scores)):
        others = signed[~is_own].sort().values
        below, not_above = (torch.searchsorted(others, signed[is_own], right=right) for right in (False, True))
        result[is_own] = (below + not_above).double() / (2 * len(others))
    return result


def calibration(outputs: torch.Tensor, targets: torch.Tensor, positive_class: int) -> tuple[float, float | None]:
    """Return the Brier score, and the ratio of observed to expected cases, or None if no case is expected."""
    risks, is_case = outputs.double().softmax(1)[:, positive_class].nan_to_num(), (targets == positive_class).double()
    expected = float(risks.sum())
    return float((risks - is_case).square().mean()), float(is_case.sum()) / expected if expected > 1e-6 else None
