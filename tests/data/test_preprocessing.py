"""Tests for loading and preprocessing tables from CSV files."""

import json
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

from p2pfl.data.sources.load import load_data
from p2pfl.data.tables.declarations.declared_preprocessing import preprocessing_from_declarations
from p2pfl.data.tables.encoding.preprocessing import (
    CategoricalColumn,
    NumericColumn,
    TablePreprocessing,
    decode_table_preprocessing,
    encode_inputs,
    encode_targets,
    fit_preprocessing,
)
from p2pfl.data.tables.parsing.files import read_table
from p2pfl.data.tables.summary import summarize_table
from p2pfl.errors import DataError, RecipeError
from p2pfl.learning.training.learner_builder import LearnerBuilder
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.simulation.simulate import simulate
from tests.support.messages import mentions, naming


def write_csv(folder: Path, text: str, name: str = "people.csv") -> Path:
    path = folder / name
    path.write_text(text, encoding="utf-8")
    return path


@pytest.fixture
def people(tmp_path: Path) -> Path:
    rows = [
        f"{20 + i},{['Oslo', 'Rome', 'Bern'][i % 3]},{i % 2 == 0},{100.5 * i},{'yes' if i > 4 else 'no'}"
        for i in range(10)
    ]
    return write_csv(tmp_path, "age,city,member,income,buys\n" + "\n".join(rows) + "\n")


def test_string_target_implies_classification(people: Path) -> None:
    data = load_data(people, target="buys")
    assert (data.task, data.labels, data.outputs) == ("classification", ("no", "yes"), 2)
    assert (len(data.train) + len(data.test), data.input_shape) == (10, (6,))
    assert data.name == "people"


def test_numeric_columns_are_standardized_on_training_rows(people: Path) -> None:
    data = load_data(people, target="buys")
    ages = data.train.inputs[:, 0]
    assert float(ages.mean()) == pytest.approx(0, abs=1e-6)
    assert float(ages.std(correction=0)) == pytest.approx(1, abs=1e-6)


def test_encoding_follows_preprocessing_settings(tmp_path: Path) -> None:
    table = TablePreprocessing(
        (NumericColumn("age", 30.0, 10.0), CategoricalColumn("city", ("Bern", "Oslo"))), "y", "regression", (), 5.0, 2.0
    )
    frame = read_table(write_csv(tmp_path, "extra,city,y,age\n1,Oslo,7,40\n1,Rome,5,20\n")).frame
    assert encode_inputs(frame, table).tolist() == [[1, 0, 1], [-1, 0, 0]]
    assert encode_targets(frame, table).tolist() == [[1], [0]]
    assert table.width == 3


def test_categories_match_case_insensitively_unless_ambiguous(tmp_path: Path) -> None:
    table = TablePreprocessing(
        (CategoricalColumn("smokes", ("no", "yes")), CategoricalColumn("unit", ("M", "m"))),
        "ill",
        "classification",
        ("No", "Yes"),
    )
    frame = read_table(write_csv(tmp_path, "smokes,unit,ill\nYES,m,yes\nno,M,NO\nNo,X,Yes\n")).frame
    assert encode_inputs(frame, table).tolist() == [[0, 1, 0, 1], [1, 0, 1, 0], [1, 0, 0, 0]]
    assert encode_targets(frame, table).tolist() == [1, 0, 1]


def test_values_differing_only_in_case_are_reported(tmp_path: Path) -> None:
    data = load_data(
        write_csv(tmp_path, "smokes,town,ill\n" + "yes,Rome,no\nYes,Oslo,no\nno,Rome,yes\n" * 9), target="ill"
    )
    (note,) = data.notes
    assert mentions(note, "'smokes'", "'Yes'", "'yes'")


def test_float_target_implies_standardized_regression(people: Path) -> None:
    data = load_data(people, target="income")
    assert (data.task, data.labels, data.outputs) == ("regression", (), 1)
    table = decode_table_preprocessing(data.preparation)
    income = data.train.targets[:, 0].double() * table.target_std + table.target_mean
    assert set(np.round(income.numpy(), 1)) <= {100.5 * i for i in range(10)}


