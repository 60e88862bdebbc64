"""Tests reading a table through a schema, which is given as a file or as options."""

import pytest
import torch

from p2pfl.data.schema.scale_check import fitting_scales
from p2pfl.data.sources.load import load_data
from p2pfl.errors import DataError
from tests.support.messages import mentions, naming

SCHEMA = """
header_row = 1
missing = "mean"
other_columns = "ignored"
columns = [
  { name = "age", source = "alter", missing_codes = [-999, "k.A."] },
  { name = "weight", source = "Pfund", unit = "kg", factor = 0.5 },
  { name = "ward", kind = "category" },
  { name = "ill", source = "Befund", role = "target", recode = { B = "no", M = "yes" } },
]
"""
OPTIONS = {
    "target": "ill",
    "missing": "mean",
    "ignore": ["Notiz"],
    "missing_code": {"age": [-999, "k.A."]},
    "rename": {"Alter": "age", "Pfund": "weight", "Befund": "ill"},
    "recode": ["Befund:B=no,M=yes"],
    "factor": "weight=0.5",
}


@pytest.fixture
def export(tmp_path):
    ages = ["-999.0", "k.A.", *range(32, 70)]
    rows = (f"{age},{100 + 2 * row},{row % 3},{'BM'[row % 2]},n{row}\n" for row, age in enumerate(ages))
    (tmp_path / "export.csv").write_text("Alter,Pfund,ward,Befund,Notiz\n" + "".join(rows))
    return tmp_path / "export.csv"


def write(folder, name, text):
    (folder / name).write_text(text, encoding="utf-8")
    return folder / name


@pytest.mark.parametrize("as_file", [True, False])
def test_columns_are_renamed_recoded_and_converted(export, as_file):
    data = load_data(export, **({"preparation": write(export.parent, "s.toml", SCHEMA)} if as_file else OPTIONS))
    frame = data.train.followed_by(data.test).rows.frame.sort_index()
    assert list(frame.columns) == ["age", "weight", "ward", "ill"]
    assert frame["age"].isna().tolist()[:3] == [True, True, False]
    assert (frame["weight"].tolist()[:2], frame["ill"].tolist()[:2]) == ([50, 51], ["no", "yes"])
    assert (data.labels, data.input_shape) == (("no", "yes"), (5,) if as_file else (3,))
    assert data.measured == {"columns"}


@pytest.mark.slow
def test_saved_encoding_combines_with_the_schema_of_a_site(export):
    trained = load_data(export, **OPTIONS)
    schema = write(export.parent, "s.toml", SCHEMA.replace(', kind = "category"', ""))
    assert torch.equal(
        load_data(export, preparation=schema, encoding=trained.preparation).test.inputs, trained.test.inputs
    )


@pytest.mark.slow
def test_headers_and_values_match_in_any_case_and_spacing(tmp_path):
    rows = "".join(f"{row},{['Bad Tölz', 'Köln'][row % 2]},{['no', 'yes'][row % 3 > 0]}\n" for row in range(30))
    clean = load_data(write(tmp_path, "a.csv", "age,city,ill\n" + rows), target="ill")
    messy = write(
        tmp_path, "b.csv", "AGE,City,Ill\n" + rows.replace("Bad Tölz", "BAD  TÖLZ", 3).replace("yes", "Yes", 2)
    )
    fitted, encoded = load_data(messy, target="ill"), load_data(messy, preparation=clean.preparation)
    assert (fitted.labels, fitted.input_shape) == (("no", "yes"), (3,))
    assert mentions(" ".join(fitted.notes), "'Yes'", "match_case")
    assert encoded.train.followed_by(encoded.test).inputs[:, 1:].sum(0).tolist() == [15, 15]


def test_match_case_keeps_genotypes_apart(tmp_path):
    file = write(
        tmp_path, "a.csv", "gene,ill\n" + "".join(f"{['aa', 'Aa', 'AA'][row % 3]},{row % 2}\n" for row in range(30))
    )
    data = load_data(file, target="ill", preparation={"columns": [{"name": "gene", "match_case": True}]})
    assert data.input_shape == (3,)
    assert torch.equal(load_data(file, preparation=data.preparation).test.inputs, data.test.inputs)


def test_rows_without_target_are_dropped_when_inputs_are_filled_in(tmp_path):
    data = load_data(write(tmp_path, "a.csv", "x,y\n,0\n1,\n" + "2,0\n3,1\n" * 4), target="y", missing="mean")
    assert (len(data.train) + len(data.test), data.labels) == (9, ("0", "1"))


def test_names_and_values_may_contain_separators(tmp_path):
    rows = "".join(f'{["low", "high"][row % 2]},"{["not done, refused", row][row > 0]}"\n' for row in range(30))
    file = write(tmp_path, "a.csv", "Q1: pay,sex (1=m)\n" + rows)
    options = {"recode": ["Q1: pay:low=<=50K"], "missing_code": ["sex (1=m)=not done, refused"], "missing": "mean"}
    data = load_data(file, target="Q1: pay", **options)
    assert (data.labels, data.input_shape) == (("<=50K", "high"), (1,))


@pytest.mark.parametrize("weight", ["weight", "Weight"])
def test_stored_scale_is_dropped_after_a_change_of_unit(export, weight):
    scales = {"age": (50.0, 10.0), weight: (140.0, 20.0), "height": (170.0, 9.0)}
    assert fitting_scales(load_data(export, **OPTIONS), scales).keys() == {"age", "height"}


@pytest.mark.slow
def test_option_that_changes_no_cell_is_reported(export):
    data = load_data(export, **{**OPTIONS, "recode": ["ill:b=no,X=yes"]})
    assert mentions(" ".join(data.notes), "'X'")
    assert "'b'" not in " ".join(data.notes)


@pytest.mark.slow
def test_absent_column_is_an_error_unless_it_is_optional(export):
    with pytest.raises(DataError, match=naming("patient")):
        load_data(export, **OPTIONS, group="patient")
    assert mentions(" ".join(load_data(export, **OPTIONS, group="patient", if_present=True).notes), "patient")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"preparation": {"columns": [{"name": "patient", "role": "group"}]}}, "patient"),
        ({"rename": ["Alter"]}, "OLD=NEW"),
        ({"rename": ["Alter=ward"]}, "ward"),
        ({"recode": ["B=no"]}, "COLUMN:OLD=NEW"),
        ({"factor": ["Pfund=0"]}, "Pfund=0"),
        ({"factor": ["Alter=2"]}, "k.A."),
        ({"preparation": {"columns": [{"name": "ward", "unti": "kg"}]}}, "unit"),
        ({"preparation": {"columns": [{"name": "ward", "role": "label"}]}}, "role"),
        ({"preparation": {"columns": [{"name": "ward", "mean": 1, "std": 1}, {"name": "Pfund"}]}}, "Pfund"),
        ({"preparation": {"columns": [{"name": name, "role": "group"} for name in ("ward", "Notiz")]}}, "Notiz"),
    ],
)
def test_invalid_schema_names_the_entry(export, options, named):
    with pytest.raises(DataError, match=naming(named)):
        load_data(export, target="Befund", **options)
