"""Tests that a dataset's reading options are stored, and apply to its training, queries and mock data."""

from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

from p2pfl.data.sources.load import load_data
from p2pfl.errors import DataError
from p2pfl.grid.catalog.dataset_publication import make_dataset_source, publish_dataset, update_dataset
from p2pfl.grid.catalog.published_datasets import PublishedDataset, get_published_dataset
from p2pfl.grid.messages.questions import ColumnQuery, ColumnStatistics
from p2pfl.grid.questions.columns import build_column_query, merge_spelled_counts, schema_mismatch_reason
from p2pfl.grid.questions.review import group_history_keys
from p2pfl.grid.questions.worker import load_column_values
from p2pfl.grid.training.table_preprocessing import load_proposal_data
from tests.support.messages import mentions, naming
from tests.support.proposals import proposal


@pytest.fixture
def visits(tmp_path: Path) -> Path:
    """A table of 40 patients with 3 visits each. Patient p comes on the days p, p + 5 and p + 10 of the year."""
    rows = (
        f"{patient},{np.datetime64('2024-01-01') + np.timedelta64(patient + 5 * visit, 'D')},"
        f"{-999 if patient == 3 else 100 + patient + visit},{'BM'[patient % 2]}\n"
        for patient in range(40)
        for visit in range(3)
    )
    path = tmp_path / "visits.csv"
    path.write_text("patient_id,date,lb,ill\n" + "".join(rows))
    return path


def publish(path: Path, name: str = "visits", **options: Any) -> PublishedDataset:
    publish_dataset(name, make_dataset_source(str(path), **{"target": "ill", **options}))
    return get_published_dataset(name)


def split_cells(dataset: PublishedDataset, column: str) -> list[set[Any]]:
    data = dataset.load_data()
    return [{*part.rows.table[column].iloc[part.rows.positions]} for part in (data.train, data.test) if part.rows]


@pytest.mark.slow
def test_detected_group_is_stored_and_not_published(visits: Path) -> None:
    notes: list[str] = []
    dataset = publish_dataset("visits", make_dataset_source(str(visits), target="ill"), on_note=notes.append)
    assert mentions(" ".join(notes), "patient_id", "group", "-999", "--missing-code off")
    assert dataset.source.reading == {"group": "patient_id"}
    assert [column.name for column in dataset.schema.columns] == ["date", "lb"]
    train, test = split_cells(dataset, "patient_id")
    assert (len(train | test), train & test) == (40, set())


@pytest.mark.slow
@pytest.mark.parametrize("levels", [5, 40], ids=["certain", "unclear"])
def test_owner_must_declare_a_code_that_a_run_with_noise_cannot_recognize(tmp_path: Path, levels: int) -> None:
    rows = (f"{99 if row % 10 == 0 else 1 + row % levels},{row},{'BM'[row % 2]}\n" for row in range(200))
    (path := tmp_path / "pain.csv").write_text("pain,size,ill\n" + "".join(rows))
    options = {"columns": {"pain": (0, 100), "size": (0, 200)}, "group": "none"}
    with pytest.raises(DataError, match=r"pain=99.*pain=off"):
        publish(path, "pain", **options)
    dataset = publish(path, "pain", missing_code="pain=99", missing="mean", **options)
    rows_read = load_proposal_data(proposal(noise=1.0), dataset).train.rows
    assert rows_read is not None
    assert rows_read.table["pain"].max() <= levels


@pytest.mark.slow
def test_code_in_the_target_never_fails_a_run_with_noise(tmp_path: Path) -> None:
    rows = (f"{row},{-999 if row % 10 == 0 else row % 2}\n" for row in range(200))
    (path := tmp_path / "rows.csv").write_text("size,ill\n" + "".join(rows))
    data = load_proposal_data(proposal(noise=1.0), publish(path, "rows", columns={"size": (0, 200)}))
    assert len(data.train) + len(data.test) == 180


