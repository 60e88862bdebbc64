"""Tests for loading topologies from edge lists and matrices in common file formats."""

from pathlib import Path

import networkx as nx
import numpy as np
import pandas as pd
import pytest
import scipy.sparse

from p2pfl.errors import TopologyError, UnusedInput
from p2pfl.graphs.mixing import mixing_matrix
from p2pfl.graphs.topology import Topology
from p2pfl.recipe.topology_files import load_topology
from tests.support.messages import naming

pytestmark = pytest.mark.slow

RING_WEIGHTS = [[0.4, 0.3, 0, 0.3], [0.3, 0.4, 0.3, 0], [0, 0.3, 0.4, 0.3], [0.3, 0, 0.3, 0.4]]
RING_ADJACENCY = [[0, 1, 0, 1], [1, 0, 1, 0], [0, 1, 0, 1], [1, 0, 1, 0]]


def write(folder: Path, name: str, text: str) -> str:
    (folder / name).write_text(text, encoding="utf-8")
    return str(folder / name)


@pytest.mark.parametrize("suffix", [".edgelist", ".txt", ".TXT"])
def test_edge_list_with_comments_is_loaded(tmp_path: Path, suffix: str) -> None:
    path = write(tmp_path, f"mine{suffix}", "# by hand\n1 2\n\n2 10  # the last\n10 3 {}\n")
    assert load_topology(path, 4) == Topology("mine", 4, ((0, 1), (1, 3), (2, 3)))


