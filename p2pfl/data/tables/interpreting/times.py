"""Parses a column of dates or times, and detects tables whose rows are in time order."""

import re
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np
import numpy.typing as npt

from p2pfl.data.tables.declarations.column import DateOrder
from p2pfl.data.tables.interpreting.column_types import column_kind, is_date_column
from p2pfl.data.tables.interpreting.personal import split_column_name
from p2pfl.data.tables.parsing.numbers import is_number
from p2pfl.errors import DataError, suppress_warnings
from p2pfl.printable import shell_quote

if TYPE_CHECKING:
    import pandas as pd

_DAY_AND_MONTH = re.compile(r"(?P<first>\d\d?)(?P<separator>[-/.])(?P<second>\d\d?)(?P=separator)\d")
_GERMAN_MONTH = re.compile(r"(?i)\b(jan|feb|mär|mai|jun|jul|okt|dez)[a-z]*\.?")
_ENGLISH_MONTHS = {"mär": "mar", "mai": "may", "okt": "oct", "dez": "dec"}
# dateutil reads "GMT+2" as two hours behind, and rejects the name of the zone that JavaScript appends.
_NAMED_OFFSET = re.compile(r"(?i)(?<![a-z])(?:GMT|UTC) *([-+]\d[\d:]*)(?: *\(.*\))?")
_SECONDS_PER_DAY = 86_400
_TIME_KEYWORDS = frozenset(("date", "datum", "datetime", "timestamp", "year", "jahr"))
# Beside other words, as in "reaction_time", these usually name a duration.
_TIME_UNITS = frozenset(("time", "zeit", "stamp", "ts", "t", "s", "ms", "step", "month", "week", "day", "hour", "utc"))
_SAMPLE_ROWS = 200  # number of evenly spaced rows that are inspected for their order
_MIN_DISTINCT_TIMES = 5


class TimeColumn(NamedTuple):
    """A column with its result of `parse_times`, and the order of day and month if its dates need one."""

    name: str
    times: npt.NDArray[np.float64]
    order: DateOrder


def parse_times(
    name: str, cells: "pd.Series[Any]", order: str = "", *, exact: bool = False, per_row: bool = False, fix: str = ""
) -> npt.NDArray[np.float64]:
    """Convert a column of dates or numbers to numbers that increase with time. Empty cells become -inf.

    Args:
        order: "dmy" or "mdy" for dates such as 01/02/2024, or "" to detect the order.
        exact: Whether the times themselves matter, and not only their order.
        per_row: Whether a cell must be read independently of the other cells, as differential privacy requires.
        fix: The advice for ambiguous dates, if the column is not that of --time.

    Raises:
        DataError: If a cell is not a date, or the result depends on whether the day or month comes first.
    """
    if column_kind(cells) == "number":
        return np.nan_to_num(cells.to_numpy(dtype=np.float64), nan=-np.inf)
    codes, distinct = cells.factorize()
    texts = [str(cell) for cell in distinct]
    orders = _possible_orders(name, texts, order, per_row)
    readings = [_to_seconds(name, texts, is_day_first) for is_day_first in orders]

    # If both orders of day and month are possible, they must give the same times, or at least the same sequence.
    outcomes = readings if exact else [seconds.argsort() for seconds in readings]
    if not np.array_equal(outcomes[0], outcomes[-1]) or (per_row and len(orders) > 1):
        example = next(text for text in texts if _DAY_AND_MONTH.match(text))
        fix = fix or f"Add :order=dmy or :order=mdy to --time, as in --time {shell_quote(f'{name}:order=dmy')}."
        raise DataError(
            f"column {name!r} contains dates such as {example!r}, in which the day or the month could come first. {fix}"
        )
    return np.asarray(np.append(readings[0], -np.inf)[codes])  # an empty cell has the code -1


def parse_days(name: str, cells: "pd.Series[Any]", order: str = "") -> npt.NDArray[np.float64]:
    """Convert an input column of dates to days since 1970, with NaN for empty cells, or raise `DataError`."""
    if any(is_number(str(cell)) for cell in cells.dropna().unique()[:_SAMPLE_ROWS]):
        raise DataError(f"column {name!r} must contain dates, but it contains numbers. Write dates as 2024-01-31.")
    fix = 'Write them as 2024-01-31. For a table, you can also set date_order = "dmy" or "mdy" in --preparation.'
    seconds = parse_times(name, cells, order, exact=True, fix=fix)
    for text in cells[seconds > datetime.now(UTC).timestamp()].unique():
        if not re.search(r"\d{4}", str(text)):
            raise DataError(f"column {name!r} contains {text!r}, whose century is unclear. Write years with 4 digits.")
    return np.where(np.isinf(seconds), np.nan, seconds / _SECONDS_PER_DAY)


