"""Tests for the information that a topology leaks, against hand-computed values and a brute-force reference."""

import json
import math
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from typer.testing import CliRunner

from p2pfl.cli.app import app
from p2pfl.graphs.mixing import mixing_matrix
from p2pfl.graphs.named import schedule
from p2pfl.privacy.leakage import compute_leakage, pairwise_epsilon


def brute_force_leakage(name: str, peers: int, rounds: int, sums: bool) -> np.ndarray:
    """Compute leakage from the pseudoinverse of all observations. Numerically accurate for only a few rounds."""
    topology = schedule(name, peers)
    recovered = np.eye(peers)
    for observer in range(peers):
        rows, power = [np.eye(peers)[observer]], np.eye(peers)
        for round in range(rounds):
            matrix = mixing_matrix(topology.at(round))
            sources = [j for j in range(peers) if j != observer and matrix[observer, j]]
            if sums:
                rows.append(sum(matrix[observer, j] * power[j] for j in sources))
            else:
                rows += [power[j] for j in sources]
            power = matrix @ power
        observations = np.array(rows)
        projection = np.linalg.pinv(observations, rcond=1e-9) @ observations
        recovered[observer] = np.diag(projection)
    return recovered


def test_plain_ring_of_16_leaks_all_values_in_8_rounds() -> None:
    leakage = compute_leakage(schedule("ring", 16), 8, sums=False)
    assert leakage.recovered.min() > 1 - 1e-9
    assert leakage.known[-1] == 1.0
    assert leakage.known[6] < 1.0
    assert leakage.known[0] == pytest.approx(2 / 15)


def test_sums_limit_first_round_leakage_to_inverse_degree() -> None:
    for name, degree in (("ring", 2), ("torus", 4), ("complete", 15)):
        leakage = compute_leakage(schedule(name, 16), 1, sums=True)
        assert leakage.worst[0] == pytest.approx(1 / degree)
        assert leakage.known[0] == 0.0


def test_sums_on_complete_graph_leak_no_more_over_time() -> None:
    leakage = compute_leakage(schedule("complete", 16), 50, sums=True)
    off_diagonal = leakage.recovered[~np.eye(16, dtype=bool)]
    assert off_diagonal.min() == pytest.approx(1 / 15)
    assert off_diagonal.max() == pytest.approx(1 / 15)


@pytest.mark.slow
def test_sums_on_ring_never_separate_equidistant_peers() -> None:
    """A ring is symmetric, so contributions from the left and from the right cannot be distinguished."""
    leakage = compute_leakage(schedule("ring", 16), 100, sums=True)
    assert leakage.recovered[0, 8] == pytest.approx(1.0)  # the opposite peer is the only one at its distance
    assert leakage.recovered[0, [1, 3, 7, 15]] == pytest.approx([0.5] * 4)


@pytest.mark.slow
@pytest.mark.parametrize("sums", [False, True])
@pytest.mark.parametrize(
    ("name", "peers"),
    [("ring", 7), ("star", 6), ("torus", 9), ("exponential", 8), ("one-peer-exponential", 8), ("random-matching", 6)],
)
def test_leakage_matches_projection_onto_observations(name: str, peers: int, sums: bool) -> None:
    for rounds in (1, 2, 4):
        recovered = compute_leakage(schedule(name, peers), rounds, sums=sums).recovered
        assert recovered == pytest.approx(brute_force_leakage(name, peers, rounds, sums), abs=1e-6)


@pytest.mark.exhaustive
@given(st.integers(0, 50), st.integers(1, 6))
@settings(max_examples=20, deadline=None)
def test_leakage_grows_with_rounds_and_shrinks_with_sums(seed: int, rounds: int) -> None:
    topology = schedule(f"random-regular:k=3,seed={seed}", 10)
    plain, longer = compute_leakage(topology, rounds, sums=False), compute_leakage(topology, rounds + 1, sums=False)
    summed = compute_leakage(topology, rounds, sums=True)
    assert np.all(longer.recovered >= plain.recovered - 1e-9)
    assert np.all(summed.recovered <= plain.recovered + 1e-9)
    assert np.all(np.diff(plain.mean) >= -1e-12)


def test_leakage_matches_privacy_loss_of_gaussian_mechanism() -> None:
    """Compare two datasets that differ in one value, when each peer adds independent noise."""
    topology, noise = schedule("ring", 6), 0.7
    matrix = mixing_matrix(topology.at(0))
    power, rows = np.eye(6), []
    for _ in range(2):
        rows += [power[1], power[5]]
        power = matrix @ power
    observations = np.delete(np.array(rows), 0, axis=1)  # the observer subtracts its own value
    covariance = noise**2 * observations @ observations.T
    recovered = compute_leakage(topology, 2, sums=False).recovered[0]
    for peer in range(1, 6):
        shift = observations[:, peer - 1]
        squared_distance = shift @ np.linalg.pinv(covariance, rcond=1e-9) @ shift
        assert squared_distance == pytest.approx(recovered[peer] / noise**2, abs=1e-9)


def test_pairwise_epsilon_is_exact_for_single_gaussian_release() -> None:
    # With noise 1 and epsilon 1, delta is Phi(-0.5) - e * Phi(-1.5) = 0.126937.
    assert pairwise_epsilon(1.0, 1.0, 0.12693673750664) == pytest.approx(1.0, abs=1e-6)
    assert pairwise_epsilon(0.25, 0.5, 0.12693673750664) == pytest.approx(1.0, abs=1e-6)
    assert pairwise_epsilon(0.0, 1.0, 1e-5) == 0.0
    assert pairwise_epsilon(1e-9, 1.0, 1e-2) == 0.0
    assert math.isfinite(pairwise_epsilon(1.0, 0.01, 1e-5))


def test_zero_rounds_are_rejected() -> None:
    with pytest.raises(ValueError, match="at least one round"):
        compute_leakage(schedule("ring", 4), 0, sums=False)


@pytest.mark.sampled(2)
class TestCommand:
    @pytest.mark.exhaustive
    def test_leakage_outputs_table_plot_and_json(self, tmp_path: Path) -> None:
        plot = tmp_path / "leakage.png"
        arguments = ["topology", "leakage", "ring", "--peers", "16", "--rounds", "8"]
        result = CliRunner().invoke(app, [*arguments, "--plot", str(plot)])
        assert result.exit_code == 0
        assert plot.stat().st_size > 10_000
        for part in ("hops", "plain", "sums", "all values recovered exactly"):
            assert part in result.stdout
        output = json.loads(CliRunner().invoke(app, [*arguments, "--noise", "2", "--json"]).stdout)
        assert output["plain"]["known"][-1] == 1.0
        assert output["sums"]["worst"][0] == pytest.approx(0.5)
        assert len(output["plain"]["recovered"]) == 16
        assert output["plain"]["epsilon"]["worst"] == pytest.approx(output["local_epsilon"])
        assert output["sums"]["epsilon"]["mean"] < output["plain"]["epsilon"]["mean"]
        assert [row["hops"] for row in output["by_hops"]] == list(range(1, 9))

    @pytest.mark.parametrize(
        ("options", "expected"),
        [
            (["--rounds", "0"], "greater than or equal to 1"),
            (["--noise", "0"], "greater than 0"),
            (["--delta", "1"], "less than 1"),
        ],
    )
    def test_out_of_range_options_are_rejected(self, options: list[str], expected: str) -> None:
        result = CliRunner().invoke(app, ["topology", "leakage", "ring", "--peers", "8", *options])
        assert result.exit_code != 0
        assert expected in result.stderr + str(result.exception)
