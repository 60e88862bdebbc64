import dataclasses
import pickle

import networkx as nx
import numpy as np
import pytest

from p2pfl.errors import TopologyError
from p2pfl.graphs import named
from p2pfl.graphs.mixing import mixing_matrix, mixing_weights
from p2pfl.graphs.topology import Topology
from tests.support.messages import naming

THIRD = 1 / 3


def test_edges_are_normalized_so_equal_topologies_compare_equal() -> None:
    unsorted = Topology("t", 3, ((2, 1), (1, 0)))
    normalized = Topology("t", 3, ((0, 1), (1, 2)))
    assert unsorted.edges == ((0, 1), (1, 2))
    assert unsorted == normalized
    assert hash(unsorted) == hash(normalized)


def test_topology_is_immutable_and_picklable() -> None:
    topology = Topology("t", 2, ((0, 1),))
    assert topology.sources(0) == (1,)
    assert pickle.loads(pickle.dumps(topology)) == topology
    with pytest.raises(dataclasses.FrozenInstanceError):
        topology.nodes = 3  # type: ignore[misc]


def test_undirected_neighbors_are_both_sources_and_targets() -> None:
    topology = Topology("t", 4, ((3, 1), (0, 1), (1, 2)))
    assert topology.sources(1) == topology.targets(1) == (0, 2, 3)
    assert topology.sources(3) == (1,)
    assert [topology.degree(node) for node in range(4)] == [1, 3, 1, 1]
    assert topology.arcs == ((0, 1), (1, 0), (1, 2), (1, 3), (2, 1), (3, 1))


def test_arcs_point_from_sender_to_receiver() -> None:
    topology = Topology("t", 3, ((2, 0), (1, 0), (0, 1)), directed=True)
    assert topology.edges == topology.arcs == ((0, 1), (1, 0), (2, 0))
    assert topology.sources(0) == (1, 2)
    assert topology.targets(0) == (1,)
    assert topology.targets(2) == (0,)
    assert topology.sources(2) == ()
    assert topology.degree(0) == 2


def test_directed_topology_keeps_opposite_edges() -> None:
    assert Topology("t", 2, ((0, 1), (1, 0)), directed=True).edges == ((0, 1), (1, 0))


def test_single_node_is_connected_and_regular() -> None:
    topology = Topology("t", 1, ())
    assert topology.connected
    assert topology.regular
    assert topology.sources(0) == ()


def test_components_are_sorted_largest_first() -> None:
    topology = Topology("t", 6, ((4, 5), (1, 2), (2, 3)))
    assert topology.components == ((1, 2, 3), (4, 5), (0,))
    assert not topology.connected


def test_directed_topology_requires_strong_connectivity() -> None:
    chain = Topology("t", 3, ((0, 1), (1, 2)), directed=True)
    cycle = Topology("t", 3, ((0, 1), (1, 2), (2, 0)), directed=True)
    assert chain.components == ((0,), (1,), (2,))
    assert not chain.connected
    assert cycle.connected


def test_regular_requires_equal_in_and_out_degrees() -> None:
    assert Topology("t", 3, ((0, 1), (1, 2), (2, 0)), directed=True).regular
    assert not Topology("t", 3, ((0, 1), (1, 2), (0, 2)), directed=True).regular
    assert not Topology("t", 3, ((0, 1), (1, 2))).regular


@pytest.mark.parametrize(
    ("nodes", "edges", "directed", "pattern"),
    [
        (0, (), False, "at least 1"),
        (2, ((0, 2),), False, "node 2 is out of range.*nodes 0 to 1"),
        (2, ((-1, 0),), False, "node -1 is out of range"),
        (2, ((1, 1),), False, "self-loop at node 1"),
        (2, ((0, 1), (1, 0)), False, "twice"),
        (2, ((0, 1), (0, 1)), True, "twice"),
    ],
)
def test_invalid_edges_are_rejected(
    nodes: int, edges: tuple[tuple[int, int], ...], directed: bool, pattern: str
) -> None:
    with pytest.raises(TopologyError, match=pattern):
        Topology("t", nodes, edges, directed)


