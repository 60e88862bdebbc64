"""Serializes topologies to strings and TOML files that can be loaded again."""

import re
from collections.abc import Callable, Sequence
from pathlib import Path

from p2pfl.graphs import named
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.recipe.size_limits import max_table_bytes
from p2pfl.recipe.topology_files import TopologyLike, as_topology, load_schedule
from p2pfl.recipe.user_code.loading import register_custom_functions
from p2pfl.storage.files import atomic_files
from p2pfl.text_files import InvalidTomlError, TextDecodeError, parse_toml, read_text


def portable_topology(topology: TopologyLike | Callable[..., TopologyLike]) -> str:
    """Return a self-contained string from which any peer can build the topology.

    Files and objects are converted to an inline list of edges.

    Raises:
        TopologyError: The topology is unknown, or it is an unnamed schedule that is resampled every round.
    """
    source = as_topology(register_custom_functions({"topology": topology})["topology"])
    if isinstance(source, str):
        is_named = named.is_buildable(source) and not source.partition(":")[2].strip().startswith("files=")
        return source if is_named else named.to_inline_spec(load_schedule(source))
    if isinstance(source, Schedule) and source.origin is not None and source.origin[0] is named.schedule:
        return source.name
    return named.to_inline_spec(source)


def topology_to_toml(topology: Topology, names: Sequence[str] = ()) -> str:
    """Serialize a topology in the TOML format that `load_topology` reads, with named nodes if `names` is given."""
    import tomlkit

    links = [(names[i], names[j]) for i, j in topology.edges] if names else list(topology.edges)
    table: dict[str, object] = {"name": topology.name, "nodes": list(names) or topology.nodes}
    table["arcs" if topology.directed else "edges"] = links
    if topology.link_weights is not None:
        table["edge_weights"] = _edge_weights(topology, topology.link_weights.tolist())
    if topology.drifting:
        table["drifting"] = True
    return tomlkit.dumps(table)


def _edge_weights(topology: Topology, link_weights: list[float]) -> list[float | tuple[float, float]]:
    """Return the weight of each edge, or a pair of weights if its two directions differ."""
    weight_by_link = dict(zip(map(tuple, topology.links.tolist()), link_weights, strict=True))
    weights: list[float | tuple[float, float]] = []
    for sender, receiver in topology.edges:
        forward = weight_by_link[receiver, sender]
        backward = forward if topology.directed else weight_by_link[sender, receiver]
        weights.append(forward if forward == backward else (forward, backward))
    return weights


def save_topology(folder: Path, topology: Topology, names: Sequence[str] = ()) -> Path:
    """Save a topology in `folder` as a TOML file named after the topology, and return the file's path.

    An existing file with the same topology is reused, because a sweep recognizes its runs by the file.

    Raises:
        OSError: The folder is not writable.
    """
    text = topology_to_toml(topology, names)
    stem = re.sub(r"[^\w.-]+", "-", topology.name)[:40].strip("-.") or "topology"
    number = 1
    while True:
        file = folder / (f"{stem}.toml" if number == 1 else f"{stem}-{number}.toml")
        if not file.exists():
            folder.mkdir(parents=True, exist_ok=True)
            atomic_files.create(file, text.encode())  # another process may be saving another graph of this name
        if file.read_bytes() == text.encode() or _has_content(file, text):
            return file
        number += 1


def _has_content(file: Path, toml: str) -> bool:
    """Return whether a file has the same values as a TOML text, in any layout."""
    try:
        return parse_toml(read_text(file, max_table_bytes())) == parse_toml(toml)
    except TextDecodeError, InvalidTomlError:
        return False
