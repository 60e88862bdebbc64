"""Rounds and arranges the table of a fit as a medical journal prints it."""

import math
from typing import Any

import pandas as pd

from p2pfl.analysis.formats.numbers import format_p_value, format_significant
from p2pfl.fits.requests.request import Method
from p2pfl.printable import printable

INTERCEPT = "intercept"
RATIO_NAMES: dict[Method, str] = {"logistic": "Odds ratio", "poisson": "Rate ratio", "cox": "Hazard ratio"}
_INTERCEPT_NAMES = {"logistic": "intercept (baseline odds)", "poisson": "intercept (baseline rate)"}
_DASH = "–"
_MAX_DECIMALS = 6


def estimate_columns(method: Method) -> list[str]:
    """Return the columns with the estimate that a regression reports and the two limits of its interval."""
    return ["ratio", "ratio_low", "ratio_high"] if method in RATIO_NAMES else ["coefficient", "low", "high"]


def to_records(table: pd.DataFrame) -> list[dict[Any, Any]]:
    """Return the rows of a table as plain Python values, with None for missing values."""
    return list(table.astype(object).where(table.notna(), None).to_dict("records"))


def format_table(method: Method, table: pd.DataFrame) -> pd.DataFrame:
    """Return the table as printable strings. A value that is undefined or withheld is a dash."""
    if method == "baseline":
        lines = _baseline_lines(table)
    elif method == "kaplan-meier":
        lines = _survival_lines(table)
    else:
        lines = _regression_lines(method, table)
    headings, *rows = ([printable(cell) for cell in line] for line in lines)
    return pd.DataFrame(rows, columns=headings)


def format_count(row: dict[str, Any], column: str) -> str:
    """Return a count of a survival table, with a tilde if it is rounded."""
    is_rounded = bool(row.get("precision"))
    return f"~{row[column]}" if is_rounded else f"{row[column]}"


def format_survival(row: dict[str, Any]) -> tuple[str, str]:
    """Return the survival in a row of a table, and its interval or else ""."""
    rounding_step = row.get("precision")  # such as 0.01; only rounded values have one
    if isinstance(rounding_step, float) and 0 < rounding_step < 1:
        decimals = -math.floor(math.log10(rounding_step))
    else:
        decimals = 3
    survival, low, high = (_format_number(row[column], decimals) for column in ("survival", "low", "high"))
    return survival, "" if row["low"] is None else f"{low} to {high}"


def count_at_risk(rows: pd.DataFrame, time: float) -> str:
    """Return one group's number at risk after a time, or a dash if it is not released."""
    for row in to_records(rows):
        if math.isclose(row["start"], time):
            return format_count(row, "at_risk")
        if math.isclose(row["time"], time):
            return format_count(row, "remaining")
    return _DASH


def _regression_lines(method: Method, table: pd.DataFrame) -> list[list[str]]:
    """Return the headings, and a line for each term with its estimate, interval and p-value."""
    lines = [["Term", RATIO_NAMES.get(method, "Coefficient"), "95% CI", "p"]]
    for index, row in enumerate(to_records(table)):
        values = [row[column] for column in estimate_columns(method)]
        decimals = _estimate_decimals(*values)
        estimate, low, high = (_format_number(value, decimals, is_ratio=method in RATIO_NAMES) for value in values)
        term = row["term"]
        p_value = format_p_value(row["p_value"])
        is_intercept = index == 0 and term == INTERCEPT
        if is_intercept and method in _INTERCEPT_NAMES:  # its exponential is not a ratio, so a test means nothing
            term = _INTERCEPT_NAMES[method]
            p_value = _DASH
        lines.append([term, estimate, f"{low} to {high}", p_value])
    return lines


def _estimate_decimals(estimate: float | None, low: float | None, high: float | None) -> int:
    """Return enough decimal places to distinguish an estimate from the limits of its interval, and at least 2."""
    if estimate is None or low is None or high is None:
        return 2
    if not 0 < high - low < 1:
        return 2
    half_width = max((high - low) / 2, 1e-15)
    return max(2, -math.floor(math.log10(half_width)))


def _survival_lines(table: pd.DataFrame) -> list[list[str]]:
    """Return the headings, and a line for each group and interval with its counts and survival."""
    lines = [["Group", "Interval", "At risk", "Events", "Censored", "Survival (95% CI)"]]
    for row in to_records(table):
        survival, limits = format_survival(row)
        counts = [format_count(row, column) for column in ("at_risk", "events", "censored")]
        interval = f" ({limits})" if limits else ""
        lines.append([row["group"], f"{row['start']:g} to {row['time']:g}", *counts, survival + interval])
    return lines


def _baseline_lines(table: pd.DataFrame) -> list[list[str]]:
    """Return the headings and the lines of a baseline table, with one column per group."""
    rows = to_records(table)
    group_count = table["group"].nunique()
    # The table consists of blocks with one row per group: first the group sizes, and then each characteristic.
    sizes, *characteristics = (rows[start : start + group_count] for start in range(0, len(rows), group_count))
    lines = [["Characteristic", *(f"{row['group']} (n = {row['count']})" for row in sizes)]]
    for block in characteristics:
        is_category = block[0]["level"] is not None
        if is_category:
            lines.append(_category_line(block))
        else:
            lines += _numeric_lines(block)
    return lines


def _category_line(groups: list[dict[str, Any]]) -> list[str]:
    """Return the line with each group's count and percentage of one category."""
    cells = [f"{row['count']} ({_format_number(row['percent'], 1)})" for row in groups]
    return [f"{groups[0]['variable']}: {groups[0]['level']}, n (%)", *cells]


def _numeric_lines(groups: list[dict[str, Any]]) -> list[list[str]]:
    """Return a line with each group's mean of a numeric variable, and a line with its quartiles."""
    variable = groups[0]["variable"]
    smallest_std = min((abs(row["std"]) for row in groups if row["std"]), default=1)
    decimals = max(1, 1 - math.floor(math.log10(smallest_std)))  # shows two of its significant digits
    means = [f"{_format_number(row['mean'], decimals)} ({_format_number(row['std'], decimals)})" for row in groups]
    quartiles = [_format_quartiles(row) for row in groups]
    return [[f"{variable}, mean (SD)", *means], [f"{variable}, median [Q1, Q3]", *quartiles]]


def _format_quartiles(row: dict[str, Any]) -> str:
    """Return "median [Q1, Q3]", or a dash if they are withheld. The owners have already rounded them."""
    if None in (row["median"], row["q1"], row["q3"]):
        return _DASH
    return f"{row['median']:.12g} [{row['q1']:.12g}, {row['q3']:.12g}]"


def _format_number(value: float | None, decimals: int, is_ratio: bool = False) -> str:
    """Format a number with fixed decimals. Extreme values get an exponent, and extreme ratios significant digits."""
    if value is None:
        return _DASH
    if abs(value) >= 1e9 or (decimals > _MAX_DECIMALS and 0 < abs(value) < 1e-4):
        return f"{value:.2e}"
    if is_ratio and not 0.1 <= value < 100:
        return format_significant(value, 2)
    return f"{value:.{decimals}f}"
