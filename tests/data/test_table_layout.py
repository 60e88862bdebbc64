"""Tests that totals, footnotes and extra headers are skipped, and that a missing header is noticed."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pandas as pd
import pytest

from p2pfl.data.tables.parsing.files import TableFile, read_table
from p2pfl.errors import DataError
from tests.support.messages import mentions, naming

HEADER = "ward,days,cost"
ROWS = [f"{'ab'[row % 2]},{row * 7 % 12 + 1},{100.5 + row * 30}" for row in range(12)]  # sums: 78 and 3186


def read_lines(folder: Path, lines: Sequence[str], **options: Any) -> TableFile:
    (folder / "a.csv").write_text("\n".join(lines))
    return read_table(folder / "a.csv", **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("position", "extra", "kind"),
    [
        (12, ["Total,78,3186"], "totals"),
        (12, ["Razem,,3186"], "totals"),
        (0, [",78,3186"], "totals"),
        (12, ["Mean,6.5,265.5", "SD,3.6,108.2"], "means"),
        (12, ["Total,78,3186", "Source: ward office, 2024"], "footnote"),
        (12, ["* without day cases"], "footnote"),
        (6, [HEADER], "repetition"),
        (0, [",d,EUR"], "second header"),
        (0, [",-,-"], "second header"),
    ],
)
def test_rows_that_are_not_samples_are_skipped(tmp_path: Path, position: int, extra: list[str], kind: str) -> None:
    clean = read_lines(tmp_path, [HEADER, *ROWS])
    table = read_lines(tmp_path, [HEADER, *ROWS[:position], *extra, *ROWS[position:]])
    assert table.frame.reset_index(drop=True).equals(clean.frame)
    assert [table.rows[row] for row in table.frame.index] == [clean.rows[row] for row in range(12)]
    assert mentions(" ".join(table.notes), kind, f"row {position + 2}")
    assert not clean.notes
    assert len(read_table(tmp_path / "a.csv", cleans=False).frame) == 12 + len(extra)


@pytest.mark.parametrize("last", ["a,78,200", "a,6,265.5", "Total hip,3,200", "a,,"])
def test_unusual_last_sample_is_kept(tmp_path: Path, last: str) -> None:
    lines = [f"{line},{index % 3}" for index, line in enumerate([*ROWS, last])]
    assert len(read_lines(tmp_path, [f"{HEADER},stage", *lines]).frame) == 13


@pytest.mark.slow
@pytest.mark.parametrize("lines", [ROWS, [row[2:] for row in ROWS], ["x,p", "y,q", "x,q"] * 4])
def test_missing_header_is_refused(tmp_path: Path, lines: list[str]) -> None:
    with pytest.raises(DataError, match=naming("no header", "--header-row 0", "--header-row 1")):
        read_lines(tmp_path, lines)
    frame = read_lines(tmp_path, lines, header_row=0).frame
    assert ([*frame][:2], len(frame)) == (["column1", "column2"], 12)
    assert len(read_lines(tmp_path, lines, header_row=1).frame) <= 11


@pytest.mark.parametrize("header", ["0,1,2", "2019,2020,2021", "400.5,402,410"])
def test_numeric_column_names_are_a_header(tmp_path: Path, header: str) -> None:
    lines = [f"{row % 3},{row % 5},{row % 2}" for row in range(12)]
    assert [*read_lines(tmp_path, [header, *lines]).frame] == header.split(",")


def test_header_row_selects_among_two_headers(tmp_path: Path) -> None:
    lines = [",stay,", HEADER, *ROWS]
    with pytest.raises(DataError, match=naming("--header-row 2")):
        read_lines(tmp_path, lines)
    table = read_lines(tmp_path, lines, header_row=2)
    assert ([*table.frame], table.rows.file_row_number(0)) == (HEADER.split(","), 3)


def test_duplicate_column_name_is_reported(tmp_path: Path) -> None:
    assert mentions(read_lines(tmp_path, ["ward,days,days", *ROWS]).column_notes["days.1"][0], "'days'")


def test_totals_may_include_missing_codes(tmp_path: Path) -> None:
    lines = [HEADER, *ROWS, "a,999,999", "Razem,1077,4185"]
    assert len(read_lines(tmp_path, lines, replacements=lambda _: {"999": ""}).frame) == 13


def test_subtotals_and_stale_totals_are_skipped(tmp_path: Path) -> None:
    table = read_lines(
        tmp_path, [HEADER, *ROWS[:6], "Subtotal,39,1053", *ROWS[6:], "Subtotal,39,2133", "Summe,70,3000"]
    )
    assert len(table.frame) == 12
    assert mentions(" ".join(table.notes), "'Subtotal'", "'Summe'", "row 16")


@pytest.mark.parametrize("row", ["Total,5,200", "Total ward a,39,1053", "Median,6,265"])
def test_possible_summary_row_is_reported(tmp_path: Path, row: str) -> None:
    table = read_lines(tmp_path, [HEADER, *ROWS[:6], row, *ROWS[6:]])
    assert len(table.frame) == 13
    assert mentions(table.notes[0], "row 8", "delete")


@pytest.mark.parametrize("category", ["Total", "Medium"])
def test_frequent_category_is_not_a_summary(tmp_path: Path, category: str) -> None:
    table = read_lines(tmp_path, [HEADER, *(row.replace("b", category) for row in ROWS)])
    assert (len(table.frame), table.notes) == (12, ())


def test_sheet_of_csv_file_is_reported(tmp_path: Path) -> None:
    assert mentions(read_lines(tmp_path, [HEADER, *ROWS], sheet="Data").notes[0], "--sheet", "'Data'")


def test_parquet_index_may_repeat_column(tmp_path: Path) -> None:
    pytest.importorskip("pyarrow")
    pd.DataFrame({"age": [30, 45, 41], "y": [0, 1, 0]}).set_index("age", drop=False).to_parquet(tmp_path / "a.parquet")
    assert read_table(tmp_path / "a.parquet").frame.to_dict("list") == {"age": [30, 45, 41], "y": [0, 1, 0]}
