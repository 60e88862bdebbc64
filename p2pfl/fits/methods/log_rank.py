"""Compares survival curves with the log-rank test, without pooling exact times.

The test uses the pooled counts of the time grid if the grid is fine enough. Otherwise it is stratified by owner: each
owner computes the score and its covariance from its own exact times, and only their totals are shared.
"""

import math
from collections.abc import Sequence

import numpy as np
from scipy import special

from p2pfl.fits.methods.survival_curve import SurvivalCurve
from p2pfl.fits.pooling.columns import Mask
from p2pfl.fits.pooling.sums import Floats, Program, add
from p2pfl.fits.requests.request import Deviation, LogRankTest
from p2pfl.privacy.aggregation.totals import MIN_ROWS

_LEVEL = 0.05
_MAX_SHIFT = 0.25  # in standard deviations of a score; such a bias raises the false positives from 5% to 5.7%
_MAX_TIED = 0.5  # the mean share of the rows at risk that have an event in the same interval; more ties cost power
_MIN_INFORMATION = 0.9  # the share of each score's variance that stratification must keep; costs 5 points of power
_ROOT_STEP = 0.05  # for the square root of a rounded statistic; more digits would reveal the numbers at risk
_UNEVEN_GROUPS = Deviation(
    "There is no log-rank test, because the grid is too coarse and the groups are unevenly spread over the owners. "
    "Use more intervals."
)


def compare_groups(
    curves: Sequence[SurvivalCurve], local: Sequence[tuple[Floats, Mask]], min_owners: int, *, is_rounded: bool
) -> Program[tuple[LogRankTest | None, list[str]]]:
    """Return the test, or None if there is no valid one, and the notes that explain it.

    Args:
        local: For each group, the times of this owner's rows and whether they are events.
        min_owners: The number of owners that must contribute to a stratified test.
    """
    events = np.array([curve.events for curve in curves], float)
    at_risk = np.array([curve.at_risk for curve in curves])
    score, covariance = _score(events, at_risk)
    rank = _rank(covariance)
    if not rank:
        return None, []
    variances = np.diag(covariance)
    censored = np.array([curve.censored_inside for curve in curves])
    is_stratified = _is_too_coarse(events, at_risk, censored, variances)
    notes = []
    if is_stratified:
        local_score, local_covariance = _score(*_exact_counts(local))
        # An owner with only one group adds zeros, which do not hide the scores of the others.
        [contributing_owners] = yield from add([int(_rank(local_covariance) > 0)])
        if contributing_owners < min_owners:
            return None, [_UNEVEN_GROUPS]
        totals = (yield from add(np.vstack([local_score, local_covariance]))).astype(float)
        score = totals[0]
        covariance = totals[1:]
        if _rank(covariance) < rank or (np.diag(covariance) < _MIN_INFORMATION * variances).any():
            return None, [_UNEVEN_GROUPS]
        notes.append(
            "The grid is too coarse for a pooled log-rank test. The stratified test adjusts for differences between "
            "owners, whereas the curves do not."
        )
    statistic = float(score @ np.linalg.pinv(covariance, rcond=1e-10, hermitian=True) @ score)
    p_value = float(special.chdtrc(rank, statistic))
    if _may_be_selection_effect(p_value, expected_events=events.sum(axis=1) - score):
        return None, [
            Deviation(f"There is no reliable log-rank test, because a group expects fewer than {MIN_ROWS} events.")
        ]
    if is_rounded:
        if not is_stratified:  # a stratified statistic also depends on the exact times, which hide the counts
            statistic = _coarsen(statistic, rank)
        p_value = float(f"{special.chdtrc(rank, statistic):.3g}")
        statistic = round(statistic, 2)
    return LogRankTest(statistic, rank, p_value, is_stratified), notes


def _may_be_selection_effect(p_value: float, expected_events: Floats) -> bool:
    """Return whether a p-value may be significant only because groups with few events are refused.

    A group that expects few events is only reported if it happens to have more.
    """
    if expected_events.min() >= MIN_ROWS:
        return False
    chance_of_enough_events = special.pdtrc(MIN_ROWS - 1, expected_events).prod()
    return bool(_LEVEL * chance_of_enough_events < p_value < _LEVEL)


def _coarsen(statistic: float, degrees_of_freedom: int) -> float:
    """Return the center of the statistic's bin. One bin ends at the critical value, so significance is unchanged."""
    critical = math.sqrt(special.chdtri(degrees_of_freedom, _LEVEL))
    bin_index = math.floor((math.sqrt(statistic) - critical) / _ROOT_STEP)
    return (critical + _ROOT_STEP * (bin_index + 0.5)) ** 2


def _score(events: Floats, at_risk: Floats) -> tuple[Floats, Floats]:
    """Return each group's observed minus expected events and their covariance, for counts of shape [groups, times]."""
    all_events = events.sum(axis=0).astype(float)
    all_at_risk = np.maximum(at_risk.sum(axis=0), 1)
    shares = at_risk / all_at_risk
    weights = all_events * (all_at_risk - all_events) / np.maximum(all_at_risk - 1, 1)
    expected = shares @ all_events
    covariance = np.diag(shares @ weights) - (shares * weights) @ shares.T  # of the hypergeometric distribution
    return events.sum(axis=1) - expected, covariance


def _rank(covariance: Floats) -> int:
    """Return the numerical rank of the scores' covariance, which is the test's degrees of freedom."""
    return int(np.linalg.matrix_rank(covariance, tol=1e-6, hermitian=True))


def _is_too_coarse(events: Floats, at_risk: Floats, censored: Floats, variances: Floats) -> bool:
    """Return whether the unknown order within the intervals could bias the test, or costs too much power."""
    all_events = events.sum(axis=0)
    all_at_risk = np.maximum(at_risk.sum(axis=0), 1)
    shares = at_risk / all_at_risk
    # In the worst case, one group is censored after all events of each interval, and the others before them.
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
    events = [np.bincount(np.searchsorted(times, time[is_event]), minlength=len(times)) for time, is_event in local]
    at_risk = [len(time) - np.searchsorted(np.sort(time), times) for time, _ in local]
    return np.array(events, float), np.array(at_risk, float)
