"""Normalizes and hashes a sample of table rows, so that `privacy.row_linkage` can match them in a re-saved file.

A number is hashed at several rounding precisions. A date is hashed as its day, month and two-digit year in ascending
order, which is the same in every date format. Strings are hashed without regard to letter case and spacing.
"""

import math
import re
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import numpy as np
import numpy.typing as npt

from p2pfl.errors import suppress_warnings
from p2pfl.privacy.row_linkage import HashedColumn, RowSample
from p2pfl.privacy.row_sketch import CellHasher, Words

if TYPE_CHECKING:
    import pandas as pd

_Numbers: TypeAlias = npt.NDArray[np.float64]

MAX_ROWS: Final = 1 << 15
MAX_COLUMNS: Final = 128
_MAX_CELLS = 1 << 18  # each cell has up to 7 hashes of 4 bytes
_MAX_ROUNDINGS = 5
_TYPE_PROBE_CELLS = 100  # number of cells inspected to detect the type of a column

# Precision levels of `HashedColumn`. The level of a number is its count of decimal places, so numbers rank above dates.
_TEXT = -1004
_TIME = -1003
_DAY = -1002
_DAY_AND_TIME = -1001

_EXCEL_EPOCH = np.datetime64("1899-12-30")
_EXCEL_DAYS = (1_000, 73_000)  # the years 1902 to 2099
_COMPACT_DAYS = (19_000_101, 20_991_231)
_MONTHS = ("jan", "feb", "m[aä]r", "apr", "ma[iy]", "jun", "jul", "aug", "sep", "o[ck]t", "nov", "de[cz]")
_MONTH = re.compile("|".join(f"({name})[a-z]*" for name in _MONTHS))
_NUMBERED_ID = re.compile(r"\D*([0-9]{1,15})")  # an ID such as P0042
_CLOCK = re.compile(r"(\d\d?):(\d\d)(?::\d\d(?:[.,]\d+)?)? ?([ap]m)?")
_DATE = re.compile(r"(?:[a-z]+\W+)?(\d{1,4})(?:st|nd|rd|th)?\W+(\d\d?)(?:st|nd|rd|th)?\W+(\d{1,4})[\Wt]*")


