"""Tests for cross-validation folds."""

import msgspec
import numpy as np
import pytest
import torch

from p2pfl.data.examples import assemble
from p2pfl.data.folds import Fold, with_fold
from p2pfl.data.sources.load import load_data
from p2pfl.errors import DataError
from tests.support.messages import mentions, naming


def test_folds_are_balanced_and_test_each_sample_once() -> None:
    order = np.arange(11)[::-1]
    splits = [Fold(number, 3).split("data", order) for number in (1, 2, 3)]
    assert [len(test) for _, test in splits] == [4, 4, 3]
    assert sorted(np.concatenate([test for _, test in splits]).tolist()) == list(range(11))
    assert all(sorted([*train, *test]) == list(range(11)) for train, test in splits)


def test_grouped_folds_keep_groups_intact_and_balanced() -> None:
    groups = np.array(["ann", "ann", "ann", "bob", "bob", "cy", "dee", "dee"])
    test_indices = [Fold(number, 2, whole=True).split("data", np.arange(8), groups)[1] for number in (1, 2)]
    assert [sorted({*groups[test]}) for test in test_indices] == [["ann", "cy"], ["bob", "dee"]]


def test_stratified_folds_preserve_group_proportions() -> None:
    groups = np.array([0] * 6 + [1] * 3)
    for number in (1, 2, 3):
        _, test = Fold(number, 3).split("data", np.arange(9), groups)
        assert np.bincount(groups[test]).tolist() == [2, 1]


def test_more_folds_than_groups_or_samples_are_rejected() -> None:
    with pytest.raises(DataError, match=naming("zoo", "2 distinct values", "keeper", "3 folds", "at most 2")):
        Fold(1, 3, "keeper", whole=True).split("zoo", np.arange(4), np.array([0, 0, 1, 1]))
    with pytest.raises(DataError, match=naming("zoo", "4 samples", "5 folds", "at most 4")):
        Fold(1, 5).split("zoo", np.arange(4))


def test_folds_cover_both_train_and_test_splits() -> None:
    x = np.arange(10, dtype=np.float32)[:, None]
    data = assemble("ten", (x[:8], np.arange(8) % 2), (x[8:], np.arange(2)))
    folds = [with_fold(data, Fold(number, 5)) for number in range(1, 6)]
    assert [(len(part.train), len(part.test)) for part in folds] == [(8, 2)] * 5
    assert sorted(torch.cat([part.test.inputs for part in folds]).flatten().tolist()) == x.flatten().tolist()
    assert folds[1].model_metadata().fold == "2/5"
    assert b"fold" not in msgspec.json.encode(data.model_metadata())  # matches the file format of release 0.1.0
    repeated = with_fold(data, Fold(2, 5))
    assert repeated.test.fingerprint() == folds[1].test.fingerprint()


def test_grouped_fold_note_names_held_out_data_owners() -> None:
    data = load_data("spoken-digits", fold=Fold(1, 6, whole=True))
    assert len({*data.test.held_by.tolist()}) == 1
    assert not {*data.test.held_by.tolist()} & {*data.train.held_by.tolist()}
    assert mentions(data.notes[-1], "test set", "data owners", "voice")


def test_grouped_table_folds_keep_patients_and_scale_by_train_rows(tmp_path) -> None:
    rows = [f"{patient},{patient * 10 + visit},{patient % 2}" for patient in range(6) for visit in range(3)]
    file = tmp_path / "visits.csv"
    file.write_text("patient,dose,ill\n" + "\n".join(rows) + "\n")
    tested_patients = []
    for number in (1, 2, 3):
        data = load_data(file, target="ill", ignore=["patient"], fold=Fold(number, 3, "patient", whole=True))
        (dose,) = data.preparation["columns"]
        train, test = ((part.inputs * dose["std"] + dose["mean"]).round().flatten() for part in (data.train, data.test))
        assert abs(float(train.mean()) - dose["mean"]) < 1e-4
        patients = {int(value) // 10 for value in test}
        assert len(test) == 6
        assert len(patients) == 2
        tested_patients += patients
    assert sorted(tested_patients) == [0, 1, 2, 3, 4, 5]


def test_unknown_group_column_is_rejected(tmp_path) -> None:
    file = tmp_path / "visits.csv"
    file.write_text("patient,dose,ill\n" + "".join(f"{n},{n},{n % 2}\n" for n in range(9)))
    with pytest.raises(DataError, match=naming("'pation'", "mean 'patient'")):
        load_data(file, target="ill", fold=Fold(1, 3, "pation", whole=True))
    with pytest.raises(DataError, match=naming("digits", "not a table", "'patient'")):
        load_data("digits", fold=Fold(1, 3, "patient", whole=True))
