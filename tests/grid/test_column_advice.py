"""Tests for the advice on which table columns to publish: common values are proposed, identifying values never are."""

import random

import msgspec
import pandas as pd
import pytest

from p2pfl.cli.options.declared_columns import parse_column_declarations
from p2pfl.errors import DataError
from p2pfl.grid.catalog.column_advice import TableAdvice, analyze_column, analyze_table
from p2pfl.grid.catalog.dataset_publication import make_dataset_source, publish_dataset
from tests.support.messages import mentions, naming

ROWS = 400


@pytest.fixture
def clinic(tmp_path):
    """A clinic's table with identifying, numeric, categorical, constant, empty and free-text columns."""
    rng = random.Random(1)
    lines = ["patient_id;name;born;age;city;smoker;alive;pressure;site;fax;remark;ill"]
    for row in range(ROWS):
        city = "Smallville" if row == 7 else ("Berlin", "Paris", "Ulm")[row % 3]
        smoker = "" if row % 20 == 0 else ("yes", "no")[row % 2]
        lines.append(
            f"{9000 + row};Person {row};{1 + row % 28}.3.1950;{rng.randint(20, 90)};{city};{smoker};{row % 5 > 0};"
            f"{rng.gauss(125, 15):.1f};north;;slept {row} hours, ate a little and went home;{('no', 'yes')[row % 2]}"
        )
    path = tmp_path / "clinic.csv"
    path.write_text("\n".join(lines))
    return path


@pytest.mark.slow
def test_analyze_table_classifies_each_column(clinic):
    advice = analyze_table(clinic)
    assert advice.rows == ROWS
    assert {column.name: (column.kind, column.proposed) for column in advice.columns} == {
        "patient_id": ("id", False),
        "name": ("name", False),
        "born": ("date", False),
        "age": ("number", True),
        "city": ("category", True),
        "smoker": ("yes-no", True),
        "alive": ("yes-no", True),
        "pressure": ("number", True),
        "site": ("constant", False),
        "fax": ("empty", False),
        "remark": ("text", False),
        "ill": ("yes-no", True),
    }
    by_name = {column.name: column for column in advice.columns}
    assert by_name["city"].values == ("Berlin", "Paris", "Ulm")  # the single Smallville row stays private
    assert mentions(by_name["city"].why, "1 rare value", "not published")
    assert (by_name["smoker"].values, by_name["smoker"].empty) == (("no", "yes"), 20)
    assert by_name["age"].declaration == (0, 120)
    assert by_name["alive"].declaration is None
    assert advice.head[0][:3] == ["9000", "Person 0", "1.3.1950"]
    assert all(column.why for column in advice.columns)


@pytest.mark.slow
def test_advice_round_trips_through_json(clinic):
    advice = analyze_table(clinic)
    assert msgspec.json.decode(msgspec.json.encode(advice), type=TableAdvice) == advice


def test_column_argument_parses_to_proposed_declaration():
    values = ("<=50K", ">50K", 'the "old", kind', "a:b", "x=1")
    for column in (values, ("oslo", "rome")):
        cells = pd.Series([column[row % len(column)] for row in range(100)])
        advice = analyze_column("income per year", cells)
        flag, *arguments = advice.arguments
        assert flag == "--column"
        assert parse_column_declarations(arguments) == {"income per year": advice.declaration}
        assert set(advice.declaration) == set(column)


@pytest.mark.slow
def test_overlong_column_name_is_reported_before_publication(tmp_path):
    question = "How often were you short of breath on the stairs in the last year?"
    path = tmp_path / "survey.csv"
    path.write_text(f"{question},age,ill\n" + "".join(f"{row % 7},{row},{row % 2}\n" for row in range(60)))
    (first, *others) = analyze_table(path).columns
    assert (first.proposed, "longer than 64 characters" in first.why) == (False, True)
    assert all(column.proposed for column in others)
    with pytest.raises(DataError, match=naming("Shorten", "--ignore")):
        publish_dataset("survey", make_dataset_source(str(path), target="ill"))
    assert publish_dataset("survey", make_dataset_source(str(path), target="ill", ignore=(question,))).schema.shape == (
        1,
    )


def test_column_of_rare_values_is_withheld():
    advice = analyze_column("village", pd.Series([f"v{row % 30}" for row in range(150)]))
    assert (advice.kind, advice.proposed, advice.values) == ("text", False, ())


@pytest.mark.slow
def test_proposed_declaration_can_be_published(tmp_path, home):
    answers = ["I agree" + " very" * 20 + " much", "I do not agree"]
    lines = [f"{row % 50:02}x,{answers[row % 2]},{row % 3 % 2}" for row in range(1000)]
    (tmp_path / "survey.csv").write_text("\n".join(["ward,opinion,back", *lines]))
    ward, opinion, _ = analyze_table(tmp_path / "survey.csv").columns
    assert len(ward.values) == 49
    assert (opinion.proposed, "longer than 64 characters" in opinion.why) == (False, True)
    source = make_dataset_source(
        str(tmp_path / "survey.csv"), target="back", missing="category", columns={"ward": ward.declaration}
    )
    assert publish_dataset("survey", source).schema.columns[0].values[-1] == "missing"


def test_non_numeric_cell_is_reported_with_row_number(tmp_path):
    path = tmp_path / "odd.csv"
    path.write_text("age,ill\n" + "".join(f"{'4o' if row == 5 else 40 + row},{row % 2}\n" for row in range(100)))
    advice = analyze_table(path)
    assert not advice.columns[0].proposed
    assert mentions(advice.columns[0].why, "'4o'", "row 7", "--recode")


def test_table_without_rows_is_rejected(tmp_path):
    path = tmp_path / "none.csv"
    path.write_text("age,ill\n")
    with pytest.raises(DataError, match=naming("no data rows")):
        analyze_table(path)
