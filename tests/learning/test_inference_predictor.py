"""Tests `predict`, `predict_proba` and `classes_` of a loaded model."""

import copy
import pickle
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image
from scipy.special import expit
from torch import nn

import p2pfl
from p2pfl.errors import DataError, ModelError, UnusedInput, UsageError
from tests.support.clinic import SEEN, write_clinic_model, write_image_model

ROWS = pd.DataFrame({"WARD": ["01", "köln", "01"], "note": "x", "seen": SEEN + np.array([-1, 2, 3])}, index=[7, 7, 2])


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "model.safetensors"


def test_frame_and_file_give_known_probabilities(file: Path) -> None:
    model = p2pfl.load_model(write_clinic_model(file))
    ROWS.to_csv(table := file.with_suffix(".csv"), index=False)
    assert type(model) is nn.Sequential
    assert model.classes_.tolist() == ["no", "yes"]
    for inputs in (ROWS, table, [str(table)]):
        assert model.predict(inputs).tolist() == ["no", "yes", "yes"]
        assert model.predict_proba(inputs)[:, 1] == pytest.approx(expit([-0.5, 2, 1.5]))


@pytest.mark.parametrize(("labels", "expected"), [(("0", "1"), 1), (("False", "True"), True), (("00", "01"), "01")])
def test_classes_have_the_type_of_the_target(file: Path, labels: tuple[str, ...], expected: object) -> None:
    last = p2pfl.load_model(write_clinic_model(file, labels)).predict(ROWS).tolist()[-1]
    assert (last, type(last)) == (expected, type(expected))


def test_regression_has_unit_of_target_and_no_probabilities(file: Path) -> None:
    model = p2pfl.load_model(write_clinic_model(file, ()))
    assert model.predict(ROWS.rename(columns={"seen": "t"}), rename={"t": "seen"}).tolist() == [499500, 502000, 501500]
    with pytest.raises(ModelError, match="no classes"):
        model.predict_proba(ROWS)


def test_decision_weights_change_only_the_label(file: Path) -> None:
    model = p2pfl.load_model(write_clinic_model(file, decision_weights=(1.0, 2.0)))
    assert model.predict(ROWS)[0] == "yes"
    assert model.predict_proba(ROWS)[0] == pytest.approx(expit([0.5, -0.5]))


def test_empty_and_dropped_rows_keep_their_place(file: Path) -> None:
    model, rows = (
        p2pfl.load_model(write_clinic_model(file)),
        pd.DataFrame({"seen": [None, SEEN], "ward": [None, "Köln"]}),
    )
    with pytest.warns(UnusedInput, match="2 empty cells"):
        assert model.predict_proba(rows)[:, 1] == pytest.approx(expit([-1, 1]))
    assert model.predict(rows, missing="drop").tolist() == [None, "yes"]


def test_invalid_inputs_are_rejected(file: Path) -> None:
    model = p2pfl.load_model(write_clinic_model(file))
    with pytest.raises(DataError, match="lacks the required column 'seen'"):
        model.predict(ROWS.drop(columns="seen"))
    with pytest.raises(DataError, match="row 11 contains 'soon'"):
        model.predict(pd.DataFrame({"seen": [*range(11), "soon"], "ward": "01"}))
    with pytest.raises(DataError, match="ndarray"):
        model.predict(np.zeros((2, 4)))
    with pytest.raises(UsageError, match="mising"):
        model.predict(ROWS, mising="drop")


def test_copies_predict_with_their_own_weights_and_keep_their_mode(file: Path) -> None:
    model = p2pfl.load_model(write_clinic_model(file))
    for duplicate in (copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
        nn.init.zeros_(duplicate.train()[1].weight)
        assert duplicate.predict_proba(ROWS).tolist() == [[0.5, 0.5]] * 3
        assert duplicate.training
    assert model.predict(ROWS)[1] == "yes"


def test_custom_module_keeps_its_method_and_can_be_reloaded(file: Path) -> None:
    class Custom(nn.Sequential):
        def predict(self) -> str:
            return "own"

    module = Custom(nn.Flatten(), nn.Linear(4, 2))
    for labels in (("no", "yes"), ("a", "b")):
        assert p2pfl.load_model(write_clinic_model(file, labels), module) is module
        assert (module.predict(), tuple(module.classes_)) == ("own", labels)


def test_image_files_are_scaled_like_training_images(file: Path) -> None:
    model, pixels = p2pfl.load_model(write_image_model(file)), np.arange(240, dtype=np.uint8).reshape(8, 10, 3)
    Image.fromarray(pixels).save(image := file.with_suffix(".png"))
    expected = model(torch.tensor(pixels).permute(2, 0, 1)[None] / 255).softmax(1).detach().numpy()
    assert model.predict_proba(image) == pytest.approx(expected)
    assert model.predict([image, image]).tolist() == [model.classes_[expected.argmax()]] * 2
