"""Computes the derivatives of one owner's log-likelihood. Their totals over all owners equal those of the pooled rows.

Sources: McCullagh and Nelder, "Generalized linear models", 1989, section 2.5; Therneau and Grambsch, "Modeling
survival data", 2000, sections 3.3 and 4.5.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from scipy import optimize, special

from p2pfl.fits.pooling.columns import Mask
from p2pfl.fits.pooling.sums import Floats
from p2pfl.fits.requests.request import Method, Ties

_MAX_LOG_RATE = 70.0  # keeps the totals finite after a step that is too long


class Derivatives(NamedTuple):
    log_likelihood: float
    misfit: float  # the sum of squared Pearson residuals; for Cox, of the share of each event's risk set tied with it
    scores: Floats  # each row's part of the gradient, [rows, parameters]
    information: Floats  # the negative Hessian


def glm(method: Method, z: Floats, y: Floats, offset: Floats, coefficients: Floats | None) -> Derivatives:
    """Return the derivatives of a generalized linear model with its canonical link. The first column of `z` is 1."""
    if method == "linear":  # subtracting the intercept first keeps the precision of outcomes that are far from 0
        residuals = y if coefficients is None else y - coefficients[0] - z[:, 1:] @ coefficients[1:]
        misfit = 0.0 if coefficients is None else float(residuals @ residuals)
        return Derivatives(0.0, misfit, z * residuals[:, None], z.T @ z)
    if coefficients is not None:
        predictor = z @ coefficients + offset
    else:  # start from the outcomes, moved away from the edges of their range
        predictor = special.logit((y + 0.5) / 2) if method == "logistic" else np.log(y + 0.5)
    if method == "logistic":
        mean, variance = special.expit(predictor), special.expit(predictor) * special.expit(-predictor)
        log_likelihood, pearson = y @ predictor - np.logaddexp(0, predictor).sum(), 0.0
    else:
        predictor = np.clip(predictor, -_MAX_LOG_RATE, _MAX_LOG_RATE)
        mean = variance = np.exp(predictor)
        log_likelihood, pearson = y @ predictor - mean.sum(), (np.square(y - mean) / variance).sum()
    residuals = y - mean if coefficients is not None else y - mean + variance * (predictor - offset)
    return Derivatives(log_likelihood, pearson, z * residuals[:, None], z.T * variance @ z)


def glm_with_own_intercept(
    method: Method, z: Floats, y: Floats, offset: Floats, coefficients: Floats | None
) -> Derivatives:
    """Return the derivatives of the profile likelihood, in which this owner's intercept has its best value."""
    size = z.shape[1]
    coefficients = np.zeros(size) if coefficients is None else coefficients
    if not len(y) or (method != "linear" and not y.any()) or (method == "logistic" and y.all()):
        return Derivatives(0.0, 0.0, np.zeros(z.shape), np.zeros((size, size)))  # the intercept explains everything
    predictor = z @ coefficients + offset
    if method == "logistic":
        start = special.logit(y.mean())
        limits = start - predictor.max() - 1, start - predictor.min() + 1
        intercept = optimize.brentq(lambda a: special.expit(predictor + a).sum() - y.sum(), *limits, xtol=1e-14)
    else:
        intercept = (y - predictor).mean() if method == "linear" else np.log(y.sum()) - special.logsumexp(predictor)
    full = glm(method, np.column_stack([np.ones(len(y)), z]), y, offset, np.array([intercept, *coefficients]))
    centering = np.vstack([-full.information[0, 1:] / max(full.information[0, 0], 1e-300), np.eye(size)])
    return full._replace(scores=full.scores @ centering, information=centering.T @ full.information @ centering)


def cox(
    z: Floats, events: Floats, time: Floats, strata: Sequence[Mask], ties: Ties, coefficients: Floats | None
) -> Derivatives:
    """Return the derivatives of the partial likelihood. Each of the `strata` has its own baseline hazard."""
    predictor = np.zeros(len(z)) if coefficients is None else z @ coefficients
    log_likelihood, tied, scores, information = 0.0, 0.0, np.zeros(z.shape), np.zeros((z.shape[1], z.shape[1]))
    for rows in (np.flatnonzero(stratum) for stratum in strata if stratum.any()):
        order = rows[np.argsort(-time[rows], kind="stable")]
        part = _cox_stratum(z[order], events[order], time[order], predictor[order], ties)
        log_likelihood, tied, scores[order] = log_likelihood + part.log_likelihood, tied + part.misfit, part.scores
        information += part.information
    return Derivatives(log_likelihood, tied, scores, information)


def _cox_stratum(z: Floats, events: Floats, time: Floats, predictor: Floats, ties: Ties) -> Derivatives:
    """Return the derivatives for rows in descending order of time."""
    is_first = np.diff(time, prepend=np.inf) != 0
    starts, tie, is_event = np.flatnonzero(is_first), is_first.cumsum() - 1, events[:, None]

    def by_time(values: Floats) -> Floats:
        return np.add.reduceat(values, starts)

    predictor = np.maximum(predictor - predictor.max(), -700.0)
    risk, deaths = np.exp(predictor)[:, None], by_time(is_event)
    weighted = risk * np.column_stack([np.ones(len(z)), z])
    # By Efron's method, this share of the tied events has left the risk set before each of them.
    rank = is_event.cumsum(axis=0) - 1 - (deaths.cumsum(axis=0) - deaths)[tie]
    gone = is_event * rank / np.maximum(deaths, 1)[tie] * (ties == "efron")
    at_risk = by_time(weighted).cumsum(axis=0)[tie] - gone * by_time(weighted * is_event)[tie]
    means = at_risk / at_risk[:, :1]  # 1, and then the weighted mean of each term in the risk set
    hazards = means * is_event / at_risk[:, :1]
    expected = risk * (by_time(hazards)[::-1].cumsum(axis=0)[::-1][tie] - is_event * by_time(hazards * gone)[tie])
    event_means = means[:, 1:] * is_event
    scores = (
        is_event * (z - (by_time(event_means) / np.maximum(deaths, 1))[tie]) - z * expected[:, :1] + expected[:, 1:]
    )
    tied = float(events @ ((deaths[tie, 0] - 1) / np.append(starts[1:], len(z))[tie]))
    information = z.T * expected[:, 0] @ z - event_means.T @ event_means
    return Derivatives(events @ (predictor - np.log(at_risk[:, 0])), tied, scores, information)
