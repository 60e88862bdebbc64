"""Reads topologies from edge lists and from adjacency or weight matrices."""

import csv
import re
import unicodedata
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

import numpy as np

from p2pfl.errors import TopologyError
from p2pfl.graphs.topology import Topology
from p2pfl.recipe.size_limits import max_table_bytes
from p2pfl.text_files import read_text
from p2pfl.types import seat_order

if TYPE_CHECKING:
    import networkx as nx  # imported lazily, because only edge lists need it


_SENDER_HEADERS = ("source", "from", "node1", "sender", "src")  # common headers for an edge's first node
_RECEIVER_HEADERS = ("target", "to", "node2", "receiver", "dst")  # matching headers for the second node
_DIRECTED_HEADER = "sender"  # this column header makes the topology directed
_WEIGHT_HEADERS = ("weight",)
_NETWORKX_WEIGHT = re.compile(r"""["']weight["']\s*:\s*([^,}]+)""")
_DECIMAL_COMMA = re.compile(r"[-+]?\d*,\d+")
_ARROW = re.compile(r"\s(->|\N{RIGHTWARDS ARROW})\s")
_ONLY_DELIMITERS = re.compile(r"[\s,;]*")
_MAX_EDGE_LIST_COLUMNS = 3  # maximum number of columns in an edge list without a header
_ROW_SUM_TOLERANCE = 0.01  # tolerance for a row sum to count as 1

_Matrix: TypeAlias = np.ndarray[tuple[int, ...], np.dtype[np.float64]]


class _Line(NamedTuple):
    number: int  # line number in the file
    text: str
    cells: list[str]


class _Edge(NamedTuple):
    line: _Line
    nodes: tuple[str, str]
    weight: float | None


def read_graph_text(path: Path) -> str:
    """Read a topology file, so that a name is the same whether its accents are stored composed or decomposed."""
    text = read_text(path, max_table_bytes())
    if unicodedata.is_normalized("NFD", text):
        return text  # composing the names could change their order, and so the seats of a stored run
    return unicodedata.normalize("NFC", text)


def read_array(path: Path) -> Topology:
    """Read a topology from a matrix saved by NumPy or SciPy. See `Topology.from_matrix`.

    Raises:
        OSError: The file cannot be read.
        TopologyError: The file does not contain exactly one matrix.
    """
    try:
        if path.suffix.lower() == ".npz":
            with np.load(path, allow_pickle=False) as arrays:
                names = list(arrays.files)
                if "format" in names:
                    from scipy.sparse import load_npz

                    return Topology.from_matrix(load_npz(path), path.stem)
                if len(names) != 1:
                    raise TopologyError(
                        f"the file must contain exactly one array, but it contains: {', '.join(names)}. Save only the "
                        "matrix, using numpy.save."
                    )
                return Topology.from_matrix(arrays[names[0]], path.stem)
        return Topology.from_matrix(np.load(path, allow_pickle=False), path.stem)
    except (ValueError, EOFError) as error:  # hide NumPy's message, which suggests unsafe unpickling
        raise TopologyError(
            "the file does not contain a numeric NumPy array. Save the matrix with numpy.save."
        ) from error


def read_table(path: Path) -> Topology:
    """Read a topology from an edge list or matrix that is delimited by spaces, tabs, commas or semicolons.

    Each line of an edge list has two nodes and an optional weight (see `Topology.from_networkx`). A # starts a comment.
    The first line may be a header. If it names the columns `sender` and `receiver`, the topology is directed.

    Raises:
        OSError: The file cannot be read.
        TopologyError: The file is neither an edge list nor a matrix. The message gives the line number.
    """
    lines = [
        _Line(number, line, [])
        for number, line in enumerate(read_graph_text(path).split("\n"), start=1)
        if not _ONLY_DELIMITERS.fullmatch(line.partition("#")[0])
    ]
    if lines and re.fullmatch(r"sep=.", lines[0].text.strip()):  # Excel's delimiter declaration
        del lines[0]

    # Names may contain commas: `0,0 0,1` is an edge between two nodes of a grid, unless the file is clearly delimited.
    words = [line.text.partition("#")[0].split() for line in lines]
    delimited = [sum("," in word or ";" in word for word in line) for line in words]
    is_delimited = all(delimited) and (
        any(len(line) != 2 for line in words) or (path.suffix == ".csv" and 1 in delimited)
    )
    lines = [line._replace(cells=_split_cells(line.text, is_delimited)) for line in lines]

    # A table without the header of an edge list may be a matrix.
    columns = _parse_header(lines) if lines else None
    matrix = _parse_matrix(lines) if columns is None else None
    if matrix is not None:
        names, _ = _split_node_names([line.cells for line in lines])
        return Topology.from_matrix(matrix, path.stem).with_labels(sorted(names or (), key=seat_order))
    return Topology.from_networkx(_build_graph(lines, columns), name=path.stem)