def sample_row_indices(rows: int, columns: int, seed: int) -> npt.NDArray[np.int64]:
    """Return the sorted indices of a random sample of table rows.

    Different tables must use different seeds, or their overlap is overestimated.
    """
    size = min(rows, MAX_ROWS, _MAX_CELLS // max(1, min(columns, MAX_COLUMNS)))
    return np.sort(np.random.default_rng(seed).choice(rows, size, replace=False))


def hash_row_sample(frame: "pd.DataFrame", rows: int, hashes: CellHasher) -> RowSample:
    """Hash the sampled rows of a table, using at most the first `MAX_COLUMNS` non-constant columns.

    Args:
        frame: The rows selected by `sample_row_indices`, indexed by row number.
        rows: The number of rows in the full table.
    """
    return RowSample(list(islice(_iter_hashed_columns(frame, hashes), MAX_COLUMNS)), len(frame) / rows)


def _iter_hashed_columns(frame: "pd.DataFrame", hashes: CellHasher) -> Iterator[HashedColumn]:
    """Yield the cell hashes of each non-constant column, at every precision level that suits its type."""
    import pandas as pd

    for name, cells in frame.items():
        if cells.nunique() < 2:
            continue

        # Read the column as numbers if most of its cells are numbers, and otherwise try dates.
        numbers = pd.to_numeric(cells, errors="coerce").to_numpy(dtype=np.float64, na_value=np.nan)
        numbers = np.where(np.isfinite(numbers), numbers, np.nan)
        if 2 * np.isfinite(numbers).sum() > cells.count():
            values = round_at_precisions(numbers) | _numbers_as_dates(numbers)
        else:
            values = _strings_as_dates(cells)
            if _DAY in values:
                numbers = _dates_to_seconds(cells)
        levels = {level: hashes.hash_numbers(-level & 0xFFFF, level_values) for level, level_values in values.items()}

        # Any other column is hashed as text. The numbers in its IDs show whether it only counts the rows.
        if not levels:
            texts = [" ".join(str(cell).split()) for cell in cells.fillna("").tolist()]
            levels = {_TEXT: hashes.hash_strings(0, texts)}
            id_matches = map(_NUMBERED_ID.fullmatch, texts)
            numbers = np.array([match[1] if match else "nan" for match in id_matches], float)
        truncated = {level: cell_hashes.astype(np.uint32) for level, cell_hashes in levels.items()}
        yield HashedColumn(hashes.column_id(str(name)), truncated, _is_counter(numbers, frame.index.to_numpy()))


def _is_counter(numbers: _Numbers, rows: npt.NDArray[np.int64]) -> bool:
    """Return whether most values increase or decrease by a constant step from one row to the next."""
    steps = np.diff(numbers.clip(-1e300, 1e300)) / np.diff(rows)
    median_step = np.sort(steps)[len(steps) // 2]
    return bool(median_step != 0 and np.isclose(steps, median_step, atol=0).mean() > 0.75)


def round_at_precisions(numbers: _Numbers) -> dict[int, _Numbers]:
    """Round the values at several precisions, and return the results keyed by the number of decimal places.

    The precisions range from the coarsest that distinguishes the values to the precision at which they were saved.
    """
    numbers = numbers.clip(-1e100, 1e100)
    distinct = np.unique(numbers[np.isfinite(numbers)])
    spread = float(np.ptp(np.quantile(distinct, [0.1, 0.9], method="nearest")))
    coarsest = math.ceil(math.log10(0.5 / max(spread, 1e-100))) if spread else 0
    nonzero, rounded = np.abs(distinct[distinct != 0]), {}
    for decimals in range(coarsest, coarsest + _MAX_ROUNDINGS):
        rounded[decimals] = round_half_up(numbers, decimals)
        scaled = nonzero * 10.0**decimals
        is_exact = np.abs(scaled - np.rint(scaled)) <= np.minimum(0.01, 3e-7 * scaled)  # the precision of float32
        # With a fixed number of significant digits, the largest values have fewer decimal places than the others.
        if is_exact.all() or (len(scaled) >= 20 and is_exact.mean() > 0.3):
            break
    return rounded


def round_half_up(numbers: _Numbers, decimals: int) -> _Numbers:
    """Return the numbers in units of the given decimal place, rounded as Excel rounds them."""
    return np.asarray(np.sign(numbers) * np.floor(np.abs(numbers) * 10.0**decimals + 0.501))


def _numbers_as_dates(numbers: _Numbers) -> dict[int, _Numbers]:
    """Interpret numbers as Excel serial dates or YYYYMMDD dates, or return an empty dict if they are out of range."""
    low, high = np.nanmin(numbers), np.nanmax(numbers)
    if _COMPACT_DAYS[0] <= low and high <= _COMPACT_DAYS[1]:
        return _encode_dates(np.stack([numbers // 10_000, numbers // 100, numbers], axis=1), np.zeros_like(numbers))
    if not (_EXCEL_DAYS[0] <= low and high <= _EXCEL_DAYS[1]):
        return {}
    days, seconds = np.divmod(np.rint(np.nan_to_num(numbers) * 86_400).astype(np.int64), 86_400)
    dates = _EXCEL_EPOCH + days.astype("timedelta64[D]")
    months = dates.astype("datetime64[M]")
    years, month = np.divmod(months.astype(np.int64), 12)
    parts = np.stack([years + 1970, month + 1, (dates - months).astype(np.int64) + 1], axis=1)
    return _encode_dates(np.where(np.isnan(numbers)[:, None], np.nan, parts), (seconds // 60).astype(np.float64))


def _strings_as_dates(cells: "pd.Series[Any]") -> dict[int, _Numbers]:
    """Parse a string column as dates or times of day, or return an empty dict if most values are neither."""
    codes, texts = cells.factorize()
    parsed_fractions = np.isfinite([_parse_date(str(text)) for text in texts[:_TYPE_PROBE_CELLS]]).mean(axis=0)
    if parsed_fractions.max() <= 0.5:
        return {}
    # code -1 is empty
    parsed = np.array([*(_parse_date(str(text)) for text in texts.tolist()), _parse_date("")])[codes]
    return (
        _encode_dates(parsed[:, :3], np.nan_to_num(parsed[:, 3]))
        if parsed_fractions[0] > 0.5
        else {_TIME: parsed[:, 3]}
    )


def _parse_date(text: str) -> Sequence[float]:
    """Parse a date string into its three numbers, in the order written, and the minute of the day.

    Missing components are NaN.
    """
    text = text.casefold()
    minute = math.nan
    if clock := _CLOCK.search(text):
        hour = int(clock[1])
        if clock[3] is not None:  # a 12-hour clock
            hour %= 12
        if clock[3] == "pm":
            hour += 12
        text = text[: clock.start()]
        minute = 60 * hour + int(clock[2])
    date = _DATE.fullmatch(text) or _DATE.fullmatch(_MONTH.sub(lambda month: f" {month.lastindex} ", text).strip())
    if date is None:
        return (math.nan, math.nan, math.nan, math.nan if text else minute)
    return (*map(float, date.groups()), minute)


def _encode_dates(parts: _Numbers, minutes: _Numbers) -> dict[int, _Numbers]:
    """Encode dates as format-independent numbers, keyed by precision level (day, or day and time).

    `parts` has shape [rows, 3] and contains day, month and year in any order.
    """
    days = np.sort(parts % 100, axis=1) @ np.array([10_000.0, 100.0, 1.0])
    return {_DAY: days, _DAY_AND_TIME: days * 10_000 + minutes} if minutes.any() else {_DAY: days}


def _dates_to_seconds(cells: "pd.Series[Any]") -> _Numbers:
    """Convert date strings to seconds since the earliest date, in order to detect evenly spaced dates.

    The format is inferred from the last value. Values that cannot be parsed become NaN.
    """
    import pandas as pd
    from pandas.tseries.api import guess_datetime_format

    with suppress_warnings():  # pandas warns about the order of day and month
        date_format = guess_datetime_format(str(cells.dropna().iloc[-1])) or "ISO8601"
        times = pd.to_datetime(cells, format=date_format, errors="coerce", utc=True)
    return np.asarray((times - times.min()).dt.total_seconds(), dtype=np.float64)


def hash_column(cells: "pd.Series[Any]", column: int, hashes: CellHasher) -> Words:
    """Hash each cell of a column, by value if it is numeric and as a string otherwise. Empty cells hash to 0."""
    import pandas as pd

    codes, distinct = pd.factorize(cells)  # parsing is slow, so parse each distinct value once
    numbers = pd.to_numeric(pd.Series(distinct), errors="coerce").to_numpy(dtype=np.float64, na_value=np.nan, copy=True)
    cell_hashes = hashes.hash_numbers(
        column, np.where(np.isinf(numbers), np.nan, numbers)
    )  # infinity is missing, as in `files`
    is_string = np.isnan(numbers)
    cell_hashes[is_string] = hashes.hash_strings(column, distinct[is_string].tolist())
    return np.append(cell_hashes, np.uint64(0))[codes]  # an empty cell has the code -1