def test_integer_target_implies_classification_up_to_20_values(tmp_path: Path) -> None:
    few = load_data(write_csv(tmp_path, "x,y\n" + "".join(f"{i},{i % 20 + 3}\n" for i in range(60))), target="y")
    assert few.labels == tuple(str(i) for i in range(3, 23))
    path = write_csv(tmp_path, "x,y\n" + "".join(f"{i},{i % 21}\n" for i in range(63)))
    assert load_data(path, target="y").task == "regression"
    assert load_data(path, target="y", task="classification").outputs == 21


def test_bool_target_implies_classification(people: Path) -> None:
    assert load_data(people, target="member").labels == ("False", "True")


def test_preprocessing_round_trips_through_json(people: Path, tmp_path: Path) -> None:
    data = load_data(people, target="buys")
    preprocessing = json.loads(json.dumps(data.preparation))
    assert preprocessing["kind"] == "table"
    assert [column["name"] for column in preprocessing["columns"]] == ["age", "city", "member", "income"]
    reloaded = load_data(people, preparation=preprocessing)
    assert reloaded.train.fingerprint() == data.train.fingerprint()
    assert reloaded.labels == data.labels
    other = write_csv(tmp_path, "income,city,member,buys,age\n" + "9,Paris,True,yes,99\n" * 5, "other.csv")
    foreign = load_data(other, preparation=preprocessing)
    assert foreign.input_shape == (6,)
    assert foreign.train.inputs[:, 1:4].tolist() == [[0, 0, 0]] * len(foreign.train)
    assert foreign.train.targets.tolist() == [1] * len(foreign.train)


def test_test_split_is_independent_of_seed_and_partition(people: Path) -> None:
    full = load_data(people, target="buys", seed=1)
    part = load_data(people, target="buys", seed=2, part=(2, 4))
    assert full.test.fingerprint() == part.test.fingerprint()
    assert len(part.train) == len(full.train) // 4


@pytest.mark.slow
def test_row_split_assignment_is_independent_of_other_rows(people: Path, tmp_path: Path) -> None:
    preprocessing = load_data(people, target="buys").preparation
    # The added row makes the age column non-integer.
    longer = write_csv(tmp_path, people.read_text(encoding="utf-8") + "20.5,Oslo,True,0.25,no\n", "longer.csv")
    original_rows, extended_rows = (
        {tuple(row) for row in load_data(path, preparation=preprocessing).train.inputs.tolist()}
        for path in (people, longer)
    )
    assert len(original_rows ^ extended_rows) <= 1


def test_missing_cells_error_lists_columns_and_counts(tmp_path: Path) -> None:
    path = write_csv(tmp_path, "a,b,y\n" + "1,,p\n" * 3 + "inf,2,q\n" * 4)
    with pytest.raises(
        DataError, match=naming("'a' (4 cells)", "'b' (3 cells)", "row 2", 'missing="drop"', 'missing="mean"')
    ):
        load_data(path, target="y")


def test_missing_drop_removes_rows_and_keeps_integer_classes(tmp_path: Path) -> None:
    rows = "".join(f"{i},{'' if i == 0 else i % 2}\n" for i in range(11))
    data = load_data(write_csv(tmp_path, "x,y\n" + rows), target="y", missing="drop")
    assert (len(data.train) + len(data.test), data.labels) == (10, ("0", "1"))


def test_missing_mean_fills_inputs_but_not_target(tmp_path: Path) -> None:
    rows = "".join(f"{'' if i % 2 else i},{'p' if i < 5 else 'q'}\n" for i in range(10))
    data = load_data(write_csv(tmp_path, "x,y\n" + rows), target="y", missing="mean")
    assert int((data.train.inputs == 0).sum() + (data.test.inputs == 0).sum()) >= 5
    with pytest.raises(DataError, match=naming("'y' has 1 empty cell", "row 4", 'missing="drop"') + "(?!.*mean)"):
        load_data(write_csv(tmp_path, "x,y\n1,p\n2,q\n3,\n4,p\n5,q\n"), target="y")


