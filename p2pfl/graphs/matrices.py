"""Converts user-provided matrices and edge weights to the edges and mixing weights of a topology."""

from typing import Any, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from p2pfl.errors import TopologyError

Ints: TypeAlias = npt.NDArray[np.int64]
Floats: TypeAlias = npt.NDArray[np.float64]

# Tolerance for row sums, which allows weights rounded to two digits. The self-weight absorbs the difference.
_ROW_SUM_TOLERANCE = 0.01
_SYMMETRY_TOLERANCE = 1e-6  # maximum difference between the weights of the two directions of a symmetric edge
_SUM_TOLERANCE = 1e-9  # same value as `topology.SUM_TOLERANCE`


class GraphEdges(NamedTuple):
    """The edges and weights of a graph, in the order in which the `Topology` constructor takes them."""

    edges: Ints  # node pairs, [edges, 2]
    directed: bool
    weights: Floats | None  # (receiver, sender, weight) rows, [weights, 3], or None for an adjacency matrix
    drifting: bool


def read_matrix(matrix: Any) -> tuple[int, GraphEdges]:
    """Convert a mixing matrix or a binary adjacency matrix to a node count and the graph's edges and weights.

    Args:
        matrix: NumPy array, list of rows, SciPy sparse matrix or tensor of shape [nodes, nodes].

    Raises:
        TopologyError: If the input is neither kind of matrix. The message names the invalid row and the fix.
    """
    nodes, rows, columns, values = _nonzero_entries(_align_columns(matrix))
    off_diagonal = rows != columns
    if (values == 1).all() and (off_diagonal.any() or nodes == 1):
        # Rows are senders in an adjacency matrix, but receivers in a mixing matrix.
        return nodes, _merge_opposite_arcs(rows[off_diagonal], columns[off_diagonal], None, nodes)
    self_weights = _sum_by_node(rows[~off_diagonal], values[~off_diagonal], nodes)
    incoming_sums = _sum_by_node(rows[off_diagonal], values[off_diagonal], nodes)
    sums = self_weights + incoming_sums
    is_invalid = np.abs(sums - 1) > _ROW_SUM_TOLERANCE
    if not self_weights.any():  # the diagonal is zero, so the self-weights are inferred from the other weights
        is_invalid = incoming_sums > 1 + _SUM_TOLERANCE
    if is_invalid.any():
        raise TopologyError(_invalid_row_message(int(np.flatnonzero(is_invalid)[0]), sums, values, columns))
    return nodes, edges_from_weights(nodes, rows[off_diagonal], columns[off_diagonal], values[off_diagonal])


def _align_columns(matrix: Any) -> Any:
    """Reorder the columns of a DataFrame to match its index, if both have the same labels."""
    if not hasattr(matrix, "columns") or {*matrix.columns} != {*matrix.index}:
        return matrix
    return matrix[[*matrix.index]]


def edges_from_weights(nodes: int, receivers: Ints, senders: Ints, values: Floats) -> GraphEdges:
    """Build a graph's edges and weights from incoming mixing weights, with self-weights that make rows sum to 1.

    The graph is undirected if every link has a reverse link, and the weights either are symmetric or do not preserve
    the network average.
    """
    self_weights = 1 - _sum_by_node(receivers, values, nodes)
    outgoing_sums = _sum_by_node(senders, values, nodes)
    order = np.argsort(receivers * nodes + senders)
    receivers = receivers[order]
    senders = senders[order]
    values = values[order]
    reverse_index = np.argsort(senders * nodes + receivers)  # index of each link's reverse, if every link has one
    is_bidirectional = np.array_equal(receivers[reverse_index], senders) and np.array_equal(
        senders[reverse_index], receivers
    )
    symmetric = is_bidirectional and bool((np.abs(values - values[reverse_index]) <= _SYMMETRY_TOLERANCE).all())
    if symmetric:
        values = (values + values[reverse_index]) / 2
        self_weights = 1 - _sum_by_node(receivers, values, nodes)
    drifting = not symmetric and bool((np.abs(self_weights + outgoing_sums - 1) > _SUM_TOLERANCE).any())
    node_ids = np.arange(nodes)
    weights = np.concatenate(
        [np.stack([receivers, senders, values], axis=1), np.stack([node_ids, node_ids, self_weights], axis=1)]
    )
    links = _merge_opposite_arcs(senders, receivers, weights, nodes)
    if not links.directed and not symmetric and not drifting:
        return GraphEdges(np.stack([senders, receivers], axis=1), True, weights, False)
    return links._replace(drifting=drifting)