def date_orders(cells: "pd.Series[Any]") -> set[Literal["dmy", "mdy"]]:
    """Return the orders that a column's dates allow. There are none unless it has dates such as 01/02/2024."""
    texts = cells.dropna().unique() if cells.dtype.kind == "O" else ()
    matches = [match for text in texts if (match := _DAY_AND_MONTH.match(str(text)))]
    orders: set[Literal["dmy", "mdy"]] = set()
    if matches and all(int(match["second"]) <= 12 for match in matches):
        orders.add("dmy")
    if matches and all(int(match["first"]) <= 12 for match in matches):
        orders.add("mdy")
    if len(orders) > 1 and all(match["separator"] == "." for match in matches):
        return {"dmy"}
    return orders


def parse_start(text: str, cells: "pd.Series[Any]") -> float:
    """Convert the start of the test period to the scale of `parse_times` for a column, or raise `DataError`."""
    import pandas as pd

    is_numeric = column_kind(cells) == "number"
    try:
        return float(text) if is_numeric else pd.to_datetime(text, format="ISO8601", utc=True).timestamp()
    except ValueError as error:
        expected = "a number, like the values of the time column" if is_numeric else "a date in the form 2025-01-31"
        raise DataError(
            f"the start of the test period, {text!r}, must be {expected}. Correct from= in --time."
        ) from error


def format_time(time: float, cells: "pd.Series[Any]") -> str:
    """Convert a result of `parse_times` for a column back to text, as a number or an ISO 8601 date."""
    import pandas as pd

    if column_kind(cells) == "number":
        return repr(time)
    return str(pd.Timestamp(round(time * 1e6), unit="us").isoformat()).removesuffix("T00:00:00")


def find_sorted_times(frame: "pd.DataFrame", order: DateOrder = "") -> TimeColumn | None:
    """Return the first column of dates or times by which the rows are sorted, if there is one."""
    sample = frame.iloc[:: max(1, len(frame) // _SAMPLE_ROWS)]
    orders: tuple[DateOrder, ...] = (order,) if order else ("dmy", "mdy")
    for name, dtype in zip(frame.columns, frame.dtypes, strict=True):
        if not _has_time_name(name) and not (dtype.kind == "O" and is_date_column(sample[name].dropna())):
            continue
        cells = sample[name].dropna()
        for candidate in orders if cells.nunique() >= _MIN_DISTINCT_TIMES else ():
            with suppress(DataError):
                steps = np.diff(parse_times(name, cells, candidate))
                if (steps >= 0).all() or (steps <= 0).all():
                    needed_order = candidate if date_orders(frame[name]) else ""
                    return TimeColumn(name, parse_times(name, frame[name], candidate), needed_order)
    return None


def _has_time_name(name: str) -> bool:
    words = split_column_name(name)
    return bool(words & _TIME_KEYWORDS) or (bool(words) and words <= _TIME_UNITS)


def _possible_orders(name: str, texts: list[str], order: str, per_row: bool) -> list[bool]:
    """Return whether the day comes before the month, or both answers if the dates do not show it."""
    matches = [match for text in texts if (match := _DAY_AND_MONTH.match(text))]
    has_only_dots = all(match["separator"] == "." for match in matches)  # as in 31.01.2024, where the day is first
    if per_row and not order:
        if not has_only_dots:
            return [True, False]
        order = "dmy"

    # A number above 12 can only be a day.
    is_day_first = any(int(match["first"]) > 12 for match in matches)
    is_month_first = any(int(match["second"]) > 12 for match in matches)
    if (is_day_first or order == "dmy") and (is_month_first or order == "mdy"):
        raise DataError(f"column {name!r} has dates in which day and month are swapped. Write all dates in one format.")
    if is_month_first or order == "mdy" or not matches:
        return [False]
    if is_day_first or order or has_only_dots:
        return [True]
    return [True, False]


def _to_seconds(name: str, texts: list[str], is_day_first: bool) -> npt.NDArray[np.float64]:
    import pandas as pd

    with suppress_warnings():  # pandas warns about the order of day and month
        times = pd.Series(pd.to_datetime(texts, format="ISO8601", errors="coerce", utc=True).as_unit("us"))
        others = np.flatnonzero(times.isna())
        english = [
            _GERMAN_MONTH.sub(lambda month: _ENGLISH_MONTHS.get(month[1].lower(), month[1]), text)
            for text in (_NAMED_OFFSET.sub(r"\1", texts[index]) for index in others)
        ]
        parsed = pd.to_datetime(english, format="mixed", dayfirst=is_day_first, errors="coerce", utc=True)
    if parsed.hasnans:
        raise DataError(
            f"column {name!r} contains {texts[others[parsed.isna().argmax()]]!r}, which is not a date. Write dates as "
            "2024-01-31, or declare the value with --missing-code."
        )
    times.iloc[others] = parsed.as_unit("us")
    return np.asarray((times - pd.Timestamp(0, tz="UTC")).dt.total_seconds(), dtype=np.float64)
