"""Tests for the positions of peers in the network graph."""

import math

import pytest

from p2pfl.graphs import named
from p2pfl.graphs.topology import Topology
from p2pfl.page.runs.layout import Position, layout


def positions_of(spec: str, nodes: int, before: list[Position | None] | None = None) -> list[Position]:
    return layout(named.build(spec, nodes), before or [])


def distance(first: Position, second: Position) -> float:
    return math.dist(first, second)


def test_ring_runs_clockwise_from_top() -> None:
    assert positions_of("ring", 4) == [(0.5, 0.0), (1.0, 0.5), (0.5, 1.0), (0.0, 0.5)]


def test_single_peer_is_centered() -> None:
    assert positions_of("ring", 1) == [(0.5, 0.5)]


def test_grid_fills_rows_from_top() -> None:
    assert positions_of("grid", 4) == [(0.0, 0.0), (1.0, 0.0), (0.0, 1.0), (1.0, 1.0)]


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [4, 6, 16])
@pytest.mark.parametrize("spec", ["ring", "chain", "star", "complete", "grid", "tree", "barbell", "random-matching"])
def test_positions_are_in_unit_square_and_do_not_overlap(spec: str, nodes: int) -> None:
    positions = positions_of(spec, nodes)
    assert len(positions) == nodes
    assert all(0 <= x <= 1 and 0 <= y <= 1 for x, y in positions)
    assert all(distance(a, b) > 0.05 for i, a in enumerate(positions) for b in positions[:i])


@pytest.mark.slow
@pytest.mark.parametrize("spec", ["ring", "chain", "star", "complete", "small-world", "exponential"])
def test_large_graph_is_spread_out(spec: str) -> None:
    positions = positions_of(spec, 300)
    nearest = [min(distance(positions[i], b) for j, b in enumerate(positions) if i != j) for i in range(0, 300, 7)]
    assert sorted(nearest)[len(nearest) // 2] > 2 * math.pi * 0.5 / 300  # the spacing of peers on a circle


def test_neighbors_are_closer_than_average_pair() -> None:
    topology = named.build("small-world", 60)
    positions = layout(topology)
    edge_lengths = [distance(positions[i], positions[j]) for i, j in topology.edges]
    pair_distances = [distance(a, b) for i, a in enumerate(positions) for b in positions[:i]]
    assert sum(edge_lengths) / len(edge_lengths) < 0.5 * sum(pair_distances) / len(pair_distances)


@pytest.mark.parametrize("spec", ["ring", "random-regular:k=4", "tree"])
def test_existing_peers_barely_move_when_peer_joins(spec: str) -> None:
    before = positions_of(spec, 20)
    edges = [*named.build(spec, 20).edges, (3, 20), (8, 20)]
    after = layout(Topology(spec, 21, edges), [*before, None])
    assert sum(map(distance, before, after, strict=False)) / 20 < 0.1
    assert all(distance(after[20], other) > 0.02 for other in after[:20])


def test_disconnected_components_are_separated() -> None:
    positions = layout(Topology("graph", 6, [(0, 1), (1, 2), (0, 2), (3, 4), (4, 5), (3, 5)]))
    assert min(distance(positions[i], positions[j]) for i in (0, 1, 2) for j in (3, 4, 5)) > distance(
        positions[0], positions[1]
    )
