"""Replaces the names of columns by a plan's labels, for tables and figures."""

import re
from collections.abc import Mapping

import pandas as pd

from p2pfl.fits.requests.formula import Formula
from p2pfl.specs.matching import find_name

_UNITS_BY_DAYS = {365.25: "year", 365.24: "year", 365: "year", 30.4375: "month", 30.44: "month", 30.4: "month"}


def label_name(name: str, labels: Mapping[str, str]) -> str:
    """Label the variables in the name of a term or group, such as "log(bili) × sex = f". Categories are unchanged."""
    if not labels:
        return name
    longest_first = sorted(labels, key=len, reverse=True)  # so that "age > 60" is preferred to "age"
    keys = "|".join(map(re.escape, longest_first))
    operator = r" (?:[<>=/]|[<>!]=|\(merged\)) "
    # A variable starts the name, or follows " × ", "log(" or the comma between two comparisons.
    start = rf"^|(?<= × )|(?<=log\()|(?<=, )(?=(?:{keys}){operator})"
    # It ends the name, or precedes ")", "^", " × ", " (merged)" or an operator.
    end = rf"$|[)^]| × | \(merged\)|{operator}"
    return re.sub(rf"(?:{start})(?:{keys})(?={end})", lambda match: labels[match[0]], name)


def label_table(table: pd.DataFrame, labels: Mapping[str, str]) -> pd.DataFrame:
    """Return the table of a fit with labeled terms, variables and groups."""
    columns = [column for column in ("term", "variable", "group") if column in table]
    return table.assign(**{column: [label_name(name, labels) for name in table[column]] for column in columns})


def time_label(formula: Formula, labels: Mapping[str, str]) -> str:
    """Return the title of a time axis. A time such as `days / 365.25` gets the unit that its divisor implies."""
    time = formula.time
    assert time is not None  # checked by `parse_request`
    if key := find_name(str(time), labels):
        return labels[key]
    column_key = find_name(time.column, labels) or ""
    label = labels.get(column_key, time.column)
    if time.is_plain_column:
        return label
    divisor = float(time.argument)
    unit = _UNITS_BY_DAYS.get(divisor)
    if unit:
        # The column is in days, so a label that mentions days would be wrong for the divided time.
        label_has_unit = unit in label.lower() and "day" not in label.lower()
        return label if label_has_unit else f"Time ({unit}s)"
    return f"{label} / {time.argument}"
