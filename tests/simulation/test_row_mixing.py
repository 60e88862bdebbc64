"""Tests that every implementation of row mixing equals the product of the mixing matrix and the rows."""

import networkx as nx
import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.graphs.mixing import mixing_csr, mixing_matrix
from p2pfl.graphs.topology import Topology
from p2pfl.simulation.mixing.gpu_rows import GpuWeights
from p2pfl.simulation.mixing.row_mixing import MixingMatrix, mean_and_spread

GRAPHS = {
    "ring": nx.cycle_graph(12),
    "star": nx.star_graph(11),
    "complete": nx.complete_graph(12),  # dense
    "barbell": nx.barbell_graph(6, 0),  # dense, and irregular
    "isolated-nodes": nx.disjoint_union(nx.path_graph(3), nx.empty_graph(9)),
}


def random_rows(nodes: int, size: int, offset: float = 0.0) -> torch.Tensor:
    return torch.rand(nodes, size, generator=torch.Generator().manual_seed(4), dtype=torch.float64) + offset


@pytest.mark.parametrize("graph", GRAPHS)
@pytest.mark.parametrize("size", [3, 9000])
def test_mix_equals_mixing_matrix_product(graph: str, size: int) -> None:
    topology = Topology.from_networkx(GRAPHS[graph], graph)
    rows, out = random_rows(12, size), torch.zeros(12, size, dtype=torch.float64)
    mixing = MixingMatrix(topology, torch.float64)
    for start, end in ((0, 5), (5, 6), (6, 12)):
        mixing.mix(rows, out, start, end)
    np.testing.assert_allclose(out, mixing_matrix(topology) @ rows.numpy(), rtol=1e-14)


@pytest.mark.parametrize("graph", GRAPHS)
@pytest.mark.parametrize("size", [3, 9000])
def test_distances_are_mean_squared_distances_to_in_neighbors(graph: str, size: int) -> None:
    topology = Topology.from_networkx(GRAPHS[graph], graph)
    rows = random_rows(12, size, offset=1000.0)  # far from 0 but close to each other, like trained models
    mixing = MixingMatrix(topology, torch.float64)
    distances = np.concatenate([mixing.distances(rows, 0, 7), mixing.distances(rows, 7, 12)])
    for node in range(12):
        sources = list(topology.sources(node))
        expected = (rows[sources] - rows[node]).square().sum(dim=1).mean() if sources else torch.tensor(np.nan)
        assert distances[node] == pytest.approx(float(expected), rel=1e-9, nan_ok=True)


@pytest.mark.parametrize("nodes", [9, 25, 130])
def test_aligned_ranges_start_on_block_boundaries_and_cover_all_rows(nodes: int) -> None:
    mixing = MixingMatrix(Topology.from_networkx(nx.complete_graph(nodes), "complete"), torch.float32)
    for num_chunks in (1, 2, 3, 8, nodes):
        ends = np.linspace(0, nodes, num_chunks + 1).astype(int).tolist()
        ranges = [mixing.align_range(*ends[index : index + 2]) for index in range(num_chunks)]
        assert [row for start, end in ranges for row in range(start, end)] == list(range(nodes))
        assert {start % min(64, max(8, nodes // 8)) for start, end in ranges if start < end} == {0}


def test_chunked_distances_match_single_pass() -> None:
    mixing = MixingMatrix(Topology.from_networkx(nx.complete_graph(24), "complete"), torch.float64)
    rows = random_rows(24, 400, offset=1000.0)
    centered, expected = mixing.center_rows(rows), mixing.distances(rows, 0, 24)
    chunks = [mixing.distances(rows, start, start + 8, centered) for start in (0, 8, 16)]
    assert np.concatenate(chunks).tolist() == expected.tolist()
    assert MixingMatrix(Topology.from_networkx(nx.cycle_graph(24), "ring"), torch.float64).center_rows(rows) is None


@pytest.mark.parametrize("is_dense", [False, True])
def test_gpu_product_matches_scipy_and_keeps_nan_among_neighbors(is_dense: bool) -> None:
    weights = mixing_csr(Topology.from_networkx(GRAPHS["star"], "star"))
    rows = random_rows(12, 40)
    on_gpu = GpuWeights(weights, is_dense, rows.device)
    torch.testing.assert_close(on_gpu.times(rows).numpy(), weights @ rows.numpy())
    rows[5] = torch.nan
    torch.testing.assert_close(on_gpu.times(rows).numpy(), weights @ rows.numpy(), equal_nan=True)


def test_directed_weights_are_indexed_by_receiver() -> None:
    topology = Topology("arrows", 3, ((0, 1), (1, 2), (2, 0)), directed=True)
    rows, out = torch.eye(3, dtype=torch.float64), torch.zeros(3, 3, dtype=torch.float64)
    MixingMatrix(topology, torch.float64).mix(rows, out, 0, 3)
    assert out.tolist() == [[0.5, 0.0, 0.5], [0.5, 0.5, 0.0], [0.0, 0.5, 0.5]]


@pytest.mark.slow
@settings(deadline=None, max_examples=30)
@given(nodes=st.integers(1, 40), size=st.integers(1, 300), cut=st.floats(0, 1))
def test_mean_and_spread_match_numpy(nodes: int, size: int, cut: float) -> None:
    rows, mean = random_rows(nodes, size), torch.zeros(size, dtype=torch.float64)
    split_index = int(cut * size)
    parts = [mean_and_spread(rows, mean, start, end) for start, end in ((0, split_index), (split_index, size))]
    spread, norm = np.sum(parts, axis=0)
    expected = rows.numpy().mean(axis=0)
    np.testing.assert_allclose(mean, expected, rtol=1e-13)
    assert spread == pytest.approx(((rows.numpy() - expected) ** 2).sum(), rel=1e-10, abs=1e-25)
    assert norm == pytest.approx((expected**2).sum(), rel=1e-12)


@pytest.mark.parametrize("value", [1e8, 1e30, np.inf, np.nan])
@pytest.mark.parametrize("gap", [0, 1000])
def test_diverged_row_affects_only_its_neighbors_on_dense_graph(value: float, gap: float) -> None:
    topology = Topology.from_networkx(nx.barbell_graph(20, 0), "barbell")
    rows = random_rows(40, 300).float()
    rows[:20] += gap  # two tight clusters
    expected_rows = mixing_matrix(topology) @ rows.numpy()
    rows[0] = value
    mixing = MixingMatrix(topology, torch.float32)
    assert mixing.center_rows(rows) is not None
    expected = [(rows[list(topology.sources(i))].double() - rows[i]).square().sum(1).mean() for i in range(20, 40)]
    np.testing.assert_allclose(mixing.distances(rows, 0, 40)[20:], expected, rtol=1e-4)
    mixed = torch.empty_like(rows)
    mixing.mix(rows, mixed, 0, 40)
    np.testing.assert_allclose(mixed[20:], expected_rows[20:], rtol=1e-5)
