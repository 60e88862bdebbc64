"""Tests for warnings about columns whose values differ from the training data."""

import numpy as np
import pandas as pd
import pytest

from p2pfl.data.schema.drift_check import drift_warnings
from p2pfl.data.tables.encoding.preprocessing import CategoricalColumn, NumericColumn, TablePreprocessing
from tests.support.messages import mentions

PREPROCESSING = TablePreprocessing(
    (
        CategoricalColumn("sex", ("f", "m")),
        NumericColumn("weight", 78.0, 12.0),
        NumericColumn("creatinine", 80.0, 40.0),
        NumericColumn("old", 0.1, 0.3),
    ),
    "ill",
    "classification",
    ("no", "yes"),
)


def drifted_columns(weights: list[float], creatinine: list[float], old: float = 0.0) -> list[str]:
    rows = np.zeros((len(weights), PREPROCESSING.width), dtype=np.float32)
    rows[:, 0] = 1
    rows[:, 2] = (np.array(weights) - 78) / 12
    rows[:, 3] = (np.array(creatinine) - 80) / 40
    rows[:, 4] = (old - 0.1) / 0.3
    return [warning.split("'")[1] for warning in drift_warnings(rows, PREPROCESSING)]


@pytest.mark.parametrize(
    ("weights", "creatinine", "expected"),
    [
        ([60, 70, 95] * 10, [50, 80, 130] * 10, []),
        ([132, 154, 209] * 10, [50, 80, 130] * 10, ["weight"]),  # pounds
        ([60, 70, 95] * 10, [0.6, 0.9, 1.5] * 10, ["creatinine"]),  # mg/dl instead of µmol/l
        ([79, 79.5, 80] * 10, [80, 81, 82] * 10, []),  # a narrow subset of patients
        ([170], [90], ["weight"]),
        ([78], [80], []),  # empty cells that were filled with the mean
    ],
)
def test_numeric_drift_is_reported(weights: list[float], creatinine: list[float], expected: list[str]) -> None:
    assert drifted_columns(weights, creatinine) == expected


def test_binary_column_is_not_checked_for_drift() -> None:
    assert drifted_columns([78], [80], old=1.0) == []


def test_unknown_categories_are_reported() -> None:
    rows = np.zeros((3, PREPROCESSING.width), dtype=np.float32)
    rows[0, 1] = 1
    [warning] = drift_warnings(rows, PREPROCESSING)
    assert mentions(warning, "'sex'", "f, m", "2 of 3")


def test_values_that_equal_the_training_mean_are_not_taken_for_empty_cells() -> None:
    table = TablePreprocessing((NumericColumn("tolls", 0.0, 1.0),), "tip", "regression", ())
    mostly_zero, mostly_empty = (pd.DataFrame({"tolls": [usual] * 95 + [5.76] * 5}) for usual in (0.0, np.nan))
    inputs = mostly_zero.to_numpy(np.float32)
    assert drift_warnings(inputs, table, mostly_zero) == ()
    assert len(drift_warnings(inputs, table, mostly_empty)) == 1