@pytest.mark.slow
def test_missing_category_encodes_empty_text_cells(tmp_path: Path) -> None:
    cells = ("oslo,True,1", ",,", "rome,False,3")
    path = write_csv(tmp_path, "city,member,x,y\n" + "".join(f"{cells[i % 3]},{i % 2}\n" for i in range(60)))
    with pytest.raises(DataError, match=naming('missing="mean"', 'missing="category"')):
        load_data(path, target="y")
    data = load_data(path, target="y", missing="category")
    city, member, x = decode_table_preprocessing(data.preparation).columns
    assert city == CategoricalColumn("city", ("missing", "oslo", "rome"))
    assert {type(member), type(x)} == {NumericColumn}  # the same types as on a peer without empty cells
    assert sorted(set(map(tuple, data.train.inputs[:, :3].tolist()))) == [(0, 0, 1), (0, 1, 0), (1, 0, 0)]
    assert data.train.inputs[data.train.inputs[:, 0] == 1, 3:].abs().max() == 0
    notes = sorted((note for note in data.notes if "empty" in note), key=lambda note: "mean" not in note)
    assert len(notes) == 2
    assert mentions(notes[0], "mean", "member, x")
    assert mentions(notes[1], "category", "'missing'", "city")
    empty = write_csv(tmp_path, "city,member,x,y\n,True,1,0\n", "new.csv")
    row = encode_inputs(read_table(empty).frame, decode_table_preprocessing(data.preparation))
    assert row[0, :3].tolist() == [1, 0, 0]  # the same encoding applies at prediction time
    with pytest.raises(DataError, match=naming("'city' (20 cells)", "'member' (20 cells)", 'missing="category"')):
        load_data(path, target="y", missing="mean")


def test_constant_column_stays_finite(tmp_path: Path) -> None:
    data = load_data(write_csv(tmp_path, "x,y\n" + "0.1,p\n" * 5 + "0.1,q\n" * 5), target="y")
    assert data.train.inputs.abs().max() < 1e-6


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "options", "facts"),
    [
        ("a,b\n" + "1,2\n" * 5, {}, ("people.csv", "a, b", 'target="COLUMN"')),
        ("a,b\n" + "1,2\n" * 5, {"target": "c"}, ("column 'c'", "people.csv", "a, b")),
        ("a,b\n1,p\n2,q\n", {"target": "b"}, ("at least 5",)),
        ("a,b\n" + "1,2\n" * 5, {"target": "b"}, ("every row", "2 classes")),
        ("b\n1\n2\n3\n4\n5\n", {"target": "b"}, ("no columns", "target 'b'")),
        (
            "a,b\n" + "".join(f"n{i},{i % 2}\n" for i in range(51)),
            {"target": "b"},
            ("column 'a'", "every row", 'ignore="a"'),
        ),
        ("a,b\n" + "".join(f"n{i},{i % 2}\n" for i in range(51)) * 2, {"target": "b"}, ("column 'a'", "text", "51")),
        (
            "a,b\n" + "".join(f"{i % 28 + 1}.{i // 28 + 1}.2024,{i % 2}\n" for i in range(60)),
            {"target": "b"},
            ("column 'a'", "dates", "'1.1.2024'", 'ignore="a"'),
        ),
        ("a,b\n" + "1,p\n2,q\n" * 5, {"target": "b", "ignore": ["c"]}, ("column 'c'", "ignore")),
        ("a,b\n" + "".join(f"{i},n{i}\n" for i in range(30)), {"target": "b"}, ('task="classification"',)),
        ("a,b\n" + "1,p\n2,q\n" * 5, {"target": "b", "task": "regression"}, ("text", "regression")),
        ("a,b\n" + "1,p\n2,q\n" * 5, {"target": "b", "task": "ranking"}, ("refuse", "drop", "mean", "category")),
        ("a,b\n" + "1,p\n2,q\n" * 5, {"target": "b", "missing": "zero"}, ("refuse", "drop", "mean", "category")),
        (
            "a,b\n" + ",p\n,q\n" * 5,
            {"target": "b", "missing": "mean"},
            ("column 'a'", "empty", 'ignore="a"'),
        ),
        ("a,b\n" + "1,p,3\n2,q,4\n" * 5, {"target": "b"}, ("row 2", "3 cells")),
        ("", {"target": "b"}, ("people.csv", "empty")),
        ("a,b\n" + "1,p\n2,q\n" * 5, {"preparation": {"kind": "image"}}, ("preprocessing", "table")),
        (
            "a,b\n" + "".join(f"{i},{i / 7}\n" for i in range(10)),
            {"target": "b", "part": (1, 2), "alpha": 0.5},
            ("alpha",),
        ),
    ],
)
def test_invalid_table_error_suggests_fix(
    tmp_path: Path, text: str, options: dict[str, Any], facts: tuple[str, ...]
) -> None:
    with pytest.raises(DataError) as caught:
        load_data(write_csv(tmp_path, text), **options)
    assert mentions(caught.value, *facts)
    assert "\n" not in str(caught.value)


