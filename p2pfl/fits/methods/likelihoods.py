"""Computes the derivatives of one owner's log-likelihood. Their totals over all owners equal those of the pooled rows.

Sources: McCullagh and Nelder, "Generalized linear models", 1989, section 2.5; Therneau and Grambsch, "Modeling
survival data", 2000, sections 3.3 and 4.5.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
from scipy import optimize, special

from p2pfl.fits.pooling.columns import Mask
from p2pfl.fits.pooling.sums import Floats
from p2pfl.fits.requests.request import Method, Ties

_MAX_LOG_RATE = 70.0  # keeps the totals finite after a step that is too long


@dataclass(frozen=True)
class Derivatives:
    """One owner's log-likelihood and its derivatives at some coefficients.

    Attributes:
        scores: Each row's part of the gradient, [rows, parameters].
        information: The negative Hessian.
        pearson_chi2: In a linear or Poisson model, the sum of the squared Pearson residuals.
        tied_shares: In a Cox model, the share of an event's risk set that is tied with it, summed over all events.
    """

    log_likelihood: float
    scores: Floats
    information: Floats
    pearson_chi2: float = 0.0
    tied_shares: float = 0.0


def glm(method: Method, z: Floats, y: Floats, offset: Floats, coefficients: Floats | None) -> Derivatives:
    """Return the derivatives of a generalized linear model with its canonical link.

    Args:
        z: The design matrix, whose first column is 1.
        coefficients: None in the first iteration. A Newton step from 0 then leads to good starting values.
    """
    if method == "linear":
        return _least_squares(z, y, coefficients)
    predictor = _starting_predictor(method, y) if coefficients is None else z @ coefficients + offset
    if method == "logistic":
        mean = special.expit(predictor)
        variance = mean * special.expit(-predictor)
        log_likelihood = y @ predictor - np.logaddexp(0, predictor).sum()
        pearson_chi2 = 0.0
    else:  # Poisson
        predictor = np.clip(predictor, -_MAX_LOG_RATE, _MAX_LOG_RATE)
        mean = variance = np.exp(predictor)
        log_likelihood = y @ predictor - mean.sum()
        pearson_chi2 = (np.square(y - mean) / variance).sum()
    residuals = y - mean
    if coefficients is None:  # use the weighted working response of iteratively reweighted least squares
        residuals = residuals + variance * (predictor - offset)
    scores = z * residuals[:, None]
    information = (z.T * variance) @ z
    return Derivatives(log_likelihood, scores, information, pearson_chi2=pearson_chi2)


def _least_squares(z: Floats, y: Floats, coefficients: Floats | None) -> Derivatives:
    """Return the derivatives of a linear model with the design matrix `z`, at `coefficients` or else at 0.

    The log-likelihood only serves to detect Newton steps that are too long. A linear model has none, so it reports 0.
    """
    if coefficients is None:
        return Derivatives(0.0, z * y[:, None], z.T @ z)
    # Subtracting the intercept first keeps the precision of outcomes that are far from 0.
    residuals = y - coefficients[0] - z[:, 1:] @ coefficients[1:]
    return Derivatives(0.0, z * residuals[:, None], z.T @ z, pearson_chi2=float(residuals @ residuals))


def _starting_predictor(method: Method, y: Floats) -> Floats:
    """Apply the link function to the outcomes, after moving them away from the edges of their range."""
    if method == "logistic":
        return np.asarray(special.logit((y + 0.5) / 2))
    return np.log(y + 0.5)


def glm_with_own_intercept(
    method: Method, z: Floats, y: Floats, offset: Floats, coefficients: Floats | None
) -> Derivatives:
    """Return the derivatives of the profile likelihood, in which this owner's intercept has its best value."""
    size = z.shape[1]
    if not _has_finite_intercept(method, y):  # these rows contain no information about the coefficients
        return Derivatives(0.0, np.zeros(z.shape), np.zeros((size, size)))
    if coefficients is None:
        coefficients = np.zeros(size)
    intercept = _best_intercept(method, y, z @ coefficients + offset)
    with_intercept = np.column_stack([np.ones(len(y)), z])
    full = glm(method, with_intercept, y, offset, np.array([intercept, *coefficients]))
    # Centering each term on its weighted mean eliminates the intercept.
    # The intercept's row of the information has the total weight, and then each term's weighted sum.
    weighted_means = full.information[0, 1:] / max(full.information[0, 0], 1e-300)  # avoids dividing by 0
    centering = np.vstack([-weighted_means, np.eye(size)])
    return replace(full, scores=full.scores @ centering, information=centering.T @ full.information @ centering)


def _has_finite_intercept(method: Method, y: Floats) -> bool:
    """Return whether the outcomes give the intercept a finite maximum likelihood estimate."""
    if method == "linear":
        return len(y) > 0
    has_events = bool((y != 0).any())
    if method == "logistic":
        return has_events and bool((y == 0).any())
    return has_events


def _best_intercept(method: Method, y: Floats, predictor: Floats) -> float:
    """Return the intercept with which the fitted means have the same total as the outcomes."""
    if method == "linear":
        return float((y - predictor).mean())
    if method == "poisson":
        return float(np.log(y.sum()) - special.logsumexp(predictor))

    def excess_events(intercept: float) -> float:
        return float(special.expit(predictor + intercept).sum() - y.sum())

    # A logistic model needs a root search. All fitted means are below the event rate at `low`, and above it at `high`.
    log_odds = special.logit(y.mean())
    low = log_odds - predictor.max() - 1
    high = log_odds - predictor.min() + 1
    return float(optimize.brentq(excess_events, low, high, xtol=1e-14))


