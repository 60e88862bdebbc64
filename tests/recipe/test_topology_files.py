import math
import tomllib
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

from p2pfl.errors import TopologyError, UsageError
from p2pfl.graphs.mixing import mixing_matrix, mixing_weights
from p2pfl.graphs.named import NAMES, build
from p2pfl.graphs.named import schedule as build_schedule
from p2pfl.graphs.spectra import spectral_gap
from p2pfl.graphs.topology import Topology
from p2pfl.recipe.topology_files import list_files, load_note, load_schedule, load_topology, ready_folder
from p2pfl.recipe.topology_writing import portable_topology
from tests.support.messages import naming

BUNDLED = {  # (nodes, edges)
    "abilene": (11, 14),
    "de-bruijn": (8, 14),
    "dodecahedron": (20, 30),
    "fastest-chain": (8, 7),
    "florentine-families": (15, 20),
    "icosahedron": (12, 30),
    "karate-club": (34, 78),
    "krackhardt-kite": (10, 18),
    "nsfnet": (14, 21),
    "office-tree": (9, 8),
    "petersen": (10, 15),
    "ring-of-cliques": (12, 16),
    "three-hospitals": (3, 2),
    "two-cliques-bridge": (8, 13),
}


def write(folder: Path, name: str, text: str) -> str:
    (folder / name).write_text(text, encoding="utf-8")
    return str(folder / name)


def test_bundled_files_are_listed_and_do_not_shadow_builtin_names() -> None:
    assert list_files() == tuple(sorted(BUNDLED))
    assert not set(list_files()) & set(NAMES)


@pytest.mark.parametrize("name", BUNDLED)
def test_bundled_file_loads_by_name(name: str) -> None:
    topology = load_topology(name, None)
    assert (topology.name, topology.nodes, len(topology.edges)) == (name, *BUNDLED[name])
    assert load_topology(name, BUNDLED[name][0]) == topology
    assert spectral_gap(mixing_matrix(topology)) > 0.01


@pytest.mark.parametrize("name", BUNDLED)
def test_bundled_file_has_note_and_source(name: str) -> None:
    paths = [path for path in ready_folder().iterdir() if path.stem == name]
    assert len(paths) == 1
    graphml = paths[0].suffix == ".graphml"
    metadata = nx.read_graphml(paths[0]).graph if graphml else tomllib.loads(paths[0].read_text(encoding="utf-8"))
    assert len(metadata["note"]) > 20
    assert len(metadata["source"]) > 10


@pytest.mark.parametrize(
    ("name", "graph"),
    [
        ("dodecahedron", nx.dodecahedral_graph()),
        ("krackhardt-kite", nx.krackhardt_kite_graph()),
        ("petersen", nx.petersen_graph()),
        ("icosahedron", nx.icosahedral_graph()),
        ("karate-club", nx.karate_club_graph()),
        ("florentine-families", nx.florentine_families_graph()),
        ("ring-of-cliques", nx.ring_of_cliques(4, 3)),
        ("two-cliques-bridge", nx.barbell_graph(4, 0)),
    ],
)
def test_bundled_file_matches_networkx_graph(name: str, graph: nx.Graph) -> None:
    assert load_topology(name, None) == Topology.from_networkx(graph, name, weight="")


def test_petersen_spectral_gap_is_one_half() -> None:
    # The adjacency matrix A has eigenvalues 3, 1 and -2, so W = (I + A)/4 has eigenvalues 1, 1/2 and -1/4.
    assert spectral_gap(mixing_matrix(load_topology("petersen", 10))) == pytest.approx(0.5, abs=1e-12)


def test_static_de_bruijn_graph_averages_exactly_in_three_rounds() -> None:
    schedule = load_schedule("de-bruijn", None)
    assert (schedule.period, schedule.settled_after) == (1, 3)
    matrix = mixing_matrix(schedule.at(0))
    assert np.array_equal(matrix @ matrix @ matrix, np.full((8, 8), 1 / 8))
    assert matrix[3].tolist() == [0, 0.5, 0, 0, 0, 0.5, 0, 0]