def _split_cells(line: str, is_delimited: bool) -> list[str]:
    """Split a line into cells, converting networkx edge data such as {'weight': 1} into a weight cell."""
    text, brace, data = line.partition("#")[0].strip(" ").partition("{")
    text = _ARROW.sub(" ", text)
    if brace:
        weight = _NETWORKX_WEIGHT.search(data)
        text = text.rstrip(" ,;") + ("" if weight is None else f"{_detect_delimiter(text)}{weight[1].strip()}")
    separator, words = _detect_delimiter(text), re.findall(r'"[^"]+"(?!\S)|\S+', text)
    by_spaces = not is_delimited and len(words) == 2 and not any(word.strip(",;") != word for word in words)
    if separator == " " or by_spaces:
        return [_strip_quotes(word) for word in words]
    return [
        _strip_quotes(cell.strip()) for cell in next(csv.reader([text], delimiter=separator, skipinitialspace=True))
    ]


def _detect_delimiter(text: str) -> str:
    """Detect the delimiter that separates the cells of a line."""
    if "\t" in text and not re.search(r"[,;]\s*\t", text):
        return "\t"
    words = text.split()
    if len(words) == 3 and _DECIMAL_COMMA.fullmatch(words[2]) and "," not in words[0] + words[1]:
        return " "
    return next((delimiter for delimiter in ";," if delimiter in text), " ")


def _strip_quotes(cell: str) -> str:
    return cell[1:-1] if len(cell) > 2 and cell[0] == cell[-1] == '"' else cell


def _parse_number(cell: str) -> float | None:
    try:
        return float(cell.replace(",", ".") if _DECIMAL_COMMA.fullmatch(cell) else cell)
    except ValueError:
        return None


def _parse_matrix(lines: Sequence[_Line]) -> _Matrix | None:
    """Parse a table as a square matrix, or return None if the table is not a matrix.

    If the nodes have names, rows and columns are sorted by name.

    Raises:
        TopologyError: The matrix contains a non-numeric cell.
    """
    names, rows = _split_node_names([line.cells for line in lines])
    size = len(rows)
    if size < 2 or {len(row) for row in rows} != {size}:
        return None

    # A small square table could also be an edge list. In one that cannot, an empty cell is 0 and text is a mistake.
    rows_start_with_names = len(lines[-1].cells) > size
    must_be_matrix = size > _MAX_EDGE_LIST_COLUMNS or rows_start_with_names
    numbers = [[0.0 if must_be_matrix and not cell else _parse_number(cell) for cell in row] for row in rows]
    non_numeric = [(row, column) for row in range(size) for column in range(size) if numbers[row][column] is None]
    if non_numeric:
        if not must_be_matrix or 2 * len(non_numeric) > size * size:
            return None
        row, column = non_numeric[0]
        line = lines[row - size]  # counted from the end, because a header may precede the rows
        raise TopologyError(f"line {line.number}: the matrix entry {rows[row][column]!r} is not a number")

    matrix = np.array(numbers, dtype=np.float64)
    if size <= _MAX_EDGE_LIST_COLUMNS and not _looks_like_matrix(matrix, names is not None):
        return None
    if names is None:
        return matrix
    order = sorted(range(size), key=lambda index: seat_order(names[index]))
    return matrix[np.ix_(order, order)]


def _split_node_names(rows: list[list[str]]) -> tuple[list[str] | None, list[list[str]]]:
    """Split a table into its node names (None if it has none) and its values, with columns ordered like the rows."""
    body = rows[1:]
    size = len(body)  # the number of nodes, if the first row is a header
    if not body or any(len(row) not in (size, size + 1) for row in body):
        return None, rows
    header = rows[0]

    # If each row starts with the name of its node, the header must list the same names, in any order.
    if len(body[0]) == size + 1:
        names = [row[0] for row in body]
        column_index = {name.casefold(): index for index, name in enumerate(header[-size:])}
        has_header = len(header) == size or _parse_number(header[0]) is None
        if not has_header or sorted(column_index) != sorted(name.casefold() for name in names):
            return None, rows
        positions = [1 + column_index[name.casefold()] for name in names]
        return names, [[row[position] for position in positions] for row in body]

    # Otherwise, the first row is a header if it counts from 0 or contains text.
    is_numbered_header = size > 2 and header == [str(index) for index in range(size)]
    if is_numbered_header or any(_parse_number(cell) is None for cell in header):
        return header, body
    return None, rows


def _looks_like_matrix(matrix: _Matrix, is_named: bool) -> bool:
    """Return whether a 2 × 2 or 3 × 3 table of numbers is an adjacency or weight matrix rather than an edge list."""
    if not is_named and len(matrix) == 2 and (matrix % 1 == 0).all() and (matrix[:, 0] != matrix[:, 1]).all():
        return False
    return bool(np.isin(matrix, (0, 1)).all() or (np.abs(matrix.sum(axis=1) - 1) < _ROW_SUM_TOLERANCE).all())