@pytest.mark.parametrize(
    "text",
    [
        "a\tb\nb\tc\nc\td\nd\ta\n",
        "a,b\nb,c\nc,d\nd,a\n",
        "a; b\nb; c\nc; d\nd; a;\n",
        'Source,Target\n"a","b"\n"b","c"\n"c","d"\n"d","a"\n',
        "a,b,{}\nb,c,{'weight': 1}\nc,d,{}\nd,a,{}\n",
        "a b {'weight': 1}\nb c {'weight': 1}\nc d {}\nd a {}\n",
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
def test_edge_list_accepts_common_separators_and_encodings(tmp_path: Path, text: str, encoding: str) -> None:
    path = tmp_path / "ring.edgelist"
    path.write_bytes(text.replace("\n", "\r\n").encode(encoding))
    assert load_topology(str(path), 4) == Topology("ring", 4, ((0, 1), (0, 3), (1, 2), (2, 3)))


def test_node_names_may_contain_spaces_if_comma_separated(tmp_path: Path) -> None:
    path = write(tmp_path, "mine.txt", "New York, Rio de Janeiro\nRio de Janeiro, Porto\n")
    assert load_topology(path, 3).edges == ((0, 2), (1, 2))


def test_node_named_source_is_not_mistaken_for_header(tmp_path: Path) -> None:
    path = write(tmp_path, "mine.txt", "source target\ntarget other\n")
    assert load_topology(path, 3).nodes == 3


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_toml_and_graphml_accept_byte_order_mark(tmp_path: Path, encoding: str) -> None:
    nx.write_graphml(nx.cycle_graph(4), tmp_path / "ring.graphml")
    xml = (tmp_path / "ring.graphml").read_text(encoding="utf-8")
    toml = 'name = "ring"\nedges = [[0, 1], [1, 2], [2, 3], [3, 0]]\n'
    for name, text in (("ring.graphml", xml), ("ring.toml", toml)):
        (tmp_path / name).write_bytes(text.encode(encoding))
        assert load_topology(str(tmp_path / name), 4).edges == ((0, 1), (0, 3), (1, 2), (2, 3))


def test_edge_list_written_by_networkx_is_loaded(tmp_path: Path) -> None:
    nx.write_edgelist(nx.karate_club_graph(), tmp_path / "karate.edgelist")
    with pytest.warns(UnusedInput, match=naming("not valid mixing weights", "32 to 33", "5")):
        topology = load_topology(tmp_path / "karate.edgelist", 34)
    assert topology.edges == load_topology("karate-club", 34).edges


@pytest.mark.parametrize(
    ("text", "facts"),
    [
        ("0 1\n2\n", ("line 2", "'2'", "two nodes")),
        ("0,1,2,3\n", ("line 1",)),
        ("0,\n", ("line 1",)),
        ("0 1 far\n", ("line 1", "'0 1 far'", "'a b'", "'a b 0.25'")),
        ("0 1\n0 1\n", ("parallel edges",)),
        ("0 1\n1 0\n1 2\n", ("line 2", "1 and 0", "both directions", "1 to 2")),
        ("0 0\n", ("self-loop at node 0",)),
        ("0 1\n2 3\n", ("2, 2 nodes",)),
        ("", ("at least 1",)),
    ],
)
def test_invalid_edge_list_is_rejected(tmp_path: Path, text: str, facts: tuple[str, ...]) -> None:
    with pytest.raises(TopologyError, match=naming(*facts)) as raised:
        load_topology(write(tmp_path, "bad.txt", text), None)
    assert "bad.txt" in str(raised.value)


def test_edges_all_listed_in_both_directions_are_undirected(tmp_path: Path) -> None:
    assert load_topology(write(tmp_path, "t.txt", "a b\nb a\nb c\nc b\n")) == Topology("t", 3, ((0, 1), (1, 2)))


@pytest.mark.parametrize(
    "text",
    [
        "sender,receiver\na,b\nb,c\nc,a\n",
        "a -> b\nb -> c\nc -> a\n",
        "Source,Target,Type,Id,Label,Weight\na,b,Directed,0,,1\nb,c,Directed,1,,1\nc,a,Directed,2,,1\n",
    ],
)
def test_edges_are_directed_if_header_or_arrows_indicate_it(tmp_path: Path, text: str) -> None:
    expected = Topology("t", 3, ((0, 1), (1, 2), (2, 0)), directed=True)
    assert load_topology(write(tmp_path, "t.csv", text)) == expected


@pytest.mark.parametrize(
    "text",
    [
        "a b 0.25\nb c 0.5\n",
        "a;b;0,25\nb;c;0,5\n",
        "a\tb\t.25\nb\tc\t.5\n",
        "a b {'weight': 0.25}\nb c {'weight': 0.5}\n",
        "a,b,{'weight': 0.25}\nb,c,{'weight': 0.5}\n",
        "Id,Source,Target,Weight,Label\n1,a,b,0.25,\n2,b,c,0.5,x\n",
        "sep=;\nfrom;to;weight\na;b;0,25\nb;c;0,5\n;;\n",
    ],
)
def test_edge_weights_become_mixing_weights(tmp_path: Path, text: str) -> None:
    matrix = mixing_matrix(load_topology(write(tmp_path, "t.csv", text)))
    assert matrix.tolist() == [[0.75, 0.25, 0], [0.25, 0.25, 0.5], [0, 0.5, 0.5]]


def test_mixed_directed_and_undirected_edges_are_rejected(tmp_path: Path) -> None:
    file = write(tmp_path, "t.csv", "Source,Target,Type\na,b,Directed\nb,c,Undirected\n")
    with pytest.raises(TopologyError, match=naming("line 3", "directed")):
        load_topology(file)


def test_different_weight_per_direction_makes_edges_directed(tmp_path: Path) -> None:
    topology = load_topology(write(tmp_path, "t.txt", "a b 0.5\nb a 0.25\n"))
    assert mixing_matrix(topology).tolist() == [[0.75, 0.25], [0.5, 0.5]]
    assert topology.drifting


def test_distance_weights_are_ignored_with_warning(tmp_path: Path) -> None:
    with pytest.warns(UnusedInput, match=naming("not valid mixing weights", "receiving node")):
        topology = load_topology(write(tmp_path, "t.csv", "a,b,120\nb,c,80\n"))
    assert topology == Topology("t", 3, ((0, 1), (1, 2)))


@pytest.mark.parametrize(("matrix", "weighted"), [(RING_WEIGHTS, True), (RING_ADJACENCY, False)])
def test_matrix_saved_by_numpy_scipy_or_pandas_is_loaded(
    tmp_path: Path, matrix: list[list[float]], weighted: bool
) -> None:
    names = ["c", "d", "a", "b"]  # rotating the names does not change the ring
    frame = pd.DataFrame(matrix, index=names, columns=names)
    np.savetxt(tmp_path / "savetxt.txt", matrix)
    np.savetxt(tmp_path / "commas.csv", matrix, delimiter=",", fmt="%g")
    np.save(tmp_path / "saved.npy", np.array(matrix))
    np.savez(tmp_path / "saved.npz", w=np.array(matrix))
    scipy.sparse.save_npz(tmp_path / "sparse.npz", scipy.sparse.csr_array(matrix))
    frame.to_csv(tmp_path / "named.csv")
    frame.to_csv(tmp_path / "german.csv", sep=";", decimal=",", encoding="utf-8-sig")
    frame.to_csv(tmp_path / "heading.tsv", sep="\t", index=False)
    pd.DataFrame(matrix).to_csv(tmp_path / "numbered.csv")
    pd.DataFrame(matrix).to_csv(tmp_path / "counted.csv", index=False)
    files = sorted(tmp_path.iterdir())
    assert len(files) == 10
    for file in files:
        topology = load_topology(file)
        assert (file.name, topology.edges) == (file.name, ((0, 1), (0, 3), (1, 2), (2, 3)))
        assert (topology.weights is not None) == weighted
        if weighted:
            assert np.allclose(mixing_matrix(topology), matrix, atol=1e-15)


def test_matrix_accepts_empty_cells_and_reordered_columns(tmp_path: Path) -> None:
    text = ",D,c,b,a\na,1,,1,\nb,,1,,1\nc,1,,1,\nd,,1,,1\n"
    assert load_topology(write(tmp_path, "t.csv", text)).edges == ((0, 1), (0, 3), (1, 2), (2, 3))


def test_named_rows_are_sorted_in_seat_order(tmp_path: Path) -> None:
    text = ",10,9,b\n10,0,1,1\n9,1,0,0\nb,1,0,0\n"
    assert load_topology(write(tmp_path, "t.csv", text)).edges == ((0, 1), (1, 2))  # 9, 10, b


@pytest.mark.parametrize(
    ("text", "edges"),
    [
        ("0 1\n1 0\n", ((0, 1),)),  # the same graph whether read as an edge list or as a matrix
        ("0.5 0.5\n0.5 0.5\n", ((0, 1),)),
        ("0 1 0\n1 0 1\n0 1 0\n", ((0, 1), (1, 2))),  # a matrix
        ("0 1 0.1\n1 2 0.1\n2 0 0.1\n", ((0, 1), (0, 2), (1, 2))),  # a weighted edge list
    ],
)
def test_small_edge_lists_and_matrices_are_distinguished(
    tmp_path: Path, text: str, edges: tuple[tuple[int, int], ...]
) -> None:
    assert load_topology(write(tmp_path, "t.txt", text)).edges == edges


@pytest.mark.parametrize(
    ("name", "text", "facts"),
    [
        (
            "t.csv",
            "0,7,2,1\n7,0,1,1\n2,1,0,1\n1,1,1,0\n",
            ("invalid mixing matrix", "row 0", "10"),
        ),
        (
            "t.csv",
            ",a,b,c,d\na,,1,,1\nb,1,,1,\nc,,1,,x\nd,1,,1,\n",
            ("line 4", "'x'"),
        ),
        ("t.csv", "age,ill\n40,yes\n50,no\n", ("not connected",)),
        ("t.npy", "no array", ("t.npy", "does not contain", "NumPy")),
    ],
)
def test_table_that_is_not_topology_is_rejected(tmp_path: Path, name: str, text: str, facts: tuple[str, ...]) -> None:
    with pytest.raises(TopologyError, match=naming(*facts)):
        load_topology(write(tmp_path, name, text))


def test_npz_with_several_arrays_is_rejected_with_their_names(tmp_path: Path) -> None:
    np.savez(tmp_path / "t.npz", a=np.eye(2), b=np.eye(2))
    with pytest.raises(TopologyError, match=naming("exactly one array", "a, b")):
        load_topology(tmp_path / "t.npz")


def test_object_array_is_rejected_without_suggesting_pickle(tmp_path) -> None:
    np.save(tmp_path / "w.npy", np.array([{}, 1], dtype=object), allow_pickle=True)
    with pytest.raises(TopologyError, match=naming("numeric NumPy array", "numpy.save") + r"(?!.*pickle)"):
        load_topology(str(tmp_path / "w.npy"), None)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.txt", "source,target\nBerlin,New York\nNew York,Paris\n"),
        ("a.csv", "Berlin,New York\nNew York,Paris\n"),
        ("a.txt", 'Berlin "New York"\n"New York" Paris\n'),
        ("a.txt", "0,0 0,1\n0,1 1,1\n"),
    ],
)
def test_node_names_may_contain_spaces_or_commas(tmp_path: Path, name: str, text: str) -> None:
    (tmp_path / name).write_text(text)
    assert load_topology(tmp_path / name).edges == ((0, 1), (1, 2))
