"""Computes how much each peer can learn about every other peer's initial model on a topology.

Each peer holds one scalar, which represents one model parameter, and the peers average by gossip: x(t+1) = W x(t). An
observer knows W and its own value. In each round, it sees its neighbors' values, or only their weighted sum with secure
aggregation. All observations are linear in x(0), so the observer learns exactly the projection P x(0) onto a subspace.
The recovered fraction of peer v's value is ‖P e_v‖². It is 1 if the observer knows the value exactly, and 1/d if it
knows only a sum of d values. The analysis ignores training, whose updates hide earlier models.

The same quantity determines the privacy loss in pairwise network differential privacy (Cyffers, Even, Bellet,
Massoulié, "Muffliato", NeurIPS 2022, definition 3) if each peer adds Gaussian noise once before gossiping. The observer
then sees A (x + z), where z has covariance σ² I. If v's value changes by Δ, the mean of the observation changes by Δ A
e_v, and its covariance is σ² A Aᵀ. The Rényi divergence of order α is therefore α Δ² e_vᵀ Aᵀ (A Aᵀ)⁺ A e_v / 2σ² = α Δ²
‖P e_v‖² / 2σ². This is exactly the divergence of a Gaussian mechanism with noise σ / √recovered.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
from scipy.optimize import brentq
from scipy.special import log_ndtr, ndtr

from p2pfl.graphs.mixing import mixing_matrix
from p2pfl.graphs.schedule import Schedule

Floats = npt.NDArray[np.float64]

EXACT_RECOVERY_THRESHOLD = (
    1 - 1e-9
)  # recovered fraction above which a value counts as known exactly, allowing for rounding
_INDEPENDENCE_TOLERANCE = (
    1e-10  # a direction is new if more than this fraction of its length is outside the known subspace
)


@dataclass(frozen=True)
class LeakageResult:
    """The fraction of each peer's initial value that every other peer can reconstruct from gossip.

    Attributes:
        recovered: The fraction from 0 to 1 after the last round, with shape [observer, peer]. The diagonal is 1.
        mean: The mean fraction over all pairs of distinct peers after each round, with shape [rounds].
        worst: The maximum fraction over these pairs, with shape [rounds].
        known: The fraction of these pairs in which the observer knows the value exactly, with shape [rounds].
    """

    recovered: Floats
    mean: Floats
    worst: Floats
    known: Floats


def compute_leakage(
    schedule: Schedule, rounds: int, *, sums: bool, progress: Callable[[int], None] = lambda observers: None
) -> LeakageResult:
    """Compute how much of every other peer's initial value each peer can reconstruct after `rounds` of gossip.

    Args:
        schedule: The topology of each round.
        sums: Whether an observer sees only the weighted sum of its neighbors' values, as in secure aggregation.
        progress: A callback that receives the number of observers processed so far.

    Raises:
        ValueError: If `rounds` is less than 1.
        TopologyError: If the mixing weights do not preserve the average.
    """
    if rounds < 1:
        raise ValueError("computing leakage requires at least one round")
    nodes = schedule.nodes
    matrices = (
        [mixing_matrix(schedule.at(0))]
        if schedule.static
        else [mixing_matrix(schedule.at(round)) for round in range(rounds)]
    )
    recovered = np.zeros((nodes, nodes))
    mean = np.zeros(rounds)
    worst = np.zeros(rounds)
    known = np.zeros(rounds)
    for observer in range(nodes):
        observations = (
            _static_observations(matrices[0], observer, rounds, sums)
            if schedule.static
            else _time_varying_observations(matrices, observer, sums)
        )
        others = np.arange(nodes) != observer
        squares = np.zeros(nodes)
        for round, directions in enumerate(observations):
            squares = np.minimum(1.0, squares + np.square(directions).sum(axis=0))
            if nodes > 1:
                mean[round] += squares[others].mean() / nodes
                worst[round] = max(worst[round], float(squares[others].max()))
                known[round] += float((squares[others] > EXACT_RECOVERY_THRESHOLD).mean()) / nodes
        recovered[observer] = squares
        recovered[observer, observer] = 1.0
        progress(observer + 1)
    return LeakageResult(recovered, mean, worst, known)


def _neighbor_weights(matrix: Floats, observer: int) -> Floats:
    """Return the observer's row of a mixing matrix, without the weight of its own value."""
    weights: Floats = matrix[observer].copy()
    weights[observer] = 0
    return weights


