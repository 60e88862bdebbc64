"""Tests for the spectra, spectral gaps, noise floors and effective neighbors of static and periodic mixing matrices."""

import math
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy.sparse import csr_array

from p2pfl.graphs import spectra
from p2pfl.graphs.links import count_links, diameter, finite_time_rounds, link_statistics
from p2pfl.graphs.mixing import mixing_csr, mixing_matrix
from p2pfl.graphs.named import build, schedule
from p2pfl.graphs.noise import periodic_effective_neighbors, periodic_noise_floor, simulate_noise
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.spectra import (
    effective_neighbors,
    is_doubly_stochastic,
    is_normal,
    noise_floor_from_eigenvalues,
    non_consensus_eigenvalues,
    singular_gap,
    spectral_gap,
    spectrum,
)
from p2pfl.graphs.topology import Topology

Dense = spectra.Dense


def shuffled(matrix: Dense, seed: int = 0) -> Dense:
    """Permute the nodes of a matrix, so that its eigenvalues cannot be computed with a Fourier transform."""
    order = np.random.default_rng(seed).permutation(len(matrix))
    return matrix[np.ix_(order, order)]


GAPS = {  # spectral gaps for 16, 25 and 64 nodes
    "ring": (0.050747, 0.020945, 0.003210),
    "chain": (0.012810, 0.005257, 0.000803),
    "star": (0.0625, 0.04, 0.015625),
    "complete": (1, 1, 1),
    "torus": (0.4, 0.276393, 0.117157),
    "grid": (0.131359, 0.083787, 0.032295),
    "hypercube": (0.4, None, 0.285714),
    "exponential": (0.4, 0.489139, 0.285714),
    "exponential-symmetric": (0.5, 0.610085, 0.333333),
    "tree": (0.022040, 0.013371, 0.004448),
    "barbell": (0.022685, 0.005953, 0.001786),
}


@pytest.mark.parametrize(
    ("name", "nodes", "gap"),
    [
        (name, nodes, gap)
        for name, gaps in GAPS.items()
        for nodes, gap in zip((16, 25, 64), gaps, strict=True)
        if gap is not None
    ],
)
def test_spectral_and_singular_gaps_match_reference_values(name: str, nodes: int, gap: float) -> None:
    for matrix in (mixing_csr(build(name, nodes)), mixing_matrix(build(name, nodes))):
        assert spectral_gap(matrix) == pytest.approx(gap, abs=5e-7)
        assert singular_gap(matrix) == pytest.approx(gap, abs=5e-7)  # all of these matrices are normal
    assert spectral_gap(shuffled(mixing_matrix(build(name, nodes)))) == pytest.approx(gap, abs=5e-7)


@pytest.mark.parametrize("nodes", [3, 5, 16, 25, 64])
def test_ring_spectrum_matches_closed_form(nodes: int) -> None:
    expected = np.sort(1 / 3 + 2 / 3 * np.cos(2 * np.pi * np.arange(nodes) / nodes))[::-1]
    assert np.abs(spectrum(mixing_csr(build("ring", nodes))) - expected).max() < 1e-12


@pytest.mark.parametrize("side", [3, 4, 5, 8])
def test_torus_spectrum_matches_closed_form(side: int) -> None:
    wave = np.cos(2 * np.pi * np.arange(side) / side)
    expected = np.sort((1 / 5 + 2 / 5 * (wave[:, None] + wave)).ravel())[::-1]
    assert np.abs(spectrum(mixing_csr(build("torus", side * side))) - expected).max() < 1e-12


@pytest.mark.parametrize("dimension", [1, 2, 3, 4, 6])
def test_hypercube_spectrum_matches_closed_form(dimension: int) -> None:
    expected = [1 - 2 * k / (dimension + 1) for k in range(dimension + 1) for _ in range(math.comb(dimension, k))]
    assert np.abs(spectrum(mixing_csr(build("hypercube", 2**dimension))) - expected).max() < 1e-12


@pytest.mark.parametrize("nodes", [3, 16, 64])
def test_star_spectrum_matches_closed_form(nodes: int) -> None:
    expected = [1.0, *[1 - 1 / nodes] * (nodes - 2), 0.0]
    assert np.abs(spectrum(mixing_csr(build("star", nodes))) - expected).max() < 1e-12


