"""Counts the rounds of averaging until the models' distance from their average, ‖x − x̄‖, has fallen to a fraction."""

import math
from collections.abc import Sequence

import numpy as np
from scipy.sparse import csr_array

from p2pfl.graphs.mixing import mixing_csr
from p2pfl.graphs.noise import num_contraction_samples
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.spectra import ZERO_TOLERANCE, Dense

_NUM_CHANNELS = 32  # independent initial models of a simulation
_MAX_RATE_RATIO = 1.25  # between the two halves of a simulation whose rate counts as settled


def rounds_from_gap(gap: float, period: int, fraction: float) -> int:
    """Return the rounds, in full periods, if each round multiplies the distance by 1 − `gap`."""
    log_decay = math.log(1 - gap) * period if gap < 1 else -math.inf
    return period * max(1, math.ceil(math.log(fraction) / log_decay - 1e-9))  # the 1e-9 absorbs rounding


def periods_from_powers(product: Dense, fraction: float) -> tuple[int, Dense]:
    """Return the last number of periods after which some initial models are still too far apart, and its error matrix.

    The error matrix of k periods is (I − J) Pᵏ, where P is the `product` of one period's mixing matrices, which must
    reach consensus. The search uses repeated squaring and bisection.
    """
    powers = [np.asarray(product - product.mean(axis=0))]  # entry k is the error after 2^k periods
    while _exceeds(powers[-1], fraction):
        powers.append(powers[-1] @ powers[-1])
    error, periods = np.eye(len(product)), 0
    for exponent in reversed(range(len(powers) - 1)):
        candidate = error @ powers[exponent]
        if _exceeds(candidate, fraction):
            error, periods = candidate, periods + (1 << exponent)
    return periods, error


def rounds_from_powers(matrices: Sequence[csr_array], product: Dense, fraction: float) -> int:
    """Return the exact number of rounds for the worst initial models, given one period's matrices and their product."""
    periods, error = periods_from_powers(product, fraction)
    rounds = periods * len(matrices)
    for matrix in matrices[:-1]:
        rounds += 1
        error = np.asarray(matrix @ error)
        error -= error.mean(axis=0)
        if not _exceeds(error, fraction):
            return rounds
    return rounds + 1


def rounds_from_simulation(schedule: Schedule, fraction: float, seed: int) -> int | None:
    """Estimate the rounds of a random schedule from the rate at which the mean squared distance decreases.

    The first half of the simulation removes the differences that vanish quickly, so the second half measures the
    slowest. Returns None if the models do not approach each other, or if the rate has not settled by then.
    """
    models = np.random.default_rng((seed, schedule.nodes)).standard_normal((schedule.nodes, _NUM_CHANNELS))
    models -= models.mean(axis=0)
    factors = []
    for round in range(num_contraction_samples(schedule.nodes)):
        models = np.asarray(mixing_csr(schedule.at(round)) @ (models / np.linalg.norm(models)))
        models -= models.mean(axis=0)
        factors.append(float((models**2).sum()))
        if factors[-1] <= ZERO_TOLERANCE:  # the models happen to be equal, so start again
            models = np.random.default_rng((seed, round)).standard_normal(models.shape)
            models -= models.mean(axis=0)
    half = len(factors) // 2
    early_gap, gap = (1 - math.sqrt(np.mean(part)) for part in (factors[:half], factors[half:]))
    has_reached_fraction = math.prod(factors[:half]) <= fraction**2
    if gap <= ZERO_TOLERANCE or not (has_reached_fraction or early_gap <= _MAX_RATE_RATIO * gap):
        return None
    return rounds_from_gap(gap, 1, fraction)


def _exceeds(error: Dense, fraction: float) -> bool:
    """Return whether the spectral norm of a matrix exceeds `fraction`. The cheaper Frobenius norm usually decides."""
    frobenius = float(np.linalg.norm(error))
    if not fraction < frobenius <= fraction * math.sqrt(len(error)):
        return frobenius > fraction
    return float(np.linalg.eigvalsh(error.T @ error)[-1]) > fraction**2
