"""Measures and predicts the consensus distance: how far the peers' models are from their average."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from p2pfl.analysis.loading.interface import Measured
from p2pfl.analysis.loading.mixing import has_constant_members, is_plain_averaging, mixing_schedule
from p2pfl.graphs.mixing import mixing_matrix
from p2pfl.graphs.schedule import Schedule
from p2pfl.lazy_torch import on_cpu

if TYPE_CHECKING:
    import pandas as pd

Floats = npt.NDArray[np.float64]

_MAX_NODES = 512  # propagating the covariance matrix of more peers is too slow
_MAX_NORM_ROWS = 4096  # total rows of the matrices whose norms can be computed in about a second


def consensus_distance(vectors: npt.ArrayLike) -> float:
    """Return the mean squared distance of the peers' parameter vectors from their average.

    This is the consensus distance Ξ² = (1/n) Σ ‖x_i − x̄‖², in squared units of the parameters.

    Args:
        vectors: The flattened parameters, with shape [peers, size].
    """
    x = np.asarray(on_cpu(vectors), dtype=np.float64)
    return float(np.square(x - x.mean(axis=0)).sum() / len(x))


def predicted_contraction(matrices: Sequence[Floats]) -> dict[str, float]:
    """Predict the factor by which one averaging step reduces the consensus distance.

    Args:
        matrices: The mixing matrices W_t of one period of T rounds.

    Returns:
        A dict with two factors. `worst` is the worst case per step over the period, ‖(I − J) ΠW_t‖₂^(2/T). `white` is
        the factor for deviations that are independent between peers, the mean over t of ‖(I − J) W_t‖²_F / (n − 1). The
        average (J) is subtracted after mixing, because weights that are not doubly stochastic shift it.
    """
    n = len(matrices[0])
    if n == 1:
        return {"worst": 0.0, "white": 0.0}
    product = np.eye(n)
    for matrix in matrices:
        product = matrix @ product
    return {
        "worst": float(np.linalg.norm(product - product.mean(axis=0), 2)) ** (2 / len(matrices)),
        "white": float(np.mean([np.square(matrix - matrix.mean(axis=0)).sum() / (n - 1) for matrix in matrices])),
    }


def max_contraction(matrices: Sequence[Floats]) -> float:
    """Return the largest fraction of the consensus distance that can remain after one averaging step.

    The bound ‖(I − J) W_t‖₂² is averaged over the mixing matrices. For a single matrix, it equals `worst` from
    `predicted_contraction`. For a sequence it is larger, because one matrix may remove a deviation that the previous
    one left. If there are many large matrices, only the first ones are used.
    """
    sampled = matrices[: max(1, _MAX_NORM_ROWS // len(matrices[0]))]
    return float(np.mean([np.linalg.norm(matrix - matrix.mean(axis=0), 2) ** 2 for matrix in sampled]))


def predicted_distance_for_run(run: Measured, curve: "pd.DataFrame") -> Floats | None:
    """Predict the consensus distance after each round of a run, using `predicted_distance`.

    Returns None unless the same peers applied known mixing weights to their models throughout, and all of them were
    measured. It is also None if the neighbor distances include buffers, which the consensus distance does not.

    Args:
        curve: The per-round metrics from `measures.curves`.
    """
    if run.recipe.buffers == "mix" or not is_plain_averaging(run) or not has_constant_members(run):
        return None
    schedule = mixing_schedule(run)
    if schedule is None or schedule.nodes != curve["peers"].max():
        return None
    overlap_rounds = run.recipe.rounds if run.recipe.overlap else None
    return predicted_distance(schedule, curve["neighbor_distance"].tolist(), overlap_rounds)


def predicted_distance(
    schedule: Schedule, neighbor_distance: Sequence[float], beside: int | None = None
) -> Floats | None:
    """Predict the consensus distance after each round from the distances measured between neighbors.

    Local training is assumed to add a drift to each model that is independent across peers and rounds, with one
    variance σ_t² per round. The covariance of the deviations is propagated as C ← W_t (C + σ_t² I) W_tᵀ, and σ_t² is
    chosen to match the measured distance between neighbors. If peers drift in a persistent direction, as they do on
    non-IID data, the true distance exceeds the prediction. The difference is the cost of data heterogeneity.

    Args:
        neighbor_distance: The mean squared distance from a peer's model to its neighbors' models before averaging,
            averaged over peers. There is one value per round, starting at round 0. A round with NaN adds no drift.
        beside: The total number of rounds if the run overlaps communication with training, otherwise None. With
            overlap, a round's drift is added after averaging, so its consensus distance is the one before the next
            averaging step. The last value belongs to the exchange that ends the run, and the preceding exchange is
            assumed to have the same distance.

    Returns:
        An array with shape [rounds], or None if there are too many peers to propagate the covariance.

    Source: the covariance recursion of Xiao, Boyd and Kim, "Distributed average consensus with least-mean-square
    deviation", 2007, section 2, with the noise variance of each round identified from the data.
    """
    n = schedule.nodes
    if n > _MAX_NODES:
        return None
    # Track only deviations from the average. The common component keeps growing, and its rounding errors would mask
    # them.
    covariance, centering = np.zeros((n, n)), np.eye(n) - 1 / n
    exchange_distances = [*neighbor_distance, *([] if beside is None else neighbor_distance[-1:])]
    before, after = (
        np.zeros(len(exchange_distances)),
        np.zeros(len(exchange_distances)),
    )  # distance around each averaging step
    matrix_cache: dict[int, Floats] = {}
    for round, measured in enumerate(exchange_distances):
        phase = round % schedule.period if schedule.period else round
        if phase not in matrix_cache:
            if schedule.period is None:
                matrix_cache.clear()
            matrix_cache[phase] = mixing_matrix(schedule.at(round))
        matrix = matrix_cache[phase]
        covariance += (
            max(0.0, (measured - _expected_neighbor_distance(matrix, covariance)) / 2) * centering
            if measured > 0
            else 0.0
        )
        before[round] = _expected_consensus_distance(covariance)
        covariance = _center_covariance(matrix @ covariance @ matrix.T)
        after[round] = _expected_consensus_distance(covariance)
    if beside is None:
        return after
    is_complete = len(neighbor_distance) == beside
    return np.append(before[1:-1], after[-1]) if is_complete else before[1:]


def implied_drift(distance: float, noise_floor: float) -> float:
    """Estimate the variance of the drift per round as the steady-state consensus distance / noise floor.

    If the theory holds, runs that differ only in topology give the same estimate.
    """
    return distance / noise_floor if noise_floor > 0 else float("nan")


def _expected_consensus_distance(covariance: Floats) -> float:
    """Return the expected consensus distance, given the covariance of the peers' deviations from the mean."""
    return float(np.trace(covariance) / len(covariance))


def _center_covariance(covariance: Floats) -> Floats:
    """Return the double-centered covariance matrix (I − J) C (I − J), where J averages over nodes."""
    centered = covariance - covariance.mean(axis=0)
    return np.asarray(centered - centered.mean(axis=1, keepdims=True))


def _expected_neighbor_distance(matrix: Floats, covariance: Floats) -> float:
    """Return the expected squared distance E‖x_i − x_j‖² from a node to its in-neighbors, averaged over nodes."""
    linked = (matrix != 0) & ~np.eye(len(matrix), dtype=bool)
    degrees = linked.sum(axis=1)
    variance = np.diag(covariance)
    squared = variance[:, None] + variance[None, :] - 2 * covariance
    with_sources = degrees > 0
    if not with_sources.any():
        return 0.0
    return float(((squared * linked).sum(axis=1)[with_sources] / degrees[with_sources]).mean())
