"""Fits LaTeX tables to a text column or a page by wrapping headings and splitting wide tables."""

import re
from collections.abc import Sequence

_COLUMN_WIDTH_PT = 241.8  # TeX points (85 mm): one column of a two-column page
_PAGE_WIDTH_PT = 512.1  # TeX points (180 mm): both columns
_COLUMN_GAP_PT = 12.0  # TeX points between table columns
_MAX_HEADING_LINES = 4
COMPACT_STYLE = r"\smallskip\footnotesize\setlength{\tabcolsep}{3pt}"
_COMPACT_SCALE, _COMPACT_GAP_PT = 0.85, 6.0  # relative width of its characters, and its gap between columns
# Character widths of Computer Modern at 10 points, the LaTeX default. No character of Times, the usual journal font, is
# wider.
_CHAR_WIDTHS = {
    letter: width
    for letters, width in (
        (" ", 3.33),
        ("!'.,:;[]il|", 2.78),
        ("fj-", 3.2),
        ("I()t`", 3.8),
        ("rs", 3.95),
        ("cez", 4.45),
        ("*/0123456789ago?", 5.0),
        ("Jqkvxy", 5.3),
        ("Sbdhnpu", 5.56),
        ("LZ", 6.2),
        ("EFPB", 6.85),
        ("CDGRTw", 7.4),
        ("AHKNOQUVXY", 7.6),
        ("+=@", 7.78),
        ("%&m", 8.34),
        ("MW", 9.8),
    )
    for letter in letters
}
_DEFAULT_CHAR_WIDTH = 6.0  # width of any other character
_OPERATORS = {r"\pm", r"\times", r"\to", r"\leq", r"\geq", r"\approx"}
_OPERATOR_WIDTH, _OPERATOR_SPACING = 7.78, 4.44  # width of an operator, and of the spacing around a binary one
_MATH_CHAR_WIDTHS = {" ": 0.0, "-": _OPERATOR_WIDTH, ",": 4.45}
_ZERO_WIDTH_COMMANDS = {r"\bar", r"\textbackslash"}
_SUPERSCRIPT_SCALE = 0.72  # relative size of a superscript
_TOKEN = re.compile(r"\^\{([^}]*)\}|\^(.)|(\\[a-zA-Z]+)|\\(.)|[{}$]|(.)")
_WORD = re.compile(r"(?:\$[^$]*\$|[^ $])+")  # a formula counts as one word


def typeset_width(text: str) -> float:
    """Estimate the typeset width of a string returned by `latex.escape`, in points."""
    total, in_math = 0.0, False
    for match in _TOKEN.finditer(text):
        superscript, superscript_char, command, escaped, letter = match.groups()
        if match[0] == "$":
            in_math = not in_math
        elif superscript is not None or superscript_char is not None:
            total += _SUPERSCRIPT_SCALE * typeset_width(f"${superscript or superscript_char}$")
        elif command in _OPERATORS:
            total += _OPERATOR_WIDTH + (0.0 if text[match.start() - 1] == "$" else _OPERATOR_SPACING)
        elif command:
            total += 0.0 if command in _ZERO_WIDTH_COMMANDS else _DEFAULT_CHAR_WIDTH
        elif escaped or letter:
            math_width = _MATH_CHAR_WIDTHS.get(letter) if in_math else None
            total += _CHAR_WIDTHS.get(escaped or letter, _DEFAULT_CHAR_WIDTH) if math_width is None else math_width
    return total


def wrap_heading(text: str, max_lines: int) -> list[str]:
    """Wrap a heading at spaces into at most `max_lines` lines, minimizing the width of the widest line."""
    words = _WORD.findall(text) or [""]
    best = [" ".join(words)]
    if max_lines > 1:
        for split in range(1, len(words)):
            parts = [" ".join(words[:split]), *wrap_heading(" ".join(words[split:]), max_lines - 1)]
            if _max_line_width(parts) < _max_line_width(best):
                best = parts
    return best