def test_fastest_chain_has_optimal_spectral_gap() -> None:
    matrix = mixing_matrix(load_topology("fastest-chain", None))
    assert spectral_gap(matrix) == pytest.approx(1 - math.cos(math.pi / 8), abs=1e-12)
    assert spectral_gap(mixing_matrix(build("chain", 8))) == pytest.approx(
        2 / 3 * (1 - math.cos(math.pi / 8)), abs=1e-12
    )


@pytest.mark.parametrize(("name", "degrees"), [("nsfnet", (2, 4)), ("abilene", (2, 3))])
def test_backbone_networks_have_no_hubs_or_leaves(name: str, degrees: tuple[int, int]) -> None:
    topology = load_topology(name, None)
    assert (topology.degrees.min(), topology.degrees.max()) == degrees


def test_bundled_folder_is_found_in_checkout_and_installed_package(tmp_path: Path) -> None:
    package = tmp_path / "p2pfl"
    package.mkdir()
    assert ready_folder(package) == tmp_path / "topologies"
    (package / "_topologies").mkdir()
    assert ready_folder(package) == package / "_topologies"


def test_wheel_includes_topologies_at_lookup_path() -> None:
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text(encoding="utf-8"))
    assert project["tool"]["hatch"]["build"]["targets"]["wheel"]["force-include"] == {"topologies": "p2pfl/_topologies"}


def test_builtin_topology_is_built_for_peer_count() -> None:
    assert load_topology("torus:rows=2", 8) == build("torus:rows=2", 8)
    with pytest.raises(TopologyError, match="Specify the number of peers"):
        load_topology("ring", None)


def test_topology_object_is_only_checked_for_size() -> None:
    topology = Topology("mine", 2, ((0, 1),))
    assert load_topology(topology, None) is topology
    assert load_topology(topology, 2) is topology
    with pytest.raises(TopologyError, match=(naming("2 nodes", "network has 3 peers"))):
        load_topology(topology, 3)


@pytest.mark.parametrize(
    ("spec", "facts"),
    [
        ("petersn", ("mean 'petersen'",)),
        ("nothing-like-it", ("ring", "two-cliques-bridge")),
        ("petersen:k=3", ("no options",)),
        ("no/such.toml", ("file 'no/such.toml'", "abilene")),
        ("some/folder", ("must end in one of: .toml",)),
    ],
)
def test_unknown_topology_error_lists_alternatives(spec: str, facts: tuple[str, ...]) -> None:
    with pytest.raises(TopologyError, match=naming(*facts)):
        load_topology(spec, 10)


def test_malformed_spec_is_rejected() -> None:
    with pytest.raises(UsageError):
        load_topology("petersen:", 10)


def test_toml_with_numbered_nodes_is_loaded(tmp_path: Path) -> None:
    path = write(tmp_path, "t.toml", 'name = "mine"\nedges = [[0, 1], [2, 1]]\nnote = "n"\nsource = "s"')
    assert load_topology(path, 3) == Topology("mine", 3, ((0, 1), (1, 2)))
    with pytest.raises(TopologyError, match=naming("t.toml", "3 nodes", "5 peers", "3 peers")):
        load_topology(path, 5)


def test_toml_named_nodes_are_numbered_in_seat_order(tmp_path: Path) -> None:
    text = 'name = "mine"\nnodes = ["z", "10", "9"]\nedges = [["z", "9"], ["z", "10"]]'
    assert load_topology(write(tmp_path, "t.toml", text), None) == Topology("mine", 3, ((0, 2), (1, 2)))


def test_toml_arcs_define_directed_topology(tmp_path: Path) -> None:
    expected = Topology("mine", 3, ((0, 1), (1, 2), (2, 0)), directed=True)
    text = 'name = "mine"\narcs = [[0, 1], [1, 2], [2, 0]]\n'
    assert load_topology(write(tmp_path, "t.toml", text), None) == expected
    assert load_topology(write(tmp_path, "t.toml", text + "directed = true"), None) == expected


