"""Tests that outlying codes such as -999 are read as empty cells, in training and by a saved model."""

import json
import re

import numpy as np
import pandas as pd
import pytest
import torch

import p2pfl
from p2pfl.data.tables.declarations.specification import decode_table_preprocessing
from p2pfl.data.tables.encoding.samples import encode_dataset
from p2pfl.errors import DataError
from tests.support.messages import line_mentions

AGES = [*range(30, 60)]


def load(cells, **options):
    frame = pd.DataFrame({"x": cells, "z": np.arange(len(cells)) / 7, "y": np.arange(len(cells)) % 2})
    return p2pfl.load_data(frame, **{"target": "y", **options})


def suggested_options(cells, **options):
    """Return the options of each reading that the refusal of a table suggests."""
    with pytest.raises(DataError, match="'x'") as refusal:
        load(cells, **options)
    suggestions = re.findall(r" add (.*?)\.(?: If|$)", str(refusal.value))
    return [options | eval(f"dict({arguments})") for arguments in suggestions]


def read_cells(data):
    return data.train.rows.table["x"].dropna().tolist()


@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    ("codes", "others", "is_missing"),
    [
        *(([code] * 3, AGES, True) for code in (-999, -1, 999, 9999, 99999.9, -666, 5555, -997)),
        ([-999, -888], AGES, True),
        ([9] * 3, [0, 1] * 10, True),
        ([99], AGES, False),
        ([9] * 9, [1, 2, 3, 4, 5] * 4, True),
        ([99] * 9, [1, 2, 3, 4, 5] * 4, True),
        ([999] * 3, [10, 20, 50] * 7, True),
        ([-1] * 3, [0, 1] * 10, False),
        ([-1] * 3, [*range(30)], False),
        ([9] * 3, [*range(1, 9)] * 3, False),
        ([999] * 3, [*range(500, 990, 10)], False),
    ],
)
def test_only_outlying_codes_are_missing(codes, others, is_missing):
    data = load([*others, *codes])
    assert read_cells(data) == (others if is_missing else others + codes)
    assert line_mentions("\n".join(data.notes), "'x'", "--missing-code off") == is_missing


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("codes", "others"),
    [
        ([99], [19, 29, 49]),
        ([99], [10, 20, 30]),
        ([999], [199, 299, 499]),
        ([999], [0, 19, 49]),
        ([99.99], [4.99, 14.99, 19.99]),
        ([-99], [-19, -29, -49]),
        ([95, 96, 97, 98, 99], [*range(8)]),
        ([99], AGES),
    ],
)
def test_code_that_may_be_a_real_value_is_refused_with_options_for_each_reading(codes, others):
    cells = [*others, *codes] * 6
    as_missing, as_numbers = suggested_options(cells)
    assert read_cells(load(cells, **as_missing)) == others * 6
    assert read_cells(load(cells, **as_numbers)) == cells


@pytest.mark.slow
def test_certain_code_is_missing_in_both_readings_of_another():
    cells = [*AGES, 99, 99, 99, -999]
    as_missing, as_numbers = suggested_options(cells)
    assert read_cells(load(cells, **as_missing)) == AGES
    assert read_cells(load(cells, **as_numbers)) == [*AGES, 99, 99, 99]


@pytest.mark.slow
def test_unclear_code_in_an_ignored_column_is_accepted():
    assert load([*AGES, 99, 99, 99], ignore="x").input_shape == (1,)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("classes", "task"),
    [([19, 29, 49, 99], None), ([0, 1, 99], None), ([-9, 0, 1], None), ([*range(25), 999], "classification")],
)
def test_class_that_looks_like_a_code_is_never_dropped_unasked(classes, task):
    as_missing, as_numbers = suggested_options(classes * 10, target="x", task=task)
    assert load(classes * 10, **as_numbers).labels == tuple(map(str, classes))
    assert len(load(classes * 10, **as_missing).labels) == len(classes) - 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [{"missing_code": "off"}, {"missing_code": "x=off"}, {"recode": "x:7=-999"}, {"reading_version": 4}]
)
def test_code_stays_a_number_on_request_and_in_a_stored_run(options):
    assert read_cells(load([*AGES, -999], **options)) == [*AGES, -999]


@pytest.mark.slow
def test_other_empty_cells_are_still_refused():
    with pytest.raises(DataError, match="empty"):
        load([*AGES, -999, None])


@pytest.mark.slow
def test_column_of_codes_alone_is_left_out():
    assert load([-999] * 30).input_shape == (1,)


