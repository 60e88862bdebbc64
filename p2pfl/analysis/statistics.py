"""Provides statistical tests for comparing runs across seeds and topologies, with caveats for small samples."""

import math
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from itertools import permutations
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from p2pfl.errors import UsageError

if TYPE_CHECKING:
    import pandas as pd

FEW = 6  # fewest pairs for which a two-sided Wilcoxon test can give p < 0.05 (its minimum p is 2 / 2^n)


_MAX_EXACT_PAIRS = 8  # largest number of pairs for which all permutations are enumerated


@dataclass(frozen=True)
class MeanStd:
    """The mean and sample standard deviation (divided by n − 1) of `n` values. `std` is None if `n` is 1."""

    mean: float
    std: float | None
    n: int

    def __str__(self) -> str:
        return f"{self.mean:.4g}" if self.std is None else f"{self.mean:.4g} ± {self.std:.2g}"


@dataclass(frozen=True)
class Paired:
    """The result of a paired comparison of two configurations, with one pair per seed.

    Attributes:
        n: The number of pairs.
        difference: The mean of a − b.
        interval: The 95 % confidence interval of the mean difference, from Student's t distribution. None if `t_p` is
            None.
        t_p: The p-value of the two-sided paired t-test (`scipy.stats.ttest_rel`). None if there are fewer than two
            pairs or all differences are equal.
        wilcoxon_p: The p-value of the two-sided Wilcoxon signed-rank test (`scipy.stats.wilcoxon`). None if all
            differences are 0 or the runs are cross-validated.
        holm_p: `t_p` after Holm's correction for all comparisons made together (see `holm`).
        note: A caveat about the tests, or an empty string.
        selection_factor: The number of pairs that could have been reported for each one that is, because the reference
            was selected on the same results. `interval` includes this correction, and tables multiply `t_p` and
            `wilcoxon_p` by it.
    """

    n: int
    difference: float
    interval: tuple[float, float] | None
    t_p: float | None
    wilcoxon_p: float | None
    holm_p: float | None
    note: str
    selection_factor: float = 1.0


@dataclass(frozen=True)
class RankCorrelation:
    """Spearman's ρ over `n` pairs and its two-sided p-value (exact up to 8 pairs). Both are None if undefined."""

    rho: float | None
    p: float | None
    n: int


def mean_std(values: npt.ArrayLike) -> MeanStd:
    """Return the mean and sample standard deviation, ignoring NaN. Raise `UsageError` if no value remains."""
    array = np.asarray(values, dtype=np.float64)
    array = array[~np.isnan(array)]
    if not len(array):
        raise UsageError("cannot compute a mean because there are no values other than NaN")
    return MeanStd(float(array.mean()), float(array.std(ddof=1)) if len(array) > 1 else None, len(array))


def paired[K: Hashable](
    a: "Mapping[K, float] | pd.Series[float]",
    b: "Mapping[K, float] | pd.Series[float]",
    folds: int = 1,
    selection_factor: float = 1.0,
) -> Paired:
    """Compare two configurations with paired significance tests over the seeds that they have in common.

    Args:
        a: The first configuration's metric, keyed by seed or by another key that identifies a pair. A pandas Series
            is paired by its index, never by position.
        b: The second configuration's metric, with the same kind of keys.
        folds: The number of cross-validation folds, if each pair was tested on one fold. The training sets then
            overlap, so the differences are not independent. The t-test and its interval are corrected for this, and the
            Wilcoxon test is skipped.
        selection_factor: The factor by which the error rate of the interval is divided. See `Paired`.

    Raises:
        UsageError: If the configurations have no seed in common, if an index has duplicates, or if the two indexes
            have different names.

    Source of the correction: Nadeau and Bengio, "Inference for the generalization error", 2003, section 3.
    """
    from scipy import stats

    a, b = _as_mappings(a, b)
    seeds = [seed for seed in a if seed in b and not (math.isnan(a[seed]) or math.isnan(b[seed]))]
    if not seeds:
        raise UsageError(
            "cannot run a paired test because the two configurations have no seed in common. Run both with the same "
            "seeds."
        )
    left, right = np.array([a[seed] for seed in seeds]), np.array([b[seed] for seed in seeds])
    if not np.isfinite(np.stack([left, right])).all():
        return Paired(len(seeds), math.nan, None, None, None, None, "no test is possible with an infinite result")
    differences = left - right
    n, mean = len(seeds), float(differences.mean())
    all_equal = bool(np.ptp(differences) <= 1e-12 * max(1.0, float(np.abs(differences).max())))
    interval = t_p = wilcoxon_p = None
    if n > 1 and not all_equal:
        overlap_correction = 1 / (folds - 1) if folds > 1 else 0.0  # ratio of test samples to training samples
        standard_error = float(differences.std(ddof=1)) * math.sqrt(1 / n + overlap_correction)
        half_width = float(stats.t.ppf(1 - 0.025 / selection_factor, n - 1)) * standard_error
        interval = (mean - half_width, mean + half_width)
        t_p = float(2 * stats.t.sf(abs(mean) / standard_error, n - 1))
    if np.any(differences) and folds == 1:
        # The exact distribution requires that there are no ties or zeros. SciPy's "auto" method uses it when it
        # applies.
        wilcoxon_p = float(stats.wilcoxon(differences, method="auto").pvalue)
    return Paired(n, mean, interval, t_p, wilcoxon_p, None, _test_caveat(n, all_equal, folds), selection_factor)


