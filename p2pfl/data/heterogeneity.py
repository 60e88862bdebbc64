"""Measures how non-IID the peers' data partitions are, in terms of labels and sizes."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pfl.data.partition import Indices


@dataclass(frozen=True)
class Heterogeneity:
    """Statistics that describe how non-IID the peers' data partitions are.

    Attributes:
        total_variation: The total variation distance ½ Σ_c |p_i(c) − p(c)| between a peer's label distribution p_i and
            the overall distribution p, averaged over peers. It is 0 if all peers have the same distribution, and close
            to 1 if no two peers have a label in common. None for regression.
        effective_classes: The exponential of the entropy of p_i, averaged over peers. This is the number of equally
            frequent classes that would have the same entropy. None for regression.
        fewest_effective_classes: The smallest effective number of classes of any peer. None for regression.
        gini: The Gini coefficient of the partition sizes. It is 0 for equal sizes, and close to 1 if one peer has all
            samples.
    """

    total_variation: float | None
    effective_classes: float | None
    fewest_effective_classes: float | None
    gini: float


def measure_heterogeneity(parts: Sequence[Indices], labels: npt.NDArray[Any] | None) -> Heterogeneity:
    """Measure the label skew and the size imbalance of the peers' data partitions.

    Args:
        parts: The sample indices of each peer. Every partition must contain at least one sample.
        labels: The class of each sample, shape [n], or None for regression.
    """
    sizes = np.array([len(part) for part in parts], dtype=np.float64)
    if labels is None:
        return Heterogeneity(None, None, None, gini(sizes))
    counts = label_counts(parts, labels).astype(np.float64)
    peer_distributions = counts / counts.sum(axis=1, keepdims=True)
    overall_distribution = counts.sum(axis=0) / counts.sum()
    effective = effective_classes(peer_distributions)
    return Heterogeneity(
        float(0.5 * np.abs(peer_distributions - overall_distribution).sum(axis=1).mean()),
        float(effective.mean()),
        float(effective.min()),
        gini(sizes),
    )


def label_counts(parts: Sequence[Indices], labels: npt.NDArray[Any]) -> npt.NDArray[np.int64]:
    """Return the number of samples per peer and class, shape [peers, classes], with classes in sorted order."""
    classes, inverse = np.unique(labels, return_inverse=True)
    return np.stack([np.bincount(inverse[part], minlength=len(classes)) for part in parts])


def effective_classes(distributions: npt.NDArray[np.float64]) -> npt.NDArray[np.float64]:
    """Compute the effective number of classes, exp(entropy), for each row of a [peers, classes] array.

    The result is 1 for a single class and k for k equally frequent classes.
    """
    logarithms = np.log(distributions, out=np.zeros_like(distributions), where=distributions > 0)
    entropy: npt.NDArray[np.float64] = -(distributions * logarithms).sum(axis=1)
    return np.exp(entropy)


def gini(sizes: npt.NDArray[Any]) -> float:
    """Compute the Gini coefficient of the partition sizes, Σ_i Σ_j |s_i − s_j| / (2 n Σ s).

    The result is 0 if all sizes are equal, and 1 − 1/n if one partition contains all samples.

    Source: Gini, "Measurement of inequality of incomes", 1921.
    """
    ordered = np.sort(np.asarray(sizes, dtype=np.float64))
    n = len(ordered)
    ranks = 2 * np.arange(1, n + 1) - n - 1
    return float((ranks * ordered).sum() / (n * ordered.sum()))
