"""Tests that marked, decorated and coded cells give the right values, or a message with the fix."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from p2pfl.data.tables.files import TableFile, read_table
from tests.support.messages import mentions

AGES = [str(age) for age in range(30, 60)]


def read_column(folder: Path, cells: Sequence[str], **options: Any) -> TableFile:
    """Read a table whose column x has these cells, and check that the cleaning leaves the hashed rows unchanged."""
    path = folder / "a.csv"
    path.write_text("site;x\n" + "".join(f"s{row % 2};{cell}\n" for row, cell in enumerate(cells)), "utf-8")
    table = read_table(path, **options)
    assert table.rows.text == read_table(path, legacy=True).rows.text
    return table


def values(table: TableFile) -> list[object]:
    return [cell if cell == cell else None for cell in table.frame["x"].tolist()]  # NaN becomes None


@pytest.mark.parametrize(
    ("cell", "value"),
    [
        *((marker, None) for marker in (".", "#NULL!", "#DIV/0!", "#WERT!", "#NAME?", "na")),
        *(("<5", 5), ("≥ 1000", 1000), ("<0,5", 0.5), ("12%", 12), ("12,5 %", 12.5)),
        *(("$45", 45), ("45 €", 45), ("-$1,234.50", -1234.5), ("($45)", -45)),
    ],
)
def test_numbers_stay_numbers(tmp_path: Path, cell: str, value: float | None) -> None:
    table = read_column(tmp_path, [cell, *AGES, cell, cell])
    assert values(table)[:2] == [value, 30]
    assert mentions(table.column_notes["x"][0], repr(cell), "--recode")
    assert not table.column_errors


@pytest.mark.parametrize("levels", ["0 1 2 3+", "<30 30-50 >50", "1 2 3 >3", "<5 >=5", "(1) (2)", "a . b"])
def test_ordinal_levels_stay_categories(tmp_path: Path, levels: str) -> None:
    table = read_column(tmp_path, levels.split() * 10)
    assert values(table) == levels.split() * 10
    assert not table.column_notes
    assert not table.column_errors


@pytest.mark.parametrize("cells", [["$45", "45 €"], ["0.12", "12%"]])
def test_mixed_units_are_an_error(tmp_path: Path, cells: list[str]) -> None:
    assert mentions(read_column(tmp_path, cells * 10).column_errors["x"], *map(repr, cells))


def test_word_among_numbers_is_reported(tmp_path: Path) -> None:
    error = read_column(tmp_path, [*AGES, *["unknown"] * 9]).column_errors["x"]
    assert mentions(error, "row 32", "--missing-code x=unknown")
    assert mentions(read_column(tmp_path, ["1", "2", "3", "refused"] * 9).column_notes["x"][0], "x=refused")


def test_replacements_apply_before_type_is_inferred(tmp_path: Path) -> None:
    def read(cells: list[str], new: dict[str, str]) -> list[object]:
        return values(read_column(tmp_path, cells, replacements=lambda name: new if name == "x" else {}))

    assert read(["Unknown", "4", "-999,0", "5,5"], {"unknown": "", "-999": ""}) == [None, 4, None, 5.5]
    assert read(["-999.0", "1.5", "NA"], {"-999": "", "na": "0"}) == [None, 1.5, 0]
    assert read(["1", "2", "1.0"], {"1": "male", "2": "female"}) == ["male", "female", "male"]


def test_string_columns_stay_as_written(tmp_path: Path) -> None:
    assert values(read_column(tmp_path, ["042", "250,00", "NA", ""], string_columns=["X"])) == [
        "042",
        "250,00",
        "NA",
        None,
    ]


@pytest.mark.parametrize(
    ("classes", "is_missing"),
    [
        *((f"{marker} yes no", True) for marker in ("NA", "#N/A", "NULL", "?", "None", "#REF!")),
        *((classes, False) for classes in ("None Mild Severe", "NA EU AS", "- + ++")),
    ],
)
def test_missing_target_is_not_a_class(tmp_path: Path, classes: str, is_missing: bool) -> None:
    cells = classes.split()
    table = read_column(tmp_path, cells * 5, target="X")
    assert values(table)[:3] == [None if is_missing else cells[0], *cells[1:]]
    assert mentions(table.column_notes["x"][0], repr(cells[0]))
    assert values(read_column(tmp_path, cells * 5, target="x", string_columns=["x"])) == values(table)
    assert values(read_column(tmp_path, cells, target="x", classes=cells)) == cells


@pytest.mark.parametrize(
    ("code", "others", "is_reported"),
    [
        *((code, AGES, True) for code in ("-999", "-1", "99", "9999", "99999.9")),
        ("9", ["0", "1"] * 10, True),
        ("-1", ["0", "1"] * 10, False),
        ("9", [*"12345678"] * 3, False),
        ("999", [str(rent) for rent in range(500, 990, 10)], False),
    ],
)
def test_far_missing_code_is_reported(tmp_path: Path, code: str, others: list[str], is_reported: bool) -> None:
    notes = read_column(tmp_path, [*others, code, code, code]).column_notes.get("x", ())
    assert [mentions(note, "3 cells", f"--missing-code x={code}") for note in notes] == [True] * is_reported
