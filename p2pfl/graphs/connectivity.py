"""Finds out whether the graphs of several rounds together connect all peers."""

import numpy as np

from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.printable import format_names


class GraphUnion:
    """The links of all graphs that were added. It stops growing once they connect all nodes."""

    def __init__(self) -> None:
        self._union: Topology | None = None

    @property
    def is_connected(self) -> bool:
        return self._union is not None and self._union.connected

    def add(self, graph: Topology) -> None:
        if self._union is None:
            self._union = graph
        elif not self.is_connected:
            arcs = np.unique(np.concatenate([self._union.arc_array, graph.arc_array]), axis=0)
            self._union = Topology(graph.name, graph.nodes, arcs, directed=True)

    def warning(self) -> str:
        """Return a warning if the graphs do not connect all nodes, and otherwise an empty string."""
        if self._union is None or self.is_connected:
            return ""
        sizes = format_names([str(len(group)) for group in self._union.components], conjunction="and")
        return (
            f"the topology is disconnected: it has groups of {sizes} peers, and some groups never receive the models "
            "of others. If the peers should learn one model together, add edges between the groups."
        )


def disconnection_warning(schedule: Schedule, rounds: int) -> str:
    """Return a warning if the first `rounds` graphs together do not connect all nodes, or else an empty string."""
    union = GraphUnion()
    for round in range(rounds):
        union.add(schedule.at(round))
        if union.is_connected:
            break
    return union.warning()
