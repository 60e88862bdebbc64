"""Computes mixing weights, which a node applies to its own model and to each received model when averaging.

Invariant: a node's self-weight is 1 minus the sum of the other weights, added sequentially in sorted order. As a
result, every row sums to 1, each row of `mixing_csr` is bitwise identical to the weights of a live peer, and
`reassign_missing_weights` returns identical weights if no neighbor is missing.

In push-sum, the sender sets the weights. The columns of the matrix sum to 1, but the rows may not.

`sample_weighted_row` computes weights that depend on the number of training samples.
"""

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from p2pfl.errors import TopologyError
from p2pfl.graphs.topology import Floats, Topology

if TYPE_CHECKING:
    from scipy.sparse import csr_array


def metropolis_weights(degree: int, neighbor_degrees: Mapping[int, int]) -> dict[int, float]:
    """Compute Metropolis weights: 1 / (1 + the larger of the two degrees) for each neighbor.

    The self-weight is the remainder and is not included in the result. The rule needs only local information. It gives
    a symmetric, doubly stochastic matrix on any connected graph, so it preserves the network average.

    Args:
        degree: Degree of this peer.
        neighbor_degrees: Degree of each neighbor, as reported in its model share.

    Raises:
        TopologyError: If there are more neighbors than `degree`.

    Source: Xiao and Boyd, "Fast linear iterations for distributed averaging", 2004, section 4.
    """
    if len(neighbor_degrees) > degree:
        raise TopologyError(
            f"cannot compute mixing weights for {len(neighbor_degrees)} neighbors of a peer with degree {degree}. "
            "Pass the peer's degree in the full topology."
        )
    return {neighbor: 1 / (1 + max(degree, neighbor_degrees[neighbor])) for neighbor in sorted(neighbor_degrees)}


def mixing_weights(topology: Topology, node: int) -> dict[int, float]:
    """Compute a node's row of the mixing matrix, with the self-weight first and then its sources in sorted order.

    The topology's explicit weights are used if it has any. Otherwise, undirected topologies use Metropolis–Hastings
    weights and directed topologies use 1 / (1 + in-degree).

    Raises:
        TopologyError: If the node does not exist, or the topology is directed with unequal degrees and no weights.
    """
    sources = topology.sources(node)
    if topology.link_weights is not None:
        return add_self_weight(node, topology.incoming_weights(node))
    if not topology.directed:
        return add_self_weight(
            node, metropolis_weights(len(sources), {source: topology.degree(source) for source in sources})
        )
    _check_preserves_average(topology)
    return add_self_weight(node, {source: 1 / (1 + len(sources)) for source in sources})


def reassign_missing_weights(weights: Mapping[int, float], node: int, missing: Collection[int]) -> dict[int, float]:
    """Move the mixing weights of missing neighbors to the node's self-weight, leaving the other weights unchanged.

    Rows still sum to 1 but columns do not, so the network average drifts when models are lost.

    Args:
        weights: The node's row of the mixing matrix, as returned by `mixing_weights`.
        missing: Neighbors whose models did not arrive in this round.

    Raises:
        TopologyError: If a node in `missing` is not a neighbor.
    """
    non_neighbors = sorted(set(missing) - (set(weights) - {node}))
    if non_neighbors:
        raise TopologyError(
            f"node {non_neighbors[0]} is listed as a missing neighbor of node {node}, but it is not a neighbor of "
            "that node"
        )
    return add_self_weight(
        node, {other: weight for other, weight in weights.items() if other != node and other not in missing}
    )


def mixing_csr(topology: Topology) -> "csr_array":
    """Build the [nodes, nodes] mixing matrix of a topology in CSR format, with sorted column indices.

    The rows are bitwise identical to those of `mixing_weights`. Diagonal entries are stored even if they are 0.

    Raises:
        TopologyError: If the topology is directed with unequal degrees and no weights.
    """
    return assemble_csr(topology, *mixing_values(topology))


