"""Tests for converting a peer's local data to the schema that the members of its run agreed on."""

import numpy as np
import pytest
import torch
from msgspec.structs import replace

from p2pfl.data.examples import assemble
from p2pfl.data.schema.convert import check_class_names, convert_to_schema
from p2pfl.data.schema.merge import merge_schemas
from p2pfl.data.schema.own_schema import build_peer_schema
from p2pfl.data.schema.scale_check import UnitCheck
from p2pfl.data.schema.schema import TensorSchema, decode_agreed_schema, encode_schema
from p2pfl.data.sources.load import load_data
from p2pfl.data.tables.encoding.preprocessing import (
    CategoricalColumn,
    NumericColumn,
    TablePreprocessing,
    decode_table_preprocessing,
)
from p2pfl.errors import DataError
from p2pfl.learning.training.learner_builder import LearnerBuilder
from p2pfl.recipe.recipe import NetworkRecipe
from tests.support.messages import mentions, naming


@pytest.fixture
def patients(tmp_path):
    """A table of 40 patients aged 30 to 69."""
    lines = [
        f"{age},{'berlin' if age % 2 else 'paris'},{100 + age},{'yes' if age > 50 else 'no'}" for age in range(30, 70)
    ]
    (tmp_path / "rows.csv").write_text("\n".join(["age,city,bp,ill", *lines]), encoding="utf-8")
    return load_data(tmp_path / "rows.csv", target="ill")


def test_conversion_matches_loading_with_agreed_preprocessing(patients, tmp_path):
    common = TablePreprocessing(
        (
            NumericColumn("bp", 150, 20),
            CategoricalColumn("city", ("missing", "oslo", "paris")),
            NumericColumn("age", 50, 10),
        ),
        "ill",
        "classification",
        ("no", "perhaps", "yes"),
    )
    converted = convert_to_schema(patients, common)
    reference = load_data(tmp_path / "rows.csv", preparation=converted.data.preparation)
    torch.testing.assert_close(converted.data.train.inputs, reference.train.inputs)
    assert converted.data.train.targets.equal(reference.train.targets)
    assert (converted.data.labels, converted.data.outputs, converted.data.input_shape) == (common.labels, 3, (5,))
    assert converted.data.train.targets.unique().tolist() == [0, 2]


def test_data_matching_schema_is_returned_unchanged(patients):
    assert convert_to_schema(patients, decode_table_preprocessing(patients.preparation)).data is patients


def test_absent_column_is_treated_as_missing_values(patients):
    common = TablePreprocessing(
        (
            *decode_table_preprocessing(patients.preparation).columns,
            NumericColumn("weight", 70, 10),
            CategoricalColumn("ward", ("a", "missing")),
        ),
        "ill",
        "classification",
        ("no", "yes"),
    )
    converted = convert_to_schema(patients, common)
    assert converted.data.train.inputs[:, -3:].unique(dim=0).tolist() == [[0, 0, 1]]
    (note,) = converted.notes
    assert mentions(note, "lacks", "weight, ward", "missing")


@pytest.mark.slow
def test_reloading_file_without_column_matches_converted_data(patients, tmp_path):
    common = TablePreprocessing(
        (
            *decode_table_preprocessing(patients.preparation).columns,
            NumericColumn("weight", 70, 10),
            CategoricalColumn("ward", ("a", "missing")),
        ),
        "ill",
        "classification",
        ("no", "yes"),
    )
    trained = convert_to_schema(patients, common).data
    reloaded = load_data(tmp_path / "rows.csv", preparation=trained.preparation, missing="mean")
    torch.testing.assert_close(reloaded.test.inputs, trained.test.inputs)
    with pytest.raises(DataError, match=naming("column", "weight", 'missing="mean"')):
        load_data(tmp_path / "rows.csv", preparation=trained.preparation)


def test_other_mean_with_same_unit_gets_no_note(patients):
    local = decode_table_preprocessing(patients.preparation)
    common = replace(local, columns=(NumericColumn("age", 22, 20), *local.columns[1:]))
    assert convert_to_schema(patients, common, UnitCheck()).notes == ()