@pytest.mark.parametrize(("name", "nodes"), [("exponential", 25), ("torus", 36), ("hypercube", 32), ("ring", 7)])
def test_fourier_spectrum_matches_dense_eigenvalues(name: str, nodes: int) -> None:
    matrix = mixing_csr(build(name, nodes))
    assert spectra.is_translation_invariant(matrix)
    dense = shuffled(matrix.toarray())
    assert not spectra.is_translation_invariant(dense)
    fourier_values, dense_values = np.asarray(spectrum(matrix)), np.asarray(spectrum(dense))
    assert max(np.abs(dense_values - value).min() for value in fourier_values) < 1e-12
    assert max(np.abs(fourier_values - value).min() for value in dense_values) < 1e-12
    assert (fourier_values**3).sum() == pytest.approx((dense_values**3).sum(), abs=1e-10)  # checks the multiplicities


@pytest.mark.slow
@settings(max_examples=30, deadline=None)
@given(st.integers(2, 12), st.integers(0, 99))
def test_random_circulant_spectrum_matches_dense_eigenvalues(nodes: int, seed: int) -> None:
    row = np.random.default_rng(seed).random(nodes) + 0.1
    matrix = np.stack([np.roll(row, shift) for shift in range(nodes)])
    assert spectra.is_translation_invariant(matrix)
    expected = np.linalg.eigvals(matrix)
    assert max(np.abs(expected - value).min() for value in spectrum(matrix)) < 1e-9


def test_spectrum_does_not_modify_matrix() -> None:
    matrix = mixing_csr(build("complete", 2))  # all weights are 0.5
    matrix.data[0] = 0
    before = matrix.copy()
    spectrum(matrix)
    assert np.array_equal(matrix.indices, before.indices)
    assert np.array_equal(matrix.data, before.data)


EFFECTIVE_NEIGHBORS = [  # topology, nodes, effective neighbors at γ = 0.9 and at γ = 0.99
    ("ring", 16, 6.60, 13.12),
    ("star", 16, 2.32, 8.22),
    ("torus", 16, 12.23, 15.50),
    ("complete", 16, 16, 16),
    ("ring", 25, 6.63, 16.10),
    ("torus", 25, 15.39, 23.44),
    ("ring", 64, 6.63, 17.81),
    ("torus", 64, 19.11, 50.17),
    ("hypercube", 64, 29.15, 56.81),
    ("barbell", 64, 32.56, 36.86),
]


@pytest.mark.parametrize(("name", "nodes", "at_9", "at_99"), EFFECTIVE_NEIGHBORS)
def test_effective_neighbors_match_reference_values(name: str, nodes: int, at_9: float, at_99: float) -> None:
    matrix = mixing_csr(build(name, nodes))
    assert effective_neighbors(matrix, 0.9) == pytest.approx(at_9, abs=5.1e-3)
    assert effective_neighbors(matrix, 0.99) == pytest.approx(at_99, abs=5.1e-3)
    assert periodic_effective_neighbors([matrix], 0.9) == pytest.approx(at_9, abs=5.1e-3)


@pytest.mark.parametrize(
    ("name", "nodes", "floor"),
    [
        ("ring", 16, 1.47208),
        ("ring", 25, 2.583),
        ("star", 25, 10.815),
        ("torus", 25, 0.2691),
        ("chain", 25, 5.693),
        ("exponential", 25, 0.1562),
        ("complete", 25, 0),
    ],
)
def test_noise_floor_matches_reference_values(name: str, nodes: int, floor: float) -> None:
    matrix = mixing_csr(build(name, nodes))
    assert noise_floor_from_eigenvalues(spectrum(matrix)) == pytest.approx(floor, abs=5.1e-4)
    assert periodic_noise_floor([matrix]) == pytest.approx(floor, abs=5.1e-4)


@pytest.mark.slow
@settings(max_examples=25, deadline=None)
@given(st.integers(3, 14), st.integers(0, 99))
def test_eigenvalue_formulas_match_matrix_equation_on_random_graphs(nodes: int, seed: int) -> None:
    matrix = mixing_matrix(build(f"erdos-renyi:p=0.6,seed={seed}", nodes))
    values = spectrum(matrix)
    assert periodic_noise_floor([matrix]) == pytest.approx(noise_floor_from_eigenvalues(values), rel=1e-9, abs=1e-12)
    assert periodic_effective_neighbors([matrix], 0.95) == pytest.approx(effective_neighbors(matrix, 0.95), rel=1e-9)
    assert 1 - 1e-9 <= effective_neighbors(matrix, 0.95) <= nodes + 1e-9