def test_toml_weights_follow_declared_node_order(tmp_path: Path) -> None:
    text = """
        name = "mine"
        nodes = ["c", "a", "b"]
        edges = [["a", "b"], ["b", "c"]]
        weights = [[0.9, 0.0, 0.1], [0.0, 0.8, 0.2], [0.1, 0.2, 0.7]]
    """
    topology = load_topology(write(tmp_path, "t.toml", text), None)
    assert mixing_weights(topology, 0) == {0: 0.8, 1: 0.2}
    assert mixing_weights(topology, 1) == {1: 1 - (0.2 + 0.1), 0: 0.2, 2: 0.1}
    assert mixing_weights(topology, 2) == {2: 0.9, 1: 0.1}


def test_toml_arc_weights_have_one_row_per_receiver(tmp_path: Path) -> None:
    text = 'name = "m"\narcs = [[0, 1], [1, 2], [2, 0]]\nweights = [[0.7, 0, 0.3], [0.3, 0.7, 0], [0, 0.3, 0.7]]'
    assert mixing_weights(load_topology(write(tmp_path, "t.toml", text), None), 0) == {0: 1 - 0.3, 2: 0.3}


def test_single_node_is_valid_topology(tmp_path: Path) -> None:
    assert load_topology(write(tmp_path, "t.toml", 'name = "m"\nedges = []'), 1) == Topology("m", 1, ())


def test_toml_asymmetric_weights_require_drifting_flag(tmp_path: Path) -> None:
    text = 'name = "m"\nedges = [[0, 1], [1, 2]]\nweights = [[0.5, 0.5, 0], [0.25, 0.5, 0.25], [0, 0.5, 0.5]]\n'
    with pytest.raises(TopologyError, match="not symmetric"):
        load_topology(write(tmp_path, "t.toml", text), None)
    topology = load_topology(write(tmp_path, "t.toml", text + "drifting = true"), None)
    assert topology.drifting
    assert not topology.doubly_stochastic
    assert mixing_weights(topology, 1) == {1: 0.5, 0: 0.25, 2: 0.25}


# Schedules and cycles of files


def test_load_schedule_accepts_names_topologies_and_schedules() -> None:
    assert load_schedule("base:k=2", 5).period == build_schedule("base:k=2", 5).period
    assert load_schedule("random-matching", 8, seed=3).name == "random-matching:seed=3"
    assert load_schedule("petersen", 10).at(7) == load_topology("petersen", None)
    topology = Topology("mine", 2, ((0, 1),))
    assert load_schedule(topology, 2).at(0) is load_schedule(topology, None).at(0) is topology
    schedule = load_schedule("base", 5)
    assert load_schedule(schedule, None) is load_schedule(schedule, 5) is schedule
    with pytest.raises(TopologyError, match="Specify the number of peers"):
        load_schedule("base", None)


def test_schedule_loaded_as_topology_gives_first_round() -> None:
    assert load_topology("one-peer-hypercube", 4).edges == ((0, 1), (2, 3))


def test_cycle_alternates_between_files(tmp_path: Path) -> None:
    first = write(tmp_path, "first.txt", "0 1\n2 3\n")  # not connected by itself
    second = write(tmp_path, "second.toml", 'name = "second"\nedges = [[0, 2], [1, 3]]')
    spec = f"cycle:files={first}+{second}"
    cycle = load_schedule(spec, None)
    assert (cycle.name, cycle.nodes, cycle.period, cycle.settled_after) == (spec, 4, 2, 2)
    assert [cycle.at(round).edges for round in (0, 1, 2)] == [((0, 1), (2, 3)), ((0, 2), (1, 3)), ((0, 1), (2, 3))]
    assert load_schedule(spec, 4).at(1) == cycle.at(1)
    assert load_topology(spec, 4).edges == ((0, 1), (2, 3))
    with pytest.raises(TopologyError, match=naming("first.txt", "4 nodes", "5 peers")):
        load_schedule(spec, 5)


def test_cycle_of_files_has_portable_form(tmp_path: Path) -> None:
    path = write(tmp_path, "mine.txt", "0 1\n2 3\n")
    other = write(tmp_path, "other.txt", "0 2\n1 3\n")
    portable = portable_topology(f"cycle:files={path}+{other}")
    assert portable == "cycle:edges=0-1/2-3|0-2/1-3,directed=false,of=4"
    assert portable_topology(portable) == portable
    assert build_schedule(portable, 4).settled_after == 2
    assert portable_topology("cycle:files=petersen+petersen").count("|") == 1
    assert portable_topology("base:k=2") == "base:k=2"


