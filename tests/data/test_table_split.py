"""Tests the split of a table's rows by content, by group and by time."""

import datetime
import random

import pytest

from p2pfl.data.examples import hold_back
from p2pfl.data.folds import Fold
from p2pfl.data.sources.load import load_data, to_data
from p2pfl.data.validation import split_train_validation
from p2pfl.errors import DataError
from tests.support.messages import line_mentions, mentions, naming

DAYS = [datetime.date(2024, 1, 1) + datetime.timedelta(days=7 * week) for week in range(50)]


@pytest.fixture
def table(tmp_path):
    """Return a function that writes columns to a file, together with an input x that numbers the rows."""

    def write(**columns):
        count = len(next(iter(columns.values())))
        columns = {"x": [row + 0.5 for row in range(count)], "y": [row % 2 for row in range(count)], **columns}
        lines = [columns, *zip(*columns.values(), strict=True)]
        (tmp_path / "rows.csv").write_text("".join(",".join(f'"{cell}"' for cell in line) + "\n" for line in lines))
        return tmp_path / "rows.csv"

    return write


def cells(examples, name="x"):
    return set(examples.rows.table[name].iloc[examples.rows.positions])


def visits(patients=40, each=5):
    return [f"P{patient}" for _ in range(each) for patient in range(patients)]


def test_table_without_ignored_columns_is_split_by_its_entire_rows(table):
    data = load_data(table(z=[row % 3 for row in range(50)]), target="y")
    _, test = hold_back(f"{row + 0.5}\x1f{row % 2}\x1f{row % 3}".encode() for row in range(50))
    assert data.test.rows.positions.tolist() == test.tolist()


@pytest.mark.slow
def test_ignored_and_undeclared_columns_do_not_move_rows(table):
    january = load_data(table(day=["2026-01-31"] * 100), target="y", ignore=["day"])
    february = table(day=["2026-02-28"] * 100)
    assert cells(load_data(february, target="y", ignore=["day"]).test) == cells(january.test)
    assert cells(load_data(february, preparation=january.preparation).test) == cells(january.test)
    assert cells(load_data(february, target="y", ignore=["day"], reading_version=1).test) != cells(january.test)


@pytest.mark.parametrize(
    "options",
    [{"group": "who"}, {"group": "who", "ignore": ["who"]}, {"fold": Fold(1, 4, "who", whole=True)}],
)
def test_group_stays_on_one_side_of_test_and_validation_splits(table, options):
    data = load_data(table(who=visits()), target="y", **options)
    sides = [cells(part, "who") for part in (*split_train_validation(data.train, 0.25, 0), data.test)]
    assert all(sides)
    assert sum(map(len, sides)) == 40
    assert data.input_shape == (1,)


def test_groups_survive_passing_the_parts_of_a_dataset(table):
    data = load_data(table(who=visits()), target="y", group="who")
    train, validation = split_train_validation(to_data(data.train, data.test).train, 0.25, 0)
    assert not cells(train, "who") & cells(validation, "who")


@pytest.mark.slow
def test_group_keeps_its_side_in_a_later_export(table):
    before = load_data(table(who=[patient % 40 for patient in range(120)]), target="y", group="who")
    after = load_data(table(who=[f"{patient % 60:03}" for patient in range(299)] + ["new"]), target="y", group="who")
    assert {int(name) for name in cells(after.test, "who") - {"new"} if int(name) < 40} == cells(before.test, "who")


def test_rows_without_group_are_split_singly(table):
    data = load_data(table(who=[*visits(10, 2), *[""] * 100]), target="y", group="who")
    assert 5 < sum(x > 20 for x in cells(data.test)) < 40


@pytest.mark.slow
@pytest.mark.parametrize("name", ["patient_id", "PatientID", "patientid", "subject", "MRN", "id", "Patient Nr"])
def test_repeated_id_becomes_the_group(table, name):
    file = table(**{name: visits()})
    data = load_data(file, target="y")
    assert not cells(data.train, name) & cells(data.test, name)
    assert mentions(" ".join(data.notes), name, "--group none")
    single_rows = load_data(file, target="y", group="none")
    assert cells(single_rows.train, name) & cells(single_rows.test, name)


@pytest.mark.parametrize(("name", "count"), [("ward_id", 7), ("patient_age", 41), ("patient_id", 200), ("code", 41)])
def test_other_columns_are_not_groups(table, name, count):
    assert load_data(table(**{name: [row % count for row in range(200)]}), target="y").train.rows.groups is None


@pytest.mark.slow
def test_private_split_is_never_inferred_from_rows(table):
    file = table(patient=visits(10, 5), day=DAYS)
    declared = load_data(file, target="y", ignore=["day"]).preparation
    data = load_data(file, preparation=declared, private=True)
    assert data.train.rows.groups is None
    assert mentions(" ".join(data.notes), "--group patient")
    with pytest.raises(DataError, match=naming("day:from=")):
        load_data(file, preparation=declared, private=True, time="day")
    assert len(load_data(file, preparation=declared, private=True, time="day:from=2024-12-01").test) == 2


@pytest.mark.parametrize(
    "spelling", ["%Y-%m-%d", "%d.%m.%Y", "%m/%d/%y", "%d/%m/%Y %H:%M", "%d %b %Y", "%B %d, %Y", "%Y%m%d"]
)
def test_latest_rows_are_held_out(table, spelling):
    weeks = random.Random(0).sample(range(50), 50)
    data = load_data(table(day=[DAYS[week].strftime(spelling) for week in weeks], x=weeks), target="y", time="day")
    assert cells(data.test) == set(range(40, 50))
    assert cells(split_train_validation(data.train, 0.1, 0)[1]) == set(range(36, 40))


