"""Tests that serialized topologies load back unchanged."""

from pathlib import Path

import networkx as nx
import numpy as np
import pytest

from p2pfl.errors import TopologyError
from p2pfl.graphs.named import NAMES, build, schedule
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.recipe.topology_files import load_topology
from p2pfl.recipe.topology_writing import portable_topology, save_topology, topology_to_toml
from tests.support.messages import naming

UNIFORM = [[0.5, 0.5, 0], [1 / 3, 1 / 3, 1 / 3], [0, 0.5, 0.5]]
CIRCULANT = [[0.5, 0.3, 0.2], [0.2, 0.5, 0.3], [0.3, 0.2, 0.5]]


@pytest.mark.parametrize(
    "topology",
    [
        build("torus", 9),
        build("exponential", 6),
        load_topology("fastest-chain"),
        Topology.from_matrix(UNIFORM, "uniform"),
        Topology.from_matrix(CIRCULANT, 'a "name" with\ttabs'),
        Topology("one", 1, ()),
    ],
    ids=lambda topology: topology.name,
)
def test_topology_round_trips_through_toml(tmp_path: Path, topology: Topology) -> None:
    file = tmp_path / "t.toml"
    file.write_text(topology_to_toml(topology), encoding="utf-8")
    assert load_topology(file) == topology


def test_same_name_topologies_share_file_only_if_equal(tmp_path: Path) -> None:
    first, other = (Topology.from_matrix(matrix, "my graph") for matrix in (UNIFORM, CIRCULANT))
    names = [save_topology(tmp_path / "new", topology).name for topology in (first, other, first, other)]
    assert names == ["my-graph.toml", "my-graph-2.toml"] * 2


def test_portable_form_uses_edges_for_objects_and_names_for_schedules() -> None:
    assert portable_topology(nx.path_graph(3)) == "graph:edges=0-1/1-2,directed=false,of=3"
    assert portable_topology(np.full((2, 2), 0.5)) == "graph:edges=0-1:0.5,directed=false,of=2"
    assert portable_topology(schedule("base:k=2", 5)) == "base:k=2"
    assert (
        portable_topology(Schedule.from_topology(Topology("ring", 2, ((0, 1),))))
        == "graph:edges=0-1,directed=false,of=2"
    )
    assert all(portable_topology(name) == name for name in NAMES)
    with pytest.raises(TopologyError, match=naming("set", "as a topology", "networkx")):
        portable_topology({1, 2})
