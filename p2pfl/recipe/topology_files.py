"""Loads topologies from user files, from bundled files and from Python objects.

Supported formats are TOML, GraphML, GML and GEXF. Edge lists and matrices are read by `topology_tables`. A TOML file
must contain a name and the edges, and everything else is optional:

    name = "two-offices"
    note = "what the topology is good for"
    source = "where the topology comes from"
    nodes = ["berlin", "madrid"]            # or the node count (default: the highest node number plus one)
    edges = [["berlin", "madrid"]]          # or, for a directed graph, arcs = [[sender, receiver], …]
    weights = [[0.5, 0.5], [0.5, 0.5]]      # rows and columns in the order of the nodes
    edge_weights = [0.5]                    # or one weight per edge or arc (the remainder is the self-weight)
    drifting = false                        # true if the columns of the weights need not sum to 1

Named nodes are numbered in sorted order, which matches the order of the members' seats. These functions open the files
that a spec names, so a spec must come from the local user and never from another peer.
"""

import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, Union
from xml.etree.ElementTree import ParseError

import msgspec
import numpy as np
import numpy.typing as npt

from p2pfl.errors import SuspectData, TopologyError, UsageError
from p2pfl.graphs import named, schedules
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.printable import format_names, without_period
from p2pfl.recipe.size_limits import check_topology_size
from p2pfl.recipe.topology_tables import read_array, read_graph_text, read_table
from p2pfl.recipe.user_code.loading import register_custom_functions
from p2pfl.runtime.input_paths import input_path
from p2pfl.setting_references import PYTHON
from p2pfl.specs import parse
from p2pfl.text_files import InvalidTomlError, TextDecodeError, parse_toml, toml_hint
from p2pfl.types import seat_order

if TYPE_CHECKING:
    import networkx as nx  # imported lazily, because only graph files need it
    from scipy.sparse import sparray, spmatrix

_Node: TypeAlias = int | str
_GRAPH_SUFFIXES = (".graphml", ".gml", ".gexf")  # formats read by networkx
_TEXT_SUFFIXES = (".edgelist", ".txt", ".csv", ".tsv")
_ARRAY_SUFFIXES = (".npy", ".npz")
_SUFFIXES = (".toml", *_GRAPH_SUFFIXES, *_TEXT_SUFFIXES, *_ARRAY_SUFFIXES)
_MAX_NODES = 1 << 14  # limits the memory that a mistyped node number in a file can allocate


TopologyLike: TypeAlias = Union[
    str, PathLike[str], Topology, Schedule, npt.ArrayLike, "nx.Graph", "spmatrix", "sparray"
]
"""Any description of a topology: a name, a file path, a p2pfl or networkx object, or a matrix."""


class _TopologyFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    name: str
    note: str = ""
    source: str = ""
    nodes: int | list[str] | None = None
    edges: list[tuple[_Node, _Node]] | None = None
    arcs: list[tuple[_Node, _Node]] | None = None
    directed: bool | None = None
    weights: list[list[float]] | None = None
    edge_weights: list[float | tuple[float, float]] | None = None
    drifting: bool = False


def as_topology(given: TopologyLike) -> str | Topology | Schedule:
    """Convert a networkx graph or a matrix to a `Topology`, and a path to a string.

    Strings, `Topology` objects and `Schedule` objects are returned unchanged.

    Raises:
        TopologyError: The graph or matrix is not a valid topology, or the object has an unsupported type.
    """
    if isinstance(given, str | Topology | Schedule):
        return given
    if isinstance(given, PathLike):
        return str(given)
    if hasattr(given, "is_directed"):
        return Topology.from_networkx(given)
    if not hasattr(given, "shape") and not isinstance(given, list | tuple):
        raise TopologyError(
            f"cannot use an object of type {type(given).__name__} as a topology. Pass a name, a file path, a networkx "
            "graph, a matrix or a Topology."
        )
    return Topology.from_matrix(given)


@PYTHON.entry_point
def load_topology(spec: TopologyLike, nodes: int | None = None) -> Topology:
    """Load a topology from a built-in name, a file, the name of a bundled file, or an object.

    Args:
        spec: A string such as `ring`, `torus:rows=2`, `office.toml` or `petersen`, or an object such as a networkx
            graph or a matrix. For a schedule, the topology of the first round is returned.
        nodes: The number of peers, or None to use the number of nodes in the file or object.

    Raises:
        TopologyError: The topology is unknown, its file is missing or unreadable, the graph is not connected, or it has
            a different number of nodes.
        UsageError: The string is not of the form NAME or NAME:key=value,….
    """
    source = as_topology(spec)
    if isinstance(source, Schedule):
        return (source if nodes is None else named.check_node_count(source, nodes)).at(0)
    if isinstance(source, Topology):
        return source if nodes is None else named.check_node_count(source, nodes)
    if _is_built_in(source):
        if nodes is None:
            raise TopologyError(f"topology {source!r} has no fixed size. Specify the number of peers.")
        return load_schedule(source, nodes).at(0)
    return _load_file(source, nodes)