@pytest.mark.slow
def test_mismatched_preprocessing_is_rejected(people: Path, tmp_path: Path) -> None:
    preprocessing = load_data(people, target="buys").preparation
    with pytest.raises(DataError, match=naming("target", "task")):
        load_data(people, target="age", preparation=preprocessing)
    with pytest.raises(DataError, match="required column 'age'"):
        load_data(write_csv(tmp_path, "city,member,income,buys\n" + "Oslo,True,1,yes\n" * 5), preparation=preprocessing)
    old = write_csv(tmp_path, "city,member,income,buys,age\n" + "Oslo,True,1,yes,old\n" * 5, "old.csv")
    with pytest.raises(DataError, match=naming("column 'age'", "'old'", "missing_code")):
        load_data(old, preparation=preprocessing)
    maybe = write_csv(tmp_path, "city,member,income,buys,age\n" + "Oslo,True,1,maybe,3\n" * 5, "maybe.csv")
    with pytest.raises(DataError, match=naming("'buys'", "class 'maybe'", "no, yes")):
        load_data(maybe, preparation=preprocessing)
    with pytest.raises(DataError, match=naming("target column", "'buys'")):
        load_data(write_csv(tmp_path, "city,member,income,age\n" + "Oslo,True,1,3\n" * 5), preparation=preprocessing)


class TestDifferentialPrivacy:
    """The privacy guarantee applies to individual rows, so preprocessing must not depend on any row."""

    preprocessing_toml = """
        kind = "table"
        target = "buys"
        task = "classification"
        labels = ["no", "yes"]
        columns = [
          { kind = "number", name = "age", mean = 50, std = 20 },
          { kind = "category", name = "city", categories = ["Bern", "Oslo", "Rome"] },
        ]
    """

    @pytest.fixture
    def preparation(self, tmp_path: Path) -> Path:
        return write_csv(tmp_path, self.preprocessing_toml, "people.toml")

    @pytest.mark.slow
    def test_private_peer_requires_declared_preprocessing(self, people: Path, preparation: Path) -> None:
        private = NetworkRecipe(noise=1.0, model="logistic")
        with pytest.raises(RecipeError, match=naming("computed", "table", "--column age=0:120")):
            LearnerBuilder(str(people), options={"target": "buys"})(private)
        assert LearnerBuilder(str(people), options={"target": "buys"}, is_demo_data=True)(private).plan is not None
        builder = LearnerBuilder(str(people), options={"preparation": preparation})
        assert builder(private).plan is not None
        assert builder.read().input_shape == (4,)

    def test_declared_columns_give_data_independent_preprocessing(self, people: Path) -> None:
        ages_and_cities = {"age": (0.0, 100.0), "city": ("Rome", "Bern")}
        declared = preprocessing_from_declarations(ages_and_cities, "buys", ["no", "yes"])
        assert [*declared["columns"]] == [
            {"kind": "number", "name": "age", "mean": 50.0, "std": 25.0},
            {"kind": "category", "name": "city", "categories": ("Rome", "Bern")},
        ]
        builder = LearnerBuilder(str(people), options={"target": "buys", "preparation": declared})
        assert builder(NetworkRecipe(noise=1.0, model="logistic")).plan is not None
        assert preprocessing_from_declarations({**ages_and_cities, "buys": (0.0, 8.0)}, "buys")["target_mean"] == 4.0
        with pytest.raises(DataError, match=naming("'buys'", "--classes no,yes")):
            preprocessing_from_declarations(ages_and_cities, "buys")

    def test_outlier_does_not_change_other_rows(self, people: Path, preparation: Path) -> None:
        before = LearnerBuilder(str(people), options={"preparation": preparation}).read().train.inputs.tolist()
        people.write_text(people.read_text(encoding="utf-8") + "1e6,Paris,True,5,no\n", encoding="utf-8")
        after = LearnerBuilder(str(people), options={"preparation": preparation}).read().train.inputs.tolist()
        assert len({*map(tuple, before)} ^ {*map(tuple, after)}) <= 1

    @pytest.mark.slow
    def test_simulation_warns_about_data_dependent_preprocessing(self, people: Path) -> None:
        run = simulate(noise=1.0, peers=2, rounds=1, data=str(people), target="buys", model="logistic", engine="event")
        assert any(mentions(text, "epsilon", "means") for text in run.record.warnings)

    def test_invalid_preprocessing_file_is_rejected(self, people: Path, tmp_path: Path) -> None:
        for text, problem in (("age: 3", "cannot read"), ("kind = 'image'", "invalid table preprocessing")):
            with pytest.raises(DataError, match=problem):
                LearnerBuilder(str(people), options={"preparation": write_csv(tmp_path, text, "odd.toml")}).read()