def test_joining_peer_with_other_name_for_a_class_is_refused(patients):
    with pytest.raises(DataError, match=naming("--recode ill:yes=sick", "--classes no,sick,yes")):
        check_class_names(patients, ("no", "sick"))
    check_class_names(patients, ("no", "perhaps", "yes"))


def test_samples_of_unknown_class_are_dropped_and_counted():
    inputs, names = np.zeros((30, 2), np.float32), np.array(["a", "b", "c"] * 10)
    converted = convert_to_schema(
        assemble("own", (inputs, names), (inputs, names)), TensorSchema("classification", ("b", "a"))
    )
    assert len(converted.data.train) == 20
    assert converted.data.train.targets[:2].tolist() == [1, 0]
    (note,) = converted.notes
    assert mentions(note, "20 samples", "c", "dropped")


def test_undisclosed_rare_class_does_not_exclude_peer():
    """Class codes 0, 1, 3 normally conflict with 0, 1, 2, but class 3 has only two rows and is dropped."""
    inputs, codes = np.zeros((42, 2), np.float32), np.array(["0", "1"] * 20 + ["3"] * 2)
    data = assemble("own", (inputs, codes), (inputs[:2], codes[:2]))
    assert len(convert_to_schema(data, TensorSchema("classification", ("0", "1", "2"))).data.train) == 40


@pytest.mark.slow
def test_disjoint_classes_error_lists_both_class_sets(patients, tmp_path):
    peer = LearnerBuilder(str(tmp_path / "rows.csv"), options={"target": "ill"})
    with pytest.raises(DataError, match=naming("classes no, yes", "krank, wohl")):
        peer.apply_schema(b"", ("krank", "wohl"))


@pytest.mark.exhaustive
def test_very_wide_tables_must_have_identical_columns(tmp_path):
    schemas = []
    for name, first in (("a", 0), ("b", 0), ("c", 1)):
        columns = ",".join(f"gene_{number:05d}" for number in range(first, first + 900))
        lines = [",".join([str(row)] * 900) + (",no" if row % 2 else ",yes") for row in range(40)]
        (tmp_path / f"{name}.csv").write_text("\n".join([f"{columns},ill", *lines]), encoding="utf-8")
        peer = LearnerBuilder(str(tmp_path / f"{name}.csv"), options={"target": "ill"})
        peer.apply_schema(b"")
        schemas.append((name, peer.local_schema.encode((), ())))
    agreement = peer.local_schema.negotiate(tuple(schemas), True)
    assert set(agreement.refused) == {2}
    assert mentions(agreement.refused[2], "same order")


@pytest.mark.slow
def test_undisclosed_categories_are_reported(tmp_path):
    lines = [f"{row},{'abcde'[row % 5]},{'no' if row % 2 else 'yes'}" for row in range(40)]
    (tmp_path / "rows.csv").write_text("\n".join(["age,city,ill", *lines]), encoding="utf-8")
    peer = LearnerBuilder(str(tmp_path / "rows.csv"), options={"target": "ill"})
    peer.apply_schema(b"")
    peer(NetworkRecipe(model="logistic"))
    (note,) = peer.notes
    assert mentions(note, "a, b, c, d, e", "city", "unknown")
    city_only = LearnerBuilder(str(tmp_path / "rows.csv"), options={"target": "ill", "ignore": ["age"]})
    city_only.apply_schema(b"")
    with pytest.raises(DataError, match=naming("--column city=oslo,rome")):
        city_only(NetworkRecipe(model="logistic"))


@pytest.mark.slow
def test_overridden_preprocessing_is_reported(patients, tmp_path):
    declared = {**patients.preparation, "labels": ["no", "yes"]}
    peer = LearnerBuilder(str(tmp_path / "rows.csv"), options={"preparation": declared})
    recipe = NetworkRecipe(model="logistic")
    peer.apply_schema(b"")
    peer(recipe)
    assert peer.notes == ()
    table = decode_table_preprocessing(declared)
    peer.apply_schema(encode_schema(replace(table, columns=tuple(reversed(table.columns)))))
    peer(recipe)
    (note,) = peer.notes
    assert mentions(note, "preprocessing", "another peer")