@pytest.mark.slow
def test_run_with_noise_ignores_the_detected_time_split(tmp_path: Path) -> None:
    def read(name: str, last_row: str, **settings: Any) -> dict[str, float]:
        days = np.datetime64("2024-01-01") + np.arange(200).astype("timedelta64[D]")
        rows = (f"{day},{1 + row % 5},{'BM'[row % 2]}\n" for row, day in enumerate(days))
        path = tmp_path / f"{name}.csv"
        path.write_text("date,pain,ill\n" + "".join(rows) + last_row)
        dataset = publish(path, name, columns={"pain": (0, 100)}, group="none")
        train = load_proposal_data(proposal(**settings), dataset).train
        assert len(train) == (dataset.without_detected_rules() if settings else dataset).samples
        assert train.rows is not None
        days = train.rows.table["date"].iloc[train.rows.positions]
        return {day: value for day, value in zip(days, train.inputs[:, 0].tolist(), strict=True) if day < "2025"}

    outlier = "2025-01-01,90,B\n"
    assert read("a", "") != read("b", outlier)
    private = read("c", "", noise=1.0)
    assert private == read("d", outlier, noise=1.0)
    assert max(private) > max(read("e", ""))


@pytest.mark.slow
def test_declared_id_column_stays_an_input(visits: Path) -> None:
    dataset = publish(visits, columns={"patient_id": (0, 50)})
    assert (dataset.source.reading, dataset.schema.shape) == ({"group": "patient_id:keep"}, (2,))


@pytest.mark.slow
def test_start_of_test_period_is_fixed_at_publication(visits: Path) -> None:
    dataset = publish(visits, time="date", ignore=["patient_id"])
    assert [column.name for column in dataset.schema.columns] == ["lb"]
    train, test = split_cells(dataset, "date")
    assert max(train) < min(test)
    assert dataset.source.options["time"] == f"date,from={min(test)}"
    visits.write_text(
        visits.read_text(encoding="utf-8") + "".join(f"{row},2025-01-01,150,B\n" for row in range(50, 99)),
        encoding="utf-8",
    )
    assert split_cells(update_dataset("visits"), "date") == [train, test | {"2025-01-01"}]


@pytest.mark.slow
def test_detected_codes_and_test_period_are_fixed_at_publication(visits: Path) -> None:
    header, *rows = visits.read_text(encoding="utf-8").splitlines(keepends=True)
    visits.write_text(header + "".join(sorted(rows, key=lambda row: row.split(",")[1])), encoding="utf-8")
    dataset = publish(visits, group="none", ignore=["patient_id"])
    train, test = split_cells(dataset, "date")
    assert max(train) < min(test)
    weights = load_column_values(dataset, [ColumnQuery(column="lb")])["lb"]
    assert (len(weights), weights.min()) == (117, 100)
    visits.write_text(header + "".join(rows), encoding="utf-8")
    assert split_cells(update_dataset("visits"), "date") == [train, test]


@pytest.mark.slow
def test_dataset_of_release_0_4_keeps_its_codes_as_numbers(visits: Path) -> None:
    publish_dataset("visits", msgspec.structs.replace(make_dataset_source(str(visits), target="ill"), detected=None))
    assert load_column_values(update_dataset("visits"), [ColumnQuery(column="lb")])["lb"].min() == -999


@pytest.mark.slow
def test_training_rows_do_not_depend_on_other_rows_of_their_group(visits: Path) -> None:
    dataset = publish(visits, time="date:from=2024-02-01", group="patient_id")
    assert max(split_cells(dataset, "date")[0]) == "2024-01-31"
    assert split_cells(dataset, "patient_id") == [{*range(31)}, {*range(31, 40)}]


@pytest.mark.exhaustive
def test_schema_file_is_copied_and_applies_to_queries_and_mocks(visits: Path, tmp_path: Path) -> None:
    file, mock = tmp_path / "site.toml", tmp_path / "mock.csv"
    file.write_text(
        """missing = "drop"
        other_columns = "ignored"
        columns = [
          { name = "patient_id", role = "group" },
          { name = "weight", source = "lb", factor = 0.5, missing_codes = [-999], low = 0, high = 200 },
          { name = "ill", role = "target", recode = { B = "no", M = "yes" } },
        ]"""
    )
    mock.write_text("lb,ill\n" + "300,B\n" * 6)
    publish(visits, target=None, preparation=file)
    file.unlink()
    dataset = update_dataset("visits", mock=str(mock))
    assert [(column.name, column.range) for column in dataset.schema.columns] == [("weight", (0, 200))]
    assert dataset.schema.labels == ("no", "yes")
    weights = load_column_values(dataset, [ColumnQuery(column="weight")])["weight"]
    assert (len(weights), weights.min()) == (117, 50)
    assert dataset.load_mock().inputs.unique().tolist() == [1]
    with pytest.raises(DataError, match=naming("117 of the 117")):
        update_dataset("visits", mock=str(visits))