def test_portable_form_preserves_file_weights() -> None:
    portable = portable_topology("fastest-chain")
    assert portable.startswith("graph:edges=0-1:0.5/1-2:0.5/")
    assert mixing_matrix(build(portable, 8)).tolist() == mixing_matrix(load_topology("fastest-chain", None)).tolist()


@pytest.mark.parametrize(
    ("spec", "facts"),
    [
        ("cycle:files=petersen+ring", ("'ring'", "not a file", "abilene")),
        ("cycle:files=petersen+", ("cycle:files=A+B+C",)),
        ("cycle:files=petersen,of=10", ("cycle:files=A+B+C", "no other options")),
        (
            "cycle:files=petersen+karate-club",
            ("'petersen'", "has 10", "'karate-club'", "34"),
        ),
        ("cycle:files=petersn+petersen", ("mean 'petersen'",)),
        ("cycle:files=petersen+no.toml", ("file 'no.toml'",)),
    ],
)
def test_invalid_cycle_error_explains_problem(spec: str, facts: tuple[str, ...]) -> None:
    with pytest.raises(TopologyError, match=naming(*facts)):
        load_schedule(spec, None)


def test_disconnected_cycle_is_rejected(tmp_path: Path) -> None:
    path = write(tmp_path, "mine.txt", "0 1\n2 3\n")
    with pytest.raises(TopologyError, match=naming("do not connect", "2, 2 nodes")):
        load_schedule(f"cycle:files={path}+{path}", None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "facts"),
    [
        ("name = = 3", ("line 1",)),
        ("edges = [[0, 1]]", ("missing", "`name`")),
        ('name = "m"', ("exactly one", "edges", "arcs")),
        ('name = "m"\nedges = []\narcs = []', ("exactly one", "edges", "arcs")),
        ('name = "m"\nedges = [[0, 1]]\ndirected = true', ("arcs", "directed = true")),
        ('name = "m"\narcs = [[0, 1], [1, 0]]\ndirected = false', ("arcs", "directed = true")),
        ('name = "m"\nedges = [[0, 1], [1, 2, 3]]', ("at `$.edges[1]`",)),
        ('name = "m"\nedges = [[0, 1.5]]', ("at `$.edges[0][1]`",)),
        ('name = "m"\nedges = [[0, 1]]\nweight = 1', ("unknown", "`weight`")),
        ('name = "m"\nedges = [[0, 0]]', ("self-loop at node 0",)),
        ('name = "m"\nedges = [[0, 1], [1, 0]]', ("twice", "0", "1")),
        ('name = "m"\nnodes = 2\nedges = [[0, 1], [1, 2]]', ("edges[1]", "node 2", "0, 1")),
        ('name = "m"\nedges = [[0, 1], [1, -1]]', ("edges[1]", "node -1")),
        ('name = "m"\nnodes = 30\narcs = [[0, 30]]', ("arcs[0]", "node 30", "30 nodes")),
        ('name = "m"\nnodes = 0\nedges = []', ("at least 1",)),
        ('name = "m"\nnodes = ["a", "b"]\nedges = [["a", "c"]]', ("node 'c'", "a, b")),
        ('name = "m"\nnodes = ["a", "a"]\nedges = []', ("duplicate", "nodes")),
        ('name = "m"\nnodes = ["a", "b"]\nedges = [[0, 1]]', ("node 0", "a, b")),
        ('name = "m"\nedges = [["a", "b"]]', ("nodes =",)),
        ('name = "m"\nedges = [[0, 1]]\nweights = [[1.0, 0.0]]', ("weights", "2 × 2")),
        ('name = "m"\nedges = [[0, 1]]\nweights = [[0.5, 0.5], [1.0]]', ("weights", "2 × 2")),
        ('name = "m"\nedges = [[0, 1]]\nweights = [[0.5, 0.4], [0.4, 0.5]]', ("sum", "0.9", "row 0")),
        ('name = "m"\nedges = [[0, 1]]\nweights = [[0.5, 0.5], [0.4, 0.6]]', ("not symmetric",)),
        (
            'name = "m"\nedges = [[0, 1], [1, 2]]\nweights = [[0.4, 0.3, 0.3], [0.3, 0.4, 0.3], [0.3, 0.3, 0.4]]',
            ("no edge", "to node 0", "from node 2"),
        ),
        ('name = "m"\nnodes = 5\nedges = [[0, 1], [3, 4], [1, 2]]', ("3, 2 nodes",)),
        ('name = "m"\narcs = [[0, 1], [1, 2], [2, 1]]', ("directed edges", "2, 1 nodes")),
    ],
)
def test_invalid_toml_error_names_file_and_location(tmp_path: Path, text: str, facts: tuple[str, ...]) -> None:
    path = write(tmp_path, "bad.toml", text)
    with pytest.raises(TopologyError, match=naming(*facts)) as raised:
        load_topology(path, None)
    assert "bad.toml" in str(raised.value)


