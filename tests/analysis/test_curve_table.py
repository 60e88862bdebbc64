"""Tests for `load_curves`, against the known values of written runs."""

from dataclasses import replace

import pandas as pd
import pytest

import p2pfl
from p2pfl.errors import DataError, UsageError
from tests.support.live_folders import MESSAGE_BYTES, write_live_run
from tests.support.messages import mentions, naming
from tests.support.synthetic_runs import synthetic_run

TINY = {"data": "quadratic", "peers": 3, "rounds": 2, "steps": 1}


def test_live_folders_and_a_run_in_memory_share_names_and_round_numbers(tmp_path):
    simulated = synthetic_run("ring", peers=3, rounds=2, seed=7, steps=3)
    curves = p2pfl.load_curves(write_live_run(tmp_path), simulated)
    labels = curves.loc[:, :"mode"].drop_duplicates().to_dict("list")
    assert labels == {
        "run": [str(tmp_path / "alice"), "in memory 1"],
        "topology": ["complete", "ring"],
        "rounds": [6, 2],
        "steps": [0, 3],
        "seed": [0, 7],
        "mode": ["live", "simulation"],
    }
    assert curves["round"].tolist() == [1, 2, 3, 4, 5, 6, 1, 2]
    assert curves["cumulative_steps"].tolist() == [5, 10, 15, 20, 25, 30, 3, 6]
    means = simulated.metrics["test_accuracy"].to_numpy().reshape(2, 3).mean(axis=1)
    assert curves["accuracy"].tolist() == pytest.approx([0.2, 0.3, 0.4, 0.5, 0.6, 0.7, *means])


@pytest.mark.slow
def test_rows_of_a_peer_have_its_own_scores_and_cumulative_costs(tmp_path):
    folders = write_live_run(tmp_path, present={"bob": range(2, 6)})
    curves = p2pfl.load_curves(map(p2pfl.load_run, folders), per_peer=True)
    bob = curves[curves["peer"] == "bob"]
    assert bob["round"].tolist() == [3, 4, 5, 6]
    assert bob["accuracy"].tolist() == pytest.approx([0.4, 0.5, 0.6, 0.7])
    assert bob["cumulative_steps"].tolist() == [5, 10, 15, 20]
    assert bob["bytes"].tolist() == [2 * MESSAGE_BYTES * rounds for rounds in (1, 2, 3, 4)]
    assert bob["wall_s"].tolist() == [6, 8, 10, 12]


@pytest.mark.slow
def test_missing_records_are_named_and_unrecorded_settings_are_empty(tmp_path):
    carol = write_live_run(tmp_path)[2]
    with pytest.warns(UserWarning, match=naming("alice and bob")):
        curves = p2pfl.load_curves(carol, synthetic_run(rounds=1, data="digits"))
    assert curves["missing_records"].unique().tolist() == ["alice, bob", ""]
    assert curves["data"].isna().tolist() == 6 * [True] + [False]


@pytest.mark.slow
def test_failed_runs_are_named_and_baselines_are_loaded_on_request(tmp_path):
    grid = {"topology": ["ring", "hypercube"]}  # a hypercube cannot have three peers
    table = p2pfl.sweep(TINY, grid, out=tmp_path, workers=1, references=["alone"])
    with pytest.warns(UserWarning, match=naming("topology=hypercube")):
        curves = p2pfl.load_curves(tmp_path, table["folder"][0])
    assert curves[["topology", "round"]].to_numpy().tolist() == [["ring", 1], ["ring", 2]]
    with pytest.warns(UserWarning, match="Failed") as warned:
        curves = p2pfl.load_curves(table, tmp_path / "references")
    assert mentions(str(warned[0].message), table["folder"][1])
    assert curves["algorithm"].tolist() == ["gossip", "gossip", "alone", "alone"]


@pytest.mark.slow
@pytest.mark.parametrize("per_peer", [False, True])
def test_custom_metric_does_not_replace_a_setting(per_peer):
    runs = [synthetic_run(peers=3, rounds=1, lr=lr) for lr in (0.1, 0.2)]
    curves = p2pfl.load_curves([replace(run, metrics=run.metrics.assign(lr=9.0)) for run in runs], per_peer=per_peer)
    assert curves[["lr", "metric_lr"]].drop_duplicates().to_numpy().tolist() == [[0.1, 9], [0.2, 9]]


@pytest.mark.slow
def test_unusable_sources_are_rejected_or_named():
    for source in ([], 3, pd.DataFrame({"accuracy": [1]})):
        with pytest.raises(UsageError, match="folder"):
            p2pfl.load_curves(source)
    run = synthetic_run(rounds=1)
    empty = replace(run, metrics=run.metrics[:0])
    with pytest.warns(UserWarning, match=naming("in memory 2", "no round")):
        assert len(p2pfl.load_curves(run, empty, run)) == 1
    with pytest.raises(DataError):
        p2pfl.load_curves(empty)
