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


def _cox_stratum(z: Floats, events: Floats, time: Floats, predictor: Floats, ties: Ties) -> Derivatives:
    """Return the derivatives of the partial likelihood of one stratum.

    The rows are in descending order of time, so a cumulative sum over the times is a sum over each risk set.
    """
    is_new_time = np.diff(time, prepend=np.inf) != 0
    first_rows = np.flatnonzero(is_new_time)
    time_index = is_new_time.cumsum() - 1  # of each row, among the distinct times

    def sum_by_time(values: Floats) -> Floats:
        """Add up each run of rows with the same time. The runs start at `first_rows`."""
        return np.add.reduceat(values, first_rows)

    is_event = events[:, None]
    events_by_time = sum_by_time(is_event)
    tied_events = np.maximum(events_by_time, 1)[time_index]
    # By Efron's method, a share of the tied events has left the risk set before each of them.
    removed_share = np.zeros_like(is_event)
    if ties == "efron":
        later_events = (events_by_time.cumsum(axis=0) - events_by_time)[time_index]
        rank_in_tie = is_event.cumsum(axis=0) - 1 - later_events
        removed_share = is_event * rank_in_tie / tied_events

    # In the following matrices, column 0 belongs to the constant 1, and the other columns to the terms.
    predictor = np.maximum(predictor - predictor.max(), -700.0)  # avoids overflow and underflow
    risk = np.exp(predictor)[:, None]
    weighted = risk * np.column_stack([np.ones(len(z)), z])
    removed = removed_share * sum_by_time(weighted * is_event)[time_index]
    risk_set_sums = sum_by_time(weighted).cumsum(axis=0)[time_index] - removed
    risk_set_means = risk_set_sums / risk_set_sums[:, :1]
    hazards = risk_set_means * is_event / risk_set_sums[:, :1]
    # A row accumulates the hazards up to its own time, so this sum runs in the opposite direction.
    cumulative_hazards = sum_by_time(hazards)[::-1].cumsum(axis=0)[::-1][time_index]
    removed_hazards = is_event * sum_by_time(hazards * removed_share)[time_index]
    expected = risk * (cumulative_hazards - removed_hazards)

    log_likelihood = events @ (predictor - np.log(risk_set_sums[:, 0]))
    event_means = risk_set_means[:, 1:] * is_event
    schoenfeld_residuals = is_event * (z - sum_by_time(event_means)[time_index] / tied_events)
    scores = schoenfeld_residuals - z * expected[:, :1] + expected[:, 1:]
    information = (z.T * expected[:, 0]) @ z - event_means.T @ event_means
    # The rows at risk at a time are all those before the first row of the next earlier time.
    risk_set_sizes = np.append(first_rows[1:], len(z))[time_index]
    other_tied_events = events_by_time[time_index, 0] - 1
    tied_shares = float(events @ (other_tied_events / risk_set_sizes))
    return Derivatives(log_likelihood, scores, information, tied_shares=tied_shares)
