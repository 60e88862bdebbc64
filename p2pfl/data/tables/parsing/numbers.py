"""Detects the number format of a column, such as 1234.5, 1,234.5, 1.234,5 or 1 234,5."""

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

DecimalSeparator: TypeAlias = Literal[",", "."]

# Missing-value markers used by spreadsheets, databases and programs. In a string column, they are ordinary values.
MISSING_MARKERS: Final = frozenset(
    ["#N/A", "#N/A N/A", "#NA", "<NA>", "N/A", "n/a", "NA", "NaN", "nan", "-NaN", "-nan", "NULL", "null", "None"]
) | {"-1.#IND", "-1.#QNAN", "1.#IND", "1.#QNAN", "-", "?"}
_LETTER = re.compile(r"[^-+.,' \d\n]")
_MIN_CELLS_PER_TYPO = (
    50  # non-numeric cells count as typos rather than values if at most one cell in this many is affected
)
_MAX_TYPOS = 10  # maximum number of typos in a column with few distinct values, such as 0, 1, 2, 3+
_FEW_DISTINCT_VALUES = 50
_SAMPLE_CELLS = 1000  # number of cells inspected to decide whether a column is text
_JOIN_SEPARATOR = "\x1e"  # a separator that never occurs in a cell
_TO_DIGIT_PATTERN = str.maketrans("12345678", "9" * 8)
_GROUP_SEPARATORS = " '’\u00a0\u202f"  # thousands separators other than . and ,


def _number_regex(decimal: DecimalSeparator, group: str) -> re.Pattern[str]:
    integer_part = rf"(?:\d+|[1-9]\d{{0,2}}(?:[{_GROUP_SEPARATORS}{group}]\d{{3}})+)"
    return re.compile(rf"[-+−]?(?:{integer_part}(?:[{decimal}]\d*)?|[{decimal}]\d+)(?:[eE][-+]?\d+)?", re.ASCII)


_NUMBER_REGEXES: Mapping[DecimalSeparator, re.Pattern[str]] = {
    ",": _number_regex(",", "."),
    ".": _number_regex(".", ","),
}
_TO_PLAIN: Mapping[DecimalSeparator, Mapping[int, int | None]] = {
    ",": str.maketrans(",−", ".-", "." + _GROUP_SEPARATORS),
    ".": str.maketrans("−", "-", "," + _GROUP_SEPARATORS),
}


@dataclass(frozen=True)
class ColumnNumberFormat:
    """The number format of a table column.

    Attributes:
        decimal: The decimal separator, or None if all cells are ambiguous, like 1,234.
        sample: A cell that is not in the plain format 1234.5, if there is one. The first cell with a point or comma is
            preferred.
        invalid_cell: A non-numeric cell in an otherwise numeric column, if there is one.
    """

    decimal: DecimalSeparator | None
    sample: str = ""
    invalid_cell: str = ""


def detect_number_format(cells: Sequence[str]) -> ColumnNumberFormat | None:
    """Detect the number format of a column, or return None if the column is not numeric.

    Args:
        cells: The cells of the column, without missing-value markers.
    """
    leading_values = {*cells[:_SAMPLE_CELLS]}
    if 2 * sum(map(is_number, leading_values)) < max(1, len(leading_values)):
        return None

    # Even a million numbers have only a few digit patterns, such as 90,99, so each pattern is checked once.
    patterns = _JOIN_SEPARATOR.join(cells).translate(_TO_DIGIT_PATTERN).split(_JOIN_SEPARATOR)
    counts = Counter(patterns)
    unparsed = {}
    invalid_counts = {}
    for separator in _NUMBER_REGEXES:
        unparsed[separator] = [pattern for pattern in counts if not _can_parse(separator, pattern)]
        invalid_counts[separator] = sum(counts[pattern] for pattern in unparsed[separator])

    # Choose the decimal separator that leaves fewer cells unparsed.
    decimal: DecimalSeparator = "," if invalid_counts[","] < invalid_counts["."] else "."
    if invalid_counts[decimal]:
        if not _are_typos(invalid_counts[decimal], cells):
            return None
        return ColumnNumberFormat(decimal, invalid_cell=cells[patterns.index(unparsed[decimal][0])])

    # Every cell is a number. If some are not plain, report an example, preferably one with a separator.
    formatted = [pattern for pattern in counts if not _is_plain_number(pattern)]
    if not formatted:
        return ColumnNumberFormat(".")
    with_separator = next((pattern for pattern in (*formatted, *counts) if "," in pattern or "." in pattern), "")
    sample = cells[patterns.index(with_separator or formatted[0])]
    is_ambiguous = with_separator and invalid_counts[","] == invalid_counts["."]
    return ColumnNumberFormat(None if is_ambiguous else decimal, sample)


def _are_typos(invalid_count: int, cells: Sequence[str]) -> bool:
    """Return whether so few cells of a column are not numbers that they are mistakes, and not categories."""
    max_typos = len(cells) // _MIN_CELLS_PER_TYPO
    if len({*cells}) <= _FEW_DISTINCT_VALUES:
        max_typos = min(max_typos, _MAX_TYPOS)
    return invalid_count <= max(1, max_typos) and len(cells) >= 5 * invalid_count


def is_number(cell: str) -> bool:
    """Return whether a string is a number in one of the supported formats."""
    return _is_plain_number(cell) or any(regex.fullmatch(cell) for regex in _NUMBER_REGEXES.values())


def parse_number(cell: str) -> float | None:
    """Return the value of a finite number, or None for other text. An ambiguous cell such as 1,234 is read as 1234."""
    for decimal in (".", ","):
        if _NUMBER_REGEXES[decimal].fullmatch(cell):
            return float(cell.translate(_TO_PLAIN[decimal]))
    return None


def infer_decimal_separator(
    sample: str, others: Collection[DecimalSeparator], separator: str
) -> DecimalSeparator | None:
    """Infer the decimal separator of an ambiguous number such as 1.234 or 1,234, or return None if that fails.

    Args:
        sample: The ambiguous number.
        others: The decimal separators of the other columns in the file.
        separator: The cell separator of the file. Programs separate cells with commas when they use a decimal point,
            and with semicolons when they use a decimal comma.
    """
    if others:
        return next(iter(others)) if len(others) == 1 else None
    if separator == ",":
        return "."
    if separator == ";":
        return "," if "," in sample else None
    return None if "," in sample else "."


def normalize_numbers(cells: Sequence[str], decimal: DecimalSeparator) -> Sequence[str]:
    """Rewrite numeric cells in the plain format 1234.5, leaving all other cells unchanged."""
    table = _TO_PLAIN[decimal]
    joined = "\n".join(cells)
    if joined.isascii() and not _LETTER.search(joined):  # much faster than converting cell by cell
        return joined.translate(table).split("\n")
    return [cell.translate(table) if _NUMBER_REGEXES[decimal].fullmatch(cell) else cell for cell in cells]


def _can_parse(decimal: DecimalSeparator, cell: str) -> bool:
    return _NUMBER_REGEXES[decimal].fullmatch(cell) is not None or (decimal == "." and _is_plain_number(cell))


def _is_plain_number(cell: str) -> bool:
    """Return whether pandas parses the string as a number."""
    try:
        float(cell)
    except ValueError:
        return False
    return cell.isascii() and "_" not in cell