@pytest.mark.parametrize("node", [-1, 2])
def test_sources_rejects_out_of_range_node(node: int) -> None:
    with pytest.raises(TopologyError, match=f"node {node} is out of range"):
        Topology("t", 2, ((0, 1),)).sources(node)


def test_explicit_weights_are_sorted_and_indexed_by_receiver() -> None:
    weights = ((1, 1, 0.75), (1, 0, 0.25), (0, 1, 0.25), (0, 0, 0.75))
    topology = Topology("t", 2, ((0, 1),), weights=weights)
    assert topology.weights == ((0, 0, 0.75), (0, 1, 0.25), (1, 0, 0.25), (1, 1, 0.75))
    assert topology.incoming_weights(1) == {0: 0.25}
    assert Topology("t", 2, ((0, 1),)).incoming_weights(1) == {}


def test_negative_weights_and_zero_self_weights_are_accepted() -> None:
    ring = ((0, 1), (1, 2), (2, 0))
    assert Topology("t", 3, ring, True, ((1, 0, 1.0), (2, 1, 1.0), (0, 2, 1.0))).weights is not None
    assert (
        Topology("t", 2, ((0, 1),), weights=((0, 0, -0.5), (0, 1, 1.5), (1, 0, 1.5), (1, 1, -0.5))).weights is not None
    )


@pytest.mark.parametrize(
    ("edges", "directed", "weights", "facts"),
    [
        (((0, 1),), False, ((0, 0, 0.5), (0, 1, 0.5), (1, 1, 1.0)), ("no weight", "from node 0", "to node 1")),
        (
            ((0, 1),),
            True,
            ((0, 0, 0.5), (0, 1, 0.5), (1, 0, 0.5), (1, 1, 0.5)),
            ("no edge", "from node 1", "to node 0"),
        ),
        (((0, 1),), False, ((0, 0, 0.5), (0, 1, 0.5), (1, 0, 0.4), (1, 1, 0.6)), ("not symmetric",)),
        (((0, 1),), False, ((0, 0, 0.6), (0, 1, 0.5), (1, 0, 0.5), (1, 1, 0.5)), ("sum", "1.1", "row 0")),
        (((0, 1),), False, ((0, 1, 0.5), (0, 1, 0.5), (1, 0, 1.0)), ("twice",)),
        (((0, 1),), False, ((0, 1, float("nan")), (1, 0, 1.0)), ("NaN", "infinite")),
        (((0, 1),), False, ((0, 2, 1.0), (1, 0, 1.0)), ("node 2 is out of range",)),
        (
            ((0, 1), (1, 0), (0, 2), (2, 0)),
            True,
            ((0, 0, THIRD), (0, 1, THIRD), (0, 2, THIRD), (1, 0, 0.5), (1, 1, 0.5), (2, 0, 0.5), (2, 2, 0.5)),
            ("column 0",),
        ),
    ],
)
def test_invalid_weights_are_rejected(
    edges: tuple[tuple[int, int], ...],
    directed: bool,
    weights: tuple[tuple[int, int, float], ...],
    facts: tuple[str, ...],
) -> None:
    nodes = 1 + max(max(edge) for edge in edges)
    with pytest.raises(TopologyError, match=naming(*facts)):
        Topology("t", nodes, edges, directed, weights)


def test_drifting_weights_only_need_to_be_row_stochastic() -> None:
    rows = ((0, 0, 0.5), (0, 1, 0.25), (0, 2, 0.25), (1, 0, 0.5), (1, 1, 0.5), (2, 0, 0.5), (2, 2, 0.5))
    edges = ((0, 1), (0, 2))
    with pytest.raises(TopologyError, match="not symmetric between nodes 0 and 1"):
        Topology("t", 3, edges, weights=rows)
    topology = Topology("t", 3, edges, weights=rows, drifting=True)
    assert topology.weights == rows
    assert not topology.doubly_stochastic  # column 0 sums to 1.5
    with pytest.raises(TopologyError, match=naming("1.5", "row 0", "each row") + "(?!.*column)"):
        Topology("t", 3, edges, weights=((0, 0, 1.0), *rows[1:]), drifting=True)