def _static_observations(matrix: Floats, observer: int, rounds: int, sums: bool) -> list[Floats]:
    """Return the new directions that an observer learns in each round on a static topology.

    The directions are orthonormal rows and exclude the observer's own value. Powers of the mixing matrix W are avoided,
    because rounding errors would dominate. The observations span a Krylov space of the transpose of W, so each round's
    directions follow from the normalized directions of the previous round. The space starts from the unit vectors of
    the observer and its neighbors. With `sums`, it starts from the observer's unit vector only, and one round later.
    """
    nodes = len(matrix)
    basis = np.eye(nodes)[[observer]]
    observations: list[Floats] = []
    latest_directions = basis
    if not sums:
        sources = np.flatnonzero(_neighbor_weights(matrix, observer))
        neighbors = np.eye(nodes)[sources]
        observations.append(neighbors)
        basis = latest_directions = np.vstack([basis, neighbors])
    while len(observations) < rounds:
        latest_directions = _extend_basis(basis, latest_directions @ matrix)
        basis = np.vstack([basis, latest_directions])
        observations.append(latest_directions)
    return observations


def _time_varying_observations(matrices: list[Floats], observer: int, sums: bool) -> list[Floats]:
    """Return the new directions that an observer learns in each round on a time-varying topology.

    Unlike `_static_observations`, this multiplies the mixing matrices and so accumulates rounding errors.
    """
    nodes = len(matrices[0])
    basis = np.eye(nodes)[[observer]]
    # Row i is peer i's value at the start of the round, as a combination of the initial values.
    coefficients = np.eye(nodes)
    observations: list[Floats] = []
    for matrix in matrices:
        weights = _neighbor_weights(matrix, observer)
        sources = np.flatnonzero(weights)
        rows = (weights @ coefficients)[None] if sums and len(sources) else coefficients[sources]
        observations.append(_extend_basis(basis, rows))
        basis = np.vstack([basis, observations[-1]])
        coefficients = matrix @ coefficients
    return observations


def _extend_basis(basis: Floats, rows: Floats) -> Floats:
    """Return an orthonormal basis for the components of `rows` outside the span of `basis` (Gram-Schmidt)."""
    directions: list[Floats] = []
    for row in rows:
        length = float(np.linalg.norm(row))
        residual = row
        for _ in range(2):  # two passes achieve orthogonality up to rounding (Parlett, Kahan)
            residual = residual - basis.T @ (basis @ residual)
            for direction in directions:
                residual = residual - direction * float(direction @ residual)
        if float(np.linalg.norm(residual)) > _INDEPENDENCE_TOLERANCE * length:
            directions.append(residual / float(np.linalg.norm(residual)))
    return np.array(directions) if directions else np.zeros((0, basis.shape[1]))


def pairwise_epsilon(recovered: float, noise: float, delta: float) -> float:
    """Return a peer's epsilon with respect to one observer if each peer adds Gaussian noise once before gossip.

    Args:
        recovered: The fraction of the peer's value that the observer can reconstruct, from 0 to 1.
        noise: The standard deviation of the noise divided by the largest possible change in one peer's value.
        delta: The probability with which the epsilon bound may fail.

    Source: Balle and Wang, "Improving the Gaussian mechanism for differential privacy", ICML 2018, theorem 8.
    """
    if recovered <= 0:
        return 0.0
    shift = math.sqrt(recovered) / noise  # distance between the two means, in standard deviations

    def excess_delta(epsilon: float) -> float:
        above = float(ndtr(shift / 2 - epsilon / shift))
        return above - math.exp(epsilon + float(log_ndtr(-shift / 2 - epsilon / shift))) - delta

    if excess_delta(0.0) <= 0:
        return 0.0
    high = 1.0
    while excess_delta(high) > 0:
        high *= 2
    return float(brentq(excess_delta, 0.0, high, xtol=1e-9))
