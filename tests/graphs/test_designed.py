"""Tests for the topology that is designed from label counts, and for the neighborhood skew."""

import numpy as np
import pytest

from p2pfl.errors import TopologyError
from p2pfl.graphs.mixing import mixing_csr
from p2pfl.schedules import Schedule, neighborhood_skew, schedule, stl_fw


@pytest.mark.parametrize(("nodes", "k"), [(1, 2), (2, 5), (12, 2), (30, 3), (40, 10)])
def test_design_is_connected_doubly_stochastic_and_within_the_degree(nodes, k):
    counts = np.random.default_rng(nodes).multinomial(3, np.ones(6) / 6, nodes)
    graph = stl_fw(counts, k)
    matrix = mixing_csr(graph).toarray()
    assert graph.connected
    assert max(graph.degrees.max(), graph.out_degrees.max()) <= k
    assert matrix.min() > -1e-12
    assert np.concatenate([matrix.sum(axis=0), matrix.sum(axis=1)]) == pytest.approx(1, abs=1e-12)
    assert graph == stl_fw(counts, k)


def test_one_class_per_peer_gives_every_neighborhood_each_class_once():
    counts = np.eye(5)[np.arange(30) % 5]
    assert mixing_csr(stl_fw(counts, k=4)) @ counts == pytest.approx(np.full((30, 5), 0.2), abs=1e-3)


def test_design_is_connected_even_if_separate_groups_are_balanced():
    assert all(stl_fw(np.eye(3)[np.arange(6) % 3], k=2, seed=seed).connected for seed in range(20))


def test_neighborhood_skew_has_closed_forms():
    counts = np.eye(4) * [1, 2, 3, 4]
    assert neighborhood_skew(schedule("complete", 4), counts) == pytest.approx(0)
    assert neighborhood_skew(schedule("ring", 4), counts) == pytest.approx(1 / 4)  # one class of four is missing
    assert neighborhood_skew(Schedule.from_topology(stl_fw(counts, k=3)), counts) == pytest.approx(0)


@pytest.mark.parametrize(("counts", "k"), [([[1, 0], [0, 0]], 2), ([1, 2], 2), (np.eye(3), 1), (np.ones((5001, 2)), 2)])
def test_invalid_input_is_rejected(counts, k):
    with pytest.raises(TopologyError):
        stl_fw(counts, k)