def test_preprocessing_with_zero_std_is_rejected() -> None:
    table = TablePreprocessing((NumericColumn("a", 0.0, 0.0),), "b", "regression")
    with pytest.raises(DataError, match=naming("invalid scale", "p2pfl generated")):
        decode_table_preprocessing(msgspec.to_builtins(table))


def test_categories_come_from_train_rows_and_classes_from_all_rows(tmp_path: Path) -> None:
    frame = read_table(write_csv(tmp_path, "c,y\np,0\nq,1\nr,2\n")).frame
    table = fit_preprocessing(frame, "y", np.array([0, 1]))
    assert table == TablePreprocessing((CategoricalColumn("c", ("p", "q")),), "y", "classification", ("0", "1", "2"))


def test_integer_classes_may_be_written_as_floats(tmp_path: Path) -> None:
    path = write_csv(tmp_path, "x,y\n" + "".join(f"{i},{i % 2}.0\n" for i in range(20)))
    data = load_data(path, target="y")
    assert (data.task, data.labels) == ("classification", ("0", "1"))
    assert load_data(path, target="y", task="regression").task == "regression"
    as_integers = write_csv(tmp_path, path.read_text(encoding="utf-8").replace(".0", ""), "integers.csv")
    assert load_data(as_integers, preparation=data.preparation).labels == ("0", "1")


def test_none_category_is_recognized_when_it_fills_column(tmp_path: Path) -> None:
    houses = write_csv(tmp_path, "basement,y\n" + "None,1\nhalf,2.5\nfull,3\n" * 10, "houses.csv")
    data = load_data(houses, target="y", task="regression")
    only_none = load_data(write_csv(tmp_path, "basement,y\n" + "None,1\n" * 5), preparation=data.preparation)
    assert only_none.train.inputs[0].tolist() == [1, 0, 0]


def test_ignored_columns_equal_deleted_columns(people: Path) -> None:
    reduced = load_data(people, target="buys", ignore=["city", "member"])
    read_table(people).frame.drop(columns=["city", "member"]).to_csv(people, index=False)
    assert reduced.input_shape == (2,)
    assert reduced.train.inputs.tolist() == load_data(people, target="buys").train.inputs.tolist()


@pytest.mark.slow
def test_summary_lists_column_types_and_notes(people: Path, tmp_path: Path) -> None:
    columns = list(summarize_table(load_data(people, target="buys")))
    assert columns == [
        ("target", "buys: classes no, yes"),
        ("numeric", "age, member, income"),
        ("categorical", "city (3)"),
    ]
    lines = [f"{i},{'' if i == 3 else 7.5},2024-01-{i % 3 + 10},{i % 2}" for i in range(30)]
    table = write_csv(tmp_path, "id,size,seen,y\n" + "\n".join(lines))
    labels, texts = zip(*summarize_table(load_data(table, target="y", missing="mean"))[1:], strict=True)
    assert (labels, texts[0]) == (("numeric", "note", "note", "note"), "size")
    assert mentions(texts[1], "ignored", "id")
    assert mentions(texts[2], "ignored", "seen", "dates")
    assert mentions(texts[3], "empty", "mean", "size")
    wide = write_csv(tmp_path, ",".join(f"x{i}" for i in range(40)) + "\n" + (",".join("12" * 20) + "\n") * 5)
    numbers = dict(summarize_table(load_data(wide, target="x0", task="regression")))["numeric"]
    assert numbers.endswith("x11, x12 and 27 more")
    assert summarize_table(load_data("mnist10k")) == ()