def test_doubly_stochastic_detects_average_preserving_topologies() -> None:
    assert Topology("t", 3, ((0, 1), (0, 2))).doubly_stochastic
    assert Topology("t", 3, ((0, 1), (1, 2), (2, 0)), directed=True).doubly_stochastic
    assert not Topology("t", 3, ((0, 1), (1, 2), (2, 0), (0, 2)), directed=True).doubly_stochastic
    even = ((0, 0, 0.5), (0, 1, 0.5), (1, 0, 0.5), (1, 1, 0.5))
    assert Topology("t", 2, ((0, 1),), weights=even).doubly_stochastic
    assert Topology("t", 2, ((0, 1),), weights=even, drifting=True).doubly_stochastic


def test_array_and_tuple_inputs_give_equal_topologies() -> None:
    pairs = np.array([[2, 1], [1, 0]])
    weights = np.array([[0, 0, 0.5], [0, 1, 0.5], [1, 0, 0.5], [1, 2, 0.5], [2, 1, 0.5], [2, 2, 0.5]])
    from_arrays = Topology("t", 3, pairs, weights=weights)
    from_tuples = Topology("t", 3, ((0, 1), (1, 2)), weights=[(int(i), int(j), value) for i, j, value in weights])
    assert from_arrays == from_tuples
    assert hash(from_arrays) == hash(from_tuples)
    assert from_arrays != Topology("t", 3, pairs)
    assert from_arrays.pairs.tolist() == [[0, 1], [1, 2]]
    assert from_arrays.arc_array.tolist() == [[0, 1], [1, 0], [1, 2], [2, 1]]
    assert from_arrays.link_weights is not None
    assert from_arrays.link_weights.tolist() == [0.5] * 4


def test_input_arrays_are_copied_and_exposed_read_only() -> None:
    pairs = np.array([[0, 1]])
    topology = Topology("t", 2, pairs)
    pairs[0] = 5
    assert topology.edges == ((0, 1),)
    for array in (topology.pairs, topology.arc_array, topology.links, topology.degrees, topology.out_degrees):
        with pytest.raises(ValueError, match="read-only"):
            array[0] = 0


def test_links_are_receiver_sender_pairs() -> None:
    topology = Topology("t", 3, ((2, 0), (1, 0), (0, 1)), directed=True)
    assert topology.links.tolist() == [[0, 1], [0, 2], [1, 0]]
    assert topology.degrees.tolist() == [2, 1, 0]
    assert topology.out_degrees.tolist() == [1, 1, 1]


def test_of_links_assigns_remaining_weight_to_self() -> None:
    pairs, values = np.array([[0, 1], [1, 2]]), np.array([0.25, 0.5])
    topology = Topology.from_weighted_edges("t", 3, pairs, values)
    assert topology.weights == (
        (0, 0, 0.75), (0, 1, 0.25), (1, 0, 0.25), (1, 1, 0.25), (1, 2, 0.5), (2, 1, 0.5), (2, 2, 0.5),
    )  # fmt: skip
    both_ways = Topology.from_weighted_edges("t", 3, pairs, np.array([[0.25, 0.5], [0.5, 0.125]]), drifting=True)
    assert both_ways.incoming_weights(1) == {0: 0.25, 2: 0.125}
    assert both_ways.incoming_weights(0) == {1: 0.5}
    ring = Topology.from_weighted_edges("t", 3, np.array([[0, 1], [1, 2], [2, 0]]), np.full(3, 0.25), directed=True)
    assert ring.incoming_weights(0) == {2: 0.25}
    assert ring.doubly_stochastic


def test_node_index_beyond_int64_is_out_of_range() -> None:
    with pytest.raises(TopologyError, match="node 100000000000000000000 is out of range"):
        Topology("t", 2, ((0, 10**20),))