def test_binary_file_is_rejected(tmp_path: Path) -> None:
    for suffix in (".toml", ".txt", ".graphml"):
        path = tmp_path / f"binary{suffix}"
        path.write_bytes(b"\xff\xfe\x00\x81")
        with pytest.raises(TopologyError, match="binary"):
            load_topology(str(path), None)


def test_folder_is_rejected_as_topology_file(tmp_path: Path) -> None:
    (tmp_path / "folder.toml").mkdir()
    with pytest.raises(TopologyError, match=r"folder\.toml"):
        load_topology(str(tmp_path / "folder.toml"), None)


@pytest.mark.parametrize("directed", [False, True])
def test_graphml_written_by_networkx_is_loaded(tmp_path: Path, directed: bool) -> None:
    topology = Topology("mine", 12, tuple((i, (i + 1) % 12) for i in range(12)), directed)
    nx.write_graphml(topology.to_networkx(), tmp_path / "mine.graphml")
    assert load_topology(str(tmp_path / "mine.graphml"), 12) == topology


@pytest.mark.parametrize(
    ("text", "facts"),
    [
        ("<graphml", ("cannot read the file as GraphML",)),
        ("<other/>", ("cannot read the file as GraphML",)),
        ("", ("cannot read the file as GraphML",)),
        ('<graph edgedefault="undirected"><node id="a"/><node id="b"/></graph>', ("1, 1 nodes",)),
        (
            '<graph edgedefault="undirected"><node id="a"/><edge source="a" target="a"/></graph>',
            ("self-loop at node a",),
        ),
        (
            '<graph edgedefault="undirected"><node id="a"/><node id="b"/>'
            '<edge source="a" target="b"/><edge source="b" target="a"/></graph>',
            ("parallel edges",),
        ),
    ],
)
def test_invalid_graphml_is_rejected(tmp_path: Path, text: str, facts: tuple[str, ...]) -> None:
    if text.startswith("<graph "):
        text = f'<graphml xmlns="http://graphml.graphdrawing.org/xmlns">{text}</graphml>'
    with pytest.raises(TopologyError, match=naming(*facts)) as raised:
        load_topology(write(tmp_path, "bad.graphml", text), None)
    assert "bad.graphml" in str(raised.value)


def test_load_note_returns_description_of_bundled_file() -> None:
    assert all(
        load_note(name) == tomllib.loads(path.read_text(encoding="utf-8")).get("note", "")
        for name, path in _toml_files()
    )
    assert load_note("petersen")
    with pytest.raises(TopologyError, match=naming("'pettersen'", "mean 'petersen'")):
        load_note("pettersen")


def _toml_files() -> list[tuple[str, Path]]:
    return [(path.stem, path) for path in ready_folder().glob("*.toml")]


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("roads.csv", "from,to\n{composed},Bern\nBern,Basel\nBasel,{decomposed}\n"),
        (
            "roads.toml",
            'name = "r"\nnodes = ["Basel", "Bern", "{composed}"]\n'
            'edges = [["Basel", "Bern"], ["Bern", "{decomposed}"]]',
        ),
    ],
)
def test_name_is_the_same_however_its_accent_is_stored(name: str, text: str, tmp_path: Path) -> None:
    file = tmp_path / name
    file.write_text(text.format(composed="Z\u00fcrich", decomposed="Zu\u0308rich"), encoding="utf-8")
    assert load_topology(file).labels == ("Basel", "Bern", "Z\u00fcrich")
