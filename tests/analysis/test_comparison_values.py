"""Tests the values that `analyze` shows for comparison, on live runs with unequal sites."""

import numpy as np
import pytest
from safetensors.numpy import save_file
from torch import nn

import p2pfl
from p2pfl.analysis import measures, overview
from p2pfl.analysis.loading.find import find_runs
from p2pfl.analysis.loading.interface import members
from tests.support.live_folders import MESSAGE_BYTES, SITES, write_live_run

pytestmark = pytest.mark.slow


def summarize(folders):
    (run,) = find_runs(folders)
    return overview.summarize_run(run, measures.curves(run))


def test_sizes_labels_and_baseline_describe_all_sites_or_none(tmp_path):
    folders = write_live_run(tmp_path)
    whole = summarize(folders)
    counts = np.array(list(SITES.values()))
    sizes = counts.sum(axis=1)
    assert whole["heterogeneity"]["gini"] == pytest.approx(abs(sizes - sizes[:, None]).sum() / (2 * 3 * sizes.sum()))
    skew = abs(counts / sizes[:, None] - counts.sum(axis=0) / sizes.sum()).sum(axis=1) / 2
    assert whole["heterogeneity"]["total_variation"] == pytest.approx(skew.mean())
    assert whole["references"] == {"alone": pytest.approx((0.1 + 0.2 + 0.3) / 3)}
    assert summarize(folders[:2])["heterogeneity"] is None


@pytest.mark.sampled(1)
@pytest.mark.parametrize("measured", [1, 3])
def test_expected_traffic_covers_the_measured_peers_and_their_changing_neighbors(tmp_path, measured):
    folders = write_live_run(tmp_path, present={"carol": range(4, 6)})
    volume = summarize(folders[:measured])["volume"]
    messages = {1: 4 * 1 + 2 * 2, 3: 4 * 2 + 2 * 6}[measured]
    assert volume["total"] == messages * MESSAGE_BYTES
    assert volume["per_peer"] == pytest.approx(messages * MESSAGE_BYTES / measured)
    assert volume["analytic_per_round"] == pytest.approx(messages * MESSAGE_BYTES / 6)


def test_late_peer_is_a_member_and_has_no_costs_before_it_joins(tmp_path):
    folders = write_live_run(tmp_path, present={"carol": range(4, 6)})
    assert members(p2pfl.load_run(folders[0])) == tuple(SITES)
    (run,) = find_runs(folders)
    curve = measures.curves(run)
    assert curve["steps"].tolist() == [5, 10, 15, 20, 25, 30]
    assert (curve["bytes"] / MESSAGE_BYTES).tolist() == [1, 2, 3, 4, 6, 8]
    assert overview.summarize_run(run, curve)["predicted"]["consensus_distance"] is None


@pytest.mark.sampled(1)
@pytest.mark.parametrize("rounds", [(4, 5), (0, 1, 4, 5), (0, 1)], ids=["joins", "restarts", "leaves"])
def test_time_axis_counts_a_peer_only_from_when_it_took_part(tmp_path, rounds):
    (run,) = find_runs(write_live_run(tmp_path, present={"carol": rounds}))
    curve = measures.curves(run)
    assert curve["evaluated_at_s"].tolist() == curve["wall_s"].tolist() == [2, 4, 6, 8, 10, 12]
    assert curve["latest_train_loss"].tolist() == pytest.approx(curve["train_loss"].tolist())


def test_predictions_use_the_weights_of_unequal_sites(tmp_path):
    folders = write_live_run(tmp_path, weighting="examples")
    sizes = np.array(list(SITES.values())).sum(axis=1)
    matrix = np.minimum(1, sizes / sizes[:, None]) / 3  # Metropolis-Hastings weights for a complete graph
    matrix += np.diag(1 - matrix.sum(axis=1))
    predicted = summarize(folders)["predicted"]
    assert predicted["spectral_gap"] == pytest.approx(1 - np.sort(abs(np.linalg.eigvals(matrix)))[-2])
    assert predicted["contraction"]["most"] == pytest.approx(np.linalg.norm(matrix - matrix.mean(axis=0), 2) ** 2)
    assert predicted["singular_gap"] == pytest.approx(1 - np.linalg.norm(matrix - matrix.mean(axis=0), 2))
    assert summarize(folders[:1])["predicted"]["spectral_gap"] is None


