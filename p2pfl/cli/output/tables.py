"""Prints Rich tables whose cells are literal text, and whose numbers and names are never cut off."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING

from rich.cells import cell_len
from rich.console import Console
from rich.segment import Segment
from rich.table import Table
from rich.text import Text

from p2pfl.cli.output.terminal import escape_text
from p2pfl.printable import printable

if TYPE_CHECKING:
    from p2pfl.data.examples import Data

_COLUMN_GAP = 2  # spaces between columns
_MIN_TEXT_WIDTH = 16  # minimum width of a column of wrapping text

Cell = str | Text


@dataclass(frozen=True)
class TableColumn:
    """The title and layout of a table column. The default is left-aligned and never wrapped.

    Use `number_column` and `text_column` to create the other kinds of column.
    """

    title: str
    align_right: bool = False
    wraps: bool = False


def number_column(title: str) -> TableColumn:
    """Return a table column for numbers, which are right-aligned and never wrapped."""
    return TableColumn(title, align_right=True)


def text_column(title: str = "") -> TableColumn:
    """Return a table column for text that may wrap between words."""
    return TableColumn(title, wraps=True)


def bold_row(cells: Iterable[str]) -> list[Text]:
    """Return the cells of a table row that stands out."""
    return [Text(cell, style="bold") for cell in cells]


def print_table(
    console: Console,
    columns: Iterable[str | TableColumn],
    rows: Iterable[Sequence[Cell]],
    *,
    keys: int = 1,
    indent: int = 0,
    fit: bool = True,
) -> None:
    """Print a table. The header is omitted if no column has a title.

    Rich would shorten the cells of a table that is too wide for the console, so such a table is printed in parts.

    Args:
        keys: The number of leading columns that identify a row. Every part repeats them.
        indent: The number of spaces before each line.
        fit: Whether to keep to the console's width. Otherwise, each row takes one line.
    """
    rows = list(rows)
    filled = []
    for index, column in enumerate(columns):
        layout = TableColumn(column) if isinstance(column, str) else column
        cells = [escape_text(row[index]) for row in rows]  # escaped here, so that the widths include the escapes
        filled.append(_FilledColumn(layout, escape_text(layout.title), cells))
    width = console.width - indent if fit else sum(column.full_width + _COLUMN_GAP for column in filled)
    for number, part in enumerate(_split_to_fit(filled, keys, width)):
        if number > 0:
            console.print()
        options = console.options.update_width(max(width, _min_width(part)))
        for segments in Segment.split_lines(console.render(_build_table(part, width), options)):
            line = Text(" " * indent)
            line.append_tokens((segment.text, segment.style) for segment in segments)
            line.rstrip()
            console.print(line, soft_wrap=True)


def print_column_summary(console: Console, data: "Data") -> None:
    """Print how the columns of a tabular dataset were interpreted. Print nothing for other kinds of data."""
    if data.preparation.get("kind") != "table":
        return
    from p2pfl.data.tables.summary import summarize_table

    print_key_values(console, ((title, printable(text)) for title, text in summarize_table(data)), indent=2)


def print_key_values(console: Console, items: Iterable[tuple[str, Cell]], *, indent: int = 0) -> None:
    """Print a two-column list of bold labels and their values, which may wrap over several lines."""
    print_table(
        console, ("", text_column()), ((Text(name, style="bold"), value) for name, value in items), indent=indent
    )


@dataclass(frozen=True)
class _FilledColumn:
    layout: TableColumn
    title: Text
    cells: list[Text]

    @cached_property
    def full_width(self) -> int:
        """The width at which nothing wraps."""
        return _longest_line([self.title, *self.cells])

    @cached_property
    def min_width(self) -> int:
        """The smallest width at which no number, name or word is broken."""
        cell_width = _longest_line(self.cells)
        if self.layout.wraps:
            cell_width = min(cell_width, _MIN_TEXT_WIDTH)
        return max(cell_width, _longest_word([self.title, *self.cells]))


def _longest_line(texts: Iterable[Text]) -> int:
    return max((cell_len(line) for text in texts for line in text.plain.splitlines()), default=0)


def _longest_word(texts: Iterable[Text]) -> int:
    return max((cell_len(word) for text in texts for word in text.plain.split()), default=0)


def _min_width(columns: Sequence[_FilledColumn]) -> int:
    return sum(column.min_width + _COLUMN_GAP for column in columns) - _COLUMN_GAP


def _split_to_fit(columns: list[_FilledColumn], keys: int, width: int) -> list[list[_FilledColumn]]:
    """Return groups of columns that fit `width` if possible. Each has the key columns and at least one more."""
    parts = [columns[: keys + 1]]
    if _min_width(parts[0]) > width:  # the keys are too long, so every part would be too wide
        return [columns]
    for column in columns[keys + 1 :]:
        if _min_width([*parts[-1], column]) <= width:
            parts[-1].append(column)
        else:
            parts.append([*columns[:keys], column])
    return parts


def _build_table(columns: Sequence[_FilledColumn], width: int) -> Table:
    """Return the Rich table. If it is wider than `width`, the longest titles wrap first, and then the text columns."""
    has_titles = any(column.title for column in columns)
    table = Table(box=None, padding=(0, _COLUMN_GAP, 0, 0), pad_edge=False, show_header=has_titles)
    for column in columns:
        table.add_column(
            column.title,
            justify="right" if column.layout.align_right else "left",
            overflow="fold",
            min_width=column.min_width,
            width=None if column.layout.wraps else column.full_width,
        )

    # Narrow the columns that save the most width, until the table fits.
    excess = sum(column.full_width + _COLUMN_GAP for column in columns) - _COLUMN_GAP - width
    savings = [column.full_width - column.min_width for column in columns]
    for index in sorted(range(len(columns)), key=lambda index: -savings[index]):
        if excess > 0 and not columns[index].layout.wraps:
            table.columns[index].width = columns[index].min_width
            excess -= savings[index]

    for row in zip(*(column.cells for column in columns), strict=True):
        table.add_row(*row)
    return table