def find_invalid_weight(nodes: int, receivers: Ints, values: Floats) -> tuple[int, str] | None:
    """Return the index of an edge weight that is not a valid mixing weight and the reason, or None if all are valid."""
    is_invalid = ~np.isfinite(values) | (values < 0)
    if is_invalid.any():
        return int(np.flatnonzero(is_invalid)[0]), "mixing weights must be numbers between 0 and 1"
    sums = _sum_by_node(receivers, values, nodes)
    if (sums <= 1 + _SUM_TOLERANCE).all():
        return None
    worst_node = int(sums.argmax())
    incoming = np.flatnonzero(receivers == worst_node)
    reason = f"the incoming weights of the receiving node must sum to at most 1, not {sums[worst_node]:.4g}"
    return int(incoming[values[incoming].argmax()]), reason


def _merge_opposite_arcs(senders: Ints, receivers: Ints, weights: Floats | None, nodes: int) -> GraphEdges:
    """Merge opposite arcs into undirected edges if every arc has a reverse, and otherwise keep the graph directed."""
    keys, reverse_keys = senders * nodes + receivers, receivers * nodes + senders
    is_bidirectional = np.array_equal(np.sort(keys), np.sort(reverse_keys))
    mask = senders < receivers if is_bidirectional else np.ones(len(senders), dtype=bool)
    return GraphEdges(np.stack([senders[mask], receivers[mask]], axis=1), not is_bidirectional, weights, False)


def _nonzero_entries(matrix: Any) -> tuple[int, Ints, Ints, Floats]:
    """Validate a square matrix, and return its size and the rows, columns and values of its nonzero entries."""
    if getattr(getattr(matrix, "dtype", None), "kind", "") == "c":
        raise TopologyError("the topology matrix contains complex numbers. Use real numbers.")
    if hasattr(matrix, "detach"):  # a tensor, which may be sparse or have a dtype that NumPy lacks
        matrix = matrix.detach().to_dense().cpu().double()
    if hasattr(matrix, "tocoo"):
        coo = matrix.tocoo(copy=True)
        coo.sum_duplicates()
        shape = coo.shape
        rows = coo.row
        columns = coo.col
        values = coo.data
    else:
        try:
            array = np.asarray(matrix, dtype=np.float64)
        except (TypeError, ValueError) as error:
            raise TopologyError(
                "the topology cannot be converted to a matrix. Provide rows of numbers that all have the same length."
            ) from error
        shape = array.shape
        rows, columns = array.nonzero() if array.ndim == 2 else (np.zeros(0, dtype=np.int64),) * 2
        values = array[rows, columns] if array.ndim == 2 else array
    if len(shape) != 2 or shape[0] != shape[1] or not shape[0]:
        raise TopologyError(
            f"the topology matrix is {' × '.join(map(str, shape)) or 'a single number'}, but it must be square, with "
            "one row and one column per node"
        )
    rows = rows.astype(np.int64)
    columns = columns.astype(np.int64)
    values = values.astype(np.float64)
    if not np.isfinite(values).all():
        index = int(np.flatnonzero(~np.isfinite(values))[0])
        raise TopologyError(
            f"row {rows[index]}, column {columns[index]} of the topology matrix is {values[index]}. Replace it with a "
            "finite number."
        )
    nonzero = values != 0
    return int(shape[0]), rows[nonzero], columns[nonzero], values[nonzero]


def _invalid_row_message(row: int, sums: Floats, values: Floats, columns: Ints) -> str:
    problem = f"invalid mixing matrix: row {row} sums to {sums[row]:.4g} instead of 1"
    if (np.abs(_sum_by_node(columns, values, len(sums)) - 1) <= _ROW_SUM_TOLERANCE).all():
        return (
            f"{problem}. The columns do sum to 1, so transpose the matrix. Row i must contain the weights that node i "
            "gives to the models it receives."
        )
    if (values < 0).any() or (values > 1).any():
        return f"{problem}. If the entries are distances or counts, provide an adjacency matrix of 0s and 1s instead."
    return f"{problem}. Normalize the rows, or provide an adjacency matrix of 0s and 1s instead."


def _sum_by_node(node_ids: Ints, values: Floats, count: int) -> Floats:
    """Sum `values` by node index, and return an array of shape [count]."""
    return np.bincount(node_ids, weights=values, minlength=count).astype(np.float64)
