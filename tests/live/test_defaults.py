"""Tests the choices of `auto` that live peers make by default, and the settings and models that rule them out."""

import json

import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image
from torch import nn
from torch.utils.data import IterableDataset

import p2pfl
from p2pfl.learning.training.learner_builder import LearnerBuilder
from p2pfl.live.driver.learner_setup import LearnerSetup
from p2pfl.recipe.from_settings import pin_open_choices
from tests.support.live import TIMEOUT_S

INPUTS = torch.randn(80, 3, generator=torch.Generator().manual_seed(0))
ROWS = (INPUTS, (INPUTS[:, 0] > 0).long())
NEW = {"topology": "complete", "rounds": 200, "stop_after": 15, "rollback": True, "common_model": True}
FIXED = {"rounds": 15, "stop_after": 0}
UNMEASURED = {**FIXED, "rollback": False}


class TrainsOnly(nn.Linear):
    def forward(self, inputs):
        assert self.training
        return super().forward(inputs)


class Stream(IterableDataset):
    def __iter__(self):
        return zip(*ROWS, strict=True)


def choose(settings, model=None, train=ROWS, peers=0, **setup):
    prepared, _ = LearnerSetup(model or nn.Linear(3, 2), (train, None), **setup).build(settings, peers=peers)
    return {**prepared.effective_settings, "common_model": prepared.rules.prefers_common_model}


@pytest.mark.parametrize(
    ("settings", "arguments", "differences"),
    [
        ({}, {}, {}),
        ({}, {"peers": 13}, {"topology": "expander:k=8"}),
        ({"algorithm": "fedavg"}, {"peers": 13}, {}),
        ({"topology": "ring", "rounds": 15}, {}, {"topology": "ring", **FIXED}),
        ({"lr": 0.1}, {}, {"rollback": False}),
        ({"lr_schedule": "cosine"}, {}, FIXED),
        ({"tune": 3}, {}, {"common_model": False}),
        ({"algorithm": "pairwise"}, {}, {"common_model": False, **FIXED}),
        ({}, {"learner_options": {"optimizer": torch.optim.Adam}}, {"rollback": False}),
        ({"steps": 2}, {"train": Stream()}, UNMEASURED),
        ({}, {"has_live_defaults": False}, {"topology": "ring", "common_model": False, **UNMEASURED}),
        pytest.param({"noise": 1.0}, {}, {"clip": 5, "lr": 0.3, **UNMEASURED}, marks=pytest.mark.slow),
        pytest.param({"noise": 1.0, "clip": 1.0}, {}, {"clip": 1, "lr": 1, **UNMEASURED}, marks=pytest.mark.slow),
    ],
)
def test_defaults_yield_to_settings_and_models(settings, arguments, differences):
    expected = NEW | differences
    chosen = choose(settings, **arguments)
    assert {name: chosen[name] for name in expected} == expected


def test_module_that_only_works_in_training_mode_keeps_fixed_rounds():
    assert choose({}, TrainsOnly(3, 2)).items() >= UNMEASURED.items()


@pytest.mark.slow
def test_auto_by_default_never_lowers_a_stated_rate(tmp_path):
    pd.DataFrame(INPUTS.numpy()).add_prefix("x").assign(y=ROWS[1].numpy()).to_csv(tmp_path / "rows.csv", index=False)
    builder = LearnerBuilder(str(tmp_path / "rows.csv"), options={"target": "y"}, own_model="auto")
    assert choose({}, builder)["rollback"]
    stated = choose({"lr": 0.003, "optimizer": "adamw"}, builder)
    assert (stated["model"], stated["lr"], stated["rollback"]) == ("tabm", 0.003, False)
    for_sgd = choose({"lr": 0.1}, builder)
    assert (for_sgd["model"], for_sgd["optimizer"], for_sgd["lr"], for_sgd["rollback"]) == ("mlp", "sgd", 0.1, False)


@pytest.mark.slow
def test_initial_model_from_another_machine_gets_a_warning(tmp_path, monkeypatch, caplog):
    table = pd.DataFrame(INPUTS.numpy()).add_prefix("x").assign(y=ROWS[1].numpy())
    table.to_csv(tmp_path / "rows.csv", index=False)

    def train(home, **arguments):
        monkeypatch.setenv("P2PFL_HOME", str(tmp_path / home))
        network = p2pfl.LocalNetwork(out=tmp_path / f"run of {home}")
        for name in "ab":
            network.add(name, "logistic", tmp_path / "rows.csv", target="y", **arguments)
        return network.run(1)["a"].file

    train("second", init=train("first"))
    assert "no record of the rows" in caplog.text


def test_peer_without_a_checkpoint_keeps_the_settings_of_a_stored_run():
    chosen = choose(pin_open_choices({"steps": 2}))
    assert chosen.items() >= {"topology": "ring", **UNMEASURED}.items()


