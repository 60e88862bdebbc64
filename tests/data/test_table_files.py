"""Tests that tables in any common file format give the same columns, types and rows, or a clear error."""

import gzip
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from unicodedata import normalize

import numpy as np
import pandas as pd
import pytest

from p2pfl.data.tables.parsing import decoding, rows
from p2pfl.data.tables.parsing.files import TableFile, read_table
from p2pfl.errors import DataError
from tests.support.messages import mentions, naming

CLEAN = "age,city,income\n" + "".join(f"{20 + i},{['Köln', 'Rom'][i % 2]},{1500.25 + i}\n" for i in range(10))


def write_and_read(folder: Path, content: str | bytes, name: str = "people.csv", **options: Any) -> TableFile:
    """Write `content` to a file, and read it as a table."""
    path = folder / name
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return read_table(path, **options)


def clean_with(old: str, new: str) -> str:
    assert old in CLEAN
    return CLEAN.replace(old, new)


VARIANTS: Mapping[str, str | bytes] = {
    "with a BOM": CLEAN.encode("utf-8-sig"),
    "in UTF-16": CLEAN.encode("utf-16"),
    "in UTF-16 without a BOM": CLEAN.encode("utf-16-le"),
    "in Windows-1252": CLEAN.encode("cp1252"),
    "German Excel": clean_with(",", ";").replace(".", ",").replace("\n", "\r\n").encode("cp1252"),
    "with tabs": clean_with(",", "\t"),
    "macOS NFD": normalize("NFD", CLEAN),
    "gzip": gzip.compress(CLEAN.encode()),
    "with a title": "People of 2024,,\n,,\n" + CLEAN,
    "with a sep= line": "sep=,\n" + CLEAN,
    "with trailing commas": clean_with("\n", ",\n"),
    "with empty rows": clean_with("\n", "\n\n,,\n"),
    "with spaces": clean_with(",", " , "),
    "in quotes": clean_with(",", '","').replace("\n", '"\n"').join(('"', "")).removesuffix('"'),
    "without a final newline": CLEAN.removesuffix("\n"),
    "with row names": "".join(f"{i or ''},{line}\n" for i, line in enumerate(CLEAN.splitlines())),
    "with thousands": "age,city,income\n"
    + "".join(f'{20 + i},{["Köln", "Rom"][i % 2]},"{1500.25 + i:,}"\n' for i in range(10)),
}


@pytest.mark.slow
@pytest.mark.parametrize("how", VARIANTS)
def test_file_variants_give_same_columns_and_rows(tmp_path: Path, how: str) -> None:
    clean, other = write_and_read(tmp_path, CLEAN), write_and_read(tmp_path, VARIANTS[how], "other.csv")
    pd.testing.assert_frame_equal(other.frame, clean.frame)
    assert [other.rows[row] for row in range(10)] == [clean.rows[row] for row in range(10)]
    assert clean.rows[1] == b"21\x1fRom\x1f1501.25"
    assert (clean.notes, clean.column_errors, other.column_errors) == ((), {}, {})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "facts"),
    [
        ("in Windows-1252", ("Windows-1252", "UTF-8")),
        ("German Excel", ("commas", "decimal", "income")),
        ("with thousands", ("commas", "thousands", "income")),
        ("with a title", ("'People of 2024'", "header")),
        ("with empty rows", ("11 empty rows", "skipped")),
        ("with spaces", ("spaces", "age, city")),
        ("with row names", ("first column", "row names")),
    ],
)
def test_automatic_adjustments_are_reported(tmp_path: Path, how: str, facts: tuple[str, ...]) -> None:
    assert mentions(" ".join(write_and_read(tmp_path, VARIANTS[how]).notes), *facts)


def test_missing_markers_are_ordinary_values_in_text_columns(tmp_path: Path) -> None:
    lines = ["1,None,DE,True", "n/a,half,NA,", "3,full,FR,NA", "-,None,DE,False"]
    frame = write_and_read(tmp_path, "rooms,basement,country,garden\n" + "\n".join(lines)).frame
    assert frame["rooms"].isna().tolist() == [False, True, False, True]
    assert frame["basement"].tolist() == ["None", "half", "full", "None"]
    assert frame["country"].tolist() == ["DE", "NA", "FR", "DE"]
    assert frame["garden"].isna().tolist() == [False, True, True, False]


def test_unquoted_na_is_missing_in_r_style_file(tmp_path: Path) -> None:
    frame = write_and_read(tmp_path, '"","city","age"\n"1","NA",20\n"2",NA,NA\n"3","Rom",22\n').frame
    assert frame["city"].tolist()[::2] == ["NA", "Rom"]
    assert frame.isna().sum().to_dict() == {"city": 1, "age": 1}


