"""Designs a topology from the peers' label counts, and measures how well neighborhoods represent the whole data."""

import numpy as np
import numpy.typing as npt

from p2pfl.errors import TopologyError
from p2pfl.graphs.mixing import mixing_csr
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Floats, Ints, Topology

_MAX_NODES = 5000  # each step solves an assignment problem on a dense [nodes, nodes] matrix
_WEIGHT_DIGITS = 4  # short weights let a recipe list the edges of a larger graph
_SAMPLED_ROUNDS = 20  # rounds that `neighborhood_skew` averages if the topology is resampled every round


def stl_fw(label_counts: npt.ArrayLike, k: int = 10, balance: float = 0.1, seed: int = 0) -> Topology:
    """Design a directed graph from label counts, in which every neighborhood has the label mix of the whole data.

    The mixing matrix W is a convex combination of the identity and k permutations. It is therefore doubly stochastic,
    and a peer sends and receives at most k models. The Frank-Wolfe method minimizes ‖(W − J) Π‖² + balance ‖W − J‖²,
    where Π contains the peers' label proportions and J is the exact average. Unlike the paper, every step optimizes all
    weights again.

    Args:
        label_counts: Number of training samples per peer and class, with shape [peers, classes].
        k: Maximum degree.
        balance: Weight of the term that favors equal mixing weights, which reduce the gradient noise (λ in the paper).
        seed: Random seed that breaks ties.

    Source: Le Bars et al., "Refined convergence and topology learning for decentralized SGD with heterogeneous data",
    2023, algorithm 2.
    """
    proportions = _centered_proportions(label_counts)
    nodes, name = len(proportions), f"stl-fw:k={k}"
    if k < 2 or not balance > 0 or nodes > _MAX_NODES:
        raise TopologyError(
            f"topology stl-fw needs k ≥ 2, balance > 0 and at most {_MAX_NODES:,} peers, but k is {k}, balance is "
            f"{balance:g}, and there are {nodes:,} peers."
        )
    rng = np.random.default_rng(seed)
    # The best graph may consist of separate groups that each have all labels. A fixed cycle then connects them.
    for fixed in ([np.arange(nodes)], [np.arange(nodes), _random_cycle(nodes, rng)]):
        sources = [*fixed]
        while len(sources) < min(k + 1, nodes):
            sources.append(_best_permutation(proportions, sources, balance, rng))
        weights = _best_weights(proportions, sources, balance).round(_WEIGHT_DIGITS)
        weights[weights.argmax()] += 1 - weights.sum()
        matrix = _combine(sources, weights).round(_WEIGHT_DIGITS)
        np.fill_diagonal(matrix, 0)
        arcs = np.argwhere(matrix.T > 0)
        topology = Topology.from_weighted_edges(name, nodes, arcs, matrix[arcs[:, 1], arcs[:, 0]], directed=True)
        if topology.connected:
            break
    return topology


def neighborhood_skew(schedule: Schedule, label_counts: npt.ArrayLike) -> float:
    """Return how far the label mix that a peer averages over is from that of all peers, from 0 (equal) to 1.

    This is the total variation distance between row i of W Π and the mean row of Π, averaged over peers and rounds. Π
    contains the peers' label proportions, and W is a round's mixing matrix.
    """
    proportions = _centered_proportions(label_counts)
    matrices = (mixing_csr(schedule.at(round)) for round in range(schedule.period or _SAMPLED_ROUNDS))
    return float(np.mean([np.abs(matrix @ proportions).sum(axis=1) / 2 for matrix in matrices]))


def _centered_proportions(label_counts: npt.ArrayLike) -> Floats:
    counts = np.asarray(label_counts, dtype=np.float64)
    if counts.ndim != 2 or not counts.size or not (counts >= 0).all() or not counts.sum(axis=1).all():
        raise TopologyError("the label counts must have shape [peers, classes], with at least one sample per peer")
    proportions: Floats = counts / counts.sum(axis=1, keepdims=True)
    proportions -= proportions.mean(axis=0)
    return proportions


def _best_permutation(proportions: Floats, sources: list[Ints], balance: float, rng: np.random.Generator) -> Ints:
    """Return each node's new source, so that the objective falls fastest. Existing edges are the last choice."""
    from scipy.optimize import linear_sum_assignment

    matrix = _combine(sources, _best_weights(proportions, sources, balance))
    gradient = matrix @ proportions @ proportions.T + balance * matrix
    gradient += 1e-6 * rng.random(matrix.shape)  # random choices among equal ones keep the spectral gap large
    is_existing_edge = _combine(sources, np.ones(len(sources))) > 0
    gradient[is_existing_edge] += 4  # the other terms are smaller
    best: Ints = linear_sum_assignment(gradient)[1]
    return best


def _best_weights(proportions: Floats, sources: list[Ints], balance: float) -> Floats:
    """Return the convex combination of permutations that minimizes the objective, which is a quadratic form wᵀGw."""
    from scipy.optimize import nnls

    mixed = np.stack([proportions[order].ravel() for order in sources])
    overlaps = np.array([[(first == second).sum() for first in sources] for second in sources])
    gram = mixed @ mixed.T + balance * overlaps + 1e-9 * np.eye(len(sources))
    # The minimum of wᵀGw − 2 Σw over w ≥ 0 is a multiple of the minimum of wᵀGw on the simplex.
    root = np.linalg.cholesky(gram)
    weights: Floats = nnls(root.T, np.linalg.solve(root, np.ones(len(sources))))[0]
    return weights / float(weights.sum())


def _combine(sources: list[Ints], weights: Floats) -> Floats:
    nodes = np.arange(len(sources[0]))
    matrix = np.zeros((len(nodes), len(nodes)))
    for order, weight in zip(sources, weights, strict=True):
        matrix[nodes, order] += weight
    return matrix


def _random_cycle(nodes: int, rng: np.random.Generator) -> Ints:
    order = rng.permutation(nodes)
    cycle: Ints = np.roll(order, 1)[order.argsort()]
    return cycle
