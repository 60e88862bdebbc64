"""Tests for inferring the options that load a table unchanged, and for suggesting them in errors."""

from pathlib import Path

import msgspec
import pytest

from p2pfl.cli.options.table_options import suggest_table_options
from p2pfl.data.sources.load import load_data
from p2pfl.data.tables.interpreting.reading import read_with_schema
from p2pfl.data.tables.usable_options import infer_table_options
from p2pfl.errors import DataError
from p2pfl.printable import shell_join
from p2pfl.recipe.read_options import read_arguments
from tests.support.messages import mentions
from tests.support.shell import native_quotes

ROWS = range(40)


def write_table(folder: Path, **columns: list[object]) -> Path:
    file = folder / "rows.csv"
    columns = {"height": [150 + row % 30 for row in ROWS], **columns, "ill": ["no", "yes"] * 20}
    lines = [",".join(columns), *(",".join(str(cells[row]) for cells in columns.values()) for row in ROWS)]
    file.write_text("\n".join(lines) + "\n")
    return file


NAMES: list[object] = [f"Ann Lee {row}" for row in ROWS]
GAPS: list[object] = ["" if row % 10 == 0 else row % 7 for row in ROWS]
TEXT_GAPS: list[object] = ["" if row % 10 == 0 else "ab"[row % 2] for row in ROWS]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("columns", "expected", "flags"),
    [
        ({}, {}, ""),
        ({"visits": GAPS}, {"missing": "mean"}, "--missing mean"),
        ({"visits": GAPS, "sex": TEXT_GAPS}, {"missing": "category"}, "--missing category"),
        ({"full name": NAMES}, {"ignore": ("full name",)}, native_quotes("--ignore 'full name'")),
        ({"notes": [""] * 40}, {"ignore": ("notes",)}, "--ignore notes"),
        ({"patient_id": [7000 + 3 * row for row in ROWS]}, {"ignore": ("patient_id",)}, None),
        ({"since": [f"2024-01-{10 + row % 20}" for row in ROWS]}, {"ignore": ("since",)}, None),
    ],
)
def test_inferred_options_load_table(
    tmp_path: Path, columns: dict[str, list[object]], expected: dict, flags: str | None
) -> None:
    file = write_table(tmp_path, **columns)
    assert infer_table_options(file, {"target": "ill"}) == expected
    assert flags is None or shell_join(read_arguments(expected)) == flags
    load_data(file, target="ill", **expected)


def test_rows_without_target_are_dropped(tmp_path: Path) -> None:
    file = write_table(tmp_path)
    file.write_text(file.read_text(encoding="utf-8") + "190,\n", encoding="utf-8")
    assert infer_table_options(file, {"target": "ill"}) == {"missing": "drop"}


@pytest.mark.slow
def test_error_suggests_all_required_options(tmp_path: Path) -> None:
    file = str(write_table(tmp_path, visits=GAPS, name=NAMES))
    with pytest.raises(DataError) as raised, suggest_table_options(file, {"target": "ill"}):
        load_data(file, target="ill")
    assert mentions(raised.value, "4 empty cells", "'visits'")
    assert mentions(raised.value, "--missing mean --ignore name")


@pytest.mark.slow
@pytest.mark.parametrize(("target", "options"), [("il", {}), (None, {}), ("ill", {})])
def test_unrelated_error_is_unchanged(tmp_path: Path, target: str | None, options: dict) -> None:
    file = str(write_table(tmp_path))
    with (
        pytest.raises(DataError, match=r"^another reason$"),
        suggest_table_options(file, {"target": target, **options}),
    ):
        raise DataError("another reason")


def test_error_has_no_suggestion_if_table_needs_no_options(tmp_path: Path) -> None:
    file, options = str(write_table(tmp_path)), {"ignore": ("name",)}
    message = r"has no column 'name' to ignore\. Available columns: height, ill\.$"
    with pytest.raises(DataError, match=message), suggest_table_options(file, {"target": "ill", **options}):
        load_data(file, target="ill", **options)


@pytest.mark.slow
def test_error_repeats_only_the_notes_that_name_a_flag(tmp_path: Path) -> None:
    file = str(write_table(tmp_path, visits=GAPS, weight=[-999 if row % 8 == 0 else 60 + row % 23 for row in ROWS]))
    with pytest.raises(DataError) as raised, suggest_table_options(file, {"target": "ill", "group": "none"}):
        load_data(file, target="ill")
    assert len(load_data(file, target="ill", missing="mean").notes) > 1
    _, note = str(raised.value).splitlines()
    assert mentions(note, "'weight'", "--missing-code")


def test_notes_that_name_a_flag_can_be_encoded(tmp_path: Path) -> None:
    file = write_table(tmp_path, weight=[-999 if row % 8 == 0 else 60 + row % 23 for row in ROWS])
    data = load_data(str(file), target="ill")
    for notes in (data.notes, data.option_hints, read_with_schema(file, {"target": "ill"}).notes):
        assert b"--missing-code" in msgspec.json.encode(notes)
