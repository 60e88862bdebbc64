"""Computes link counts, model traffic and the diameter of a topology schedule.

Counts cover the full period of a periodic schedule, or the first 40 rounds of a schedule that is resampled every round.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

import numpy as np
from scipy.sparse import coo_array, csr_array
from scipy.sparse.csgraph import dijkstra

from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.spectra import distinct_eigenvalues, is_translation_invariant, spectrum
from p2pfl.graphs.topology import Topology

NUM_SAMPLED_ROUNDS = 40
_MAX_DENSE_NODES = 2048  # node limit for computing all Laplacian eigenvalues, as in the `weighting` module
_MAX_SEARCH_STEPS = 2 * 10**9  # step limit for all-pairs shortest paths, which takes a few seconds
_HEAP_STEPS_PER_NODE = 20  # search steps per node, in addition to one step per arc
_SOURCE_BLOCK_SIZE = 256  # number of source nodes whose distances are in memory at a time


@dataclass(frozen=True)
class LinkStatistics:
    """Per-round statistics on the links of a topology schedule and the models sent over them.

    Attributes:
        edges: Mean number of edges per round. For a directed topology, each arc counts as one edge.
        degree_min: Minimum number of models that any node receives in any round.
        degree_max: Maximum number of models that any node receives in any round.
        shares: Mean number of models sent per round in the entire network.
        busiest: Mean number of models sent per round by the node that sends the most.
        directed: Whether any round is directed.
    """

    edges: float
    degree_min: int
    degree_max: int
    shares: float
    busiest: float
    directed: bool


def link_statistics(schedule: Schedule) -> LinkStatistics:
    """Compute the per-round link statistics of a topology schedule. The result is exact for periodic schedules."""
    return count_links(_iter_topologies(schedule))


def count_links(topologies: Iterable[Topology]) -> LinkStatistics:
    """Compute the link statistics of one or more topologies, keeping only one topology in memory at a time."""
    edge_counts = []
    min_degrees = []
    max_degrees = []
    directed = False
    models_sent = np.zeros(1, dtype=np.int64)
    for topology in topologies:
        edge_counts.append(len(topology.pairs))
        min_degrees.append(int(topology.degrees.min()))
        max_degrees.append(int(topology.degrees.max()))
        models_sent = models_sent + topology.out_degrees
        directed = directed or topology.directed
    rounds = len(edge_counts)
    return LinkStatistics(
        sum(edge_counts) / rounds,
        min(min_degrees),
        max(max_degrees),
        models_sent.sum() / rounds,
        models_sent.max() / rounds,
        directed,
    )


def diameter(schedule: Schedule) -> int | None:
    """Compute the diameter (longest shortest path) of the graph formed by all edges in one period of a schedule.

    Returns None if the schedule is resampled every round, or if the graph is disconnected or too large to search.
    """
    if schedule.period is None:
        return None
    nodes = schedule.nodes
    senders, receivers = np.unique(
        np.concatenate([topology.arc_array for topology in _iter_topologies(schedule)]), axis=0
    ).T
    graph = csr_array(coo_array((np.ones(len(senders)), (senders, receivers)), shape=(nodes, nodes)))
    if is_translation_invariant(graph):
        max_distance = float(dijkstra(graph, unweighted=True, indices=0).max())
    elif nodes * (len(senders) + _HEAP_STEPS_PER_NODE * nodes) <= _MAX_SEARCH_STEPS:
        blocks = (
            np.arange(first, min(first + _SOURCE_BLOCK_SIZE, nodes)) for first in range(0, nodes, _SOURCE_BLOCK_SIZE)
        )
        max_distance = max(float(dijkstra(graph, unweighted=True, indices=block).max()) for block in blocks)
    else:
        return None
    return int(max_distance) if np.isfinite(max_distance) else None


def finite_time_rounds(topology: Topology) -> int | None:
    """Return the number of rounds that `finite-time` mixing (I − L/λ_k) needs to reach the exact average.

    This is the number of distinct nonzero eigenvalues of the Laplacian L. Eigenvalues that differ by less than 1e-9
    times the largest are considered equal. Returns None if the topology is directed, disconnected, or too large to
    compute all eigenvalues. Rounding errors may still make these weights unusable (see
    `weighting.supports_finite_time`).
    """
    if topology.directed or not topology.connected:
        return None
    nodes = topology.nodes
    senders, receivers = topology.arc_array.T
    node_ids = np.arange(nodes)
    values = np.concatenate([topology.degrees, -np.ones(len(senders))])
    coordinates = (np.concatenate([node_ids, senders]), np.concatenate([node_ids, receivers]))
    laplacian = csr_array(coo_array((values, coordinates), shape=(nodes, nodes)))
    if nodes > _MAX_DENSE_NODES and not is_translation_invariant(laplacian):
        return None
    return len(distinct_eigenvalues(np.sort(np.abs(spectrum(laplacian))))) - 1


def _iter_topologies(schedule: Schedule) -> Iterator[Topology]:
    return (schedule.at(round) for round in range(schedule.period or NUM_SAMPLED_ROUNDS))
