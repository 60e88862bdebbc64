"""Tests for the heart and spoken-digits datasets, which are naturally partitioned by data owner."""

import pytest
import torch

from p2pfl.data.sources.load import load_data, parts_of
from p2pfl.errors import DataError


def test_each_hospital_is_one_partition_with_test_samples():
    data = load_data("heart")
    assert len(data.train) + len(data.test) == 920
    assert data.holders == ("Cleveland", "Hungary", "Switzerland", "VA Long Beach")
    parts = parts_of(data, 4, None, 0)
    for name, part in zip(data.holders, parts, strict=True):
        hospital = data.for_owner(name)
        assert torch.equal(hospital.train.inputs, data.train.inputs[torch.from_numpy(part)])
        assert len(hospital.test) > 15
    assert sum(len(data.for_owner(name).test) for name in data.holders) == len(data.test)


def test_ill_patient_counts_match_source_records():
    data = load_data("heart")
    ill = {}
    for name in data.holders:
        hospital = data.for_owner(name)
        ill[name] = int(hospital.train.targets.sum() + hospital.test.targets.sum())
    assert ill == {"Cleveland": 139, "Hungary": 106, "Switzerland": 115, "VA Long Beach": 149}


@pytest.mark.slow
def test_fold_option_changes_test_split():
    first, second = load_data("heart"), load_data("heart:fold=1")
    assert not torch.equal(first.test.inputs[:50], second.test.inputs[:50])


def test_each_option_sets_training_recordings_per_voice():
    data = load_data("spoken-digits:each=20")
    assert [len(data.for_owner(name).train) for name in data.holders] == [20] * 6
    assert [len(data.for_owner(name).test) for name in data.holders] == [480] * 6


def test_fewer_partitions_than_owners_merges_owners():
    data = load_data("heart")
    first, second = parts_of(data, 2, None, 0)
    assert {data.holders[i] for i in data.train.held_by[torch.from_numpy(first)].tolist()} == {
        "Cleveland",
        "Switzerland",
    }
    assert len(first) + len(second) == len(data.train)


@pytest.mark.parametrize(
    ("name", "message"),
    [("heart:folds=1", "Valid options: fold"), ("spoken-digits:each=many", "from 0 to 450"), ("haert", "heart")],
)
def test_invalid_name_or_option_is_rejected(name, message):
    with pytest.raises(DataError, match=message):
        load_data(name)


@pytest.mark.slow
def test_more_partitions_than_owners_are_rejected():
    with pytest.raises(DataError, match="at most 4"):
        parts_of(load_data("heart"), 5, None, 0)


def test_local_folder_shadows_builtin_dataset(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "heart").mkdir()
    with pytest.raises(DataError, match="subfolder"):
        load_data("heart")


def test_local_module_function_shadows_builtin_dataset(tmp_path, monkeypatch):
    rows = "(np.ones((9, 2), 'float32'), np.arange(9) % 2)"
    (tmp_path / "heart.py").write_text(f"import numpy as np\ndef rows():\n    return {rows}, {rows}\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    assert load_data("heart:rows").input_shape == (2,)


@pytest.mark.slow
def test_project_folder_does_not_shadow_builtin_dataset(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "heart").mkdir()
    with pytest.raises(DataError):
        load_data("heart")  # treated as an empty image folder, as in release 0.1.0
    (tmp_path / "heart" / "recipe.toml").write_text('data = "heart"')
    assert len(load_data("heart").holders) == 4
