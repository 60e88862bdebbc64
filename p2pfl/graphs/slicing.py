"""Decides whether the peers of a topology save traffic by averaging one slice of the model each."""

import numpy as np

from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology

MIN_SLICES = 3  # two peers send one model each either way
MIN_SLICED_BYTES = 8 << 20  # for smaller models, the second exchange can cost more time than the saved traffic


def allows_slices(topology: Topology) -> bool:
    """Return whether a topology has enough nodes for slices, and gives each node the uniform average of all models."""
    return topology.nodes >= MIN_SLICES and is_uniformly_complete(topology)


def is_uniformly_complete(topology: Topology) -> bool:
    """Return whether a topology gives each node the uniform average of all models."""
    nodes = topology.nodes
    if len(topology.links) != nodes * (nodes - 1):
        return False
    return topology.link_weights is None or np.allclose(topology.link_weights, 1 / nodes, rtol=1e-12, atol=0)


def uses_slices(topology: Topology, model_bytes: float) -> bool:
    """Return whether plain gossip averages a model of this size by slices."""
    return model_bytes >= MIN_SLICED_BYTES and allows_slices(topology)


def link_bytes(schedule: Schedule, model_bytes: int) -> float:
    """Return the bytes that plain gossip sends over one link in a round: two slices, or else the model."""
    if schedule.static and uses_slices(schedule.at(0), model_bytes):
        return 2 * model_bytes / schedule.nodes
    return model_bytes