def _build_graph(lines: Sequence[_Line], header_columns: Mapping[str, int] | None) -> "nx.Graph":
    """Build a networkx graph from the lines of an edge list.

    Args:
        header_columns: The column indices from the header line, or None if there is no header.
    """
    import networkx as nx

    directed = bool(lines) and all(_ARROW.search(line.text) for line in lines)
    if header_columns is not None:
        directed = lines[0].cells[header_columns["sender"]].lower() == _DIRECTED_HEADER or _has_directed_type(lines)
        lines = lines[1:]
    edges = [_parse_edge(line, header_columns) for line in lines]
    if not directed:
        edges, directed = _merge_reverse_edges(edges)
    graph: nx.Graph = nx.MultiDiGraph() if directed else nx.MultiGraph()  # keep duplicate edges, to reject them later
    for edge in edges:
        graph.add_edge(*edge.nodes, **({} if edge.weight is None else {"weight": edge.weight}))
    return graph


def _has_directed_type(lines: Sequence[_Line]) -> bool:
    """Return whether a Gephi-style Type column marks all edges as directed."""
    names = [name.lower() for name in lines[0].cells]
    type_column = names.index("type") if "type" in names else len(names)
    is_directed = [line.cells[type_column].lower() == "directed" for line in lines[1:] if type_column < len(line.cells)]
    if any(is_directed) and not all(is_directed):
        mismatch = lines[1 + is_directed.index(not is_directed[0])]
        raise TopologyError(
            f"line {mismatch.number}: the file mixes directed and undirected edges. Use the same type for all edges."
        )
    return any(is_directed)


def _parse_header(lines: Sequence[_Line]) -> Mapping[str, int] | None:
    """Return the indices of the sender, receiver and weight columns, or None if the first line is not a header.

    The first line is not a header if its names also appear as nodes in later lines.
    """
    names = [name.lower() for name in lines[0].cells]
    for sender, receiver in zip(_SENDER_HEADERS, _RECEIVER_HEADERS, strict=True):
        if sender in names and receiver in names:
            columns = {"sender": names.index(sender), "receiver": names.index(receiver)}
            node_names = {
                line.cells[index] for line in lines[1:] for index in columns.values() if index < len(line.cells)
            }
            if {lines[0].cells[index] for index in columns.values()} & node_names:
                return None
            weight = next((names.index(name) for name in _WEIGHT_HEADERS if name in names), len(names))
            return {**columns, "weight": weight}
    return None


def _parse_edge(line: _Line, header_columns: Mapping[str, int] | None) -> _Edge:
    """Parse one line of an edge list. Extra columns are ignored if the file has a header."""
    cells = dict(enumerate(line.cells))
    columns = header_columns or {"sender": 0, "receiver": 1, "weight": 2}
    nodes = (cells.get(columns["sender"], ""), cells.get(columns["receiver"], ""))
    text = cells.get(columns["weight"], "")
    weight = _parse_number(text) if text else None
    has_extra_cells = header_columns is None and len(cells) > len(columns)
    has_invalid_weight = bool(text) and weight is None
    if not all(nodes) or has_extra_cells or has_invalid_weight:
        raise TopologyError(
            f"line {line.number}: expected two nodes and an optional weight, such as 'a b' or 'a b 0.25', got "
            f"{line.text.strip()!r}"
        )
    return _Edge(line, nodes, weight)


def _merge_reverse_edges(edges: list[_Edge]) -> tuple[list[_Edge], bool]:
    """Merge edges that are listed in both directions, and return the edges and whether the graph is directed.

    If the two directions of any edge have different weights, the graph is directed and no edges are merged.
    """
    edge_by_nodes = {edge.nodes: edge for edge in edges}
    reverse_edges = {
        edge.nodes: edge_by_nodes.get(edge.nodes[::-1]) for edge in edges if edge.nodes[0] != edge.nodes[1]
    }
    if len(edge_by_nodes) < len(edges) or not any(reverse_edges.values()):
        return edges, False
    unpaired = next((nodes for nodes, reverse in reverse_edges.items() if reverse is None), None)
    if unpaired is not None:
        paired = next(edge for edge in reverse_edges.values() if edge is not None)
        raise TopologyError(
            f"line {paired.line.number}: the edge between {' and '.join(paired.nodes)} is listed in both directions, "
            f"but the edge from {unpaired[0]} to {unpaired[1]} is not. For a directed graph, add the header line "
            "'sender receiver'. Otherwise, list each edge only once."
        )
    if any(
        reverse is not None and reverse.weight != edge_by_nodes[nodes].weight
        for nodes, reverse in reverse_edges.items()
    ):
        return edges, True
    return [edge for edge in edges if edge.nodes[0] <= edge.nodes[1]], False
