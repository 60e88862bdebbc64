"""Computes the binary classification metrics used in medicine: AUC, sensitivity, specificity and calibration."""

import re
from collections.abc import Sequence
from math import sqrt

import msgspec
import torch

from p2pfl.learning.decision import Weights, decide

_WORD = re.compile(r"-?\d+|[A-Z]+(?![a-z])|[^\W\d_][^\W\dA-Z_]*")  # also splits camelCase and snake_case
_NEGATIONS = re.compile("no[nt]?|none|never|without|free|absent|neg(ative)?|false|nein|nicht|keine?|ohne|sans|sin")
_NEGATIVE_WORDS = re.compile("0|-1|n|healthy|well|normal|benign|nevus|controls?|alive|surviv.*|ham|ok|gesund|sain|sano")
_POSITIVE_WORDS = re.compile(
    "1|y|yes|ja|oui|true|pos(itive)?|present|cases?|ill|sick|diseased?|abnormal|malignant|cancer|tumou?r|melanoma|"
    "dead|died|death|spam|fraud"
)


class BinaryMetrics(msgspec.Struct, frozen=True):
    """The metrics of a binary classifier on one dataset.

    A metric is None if the dataset lacks the samples needed to compute it.
    """

    cases: int  # number of samples in the positive class, such as "ill"
    others: int  # number of samples in the negative class
    auc: float | None  # probability that a random positive sample scores higher than a random negative one
    sensitivity: float | None  # true positive rate
    specificity: float | None  # true negative rate


def positive_class(labels: Sequence[str], counts: Sequence[int] = ()) -> tuple[int, str]:
    """Return the index of the positive class among two, and what it was chosen by: "name", or else "rarity"."""
    first, second = _polarity(labels[0], labels[1]), _polarity(labels[1], labels[0])
    if first != second:
        return int(second > first), "name"
    return int(len(counts) < 2 or counts[1] <= counts[0]), "rarity"


def _polarity(label: str, other: str) -> int:
    """Return 1 if a class name denotes a finding, -1 if it denotes its absence, and 0 if it is neutral."""
    words, other_words = ([word.lower() for word in _WORD.findall(name)] for name in (label, other))
    prefix = "".join(words).removesuffix("".join(other_words))  # as in nonsmoker beside smoker
    is_negated = any(map(_NEGATIONS.fullmatch, [*words, prefix]))
    sign = -1 if any(map(_NEGATIVE_WORDS.fullmatch, words)) else int(any(map(_POSITIVE_WORDS.fullmatch, words)))
    return -(sign or 1) if is_negated else sign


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


def wilson_interval(count: int, total: int) -> tuple[float, float] | None:
    """Return the 95 % Wilson confidence interval of the proportion `count / total`, or None if `total` is 0.

    Source: Wilson, "Probable inference, the law of succession, and statistical inference", 1927.
    """
    if not total:
        return None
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


def calibration_error(outputs: torch.Tensor, targets: torch.Tensor) -> float:
    """Return the mean gap between predicted probability and observed frequency, over ten ranges of probability."""
    probabilities = outputs.double().softmax(1)[:, 1].nan_to_num()
    gaps = (10 * probabilities).long().clamp(max=9).bincount(probabilities - targets)
    return float(gaps.abs().sum()) / len(targets)
