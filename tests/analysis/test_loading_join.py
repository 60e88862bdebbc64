"""Tests for joining the folders that the live peers of one run wrote into a single run."""

import json
from pathlib import Path

import msgspec
import numpy as np
import pytest
from safetensors.numpy import save_file

from p2pfl.analysis.loading.find import find_runs
from p2pfl.analysis.loading.interface import members
from p2pfl.analysis.measures import curves, final_accuracy, volume
from p2pfl.analysis.report import figures
from p2pfl.analysis.report.caveats import find_caveats, study_warnings
from p2pfl.analysis.study import study
from p2pfl.errors import DataError
from p2pfl.events import Listening, Started
from p2pfl.recipe.recipe import NetworkRecipe, to_toml
from tests.support.live_folders import write_live_run
from tests.support.messages import mentions, naming
from tests.support.synthetic_runs import SHARE_BYTES, synthetic_run

PEERS = ("alice", "bob", "carol")


def write_peer_folders(folder: Path, **settings) -> list[Path]:
    """Write the folders of three live peers on a ring, whose final models are 1, 2 and 6."""
    full_run = synthetic_run("ring", peers=3, rounds=4, simulated=False, **settings)
    recipe = NetworkRecipe(rounds=4, seed=full_run.recipe.seed, lr=full_run.recipe.lr)
    names = {str(index): name for index, name in enumerate(PEERS)}
    tables = {
        "metrics": full_run.metrics.assign(consensus_distance=None),
        "edges": full_run.edges,
        "partition": full_run.partition,
    }
    tables = {name: table.replace({"peer": names, "from": names, "to": names}) for name, table in tables.items()}
    for name, number in zip(PEERS, (1, 2, 6), strict=True):
        peer_folder = folder / name
        (peer_folder / "models").mkdir(parents=True)
        save_file({"weight": np.array([number], np.float32)}, peer_folder / "models" / f"{name}.safetensors")
        (peer_folder / "recipe.toml").write_text(to_toml(recipe), encoding="utf-8")
        for table in ("metrics", "partition"):
            tables[table][tables[table]["peer"] == name].to_csv(peer_folder / f"{table}.csv", index=False)
        edges = tables["edges"]
        edges[(edges["from"] == name) | (edges["to"] == name)].to_csv(peer_folder / "edges.csv", index=False)
        events = [
            Listening(peer=f"id-{name}", name=name, seat=name, addresses=()),
            Started(
                peer=f"id-{name}", settings={}, round=0, members=PEERS, ids=tuple(f"id-{member}" for member in PEERS)
            ),
        ]
        (peer_folder / "events.jsonl").write_bytes(b"".join(msgspec.json.encode(event) + b"\n" for event in events))
        final_accuracy_value = tables["metrics"].query("peer == @name")["test_accuracy"].iloc[-1]
        summary = {
            "peer": name,
            "peers": 3,
            "rounds": 4,
            "accuracy": {"mean": final_accuracy_value, "worst": final_accuracy_value},
            "bytes_sent": 8 * SHARE_BYTES,
        }
        (peer_folder / "summary.json").write_text(json.dumps(summary), encoding="utf-8")
    return [folder / name for name in PEERS]


def test_peer_folders_of_one_run_are_joined(tmp_path: Path) -> None:
    full_run = synthetic_run("ring", peers=3, rounds=4, simulated=False)
    (run,) = find_runs(write_peer_folders(tmp_path))
    assert members(run) == PEERS
    assert curves(run)["accuracy"].tolist() == pytest.approx(curves(full_run)["accuracy"].tolist())
    assert list(final_accuracy(run).index) == list(PEERS)
    assert run.summary["accuracy"]["worst"] == pytest.approx(full_run.summary["accuracy"]["worst"])
    assert run.partition["count"].sum() == full_run.partition["count"].sum()


