"""Tests for number formatting in tables: significant digits and typography."""

import pytest

from p2pfl.analysis.formats.numbers import format_cell, format_signed, typeset_numbers


def test_value_is_rounded_to_precision_of_its_spread():
    assert format_cell(0.0736, 0.0131, -3) == "0.074 ± 0.013"
    assert format_cell(1.07, 0.0503, -3) == "1.07 ± 0.05"
    assert format_cell(123.4, 0.3, -3) == "123 ± 0.30"
    assert format_cell(0.0736, 1.31e-9, -3) == "0.0736 ± 1.3e-09"
    assert format_cell(5.95, 1.1e-15, -3) == "5.95"
    assert format_cell(2.26e-14, 2e-15, -3) == "2.26e-14 ± 2.0e-15"


@pytest.mark.parametrize(
    ("value", "digits", "text"),
    [(21550.0, -3, "+21550"), (-0.00041, -3, "-0.000410"), (0.0, -3, "+0"), (-3.2, 2, "-3.20")],
)
def test_signed_difference_keeps_significant_digits(value, digits, text):
    assert format_signed(value, digits) == text


@pytest.mark.parametrize(
    ("text", "typeset"),
    [
        ("-3.1e-24", "−3.1 × 10⁻²⁴"),
        ("-17.05 … -9.07", "−17.05 … −9.07"),
        ("base4-3e5", "base4-3e5"),
    ],
)
def test_typeset_numbers_use_minus_signs_and_powers_of_ten(text, typeset):
    assert typeset_numbers(text) == typeset