def test_exact_average_predicts_zeros_without_rounding_errors(tmp_path):
    predicted = summarize(write_live_run(tmp_path, weighting="examples", exact_average=True))["predicted"]
    assert (predicted["noise_floor"], predicted["consensus_distance"], predicted["implied_drift"]) == (0, 0, None)
    assert set(predicted["contraction"].values()) == {0}


def test_compressed_run_has_no_expected_traffic_or_distance(tmp_path):
    summary = summarize(write_live_run(tmp_path, compressor="quantize:bits=8"))
    assert summary["volume"]["analytic_per_round"] is None
    assert (summary["predicted"]["contraction"], summary["predicted"]["consensus_distance"]) == (None, None)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("settings", "distance"),
    [({}, 2 / 3 + 200 / 3), ({"share": "body"}, 2 / 3), ({"weighting": "examples", "common_model": True}, None)],
)
def test_distance_of_saved_models_excludes_local_layers_and_a_common_model(tmp_path, settings, distance):
    folders = write_live_run(tmp_path, **settings)
    for index, folder in enumerate(folders):
        (folder / "models").mkdir()
        tensors = {"body": np.float32([index]), "head": np.float32([10 * index])}
        save_file(tensors, folder / "models" / f"{folder.name}.safetensors")
    assert summarize(folders)["consensus_distance"] == pytest.approx(distance)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("size", "is_sent_whole"), [(5, True), (500, False)])
def test_expected_traffic_of_an_earlier_release_comes_from_its_model_file(tmp_path, size, is_sent_whole):
    folder = write_live_run(tmp_path, compressor="quantize:bits=8")[0]  # which records no message size
    recipe = folder / "recipe.toml"
    recipe.write_text(recipe.read_text(encoding="utf-8").replace('"quantize:bits=8"', '"none"'), encoding="utf-8")
    file = folder / "models" / "alice.safetensors"
    file.parent.mkdir()
    save_file({"weight": np.zeros(size, np.float32)}, file)
    expected = 2 * file.stat().st_size if is_sent_whole else None
    assert summarize([folder])["volume"]["analytic_per_round"] == expected


def with_frozen_layer():
    return nn.Sequential(nn.Linear(2, 8).requires_grad_(False), nn.Linear(8, 2))


@pytest.mark.exhaustive
@pytest.mark.parametrize("engine", ["matrix", "event"])
@pytest.mark.parametrize(
    "settings",
    [
        {"model": with_frozen_layer},
        {"model": lambda: nn.Sequential(nn.Linear(2, 8), nn.Linear(8, 2)), "share": "0.*"},
        {"algorithm": "gradient-tracking"},
        {"overlap": True},
        {"model": lambda: nn.Sequential(nn.Linear(2, 450_000), nn.Linear(450_000, 2)), "topology": "complete"},
    ],
    ids=["frozen", "partly-shared", "two-vectors", "overlap", "slices"],
)
def test_expected_traffic_equals_that_of_a_simulation(engine, settings):
    inputs = np.random.default_rng(0).standard_normal((16, 2), dtype=np.float32)
    data = (inputs, (inputs[:, 0] > 0).astype(np.int64))
    run = p2pfl.simulate(
        **{"model": "logistic"} | settings, train=data, test=data, peers=4, rounds=2, steps=1, lr=1e-6, engine=engine
    )
    assert measures.volume(run).analytic_per_round == pytest.approx(run.summary["bytes_sent"] / 2, rel=1e-4)