def test_repeated_matrix_is_equivalent_to_single_matrix() -> None:
    matrix = mixing_csr(build("grid", 12))
    assert periodic_noise_floor([matrix] * 3) == pytest.approx(periodic_noise_floor([matrix]), rel=1e-12)
    assert periodic_effective_neighbors([matrix] * 2, 0.9) == pytest.approx(effective_neighbors(matrix, 0.9), rel=1e-12)
    product = np.linalg.matrix_power(matrix.toarray(), 3)
    assert spectral_gap(product, rounds=3) == pytest.approx(spectral_gap(matrix), rel=1e-9)
    assert singular_gap(product, rounds=3) == pytest.approx(singular_gap(matrix), rel=1e-9)


def test_disconnected_graph_has_zero_gap_and_infinite_noise_floor() -> None:
    disconnected = csr_array(np.kron(np.eye(2), np.full((2, 2), 0.5)))
    assert spectral_gap(disconnected) == pytest.approx(0, abs=1e-12)
    assert noise_floor_from_eigenvalues(spectrum(disconnected)) == math.inf
    assert periodic_noise_floor([disconnected]) == math.inf
    assert effective_neighbors(disconnected, 0.9) == pytest.approx(2)


def test_singular_gap_differs_from_spectral_gap_for_non_normal_matrix() -> None:
    # The average is exact after two rounds, so the non-consensus eigenvalues are 0, but one round does not contract
    # every direction.
    matrix = np.array([[0.5, 0.5, 0, 0], [0, 0, 0.5, 0.5], [0.5, 0.5, 0, 0], [0, 0, 0.5, 0.5]])
    assert is_doubly_stochastic(matrix)
    assert not is_normal(matrix)
    assert spectral_gap(matrix) > 0.999
    assert singular_gap(matrix) == pytest.approx(0, abs=1e-12)
    assert periodic_noise_floor([matrix]) == pytest.approx(0.25)  # only the last round's noise remains: ‖W − J‖²_F / n
    assert spectral_gap(matrix @ matrix, rounds=2) == 1.0


def test_row_stochastic_matrix_can_have_negative_singular_gap() -> None:
    star = np.eye(8) / 2
    star[1:, 0], star[0, :] = 0.5, 1 / 8
    assert not is_doubly_stochastic(star)
    assert singular_gap(star) < 0
    assert 0 < spectral_gap(star) < 1


def test_single_node_has_unit_gap_and_zero_noise_floor() -> None:
    matrix = mixing_csr(build("ring", 1))
    assert (
        spectral_gap(matrix),
        singular_gap(matrix),
        noise_floor_from_eigenvalues(spectrum(matrix)),
        periodic_noise_floor([matrix]),
    ) == (
        1,
        1,
        0,
        0,
    )
    assert len(non_consensus_eigenvalues(spectrum(matrix))) == 0


@pytest.mark.slow
def test_sparse_solvers_compute_gaps_of_large_matrices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spectra, "MAX_SYMMETRIC_NODES", 100)
    monkeypatch.setattr(spectra, "MAX_DENSE_NODES", 100)
    assert spectral_gap(mixing_csr(build("star", 500))) == pytest.approx(1 / 500, rel=1e-7)
    assert spectral_gap(mixing_csr(build("chain", 900))) == pytest.approx(
        2 / 3 * (1 - math.cos(math.pi / 900)), rel=1e-6
    )
    # The most negative eigenvalue determines the gap, because each half mixes almost only with the other half.
    halves = csr_array(np.kron([[0.02, 0.98], [0.98, 0.02]], mixing_matrix(build("random-regular", 60))))
    assert spectral_gap(halves) == pytest.approx(0.04, rel=1e-7)
    directed = shuffled(mixing_matrix(build("exponential", 128)))
    assert spectral_gap(csr_array(directed)) == pytest.approx(0.25, rel=1e-7)
    assert singular_gap(csr_array(directed)) == pytest.approx(0.25, rel=1e-7)
    assert not spectra.is_spectrum_tractable(csr_array(directed))


