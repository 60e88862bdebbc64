"""Tests that a run on samples from `load_data` is never resumed on another split."""

import numpy as np
import pandas as pd
import pytest
from torch import nn

import p2pfl
from p2pfl.errors import RecipeError
from p2pfl.learning.training.module_data import ModuleData
from p2pfl.migrations.table_reading import ReadingVersion

pytestmark = pytest.mark.slow


@pytest.fixture
def file(tmp_path):
    draw = np.random.default_rng(0)
    rows = pd.DataFrame({"x": draw.normal(size=200).round(3), "ill": draw.integers(0, 2, 200)})
    rows["day"] = pd.date_range("2020-01-01", periods=len(rows))
    rows.to_csv(tmp_path / "rows.csv", index=False)
    return tmp_path / "rows.csv"


def load(file, **options):
    return p2pfl.load_data(file, target="ill", ignore=["day"], **options)


def test_peer_names_the_version_that_keeps_its_split(file, tmp_path, monkeypatch):
    def run(rounds, resume, **options):
        network = p2pfl.LocalNetwork(out=tmp_path / "run", resume=resume, min_peers=1)
        network.add("a", nn.Linear(1, 2), load(file, **options))
        return network.run(rounds)["a"]

    with monkeypatch.context() as earlier:  # release 0.4.0 stored no schema for a module
        earlier.setattr("p2pfl.live.state.config.CURRENT_READING", ReadingVersion.CODE_SYSTEMS)
        earlier.setattr(ModuleData, "_is_secret", lambda *_: True)
        earlier.setattr(ModuleData, "_is_partitioned", True)
        run(1, resume=False, reading_version=4)
    with pytest.raises(RecipeError, match="reading_version=4"):
        run(2, resume=True)
    assert len(run(2, resume=True, reading_version=4).history) == 1


def test_simulation_names_the_version_that_keeps_its_split(file, tmp_path):
    settings = {"model": "logistic", "peers": 2, "reading_version": 4, "out": tmp_path / "run", "say": lambda _: None}
    p2pfl.simulate(train=load(file, reading_version=4), rounds=1, **settings)
    with pytest.raises(RecipeError, match="reading_version=4"):
        p2pfl.simulate(train=load(file), rounds=2, resume=True, **settings)
    run = p2pfl.simulate(train=load(file, reading_version=4), rounds=2, resume=True, **settings)
    assert run.summary["rounds"] == 2
