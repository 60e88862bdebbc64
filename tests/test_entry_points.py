"""Sends the same tables and settings through `start`, `simulate` and `propose`, and compares the saved files."""

import pandas as pd
import pytest

from p2pfl.recipe.toml import read_recipe
from p2pfl.storage.models.model_metadata import SIMULATED, ModelPrivacy, peek_model_metadata
from tests.support.entry_points import (
    PREPARATION,
    SIZES,
    draw_patients,
    finish,
    intended_differences,
    propose,
    recipe_differences,
)
from tests.support.live import Live


def read_run(folder, model):
    return read_recipe(folder / "recipe.toml").network, peek_model_metadata(folder / "models" / f"{model}.safetensors")


def start(folder, reading, settings):
    with Live(folder / "start") as north, Live(folder / "start-south", beside=north) as south:
        machines = {"north": north, "south": south}
        finish(
            *[
                live.start(name, "--data", str(folder / f"{name}.csv"), *reading, *settings, "--min-peers", "2")
                for name, live in machines.items()
            ]
        )
    return read_run(north.folder / "north", "north")


def simulate(folder, reading, settings):
    with Live(folder / "simulate") as live:
        data = ("--data", str(folder / "both.csv"), *reading)
        finish(
            live.command("simulate", "simulate", *data, *settings, "--peers", "2", "--out", str(live.folder / "run"))
        )
    return read_run(live.folder / "run", "mean")


@pytest.mark.exhaustive
@pytest.mark.computes
@pytest.mark.waits(40)
@pytest.mark.parametrize("is_private", [False, True], ids=["plain", "private"])
def test_entry_points_give_the_same_recipe_encoding_and_guarantee(is_private, tmp_path, monkeypatch):
    tables = {name: draw_patients(rows, 0.2, rows) for name, rows in SIZES.items()}
    for name, table in {**tables, "both": pd.concat(tables.values())}.items():
        table.to_csv(tmp_path / f"{name}.csv", index=False)
    (tmp_path / "columns.toml").write_text(PREPARATION, encoding="utf-8")
    policy = "train-ask" if is_private else "train-clip"
    reading = ("--target", "ill", "--preparation", str(tmp_path / "columns.toml"))
    settings = ("--model", "auto", "--rounds", "3", *(("--epsilon", "2") if is_private else ()))

    started, started_model = start(tmp_path, reading, settings)
    simulated, simulated_model = simulate(tmp_path, reading, settings)
    proposed, proposed_model, scientist, shown = propose(tmp_path, reading, settings, policy, monkeypatch)

    assert recipe_differences(simulated, started) == set()
    assert recipe_differences(proposed, started) <= intended_differences(is_private=is_private)
    assert started_model.preparation == simulated_model.preparation == proposed_model.preparation
    assert started_model.labels == simulated_model.labels == proposed_model.labels == ("no", "yes")
    if is_private:
        guarantee = ModelPrivacy("ledger", 2.0, 1e-5, covers_origin=True)
        assert started_model.protection == proposed_model.protection == guarantee
        assert shown.logged("epsilon 2", "any owner")
        assert simulated_model.protection == SIMULATED  # no ledger counts a simulation
    else:
        assert started_model.protection is simulated_model.protection is proposed_model.protection is None
    assert scientist.logged("risk", "clip") != is_private