@pytest.mark.parametrize(("label", "labels"), [(-999, ("0", "1")), (9, ("0", "1", "9"))])
def test_rows_with_a_clear_code_as_their_class_are_dropped(label, labels):
    assert load([0, 1] * 10 + [label] * 5, target="x").labels == labels


def test_one_row_never_changes_how_others_are_read_under_differential_privacy():
    declared = {"target": "y", "labels": ["0", "1"], "columns": [{"name": "x", "low": 0, "high": 120}]}
    for last in (45, 900, -999):
        data = load([*AGES, 888, 888, -999, last], preparation=declared, private=True)
        assert read_cells(data)[:32] == [*AGES, 888, 888]
        assert -999 not in read_cells(data)

    # A third cell makes 888 a code, which only the user may declare.
    as_missing, _ = suggested_options([*AGES, 888, 888, 888], preparation=declared, private=True)
    assert read_cells(load([*AGES, 888, 888, 888], **as_missing)) == AGES


def patients(seed, code=None, count=20):
    pressure = np.random.default_rng(seed).uniform(40, 60, 120).round(2)
    frame = pd.DataFrame({"pressure": pressure, "ill": pressure > 50})
    frame.loc[: count - 1, "pressure"] = pressure[:count] if code is None else code
    return frame


def test_model_of_any_site_reads_the_code_of_one_site_as_missing(tmp_path):
    network = p2pfl.LocalNetwork()
    network.add("alice", "logistic", patients(0), target="ill", out=tmp_path)
    network.add("bob", "logistic", patients(1, code=888), target="ill")
    model = p2pfl.load_model(network.run(1)["alice"].file)
    with pytest.warns(UserWarning):  # noqa: PT030
        probabilities = torch.as_tensor(model.predict_proba(pd.DataFrame({"pressure": [None, 888, -999, 77]})))
    assert [row.equal(probabilities[0]) for row in probabilities] == [True, True, True, False]


@pytest.mark.slow
@pytest.mark.parametrize("off", ["off", "pressure=off"])
def test_off_overrides_the_code_of_another_site(off, tmp_path):
    agreed = p2pfl.load_data(patients(1, code=888), target="ill").preparation
    own = patients(0, code=888)
    options = {"target": "ill", "missing_code": off}
    converted = encode_dataset(p2pfl.load_data(own, **options), decode_table_preprocessing(agreed))
    for data in (converted, p2pfl.load_data(own, encoding=agreed, **options)):
        assert data.train.inputs.max() > 100  # standard deviations

    network = p2pfl.LocalNetwork()
    network.add("alice", "logistic", patients(0), out=tmp_path, **options)
    network.add("bob", "logistic", patients(1, code=888), target="ill")
    model = p2pfl.load_model(network.run(1)["alice"].file)
    with pytest.warns(UserWarning):  # noqa: PT030
        empty, number = model.predict_proba(pd.DataFrame({"pressure": [None, 888]})).tolist()
    assert empty != number


@pytest.mark.slow
def test_stored_recipe_and_sweep_keep_the_code_as_a_number(tmp_path):
    patients(0, code=-999).to_csv(file := tmp_path / "rows.csv", index=False)
    settings = {"data": str(file), "target": "ill", "peers": 2, "rounds": 1, "model": "logistic"}
    p2pfl.sweep({**settings, "reading_version": 4}, {"seed": [0]}, workers=1, out=tmp_path / "sweep")
    [recipe] = tmp_path.glob("sweep/*/recipe.toml")
    recipe.write_text(recipe.read_text(encoding="utf-8").replace("reading_version = 4\n", ""), encoding="utf-8")
    assert p2pfl.simulate(recipe).problem.data.preparation["columns"][0]["mean"] < 0

    p2pfl.sweep(settings, {"seed": [0, 1]}, workers=1, out=tmp_path / "sweep")
    [added] = {*tmp_path.glob("sweep/*/recipe.toml")} - {recipe}
    assert p2pfl.load_run(added.parent).recipe.reading_version == 4


@pytest.mark.slow
def test_note_that_quotes_a_cell_is_shown_but_not_stored(tmp_path):
    events = []
    network = p2pfl.LocalNetwork()
    for seed, name in enumerate(("alice", "bob")):
        frame = patients(seed).assign(ward=["east", "west"] * 59 + ["Marked", "marked"])
        network.add(name, "logistic", frame, target="ill", out=tmp_path / name, sinks=[events.append])
    network.run(1)
    assert "arked" in json.dumps([getattr(event, "text", "") for event in events])
    assert [file.name for file in tmp_path.rglob("*") if file.is_file() and b"arked" in file.read_bytes()] == []
