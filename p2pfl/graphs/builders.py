"""Builds static topologies. Each builder takes the number of nodes, followed by its options.

`named.describe` shows the first line of each builder's docstring. Passing a topology's name, which includes its
options, to `named.build` reproduces the topology.
"""

import math
from functools import lru_cache
from itertools import count

import numpy as np

from p2pfl.errors import TopologyError
from p2pfl.graphs.portable_random import PortableRandom, sample_regular_edges
from p2pfl.graphs.topology import Floats, Ints, Topology, sorted_unique

# Maximum edges per round, which take a few GB to build. An exponential graph of a million nodes has 2·10^7.
MAX_EDGES = 3 * 10**7
MAX_HOP_EDGES = 2 * 10**8  # limit for hypercubes and exponential graphs, which need less memory per edge
_MAX_INDEX_DIGITS = 18  # a node index with more digits may not fit in 64 bits


def ring(nodes: int) -> Topology:
    """Build a ring, in which each node is linked to the next and the last node to the first."""
    node_ids = _node_ids(nodes)
    return build_undirected("ring", nodes, (node_ids, (node_ids + 1) % max(nodes, 1)))


def chain(nodes: int) -> Topology:
    """Build a chain (path graph), in which each node is linked to the next."""
    node_ids = _node_ids(nodes)
    return build_undirected("chain", nodes, (node_ids[:-1], node_ids[1:]))


def star(nodes: int) -> Topology:
    """Build a star, in which node 0 is linked to all other nodes."""
    leaves = _node_ids(nodes)[1:]
    return build_undirected("star", nodes, (np.zeros_like(leaves), leaves))


