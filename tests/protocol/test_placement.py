"""Tests for assigning topology positions when some members cannot connect to each other."""

import random
import sys
from itertools import combinations

import pytest

from p2pfl.graphs.named import schedule
from p2pfl.graphs.topology import Topology
from p2pfl.protocol.rounds.placement import (
    best_order,
    choose_placement,
    connected_groups,
    order_from_placement,
    relabel_nodes,
    without_edges,
)
from p2pfl.types import PeerId


def unreachable_peers(order: str) -> dict[PeerId, frozenset[PeerId]]:
    """Return the peers that each peer cannot reach. Subnets `a` and `b` are disconnected, but only `a` reports it."""
    subnet_b = frozenset(PeerId(str(i)) for i, subnet in enumerate(order) if subnet == "b")
    return {PeerId(str(i)): subnet_b for i, subnet in enumerate(order) if subnet == "a"}


@pytest.mark.parametrize(
    ("topology", "order", "best", "group_count"),
    [
        ("ring", "aabb", (), 2),  # no peer bridges the subnets
        ("ring", "daabb", (), 1),  # one missing edge leaves a chain
        ("ring", "dabab", (1, 3, 0, 2, 4), 1),
        ("chain", "abdab", (0, 3, 2, 1, 4), 1),
        ("star", "aadbb", (2, 3, 4, 0, 1), 1),
        ("complete", "abdab", (), 1),
    ],
)
def test_members_are_reordered_only_if_connectivity_improves(
    topology: str, order: str, best: tuple[int, ...], group_count: int
) -> None:
    members = [PeerId(str(i)) for i in range(len(order))]
    graph = schedule(topology, len(order)).at(0)
    assert best_order([graph], members, unreachable_peers(order)) == best
    placed = relabel_nodes(graph, best) if best else graph
    assert len(connected_groups([placed], members, unreachable_peers(order))) == group_count


@pytest.mark.parametrize("seed", range(5))
def test_connected_groups_are_the_components_and_need_no_scipy(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """A peer computes the groups on its event loop in the middle of a run, where an import would block it."""
    members = [PeerId(str(i)) for i in range(20)]
    edges = random.Random(seed).sample(list(combinations(range(20), 2)), 20)
    topologies = [Topology("first", 20, edges[:10]), Topology("second", 20, edges[10:])]
    unreachable = {members[0]: frozenset(members[1:]), members[9]: frozenset(members[:9])}
    expected = Topology("usable", 20, [(i, j) for i, j in edges if i != 0 and j != 9]).components
    monkeypatch.setitem(sys.modules, "scipy.sparse", None)
    assert connected_groups(topologies, members, unreachable) == expected


def test_relabeled_topology_keeps_its_weights() -> None:
    weights = [(0, 0, 0.9), (0, 1, 0.1), (1, 0, 0.1), (1, 1, 0.6), (1, 2, 0.3), (2, 1, 0.3), (2, 2, 0.7)]
    original = Topology("mine", 3, [(0, 1), (1, 2)], weights=weights)
    relabeled = relabel_nodes(original, (2, 0, 1))
    assert relabeled.edges == ((0, 1), (0, 2))
    assert relabeled.incoming_weights(0) == {1: 0.3, 2: 0.1}
    assert relabeled.incoming_weights(2) == {0: 0.1}


def test_weight_of_removed_edge_goes_to_its_endpoints() -> None:
    original = Topology(
        "mine",
        3,
        [(0, 1), (1, 2)],
        weights=[(0, 0, 0.9), (0, 1, 0.1), (1, 0, 0.1), (1, 1, 0.6), (1, 2, 0.3), (2, 1, 0.3), (2, 2, 0.7)],
    )
    reduced = without_edges(original, frozenset({(1, 2)}))
    assert reduced.edges == ((0, 1),)
    assert reduced.weights == ((0, 0, 0.9), (0, 1, 0.1), (1, 0, 0.1), (1, 1, pytest.approx(0.9)), (2, 2, 1.0))


def test_late_joiners_are_placed_last() -> None:
    assert order_from_placement(["0", "1", "2", "3"], ["2", "0"]) == (2, 0, 1, 3)


def test_placement_follows_seats_if_all_peers_connect() -> None:
    members = [(PeerId(str(i)), str(i)) for i in range(4)]
    assert choose_placement(schedule("ring", 4).at, members, {PeerId("0"): frozenset()}) == ()
