"""Prints tables that fit a terminal of any width without breaking numbers or names across lines."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from rich.cells import cell_len
from rich.console import Console
from rich.text import Text

from p2pfl.cli.output.terminal import escape_text
from p2pfl.printable import escape_control_characters, printable

if TYPE_CHECKING:
    from p2pfl.data.examples import Data

_COLUMN_GAP = 2  # spaces between columns
_MIN_TEXT_WIDTH = 16  # minimum width of a column of wrapping text
_EMPTY_CELLS = {"", "–"}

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


def print_table(
    console: Console,
    columns: Iterable[str | TableColumn],
    rows: Iterable[Sequence[Cell]],
    *,
    keys: int = 0,
    indent: int = 0,
) -> list[str]:
    """Print a table that fits the width of the console, and return the titles of the columns that are shown.

    If the table is too wide, columns with the same value in every row are moved to a line below it. If it is still too
    wide, the table is split into several tables or printed as one block of lines per row. The header is omitted if no
    column has a title.

    Args:
        keys: The number of leading columns that identify a row and are repeated in every split table. With 0, a wide
            table is printed as blocks instead.
        indent: The number of spaces before each line.
    """
    normalized = (TableColumn(column) if isinstance(column, str) else column for column in columns)
    table = _Table(
        tuple(replace(column, title=escape_control_characters(column.title)) for column in normalized),
        [[escape_text(cell) for cell in row] for row in rows],  # escaped here, so that the widths include the escapes
    )
    width = console.width - indent
    constants: list[str] = []
    titles = [column.title for column in table.columns]
    filled_titles = table.filled_titles()
    if not table.fits(width):
        table, constants = table.without_constant_columns(max(1, keys))
    headings = [column.title for column in table.columns]
    if table.fits(width):
        lines = table.render_lines(console, width)
    elif keys and (parts := table.split_to_fit(keys, width)):
        lines = [line for part in parts for line in (Text(), *part.render_lines(console, width))][1:]
    else:
        lines = table.render_blocks(console, width)
        headings = []  # blocks name only the cells that have a value
    if constants:
        lines += [Text(), *Text(f"same in every row: {' · '.join(constants)}", style="dim").wrap(console, width)]
    for line in lines:
        line.rstrip()
        console.print(Text(" " * indent).append_text(line), soft_wrap=True)
    return [title for title in titles if title in headings or title in filled_titles]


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
class _Table:
    columns: tuple[TableColumn, ...]
    rows: list[list[Text]]

    def fits(self, width: int) -> bool:
        return sum(self._min_widths) + _COLUMN_GAP * (len(self.columns) - 1) <= width

    def filled_titles(self) -> list[str]:
        """Return the titles of the columns that have a value in any row."""
        return [
            column.title
            for index, column in enumerate(self.columns)
            if any(row[index].plain not in _EMPTY_CELLS for row in self.rows)
        ]

    def select_columns(self, indices: Sequence[int]) -> "_Table":
        """Return a table that contains only the columns at the given indices."""
        return _Table(
            tuple(self.columns[index] for index in indices), [[row[index] for index in indices] for row in self.rows]
        )

    def without_constant_columns(self, keys: int) -> "tuple[_Table, list[str]]":
        """Return the table without its constant columns, and a "title value" string for each removed column."""
        if len(self.rows) < 2:
            return self, []
        values = [{row[index].plain for row in self.rows} for index in range(len(self.columns))]
        retained = [index for index in range(len(self.columns)) if index < keys or len(values[index]) > 1]
        constants = [
            f"{column.title} {next(iter(values[index]))}"
            for index, column in enumerate(self.columns)
            if index not in retained and values[index] - _EMPTY_CELLS
        ]
        return self.select_columns(retained), constants

    def split_to_fit(self, keys: int, width: int) -> "list[_Table]":
        """Split the table into narrower tables that fit `width`, each of which repeats the key columns.

        Return an empty list if a single column does not fit next to the key columns.
        """
        key_indices, groups = list(range(keys)), [list(range(keys))]
        for index in range(keys, len(self.columns)):
            if self.select_columns([*groups[-1], index]).fits(width):
                groups[-1].append(index)
            elif self.select_columns([*key_indices, index]).fits(width):
                groups.append([*key_indices, index])
            else:
                return []
        return [self.select_columns(indices) for indices in groups if len(indices) > keys]

    def render_lines(self, console: Console, width: int) -> list[Text]:
        """Render the header and rows as lines with aligned columns."""
        widths = _distribute_width(self._min_widths, self._max_widths, width - _COLUMN_GAP * (len(self.columns) - 1))
        header = [Text(column.title, style="bold") for column in self.columns]
        lines: list[Text] = []
        for row in [header, *self.rows] if any(column.title for column in self.columns) else self.rows:
            wrapped = [
                cell.wrap(console, column_width, overflow="fold") if cell.plain else [Text()]
                for cell, column_width in zip(row, widths, strict=True)
            ]
            for index in range(max(map(len, wrapped))):
                parts = [cell[index] if index < len(cell) else Text() for cell in wrapped]
                lines.append(_join_cells(parts, widths, [column.align_right for column in self.columns]))
        return lines

    def render_blocks(self, console: Console, width: int) -> list[Text]:
        """Render each row as a block: its first cell as a heading, then one line per remaining non-empty cell."""
        title_width = max((cell_len(column.title) for column in self.columns[1:]), default=0)
        lines: list[Text] = []
        for row in self.rows:
            lines += [Text(), Text(style="bold").append_text(row[0])]
            for column, cell in zip(self.columns[1:], row[1:], strict=True):
                if cell.plain in _EMPTY_CELLS:
                    continue
                prefix = Text(f"  {column.title:<{title_width}}  " if title_width else "  ")
                available_width = max(width - len(prefix), _longest_word(cell)) if column.wraps else _longest_line(cell)
                for line in cell.wrap(console, available_width):
                    lines.append(prefix.copy().append_text(line))
                    prefix = Text(" " * len(prefix))
        return lines[1:]

    @property
    def _min_widths(self) -> list[int]:
        """The minimum width of each column at which no number, name or word is broken."""
        widths = []
        for index, column in enumerate(self.columns):
            cells = [row[index] for row in self.rows]
            if column.wraps:
                cell_width = max([min(_MIN_TEXT_WIDTH, _longest_line(cell)) for cell in cells], default=0)
                cell_width = max([cell_width, *map(_longest_word, cells)])
            else:
                cell_width = max(map(_longest_line, cells), default=0)
            widths.append(max(cell_width, _longest_word(Text(column.title))))
        return widths

    @property
    def _max_widths(self) -> list[int]:
        """The width that each column needs to avoid any wrapping."""
        return [
            max([cell_len(column.title), *(_longest_line(row[index]) for row in self.rows)])
            for index, column in enumerate(self.columns)
        ]


def _longest_line(cell: Text) -> int:
    return max(map(cell_len, cell.plain.splitlines()), default=0)


def _longest_word(cell: Text) -> int:
    return max(map(cell_len, cell.plain.split()), default=0)


def _distribute_width(min_widths: Sequence[int], max_widths: Sequence[int], width: int) -> list[int]:
    """Distribute `width` among the columns within their minimum and maximum widths, widening the narrowest first."""
    widths = list(min_widths)
    for _ in range(width - sum(min_widths)):
        growing = [index for index, column_width in enumerate(widths) if column_width < max_widths[index]]
        if not growing:
            break
        widths[min(growing, key=lambda index: widths[index])] += 1
    return widths


def _join_cells(parts: Sequence[Text], widths: Sequence[int], align_right: Sequence[bool]) -> Text:
    line = Text()
    for index, (part, column_width) in enumerate(zip(parts, widths, strict=True)):
        space = " " * (column_width - cell_len(part.plain))
        if index > 0:
            line.append(" " * _COLUMN_GAP)
        if align_right[index]:
            line.append(space).append_text(part)
        else:
            line.append_text(part).append(space)
    return line