def test_images_are_converted_to_agreed_size_and_channels():
    red = np.zeros((5, 3, 8, 8), np.uint8)
    red[:, 0] = 200
    data = assemble("own", (red, np.arange(5)), (red, np.arange(5)))
    gray = convert_to_schema(data, TensorSchema("classification", data.labels, (1, 4, 6))).data
    assert gray.input_shape == tuple(gray.train.inputs.shape[1:]) == (1, 4, 6)
    assert gray.train.inputs.unique().tolist() == [60]  # 0.299 · 200
    assert (gray.preparation["channels"], gray.preparation["height"], gray.preparation["width"]) == (1, 4, 6)
    color = convert_to_schema(gray, TensorSchema("classification", data.labels, (3, 8, 8))).data
    assert color.train.inputs.shape == (5, 3, 8, 8)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changed", "facts"),
    [
        (
            {"columns": (NumericColumn("age", 50, 10), NumericColumn("pressure", 1, 1))},
            ("'city'", "--rename bp=pressure"),
        ),
        (
            {"columns": (NumericColumn("age", 50, 10), NumericColumn("city", 1, 1))},
            ("text", "'city'", "numbers"),
        ),
        (
            {"columns": (NumericColumn("age", 600, 120),)},
            ("48.8 (std 12.1)", "600 (std 120)", "units"),
        ),
        ({"labels": ("krank", "wohl")}, ("classes no, yes", "krank, wohl")),
        ({"target": "sick"}, ("--rename ill=sick",)),
        (
            {"target": "sick", "labels": ("N", "Y"), "columns": (NumericColumn("age", 600, 120),)},
            ("--rename ill=sick", "--recode ill:no=N", "--factor"),
        ),
    ],
)
def test_schema_mismatch_error_names_columns_and_values(patients, changed, facts):
    fields = {
        "columns": (NumericColumn("age", 50, 10),),
        "target": "ill",
        "task": "classification",
        "labels": ("no", "yes"),
    }
    with pytest.raises(DataError, match=naming(*facts)):
        convert_to_schema(patients, TablePreprocessing(**{**fields, **changed}), UnitCheck())


def test_rare_categories_and_classes_are_not_disclosed(tmp_path):
    lines = [
        f"{age},{'rare' if age < 3 else 'usual'},{'x' if age < 4 else 'yes' if age % 2 else 'no'}" for age in range(60)
    ]
    (tmp_path / "rows.csv").write_text("\n".join(["age,kind,ill", *lines]), encoding="utf-8")
    data = load_data(tmp_path / "rows.csv", target="ill")
    schema = build_peer_schema(data)
    assert schema.classes == ("no", "yes")
    assert [column.categories for column in schema.columns] == [None, ("usual",)]
    assert schema.scales == {}
    assert build_peer_schema(data, ["age"]).scales == {"age": (30, 20)}
    assert build_peer_schema(data, dealt=True).classes == ("no", "x", "yes")


@pytest.mark.slow
def test_missing_category_is_agreed_if_one_peer_has_empty_cells(tmp_path):
    for name, cells in (("full", ("oslo", "rome")), ("gaps", ("oslo", ""))):
        lines = [f"{cells[row % 2]},{row},{('no', 'yes')[row % 3 % 2]}" for row in range(60)]
        (tmp_path / f"{name}.csv").write_text("\n".join(["city,age,ill", *lines]), encoding="utf-8")
    full = load_data(tmp_path / "full.csv", target="ill")
    gaps = load_data(tmp_path / "gaps.csv", target="ill", missing="category")
    schemas = tuple((data.name, encode_schema(build_peer_schema(data, ("age",)))) for data in (full, gaps))
    common = decode_agreed_schema(merge_schemas(schemas).common)
    assert common.columns[0] == CategoricalColumn("city", ("missing", "oslo", "rome"))
    city = convert_to_schema(gaps, common).data.train.inputs[:, :3]
    assert sorted(city.unique(dim=0).tolist()) == [[0, 1, 0], [1, 0, 0]]
