"""Tests for detecting the CSV dialect of a table from its first lines."""

import pytest

from p2pfl.data.tables.parsing.dialect import CsvDialect, detect_dialect


@pytest.mark.parametrize(
    ("text", "layout"),
    [
        ("a,b\n1,2\n", CsvDialect(",")),
        ("a;b\n1,5;2\n", CsvDialect(";")),
        ("a\tb\n1,5\t2\n", CsvDialect("\t")),
        ("a|b\n1|2\n", CsvDialect("|")),
        ("a\n1\n2\n", CsvDialect(",")),
        ('a,b\n"x;y;z",2\n', CsvDialect(",")),
        ("a;b\n1;2,3,4\n5;6,7,8\n", CsvDialect(";")),
        ("sep=;\na;b\n1;2\n", CsvDialect(";", rows_above_header=1)),
        ("Patients of 2024\n\na,b\n1,2\n", CsvDialect(",", rows_above_header=2, title="Patients of 2024")),
        ("Patients;;\na;b;c\n1;2;3\n", CsvDialect(";", rows_above_header=1, title="Patients")),
        ("Patients\na,b,c\n1,2,3\n", CsvDialect(",", rows_above_header=1, title="Patients")),
        ("a\n1,2\n3,4\n", CsvDialect(",")),  # the first line is a header with too few names, not a title
        ("", CsvDialect(",")),
    ],
)
def test_separator_and_header_row_are_detected(text: str, layout: CsvDialect) -> None:
    assert detect_dialect(text.splitlines(keepends=True)) == layout


@pytest.mark.parametrize(
    ("text", "quoted"),
    [
        ('"","a","b"\n"1",NA,"x"\n"2",5,NA\n', True),
        ('"a","b"\n1,x\n', False),
        ('"a","b"\n1,2\n', False),
        ('a,b\n"x",NA\n', False),
    ],
)
def test_r_style_string_quoting_is_detected(text: str, quoted: bool) -> None:
    assert detect_dialect(text.splitlines(keepends=True)).quotes_strings is quoted
