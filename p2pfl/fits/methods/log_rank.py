"""Compares survival curves with the log-rank test, without pooling exact times.

The test uses the pooled counts of the time grid if the grid is fine enough. Otherwise it is stratified by owner: each
owner computes the score and its covariance from its own exact times, and only their totals are shared.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from scipy.special import chdtrc as chi2_upper_tail
from scipy.special import chdtri as chi2_critical_value
from scipy.special import pdtrc as poisson_upper_tail

from p2pfl.fits.methods.quartiles import round_significant
from p2pfl.fits.methods.survival_curve import Counts, SurvivalCurve
from p2pfl.fits.pooling.columns import Mask
from p2pfl.fits.pooling.sums import Floats, Program, add_arrays, add_over_owners
from p2pfl.fits.requests.request import Deviation, LogRankTest
from p2pfl.limits import MIN_ROWS

_SIGNIFICANCE_LEVEL = 0.05
_MAX_SHIFT = 0.25  # in standard deviations of a score; such a bias raises the false positives from 5% to 5.7%
_MAX_TIED = 0.5  # the mean share of the rows at risk that have an event in the same interval; more ties cost power
_MIN_INFORMATION = 0.9  # the share of each score's variance that stratification must keep; costs 5 points of power
_ROOT_STEP = 0.05  # for the square root of a rounded statistic; more digits would reveal the numbers at risk
_UNEVEN_GROUPS = Deviation(
    "There is no log-rank test, because the grid is too coarse and the groups are unevenly spread over the owners. "
    "Use more intervals."
)
_FEW_EXPECTED_EVENTS = Deviation(
    f"There is no reliable log-rank test, because a group expects fewer than {MIN_ROWS} events."
)
_STRATIFIED_NOTE = (
    "The grid is too coarse for a pooled log-rank test. The stratified test adjusts for differences between "
    "owners, whereas the curves do not."
)


@dataclass(frozen=True)
class _LogRankScores:
    """Each group's observed minus expected events, and their covariance."""

    excess_events: Floats
    covariance: Floats

    def chi2_statistic(self) -> float:
        """Return the test statistic. It needs a pseudoinverse, because the scores add up to 0."""
        inverse = np.linalg.pinv(self.covariance, rcond=1e-10, hermitian=True)
        return float(self.excess_events @ inverse @ self.excess_events)


def compare_groups(
    curves: Sequence[SurvivalCurve], local: Sequence[tuple[Floats, Mask]], min_owners: int, *, is_rounded: bool
) -> Program[tuple[LogRankTest | None, list[str]]]:
    """Return the test, or None if there is no valid one, and the notes that explain it.

    Args:
        local: For each group, the times of this owner's rows and whether they are events.
        min_owners: The number of owners that must contribute to a stratified test.
        is_rounded: Whether to round the result, because its digits could reveal small counts.
    """
    events = np.array([curve.events for curve in curves], float)
    at_risk = np.array([curve.at_risk for curve in curves])
    pooled = _log_rank_scores(events, at_risk)
    degrees = _degrees_of_freedom(pooled.covariance)
    if degrees == 0:  # no two groups can be compared
        return None, []

    censored = np.array([curve.censored_inside for curve in curves])
    is_stratified = _is_too_coarse(events, at_risk, censored, np.diag(pooled.covariance))
    if is_stratified:
        scores = yield from _stratified_scores(local, min_owners)
        if scores is None or _loses_information(scores, pooled):
            return None, [_UNEVEN_GROUPS]
    else:
        scores = pooled

    statistic = scores.chi2_statistic()
    p_value = _chi2_p_value(statistic, degrees)
    if _may_be_selection_effect(p_value, expected_events=events.sum(axis=1) - scores.excess_events):
        return None, [_FEW_EXPECTED_EVENTS]
    notes = [_STRATIFIED_NOTE] if is_stratified else []
    if is_rounded:
        return _rounded_test(statistic, degrees, is_stratified=is_stratified), notes
    return LogRankTest(statistic, degrees, p_value, is_stratified), notes


def _loses_information(stratified: _LogRankScores, pooled: _LogRankScores) -> bool:
    """Return whether stratifying by owner costs too much power, or leaves some groups without a comparison."""
    if (np.diag(stratified.covariance) < _MIN_INFORMATION * np.diag(pooled.covariance)).any():
        return True
    return _degrees_of_freedom(stratified.covariance) < _degrees_of_freedom(pooled.covariance)


def _rounded_test(statistic: float, degrees: int, *, is_stratified: bool) -> LogRankTest:
    """Return the test without the digits that could reveal small counts."""
    # A stratified statistic also depends on the exact times, which already hide the counts.
    safe_statistic = statistic if is_stratified else _round_statistic(statistic, degrees)
    p_value = round_significant(_chi2_p_value(safe_statistic, degrees), digits=3)
    return LogRankTest(round(safe_statistic, 2), degrees, p_value, is_stratified)