def test_peers_with_different_classes_end_with_one_model(caplog):
    centers = 4 * torch.eye(4)
    noise = torch.randn(4, 20, 4, generator=torch.Generator().manual_seed(0))
    network = p2pfl.LocalNetwork(rounds=3, steps=5)
    for label in range(4):
        train = (centers[label] + noise[label], torch.full((20,), label))
        network.add(f"site-{label}", nn.Linear(4, 4), train, (centers, torch.arange(4)), device="cpu")
    results = list(network.run().values())
    assert all(torch.equal(result.vector, results[0].vector) for result in results)
    assert [(result.accuracy, result.common_model["same_at"]) for result in results] == [(1, 4)] * 4
    assert not caplog.records


def test_module_recovers_from_the_default_learning_rate():
    inputs = 30 * INPUTS.sort(dim=0).values
    network = p2pfl.LocalNetwork(steps=20)
    train = (inputs, inputs.sum(1, keepdim=True))
    network.add("alice", nn.Linear(3, 1), train, train, device="cpu")
    assert network.run(rounds=3)["alice"].loss < 0.05 * float(train[1].var())


def write_table(path, seed):
    rng = np.random.default_rng(seed)
    table = pd.DataFrame(rng.normal(size=(150, 3)).round(2), columns=[*"abc"])
    table["ill"] = np.where(table.a + rng.normal(size=150) > 0, "yes", "no")
    table.loc[:5, "c"] = None
    table["record_id"] = range(1000 * seed, 1000 * seed + 150)
    table["patient_id"] = [f"p{seed}-{row // 2}" for row in range(150)]
    table["weight"] = [f"{weight:.1f} kg" for weight in rng.normal(80, 10, 150)]
    table["ward"] = rng.choice([" north", "south", None], 150)
    table.to_csv(path.with_suffix(".csv"), index=False)
    return "--data", str(path.with_suffix(".csv")), "--target", "ill"


def write_images(path, seed):
    rng = np.random.default_rng(seed)
    for number in range(80):
        (folder := path / ("dark", "light")[number % 2]).mkdir(parents=True, exist_ok=True)
        pixels = rng.integers(0, 250, (8, 8)) + 5 * (number % 2)
        Image.fromarray(pixels.astype(np.uint8)).save(folder / f"{number}.png")
    return "--data", str(path)


def take_part(path, seed):
    return "--data", "digits", "--part", f"{seed + 1}/2"


@pytest.mark.parametrize(
    ("write", "model"),
    [
        (write_table, "tabm"),
        pytest.param(write_images, "scattering", marks=pytest.mark.exhaustive),
        pytest.param(take_part, "mlp", marks=pytest.mark.exhaustive),
    ],
)
def test_default_start_chooses_a_model_and_prints_20_lines_at_most(live, write, model):
    names = ("alice", "bob")
    peers = [live.start(name, *write(live.folder / f"data of {name}", seed)) for seed, name in enumerate(names)]
    for name, peer in zip(names, peers, strict=True):
        assert peer.wait_for_exit(4 * TIMEOUT_S) == 0, peer.output_tail()
        assert peer.logged(f"model {model}")
        assert not [line for line in peer.out if line.startswith((f"{name}: ", "warning"))]
        assert peer.out[-1].strip().endswith("the same at 2 of 2 members")
        assert len(peer.out + peer.err) <= 20, peer.output_tail()


@pytest.mark.exhaustive
def test_printed_command_predicts_with_the_model_that_has_a_threshold_for_a_rare_class(live):
    peers = {}
    for seed, name in enumerate(("alice", "bob")):
        table = pd.DataFrame(np.random.default_rng(seed).normal(size=(400, 2)).round(2), columns=["a", "b"])
        table["ill"] = np.where(table.a + table.b > 2.3, "yes", "no")
        table.to_csv(file := live.folder / f"{name}.csv", index=False)
        peers[name] = live.start(name, "--data", str(file), "--target", "ill")
    for name, peer in peers.items():
        assert peer.wait_for_exit(4 * TIMEOUT_S) == 0, peer.output_tail()
        assert peer.logged("p2pfl predict", live.folder / name / "models" / "tuned" / f"{name}.safetensors")
        assert peer.logged("common model", live.folder / name / "models" / f"{name}.safetensors")
        assert len(peer.out + peer.err) <= 20, peer.output_tail()


def test_survivor_of_a_kill_saves_its_own_model(live):
    flags = ("--data", "tests.support.live:row_one", "--model", "tests.support.live:pausable_model")
    flags += ("--rounds", "40", "--alone", "no", "--quorum-wait", "2")
    alice, bob = (live.start(name, *flags) for name in ("alice", "bob"))
    live.wait_until("bob trains", lambda: bob.output_contains("round 2/40"))
    bob.kill()
    assert alice.wait_for_exit() == 0, alice.output_tail()
    assert alice.logged("own model of round 40", "bob")
    summary = json.loads((live.folder / "alice" / "summary.json").read_text(encoding="utf-8"))
    assert (live.folder / "alice" / summary["model"]).is_file()