def test_string_columns_option_forces_text(tmp_path: Path) -> None:
    path = tmp_path / "one.csv"
    path.write_text("basement,age\nNone,NA\n")
    assert read_table(path, string_columns=["basement"]).frame["basement"].tolist() == ["None"]
    assert read_table(path).frame.isna().all(axis=None)


def test_period_separates_thousands_with_decimal_comma(tmp_path: Path) -> None:
    lines = "".join(f"{i}.500;{i},5\n" for i in range(1, 9))
    frame = write_and_read(tmp_path, "a;b\n" + lines).frame
    assert (frame["a"].tolist()[:2], frame["b"].tolist()[:2]) == ([1500, 2500], [1.5, 2.5])
    frame = write_and_read(tmp_path, "a;b\n" + lines.replace(",", ".")).frame
    assert (frame["a"].tolist()[:2], frame["b"].tolist()[:2]) == ([1.5, 2.5], [1.5, 2.5])


@pytest.mark.parametrize(
    ("content", "facts"),
    [
        (
            clean_with("25,", "25+,"),
            ("column 'age'", "'25+'", "row 7"),
        ),
        ("A title\n\n" + clean_with("1502.25", "ask"), ("column 'income'", "'ask'", "row 6")),
        ("a;b\n" + "1.500;x\n2.500;y\n", ("column 'a'", "'1.500'", "1.500 or 1500")),
        ("a\tb\n" + "1,500\tx\n2,500\ty\n", ("column 'a'", "'1,500'", "1.500 or 1500")),
    ],
)
def test_ambiguous_column_error_names_cell(tmp_path: Path, content: str, facts: tuple[str, ...]) -> None:
    table = write_and_read(tmp_path, content)
    (name,) = table.column_errors
    with pytest.raises(DataError) as caught:
        table.check_columns([name])
    assert mentions(caught.value, "people.csv", *facts)


@pytest.mark.parametrize(
    ("content", "facts"),
    [
        ("", ("people.csv", "empty", "header")),
        ("a,b\n1,2\n3,4,5\n", ("row 3", "3 cells", "'5'", "2 column names")),
        ('a,b\n1,2\n"3,4\n5,6\n', ("quotation mark", "row 2")),
        (b"PK\x03\x04 packed", ("ZIP archive", "Excel")),
        (b"\x1f\x8b packed", ("cannot read",)),
        (b"\0\1\0\0" * 99, ("null byte", "line 1", ".csv")),
        (b"a,b\n\x81,2\n", ("unsupported", "UTF-8", "encoding")),
    ],
)
def test_unreadable_file_error_gives_cause(tmp_path: Path, content: str | bytes, facts: tuple[str, ...]) -> None:
    with pytest.raises(DataError) as caught:
        write_and_read(tmp_path, content)
    assert mentions(caught.value, *facts)
    assert "\n" not in str(caught.value)


def test_column_and_size_limits_are_enforced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rows, "MAX_COLUMNS", 2)
    with pytest.raises(DataError, match=naming("3 columns", "at most 2")):
        write_and_read(tmp_path, CLEAN)
    monkeypatch.setattr(decoding, "MAX_BYTES", 1 << 7)
    for content in (CLEAN.encode(), gzip.compress(b"a,b\n" * 999)):
        with pytest.raises(DataError, match=naming("size limit", "Split")):
            write_and_read(tmp_path, content)


def people_frame() -> pd.DataFrame:
    return pd.DataFrame({"age": [20, 21], "city": ["Köln", "None"], "income": [1500.25, np.nan]})


@pytest.mark.slow
def test_excel_rows_match_equivalent_csv(tmp_path: Path) -> None:
    pytest.importorskip("openpyxl")
    with pd.ExcelWriter(tmp_path / "people.xlsx") as book:
        pd.DataFrame({"Exported in May": []}).to_excel(book, sheet_name="cover", index=False)
        people_frame().to_excel(book, sheet_name="people", index=False)
    table = read_table(tmp_path / "people.xlsx")
    assert (table.rows[0], table.rows[1]) == ("20\x1fKöln\x1f1500.25".encode(), b"21\x1fNone\x1f")
    (note,) = table.notes
    assert mentions(note, "2 sheets", "'people'")
    with pytest.raises(DataError, match=naming("Excel workbook", "corrupt")):
        write_and_read(tmp_path, CLEAN, "text.xlsx")