def _stratified_scores(local: Sequence[tuple[Floats, Mask]], min_owners: int) -> Program[_LogRankScores | None]:
    """Add the owners' scores and covariances from their exact times, or return None if too few owners contribute."""
    own = _log_rank_scores(*_exact_counts(local))
    # An owner with only one group adds zeros, which do not hide the scores of the others.
    compares_groups = _degrees_of_freedom(own.covariance) > 0
    [contributing_owners] = yield from add_over_owners([int(compares_groups)])
    if contributing_owners < min_owners:
        return None
    total_score, total_covariance = yield from add_arrays([own.excess_events, own.covariance])
    return _LogRankScores(total_score.astype(float), total_covariance.astype(float))


def _chi2_p_value(statistic: float, degrees_of_freedom: int) -> float:
    """Return the probability that a chi-squared variable exceeds a statistic."""
    return float(chi2_upper_tail(degrees_of_freedom, statistic))


def _may_be_selection_effect(p_value: float, expected_events: Floats) -> bool:
    """Return whether a p-value may be significant only because fits with few events in a group are refused.

    If only a share of such studies is answered, all false positives may be among them. The significance level must
    then shrink by the same factor.
    """
    if expected_events.min() >= MIN_ROWS:
        return False
    chance_of_enough_events = poisson_upper_tail(MIN_ROWS - 1, expected_events)  # P(events >= MIN_ROWS) by group
    answered_share = chance_of_enough_events.prod()
    corrected_level = _SIGNIFICANCE_LEVEL * answered_share
    is_significant = p_value < _SIGNIFICANCE_LEVEL
    return bool(is_significant and p_value > corrected_level)


def _round_statistic(statistic: float, degrees_of_freedom: int) -> float:
    """Round a chi-squared statistic to the center of its bin, with equal bins on the scale of its square root.

    The bins start at the critical value, so rounding never changes whether the test is significant.
    """
    critical_root = math.sqrt(chi2_critical_value(degrees_of_freedom, _SIGNIFICANCE_LEVEL))
    bin_index = math.floor((math.sqrt(statistic) - critical_root) / _ROOT_STEP)
    bin_center = critical_root + _ROOT_STEP * (bin_index + 0.5)
    return bin_center**2


def _log_rank_scores(events: Floats, at_risk: Floats) -> _LogRankScores:
    """Return each group's observed minus expected events and their covariance, for counts of shape [groups, times]."""
    all_events = events.sum(axis=0).astype(float)
    all_at_risk = np.maximum(at_risk.sum(axis=0), 1)
    shares = at_risk / all_at_risk
    # Given the margins, each time's events are hypergeometric. These are the factors of their (co)variances.
    weights = all_events * (all_at_risk - all_events) / np.maximum(all_at_risk - 1, 1)
    expected = shares @ all_events
    covariance = np.diag(shares @ weights) - (shares * weights) @ shares.T
    return _LogRankScores(events.sum(axis=1) - expected, covariance)


def _degrees_of_freedom(covariance: Floats) -> int:
    """Return the numerical rank of the scores' covariance, which is the test's degrees of freedom."""
    return int(np.linalg.matrix_rank(covariance, tol=1e-6, hermitian=True))


def _is_too_coarse(events: Floats, at_risk: Floats, censored: Counts, variances: Floats) -> bool:
    """Return whether the unknown order within the intervals could bias the test, or costs too much power.

    The counts have the shape [groups, intervals], and `variances` are those of the groups' scores.
    """
    all_events = events.sum(axis=0)
    all_at_risk = np.maximum(at_risk.sum(axis=0), 1)
    shares = at_risk / all_at_risk
    # In the worst case, one group is censored after all events of each interval, and the others before them.
    # Each censored row was counted as half at risk, so it is then wrong by one half.
    censored_in_others = censored.sum(axis=0) - censored
    at_risk_errors = ((1 - shares) * censored + shares * censored_in_others) / 2
    hazards = all_events / all_at_risk
    score_shifts = at_risk_errors @ hazards
    may_be_biased = (score_shifts > _MAX_SHIFT * np.sqrt(variances)).any()
    mean_tied_share = np.average(hazards, weights=all_events)
    return bool(may_be_biased or mean_tied_share > _MAX_TIED)


def _exact_counts(local: Sequence[tuple[Floats, Mask]]) -> tuple[Floats, Floats]:
    """Return the events and the rows at risk of each group, at each of this owner's event times."""
    times = np.unique(np.concatenate([time[is_event] for time, is_event in local]))
    events = []
    at_risk = []
    for follow_up, is_event in local:
        time_index_of_event = np.searchsorted(times, follow_up[is_event])
        events.append(np.bincount(time_index_of_event, minlength=len(times)))
        ended_earlier = np.searchsorted(np.sort(follow_up), times)
        at_risk.append(len(follow_up) - ended_earlier)
    return np.array(events, float), np.array(at_risk, float)