@pytest.mark.slow
def test_range_in_schema_file_equals_column_flag(visits: Path) -> None:
    columns = [{"name": "lb", "low": 0, "high": 200}, {"name": "ill", "role": "target", "categories": ["B", "M"]}]
    preparation = {"columns": columns}
    by_flags = publish(visits, columns={"lb": (0, 200)}, ignore=["patient_id", "date"]).source.preparation
    assert publish(visits, "file", preparation=preparation).source.preparation == by_flags
    assert msgspec.json.encode(load_data(visits, preparation=preparation).preparation) == msgspec.json.encode(by_flags)


@pytest.mark.slow
def test_dataset_of_earlier_release_keeps_its_split(visits: Path) -> None:
    source = msgspec.structs.replace(make_dataset_source(str(visits), target="ill", ignore=["date"]), reading=None)
    publish_dataset("visits", source)
    dataset = update_dataset("visits", missing="drop")
    assert (dataset.source.reading, dataset.schema.shape) == (None, (2,))
    expected = load_data(visits, target="ill", ignore=["date"], reading_version=1)
    assert dataset.load_data().test.inputs.equal(expected.test.inputs)
    assert update_dataset("visits", group="patient_id").schema.shape == (1,)


@pytest.mark.slow
def test_other_spellings_are_matched_in_proposals_and_queries(visits: Path) -> None:
    ours = publish(visits, columns={"lb": (0, 200)})
    theirs = publish(visits, "other", columns={"LB": (0, 200)}, rename={"lb": "LB"}, recode={"ill": {"B": "b"}})
    assert theirs.schema.labels == ("M", "b")
    data = load_proposal_data(proposal(schema=msgspec.json.encode(ours.schema).decode()), theirs)
    assert data.train.targets.sum() == ours.load_data().train.targets.sum()
    schemas = [ours.schema, theirs.schema]
    queries = [build_column_query(schemas, "Lb"), ColumnQuery(column="ILL", values=("B", "M"))]
    assert schema_mismatch_reason(theirs.schema, queries) == ""
    assert group_history_keys(theirs, [query.column for query in queries]) == [
        "LB",
        "ill",
    ]  # another spelling cannot evade the history
    assert load_column_values(theirs, queries)["ILL"][:6].tolist() == [0, 0, 0, 1, 1, 1]
    counts = ColumnStatistics(count=90, values={"B": 20, "M": 40, "b": 30})
    assert merge_spelled_counts(counts, schemas, "ill").values == {"B": 50, "M": 40}


def test_classes_of_arrays_are_renumbered_for_a_proposal(tmp_path: Path) -> None:
    inputs = np.arange(40, dtype=np.float32)[:, None]
    for name, classes in (("a", ["cat", "dog"]), ("b", ["cat", "Dog"])):
        np.savez(tmp_path / f"{name}.npz", x=inputs, y=np.array(classes * 20))
    ours, theirs = (publish(tmp_path / f"{name}.npz", name, target=None) for name in "ab")
    data = load_proposal_data(proposal(schema=msgspec.json.encode(ours.schema).decode()), theirs)
    assert data.labels == ("cat", "dog")
    assert data.train.targets.tolist() == (data.train.inputs[:, 0] % 2).tolist()


@pytest.mark.slow
@pytest.mark.parametrize(("other", "expected"), [("AGE", {"age": (0, 99), "AGE": (0, 9)}), ("x", {"AGE": (0, 9)})])
def test_new_range_replaces_only_that_of_the_same_column(tmp_path: Path, other: str, expected: dict[str, Any]) -> None:
    path = tmp_path / "ages.csv"
    path.write_text(f"age,{other},ill\n" + "".join(f"{row % 7},{row % 5},{'BM'[row % 2]}\n" for row in range(120)))
    publish(path, columns={"age": (0, 99)})
    update_dataset("visits", columns={"AGE": (0, 9)})
    assert get_published_dataset("visits").source.ranges == expected
