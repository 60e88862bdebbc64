"""Defines directed and time-varying topologies for tests of the protocol."""

import random
from collections.abc import Callable, Mapping
from functools import lru_cache

from p2pfl.errors import TopologyError
from p2pfl.graphs.named import schedule
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology


def one_way_ring(nodes: int) -> Schedule:
    """Return a directed ring, in which each peer sends only to the next peer."""
    arcs = tuple((i, (i + 1) % nodes) for i in range(nodes)) if nodes > 1 else ()
    return Schedule.from_topology(Topology("one-way-ring", nodes, arcs, directed=True))


def strides(nodes: int) -> Schedule:
    """Return a directed schedule in which each peer sends to one other peer, at an offset that grows each round."""

    def draw(round: int) -> Topology:
        stride = 1 + round % (nodes - 1)
        return Topology(f"stride{stride}", nodes, tuple((i, (i + stride) % nodes) for i in range(nodes)), directed=True)

    return Schedule("strides", nodes, nodes - 1, draw) if nodes > 1 else one_way_ring(1)


def matchings(nodes: int) -> Schedule:
    """Return a schedule with a new random pairing in every round. If `nodes` is odd, one peer is unpaired."""

    def draw(round: int) -> Topology:
        order = list(range(nodes))
        random.Random(f"{nodes} {round}").shuffle(order)
        return Topology(f"matching{round}", nodes, tuple(zip(order[::2], order[1::2], strict=False)))

    return Schedule("matchings", nodes, None, draw)


def intermittent_ring(nodes: int) -> Schedule:
    """Return a schedule that is a ring in every seventh round, and has no edges in the other rounds."""
    return Schedule(
        "blinking", nodes, 7, lambda r: Topology("blink", nodes, () if r else schedule("ring", nodes).at(0).edges)
    )


def pairs_only(nodes: int) -> Schedule:
    """Return a schedule of random pairings, or raise `TopologyError` if `nodes` is odd."""
    if nodes % 2:
        raise TopologyError(f"pairs need an even number, not {nodes}")
    return matchings(nodes)


TEST_TOPOLOGIES: Mapping[str, Callable[[int], Schedule]] = {
    "one-way-ring": lru_cache(one_way_ring),
    "strides": lru_cache(strides),
    "matchings": lru_cache(matchings),
    "blinking": lru_cache(intermittent_ring),
    "pairs": lru_cache(pairs_only),
}


def get_schedule(spec: str, nodes: int) -> Schedule:
    """Return the schedule for a topology name, which may be a test topology or a built-in one."""
    return TEST_TOPOLOGIES[spec](nodes) if spec in TEST_TOPOLOGIES else schedule(spec, nodes)
