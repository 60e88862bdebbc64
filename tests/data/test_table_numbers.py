"""Tests for detecting the number format of a column from its cells."""

import pytest

from p2pfl.data.tables.parsing.numbers import (
    ColumnNumberFormat,
    DecimalSeparator,
    detect_number_format,
    infer_decimal_separator,
    is_number,
    normalize_numbers,
)


@pytest.mark.parametrize(
    ("cells", "expected"),
    [
        ("1 2.5 -3e4 .5", ColumnNumberFormat(".")),
        ("1,5 2 3,25", ColumnNumberFormat(",", "1,5")),
        ("30,512.10 7", ColumnNumberFormat(".", "30,512.10")),
        ("1.234,5 1.234", ColumnNumberFormat(",", "1.234,5")),
        ("1.234.567 12", ColumnNumberFormat(",", "1.234.567")),
        ("1'234 5", ColumnNumberFormat(".", "1'234")),
        ("1\u202f234,5 6", ColumnNumberFormat(",", "1\u202f234,5")),
        ("1,234 12,5", ColumnNumberFormat(",", "1,234")),
        ("1,234 12.5", ColumnNumberFormat(".", "1,234")),
        ("1,234 567", ColumnNumberFormat(None, "1,234")),
        ("−5 3", ColumnNumberFormat(".", "−5")),
        ("red green", None),
        ("E11 E12 I10", None),
        ("2024-01-31 2024-02-01", None),
        ("10.0.0.1 10.0.0.2", None),
        ("", None),
    ],
)
def test_number_format_is_detected_from_cells(cells: str, expected: ColumnNumberFormat | None) -> None:
    assert detect_number_format(cells.split(" ") if cells else []) == expected


@pytest.mark.parametrize(
    ("cells", "invalid"),
    [
        ({**{str(number): 1 for number in range(99)}, "6+": 1}, "6+"),
        ({**{str(number): 100 for number in range(6)}, "#DIV/0!": 1}, "#DIV/0!"),
        ({**{f"{number},5": 1 for number in range(60)}, "80 m2": 1}, "80 m2"),
        ({**{str(number): 10 for number in range(100)}, "unknown": 20}, "unknown"),
    ],
)
def test_rare_non_numeric_cell_is_flagged_as_invalid(cells: dict[str, int], invalid: str) -> None:
    number_format = detect_number_format([cell for cell, count in cells.items() for _ in range(count)])
    assert number_format is not None
    assert number_format.invalid_cell == invalid


@pytest.mark.parametrize(
    "cells",
    [
        {"0": 900, "1": 500, "2": 300, "3+": 20},  # frequent enough to be a category
        {"1": 1, "2": 1, "x": 1},
        {**{str(number): 1 for number in range(50)}, "a": 1, "b": 1},
    ],
)
def test_partly_numeric_columns_are_treated_as_text(cells: dict[str, int]) -> None:
    assert detect_number_format([cell for cell, count in cells.items() for _ in range(count)]) is None


@pytest.mark.parametrize(
    ("sample", "others", "separator", "sign"),
    [
        ("1.234", [","], ",", ","),
        ("1,234", ["."], ";", "."),
        ("1,234", [",", "."], ",", None),
        ("1,234", [], ",", "."),
        ("1,234", [], ";", ","),
        ("1.234", [], ";", None),
        ("1.234", [], "\t", "."),
        ("1,234", [], "\t", None),
    ],
)
def test_ambiguous_decimal_separator_is_inferred_from_file(
    sample: str, others: list[DecimalSeparator], separator: str, sign: DecimalSeparator | None
) -> None:
    assert infer_decimal_separator(sample, others, separator) == sign


@pytest.mark.parametrize(
    ("cell", "decimal", "written"),
    [
        ("1.234,5", ",", "1234.5"),
        ("1,234.5", ".", "1234.5"),
        ("−1 234,5", ",", "-1234.5"),
        ("1'234'567", ".", "1234567"),
        ("n/a", ",", "n/a"),
        ("a,b", ",", "a,b"),
    ],
)
def test_numbers_are_normalized_and_text_is_unchanged(cell: str, decimal: DecimalSeparator, written: str) -> None:
    assert normalize_numbers([cell], decimal) == [written]
    assert normalize_numbers([cell, "x", "7"], decimal) == [written, "x", "7"]


def test_is_number_accepts_only_numeric_strings() -> None:
    assert all(map(is_number, ("1", "1.5", "1,5", "1.234,5", "1e-3", "-.5")))
    assert not any(map(is_number, ("", "-", "1_000", "５８", "1,2,3", "e5", "12a", "1.2.3")))