def test_share_recorded_by_sender_and_receiver_counts_once(tmp_path: Path) -> None:
    (run,) = find_runs(write_peer_folders(tmp_path))
    assert set(volume(run).by_edge["bytes"]) == {4 * SHARE_BYTES}


def test_consensus_distance_requires_all_final_models(tmp_path: Path) -> None:
    folders = write_peer_folders(tmp_path)
    assert curves(find_runs([tmp_path])[0])["consensus_distance"].iloc[-1] == pytest.approx(14 / 3)
    assert find_runs(folders[:2])[0].summary["consensus_distance"] is None


@pytest.mark.exhaustive
def test_consensus_distance_excludes_peer_that_left_early(tmp_path: Path) -> None:
    folders = write_peer_folders(tmp_path)
    table = folders[2] / "metrics.csv"
    table.write_text("".join(table.read_text(encoding="utf-8").splitlines(keepends=True)[:-1]), encoding="utf-8")
    (run,) = find_runs(folders)
    assert run.summary["consensus_distance"] == pytest.approx(0.25)
    accuracy = next(plot for plot in figures.plot_run(run, curves(run)) if plot.name == "accuracy")
    assert "carol took part in rounds 1–3" in accuracy.caption


@pytest.mark.slow
def test_runs_with_same_peers_and_different_seeds_stay_separate(tmp_path: Path) -> None:
    folders = write_peer_folders(tmp_path / "first") + write_peer_folders(tmp_path / "second", seed=1)
    (ring,) = study(find_runs(folders)).groups
    assert [len(run.parts) for run in ring.runs.values()] == [3, 3]


@pytest.mark.exhaustive
def test_live_runs_are_compared_by_neighbor_distance(tmp_path: Path) -> None:
    runs = find_runs(write_peer_folders(tmp_path / "first") + write_peer_folders(tmp_path / "second", lr=0.3))
    (consensus,) = [plot for plot in figures.plot_study(study(runs))[""] if plot.name == "consensus"]
    assert mentions(consensus.caption, "neighbors", "before averaging")
    assert [len(line.get_xdata()) for line in consensus.figure.axes[0].get_lines()] == [4, 4]


@pytest.mark.slow
def test_copy_of_a_live_run_is_rejected(tmp_path: Path) -> None:
    folders = [write_live_run(tmp_path / name, summary={"run_id": "one"})[0] for name in ("original", "copy")]
    with pytest.raises(DataError, match=naming("original", "copy", "same run")):
        study(find_runs(folders))


@pytest.mark.parametrize(
    ("ids", "run_count"),
    [
        ({"run_id": "one"}, 1),
        ({"run_id": "two"}, 2),
        ({"run_id": "two", "previous_run_id": "one"}, 1),
        ({"run_id": "two", "previous_run_id": "zero"}, 2),  # another continuation of the same run
        ({"run_id": "two", "merged_run_ids": ["one"]}, 1),
        ({}, 1),
    ],
)
@pytest.mark.sampled(3)
def test_folders_are_joined_by_run_id(tmp_path, ids, run_count):
    alice = write_live_run(tmp_path / "monday", summary={"run_id": "one", "previous_run_id": "zero"})[0]
    bob = write_live_run(tmp_path / "tuesday", summary=ids)[1]
    assert len(find_runs([alice, bob])) == run_count


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [(0, 4, 5), (0, 1, 2), (3, 4, 5)], ids=["slept", "left", "joined"])
def test_comparison_names_a_peer_that_missed_rounds(tmp_path: Path, rounds: tuple[int, ...]) -> None:
    (whole,) = find_runs(write_live_run(tmp_path / "whole", lr=0.5))
    (partial,) = find_runs(write_live_run(tmp_path / "partial", present={"carol": rounds}, lr=0.25))
    assert find_caveats(whole) == []
    (caveat,) = find_caveats(partial)
    assert mentions(caveat.sentence, "carol", "3 of the 6 rounds")
    assert f"{caveat.phrase} (1 run): lr=0.25" in study_warnings(study([whole, partial]))