def load_schedule(spec: TopologyLike, nodes: int | None = None, seed: int = 0) -> Schedule:
    """Load a schedule, which defines the topology of every round.

    Args:
        spec: Anything that `load_topology` accepts, the name of a schedule, or `cycle:files=A+B+C`. A cycle uses one
            file per round in turn, each given as a path or as the name of a bundled file.
        nodes: The number of peers, or None to use the number of nodes in the files or object.
        seed: The seed for random topologies whose spec has no `seed=` option.

    Raises:
        TopologyError: The topology cannot be loaded, or the files of a cycle are incompatible.
        UsageError: The string is not of the form NAME or NAME:key=value,….
    """
    source = as_topology(spec)
    if isinstance(source, str) and named.is_custom(source):
        register_custom_functions({"topology": source})
    if not isinstance(source, str) and nodes is not None:
        return named.schedule(source, nodes, seed)
    if isinstance(source, Schedule):
        return source
    if isinstance(source, str):
        options = parse(source).options if named.is_cycle(source) else {}
        if "files" in options:
            return _load_cycle(source, options, nodes)
        if _is_built_in(source) and nodes is not None:
            check_topology_size(source, nodes)
            return named.schedule(source, nodes, seed)
    return Schedule.from_topology(load_topology(source, nodes))


