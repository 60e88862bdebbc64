"""Tests that the files of every format open, score, resume and repeat, with the values that their release computed."""

import json
import subprocess
from pathlib import Path

import pytest

import p2pfl
from tests.support import forked, stored_files
from tests.support.commands import run_command
from tests.support.stored_files import FORMATS

TABLE_FORMATS = FORMATS[1:]  # format 1 has other runs
TABLE_LOSSES = {2: 0.2325121, 3: 0.2403116, 4: 0.2403116, 5: 0.2403116, 6: 0.2325121, 7: 0.2325121}
PRIVATE_LOSSES = {2: 0.4573368, 3: 0.4556994, 4: 0.4539706, 5: 0.4606315, 6: 0.4526618, 7: 0.4536168}


@pytest.fixture
def folder(format, tmp_path, monkeypatch):
    folder = stored_files.unpack(format, tmp_path)
    monkeypatch.chdir(folder)
    monkeypatch.setenv("P2PFL_HOME", str(folder / "home"))
    return folder


@pytest.fixture
def command(folder, monkeypatch, capsys):
    def run(*arguments):
        status, out, err = run_command(monkeypatch, capsys, *arguments)
        assert status == 0, err
        return out

    return run


def final_loss(*arguments, **settings):
    return p2pfl.simulate(*arguments, **settings).summary["mean_model"]["loss"]


def close(value):
    return pytest.approx(value, rel=1e-4)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("format", TABLE_FORMATS)
def test_simulation_repeats_and_resumes(folder):
    assert final_loss("resumable/recipe.toml") == close(0.4395506)
    assert final_loss("resumable/recipe.toml", rounds=6, out="resumable", resume=True) == close(0.3733213)


@pytest.mark.exhaustive
@pytest.mark.parametrize("format", [4, 5, 6, 7])
def test_simulations_with_clients_sampling_and_time_repeat(format, folder):
    assert final_loss("clients/recipe.toml") == close(0.4175853)
    if format >= 6:
        assert final_loss("sampled/recipe.toml", rounds=6, out="sampled", resume=True) == close(0.4670434)
    if format >= 7:
        assert final_loss("timed/recipe.toml") == close(0.8162435)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("format", TABLE_FORMATS)
def test_runs_and_models_have_their_scores(format, command):
    def loss(model, data):
        return json.loads(command("evaluate", model, "--data", data, "--json"))["loss"]

    assert p2pfl.load_run("table-a").summary["accuracy"]["mean"] == close(0.7794118)
    assert loss("table-a/models/a.safetensors", "b.csv") == close(TABLE_LOSSES[format])
    assert loss("private-a/models/a.safetensors", "c.csv") == close(PRIVATE_LOSSES[format])
    assert loss("pictures/models/mean.safetensors", "photos") == close(0.5475909)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("format", TABLE_FORMATS)
def test_home_has_its_key_budget_dataset_and_signed_log(command):
    logs = {file: file.read_bytes() for file in Path("home").rglob("releases.jsonl")}
    assert logs
    assert "wards" in command("network", "list")
    assert "wards" in command("dataset", "list")
    accounts = json.loads(command("privacy", "ledger", "--json"))["data"]
    assert sorted(each["epsilon"] for each in accounts if each["epsilon"]) == close([2.9990644, 2.9997342])
    assert "c.csv" in command("log")
    command("log", "--verify")
    for file, content in logs.items():
        assert file.read_bytes().startswith(content)


@pytest.mark.exhaustive
@pytest.mark.parametrize("format", [1])
def test_first_format_opens_and_repeats(command):
    assert "dxnlonk55axxgklv" in command("network", "list")
    assert "patients" in command("dataset", "list")
    accounts = json.loads(command("privacy", "ledger", "--json"))["data"]
    assert {each["data"]: each["epsilon"] for each in accounts}["mnist10k"] == close(4.5559618)
    scores = json.loads(command("evaluate", "plain-a/models/a.safetensors", "--data", "mnist10k", "--json"))
    assert scores["accuracy"] == close(0.7725)
    stored = json.loads(Path("sim/summary.json").read_bytes())
    assert final_loss("sim/recipe.toml") == close(stored["mean_model"]["loss"])


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("format", FORMATS)
def test_sweep_keeps_its_finished_runs(format, command):
    events = stored_files.sweep_events()
    assert len(events) == 2
    for _ in range(2):  # the first call adopts the runs
        results = p2pfl.sweep(**stored_files.sweep_arguments(format), say=lambda note: None)
        assert len(results) == 2
        assert stored_files.sweep_events() == events
    assert json.loads(command("analyze", "swept", "--json"))


@pytest.mark.exhaustive
@pytest.mark.computes
@pytest.mark.parametrize("format", TABLE_FORMATS)
def test_peers_resume_from_their_checkpoints(folder):
    def start(name):
        options = f"--out table-{name} --name {name} --data {name}.csv --target state --network wards --rounds 8"
        arguments = [forked.python(), "-m", "p2pfl", "start", "--resume", "--interface", "127.0.0.1", "--json"]
        return subprocess.Popen([*arguments, *options.split()], stdout=subprocess.PIPE)

    peers = [start(name) for name in "abc"]
    try:
        summaries = [json.loads(peer.communicate(timeout=120)[0]) for peer in peers]
    finally:
        for peer in peers:
            peer.terminate()
            peer.communicate()
    assert [(summary["rounds"], summary["resumed"]) for summary in summaries] == [(8, True)] * 3
    assert p2pfl.load_run("table-a").recipe.optimizer == "adam"