def complete(nodes: int) -> Topology:
    """Build a complete graph, in which every pair of nodes is linked."""
    check_edge_limit("complete", nodes, nodes * (nodes - 1) // 2)
    return build_undirected("complete", nodes, np.triu_indices(max(nodes, 0), 1))


def grid(nodes: int, rows: int | None = None, cols: int | None = None) -> Topology:
    """Build a 2D grid that links horizontally and vertically adjacent nodes, by default as square as possible.

    Args:
        rows: Number of rows, which must divide the number of nodes. Defaults to nodes / `cols` if `cols` is set.
        cols: Number of columns, which must divide the number of nodes. Defaults to nodes / `rows` if `rows` is set.
    """
    name, rows, cols = _resolve_grid_shape("grid", nodes, rows, cols)
    node_ids = _node_ids(nodes)
    right = node_ids[(node_ids + 1) % cols != 0]
    return build_undirected(name, nodes, (right, right + 1), (node_ids[:-cols], node_ids[cols:]))


def torus(nodes: int, rows: int | None = None, cols: int | None = None) -> Topology:
    """Build a 2D grid whose rows and columns wrap around, by default as square as possible.

    Wrapping around adds no edge along a dimension of size 1 or 2.

    Args:
        rows: Number of rows, which must divide the number of nodes. Defaults to nodes / `cols` if `cols` is set.
        cols: Number of columns, which must divide the number of nodes. Defaults to nodes / `rows` if `rows` is set.
    """
    name, rows, cols = _resolve_grid_shape("torus", nodes, rows, cols)
    node_ids = _node_ids(nodes)
    right = node_ids - node_ids % cols + (node_ids + 1) % cols
    return build_undirected(name, nodes, (node_ids, right), (node_ids, (node_ids + cols) % max(nodes, 1)))


def hypercube(nodes: int) -> Topology:
    """Link nodes whose binary indices differ in exactly one bit. The number of nodes must be a power of two."""
    check_power_of_two("hypercube", nodes)
    _check_hop_edge_limit("hypercube", nodes)
    node_ids = _node_ids(nodes)
    return build_undirected("hypercube", nodes, *((node_ids, node_ids ^ hop) for hop in power_of_two_offsets(nodes)))


def exponential(nodes: int) -> Topology:
    """Build a directed graph in which node i sends to nodes i + 1, i + 2, i + 4, … (about log2(nodes) targets).

    Source: Ying et al., "Exponential graph is provably efficient for decentralized deep training", 2021, section 3.
    """
    _check_hop_edge_limit("exponential", nodes)
    node_ids = _node_ids(nodes)
    arcs = [np.stack([node_ids, (node_ids + hop) % nodes], axis=1) for hop in power_of_two_offsets(nodes)]
    return Topology("exponential", nodes, _concatenate_edges(arcs), directed=True)


def exponential_symmetric(nodes: int) -> Topology:
    """Build an undirected graph in which node i is linked to nodes i ± 1, i ± 2, i ± 4, and so on."""
    _check_hop_edge_limit("exponential-symmetric", nodes)
    node_ids = _node_ids(nodes)
    return build_undirected(
        "exponential-symmetric", nodes, *((node_ids, (node_ids + hop) % nodes) for hop in power_of_two_offsets(nodes))
    )


def tree(nodes: int, k: int = 2) -> Topology:
    """Build a tree with k children per node, filled level by level from the root, node 0."""
    if k < 1:
        raise TopologyError(
            f"topology 'tree' needs at least 1 child per node, but got k={k}. Use k=1 (a chain) or more."
        )
    children = _node_ids(nodes)[1:]
    return build_undirected(f"tree:k={k}", nodes, ((children - 1) // min(k, max(nodes, 1)), children))


def barbell(nodes: int) -> Topology:
    """Build two complete graphs joined by one link. If the node count is odd, one node lies on that link."""
    half = max(nodes, 0) // 2
    check_edge_limit("barbell", nodes, half * half)
    first, second = np.triu_indices(half, 1)
    bridge = _node_ids(nodes)[max(half - 1, 0) : nodes - half + 1]
    second_half_start = nodes - half
    return build_undirected(
        "barbell",
        nodes,
        (first, second),
        (first + second_half_start, second + second_half_start),
        (bridge[:-1], bridge[1:]),
    )


def random_regular(nodes: int, k: int = 4, seed: int = 0) -> Topology:
    """Build a random graph in which every node has k neighbors, resampling until it is connected.

    Args:
        nodes: Number of nodes. The product of `nodes` and `k` must be even.
        k: Degree of each node, less than `nodes`. A larger value mixes faster but causes more traffic.
        seed: Random seed. The same seed gives the same graph.
    """
    if nodes < 1:
        raise TopologyError(f"topology 'random-regular' needs at least 1 peer, but got {nodes}")
    if not min(2, nodes - 1) <= k < nodes or nodes * k % 2:
        raise TopologyError(_invalid_degree_message(nodes, k))
    name = f"random-regular:k={k},seed={seed}"
    check_edge_limit("random-regular", nodes, nodes * k // 2)
    streams = (PortableRandom(seed, "random-regular", attempt) for attempt in count())
    candidates = (Topology(name, nodes, sample_regular_edges(stream, nodes, k)) for stream in streams)
    return next(topology for topology in candidates if topology.connected)


def graph(
    nodes: int, edges: str = "-", directed: bool = False, of: int | None = None, drifting: bool = False
) -> Topology:
    """Build a topology from an edge list such as `0-1/1-2`. Recipes store topology files in this form.

    Args:
        nodes: Number of nodes.
        edges: Node pairs separated by slashes, with the sender first if the graph is directed. A pair may be followed
            by the weight that the second node gives to the first, as in `0-1:0.25`. An undirected edge may also have a
            different weight for the opposite direction, as in `0-1:0.25:0.5`.
        directed: Whether the edges are directed.
        of: Number of nodes that the topology requires, or None to accept any number.
        drifting: Whether to allow weights that do not preserve the network average.
    """
    if of is not None and of != nodes:
        raise TopologyError(
            f"the topology has {of} nodes, but the network has {nodes} peers. Use {of} peers, or choose a topology "
            "that supports any number of peers."
        )
    name = f"graph:{format_graph_options(edges, directed, of, drifting)}"
    pairs, weights = _parse_edges(edges, directed)
    if weights is None:
        return Topology(name, nodes, pairs, directed, drifting=drifting)
    checked = Topology(name, nodes, pairs, directed)  # reports invalid edges before invalid weights
    return Topology.from_weighted_edges(
        name, checked.nodes, pairs, weights[:, 0] if directed else weights, directed, drifting
    )


@lru_cache(maxsize=2)  # the same string is parsed for every candidate number of nodes
def _parse_edges(edges: str, directed: bool) -> tuple[Ints, Floats | None]:
    """Parse an edge list string into node pairs and weights for both directions, each of shape [edges, 2].

    The weights are None if the string contains none.
    """
    pairs: list[tuple[int, int]] = []
    weights: list[list[float]] = []
    for edge in edges.split("/") if edges != "-" else []:
        pair, *numbers = edge.split(":")
        first, dash, second = pair.partition("-")
        if not (dash and _is_node_index(first) and _is_node_index(second)):
            raise TopologyError(f"invalid edge {pair!r}. Write edges in the form 0-1/1-2.")
        try:
            weights.append([float(number) for number in numbers])
        except ValueError:
            raise TopologyError(
                f"the weight of edge {edge!r} is not a number. Write weighted edges in the form 0-1:0.25/1-2:0.5."
            ) from None
        pairs.append((int(first), int(second)))
    counts = {len(numbers) for numbers in weights}
    pair_array = np.array(pairs, dtype=np.int64).reshape(-1, 2)
    if counts <= {0}:
        return pair_array, None
    if not counts <= ({1} if directed else {1, 2}):
        expected = "one weight" if directed else "one weight (or one per direction)"
        raise TopologyError(
            f"some edges in {edges!r} have the wrong number of weights. Specify {expected} for every edge, or no "
            "weights at all."
        )
    return pair_array, np.array([[numbers[0], numbers[-1]] for numbers in weights])


def format_graph_options(edges: str, directed: bool, of: int | None, drifting: bool) -> str:
    """Format the options of the `graph` topology as a `key=value,…` string."""
    text = f"edges={edges},directed={str(directed).lower()}" + (f",of={of}" if of is not None else "")
    return f"{text},drifting=true" if drifting else text


def build_undirected(name: str, nodes: int, *links: tuple[Ints, Ints]) -> Topology:
    """Build an undirected topology, dropping the self-loops and duplicate edges that arise in very small graphs."""
    first_ends, second_ends = (
        np.concatenate([ends[side] for ends in links]) if links else _node_ids(0) for side in (0, 1)
    )
    keys = np.minimum(first_ends, second_ends) * max(nodes, 1) + np.maximum(first_ends, second_ends)
    keys = sorted_unique(keys[first_ends != second_ends])
    return Topology(name, nodes, np.stack([keys // max(nodes, 1), keys % max(nodes, 1)], axis=1))


def _is_node_index(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) <= _MAX_INDEX_DIGITS


def _node_ids(nodes: int) -> Ints:
    return np.arange(max(nodes, 0))  # `Topology` rejects fewer than 1 node


def _concatenate_edges(parts: list[Ints]) -> Ints:
    return np.concatenate([np.empty((0, 2), dtype=np.int64), *parts])


def power_of_two_offsets(nodes: int) -> list[int]:
    """Return the ⌈log2 nodes⌉ powers of two that are less than `nodes`, using exact integer arithmetic."""
    return [2**k for k in range((nodes - 1).bit_length())]


def check_edge_limit(name: str, nodes: int, num_edges: int) -> None:
    """Raise `TopologyError` if one round of a topology would have too many edges to fit in memory.

    The limit also guards against topology specs received from other peers.
    """
    if num_edges > MAX_EDGES:
        raise TopologyError(
            f"topology {name!r} with {nodes} peers would have {num_edges:.3g} edges per round, but at most "
            f"{MAX_EDGES:.0e} fit in memory. Use fewer neighbors, fewer peers, or a sparse topology such as "
            "'exponential' or 'base'."
        )


def _check_hop_edge_limit(name: str, nodes: int) -> None:
    """Raise `TopologyError` if linking nodes at all power-of-two offsets would exceed `MAX_HOP_EDGES` edges."""
    edges = nodes * len(power_of_two_offsets(nodes))
    if edges > MAX_HOP_EDGES:
        raise TopologyError(
            f"topology {name!r} with {nodes} peers would have {edges:.3g} edges, but the limit is "
            f"{MAX_HOP_EDGES:.0e}. Use fewer peers, or use the topology 'one-peer-exponential'."
        )


def nearest_degrees(nodes: int, target: int, min_degree: int) -> list[int]:
    """Return up to two valid degrees for a regular graph that are closest to `target` and at least `min_degree`."""
    center = max(min_degree, min(target, nodes - 1))
    candidates = [d for d in range(max(min_degree, center - 4), min(nodes, center + 5)) if nodes * d % 2 == 0]
    return sorted(sorted(candidates, key=lambda d: abs(d - target))[:2])


def check_power_of_two(name: str, nodes: int) -> None:
    """Raise `TopologyError` if the number of nodes is not a power of two, suggesting the nearest valid sizes."""
    if nodes > 0 and nodes & (nodes - 1):
        next_power = 1 << nodes.bit_length()
        raise TopologyError(
            f"topology {name!r} needs a number of peers that is a power of two, but got {nodes}. Use "
            f"{next_power // 2} or {next_power} peers, or choose 'exponential-symmetric' or 'base', which support any "
            "number of peers."
        )


def _resolve_grid_shape(kind: str, nodes: int, rows: int | None, cols: int | None) -> tuple[str, int, int]:
    """Return the full name, row count and column count of a grid or torus, by default as square as possible."""
    if rows is None and cols is None:
        rows = max((r for r in range(1, math.isqrt(max(nodes, 1)) + 1) if nodes % r == 0), default=1)
        if rows == 1 and nodes > 2:  # for up to 2 nodes, a single row is the only layout
            alternative = "chain" if kind == "grid" else "ring"
            raise TopologyError(
                f"{nodes} peers cannot be arranged in a {kind} because {nodes} is prime. Use {nodes - 1} or "
                f"{nodes + 1} peers, or choose the topology {alternative!r} or 'exponential-symmetric'."
            )
        return f"{kind}:rows={rows},cols={nodes // rows}", rows, nodes // rows
    sizes = [size for size in (rows, cols) if size is not None]
    if min(sizes) < 1 or nodes % sizes[0] or (len(sizes) == 2 and math.prod(sizes) != nodes):
        raise TopologyError(
            f"{nodes} peers cannot be arranged evenly in a {kind} of the requested size "
            f"({' x '.join(map(str, sizes))}). {_grid_shape_advice(nodes, rows, cols)}"
        )
    rows, cols = rows or nodes // sizes[0], cols or nodes // sizes[0]
    return f"{kind}:rows={rows},cols={cols}", rows, cols


def _grid_shape_advice(nodes: int, rows: int | None, cols: int | None) -> str:
    """Return a sentence that names the smallest change after which a grid or torus fits the number of nodes."""
    small_divisors = [size for size in range(1, math.isqrt(max(nodes, 0)) + 1) if nodes % size == 0]
    divisors = sorted({*small_divisors, *(nodes // size for size in small_divisors)})
    if rows in divisors:
        return "Omit cols, which then follows from the number of peers."
    if cols in divisors:
        return "Omit rows, which then follows from the number of peers."
    return f"Set only one of rows and cols, to one of {', '.join(map(str, divisors))}."


def _invalid_degree_message(nodes: int, k: int) -> str:
    """Return an error message that explains why degree `k` is invalid for a regular graph and suggests valid ones."""
    min_degree = min(2, nodes - 1)
    is_parity_error = min_degree <= k < nodes
    valid_range = f"{min_degree}" if min_degree == nodes - 1 else f"between {min_degree} and {nodes - 1}"
    reason = "the number of peers times k must be even" if is_parity_error else f"k must be {valid_range}"
    nearest = nearest_degrees(nodes, k, min_degree)
    fix = f"Use k={' or k='.join(map(str, nearest))}{', or add or remove one peer' if is_parity_error else ''}."
    return f"cannot build a connected 'random-regular' topology for {nodes} peers with k={k}: {reason}. {fix}"