@pytest.mark.slow
def test_large_torus_spectrum_is_tractable() -> None:
    matrix = mixing_csr(build("torus", 16_384))
    assert spectral_gap(matrix) == pytest.approx(2 / 5 * (1 - math.cos(2 * math.pi / 128)), rel=1e-9)
    assert spectra.is_spectrum_tractable(matrix)


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["torus", "random-regular", "one-peer-exponential", "base:k=2"])
def test_noise_simulation_matches_exact_values(name: str) -> None:
    topology_schedule = schedule(name, 12)
    matrices = [mixing_csr(topology_schedule.at(round)) for round in range(topology_schedule.period or 0)]
    estimate = simulate_noise(topology_schedule, (0.9,), rounds=1000, burn_in=100)
    exact = periodic_noise_floor(matrices)
    assert abs(estimate.noise_floor.value - exact) < 4 * estimate.noise_floor.standard_error
    assert estimate.noise_floor.standard_error < 0.02 * exact
    neighbors = estimate.effective_neighbors[0.9]
    assert abs(neighbors.value - periodic_effective_neighbors(matrices, 0.9)) < 4 * neighbors.standard_error


@pytest.mark.slow
def test_noise_simulation_is_deterministic_for_seed() -> None:
    topology_schedule = schedule("epidemic-local:s=2", 8)
    assert simulate_noise(topology_schedule, rounds=20, seed=1) == simulate_noise(topology_schedule, rounds=20, seed=1)
    assert simulate_noise(topology_schedule, rounds=20, seed=1) != simulate_noise(topology_schedule, rounds=20, seed=2)


# Link statistics


def test_link_statistics_count_edges_degrees_and_shares() -> None:
    star = link_statistics(schedule("star", 5))
    assert (star.edges, star.degree_min, star.degree_max, star.shares, star.busiest) == (4, 1, 4, 8, 4)
    shift = link_statistics(schedule("one-peer-exponential", 8))
    assert (shift.edges, shift.degree_min, shift.degree_max, shift.shares, shift.directed) == (8, 1, 1, 8, True)
    assert link_statistics(schedule("random-matching", 9)).shares == 8  # one node is unmatched in each round


@pytest.mark.parametrize(
    ("name", "nodes", "expected"),
    [
        *(("ring", 9, 4), ("chain", 9, 8), ("star", 9, 2), ("torus", 25, 4), ("exponential", 16, 4), ("ring", 1, 0)),
        *(("one-peer-exponential", 16, 4), ("random-matching", 16, None)),
    ],
)
def test_diameter_of_named_topologies(name: str, nodes: int, expected: int | None) -> None:
    assert diameter(schedule(name, nodes)) == expected


def test_diameter_of_disconnected_and_directed_graphs() -> None:
    assert diameter(Schedule.from_topology(Topology("t", 4, ((0, 1), (2, 3))))) is None
    assert diameter(Schedule.from_topology(Topology("t", 4, ((0, 1), (1, 2), (2, 3), (3, 0)), directed=True))) == 3


@pytest.mark.parametrize(
    ("name", "nodes", "rounds"),
    [
        *(("star", 16, 2), ("hypercube", 16, 4), ("hypercube", 64, 6), ("ring", 16, 8), ("ring", 25, 12)),
        *(("complete", 9, 1), ("torus", 16, 4), ("torus", 25, 5), ("torus", 64, 12), ("exponential", 16, None)),
    ],
)
def test_finite_time_rounds_match_reference_values(name: str, nodes: int, rounds: int | None) -> None:
    assert finite_time_rounds(build(name, nodes)) == rounds


def test_translation_check_rejects_wrong_shapes_early(monkeypatch: pytest.MonkeyPatch) -> None:
    # The torus is translation invariant only as a 60 x 84 array. Every other factorization is rejected without reading
    # the full matrix.
    matrix = mixing_csr(build("torus:rows=60", 5040))
    outcomes: list[bool] = []
    original = spectra._rows_are_translates

    def record_outcome(*arguments: Any) -> bool:
        outcomes.append(original(*arguments))
        return outcomes[-1]

    monkeypatch.setattr(spectra, "_rows_are_translates", record_outcome)
    assert spectra.is_translation_invariant(matrix)
    assert outcomes.count(True) == 1
    assert len(outcomes) > 20


def test_one_modified_row_breaks_translation_invariance() -> None:
    matrix = mixing_csr(build("ring", 64)).copy()
    matrix.data[3 * 17 : 3 * 18] = 0.5, 0.2, 0.3
    assert not spectra.is_translation_invariant(matrix)


def test_count_links_accepts_generator_of_rounds() -> None:
    base_schedule = schedule("base", 25)
    assert count_links(base_schedule.at(round) for round in range(base_schedule.period or 0)) == link_statistics(
        base_schedule
    )
