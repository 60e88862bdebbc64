"""Runs the tutorial's commands on small tables, with two peers as processes that find each other on loopback."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch

import p2pfl
from tests.support.live import LOOPBACK, Live

CENTERS = {"A": (100, 1), "B": (200, 1), "C": (100, 3), "D": (200, 3)}  # the width and height of each letter


def write_letters(path: Path, counts: dict[str, int], columns: list[str]) -> Path:
    letters = np.repeat(list(counts), list(counts.values()))
    noise = np.random.default_rng(ord(path.stem[0])).normal(size=(len(letters), 2)) * (8, 0.15)
    table = pd.DataFrame([CENTERS[letter] for letter in letters], columns=["width", "height"]) + noise
    table.assign(letter=letters)[columns].round(3).to_csv(path, index=False)
    return path


@pytest.mark.fast
def test_auto_peers_save_one_model_that_predicts_the_letters_of_both(live: Live, run, tmp_path: Path) -> None:
    files = [
        write_letters(tmp_path / "alice.csv", {"A": 80, "B": 60, "C": 60}, ["width", "height", "letter"]),
        write_letters(tmp_path / "bob.csv", {"B": 30, "C": 30, "D": 60}, ["letter", "height", "width"]),
    ]
    flags = ("--target", "letter", "--model", "auto", "--alone", "yes", "--rounds", "3")
    peers = [live.start(file.stem, "--data", str(file), *flags) for file in files]
    for peer in peers:
        assert peer.wait_for_exit() == 0, peer.output_tail()
        assert peer.logged("the same at 2 of 2 members"), peer.output_tail()
    alice, bob = (p2pfl.load_model(tmp_path / name / "models" / f"{name}.safetensors") for name in ("alice", "bob"))
    torch.testing.assert_close(alice.state_dict(), bob.state_dict(), rtol=0, atol=0)

    verdict = json.loads((tmp_path / "alice" / "summary.json").read_text(encoding="utf-8"))["verdict"]
    assert {"together", "alone", "trivial"} <= set(verdict["scores"])
    assert 25 <= verdict["rows"] <= 55  # about a fifth of alice's rows

    Path("new.csv").write_text("height,width\n1,100\n1,200\n3,100\n3,200\n", encoding="utf-8")
    status, _, err = run("predict", tmp_path / "alice", "new.csv", "--out", "letters.csv")
    assert status == 0, err
    assert pd.read_csv("letters.csv")["prediction"].tolist() == list(CENTERS)


def test_peer_trains_on_its_part_and_resumes_exactly(run) -> None:
    def train(out: str, rounds: int, *flags: str) -> p2pfl.Run:
        own = ("--data", "digits", "--part", "2/3", "--alpha", "0.3", "--seed", "5", "--min-peers", "1")
        training = ("--model", "logistic", "--steps", "2", "--optimizer", "adam", "--rounds", rounds, "--device", "cpu")
        local = ("--name", "alice", "--interface", LOOPBACK, "--no-page", "--alone", "no", "--out", out)
        status, _, err = run("start", *own, *training, *local, *flags)
        assert status == 0, err
        return p2pfl.load_run(out)

    p2pfl.create_network("home")
    train("resumed", 1)
    resumed = train("resumed", 3, "--resume")
    assert resumed.metrics["round"].tolist() == [0, 1, 2]

    data = p2pfl.load_data("digits", part=(2, 3), alpha=0.3, seed=5)
    counts = resumed.partition.set_index("label")["count"]
    assert counts.tolist() == data.train.targets.bincount(minlength=10).tolist()

    uninterrupted = train("uninterrupted", 3)
    assert resumed.metrics["test_loss"].tolist() == uninterrupted.metrics["test_loss"].tolist()
