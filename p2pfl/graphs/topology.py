"""Defines the topology of one round: which nodes send their models to which, with optional mixing weights."""

import copy
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from numbers import Integral
from operator import index
from typing import TYPE_CHECKING, Any, Self, TypeAlias

import numpy as np
import numpy.typing as npt

from p2pfl.errors import TopologyError
from p2pfl.graphs.matrices import read_matrix
from p2pfl.graphs.networkx_graphs import make_networkx_graph, read_networkx_graph

if TYPE_CHECKING:
    import networkx as nx  # imported lazily, like SciPy, because most peers need neither and they take 30 MB

MAX_NODES = 5 * 10**7  # averaging on a ring of this size takes about 15 GB
SUM_TOLERANCE = 1e-9  # tolerance for the row sums, column sums and symmetry of explicit weights

Ints: TypeAlias = npt.NDArray[np.int64]
Floats: TypeAlias = npt.NDArray[np.float64]


def check_node_limit(nodes: int) -> None:
    """Raise `TopologyError` if the node count exceeds `MAX_NODES`. Call this before allocating per-node memory."""
    if nodes > MAX_NODES:
        raise TopologyError(f"{nodes} peers exceed the limit of {MAX_NODES:,} for a topology. Use fewer peers.")


@dataclass(frozen=True, init=False, eq=False, repr=False)
class Topology:
    """An immutable communication graph with nodes 0 to `nodes` − 1 and optional mixing weights.

    Node i is the i-th member of the network in seat order. Edges may be specified in any order, and undirected edges in
    either orientation. They are stored sorted, so equal topologies compare equal.

    Attributes:
        name: Name of the topology, as written on the command line.
        nodes: Number of nodes, at least 1.
        pairs: Sorted, read-only array of shape [edges, 2]. Each row is an edge (i, j) with i < j, or (sender, receiver)
            if the topology is directed.
        directed: Whether the edges are directed.
        drifting: Whether the weights are allowed to change the network average. If True, rows must sum to 1 but columns
            need not, and the two directions of an edge may have different weights. A directed topology without explicit
            weights then uses 1 / (1 + in-degree) even if the degrees differ.
        labels: The name of each node in the graph or file that the topology came from, or empty. Equality ignores them.
        has_index_labels: Whether the labels come from a networkx graph whose nodes are the integers 0, 1, 2 and so on.
    """

    name: str
    nodes: int
    pairs: Ints
    directed: bool
    drifting: bool
    _places: Ints | None  # sorted (receiver, sender) indices of the explicit weights, [weights, 2]
    _values: Floats | None  # explicit weights, [weights]
    labels: tuple[str, ...] = ()
    has_index_labels: bool = False

    def __init__(
        self,
        name: str,
        nodes: int,
        edges: Iterable[tuple[int, int]] | Ints,
        directed: bool = False,
        weights: Iterable[tuple[int, int, float]] | Floats | None = None,
        drifting: bool = False,
    ) -> None:
        """Create a topology, validating and sorting its edges and weights.

        Args:
            name: Name of the topology, as written on the command line.
            nodes: Number of nodes, at least 1.
            edges: Node pairs (i, j), or an array of shape [edges, 2]. Directed edges are (sender, receiver).
            directed: Whether the edges are directed.
            weights: Triples (receiver, sender, weight), or an array of shape [weights, 3]. There must be one for each
                direction of every edge, and one (i, i, weight) for each nonzero self-weight. Negative weights are
                allowed. If None, default weights are computed from the node degrees.
            drifting: Whether to allow weight columns that do not sum to 1.

        Raises:
            TopologyError: If a node is out of range, an edge is a self-loop or a duplicate, or the weights do not match
                the edges or do not preserve the network average.
        """
        if nodes < 1:
            raise TopologyError(f"topology {name!r} has {nodes} nodes, but it needs at least 1")
        check_node_limit(nodes)
        for attribute, value in (("name", name), ("nodes", nodes), ("directed", directed), ("drifting", drifting)):
            object.__setattr__(self, attribute, value)
        object.__setattr__(self, "pairs", self._validate_edges(edges))
        indices, values = (None, None) if weights is None else self._validate_weights(weights)
        object.__setattr__(self, "_places", indices)
        object.__setattr__(self, "_values", values)

    @classmethod
    def from_weighted_edges(
        cls, name: str, nodes: int, pairs: Ints, values: Floats, directed: bool = False, drifting: bool = False
    ) -> Self:
        """Create a topology from weighted edges, setting each self-weight to 1 minus the node's incoming weights.

        Args:
            name: Name of the topology, as written on the command line.
            nodes: Number of nodes, at least 1.
            pairs: Edges of shape [edges, 2]. Directed edges are (sender, receiver).
            values: Weight of each edge, with shape [edges]. An undirected topology also accepts shape [edges, 2], with
                the weight that the second node gives to the first, followed by the weight for the opposite direction.
            directed: Whether the edges are directed.
            drifting: Whether to allow weight columns that do not sum to 1.

        Raises:
            TopologyError: If the constructor rejects the edges or weights.
        """
        check_node_limit(nodes)
        if not directed:
            forward_weights, reverse_weights = (values, values) if values.ndim == 1 else (values[:, 0], values[:, 1])
            pairs, values = np.concatenate([pairs, pairs[:, ::-1]]), np.concatenate([forward_weights, reverse_weights])
        senders, receivers = pairs.reshape(-1, 2).T
        node_ids = np.arange(nodes)
        rows = np.stack([receivers.astype(np.float64), senders, values], axis=1)
        self_weights = np.stack(
            [node_ids, node_ids, 1 - np.bincount(receivers, weights=values, minlength=nodes)], axis=1
        )
        edges = pairs if directed else pairs[: len(pairs) // 2]
        return cls(name, nodes, edges, directed, np.concatenate([rows, self_weights]), drifting)

    def __repr__(self) -> str:
        kind = "directed " if self.directed else ""
        weighted = "" if self._values is None else ", explicit weights"
        return f"<{kind}topology {self.name!r}: {self.nodes} nodes, {len(self.pairs)} edges{weighted}>"

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Topology):
            return NotImplemented
        key = (self.name, self.nodes, self.directed, self.drifting, self._values is None)
        return (
            key == (other.name, other.nodes, other.directed, other.drifting, other._values is None)
            and np.array_equal(self.pairs, other.pairs)
            and (self._values is None or other._values is None or np.array_equal(self._values, other._values))
            and (self._places is None or other._places is None or np.array_equal(self._places, other._places))
        )

    def __hash__(self) -> int:
        return self._hash

    def sources(self, node: int) -> tuple[int, ...]:
        """Return the nodes from which `node` receives models, in sorted order and excluding `node` itself."""
        starts, senders = self._incoming
        position = self._check_node(node)
        return tuple(senders[starts[position] : starts[position + 1]].tolist())

    def targets(self, node: int) -> tuple[int, ...]:
        """Return the sorted nodes to which `node` sends its model. They equal its sources in an undirected graph."""
        starts, receivers = self._outgoing
        position = self._check_node(node)
        return tuple(receivers[starts[position] : starts[position + 1]].tolist())

    def degree(self, node: int) -> int:
        """Return the in-degree of a node, which is the number of models that it receives."""
        return int(self.degrees[self._check_node(node)])

    def incoming_weights(self, node: int) -> dict[int, float]:
        """Return the explicit mixing weights that a node gives to its sources, excluding its self-weight.

        The result is empty if the topology has no explicit weights.
        """
        position = self._check_node(node)
        if self._places is None or self._values is None:
            return {}
        start, end = np.searchsorted(self._places[:, 0], [position, position + 1])
        row = zip(self._places[start:end, 1].tolist(), self._values[start:end].tolist(), strict=True)
        return {sender: weight for sender, weight in row if sender != position}

    @cached_property
    def edges(self) -> tuple[tuple[int, int], ...]:
        """The sorted edges of the graph as tuples. See `pairs` for the array form."""
        return tuple((i, j) for i, j in self.pairs.tolist())

    @cached_property
    def arc_array(self) -> Ints:
        """All (sender, receiver) pairs as a sorted, read-only array of shape [arcs, 2], two per undirected edge."""
        return self.pairs if self.directed else self._sort_pairs(np.concatenate([self.pairs, self.pairs[:, ::-1]]))

    @cached_property
    def arcs(self) -> tuple[tuple[int, int], ...]:
        """All (sender, receiver) pairs as sorted tuples. See `arc_array` for the array form."""
        return self.edges if self.directed else tuple((i, j) for i, j in self.arc_array.tolist())

    @cached_property
    def links(self) -> Ints:
        """All (receiver, sender) pairs as a sorted, read-only array of shape [arcs, 2].

        These are the indices of the mixing matrix's off-diagonal entries. They equal `arc_array` if the graph is
        undirected.
        """
        return self._sort_pairs(self.pairs[:, ::-1]) if self.directed else self.arc_array

    @cached_property
    def link_weights(self) -> Floats | None:
        """The explicit mixing weight of each pair in `links` as a read-only [arcs] array, or None if there are none."""
        if self._places is None or self._values is None:
            return None
        off_diagonal: Floats = self._values[self._places[:, 0] != self._places[:, 1]]
        return _make_read_only(off_diagonal)

    @cached_property
    def weights(self) -> tuple[tuple[int, int, float], ...] | None:
        """The explicit mixing weights as sorted (receiver, sender, weight) triples, or None if there are none.

        A triple (i, i, weight) is the self-weight of node i.
        """
        if self._places is None or self._values is None:
            return None
        return tuple((i, j, value) for (i, j), value in zip(self._places.tolist(), self._values.tolist(), strict=True))

    @cached_property
    def degrees(self) -> Ints:
        """The in-degree of every node, as a read-only array of shape [nodes]."""
        return _make_read_only(np.bincount(self.links[:, 0], minlength=self.nodes))

    @cached_property
    def out_degrees(self) -> Ints:
        """The out-degree of every node, as a read-only array of shape [nodes]."""
        return _make_read_only(np.bincount(self.arc_array[:, 0], minlength=self.nodes))

    @cached_property
    def regular(self) -> bool:
        """Whether all in-degrees and out-degrees are equal."""
        first = self.degrees[0]
        return bool((self.degrees == first).all() and (self.out_degrees == first).all())

    @cached_property
    def doubly_stochastic(self) -> bool:
        """Whether both the rows and the columns of the mixing matrix sum to 1, which preserves the network average.

        Negative weights are allowed.
        """
        if self._places is None or self._values is None:
            if self.regular or not self.directed:
                return True
            # The columns may happen to sum to 1 even if the degrees are unequal.
            receiver_weights = 1 / (1 + self.degrees)
            outgoing_sums = np.bincount(self.links[:, 1], receiver_weights[self.links[:, 0]], minlength=self.nodes)
            return self.drifting and bool((np.abs(receiver_weights + outgoing_sums - 1) <= SUM_TOLERANCE).all())
        columns = np.bincount(self._places[:, 1], weights=self._values, minlength=self.nodes)
        return bool((np.abs(columns - 1) <= SUM_TOLERANCE).all())

    @cached_property
    def components(self) -> tuple[tuple[int, ...], ...]:
        """The (strongly) connected components, from largest to smallest, with ties ordered by lowest node index."""
        nodes_by_label: dict[int, list[int]] = {}
        for node, label in enumerate(self._component_labels.tolist()):
            nodes_by_label.setdefault(label, []).append(node)
        return tuple(
            sorted(
                (tuple(component) for component in nodes_by_label.values()),
                key=lambda component: (-len(component), component[0]),
            )
        )

    @property
    def connected(self) -> bool:
        """Whether every node is reachable from every other node, following edge directions in a directed graph."""
        return not self._component_labels.any()

    def to_networkx(self) -> "nx.Graph":
        """Convert the topology to a networkx graph, storing explicit weights in the edge attribute `weight`.

        The result is a `DiGraph` if the topology is directed or its weights are asymmetric, and a `Graph` otherwise.
        """
        if self.link_weights is None:
            return make_networkx_graph(self.name, self.nodes, self.edges, self.directed)
        # `links` contains (receiver, sender) pairs, with both directions of each undirected edge.
        weights = dict(zip(map(tuple, self.links[:, ::-1].tolist()), self.link_weights.tolist(), strict=True))
        directed = self.directed or any(weights[i, j] != weights[j, i] for i, j in self.edges)
        return make_networkx_graph(self.name, self.nodes, self.arcs if directed else self.edges, directed, weights)

    @classmethod
    def from_matrix(cls, matrix: Any, name: str = "matrix") -> Self:
        """Create a topology from a mixing matrix or a binary adjacency matrix.

        Row i of a mixing matrix contains the weights that node i gives to each model, and must sum to 1. If the
        diagonal is zero, each self-weight is set so that its row sums to 1. If the columns do not sum to 1, the
        topology is marked as `drifting`.

        Row i of an adjacency matrix has a 1 for each node that node i sends to. The diagonal is ignored.

        Args:
            matrix: Array, list of rows, SciPy sparse matrix or tensor of shape [nodes, nodes].
            name: Name of the topology.

        Raises:
            TopologyError: If the input is neither kind of matrix. The message names the invalid row and the fix.
        """
        nodes, links = read_matrix(matrix)
        return cls(name, nodes, *links)

    @classmethod
    def from_networkx(cls, graph: "nx.Graph", name: str | None = None, weight: str | None = None) -> Self:
        """Create a topology from a networkx graph, numbering the nodes in the sorted order of their labels.

        String labels are sorted like seats, and other labels use Python's default ordering. The weight of an edge is
        the mixing weight that the receiver gives to the sender's model. A node's incoming weights must sum to at most
        1, and the remainder is its self-weight.

        Args:
            graph: Directed or undirected networkx graph.
            name: Name of the topology. Defaults to the graph's name.
            weight: Edge attribute that contains the mixing weights, or "" to ignore weights. If None, the attribute
                "weight" is used, but is ignored with a warning if it contains other values, such as distances or
                counts.

        Raises:
            TopologyError: If the graph has a self-loop, parallel edges, no nodes or unsortable labels, or if an
                explicitly requested attribute does not contain valid mixing weights.
        """
        name = name or graph.name or "unnamed"
        labels, links = read_networkx_graph(graph, name, weight)
        is_named = all(isinstance(label, str | Integral) for label in labels)
        topology = cls(name, len(labels), *links).with_labels(map(str, labels) if is_named else ())
        vars(topology).update(has_index_labels=list(labels) == list(range(len(labels))))
        return topology

    def with_labels(self, labels: Iterable[str], name: str = "") -> Self:
        """Return a copy whose nodes have the given names, and which has another `name` if one is given."""
        named = copy.copy(self)
        vars(named).update(labels=tuple(labels), has_index_labels=False, name=name or self.name)
        vars(named).pop("_hash", None)
        return named

    @cached_property
    def _hash(self) -> int:
        return hash((self.name, self.nodes, self.directed, self.drifting, self.pairs.tobytes()))

    @cached_property
    def _incoming(self) -> tuple[Ints, Ints]:
        """The incoming adjacency lists in CSR form: each node's start offset, and the concatenated senders."""
        return _start_offsets(self.degrees), self.links[:, 1]

    @cached_property
    def _outgoing(self) -> tuple[Ints, Ints]:
        """The outgoing adjacency lists in CSR form: each node's start offset, and the concatenated receivers."""
        return _start_offsets(self.out_degrees), self.arc_array[:, 1]

    @cached_property
    def _component_labels(self) -> Ints:
        """The zero-based index of each node's strongly connected component, with shape [nodes]."""
        from scipy.sparse import coo_array
        from scipy.sparse.csgraph import connected_components

        ones = np.ones(len(self.arc_array), dtype=np.int8)
        links = coo_array((ones, (self.arc_array[:, 0], self.arc_array[:, 1])), shape=(self.nodes, self.nodes))
        _, labels = connected_components(links.tocsr(), directed=self.directed, connection="strong")
        return np.asarray(labels, dtype=np.int64)

    def _check_node(self, node: int) -> int:
        if not 0 <= node < self.nodes:
            raise TopologyError(
                f"node {node} is out of range for topology {self.name!r}, which has nodes 0 to {self.nodes - 1}"
            )
        return node

    def _sort_pairs(self, pairs: Ints) -> Ints:
        """Return the node pairs as a lexicographically sorted, read-only array."""
        keys = np.sort(pairs[:, 0] * self.nodes + pairs[:, 1])
        return _make_read_only(np.stack([keys // self.nodes, keys % self.nodes], axis=1))

    def _check_in_range(self, pairs: Ints) -> None:
        out_of_range = (pairs < 0) | (pairs >= self.nodes)
        if out_of_range.any():
            self._check_node(int(pairs[out_of_range][0]))

    def _to_node_indices(self, nodes: Iterable[int]) -> list[int]:
        # An integer that is too large for an array is reported as out of range.
        try:
            return [node if abs(node) < 1 << 62 else self._check_node(node) for node in map(index, nodes)]
        except TypeError as error:
            raise TopologyError(
                f"topology {self.name!r} contains a node index that is not an integer: {error}"
            ) from error

    def _to_index_array(self, indices: npt.NDArray[Any], argument_name: str) -> Ints:
        """Convert an array of node indices to integers, raising `TopologyError` for fractions, NaN and infinity."""
        if np.issubdtype(indices.dtype, np.integer):
            return indices.astype(np.int64)
        if not np.issubdtype(indices.dtype, np.floating):
            raise TopologyError(
                f"the {argument_name} of topology {self.name!r} are an array of dtype {indices.dtype}. Use an integer "
                "array."
            )
        # From 2^53 upward, a float cannot represent every integer.
        is_invalid = ~(np.abs(indices) < 2.0**53) | (np.mod(indices, 1) != 0)
        if is_invalid.any():
            raise TopologyError(
                f"the {argument_name} of topology {self.name!r} contain the node index {indices[is_invalid][0]:g}, "
                "but node indices must be integers"
            )
        return indices.astype(np.int64)

    def _validate_edges(self, edges: Iterable[tuple[int, int]] | Ints) -> Ints:
        """Check the edges, and return them sorted with shape [edges, 2]. Undirected ones start at the lower node."""
        if isinstance(edges, np.ndarray):
            if edges.size and (edges.ndim != 2 or edges.shape[1] != 2):
                hint = ""
                if edges.shape[0] == 2:
                    hint = ". To use an edge_index of shape [2, edges], pass edge_index.T instead."
                raise TopologyError(
                    f"the edge array of topology {self.name!r} has shape {list(edges.shape)}, but must have shape "
                    f"[edges, 2]{hint}"
                )
            pairs = self._to_index_array(edges, "edges").reshape(-1, 2)
        else:
            pairs = np.array([self._to_node_indices((i, j)) for i, j in edges], dtype=np.int64).reshape(-1, 2)
        self._check_in_range(pairs)

        loops = pairs[:, 0] == pairs[:, 1]
        if loops.any():
            node = int(pairs[loops][0, 0])
            raise TopologyError(
                f"topology {self.name!r} has a self-loop at node {node}. Remove it, because each node's own model is "
                "included automatically."
            )

        # Encode each edge as one integer, so that sorting puts duplicates next to each other.
        i, j = pairs[:, 0], pairs[:, 1]
        keys = i * self.nodes + j if self.directed else np.minimum(i, j) * self.nodes + np.maximum(i, j)
        ordered = keys if (keys[1:] > keys[:-1]).all() else np.sort(keys)
        if (ordered[1:] == ordered[:-1]).any():
            _, first = np.unique(keys, return_index=True)
            duplicate = np.delete(pairs, first, axis=0)[0].tolist()
            raise TopologyError(
                f"topology {self.name!r} contains the edge ({duplicate[0]}, {duplicate[1]}) twice. Remove the "
                "duplicate."
            )
        return _make_read_only(np.stack([ordered // self.nodes, ordered % self.nodes], axis=1))

    def _validate_weights(self, weights: Iterable[tuple[int, int, float]] | Floats) -> tuple[Ints, Floats]:
        """Check (receiver, sender, weight) rows, and return the sorted node pairs and their weights."""
        prefix = f"the mixing weights of topology {self.name!r} "
        if isinstance(weights, np.ndarray):
            if weights.size and (weights.ndim != 2 or weights.shape[1] != 3):
                raise TopologyError(f"{prefix}have shape {list(weights.shape)}, but must have shape [weights, 3]")
            table = weights.astype(np.float64).reshape(-1, 3)
            indices, values = self._to_index_array(table[:, :2], "weights"), table[:, 2]
        else:
            rows = [(self._to_node_indices((i, j)), float(weight)) for i, j, weight in weights]
            indices = np.array([pair for pair, _ in rows], dtype=np.int64).reshape(-1, 2)
            values = np.array([weight for _, weight in rows], dtype=np.float64)
        self._check_in_range(indices)

        # Encode each node pair as one integer, so that sorting puts duplicates next to each other.
        keys = indices[:, 0] * self.nodes + indices[:, 1]
        order = np.argsort(keys, kind="stable")
        keys = keys[order]
        indices = indices[order]
        values = values[order]
        if (keys[1:] == keys[:-1]).any():
            raise TopologyError(f"{prefix}list the same edge twice. Remove the duplicate.")
        if not np.isfinite(values).all():
            raise TopologyError(f"{prefix}contain NaN or infinite values")

        # Apart from the self-weights, there must be exactly one weight for each link.
        off_diagonal = indices[:, 0] != indices[:, 1]
        link_keys = self.links[:, 0] * self.nodes + self.links[:, 1]
        weight_keys = keys[off_diagonal]
        if not np.array_equal(link_keys, weight_keys):
            receiver, sender = divmod(int(np.setxor1d(link_keys, weight_keys)[0]), self.nodes)
            mismatch = (
                "an edge but no weight" if receiver * self.nodes + sender in link_keys else "a weight but no edge"
            )
            raise TopologyError(
                f"{prefix}do not match its edges: there is {mismatch} from node {sender} to node {receiver}"
            )

        if not self.directed and not self.drifting:
            # Sorting by sender aligns each link with its reverse.
            reverse_index = np.lexsort((self.links[:, 0], self.links[:, 1]))
            is_asymmetric = np.abs(values[off_diagonal] - values[off_diagonal][reverse_index]) > SUM_TOLERANCE
            if is_asymmetric.any():
                receiver, sender = self.links[is_asymmetric][0].tolist()
                raise TopologyError(
                    f"{prefix}are not symmetric between nodes {receiver} and {sender}, but the edge is undirected"
                )

        axis_names = ("row",) if self.drifting else ("row", "column")
        for axis, axis_name in enumerate(axis_names):
            sums = np.bincount(indices[:, axis], weights=values, minlength=self.nodes)
            is_invalid = np.abs(sums - 1) > SUM_TOLERANCE
            if is_invalid.any():
                node = int(np.flatnonzero(is_invalid)[0])
                requirement = "each row must sum to 1" if self.drifting else "each row and each column must sum to 1"
                raise TopologyError(f"{prefix}sum to {sums[node]:.9g} in {axis_name} {node}, but {requirement}")

        mask = off_diagonal | (values != 0)  # drop zero self-weights, so that equivalent topologies compare equal
        return _make_read_only(indices[mask]), _make_read_only(values[mask])


def _make_read_only[Array: (Ints, Floats)](array: Array) -> Array:
    array.setflags(write=False)
    return array


def sorted_unique(keys: Ints) -> Ints:
    """Return the sorted unique values of an integer array, 20 times faster than `numpy.unique` for a million values."""
    ordered = np.sort(keys)
    return ordered[np.concatenate([[True], ordered[1:] != ordered[:-1]])] if len(ordered) else ordered


def _start_offsets(counts: Ints) -> Ints:
    return np.concatenate([[0], np.cumsum(counts)])
