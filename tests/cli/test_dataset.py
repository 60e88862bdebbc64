"""Tests for `p2pfl dataset`: publishing a file with a policy, and the messages that the owner sees."""

import json
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from p2pfl.budget.ledger import Ledger, Limit, set_limit
from p2pfl.budget.log import ReleaseLogEntry, open_release_log
from p2pfl.budget.row_hashes import store_row_hashes
from p2pfl.grid.catalog.published_datasets import get_published_dataset
from p2pfl.grid.messages.questions import ColumnQuery
from p2pfl.grid.policy.release_counts import count_answers
from p2pfl.grid.questions.worker import load_column_values
from tests.support.commands import run_command
from tests.support.messages import line_mentions, mentions
from tests.support.shell import quote_on_windows, split_command

Run = Callable[..., tuple[int, str, str]]


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path) -> Run:
    """Return a function that runs `p2pfl dataset …` in a folder with a table, giving (status, stdout, stderr)."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "100")
    rows = (f"{20 + row},{('Berlin', 'Paris')[row % 2]},{('no', 'yes')[row % 2]}\n" for row in range(40))
    Path("patients.csv").write_text("age,city,ill\n" + "".join(rows), encoding="utf-8")

    def run(*arguments: str) -> tuple[int, str, str]:
        return run_command(monkeypatch, capsys, "dataset", *arguments)

    return run


def json_output(run: Run, *arguments: str) -> dict[str, Any]:
    status, out, err = run(*arguments, "--json")
    assert (status, err) == (0, "")
    return dict(json.loads(out))


def text_output(run: Run, *arguments: str) -> str:
    status, out, err = run(*arguments)
    assert (status, err) == (0, "")
    return " ".join(out.split())


ADD = ("add", "patients", "patients.csv", "--target", "ill")


@pytest.mark.slow
def test_add_publishes_table_and_prints_public_description(run: Run, home: Path) -> None:
    text = text_output(run, *ADD, "--policy", "research", "--column", "age=0:120")
    for part in (
        "tags #patients",
        "age a number from 0 to 120",
        "classes no, yes",
        "samples 30, rounded to one significant digit",
        "policy research: Members may train",
        "categories are not declared: city",
        f"p2pfl dataset update patients --column {quote_on_windows('city=Berlin,Paris')}",
        str(home / "catalog" / "patients" / "policy.toml"),
    ):
        assert part in text
    assert not mentions(text, "No range")
    second_text = text_output(run, "add", "again", *ADD[2:])
    assert line_mentions(second_text, "No range", "age")
    assert (
        f"p2pfl dataset update again --column {quote_on_windows('city=Berlin,Paris')} --column age=0:120" in second_text
    )
    assert "p2pfl dataset update again --policy research" in second_text


@pytest.mark.slow
def test_patient_ids_are_flagged_and_never_suggested(run: Run) -> None:
    rows = (f"{7000 + row},P{row:03},Zoe {chr(65 + row)}.,{row % 7},{('no', 'yes')[row % 2]}\n" for row in range(40))
    Path("ward.csv").write_text("case_id,patient,name,days,ill\n" + "".join(rows))
    text = " ".join(run("add", "ward", "ward.csv", "--target", "ill")[1].split())
    assert line_mentions(text, "patient (an ID", "name (names")
    assert line_mentions(text, "could identify a person: case_id", "case_id (an ID")
    assert "P001" not in text
    assert "--ignore case_id" in text
    assert "case_id" not in run("update", "ward", "--ignore", "case_id")[1]
    Path("names.csv").write_text("patient,name,ill\n" + "".join(f"P{row},Zoe {row},{row % 2}\n" for row in range(40)))
    status, _, err = run("add", "names", "names.csv", "--target", "ill")
    assert (status, mentions(err, "no columns usable", "names", "IDs"), "--column" in err) == (2, True, False)


@pytest.mark.slow
def test_columns_suggests_working_publish_command(run: Run) -> None:
    text = text_output(run, "columns", "patients.csv")
    assert "patients.csv: 40 rows" in text
    dataset = json_output(run, *split_command(text.partition("p2pfl dataset ")[2]))
    assert (dataset["name"], dataset["schema"]["target"]) == ("patients", "ill")
    assert [column["name"] for column in dataset["schema"]["columns"]] == ["age", "city"]
    assert (dataset["policy"], dataset["schema"]["columns"][1]["values"]) == ("research", ["Berlin", "Paris"])
    assert json_output(run, "columns", "patients.csv")["rows"] == 40
    assert "--target age --policy research --column age=0:120" in text_output(
        run, "columns", "patients.csv", "--target", "age"
    )
    assert mentions(run("columns", "patients.csv", "--target", "agee")[2], "'agee'", "'age'")


@pytest.mark.slow
def test_numeric_class_column_is_suggested_as_classification(run: Run) -> None:
    Path("wine.csv").write_text("acid,class\n" + "".join(f"{row / 8},{row % 3 + 1}\n" for row in range(90)))
    text = text_output(run, "columns", "wine.csv")
    schema = json_output(run, *split_command(text.partition("p2pfl dataset ")[2]))["schema"]
    assert (schema["target"], schema["task"], schema["labels"]) == ("class", "classification", ["1", "2", "3"])


@pytest.mark.slow
def test_missing_category_option_adds_category_for_empty_cells(run: Run) -> None:
    with Path("patients.csv").open("a") as file:
        file.write("50,,yes\n" * 10)
    arguments = (*ADD, "--column", "city=Berlin,Paris")
    assert "--missing category" in run(*arguments)[2]
    dataset = json.loads(run(*arguments, "--missing", "category", "--json")[1])
    assert dataset["schema"]["columns"][1]["values"] == ["Berlin", "Paris", "missing"]
    columns = load_column_values(
        get_published_dataset("patients"), [ColumnQuery(column="city", values=("Berlin", "Paris", "missing"))]
    )
    assert Counter(columns["city"].tolist()) == {0: 20, 1: 20, 2: 10}


@pytest.mark.slow
def test_add_show_and_list_return_same_json(run: Run, tmp_path: Path) -> None:
    dataset = json_output(run, *ADD, "--tags", "#Ill people", "--describe", "Those of Ulm")
    assert dataset["tags"] == ["ill", "people"]
    assert (dataset["policy"], dataset["mock"], dataset["changed"]) == ("locked", "auto", False)
    assert (dataset["data"], dataset["schema"]["labels"]) == (str(tmp_path / "patients.csv"), ["no", "yes"])
    assert json_output(run, "show", "patients") == dataset
    assert json_output(run, "list") == {"datasets": [dataset]}


@pytest.mark.exhaustive
def test_dataset_is_updated_listed_and_removed(run: Run) -> None:
    assert mentions(text_output(run, "list"), "no published datasets")
    text_output(run, *ADD)
    assert mentions(text_output(run, "update", "patients", "--column", "city=Paris,Berlin"), "city", "Berlin, Paris")
    assert "policy statistics" in text_output(run, "update", "patients", "--policy", "statistics")
    assert "patients statistics" in text_output(run, "list")
    with Path("patients.csv").open("a") as file:
        file.write("50,Rome,yes\n")
        file.write("51,,no\n")
    for command in (["list"], ["show", "patients"]):
        status, _, err = run(*command)
        assert (status, mentions(err, "changed", "published")) == (0, True)
    assert "--missing drop" in run("update", "patients")[2]  # the suggested option exists
    _, out, err = run("update", "patients", "--missing", "drop")
    assert (mentions(out, "patients", "Reloaded"), mentions(err, "dropped 1 row")) == (True, True)
    assert mentions(
        text_output(run, "update", "patients", "--missing", "refuse", "--ignore", "city"), "patients", "Reloaded"
    )
    assert mentions(text_output(run, "remove", "patients"), "no longer published")
    assert json_output(run, "list") == {"datasets": []}
    assert Path("patients.csv").exists()


@pytest.mark.slow
def test_update_publishes_a_private_column_only_if_it_is_named(run: Run) -> None:
    def update(*flags: str) -> list[str]:
        status, out, err = run("update", "ward", *flags, "--json")
        assert status == 0, err
        return [column["name"] for column in json.loads(out)["schema"]["columns"]]

    write_numbers("age,income,debt,days,ill")
    assert run("add", "ward", "ward.csv", "--target", "ill", "--ignore", "income,debt")[0] == 0
    assert update("--ignore", "days", "--rename", "age=years") == ["years"]
    assert update("--rename", "age=alter") == ["alter"]
    write_numbers("age,income,debt,days,viral_load,ill")
    assert mentions(run("update", "ward")[2], "viral_load", "private")
    assert update("--column", "debt=0:50") == ["alter", "debt"]


def write_numbers(header: str) -> None:
    rows = (",".join([str(row)] * header.count(",") + [str(row % 2)]) for row in range(40))
    Path("ward.csv").write_text("\n".join([header, *rows]), encoding="utf-8")


def published_columns() -> list[str]:
    return [column.name for column in get_published_dataset("ward").schema.columns]


@pytest.mark.slow
def test_update_rejects_a_column_that_is_both_declared_and_ignored(run: Run) -> None:
    write_numbers("age,salary,ill")
    flags = ("--column", "salary=0:100", "--ignore", "salary")
    refused_status, _, refusal = run("add", "ward", "ward.csv", "--target", "ill", *flags)
    assert run("add", "ward", "ward.csv", "--target", "ill", "--ignore", "salary")[0] == 0
    status, _, err = run("update", "ward", *flags)
    assert (status, err) == (refused_status, refusal)
    assert published_columns() == ["age"]


@pytest.mark.slow
@pytest.mark.parametrize("declared", ["age", "AGE"])
def test_update_keeps_a_new_column_private_that_differs_only_in_case(declared: str, run: Run) -> None:
    write_numbers("age,ill")
    assert run("add", "ward", "ward.csv", "--target", "ill", "--column", f"{declared}=0:100")[0] == 0
    write_numbers("AGE,age,ill")
    for flags in ((), ("--column", "age=0:99")):
        assert run("update", "ward", *flags)[0] == 0
        assert published_columns() == ["age"]
    write_numbers("AGE,days,ill")
    run("update", "ward", "--ignore", "days")
    assert "AGE" not in published_columns()


@pytest.mark.slow
def test_reading_flags_reach_suggested_command_and_update(run: Run) -> None:
    text = text_output(run, "columns", "patients.csv", "--rename", "city=town", "--recode", "ill:no=well")
    schema = json_output(run, *split_command(text.partition("p2pfl dataset ")[2]))["schema"]
    assert ([column["name"] for column in schema["columns"]], schema["labels"]) == (["age", "town"], ["well", "yes"])
    schema = json_output(run, "update", "patients", "--recode", "ill:yes=sick")["schema"]
    assert (schema["columns"][1]["name"], schema["labels"]) == ("town", ["no", "sick"])


@pytest.mark.slow
def test_add_publishes_partition_of_mnist(run: Run) -> None:
    dataset = json_output(run, "add", "mnist-train", "mnist10k", "--part", "2/4")
    assert (dataset["tags"], dataset["samples"], dataset["schema"]["shape"]) == (["mnist", "train"], 2000, [1, 28, 28])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "facts"),
    [
        (["add", "x", "patients.csv"], ("--target", "patients.csv", "age, city, ill")),
        (["add", "x", "patient.csv", "--target", "ill"], ("does not exist",)),
        (["add", "x", "mnist10k", "--target", "ill"], ("target", "only to tables", "mnist10k")),
        (["add", "x", "mnist10k", "--part", "3/2"], ("part", "1 to 2")),
        ([*ADD, "--column", "age"], ("NAME=LOW:HIGH",)),
        ([*ADD, "--column", "age=12"], ("NAME=LOW:HIGH",)),
        ([*ADD, "--column", "age=9:1"], ("'age=9:1'", "first number", "lower")),
        ([*ADD, "--mock", "patients.csv"], ("40 of the 40", "patients.csv")),
        ([*ADD, "--policy", "open"], ("policy", "'open'")),
        (["remove", "patients"], ("'patients'", "p2pfl dataset add")),
    ],
)
def test_invalid_arguments_give_one_line_error_with_fix(run: Run, arguments: list[str], facts: tuple[str, ...]) -> None:
    status, out, err = run(*arguments)
    assert (status, out) == (2, "")
    assert err.startswith("p2pfl: ")
    assert err.count("\n") == 1
    assert mentions(err, *facts)
    assert json_output(run, "list") == {"datasets": []}


@pytest.mark.exhaustive
def test_list_imports_no_heavy_library(run: Run) -> None:
    text_output(run, *ADD)
    script = """
