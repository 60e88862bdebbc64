"""Detects the separator and the header row of a CSV file from its first lines."""

import csv
import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from p2pfl.data.tables.parsing.numbers import is_number

_SEPARATORS = ",;\t|"
_UNQUOTED = frozenset(("", '"', "NA", "NaN", "Inf", "-Inf", "TRUE", "FALSE"))  # values that R never quotes


@dataclass(frozen=True)
class CsvDialect:
    """The separator, header position and quoting style of a CSV file.

    Attributes:
        separator: The character between cells.
        rows_above_header: The number of rows above the header, including empty rows.
        title: The first text above the header.
        quotes_strings: Whether all column names and strings are quoted, as in files written by R. An unquoted NA then
            denotes a missing value.
        width: The largest number of cells in the inspected rows.
    """

    separator: str
    rows_above_header: int = 0
    title: str = ""
    quotes_strings: bool = False
    width: int = field(default=0, compare=False)


def detect_dialect(lines: Sequence[str], *, allow_spaces: bool = False) -> CsvDialect:
    """Detect the CSV dialect, choosing the separator for which the most rows have as many cells as the header.

    Args:
        allow_spaces: Whether runs of spaces separate the cells if no other separator occurs in the header.
    """
    if lines and (directive := re.fullmatch(r'"?sep=(.)"?[,;\t|]*\s*', lines[0], re.IGNORECASE)):  # as in Excel
        candidate = _score_separator(lines[1:], directive[1])[1]
        return replace(candidate, rows_above_header=candidate.rows_above_header + 1)
    score, dialect = max((_score_separator(lines, separator) for separator in _SEPARATORS), key=lambda pair: pair[0])
    return _score_separator(lines, " ")[1] if allow_spaces and not score[0] else dialect


def _score_separator(lines: Sequence[str], separator: str) -> tuple[tuple[float, int], CsvDialect]:
    """Return a score for how well a separator fits the lines, and the CSV dialect that results from it."""
    try:
        reader = csv.reader(lines, delimiter=separator, skipinitialspace=True)
        rows = [[cell.strip() for cell in cells] for cells in reader]
    except csv.Error:
        return (0.0, 0), CsvDialect(separator)
    rows_above_header, title = _find_title(rows)
    header, *rest = [cells for cells in rows[rows_above_header:] if any(cells)] or [[]]
    column_count = len(strip_trailing_empty(header))
    quotes_strings = _quotes_all_strings(lines[rows_above_header:], separator)
    dialect = CsvDialect(separator, rows_above_header, title, quotes_strings, max(map(len, rows), default=0))
    if column_count < 2:
        return (0.0, column_count), dialect
    matching_rows = sum(len(strip_trailing_empty(cells)) <= column_count <= len(cells) for cells in rest)
    return (
        0.001 + matching_rows / max(1, len(rest)),
        column_count,
    ), dialect  # 0.001 favors the header's separator if no row fits


def _find_title(rows: Sequence[Sequence[str]]) -> tuple[int, str]:
    """Return the number of rows above the header of a table, and the first title text in those rows.

    A title is the only value in its row. The row below a title counts as the header if an empty row precedes it, if the
    title has trailing separators, or if the row has at least three names and no numbers.
    """
    title, is_separated = "", False
    for index, cells in enumerate(rows):
        filled = len(strip_trailing_empty(cells))
        if not filled:
            is_separated = bool(title)
        elif filled == 1:
            title = title or cells[0]
            is_separated = len(cells) > 1
        else:
            is_header = is_separated or (filled > 2 and not any(map(is_number, cells)))
            return (index, title) if title and is_header else (0, "")
    return 0, ""


def strip_trailing_empty(cells: Sequence[str]) -> Sequence[str]:
    """Return the cells of a row without its trailing empty cells."""
    end = len(cells)
    while end and not cells[end - 1]:
        end -= 1
    return cells[:end]


def _quotes_all_strings(lines: Sequence[str], separator: str) -> bool:
    """Return whether all column names and string values in the CSV lines are quoted."""
    rows = [re.sub(r'"(?:[^"]|"")*"', '"', line.strip()).split(separator) for line in lines if line.strip()]
    if not rows or any(cell != '"' for cell in rows[0]):
        return False
    cells = {cell.strip() for row in rows[1:] for cell in row}
    return '"' in cells and not any(cell[:1].isalpha() for cell in cells - _UNQUOTED)
