"""Tests that marked, decorated and coded cells give the right values, or a message with the fix."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from p2pfl import load_data
from p2pfl.data.tables.parsing.files import TableFile, read_table
from p2pfl.errors import DataError
from tests.support.messages import mentions, naming

AGES = [str(age) for age in range(30, 60)]


def read_column(folder: Path, cells: Sequence[str], **options: Any) -> TableFile:
    """Read a table whose column x has these cells, and check that the cleaning leaves the hashed rows unchanged."""
    path = folder / "a.csv"
    path.write_text("site;x\n" + "".join(f"s{row % 2};{cell}\n" for row, cell in enumerate(cells)), "utf-8")
    table = read_table(path, **options)
    assert table.rows.text == read_table(path, cleans=False).rows.text
    return table


def values(table: TableFile) -> list[object]:
    return [cell if cell == cell else None for cell in table.frame["x"].tolist()]  # NaN becomes None


@pytest.mark.sampled(4)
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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("classes", "is_missing"),
    [
        *(
            (f"{marker} yes no", True)
            for marker in ("NA", "#N/A", "NULL", "?", "None", "#REF!", "n.a.", "na", "Null", "—")
        ),
        *(
            (classes, False)
            for classes in ("None Mild Severe", "NA EU AS", "- + ++", "- 1+ 2+", "None Yes", ".c .py .cpp", "Na K Cl")
        ),
    ],
)
def test_missing_target_is_not_a_class(tmp_path: Path, classes: str, is_missing: bool) -> None:
    cells = classes.split()
    table = read_column(tmp_path, cells * 5, target="X")
    assert values(table)[: len(cells)] == [None if is_missing else cells[0], *cells[1:]]
    assert mentions(table.column_notes["x"][0], repr(cells[0]))
    assert values(read_column(tmp_path, cells * 5, target="x", string_columns=["x"])) == values(table)
    assert values(read_column(tmp_path, cells, target="x", classes=cells)) == cells


@pytest.mark.parametrize(
    ("cells", "numbers"),
    [
        (["$85,000"], [85000]),
        (["47.901 €", "509 €", "1.200.000 €"], [47901, 509, 1200000]),
        (["$1,200", "$3.50"], [1200, 3.5]),
        (["1,659 €", "1,7 €"], [1.659, 1.7]),
    ],
)
def test_three_digits_in_money_are_thousands(tmp_path: Path, cells: list[str], numbers: list[float]) -> None:
    table = read_column(tmp_path, cells)
    assert values(table) == numbers
    assert any(f"{cell!r} as {n}," in table.column_notes["x"][0] for cell, n in zip(cells, numbers, strict=True))


def test_prices_with_three_decimals_are_ambiguous(tmp_path: Path) -> None:
    assert mentions(read_column(tmp_path, ["$3.459", "$3.599"]).column_errors["x"], "'$3.459'", "ambiguous")


@pytest.mark.slow
@pytest.mark.parametrize("unit", [" kg", "kg", " mg/dL", " °C", " kg/m2"])
def test_measurements_with_one_unit_are_numbers(tmp_path: Path, unit: str) -> None:
    cells = [age + unit for age in AGES]
    assert values(read_column(tmp_path, [*cells, "NA"])) == [*range(30, 60), None]
    assert values(read_column(tmp_path, cells[:1], number_columns=["x"])) == [30]
    assert values(read_column(tmp_path, cells[:3] * 9)) == cells[:3] * 9
    assert mentions(read_column(tmp_path, [*cells, "150 lb"]).column_notes["x"][0], "'150 lb'")


@pytest.mark.parametrize("code", ["{}A", "0{}ab"])
def test_codes_with_a_suffix_stay_text(tmp_path: Path, code: str) -> None:
    cells = [*map(code.format, AGES)]
    assert values(read_column(tmp_path, cells)) == cells


@pytest.mark.parametrize("classes", ["A a", "AA Aa aa", "AA Aa BB Bb"])
def test_case_coded_values_stay_apart(tmp_path: Path, classes: str) -> None:
    read_column(tmp_path, classes.split() * 10)
    data = load_data(tmp_path / "a.csv", target="x")
    assert sorted(data.labels) == classes.split()
    assert mentions(" ".join(data.notes), "--recode")


@pytest.mark.slow
@pytest.mark.parametrize("cells", [["yes", "no", "n.a."], ["1", "2", "?"]])
def test_error_about_empty_cells_names_marker(tmp_path: Path, cells: list[str]) -> None:
    read_column(tmp_path, cells * 5)
    with pytest.raises(DataError, match=naming("5 empty cells", repr(cells[2]))):
        load_data(tmp_path / "a.csv", target="x")


@pytest.mark.slow
def test_excel_percentage_is_reported(tmp_path: Path) -> None:
    book = pytest.importorskip("openpyxl").Workbook()
    for row in (["x", "literal"], [0.95, 95]):
        book.active.append(row)
    book.active["A2"].number_format, book.active["B2"].number_format = "0%", '0"%"'
    book.save(tmp_path / "a.xlsx")
    table = read_table(tmp_path / "a.xlsx")
    assert (values(table), [*table.column_notes]) == ([0.95], ["x"])
    assert mentions(table.column_notes["x"][0], "--factor x=100")
