"""Converts graphs to and from networkx, and checks whether their edge weights are valid mixing weights."""

import warnings
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfl.errors import TopologyError, UnusedInput
from p2pfl.graphs.matrices import GraphEdges, edges_from_weights, find_invalid_weight
from p2pfl.types import seat_order

if TYPE_CHECKING:
    import networkx as nx  # imported lazily, because it takes 30 MB of memory and most peers do not need it


def make_networkx_graph(
    name: str,
    nodes: int,
    edges: Iterable[tuple[int, int]],
    directed: bool,
    weights: Mapping[tuple[int, ...], float] | None = None,
) -> "nx.Graph":
    """Create a networkx graph from a list of edges and optional weights keyed by (sender, receiver)."""
    import networkx as nx

    graph = nx.DiGraph(name=name) if directed else nx.Graph(name=name)
    graph.add_nodes_from(range(nodes))
    if weights is None:
        graph.add_edges_from(edges)
    else:
        graph.add_weighted_edges_from((i, j, weights[i, j]) for i, j in edges)
    return graph


def read_networkx_graph(graph: "nx.Graph", name: str, weight: str | None) -> tuple[list[Any], GraphEdges]:
    """Return the sorted nodes and the edges and weights of a networkx graph. See `Topology.from_networkx`."""
    ordered = _sorted_nodes(graph, name)
    _check_edges(graph, name)
    index_by_label = {label: position for position, label in enumerate(ordered)}
    edges = np.array([(index_by_label[i], index_by_label[j]) for i, j in graph.edges()], dtype=np.int64).reshape(-1, 2)
    directed = graph.is_directed()
    unweighted = GraphEdges(edges, directed, weights=None, drifting=False)
    if weight == "":
        return ordered, unweighted
    raw_weights = [value for _, _, value in graph.edges(data=weight or "weight")]
    if weight is None and all(value is None or value == 1 for value in raw_weights):  # the graph is unweighted
        return ordered, unweighted

    # Use the attribute as mixing weights if it is valid. An undirected edge counts in both directions.
    numbers = [value if isinstance(value, int | float | np.number) else np.nan for value in raw_weights]
    values = np.array(numbers, dtype=np.float64)
    if not directed:
        edges, values = np.concatenate([edges, edges[:, ::-1]]), np.concatenate([values, values])
    senders, receivers = edges[:, 0], edges[:, 1]
    invalid = find_invalid_weight(len(ordered), receivers, values)
    if invalid is None:
        return ordered, edges_from_weights(len(ordered), receivers, senders, values)

    # Invalid weights are an error only if the caller has asked for the attribute.
    edge_index, reason = invalid
    raw_weight = raw_weights[edge_index % len(raw_weights)]  # the reversed edges repeat the weights
    problem = f"{_describe_edge(edges[edge_index].tolist(), ordered, raw_weight)}, but {reason}"
    if weight is not None:
        raise TopologyError(
            f"edge attribute {weight!r} of graph {name!r} does not contain valid mixing weights: {problem}. Rescale "
            "the weights, or omit the weight argument."
        )
    warnings.warn(
        UnusedInput(
            f"the edge weights of graph {name!r} are ignored because they are not valid mixing weights: {problem}"
        ),
        stacklevel=3,
    )
    return ordered, unweighted


def _sorted_nodes(graph: "nx.Graph", name: str) -> list[Any]:
    """Return the node labels in order. Strings are sorted like seats."""
    labels = list(graph.nodes)
    try:
        return sorted(labels, key=seat_order if all(isinstance(label, str) for label in labels) else None)
    except TypeError as error:
        raise TopologyError(
            f"the node labels of graph {name!r} cannot be sorted. Relabel the nodes with integers."
        ) from error


def _check_edges(graph: "nx.Graph", name: str) -> None:
    """Reject parallel edges and self-loops here, where the error can show node labels instead of indices."""
    duplicates = [pair for pair, count in Counter(list(graph.edges())).items() if count > 1]
    if duplicates:
        raise TopologyError(
            f"graph {name!r} has parallel edges between nodes {duplicates[0][0]} and {duplicates[0][1]}. Keep only "
            "one of them."
        )
    loops = [i for i, j in graph.edges() if i == j]
    if loops:
        raise TopologyError(
            f"graph {name!r} has a self-loop at node {loops[0]}. Remove it, because each node's own model is included "
            "automatically."
        )


def _describe_edge(pair: Sequence[int], labels: Sequence[Any], value: object) -> str:
    """Describe an edge and its weight for an error message."""
    sender, receiver = (labels[node] for node in pair)
    weight_text = "missing" if value is None else f"{value:.4g}" if isinstance(value, float) else value
    return f"the weight of the edge from {sender} to {receiver} is {weight_text}"
