"""Tests `analyze` and `topology measure` on the folder of a sweep on the LAN."""

import json
import shlex
from pathlib import Path

import pytest

import p2pfl
from p2pfl.analysis import tables
from p2pfl.analysis.diagnosis.rerun import rerun_command
from p2pfl.analysis.report.figures import plot_study
from p2pfl.analysis.study import find_runs, study
from p2pfl.telemetry.run_folder.machines import describe_shared_machines
from tests.support.commands import run_command
from tests.support.standby import SMALL


def test_describe_shared_machines():
    apart, shared = {"a": "a", "b": "b"}, {"a": "a", "b": "b", "a.2": "a"}
    assert describe_shared_machines([apart, {}]) == ""
    assert describe_shared_machines([shared, shared]).startswith("3 peers shared 2 machines")
    assert describe_shared_machines([apart, shared]).startswith("In some runs, 3 peers shared 2 machines")


@pytest.mark.exhaustive
def test_measure_uses_only_the_complete_graph(lab, monkeypatch, capsys):
    lab.add("a", max_peers=2)
    lab.add("b")
    folders = lab.sweep({"topology": ["star", "complete"]}, peers=3, rounds=6, steps=100)["folder"]
    command = ("topology", "measure", lab.folder / "live", "--out", lab.folder / "network.toml", "--json")
    status, out, err = run_command(monkeypatch, capsys, *command)
    assert status == 0, err
    result = json.loads(out)
    assert (result["run"], result["rounds"], result.get("partial", False)) == (folders[1], 5, False)
    assert "3 peers shared 2 machines" in (lab.folder / "network.toml").read_text()


@pytest.mark.slow
def test_live_runs_are_compared_with_simulations_and_not_pooled(lab):
    lab.add("a", max_peers=2)
    lab.add("b")
    lab.sweep(peers=3, topology="star")
    p2pfl.sweep(grid={"seed": [0, 1]}, out=lab.folder / "simulated", workers=1, peers=3, topology="star", **SMALL)
    both = study(find_runs([lab.folder / "live", lab.folder / "simulated"]))
    assert {group.label: len(group.runs) for group in both.groups} == {"lan": 1, "simulation": 2}
    times = tables.comparison_table(both, 0.01).set_index("mode")["to_wall_s"]
    assert times.isna().to_dict() == {"lan": False, "simulation": True}  # the simulator's speed is no rival

    captions = {each.name: each.caption for each in plot_study(study(find_runs([lab.folder / "live"])))[""]}
    assert "3 peers shared 2 machines" in captions["accuracy"]
    assert "shared" not in captions["ranking"]
    assert "neighbors" in captions["consensus"]


@pytest.mark.slow
def test_suggested_command_repeats_the_run_on_the_lan(lab, monkeypatch, capsys):
    lab.add("a")
    lab.add("b")
    run = p2pfl.load_run(lab.sweep(peers=2, lr=0.03)["folder"][0])
    arguments = shlex.split(rerun_command(run, {"rounds": 4}))[1:]
    status, _, err = run_command(monkeypatch, capsys, *arguments, "--address", lab.addresses[0])
    assert status == 0, err
    [repeated] = find_runs([Path(arguments[-1])])
    assert (repeated.outcome.rounds, repeated.recipe.lr) == (4, 0.03)
    assert repeated.summary["machines"] == {"a": "a", "b": "b"}
