"""Tests that the guide's Python examples predict like `p2pfl predict`, and that the build requirement suffices."""

import re
import tomllib
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import p2pfl
from tests.support.commands import run_command

ROOT = Path(__file__).parents[2]
CELLS = {
    "treatment": ["None", "NA", "null", "n/a", "nan", "drug", ""],
    "code": ["007", "7", "07", "A1"],
    "ward": ["001", "002", "010", "NA"],
    "dose": ["1.5", "2.25", "-3", "NA", "", "?", "None"],
    "smokes": ["True", "False", ""],
    "ill": ["no", "yes"],
}


def run_example(containing):
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "docs/guides/use_model.md").read_text("utf-8"), re.DOTALL)
    (code,) = [block for block in blocks if containing in block]
    exec(code.replace("examples/own_model/diabetes.csv", "rows.csv"), names := {})
    return names


@pytest.mark.exhaustive
@pytest.mark.filterwarnings("ignore::p2pfl.errors.UnusedInput")
def test_examples_keep_categories_that_look_missing_or_numeric(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    draw = np.random.default_rng(0)
    pd.DataFrame({name: draw.choice(cells, 300) for name, cells in CELLS.items()}).to_csv("rows.csv", index=False)
    p2pfl.simulate(data="rows.csv", target="ill", missing="category", peers=2, rounds=1, out="runs/diabetes")
    assert run_command(monkeypatch, capsys, "export", "runs/diabetes", "--out", "diabetes.onnx")[0] == 0
    python, onnx = run_example("model.predict("), run_example("InferenceSession")
    expected = python["model"].predict_proba("rows.csv")
    np.testing.assert_allclose(python["model"].predict_proba(python["patients"]), expected, atol=1e-5)
    np.testing.assert_allclose(onnx["session"].run(None, onnx["inputs"])[1], expected, atol=1e-5)


def test_oldest_allowed_hatchling_packages_license_files():
    (requirement,) = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["build-system"]["requires"]
    assert tuple(map(int, requirement.removeprefix("hatchling>=").split("."))) >= (1, 27)
