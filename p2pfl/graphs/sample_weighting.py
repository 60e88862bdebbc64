"""Computes mixing weights that preserve the mean of the models weighted by each peer's number of samples.

As in the `mixing` module, one function computes a single node's row from local information, and another computes the
full matrix. Their results are bitwise identical.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from p2pfl.errors import TopologyError
from p2pfl.graphs.mixing import add_self_weight, assemble_csr, mixing_csr
from p2pfl.graphs.topology import SUM_TOLERANCE, Floats, Topology

if TYPE_CHECKING:
    from scipy.sparse import csr_array


def sample_weighted_row(topology: Topology, node: int, sample_counts: Mapping[int, int]) -> dict[int, float]:
    """Compute one node's row of a mixing matrix that preserves the sample-weighted mean of the models.

    The node's own weight comes first, followed by the weights of its sources.

    W_ij = min(Q_ij, Q_ji n_j / n_i), where n_i is the number of samples of node i, and Q contains the topology's
    explicit weights or, by default, 1 / (1 + degree). The self-weight is 1 minus the other weights. This satisfies
    detailed balance: n_i W_ij = min(n_i Q_ij, n_j Q_ji) = n_j W_ji. Therefore Σ n_i x_i is preserved, and on a
    connected topology all nodes converge to Σ n_i x_i / Σ n_i. With equal sample counts, the result is bitwise
    identical to the Metropolis–Hastings weights of `mixing_weights`.

    The sample count that a neighbor reports cannot be verified. However, W_ij never exceeds Q_ij, so no reported count
    gives a neighbor more weight in a round than Q does.

    Args:
        sample_counts: Number of samples of each node, at least 1. A missing source defaults to the count of `node`.

    Raises:
        TopologyError: If the node does not exist, or `check_supports_sample_weighting` rejects the topology.

    Source: Hastings, "Monte Carlo sampling methods using Markov chains and their applications", 1970, section 2.
    """
    check_supports_sample_weighting(topology)
    sources, local_count = topology.sources(node), sample_counts[node]
    if topology.link_weights is None:
        forward_weights = dict.fromkeys(sources, 1 / (1 + len(sources)))
        reverse_weights = {source: 1 / (1 + topology.degree(source)) for source in sources}
    else:
        forward_weights, reverse_weights = (
            topology.incoming_weights(node),
            {source: topology.incoming_weights(source)[node] for source in sources},
        )
    source_weights = {
        source: min(
            forward_weights[source], sample_counts.get(source, local_count) / local_count * reverse_weights[source]
        )
        for source in sources
    }
    return add_self_weight(node, source_weights)


def sample_weighted_csr(topology: Topology, sample_counts: npt.NDArray[np.int64]) -> "csr_array":
    """Build the sparse [nodes, nodes] mixing matrix that preserves the sample-weighted mean of the models.

    The layout matches `mixing_csr`, and the rows are bitwise identical to those of `sample_weighted_row`.

    Args:
        sample_counts: Number of samples of each node, at least 1, with shape [nodes].
    """
    check_supports_sample_weighting(topology)
    receivers, senders = topology.links[:, 0], topology.links[:, 1]
    if topology.link_weights is None:
        uniform_weights = 1 / (1 + topology.degrees)
        forward_weights, reverse_weights = uniform_weights[receivers], uniform_weights[senders]
    else:
        forward_weights = topology.link_weights
        reverse_weights = forward_weights[
            np.lexsort((receivers, senders))
        ]  # sorting by sender aligns each link with its reverse
    values = np.minimum(forward_weights, sample_counts[senders] / sample_counts[receivers] * reverse_weights)
    self_weights: Floats = 1 - np.bincount(receivers, weights=values, minlength=topology.nodes).astype(np.float64)
    return assemble_csr(topology, self_weights, values)


def fedavg_weights(topology: Topology, node: int, sample_counts: Mapping[int, int]) -> dict[int, float]:
    """Compute FedAvg weights for a node of a complete topology: each model is weighted by its fraction of all samples.

    One round yields the exact sample-weighted mean. Reported counts are not bounded, so a peer that reports a very
    large count dominates the result.

    Args:
        sample_counts: Number of samples of each node, as in `sample_weighted_row`.

    Source: McMahan et al., "Communication-efficient learning of deep networks from decentralized data", 2017, algorithm
    1.
    """
    sources, local_count = topology.sources(node), sample_counts[node]
    total = local_count + sum(sample_counts.get(source, local_count) for source in sources)
    return add_self_weight(node, {source: sample_counts.get(source, local_count) / total for source in sources})


def fedavg_csr(topology: Topology, sample_counts: npt.NDArray[np.int64]) -> "csr_array":
    """Build the sparse [nodes, nodes] matrix of FedAvg weights (`fedavg_weights`), in the layout of `mixing_csr`."""
    receivers, senders = topology.links[:, 0], topology.links[:, 1]
    values = sample_counts[senders] / sample_counts.sum()
    self_weights: Floats = 1 - np.bincount(receivers, weights=values, minlength=topology.nodes).astype(np.float64)
    return assemble_csr(topology, self_weights, values)


def sample_weights_csr(weigh: object, topology: Topology, sample_counts: npt.NDArray[np.int64]) -> "csr_array":
    """Build the mixing matrix whose rows are those of `weigh`, which is `fedavg_weights` or `sample_weighted_row`."""
    build = fedavg_csr if weigh is fedavg_weights else sample_weighted_csr
    return build(topology, sample_counts)


def supports_sample_weighting(topology: Topology) -> bool:
    """Return whether `check_supports_sample_weighting` accepts a topology."""
    try:
        check_supports_sample_weighting(topology)
    except TopologyError:
        return False
    return True


def check_supports_sample_weighting(topology: Topology) -> None:
    """Raise `TopologyError` if the topology does not support weighting peers by their number of samples.

    Directed topologies and negative weights are unsupported because they are designed for the unweighted mean only.
    """
    if topology.directed:
        raise TopologyError(
            f"weighting peers by their number of samples needs an undirected topology, but {topology.name!r} is "
            "directed. Use --algorithm push-sum, an undirected topology, or --weighting peers."
        )
    if topology.link_weights is not None and mixing_csr(topology).data.min() < -SUM_TOLERANCE:
        raise TopologyError(
            "weighting peers by their number of samples needs non-negative mixing weights, but topology "
            f"{topology.name!r} has negative weights. Use --mixing auto or --weighting peers."
        )