@pytest.mark.slow
def test_parquet_named_index_is_read_as_column(tmp_path: Path) -> None:
    pytest.importorskip("pyarrow")
    people_frame().set_index("age").to_parquet(tmp_path / "people.parquet")
    table = read_table(tmp_path / "people.parquet")
    assert (table.rows[0], table.rows[1]) == ("20\x1fKöln\x1f1500.25".encode(), b"21\x1fNone\x1f")


@pytest.mark.parametrize(("name", "package"), [("a.xlsx", "openpyxl"), ("a.parquet", "pyarrow")])
def test_missing_package_error_gives_install_command(
    tmp_path: Path, name: str, package: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, package, None)
    with pytest.raises(DataError, match=naming(package, 'pip install ".[tables]"', "save")):
        write_and_read(tmp_path, "a,b\n", name)


@pytest.mark.parametrize(("name", "separator"), [("a.txt", "\t"), ("a.txt", ";"), ("a.dat", "   "), ("a.data", ",")])
def test_delimited_text_file_is_read_like_csv(tmp_path: Path, name: str, separator: str) -> None:
    table = write_and_read(tmp_path, clean_with(",", separator), name)
    pd.testing.assert_frame_equal(table.frame, write_and_read(tmp_path, CLEAN).frame)
    assert decoding.is_table(name, "age")
    assert decoding.is_table(name) == (name != "a.txt")


@pytest.mark.parametrize(
    ("name", "content", "facts"),
    [
        ("a.xls", b"\xd0\xcf\x11\xe0\xa1", ("Excel", "Export")),
        ("a.xlsx", b"\xd0\xcf\x11\xe0\xa1", ("password", "Export")),
        ("a.xls", b"<HTML><table>", ("HTML", "Export")),
        ("a.csv", b"$FL2@(#) SPSS", ("SPSS", "Export")),
        ("a.csv", b'[{"age": 1}]', ("JSON", "Export")),
        ("a.csv", b"PAR1\x15\x04", ("Parquet", "Rename")),
        ("a.sas7bdat", bytes(40), ("SAS", "Export")),
        ("a.csv.gz", gzip.compress(CLEAN.encode(), mtime=0)[:50], ("incomplete",)),
        ("a.txt", b"a b c\n1 2 3\n4   6\n", ("row 3", "too few")),
    ],
)
def test_other_format_is_named(tmp_path: Path, name: str, content: bytes, facts: tuple[str, ...]) -> None:
    with pytest.raises(DataError, match=naming(name, *facts)):
        write_and_read(tmp_path, content, name)


@pytest.mark.slow
def test_visible_sheet_with_target_is_chosen(tmp_path: Path) -> None:
    openpyxl = pytest.importorskip("openpyxl")
    book, path = openpyxl.Workbook(), tmp_path / "book.xlsx"
    sheets = {"Old": ["age,ill", "1,no"], "Codes": ["name,meaning", "ill,sick"], "New": ["age,ill", "2,yes"]}
    for title, lines in sheets.items():
        sheet = book.create_sheet(title)
        for line in lines:
            sheet.append(line.split(","))
    book["Old"].sheet_state = "hidden"
    book.save(path)
    table = read_table(path, target="ILL")
    assert table.rows[0] == b"2\x1fyes"
    assert mentions(table.notes[0], "'New'", "'Codes'", "--sheet")
    assert read_table(path, target="ill", cleans=False).rows[0] == b"1\x1fno"
    assert read_table(path, sheet="codes").rows[0] == read_table(path, sheet="3").rows[0] == b"ill\x1fsick"
    assert decoding.sheet_names(path) == ["Sheet", *sheets]
    with pytest.raises(DataError, match=naming("'Neww'", "'New'")):
        read_table(path, sheet="Neww")


@pytest.mark.parametrize(("name", "package"), [("a.xlsx", "openpyxl"), ("a.parquet", "pyarrow")])
def test_codes_stored_as_text_stay_text(tmp_path: Path, name: str, package: str) -> None:
    pytest.importorskip(package)
    codes = ["042", "250.0", "250.00"] * 10
    frame = pd.DataFrame({"code": codes, "ward": ["3", "17"] * 15, "weight": [f"{60 + i}.5" for i in range(30)]})
    (frame.to_excel if name == "a.xlsx" else frame.to_parquet)(tmp_path / name, index=False)
    table = read_table(tmp_path / name)
    assert table.frame["code"].tolist() == codes
    assert table.frame.iloc[1].tolist() == ["250.0", "17", 61.5]
    assert [*table.column_notes] == ["code", "ward", "weight"]
    assert read_table(tmp_path / name, cleans=False).frame.iloc[1].tolist() == [250, 17, 61.5]
