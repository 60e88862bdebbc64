"""Tests how clinical codes and repeated IDs are recognized, compared between sites, and kept secret."""

import msgspec
import numpy as np
import pandas as pd
import pytest

import p2pfl
from p2pfl.data.schema.compare import compare_datasets
from p2pfl.data.schema.own_schema import build_peer_schema
from p2pfl.data.schema.schema import encode_schema
from p2pfl.data.sources.load import load_data
from p2pfl.errors import DataError

ROWS = np.arange(600)
ICD_9 = ["250.0", "250.00", "038.9", "38.9", "401.1", "428.0"]
ICD_10 = [f"E{10 + index // 10}.{index % 10}" for index in range(200)]


@pytest.fixture
def load(tmp_path):
    def write_and_load(columns, **options):
        x, y = np.random.default_rng(0).normal(size=(2, 600)).round(4)
        cells = {name: np.resize(values, 600) for name, values in columns.items()}
        pd.DataFrame({"x": x, "y": y} | cells).to_csv(tmp_path / "rows.csv", index=False)
        return load_data(tmp_path / "rows.csv", **{"target": "y", "auto_encoding": True} | options)

    return write_and_load


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "codes"),
    [
        ("icd9", ICD_9),
        ("reason", ["V45.1", *(f"{250 + index}.1" for index in range(70))]),
        ("CPT code", ["99213", "99214", "00100"]),
        ("condition_concept_id", [str(201_826 + index) for index in range(60)]),
        ("snomed", ["900000000000207008", "900000000000207009"]),
    ],
)
def test_each_code_has_its_own_hash_and_is_no_quantity(load, name, codes):
    data = load({name: codes})
    assert data.preparation["columns"][1]["kind"] == "category"
    assert len(data.train.inputs[:, -2:].unique(dim=0)) == len(codes)


@pytest.mark.slow
def test_named_model_learns_codes_as_categories(tmp_path):
    """No threshold on the codes as numbers separates the classes."""
    codes = np.resize([291, 292, 293, 470, 871], 300)
    network = p2pfl.LocalNetwork()
    for seed, name in enumerate("ab"):
        x = np.random.default_rng(seed).normal(size=300).round(3)
        table = pd.DataFrame({"x": x, "drg": codes, "ill": np.where(np.isin(codes, [292, 470]), "yes", "no")})
        network.add(name, "logistic", table, target="ill", out=tmp_path / name)
    model = p2pfl.load_model(network.run(10)["a"].file)
    assert list(model.predict(table[["x", "drg"]])) == list(table["ill"])


@pytest.mark.slow
def test_named_model_refuses_more_codes_than_it_can_list(load):
    with pytest.raises(DataError, match=r"'drg'.*ignore.*auto"):
        load({"drg": range(200, 260)}, auto_encoding=False)


@pytest.mark.slow
def test_stored_run_of_a_named_model_keeps_codes_as_numbers(load):
    assert load({"icd9": ICD_9}, auto_encoding=False).input_shape == (1 + len(ICD_9),)
    assert load({"icd9": ICD_9}, auto_encoding=False, reading_version=4).input_shape == (2,)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "values"), [("icd", [0, 1]), ("days_since_diagnosis", [120, 365]), ("dx", [0.5, 2])])
def test_measurement_with_a_similar_name_stays_a_number(load, name, values):
    assert load({name: values}).input_shape == (2,)


@pytest.mark.slow
@pytest.mark.parametrize("count", [55, 200])
def test_sites_are_warned_of_another_spelling_even_if_all_codes_are_rare(load, count):
    codes = ICD_10[:count]
    sites = {"north": codes, "west": codes[::-1], "south": [code.replace(".", "") for code in codes]}
    errors, (warning,) = compare_datasets({name: load({"icd": each}) for name, each in sites.items()})
    assert not errors
    assert warning.startswith("south")
    assert ("E10.0" in warning) == (count == 55)


@pytest.mark.slow
def test_site_with_only_digits_agrees_with_one_that_has_letters(load):
    assert compare_datasets({"a": load({"icd9": ICD_9}), "b": load({"icd9": [*ICD_9, "V45.1"]})}) == ((), ())


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"group": "none"}, {"ignore": ["patient"]}])
def test_code_of_nine_patients_is_neither_sent_nor_saved(load, options):
    data = load({"patient": ROWS // 5, "icd": ["B20.1"] * 45 + ["C50.9"] * 50 + ["I10"] * 505}, **options)
    for text in (encode_schema(build_peer_schema(data)), msgspec.json.encode(data.model_metadata())):
        assert b"C50.9" in text
        assert b"B20.1" not in text
    assert not build_peer_schema(data, public=True).codes


@pytest.mark.slow
@pytest.mark.parametrize(("group", "is_input"), [("family_id", False), ("none", True)])
def test_id_of_a_person_is_no_input_if_the_test_has_only_new_people(load, group, is_input):
    inputs = load({"subject_id": ROWS // 3, "family_id": ROWS // 9, "siteid": ROWS % 4}, group=group).train.rows.frame
    assert ("subject_id" in inputs, "siteid" in inputs) == (is_input, True)
