"""Tests that a private run refuses samples whose reading one row could have changed."""

import numpy as np
import pandas as pd
import pytest
from torch import nn

from p2pfl import Peer, create_network, load_data, simulate
from p2pfl.errors import DataError, RecipeError
from p2pfl.live.access.discovery import no_discovery
from p2pfl.live.driver.learner_setup import LearnerSetup

pytestmark = pytest.mark.slow

DECLARED = {
    "kind": "table",
    "target": "ill",
    "task": "classification",
    "labels": ["0", "1"],
    "columns": [{"kind": "number", "name": "dose", "mean": 50, "std": 30}],
}


def write_table(folder, fault):
    draw = np.random.default_rng(0)
    rows = pd.DataFrame({"dose": draw.uniform(1, 5, 200).round(3), "ill": draw.integers(0, 2, 200)})
    if fault == "time order":
        rows["date"] = pd.date_range("2020-01-01", periods=len(rows))
    else:
        rows.loc[:2, "dose"] = fault
    rows.to_csv(folder / "rows.csv", index=False)
    return folder / "rows.csv"


def read_privately(file, fault):
    """Read a table without detection. A possible code must then be declared as one, or as a real value."""
    options = {"preparation": DECLARED, "private": True}
    if fault == "time order":
        return load_data(file, **options)
    with pytest.raises(DataError, match="dose=off"):
        load_data(file, **options)
    return load_data(file, missing_code="dose=off", **options)


def build_private(data):
    setup = LearnerSetup(nn.Linear(1, 2), datasets=(data.train, None), has_real_data=True)
    return setup.build({"noise": 1.0, "rounds": 1})[1]


@pytest.mark.parametrize("fault", ["time order", 99])
def test_detected_split_or_code_is_refused(fault, tmp_path):
    file = write_table(tmp_path, fault)
    with pytest.raises(RecipeError, match="private=True"):
        build_private(load_data(file, preparation=DECLARED))
    assert build_private(read_privately(file, fault)).plan.noise == 1


@pytest.mark.parametrize("fault", ["time order", 99])
def test_simulation_refuses_a_detected_split_or_code(fault, tmp_path):
    file = write_table(tmp_path, fault)
    settings = {"model": "logistic", "noise": 1.0, "rounds": 1, "peers": 2, "say": lambda line: None}
    data = load_data(file, preparation=DECLARED)
    for samples in ({"train": data}, {"train": data.train}, {"clients": {"a": data, "b": data}}):
        with pytest.raises(RecipeError, match="private=True"):
            simulate(**settings, **samples)
    assert simulate(**settings, train=read_privately(file, fault)).summary["rounds"] == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("column", "choices"),
    [
        ("date", [{"time": "date:from=2020-06-01"}, {"time": "none"}]),
        ("patient_id", [{"group": "patient_id"}, {"group": "none"}]),
    ],
)
def test_new_private_run_needs_a_choice_of_test_rows(column, choices, tmp_path):
    file = write_table(tmp_path, "time order")
    if column == "patient_id":
        pd.read_csv(file).drop(columns="date").assign(patient_id=np.arange(200) // 4).to_csv(file, index=False)

    create_network("lab")

    def start(**options):
        alone = {"min_peers": 1, "interface": "127.0.0.1", "discovery": no_discovery}
        return Peer("a", "logistic", str(file), preparation=DECLARED, noise=1.0, **alone, **options).run_sync(1)

    with pytest.raises(RecipeError, match=column):
        start()
    for choice in choices:
        assert start(**choice).round == 1


def test_code_outside_the_declared_scale_is_accepted(tmp_path):
    data = load_data(write_table(tmp_path, -999), preparation=DECLARED)
    assert data.train.inputs.min() > -2
    assert build_private(data).plan.noise == 1
