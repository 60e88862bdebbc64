"""Tests `p2pfl evaluate` on the JSON files of the LEAF benchmark."""

import json
from pathlib import Path

import numpy as np
import pytest

import p2pfl
from tests.support.commands import run_command
from tests.support.messages import mentions


def write_leaf(path, users, samples):
    draws = np.random.default_rng(samples)
    data = {name: {"x": draws.random((samples, 4)).tolist(), "y": [n % 3 for n in range(samples)]} for name in users}
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(json.dumps({"users": list(users), "user_data": data}), encoding="utf-8")


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_leaf("leaf/train/0.json", "abc", 9)
    write_leaf("leaf/test/0.json", "ab", 4)
    write_leaf("leaf/test/1.json", "c", 2)
    return p2pfl.simulate(clients="leaf", model="logistic", algorithm="fedavg", rounds=1, workers=1, out="run")


@pytest.fixture
def evaluate(run, monkeypatch, capsys):
    def evaluate(*arguments):
        model = "run/models/mean.safetensors"
        status, out, err = run_command(monkeypatch, capsys, "evaluate", model, "--json", "--data", *arguments)
        return " ".join(err.split()) if status else json.loads(out)

    return evaluate


def test_test_files_give_the_score_of_the_run(run, evaluate):
    for data in ("leaf", "leaf/test"):
        report = evaluate(data)
        assert report["examples"] == 10
        assert report["accuracy"] == pytest.approx(run.summary["accuracy"]["mean"])
        assert report["loss"] == pytest.approx(run.summary["loss"]["mean"])
    assert evaluate("leaf/test/1.json")["examples"] == 2
    assert evaluate("leaf", "--all")["examples"] == 37
    write_leaf("leaf/test/2.json", "d", 1)  # a user without training samples
    assert evaluate("leaf")["examples"] == 11


@pytest.mark.slow
def test_unusable_files_are_rejected_with_their_cause(evaluate):
    assert mentions(evaluate("leaf/train"), "trained on all", "--all")
    assert mentions(evaluate("leaf", "--ignore", "age"), "LEAF", "ignore")
    write_leaf("empty.json", "a", 0)
    assert mentions(evaluate("empty.json"), "no test samples")
    Path("rows.json").write_text('[{"age": 3}]', encoding="utf-8")
    assert mentions(evaluate("rows.json"), "JSON", ".csv")
