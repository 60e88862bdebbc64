"""Finds the rows of a table that are not samples, such as totals, footnotes and extra headers, and missing headers."""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import numpy as np

from p2pfl.data.tables.parsing.cleaning import is_amount, is_missing_marker
from p2pfl.data.tables.parsing.decoding import CELL_SEPARATOR
from p2pfl.data.tables.parsing.numbers import is_number, parse_number
from p2pfl.data.tables.parsing.rows import NormalizedRows
from p2pfl.errors import DataError

if TYPE_CHECKING:
    import pandas as pd

_SAMPLE_CELLS = 1 << 14  # number of cells inspected to find the numeric columns
_MIN_ROWS = 5  # fewer rows do not show what is typical of a column
_MAX_EDGE_ROWS = 5  # maximum number of extra header rows, and of summary rows
_SUMMARY_LABEL = re.compile(
    r"(grand |sub-?)?(tota|sum|som|gesamt|mean|average|avg|mittel|moyenne|media)", re.IGNORECASE
)
_STATISTIC = re.compile(
    r"(grand |sub-? ?|sous-|zwischen|gesamt)?"
    r"(total[es]?|totaal|sum(me|a)?|somme|gesamt|mean|median|average|mittelwert):?",
    re.IGNORECASE,
)


def find_text_rows(name: str, rows: NormalizedRows, *, check_header: bool) -> dict[int, str]:
    """Return the indices of repeated headers, additional header rows and footnotes, each with its description.

    Raises:
        DataError: If `check_header` is set, and the row that was read as the header does not name the columns.
    """
    header = ["" if cell.startswith("Unnamed: ") else cell for cell in rows.header.decode().split(CELL_SEPARATOR)]
    found = dict.fromkeys(_find_repeated_headers(rows, header), "a repetition of the header")

    # The leading rows show which values each column has, and whether most of them are numbers.
    sample_size = min(len(rows), 2 * _MIN_ROWS + _SAMPLE_CELLS // len(header))
    sample = [row for row in range(sample_size) if row not in found]
    if len(sample) < _MIN_ROWS:
        return found
    columns = [Counter(filter(None, cells)) for cells in zip(*map(rows.cells, sample), strict=True)]
    is_numeric = [2 * sum(map(is_amount, cells)) > len(cells) for cells in columns]

    # Rows of text directly below the header continue it.
    for row in sample[:_MAX_EDGE_ROWS]:
        cells = rows.cells(row)
        if not _is_text_row(cells, columns):
            break
        in_numeric_columns = [cell for cell, numeric in zip(cells, is_numeric, strict=True) if numeric]
        if all(map(is_missing_marker, in_numeric_columns)) and {*cells} - {"-", ""}:
            break  # a sample whose numbers are all missing
        if check_header and header.count("") > cells.count(""):
            raise DataError(
                f"{name}: the header leaves columns unnamed, and row {rows.file_row_number(row)} looks like another "
                f"header. Select the row with the column names, as in --header-row {rows.file_row_number(row)}."
            )
        found[row] = "a second header row (--header-row selects the row of column names)"

    if check_header and _is_data_row(header, columns, is_numeric):
        raise DataError(
            f"{name} seems to have no header, because its first row looks like data: {header[:5]}. Add --header-row 0 "
            f"to name the columns column1, column2 and so on, or --header-row {rows.file_row_number(0) - 1} if that "
            "row does contain the column names."
        )
    if any(is_numeric):
        found |= _find_footnotes(rows, columns)
    return found


def _find_repeated_headers(rows: NormalizedRows, names: Sequence[str]) -> list[int]:
    """Return the rows that equal the header, as in concatenated files, unless they are common enough to be data."""
    header = rows.header
    if len(names) < 2 or rows.text.count(header) < 2 or all(map(is_number, names)):
        return []
    repeats = [row for row in range(len(rows)) if rows[row].removeprefix("\ufeff".encode()) == header]
    return repeats if 4 * len(repeats) < len(rows) else []


def _find_footnotes(rows: NormalizedRows, columns: Sequence[Counter[str]]) -> dict[int, str]:
    """Return the last rows that are notes, such as "Source: ...", each with its description."""
    found = {}
    for row in range(len(rows) - 1, _MIN_ROWS - 1, -1):
        cells = rows.cells(row)
        first = cells[0]
        if cells[-1] or not re.search(r"^[*#†]|:|\w \w", first):
            break
        if ":" in first:  # any value may follow a label
            cells = [first] + [""] * (len(cells) - 1)
        if not _is_text_row(cells, columns):
            break
        found[row] = f"the footnote {first[:40]!r}"
    return found


def _is_text_row(cells: Sequence[str], columns: Sequence[Counter[str]]) -> bool:
    """Return whether no cell of a row is a number or recurs in its column. `columns` counts the cells of a sample."""
    for cell, counts in zip(cells, columns, strict=True):
        if not is_missing_marker(cell) and (counts[cell] > 1 or is_amount(cell)):
            return False
    return True


def _is_data_row(header: Sequence[str], columns: Sequence[Counter[str]], is_numeric: Sequence[bool]) -> bool:
    """Return whether the header looks like the rows below it, and not like years, wavelengths or column numbers."""
    numbers = []  # the numeric names of numeric columns
    in_range = []  # for each of them, whether it is close to the range of its column
    recurring = []  # for each text column with repeated values, whether its name is one of them
    for name, cells, numeric in zip(header, columns, is_numeric, strict=True):
        if not numeric and 2 * len(cells) < cells.total():
            recurring.append(name in cells)
        elif numeric and not (is_amount(name) or is_missing_marker(name)):
            return False
        elif numeric and (number := parse_number(name)) is not None:
            values = [value for value in map(parse_number, cells) if value is not None] or [number]
            numbers.append(number)
            in_range.append(2 * min(values) - max(values) <= number <= 2 * max(values) - min(values))
    if recurring:
        return 2 * sum(recurring) > len(recurring) and len(header) > 1 and (bool(numbers) or all(recurring))

    # Numbers that form a series, such as 2020, 2021, 2022, are column names.
    steps = np.diff(numbers)
    if len(steps) == 1:
        is_series = steps[0] == 1
    else:
        is_monotonic = len({*np.sign(steps)}) == 1 and steps[0] != 0
        is_series = is_monotonic and (len(steps) > 4 or len({*steps}) == 1)
    return 2 * sum(in_range) > len(in_range) and not is_series


def find_summary_rows(frame: "pd.DataFrame") -> dict[int, str]:
    """Return the index and description of a first or last row that contains the sums or means of the other rows.

    The few rows below such a last row are included, because they contain further statistics or remarks.
    """
    values = frame.select_dtypes("number").to_numpy(np.float64)
    if len(values) <= _MIN_ROWS or not values.size:
        return {}
    texts = frame.select_dtypes(exclude="number")
    for row in (*range(max(_MIN_ROWS, len(values) - _MAX_EDGE_ROWS), len(values)), 0):
        others = values[:row] if row else values[1:]
        is_labeled = any(
            isinstance(cell, str) and _SUMMARY_LABEL.match(cell) and (texts.iloc[:, column] == cell).sum() == 1
            for column, cell in enumerate(texts.iloc[row])
        )
        if statistic := _matching_statistic(values[row], others, is_labeled):
            below = dict.fromkeys(frame.index[row + 1 :] if row else (), f"a remark below the {statistic}")
            return {frame.index[row]: f"the {statistic} of the other rows", **below}
    return {}


def find_labeled_rows(frame: "pd.DataFrame") -> Iterator[tuple[int, str, bool]]:
    """Yield the rows that a label such as "Subtotal" marks as a summary, whether or not their sums are correct.

    Each comes with its label, and with whether its numbers are far too large for a sample.
    """
    for _, column in frame.select_dtypes(exclude="number").items():
        cells = filter(_STATISTIC.search, map(str, column.unique()))
        if not (labels := [cell for cell in cells if any(map(_STATISTIC.fullmatch, cell.split()))]):
            continue
        sizes, is_labeled = frame.select_dtypes("number").abs(), column.isin(labels)
        ratios = (sizes[is_labeled] / sizes[~is_labeled].max()).median(axis=1)
        for label, ratio in ratios.groupby(column[is_labeled]):
            is_plain = _STATISTIC.fullmatch(str(label)) and _MIN_ROWS * len(ratio) < len(frame)
            if (ratio > 1).all() or (is_plain and len(ratio) <= 2):
                yield from ((row, str(label), bool(is_plain and (ratio > 2).all())) for row in ratio.index)


def _matching_statistic(row: np.ndarray, others: np.ndarray, is_labeled: bool) -> str:
    """Return "totals" or "means" if a row summarizes the other rows too well to be a sample, and "" otherwise."""
    is_filled = ~np.isnan(others)
    with np.errstate(all="ignore"):  # a column may be empty, constant or huge
        sums = others.sum(axis=0, where=is_filled)
        rounding = 0.5 * 0.1 ** np.sum([np.round(row, decimals) != row for decimals in range(8)], axis=0)
        is_sum = np.isclose(row, sums, rtol=0.002) & (np.abs(row) > np.fmax.reduce(np.abs(others)))
        is_mean = np.abs(row - sums / is_filled.sum(axis=0)) <= rounding
        is_sum[is_sum] = np.count_nonzero(np.nan_to_num(others[:, is_sum]), axis=0) >= _MIN_ROWS
        if is_sum.any() and (is_labeled or 2 * (is_sum | is_mean).sum() >= (~np.isnan(row)).sum()):
            return "totals"
        if not is_mean.any() or not (is_mean | np.isnan(row)).all():
            return ""
        is_mean &= row != 0
        chance = np.fmin(1, rounding[is_mean] / np.nanstd(others[:, is_mean], axis=0)).prod()
    return "means" if is_labeled or chance < 1e-5 else ""
