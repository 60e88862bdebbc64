"""Formats numbers for tables with a meaningful number of digits, in plain or scientific notation."""

import math
import re

from p2pfl.printable import to_percent
from p2pfl.telemetry.run_folder.quantities import Quantity

_ROUNDING = 1e-12  # equal values can have such a relative standard deviation
_POWER = re.compile(r"(?<=\d)e([-+]\d+)(?!\w)")
_TO_SUPERSCRIPT = str.maketrans("-0123456789", "⁻⁰¹²³⁴⁵⁶⁷⁸⁹")


def format_quantity(quantity: Quantity, mean: float, spread: float = math.nan, *, with_unit: bool = False) -> str:
    """Format a quantity's mean and standard deviation, as in "84.9 ± 0.3"."""
    if not quantity.is_percent:
        return format_cell(mean, spread, quantity.digits)
    text = format_cell(to_percent(mean), to_percent(spread), quantity.digits)
    return f"{text} %" if with_unit and not math.isnan(mean) else text


def format_cell(value: float, spread: float, digits: int) -> str:
    """Format a table cell as "value ± spread", omitting a spread that is zero or NaN.

    `digits` is the number of decimal places or, if negative, the number of significant digits.
    """
    if math.isnan(value):
        return "–"
    if math.isinf(value):
        return "∞"
    if digits >= 0:
        value_text, spread_text = f"{value:.{digits}f}", "" if math.isnan(spread) else f"{spread:.{digits}f}"
    elif math.isnan(spread) or spread <= _ROUNDING * abs(value):
        return format_significant(value, -digits)
    else:  # drop digits that the spread makes meaningless
        decimals = max(0, min(_decimal_places(value, -digits), _decimal_places(spread, 2)))
        value_text, spread_text = format_significant(value, -digits), format_significant(spread, 2)
        value_text = value_text if "e" in value_text else f"{value:.{decimals}f}"
        if "e" not in value_text and (rounded_spread := f"{spread:.{decimals}f}").strip("0."):
            spread_text = rounded_spread
    return f"{value_text} ± {spread_text}" if spread_text.strip("0.") else value_text


def format_significant(value: float, digits: int) -> str:
    """Format a number with `digits` significant digits, using scientific notation if it is very small."""
    if value == 0:
        return "0"
    decimals = _decimal_places(value, digits)
    if decimals > 6:
        return f"{value:.{digits - 1}e}"
    return f"{value:.{max(decimals, 0)}f}"


def format_signed(value: float, digits: int) -> str:
    """Format a number with an explicit sign and `digits` decimal places (significant digits if negative)."""
    magnitude = f"{abs(value):.{digits}f}" if digits >= 0 else format_significant(abs(value), -digits)
    return f"{'-' if value < 0 else '+'}{magnitude}"


def format_p_value(p: float | None) -> str:
    if p is None:
        return "–"
    return "< .001" if p < 0.001 else f"{p:.3f}".removeprefix("0") if p < 1 else "1"


def is_number(text: str) -> bool:
    """Return whether a table cell is a number or a missing-value dash, and should be right-aligned."""
    return text in ("", "–", "∞") or text[0] in "0123456789.+-−<"


def typeset_numbers(text: str) -> str:
    """Replace hyphens and e-notation in formatted numbers with Unicode minus signs and powers of ten."""
    with_powers = _POWER.sub(lambda match: f" × 10{str(int(match[1])).translate(_TO_SUPERSCRIPT)}", text)
    return re.sub(r"(?<![\w)])-(?=[\d.])", "−", with_powers)


def _decimal_places(value: float, digits: int) -> int:
    return digits if value == 0 else digits - 1 - math.floor(math.log10(abs(value)))