import sys
from p2pfl.cli import app
sys.argv = ["p2pfl", "dataset", "list"]
try:
    app.main()
finally:
    print([name for name in ("torch", "pandas", "scipy", "numpy", "aiohttp") if name in sys.modules])
"""
    process = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=True)
    assert "patients" in process.stdout
    assert process.stdout.splitlines()[-1] == "[]"


@pytest.mark.slow
def test_renamed_file_keeps_privacy_budget_and_reports_origin(run: Run) -> None:
    old, new = Path("patients.csv").resolve(), Path("p_2026.csv").resolve()
    set_limit(str(old), Limit(1.0))
    store_row_hashes(str(old))
    old.rename(new)
    text = text_output(run, "add", "patients", "p_2026.csv", "--target", "ill")
    assert mentions(text, new, "same rows", old, "privacy budget", "p2pfl privacy ledger")
    assert Ledger().limit(str(new)) == Limit(1.0)


@pytest.mark.slow
def test_renamed_file_keeps_count_of_answered_queries(run: Run) -> None:
    old, new = Path("patients.csv").resolve(), Path("p_2026.csv").resolve()
    text_output(run, *ADD)
    answer = ReleaseLogEntry(time="", request="r", data=str(old), proposer="ann", what="totals", round=0)
    open_release_log().append(answer)
    old.rename(new)
    text_output(run, "remove", "patients")
    text = text_output(run, "add", "patients", "p_2026.csv", "--target", "ill")
    assert mentions(text, new, "same rows", old)
    assert count_answers(open_release_log().entries, str(new), "ann") == 1
    assert count_answers(open_release_log().entries, str(new), "bob") == 0


@pytest.mark.slow
def test_spreadsheet_export_with_decimal_commas_is_published(run: Run) -> None:
    lines = [f"{row};{20 + row},5;{row % 2}.0" for row in range(40)]
    Path("homes.csv").write_text("id;age;ill\n" + "\n".join(lines))
    status, out, err = run("add", "homes", "homes.csv", "--target", "ill", "--ignore", "id", "--json")
    assert (status, err.count("\n")) == (0, 1)
    assert mentions(err, "homes.csv", "commas", "decimal", "age")
    schema = json.loads(out)["schema"]
    assert ([column["name"] for column in schema["columns"]], schema["labels"]) == (["age"], ["0", "1"])


@pytest.mark.slow
def test_columns_marks_a_guessed_target_and_excludes_both_coordinates(run: Run) -> None:
    rows = "".join(f"{47 + row / 100},{-122 - row / 100},{row % 7},{row % 9}\n" for row in range(40))
    Path("homes.csv").write_text("lat,long,long_stays,rooms\n" + rows, encoding="utf-8")
    text = text_output(run, "columns", "homes.csv")
    assert mentions(text, "'rooms' is a guess", "--ignore lat,long", "--column long_stays")
    assert "guess" not in text_output(run, "columns", "homes.csv", "--target", "rooms")