def mixing_values(topology: Topology) -> tuple[Floats, Floats]:
    """Compute the diagonal of the mixing matrix, [nodes], and the weight of each link in `topology.links`, [arcs].

    Raises:
        TopologyError: If the topology is directed with unequal degrees and no weights.
    """
    receivers, senders = topology.links[:, 0], topology.links[:, 1]
    values = topology.link_weights
    if values is None and not topology.directed:
        values = 1 / (1 + np.maximum(topology.degrees[receivers], topology.degrees[senders]))
    elif values is None:
        _check_preserves_average(topology)
        values = 1 / (1 + topology.degrees[receivers])
    # `bincount` adds sequentially, like `add_self_weight`. An array sum uses pairwise summation, which rounds
    # differently.
    self_weights: Floats = 1 - np.bincount(receivers, weights=values, minlength=topology.nodes).astype(np.float64)
    return self_weights, values


def push_sum_weights(topology: Topology, node: int) -> dict[int, float]:
    """Compute a node's row of the push-sum matrix, with the self-weight first and then its sources in sorted order.

    Each node splits its model evenly among itself and its targets, so a row may not sum to 1. The topology's explicit
    weights are ignored.

    Raises:
        TopologyError: If the node does not exist.

    Source: Assran et al., "Stochastic gradient push for distributed deep learning", ICML 2019, section 2.
    """
    return {other: 1 / (1 + len(topology.targets(other))) for other in (node, *topology.sources(node))}


def push_sum_csr(topology: Topology) -> "csr_array":
    """Build the sparse [nodes, nodes] matrix of `push_sum_weights`, in the layout of `mixing_csr`."""
    sender_weights = 1 / (1 + topology.out_degrees)
    return assemble_csr(topology, sender_weights, sender_weights[topology.links[:, 1]])


def assemble_csr(topology: Topology, diagonal: Floats, values: Floats) -> "csr_array":
    """Build a CSR matrix from its diagonal, [nodes], and the weight of each link in `topology.links`, [arcs]."""
    from scipy.sparse import csr_array

    nodes, links = topology.nodes, topology.links
    receivers, senders = links[:, 0], links[:, 1]
    num_before_diagonal = np.bincount(receivers[senders < receivers], minlength=nodes)
    row_starts = np.concatenate([[0], np.cumsum(topology.degrees + 1)])
    diagonal_indices = row_starts[:-1] + num_before_diagonal
    link_indices = np.arange(len(links)) + receivers  # each earlier row has one diagonal entry
    link_indices[senders > receivers] += 1  # these follow the diagonal entry of their own row
    data, columns = np.empty(row_starts[-1]), np.empty(row_starts[-1], dtype=np.int64)
    data[diagonal_indices], columns[diagonal_indices] = diagonal, np.arange(nodes)
    data[link_indices], columns[link_indices] = values, senders
    matrix = csr_array((data, columns, row_starts), shape=(nodes, nodes))
    matrix.has_sorted_indices = True
    return matrix


def mixing_matrix(topology: Topology) -> npt.NDArray[np.float64]:
    """Build the dense [nodes, nodes] mixing matrix, whose row i contains the weights that node i gives each model."""
    matrix: npt.NDArray[np.float64] = mixing_csr(topology).toarray()
    return matrix


def _check_preserves_average(topology: Topology) -> None:
    """Raise `TopologyError` if equal weights on a directed topology would not preserve the network average.

    This applies to topologies with unequal degrees, unless they are marked as `drifting`.
    """
    if not (topology.regular or topology.drifting):
        raise TopologyError(
            f"topology {topology.name!r} is directed and its nodes have different degrees, so equal weights would not "
            "be doubly stochastic and the average of the models would drift. Give all nodes the same in-degree and "
            "out-degree, specify weights, make the topology undirected, "
            "or use --algorithm push-sum."
        )


def add_self_weight(node: int, neighbor_weights: Mapping[int, float]) -> dict[int, float]:
    """Return a full mixing row: the self-weight (1 minus the other weights), then the other weights sorted by node."""
    total = 0.0
    # Avoid sum(), which compensates for rounding since Python 3.12, so peers could get different results.
    for neighbor in sorted(neighbor_weights):
        total += neighbor_weights[neighbor]
    return {node: 1 - total, **{neighbor: neighbor_weights[neighbor] for neighbor in sorted(neighbor_weights)}}