def plan_layout(
    headings: Sequence[str], cell_widths: Sequence[float], key_count: int, compact: bool = False
) -> tuple[str, list[dict[int, list[str]]]]:
    """Choose the LaTeX environment of a table, split its columns into parts that fit, and wrap the headings.

    Args:
        headings: The column headings, in LaTeX.
        cell_widths: The width of the widest cell in each column, in points.
        key_count: The number of leading columns that identify a row. They are repeated in every part.
        compact: Whether the table is set in `COMPACT_STYLE`.

    Returns:
        The environment ("table" for one text column, "table*" for the page width) and the list of parts. Each part maps
        a column index to the lines of its heading.
    """
    column_width = _compact_column_width(len(headings)) if compact else _COLUMN_WIDTH_PT
    for environment, max_width in (("table", column_width), ("table*", _PAGE_WIDTH_PT)):
        if (wrapped := _fit_headings(headings, cell_widths, max_width)) is not None:
            return environment, [dict(enumerate(wrapped))]
    min_widths = [
        max(_max_line_width(wrap_heading(heading, _MAX_HEADING_LINES)), cell)
        for heading, cell in zip(headings, cell_widths, strict=True)
    ]
    parts = []
    for part in _split_columns(min_widths, key_count, _PAGE_WIDTH_PT):
        part_headings = _fit_headings(
            [headings[column] for column in part], [cell_widths[column] for column in part], _PAGE_WIDTH_PT
        )
        parts.append(dict(zip(part, part_headings or [[headings[column]] for column in part], strict=True)))
    return "table*", parts


def wrap_first_column(headings: Sequence[str], cells: list[str], cell_widths: list[float]) -> tuple[list[str], float]:
    """Return the cells and the width of the first column, wrapped if that makes a compact table fit a text column."""
    room = _usable_width(_compact_column_width(len(headings)), cell_widths) - 1
    room -= sum(
        map(max, cell_widths[1:], [_max_line_width(wrap_heading(heading, 2)) for heading in headings[1:]], strict=False)
    )
    if not _max_line_width(re.split(r"(?<=[- ])", " ".join(cells))) <= room < cell_widths[0]:
        return cells, cell_widths[0]
    return [rf"\parbox[t]{{{room * _COMPACT_SCALE:.0f}pt}}{{\raggedright {cell}\strut}}" for cell in cells], room


def _compact_column_width(column_count: int) -> float:
    """Return the width that a table in the normal style may have if it is to fit a text column when set compactly."""
    return (_COLUMN_WIDTH_PT - _COMPACT_GAP_PT * column_count) / _COMPACT_SCALE + _COLUMN_GAP_PT * column_count


def heading_rows(headings: Sequence[Sequence[str]]) -> list[list[str]]:
    """Arrange multi-line column headings into table rows, aligning shorter headings at the bottom."""
    row_count = max(map(len, headings))
    return [
        list(row) for row in zip(*([""] * (row_count - len(lines)) + list(lines) for lines in headings), strict=True)
    ]


def _fit_headings(headings: Sequence[str], cell_widths: Sequence[float], max_width: float) -> list[list[str]] | None:
    """Wrap headings only as far as needed to fit the width `max_width`, or return None if the table cannot fit."""
    lines = [[heading] for heading in headings]
    while sum(
        widths := [
            max(_max_line_width(heading_lines), cell) for heading_lines, cell in zip(lines, cell_widths, strict=True)
        ]
    ) > _usable_width(max_width, cell_widths):
        rewrapped = [
            wrap_heading(heading, len(heading_lines) + 1)
            for heading, heading_lines in zip(headings, lines, strict=True)
        ]
        gains = [
            width - max(_max_line_width(heading_lines), cell)
            for width, heading_lines, cell in zip(widths, rewrapped, cell_widths, strict=True)
        ]
        best_column = max(range(len(gains)), key=gains.__getitem__)
        if gains[best_column] <= 0 or len(rewrapped[best_column]) > _MAX_HEADING_LINES:
            return None
        lines[best_column] = rewrapped[best_column]
    return lines


def _usable_width(max_width: float, columns: Sequence[float]) -> float:
    """Return the width that remains for cell contents after subtracting the gaps between columns."""
    return max_width - _COLUMN_GAP_PT * len(columns)


def _split_columns(widths: Sequence[float], key_count: int, max_width: float) -> list[list[int]]:
    """Split column indices into parts that fit the width `max_width`, each starting with the key columns."""
    key_columns = list(range(key_count))
    parts: list[list[int]] = [key_columns.copy()]
    for index in range(key_count, len(widths)):
        part_widths = [widths[column] for column in (*parts[-1], index)]
        if len(parts[-1]) > key_count and sum(part_widths) > _usable_width(max_width, part_widths):
            parts.append(key_columns.copy())
        parts[-1].append(index)
    return parts


def _max_line_width(lines: Sequence[str]) -> float:
    return max(map(typeset_width, lines))