def _as_mappings(*results: "Mapping[Any, float] | pd.Series[float]") -> list[Mapping[Any, float]]:
    """Key each Series by its index, or raise `UsageError` if the indexes do not determine the pairs."""
    import pandas as pd

    indexes = [each.index for each in results if isinstance(each, pd.Series)]
    for index in indexes:
        if index.has_duplicates:
            raise UsageError(
                f"cannot pair the results because an index contains {index[index.duplicated()][0]} more than once. "
                "Select one round and configuration, and average the repetitions of each seed."
            )
    if len(indexes) == 2 and not any(indexes[0].names) and indexes[0].intersection(indexes[1]).empty:
        raise UsageError(
            "cannot pair the results because their indexes have no value in common. Index both by the seed, for "
            'example with set_index("seed").'
        )
    names = [list(index.names) for index in indexes if any(index.names)]
    if names and names[0] != names[-1]:
        raise UsageError(
            f"cannot pair results that are indexed by {names[0]} with results that are indexed by {names[-1]}. Give "
            'both the same index, for example with set_index("seed").'
        )
    return [each.dropna().to_dict() if isinstance(each, pd.Series) else each for each in results]


def _test_caveat(n: int, all_equal: bool, folds: int) -> str:
    if n == 1:
        return "no significance test is possible with only one seed"
    if all_equal:
        return "the t-test is undefined because all differences are equal"
    if folds > 1:
        return f"the t-test over {n} combinations of seed and fold is corrected for their overlapping training data"
    if n < FEW:
        return (
            f"with only {n} seeds, Wilcoxon's uncorrected p-value cannot be below {2 / 2**n:.3g}, and the t-test "
            "relies on normally distributed differences"
        )
    return ""


def holm(values: Sequence[float | None]) -> list[float | None]:
    """Apply Holm's correction for multiple comparisons to p-values. None entries are kept but not counted.

    Source: Holm, "A simple sequentially rejective multiple test procedure", 1979.
    """
    order = sorted((p, index) for index, p in enumerate(values) if p is not None)
    corrected: list[float | None] = [None] * len(values)
    highest = 0.0
    for rank, (p, index) in enumerate(order):
        highest = max(highest, min(1.0, (len(order) - rank) * p))
        corrected[index] = highest
    return corrected


def spearman(predicted: Sequence[float], measured: Sequence[float]) -> RankCorrelation:
    """Return Spearman's rank correlation between predicted and measured values, ignoring pairs with a NaN.

    The correlation is None if there are fewer than three pairs, or if either sequence is constant.
    """
    from scipy import stats

    if len(predicted) != len(measured):
        raise UsageError(
            f"got {len(predicted)} predictions for {len(measured)} measurements. Pass one prediction per measurement."
        )
    x, y = np.asarray(predicted, dtype=np.float64), np.asarray(measured, dtype=np.float64)
    is_valid = ~(np.isnan(x) | np.isnan(y))
    x, y = x[is_valid], y[is_valid]
    if len(x) < 3 or min(len(np.unique(x)), len(np.unique(y))) < 2:
        return RankCorrelation(None, None, len(x))
    result = stats.spearmanr(x, y)
    rho = float(result.statistic)
    return RankCorrelation(
        rho, _permutation_p_value(x, y, rho) if len(x) <= _MAX_EXACT_PAIRS else float(result.pvalue), len(x)
    )


def _permutation_p_value(x: npt.NDArray[np.float64], y: npt.NDArray[np.float64], rho: float) -> float:
    """Return the exact p-value of Spearman's ρ: the fraction of permutations with an |ρ| at least as large.

    The Student's t approximation is inaccurate for a small number of pairs.
    """
    from scipy import stats

    x_ranks, y_ranks = stats.rankdata(x), stats.rankdata(y)
    x_ranks, y_ranks = x_ranks - x_ranks.mean(), y_ranks - y_ranks.mean()
    permuted_ranks = y_ranks[np.array(list(permutations(range(len(x)))))]
    correlations = np.abs(permuted_ranks @ x_ranks) / float(np.linalg.norm(x_ranks) * np.linalg.norm(y_ranks))
    return float(np.mean(correlations >= abs(rho) - 1e-12))