def test_equal_times_stay_together_and_unknown_times_are_trained_on(table):
    data = load_data(table(year=[2020] * 6 + [2021] * 3 + [""]), target="y", time="year")
    assert cells(data.test) == {6.5, 7.5, 8.5}


def test_ambiguous_dates_need_an_order(table):
    file = table(day=["01/05/2024", "02/04/2024", "03/03/2024", "04/02/2024", "05/01/2024"])
    with pytest.raises(DataError, match=naming("day:order=dmy")):
        load_data(file, target="y", time="day")
    assert cells(load_data(file, target="y", time="day:order=dmy").test) == {0.5}
    assert cells(load_data(file, target="y", time="day:order=mdy").test) == {4.5}


@pytest.mark.slow
def test_start_of_test_period_needs_unambiguous_dates(table):
    file = table(day=[f"{month:02}/01/2024" for month in range(1, 13)])
    assert len(load_data(file, target="y", time="day").test) == 2  # both readings give the same order
    with pytest.raises(DataError, match=naming("order=")):
        load_data(file, target="y", time="day:from=2024-01-07")
    assert len(load_data(file, target="y", time="day:from=2024-07-01,order=mdy").test) == 6


@pytest.mark.slow
def test_one_row_never_changes_the_side_of_other_rows_in_a_private_split(table):
    def training_rows(who, day, time="day:from=2024-12-01"):
        data = load_data(table(who=who, day=day), target="y", group="who", time=time, private=True)
        return cells(data.train) - {53.5}

    who, days = [*map(str, range(50)), "new", "new", "new"], [*DAYS, "", "", DAYS[-1]]
    before = training_rows(who, days)
    assert before == training_rows([*who, "new"], [*days, DAYS[0]]) == training_rows([*who, "0"], [*days, DAYS[-1]])
    with pytest.raises(DataError, match=naming("order=")):
        training_rows(who[:50], [day.strftime("%m/%d/%Y") for day in DAYS])


def test_split_of_an_earlier_release_reports_its_weaknesses(table):
    data = load_data(table(patient=visits()), target="y", ignore=["patient"], reading_version=1)
    assert mentions(" ".join(data.notes), "--group patient", "earlier release")


def test_groups_that_begin_last_are_held_out(table):
    data = load_data(table(who=visits(10, 5), day=DAYS), target="y", group="who", time="day")
    assert cells(data.test, "who") == {"P8", "P9"}


@pytest.mark.parametrize("days", [DAYS, DAYS[::-1]])
def test_sorted_rows_are_tested_on_the_latest(table, days):
    data = load_data(table(day=days), target="y", auto_encoding=True)
    assert cells(data.test) == {days.index(day) + 0.5 for day in DAYS[40:]}
    assert cells(split_train_validation(data.train, 0.1, 0)[1]) == {days.index(day) + 0.5 for day in DAYS[36:40]}
    assert [column["name"] for column in data.preparation["columns"]] == ["x", "day"]
    assert line_mentions("\n".join(data.notes), str(DAYS[40]), "--time none")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("days", "options", "warns"),
    [
        (DAYS[1::2] + DAYS[::2], {}, False),
        (DAYS, {"time": "none"}, False),
        (DAYS, {"private": True}, True),
        (DAYS, {"reading_version": 4}, True),
    ],
)
def test_random_test_rows_stay_if_unsorted_chosen_private_or_stored(table, days, options, warns):
    data = load_data(table(day=days), target="y", ignore=["day"], **options)
    _, test = hold_back(f"{row + 0.5}\x1f{row % 2}".encode() for row in range(50))
    assert data.test.rows.positions.tolist() == test.tolist()
    assert ("--time day" in " ".join(data.notes)) == warns


@pytest.mark.slow
def test_sorted_visits_are_tested_on_the_patients_that_begin_last(table):
    data = load_data(table(patient=sorted(visits(10, 5)), day=DAYS), target="y")
    assert cells(data.test, "patient") == {"P8", "P9"}
    assert data.input_shape == (1,)


@pytest.mark.slow
def test_panel_in_which_all_begin_together_is_split_by_subject(table):
    data = load_data(table(store_id=visits(20, 10), day=sorted(DAYS[:10] * 20)), target="y")
    assert not cells(data.train, "store_id") & cells(data.test, "store_id")
    assert data.train.rows.schema.names("input") == ("x", "store_id")


@pytest.mark.parametrize(("option", "column"), [("group", visits(10, 5)), ("time", [row % 10 for row in range(50)])])
def test_named_column_can_stay_an_input(table, option, column):
    data = load_data(table(z=column), target="y", **{option: "z:keep"})
    assert not cells(data.train, "z") & cells(data.test, "z")
    assert data.train.rows.schema.names("input") == ("x", "z")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"group": "whom"}, "whom"),
        ({"group": "site"}, "2 groups"),
        ({"group": "y"}, "target"),
        ({"time": "who"}, "P0"),
        ({"time": "day:from=2030-01-01"}, "2030-01-01"),
        ({"time": "day:from=09/02/2024"}, "2025-01-31"),
        ({"time": "day", "fold": Fold(1, 2)}, "`fold`"),
        ({"group": "who", "fold": Fold(1, 2, "site", whole=True)}, "by=site"),
    ],
)
def test_impossible_split_names_its_cause(table, options, named):
    with pytest.raises(DataError, match=naming(named)):
        load_data(table(who=visits(10, 5), day=DAYS, site=["a", "b"] * 25), target="y", **options)