def cox(
    z: Floats, events: Floats, time: Floats, strata: Sequence[Mask], ties: Ties, coefficients: Floats | None
) -> Derivatives:
    """Return the derivatives of the partial likelihood. Each of the `strata` has its own baseline hazard."""
    predictor = np.zeros(len(z)) if coefficients is None else z @ coefficients
    log_likelihood = 0.0
    tied_shares = 0.0
    scores = np.zeros(z.shape)
    information = np.zeros((z.shape[1], z.shape[1]))
    for stratum in strata:
        if not stratum.any():
            continue
        rows = np.flatnonzero(stratum)
        latest_first = rows[np.argsort(-time[rows], kind="stable")]
        part = _cox_stratum(z[latest_first], events[latest_first], time[latest_first], predictor[latest_first], ties)
        log_likelihood += part.log_likelihood
        tied_shares += part.tied_shares
        scores[latest_first] = part.scores
        information += part.information
    return Derivatives(log_likelihood, scores, information, tied_shares=tied_shares)


class _RiskSets:
    """Computes sums over the risk sets of a Cox model, for rows in descending order of time.

    The risk set of a row has all rows with the same or a later time. All sums take and return [rows, columns].

    Attributes:
        is_event: 1 for an event and 0 for a censored row, [rows, 1].
    """

    def __init__(self, time: Floats, events: Floats, ties: Ties) -> None:
        is_new_time = np.diff(time, prepend=np.inf) != 0
        self._first_row_of_time = np.flatnonzero(is_new_time)
        self._time_of_row = is_new_time.cumsum() - 1  # an index into the distinct times
        self.is_event = events[:, None]
        self._tied_events = self._sum_at_same_time(self.is_event)
        # The share of its tied events that has left the risk set of each event. By Breslow's method, none has.
        self._removed_share = self._efron_shares() if ties == "efron" else np.zeros_like(self.is_event)

    def sum_at_risk(self, values: Floats) -> Floats:
        """Return the sum over each row's risk set, without the share of tied events that Efron's method removes."""
        removed = self._removed_share * self._sum_at_same_time(values * self.is_event)
        return self._sum_at_same_or_later_time(values) - removed

    def accumulate_while_at_risk(self, hazards: Floats) -> Floats:
        """Return each row's cumulative hazard, without the share that Efron's method removes for a tied event."""
        earliest_first = self._sum_by_time(hazards)[::-1]
        cumulative_by_time = earliest_first.cumsum(axis=0)[::-1]
        removed = self.is_event * self._sum_at_same_time(hazards * self._removed_share)
        return np.asarray(cumulative_by_time[self._time_of_row] - removed)

    def mean_over_tied_events(self, values: Floats) -> Floats:
        """Return the mean over the events at each row's time. The values of censored rows must be 0."""
        return np.asarray(self._sum_at_same_time(values) / np.maximum(self._tied_events, 1))

    def tied_shares(self) -> Floats:
        """Return the share of each event's risk set that is tied with it, [rows]."""
        risk_set_sizes = self._sum_at_same_or_later_time(np.ones_like(self.is_event))
        other_tied_events = self._tied_events - 1
        return (other_tied_events / risk_set_sizes).ravel()

    def _efron_shares(self) -> Floats:
        """Return 0/d, 1/d, …, (d - 1)/d for d events at the same time, and 0 for a censored row."""
        events_in_rows_above = self.is_event.cumsum(axis=0) - 1
        events_at_later_times = self._sum_at_same_or_later_time(self.is_event) - self._tied_events
        rank_in_tie = events_in_rows_above - events_at_later_times
        return np.asarray(self.is_event * rank_in_tie / np.maximum(self._tied_events, 1))

    def _sum_at_same_time(self, values: Floats) -> Floats:
        """Return for each row the sum over the rows with the same time."""
        return np.asarray(self._sum_by_time(values)[self._time_of_row])

    def _sum_at_same_or_later_time(self, values: Floats) -> Floats:
        """Return for each row the sum over the rows with the same or a later time."""
        return np.asarray(self._sum_by_time(values).cumsum(axis=0)[self._time_of_row])

    def _sum_by_time(self, values: Floats) -> Floats:
        """Return one sum for each distinct time, with the latest time first."""
        return np.add.reduceat(values, self._first_row_of_time)


def _cox_stratum(z: Floats, events: Floats, time: Floats, predictor: Floats, ties: Ties) -> Derivatives:
    """Return the derivatives of the partial likelihood of one stratum, whose rows are in descending order of time."""
    risk_sets = _RiskSets(time, events, ties)
    is_event = risk_sets.is_event
    log_risk = np.maximum(predictor - predictor.max(), -700.0)  # keeps `exp` from overflowing and underflowing
    risk = np.exp(log_risk)[:, None]
    total_risk = risk_sets.sum_at_risk(risk)
    log_likelihood = events @ (log_risk - np.log(total_risk.ravel()))

    # Each event is compared with the risk-weighted mean of the terms in its risk set.
    risk_set_means = risk_sets.sum_at_risk(risk * z) / total_risk
    means_at_events = risk_set_means * is_event
    schoenfeld_residuals = is_event * (z - risk_sets.mean_over_tied_events(means_at_events))

    # A score residual also subtracts (z - mean), weighted by the row's expected events at each time.
    baseline_hazards = is_event / total_risk
    expected_events = risk * risk_sets.accumulate_while_at_risk(baseline_hazards)
    weighted_means = risk * risk_sets.accumulate_while_at_risk(means_at_events / total_risk)
    scores = schoenfeld_residuals - z * expected_events + weighted_means

    # The information adds up the covariance of the terms in each event's risk set.
    second_moments = (z.T * expected_events.ravel()) @ z
    information = second_moments - means_at_events.T @ means_at_events
    return Derivatives(log_likelihood, scores, information, tied_shares=float(events @ risk_sets.tied_shares()))