def test_non_integer_node_indices_are_rejected() -> None:
    with pytest.raises(TopologyError, match=naming("node", "not an integer")):
        Topology("t", 2, ((0, 1.5),))  # type: ignore[arg-type]  # an untyped caller can pass this
    with pytest.raises(TopologyError, match=naming("node index 1.9", "integers")):
        Topology("t", 4, np.array([[0, 1.9]]))
    weights = np.array([[0, 0, 0.5], [0, 1.9, 0.5], [1, 0, 0.5], [1, 1, 0.5]])
    with pytest.raises(TopologyError, match=naming("weights", "'t'", "node index 1.9")):
        Topology("t", 2, ((0, 1),), weights=weights)


def test_transposed_edge_and_weight_arrays_are_rejected() -> None:
    with pytest.raises(TopologyError, match=naming("[2, 3]", "[edges, 2]", "edge_index.T")):
        Topology("t", 4, np.array([[0, 1, 2], [1, 2, 3]]))
    assert Topology("t", 4, np.array([[0, 1, 2], [1, 2, 3]]).T).edges == ((0, 1), (1, 2), (2, 3))
    rows = np.array([[0, 0, 0.5], [0, 1, 0.5], [1, 0, 0.5], [1, 1, 0.5]])
    with pytest.raises(TopologyError, match=naming("[3, 4]", "[weights, 3]")):
        Topology("t", 2, ((0, 1),), weights=rows.T)


def test_irregular_directed_graph_can_be_doubly_stochastic() -> None:
    topology = named.build("epidemic-local:s=2", 4, round=8)
    assert not topology.regular
    assert topology.doubly_stochastic
    assert np.abs(mixing_matrix(topology).sum(axis=0) - 1).max() < 1e-15


def test_mixing_weights_does_not_materialize_all_weights() -> None:
    topology = named.build("equi-dynamic", 9)
    assert mixing_weights(topology, 3)
    assert "weights" not in vars(topology)


def test_weight_validation_has_tolerance_of_1e_minus_9() -> None:
    Topology("t", 2, ((0, 1),), weights=((0, 0, 0.5), (0, 1, 0.5 + 5e-10), (1, 0, 0.5), (1, 1, 0.5)))
    with pytest.raises(TopologyError):
        Topology("t", 2, ((0, 1),), weights=((0, 0, 0.5), (0, 1, 0.5 + 5e-9), (1, 0, 0.5 + 5e-9), (1, 1, 0.5)))


@pytest.mark.parametrize("directed", [False, True])
def test_networkx_round_trip_preserves_topology(directed: bool) -> None:
    topology = Topology("t", 5, ((0, 1), (3, 2)), directed)
    graph = topology.to_networkx()
    assert graph.is_directed() == directed
    assert graph.number_of_nodes() == 5
    assert Topology.from_networkx(graph) == topology


def test_networkx_nodes_are_numbered_in_seat_order() -> None:
    graph = nx.Graph([("10", "9"), ("9", "b"), ("b", "a")])
    assert Topology.from_networkx(graph, "t") == Topology("t", 4, ((0, 1), (0, 3), (2, 3)))  # the order is 9, 10, a, b
    assert Topology.from_networkx(nx.grid_2d_graph(1, 11), "t").edges == tuple((i, i + 1) for i in range(10))


def test_networkx_multigraph_without_parallel_edges_is_accepted() -> None:
    assert Topology.from_networkx(nx.MultiGraph([(0, 1)]), "t").edges == ((0, 1),)


@pytest.mark.parametrize(
    ("graph", "facts"),
    [
        (nx.Graph([("a", "b"), ("b", "b")]), ("self-loop at node b",)),
        (nx.MultiGraph([("a", "b"), ("b", "a")]), ("parallel edges",)),
        (nx.MultiDiGraph([("a", "b"), ("a", "b")]), ("parallel edges", "a and b")),
        (nx.Graph([(0, "a")]), ("cannot be sorted",)),
        (nx.Graph(), ("at least 1",)),
    ],
)
def test_invalid_networkx_graphs_are_rejected(graph: nx.Graph, facts: tuple[str, ...]) -> None:
    with pytest.raises(TopologyError, match=naming(*facts)):
        Topology.from_networkx(graph)
