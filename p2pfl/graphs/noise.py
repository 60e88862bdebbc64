"""Computes how much gradient noise makes the peers' models differ in the stationary state of x ← W_t(x + noise).

Gradient noise is modeled as unit-variance noise at every node in every round. The noise floor is the stationary
variance around the mean. If x is also scaled by √γ in each round, the variance at a node determines its effective
number of neighbors. Both quantities can be computed exactly or estimated by simulation.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from scipy.sparse import csr_array

from p2pfl.graphs.mixing import mixing_csr
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.spectra import ZERO_TOLERANCE, Dense, Matrix
from p2pfl.graphs.topology import Topology

_NUM_BATCHES = 20  # number of consecutive batches of rounds used to estimate the standard error
_NOISE_VALUES_PER_ROUND = (
    1 << 13
)  # noise values per round, split into independent channels that use the same topologies
# Each batch lasts 5 times as long as a round's noise persists, so the batches are nearly independent.
_NUM_CORRELATION_TIMES = 5 * _NUM_BATCHES
_ROUND_OVERHEAD_NODES = 500  # fixed cost of simulating a round, expressed as a number of nodes
_MAX_NODE_ROUNDS = 5 * 10**6  # limit on rounds times nodes in a simulation, which takes about 10 s
_MAX_DOUBLINGS = 50  # a component that has not decayed after 2^50 periods is assumed never to decay


@dataclass(frozen=True)
class Estimate:
    """A computed value, together with the method used to obtain it and its standard error.

    Attributes:
        value: The computed value.
        how: The method: `formula` (from eigenvalues), `exact` (by solving for the stationary state) or `monte carlo`.
        standard_error: Standard error of the value, or 0 if the value is exact.
    """

    value: float
    how: str
    standard_error: float = 0.0


@dataclass(frozen=True)
class NoiseEstimates:
    """The Monte Carlo estimates from a simulation of gossip averaging with noise.

    Attributes:
        noise_floor: Stationary variance around the mean, averaged over rounds.
        effective_neighbors: Effective number of neighbors n_W for each γ.
    """

    noise_floor: Estimate
    effective_neighbors: Mapping[float, Estimate]


def periodic_noise_floor(matrices: Sequence[Matrix]) -> float:
    """Compute the exact noise floor (stationary variance between nodes) of a periodic sequence of mixing matrices.

    The rows must sum to 1. The result is averaged over the period, and is infinite if consensus is never reached. The
    function solves S_{t+1} = C W_t (S_t + I) W_tᵀ C by doubling (Smith's method), where C = I − J and J is the exact
    averaging matrix. This takes a few products of [nodes, nodes] matrices.
    """
    return _stationary_variance(matrices, 1.0, centered=True)


def periodic_effective_neighbors(matrices: Sequence[Matrix], gamma: float) -> float:
    """Compute the effective number of neighbors for a periodic sequence of mixing matrices.

    Unlike `spectra.effective_neighbors`, this accepts non-normal matrices. Variances are averaged over the period.
    """
    return float(1 / (1 - gamma) / _stationary_variance(matrices, gamma, centered=False))


def num_contraction_samples(nodes: int) -> int:
    """Return the number of random rounds to sample when estimating the contraction factor.

    The default of 400 is reduced for large networks, whose rounds vary less.
    """
    return max(40, min(400, 40_000 // nodes))


def remaining_variance_fraction(topology: Topology) -> float:
    """Compute the fraction of the variance between nodes that remains after one round of mixing.

    The variance is V = (1/n)Σ‖x_i − x̄‖². Averaged over all directions of x, the fraction is (‖W‖²_F − 1)/(n − 1).
    """
    return (float((mixing_csr(topology).data ** 2).sum()) - 1) / max(topology.nodes - 1, 1)


def estimate_mean(samples: Sequence[float]) -> Estimate:
    """Estimate the mean and its standard error from at least 2 independent samples."""
    return Estimate(float(np.mean(samples)), "monte carlo", float(np.std(samples, ddof=1) / math.sqrt(len(samples))))


def rounds_to_simulate(nodes: int, contraction: float) -> int | None:
    """Return the number of rounds needed to simulate a random schedule, or None if that would take too long.

    The default is 600, or fewer for large networks. With contraction factor c, the noise of a round persists for about
    c / (1 − c) rounds, so at least 100 c / (1 − c) rounds are used.
    """
    default_rounds = _default_rounds(nodes)
    if contraction >= 1:
        return None
    min_rounds = math.ceil(_NUM_CORRELATION_TIMES * max(contraction, 0.0) / (1 - contraction))
    if min_rounds <= default_rounds:
        return default_rounds
    if min_rounds * (nodes + _ROUND_OVERHEAD_NODES) <= _MAX_NODE_ROUNDS:
        return min_rounds
    return None


def simulate_noise(
    schedule: Schedule,
    gammas: Sequence[float] = (),
    rounds: int | None = None,
    burn_in: int | None = None,
    seed: int = 0,
) -> NoiseEstimates:
    """Estimate the noise floor and the effective number of neighbors by simulating x ← W_t(x + noise).

    Many independent channels are simulated in parallel. The contribution of each round's new noise is averaged
    analytically. Standard errors are computed from the means of 20 consecutive batches. If the random rounds are not
    doubly stochastic, n_W assumes that their distribution is symmetric in the nodes, as in all built-in schedules.

    Args:
        gammas: Values of γ for which to estimate the effective number of neighbors.
        rounds: Number of rounds to average over, rounded up to a multiple of 20 times the period. Defaults to 600, or
            fewer for large networks. Use `rounds_to_simulate` for schedules that mix slowly.
        burn_in: Number of initial rounds to discard. Defaults to a fifth of `rounds`.
        seed: Random seed for the noise.
    """
    nodes = schedule.nodes
    step = _NUM_BATCHES * schedule.period if schedule.period else _NUM_BATCHES
    rounds = step * math.ceil((rounds or _default_rounds(nodes)) / step)
    burn_in = rounds // 5 if burn_in is None else burn_in
    generator = np.random.default_rng((seed, nodes))
    period_matrices = [mixing_csr(schedule.at(t)) for t in range(schedule.period or 0)]
    decays = (1.0, *gammas)
    channels = math.ceil(_NOISE_VALUES_PER_ROUND / nodes)

    def matrix_at(round_index: int) -> csr_array:
        if period_matrices:
            return period_matrices[round_index % len(period_matrices)]
        return mixing_csr(schedule.at(round_index))

    noise = generator.standard_normal((nodes, channels))
    states = _initial_states(matrix_at(0), noise, decays, is_periodic=bool(period_matrices))
    variances = np.empty((len(decays), rounds))
    for t in range(-burn_in, rounds):
        matrix = matrix_at(t + burn_in)
        deviation_variance, mean_variance = _variance_after_mixing(matrix)
        new_noise = matrix @ generator.standard_normal((nodes, channels))
        for index, decay in enumerate(decays):
            mixed_state = matrix @ (math.sqrt(decay) * states[index])
            states[index] = _subtract_mean(mixed_state + new_noise)
            if t >= 0:
                drift = mixed_state.mean(axis=0)
                variances[index, t] = ((mixed_state - drift) ** 2).mean() + deviation_variance / nodes
                if decay < 1:  # add the variance of the mean, which accumulates over 1 / (1 − γ) rounds
                    variances[index, t] += (mean_variance / nodes + (drift**2).mean()) / (1 - decay)
    floor, floor_error = _mean_and_standard_error(variances[0])
    neighbors = {}
    for gamma, node_variances in zip(gammas, variances[1:], strict=True):
        variance, error = _mean_and_standard_error(node_variances)
        variance_alone = 1 / (1 - gamma)
        neighbors[gamma] = Estimate(variance_alone / variance, "monte carlo", variance_alone / variance**2 * error)
    return NoiseEstimates(Estimate(floor, "monte carlo", floor_error), neighbors)


def _initial_states(first_matrix: csr_array, noise: Dense, decays: Sequence[float], is_periodic: bool) -> list[Dense]:
    """Scale noise to about the stationary state of each decay, as if each round contracted all directions equally."""
    nodes = len(noise)
    deviation_variance, _ = _variance_after_mixing(first_matrix)
    # A single round of a period may barely mix, and is not representative of the other rounds.
    max_contraction = 0.99 if is_periodic else 1 - 1e-6
    mixing_contraction = min(deviation_variance / max(nodes - 1, 1), max_contraction)
    states = []
    for decay in decays:
        contraction = mixing_contraction * decay
        states.append(_subtract_mean(noise) * math.sqrt(contraction / decay / (1 - contraction)))
    return states


def _default_rounds(nodes: int) -> int:
    return max(40, min(600, 40_000 // nodes))


def _stationary_variance(matrices: Sequence[Matrix], gamma: float, centered: bool) -> float:
    nodes = matrices[0].shape[0]

    def propagate(matrix: Matrix, covariance: Dense, noise: float) -> Dense:
        inner = gamma * covariance
        inner.flat[:: nodes + 1] += noise
        outer = np.asarray(matrix @ (matrix @ inner).T)
        return _subtract_mean(_subtract_mean(outer).T) if centered else outer

    accumulated, transition = np.zeros((nodes, nodes)), np.eye(nodes)
    for matrix in matrices:
        accumulated = propagate(matrix, accumulated, 1.0)
        transition = np.asarray(math.sqrt(gamma) * (matrix @ transition))
        transition = _subtract_mean(transition) if centered else transition
    for _ in range(_MAX_DOUBLINGS):
        if np.abs(transition).max() < ZERO_TOLERANCE * 1e-2:
            break
        accumulated = accumulated + transition @ accumulated @ transition.T
        transition = transition @ transition
    else:
        return math.inf
    variances = []
    for matrix in matrices:
        accumulated = propagate(matrix, accumulated, 1.0)
        variances.append(float(np.trace(accumulated)) / nodes)
    return float(np.mean(variances))


def _variance_after_mixing(matrix: csr_array) -> tuple[float, float]:
    """Compute the variance that remains after multiplying unit-variance white noise by a mixing matrix.

    Returns the variance around the mean, summed over nodes, and the variance of the mean times the number of nodes.
    """
    column_sums = np.asarray(matrix.sum(axis=0)).ravel()
    mean_variance = float(column_sums @ column_sums) / matrix.shape[0]
    return float((matrix.data**2).sum()) - mean_variance, mean_variance


def _subtract_mean(values: Dense) -> Dense:
    return np.asarray(values - values.mean(axis=0))


def _mean_and_standard_error(values: Dense) -> tuple[float, float]:
    """Compute the mean of a series, and its standard error by the method of batch means."""
    means = values.reshape(_NUM_BATCHES, -1).mean(axis=1)
    return float(means.mean()), float(means.std(ddof=1) / math.sqrt(_NUM_BATCHES))
