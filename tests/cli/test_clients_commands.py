"""Tests for `--clients` and designed topologies on the command line."""

import json
from functools import partial
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from p2pfl.graphs.mixing import mixing_csr
from p2pfl.graphs.named import build
from p2pfl.recipe.from_settings import RequestedSettings
from tests.support.clients import SITES, write_site_files
from tests.support.commands import run_command
from tests.support.messages import line_mentions

TABLE = ("--target", "outcome", "--model", "logistic", "--rounds", 1)


@pytest.fixture
def run(monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    write_site_files(Path("sites"), noise=True)
    return partial(run_command, monkeypatch, capsys)


@pytest.mark.slow
def test_expanded_file_names_are_clients_with_their_own_scores(run):
    status, out, _ = run("simulate", "--clients", *sorted(Path("sites").iterdir()), *TABLE, "--out", "run")
    assert status == 0
    assert line_mentions(out, "4 clients", *SITES)
    assert line_mentions(out, "test accuracy", "on own data")
    assert {*pd.read_csv("run/metrics.csv")["peer"]} == {*SITES}


@pytest.mark.slow
def test_recipe_finds_its_clients_from_another_folder(run, monkeypatch):
    Path("recipe.toml").write_text('clients = "sites"\n')
    Path("elsewhere").mkdir()
    monkeypatch.chdir("elsewhere")
    status, out, _ = run("sweep", "../recipe.toml", *TABLE, "--grid", "seed=0 1", "--shard", "2/2", "--json")
    assert (status, [(row["seed"], row["own_loss_mean"] > 0) for row in json.loads(out)["rows"]]) == (0, [(1, True)])


@pytest.mark.slow
def test_compare_shows_neighborhood_skew_beside_spectral_gap(run):
    arguments = ("ring", "complete", "stl-fw:k=2", "--clients", "sites", "--target", "outcome", "--limit", 0)
    rows = json.loads(run("topology", "compare", *arguments, "--json")[1])["topologies"]
    assert [row["neighborhood_skew"] for row in rows[:2]] == pytest.approx([1 / 6, 0])  # two of three, against a half
    assert [row["spectral_gap"] for row in rows[:2]] == pytest.approx([2 / 3, 1])
    assert rows[2]["neighborhood_skew"] < 0.05


@pytest.mark.slow
def test_saved_design_puts_live_peers_on_the_nodes_of_their_names(run):
    files = [f"sites/{site}.csv" for site in ("dent", "ashby", "corfe", "brill")]
    assert run("topology", "save", "stl-fw:k=2", "graph.toml", "--target", "outcome", "--clients", *files)[0] == 0
    live_graph = build(RequestedSettings.from_arguments(topology="graph.toml").settings["topology"], 4)
    has_yes = np.array([site < "c" for site in sorted(SITES)], dtype=float)  # live peers are ordered by name
    assert mixing_csr(live_graph) @ has_yes == pytest.approx(np.full(4, 0.5), abs=0.05)