def with_peer_count(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings with `peers` set to the size of their topology file, unless it is set already."""
    topology = settings.get("topology", "ring")
    if "peers" not in settings and not callable(topology) and not named.is_generator_spec(str(topology)):
        with suppress(UsageError):  # reported later, when the topology is built
            return {**settings, "peers": load_topology(str(topology)).nodes}
    return dict(settings)


def node_names(topology: Topology) -> tuple[str, ...]:
    """Return the name of each node, or an empty tuple if the nodes are only numbered."""
    return () if all(label.isdecimal() for label in topology.labels) else topology.labels


def list_files() -> tuple[str, ...]:
    """Return the sorted names of the topology files that are bundled with p2pfl."""
    return tuple(_bundled_files())


def load_note(name: str) -> str:
    """Return the description stored in the bundled topology file `name`, or "" if it has none.

    Raises:
        TopologyError: The bundled file does not exist or cannot be read.
    """
    bundled = _bundled_files()
    if name not in bundled:
        raise named.unknown_topology_error(name, tuple(bundled))
    path = bundled[name]
    if path.suffix == ".toml":
        return _parse_toml_file(path).note
    return str(_read_networkx_graph(path).graph.get("note", "")) if path.suffix in _GRAPH_SUFFIXES else ""


def ready_folder(package: Path = Path(__file__).parents[1]) -> Path:
    """Return the folder that contains the bundled topology files.

    The folder is inside `package` in an installation, and next to it in a source checkout.
    """
    # Look inside the package first, because the siblings of an installed package are unrelated packages. pyproject.toml
    # maps the checkout folder to the installed one.
    inside = package / "_topologies"
    return inside if inside.is_dir() else package.parent / "topologies"


def _bundled_files() -> dict[str, Path]:
    return {path.stem: path for path in sorted(ready_folder().glob("*.*")) if path.suffix in _SUFFIXES}


def _is_built_in(spec: str) -> bool:
    return named.is_buildable(spec)


def _load_file(spec: str, nodes: int | None, connected: bool = True) -> Topology:
    """Load a topology from a file path or from the name of a bundled file."""
    path, bundled = input_path(spec), _bundled_files()
    if path.suffix.lower() in _SUFFIXES:
        return _read_topology(path, nodes, connected)
    if "/" in spec or "\\" in spec or (spec not in bundled and path.exists()):
        raise TopologyError(
            f"{spec!r} is not a supported topology file. The file name must end in one of: {', '.join(_SUFFIXES)}."
        )
    parsed = parse(spec)
    if parsed.name not in bundled:
        raise named.unknown_topology_error(parsed.name, (*named.NAMES, *named.DESIGN_NAMES, *bundled))
    if parsed.options:
        raise TopologyError(
            f"topology {parsed.name!r} is a bundled file and takes no options. Use the name without options."
        )
    return _read_topology(bundled[parsed.name], nodes, connected)


def _load_cycle(spec: str, options: Mapping[str, str], nodes: int | None) -> Schedule:
    files = options["files"].split("+")
    if len(options) > 1 or not all(files):
        raise TopologyError(f"invalid topology {spec!r}: expected cycle:files=A+B+C with no other options")
    for file in files:
        if _is_built_in(file):
            raise TopologyError(
                f"invalid topology {spec!r}: a cycle accepts only files, and {file!r} is not a file. The bundled "
                f"files are: {_format_bundled_names()}."
            )
    return schedules.periodic_schedule(spec, [_load_file(file, nodes, connected=False) for file in files])


def _format_bundled_names() -> str:
    return ", ".join(list_files())


def _describe_disconnected(topology: Topology) -> str:
    """Return the error message for a graph that is not connected."""
    sizes = [str(len(component)) for component in topology.components]
    sizes_text = ", ".join(sizes if len(sizes) <= 20 else [*sizes[:20], "…"])
    direction_note = " along its directed edges" if topology.directed else ""
    # A header that was read as an edge forms a component of two nodes.
    pair = [topology.labels[node] for node in topology.components[-1]] if topology.labels else []
    header_hint = f" If {','.join(pair)} is a header, write from,to instead." if len(pair) == 2 else ""
    return (
        f"the graph is not connected{direction_note}. Its components have {sizes_text} nodes. Add edges that "
        f"connect them.{header_hint}"
    )


def load_saved_topology(path: Path, nodes: int) -> Topology:
    """Load the graph that a run has used, which may be disconnected. Raise `TopologyError` if it is unreadable."""
    return _read_topology(path, nodes, connected=False)


def _read_topology(path: Path, nodes: int | None, connected: bool) -> Topology:
    """Read a topology file in the format of its extension, and name the file in every error.

    Args:
        nodes: The number of nodes that the graph must have, if any.
        connected: Whether the graph must be connected.
    """
    suffix = path.suffix.lower()
    try:
        readers = {
            ".toml": _read_toml_topology,
            **dict.fromkeys(_GRAPH_SUFFIXES, _read_graph_topology),
            **dict.fromkeys(_ARRAY_SUFFIXES, read_array),
        }
        topology = readers.get(suffix, read_table)(path)
        _warn_about_similar_names(path, topology.labels or ())
        if connected and not topology.connected:
            raise TopologyError(_describe_disconnected(topology))
        return topology if nodes is None else named.check_node_count(topology, nodes)
    except FileNotFoundError as error:
        raise TopologyError(
            f"topology file {path.as_posix()!r} does not exist. These bundled topologies can be used by name: "
            f"{_format_bundled_names()}."
        ) from error
    except (OSError, TextDecodeError, TopologyError) as error:
        raise TopologyError(f"topology file {path.as_posix()!r}: {error}") from error
    except RecursionError:  # raised by the networkx parsers
        raise TopologyError(
            f"topology file {path.as_posix()!r} is nested too deeply. Use a flat list of edges."
        ) from None


def _warn_about_similar_names(path: Path, labels: Sequence[object]) -> None:
    """Warn about nodes whose names differ only in letter case, since a typing error adds a peer."""
    spellings: dict[str, list[str]] = {}
    for name in map(str, labels):
        spellings.setdefault(name.casefold(), []).append(name)
    if similar := [" and ".join(map(repr, names)) for names in spellings.values() if len(names) > 1]:
        warnings.warn(
            f"topology file {path.as_posix()!r}: {format_names(similar)} differ only in case, and count as different "
            "peers. If they mean the same peer, use one spelling.",
            SuspectData,
            stacklevel=2,
        )


def _parse_toml_file(path: Path) -> _TopologyFile:
    text = read_graph_text(path)
    try:
        return msgspec.convert(parse_toml(text), _TopologyFile)
    except (InvalidTomlError, msgspec.ValidationError) as error:
        hint = "" if isinstance(error, msgspec.ValidationError) else toml_hint(text)
        raise TopologyError(f"{without_period(error)}. Hint: {hint}." if hint else str(error)) from error


def _read_toml_topology(path: Path) -> Topology:
    """Read a topology from a TOML file that lists either undirected `edges` or directed `arcs`."""
    file = _parse_toml_file(path)
    if (file.edges is None) == (file.arcs is None):
        raise TopologyError("the file must define exactly one of 'edges' (undirected) and 'arcs' (directed)")
    directed = file.arcs is not None
    if file.directed not in (None, directed):
        raise TopologyError(
            "the value of 'directed' contradicts the edge list. Use 'edges' with directed = false, or 'arcs' with "
            "directed = true."
        )

    key: Literal["arcs", "edges"] = "arcs" if directed else "edges"
    pairs = (file.arcs if directed else file.edges) or []
    node_indices = _node_indices(file, pairs)
    for index, pair in enumerate(pairs):
        for node in pair:
            if node not in node_indices:
                detail = f"the graph has {len(node_indices)} nodes"
                if len(node_indices) <= 20:
                    detail = f"the nodes are {', '.join(map(str, node_indices))}"
                raise TopologyError(f"{key}[{index}] refers to unknown node {node!r} ({detail})")

    links = tuple((node_indices[i], node_indices[j]) for i, j in pairs)
    if file.edge_weights is not None:
        topology = _build_from_edge_weights(file, len(node_indices), links, directed)
    else:
        weights = _weight_triples(file.weights, list(node_indices.values()), links, directed)
        topology = Topology(file.name, len(node_indices), links, directed, weights, file.drifting)
    return topology.with_labels(sorted(file.nodes, key=seat_order) if isinstance(file.nodes, list) else ())


def _build_from_edge_weights(
    file: _TopologyFile, nodes: int, links: tuple[tuple[int, int], ...], directed: bool
) -> Topology:
    """Build a topology from the file's `edge_weights`, which has one weight or a pair of weights per edge.

    In a pair, the first value is the weight that the edge's second node gives to its first node, and the second value
    is the reverse.
    """
    edge_weights = file.edge_weights or []
    if file.weights is not None or len(edge_weights) != len(links):
        raise TopologyError(
            f"edge_weights must contain one weight per edge ({len(links)} in total) and cannot be combined with weights"
        )
    weight_pairs = [weight if isinstance(weight, tuple) else (weight, weight) for weight in edge_weights]
    values = np.array(weight_pairs, dtype=np.float64).reshape(-1, 2)
    unweighted = Topology(file.name, nodes, links, directed)  # validates the edges before the weights
    pairs = np.array(links, dtype=np.int64).reshape(-1, 2)
    return Topology.from_weighted_edges(
        unweighted.name, nodes, pairs, values[:, 0] if directed else values, directed, file.drifting
    )


def _node_indices(file: _TopologyFile, pairs: list[tuple[_Node, _Node]]) -> dict[_Node, int]:
    """Map each node in a topology file to its index in sorted order."""
    if isinstance(file.nodes, list):
        if len(set(file.nodes)) < len(file.nodes):
            raise TopologyError("the 'nodes' list contains a duplicate name")
        rank = {name: position for position, name in enumerate(sorted(file.nodes, key=seat_order))}
        return {name: rank[name] for name in file.nodes}
    numbers = [node for pair in pairs for node in pair if isinstance(node, int)]
    if len(numbers) < 2 * len(pairs):
        raise TopologyError("the edges refer to nodes by name, but the names are not declared. Add nodes = [name, …].")
    count = 1 + max(numbers, default=0) if file.nodes is None else file.nodes
    if count > _MAX_NODES:
        raise TopologyError(
            f"the graph has {count} nodes, but the limit for a file is {_MAX_NODES}. Number the nodes consecutively "
            "from 0."
        )
    return {number: number for number in range(count)}


def _weight_triples(
    matrix: list[list[float]] | None, order: list[int], links: tuple[tuple[int, int], ...], directed: bool
) -> tuple[tuple[int, int, float], ...] | None:
    if matrix is None:
        return None
    if {len(matrix), *map(len, matrix)} != {len(order)}:
        raise TopologyError(
            f"weights must be a {len(order)} × {len(order)} matrix, with one row and one column per node"
        )
    linked = {(receiver, sender) for sender, receiver in links} | (set() if directed else set(links))
    cells = ((i, j, matrix[row][col]) for row, i in enumerate(order) for col, j in enumerate(order))
    # Keep zero weights on edges, because `Topology` needs a weight for every edge and for no other pair of nodes.
    return tuple((i, j, weight) for i, j, weight in cells if weight or (i, j) in linked)


def _read_networkx_graph(path: Path) -> "nx.Graph":
    import networkx as nx

    suffix = path.suffix.lower()
    try:
        if suffix == ".gml":
            return _parse_gml(read_graph_text(path))
        if suffix == ".gexf":
            return nx.read_gexf(path)
        return nx.parse_graphml(read_graph_text(path))  # an editor may leave the XML declaration at an old encoding
    except (nx.NetworkXException, ParseError, ValueError, LookupError) as error:
        name = {".gml": "GML", ".gexf": "GEXF"}.get(suffix, "GraphML")
        raise TopologyError(f"networkx cannot read the file as {name}: {error}") from error


def _parse_gml(text: str) -> "nx.Graph":
    import networkx as nx

    try:
        return nx.parse_gml(text)
    except nx.NetworkXError as error:
        if "label" not in str(error):
            raise
        return nx.parse_gml(text, label="id")  # node labels are missing or not unique


def _read_graph_topology(path: Path) -> Topology:
    return Topology.from_networkx(_read_networkx_graph(path), name=path.stem)
