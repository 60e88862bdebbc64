"""Converts the rows of a table to normalized text, regardless of which program wrote the file.

In normalized text, cells have no surrounding spaces or quotes, and every row has one cell per column. Empty rows, row
names, and columns with neither a name nor values are removed. `CELL_SEPARATOR` separates cells, `ROW_TERMINATOR` ends
each row including the header, and `NA_MARKER` marks a missing value written by R.
"""

import csv
import io
import re
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import chain, islice, pairwise
from typing import Final
from unicodedata import normalize

import numpy as np
import numpy.typing as npt

from p2pfl.data.tables.parsing.decoding import CELL_SEPARATOR, NA_MARKER, ROW_TERMINATOR, TABLE_EXTENSIONS, TableText
from p2pfl.data.tables.parsing.dialect import CsvDialect, detect_dialect, strip_trailing_empty
from p2pfl.data.tables.parsing.notes import Detail
from p2pfl.errors import DataError
from p2pfl.printable import format_names, pluralize
from p2pfl.specs.matching import find_name

MAX_COLUMNS: Final = 100_000

_SAMPLE_CHARS = 1 << 16  # number of characters used to detect the CSV dialect
_CHUNK_BYTES = 1 << 20
_WRITE_BATCH_ROWS = 1 << 14
MAX_COLUMNS_LISTED = 5  # maximum number of columns listed in a message


@dataclass(frozen=True, eq=False)
class NormalizedRows:
    """The rows of a table as normalized text.

    Attributes:
        text: The header and the rows as normalized text.
        separator: The cell separator of the original file.
        row_number_anchors: Pairs of (row index, row number in the file) for the first row and for each row that follows
            skipped rows.
        notes: Messages about content that was dropped or changed.
        stored_types: `TableText.stored_types` by column name.
        written: `text` before row names were dropped or numbers were reformatted.
        empty_rows: The row numbers of the rows whose cells are all empty. A blank line is not a row.
    """

    text: bytes
    separator: str
    row_number_anchors: Sequence[tuple[int, int]] = ((0, 2),)
    notes: tuple[str, ...] = ()
    stored_types: Mapping[str, str] = field(default_factory=dict)
    written: bytes = b""
    empty_rows: Sequence[int] = ()

    def file_row_number(self, row: int) -> int:
        """Convert a 0-based row index to the 1-based row number that a spreadsheet shows for the original file."""
        first, number = self.row_number_anchors[
            bisect_right(self.row_number_anchors, row, key=lambda jump: jump[0]) - 1
        ]
        return number + row - first

    def row_numbers(self) -> list[int]:
        """Return the row numbers of all rows below the header, including the empty ones."""
        return sorted([*map(self.file_row_number, range(len(self))), *self.empty_rows])

    def __getitem__(self, row: int) -> bytes:
        """Return a row as normalized text, which does not depend on how the file was saved."""
        text = self.text[self._ends[row] + 1 : self._ends[row + 1]]
        return text.replace(NA_MARKER.encode(), b"NA") if NA_MARKER.encode() in text else text

    @property
    def header(self) -> bytes:
        """The column names as normalized text."""
        return self.text[: self.text.index(ROW_TERMINATOR.encode())]

    def __len__(self) -> int:
        return len(self._ends) - 1

    def cells(self, row: int) -> list[str]:
        """Return the cells of a row."""
        return self[row].decode().split(CELL_SEPARATOR)

    def edited(self, skipped: Collection[int], edits: Mapping[int, Mapping[str, str]]) -> "NormalizedRows":
        """Return the table without the `skipped` rows, and with the cells of some columns replaced, by column index."""

        def edit(columns: list[Sequence[str]]) -> list[Sequence[str]]:
            for index, new in edits.items():
                columns[index] = [new.get(cell, cell) for cell in columns[index]]
            return columns

        bounds = pairwise([-1, *sorted(skipped), len(self)])
        body = b"".join(self.text[self._ends[start + 1] + 1 : self._ends[end] + 1] for start, end in bounds)
        return replace(self, text=self.text[: self._ends[0] + 1] + (transform_columns(body, edit) if edits else body))

    @cached_property
    def _ends(self) -> npt.NDArray[np.int64]:
        return np.flatnonzero(np.frombuffer(self.text, np.uint8) == ord(ROW_TERMINATOR))


def normalize_rows(
    name: str, text: TableText, keep: Collection[str] = (), header_row: int | None = None
) -> NormalizedRows:
    """Parse the text of a table file into normalized rows.

    Args:
        name: The file name, used in error messages.
        text: The content of the file.
        keep: The columns to retain. An unnamed first column of row names is dropped unless it is listed here as
            "Unnamed: 0".
        header_row: The 1-based row of the column names, 0 if there is none, or None to detect it.

    Raises:
        DataError: If there is no header, a row has more cells than the header, or a quote is never closed.
    """
    above = max(0, header_row - 1) if header_row else 0
    dialect = detect_dialect(_first_lines(text, above), allow_spaces=not name.lower().endswith(TABLE_EXTENSIONS))
    if header_row:
        dialect = replace(dialect, rows_above_header=above, title="")
    normalizer = _RowNormalizer(name, dialect, has_header=header_row != 0)
    normalizer.read(text.lines())
    if not normalizer.names:
        problem = (
            f"has no row {header_row}. Correct --header-row" if above else "is empty. Provide a table with a header row"
        )
        raise DataError(f"{name} {problem}.")
    names = normalizer.names
    notes = [*text.notes, *normalizer.notes()]
    dropped = {index for index in normalizer.unnamed_columns if index not in normalizer.unnamed_with_values}
    if (
        0 in normalizer.unnamed_with_values
        and len(names) > len(normalizer.unnamed_columns)
        and find_name(_default_column_name(0), keep) is None
    ):
        dropped.add(0)
        notes.append(
            "the first column has no name, so it was treated as row names and ignored. Name it to use it as an input."
        )
    cleaned = written = normalizer.text()
    if dropped:
        cleaned = transform_columns(cleaned, partial(_drop_columns, dropped))
    anchors = tuple(normalizer.row_number_anchors)
    stored_types = {names[index]: kind for index, kind in text.stored_types.items() if index < len(names)}
    return NormalizedRows(
        cleaned, dialect.separator, anchors, tuple(notes), stored_types, written, normalizer.empty_rows
    )


def transform_columns(text: bytes, transform: Callable[[list[Sequence[str]]], list[Sequence[str]]]) -> bytes:
    """Apply a function to the columns of normalized table text, processing the rows in chunks.

    The function `transform` receives and returns a list of columns, each a sequence of cells.
    """
    out, start = io.BytesIO(), 0
    while start < len(text):
        end = text.find(ROW_TERMINATOR.encode(), start + _CHUNK_BYTES) + 1 or len(text)
        rows = [row.split(CELL_SEPARATOR) for row in text[start:end].decode().split(ROW_TERMINATOR)[:-1]]
        columns = transform([*zip(*rows, strict=True)])
        out.write("".join(CELL_SEPARATOR.join(row) + ROW_TERMINATOR for row in zip(*columns, strict=True)).encode())
        start = end
    return out.getvalue()


class _RowNormalizer:
    """A parser that converts CSV lines to normalized text and records what it dropped or changed."""

    def __init__(self, name: str, dialect: CsvDialect, *, has_header: bool) -> None:
        self.names = [] if has_header else [f"column{index + 1}" for index in range(dialect.width)]
        self.unnamed_columns: list[int] = []  # indices of unnamed columns
        self.unnamed_with_values: set[int] = set()  # indices of unnamed columns that contain a value
        self.row_number_anchors: list[tuple[int, int]] = []
        self.empty_rows: list[int] = []
        self._file = name
        self._dialect = dialect
        self._stripped_columns: set[int] = set()  # indices of columns with spaces around their values
        self._out = io.BytesIO()

    def read(self, lines: Iterator[str]) -> None:
        """Parse all CSV lines into normalized text, or raise `DataError` if they are malformed."""
        if self._dialect.quotes_strings:
            lines = _mark_unquoted_na(lines, self._dialect.separator)
        sentinel = [
            f"{NA_MARKER}end"
        ]  # a sentinel that is parsed as a separate row unless an earlier quote is unclosed
        reader = csv.reader(chain(lines, sentinel), delimiter=self._dialect.separator, skipinitialspace=True)
        rows = [CELL_SEPARATOR.join(self.names)] if self.names else []
        count, last_row_number = 0, 0  # number of rows read, and the last row's number in the file
        try:
            for number, cells in enumerate(
                islice(reader, self._dialect.rows_above_header, None), self._dialect.rows_above_header + 1
            ):
                if cells and cells[-1].endswith(sentinel[0]):
                    if cells == sentinel:
                        break
                    raise DataError(
                        f"{self._file}: a quotation mark after row {last_row_number} is never closed. Close or remove "
                        "it."
                    )
                row = self._normalize_row(number, cells)
                if row is None:
                    continue
                rows.append(CELL_SEPARATOR.join(row))
                if row is not self.names:
                    if not count or number != last_row_number + 1:
                        self.row_number_anchors.append((count, number))
                    count += 1
                last_row_number = number
                if len(rows) >= _WRITE_BATCH_ROWS:
                    self._write(rows)
        except csv.Error as error:  # for example, an unterminated cell
            problem = f"{error}. Check for an unclosed quotation mark."
            raise DataError(f"cannot parse {self._file} after row {last_row_number}: {problem}") from error
        self._write(rows)
        self.row_number_anchors = self.row_number_anchors or [(0, 2)]

    def text(self) -> bytes:
        """Return the header and the rows as normalized text."""
        return self._out.getvalue()

    def notes(self) -> list[str]:
        """Return notes for the user about skipped titles, skipped empty rows and stripped spaces."""
        notes = []
        if self._dialect.title:
            notes.append(f"skipped the title {self._dialect.title!r} above the header row")
        if self.empty_rows:
            notes.append(f"skipped {pluralize(len(self.empty_rows), 'empty row')}")
        if stripped := [self.names[index] for index in sorted(self._stripped_columns - {*self.unnamed_columns})]:
            notes.append(
                f"removed spaces around the values in these columns: {format_names(stripped, MAX_COLUMNS_LISTED)}"
            )
        return [Detail(note) for note in notes]

    def _normalize_row(self, number: int, cells: list[str]) -> list[str] | None:
        """Strip a row's cells and pad the row to the width of the header, or return None if the row is empty.

        The first non-empty row is stored as the header.

        Raises:
            DataError: If the row has more cells than the header.
        """
        row = [*map(str.strip, cells)]
        if not any(row):
            if self.names and len(row) >= min(2, len(self.names)):
                self.empty_rows.append(number)
            return None
        if not self.names:
            if len(strip_trailing_empty(row)) > MAX_COLUMNS:
                raise DataError(
                    f"{self._file} has {len(strip_trailing_empty(row))} columns, but at most {MAX_COLUMNS} are "
                    "supported. Remove some columns."
                )
            self.names = [name or _default_column_name(index) for index, name in enumerate(row)]
            self.unnamed_columns = [index for index, name in enumerate(row) if not name]
            return self.names
        width = len(self.names)
        if len(row) != width:
            if any(row[width:]):
                raise DataError(self._too_many_cells_message(number, row))
            if self._dialect.separator == " " and len(row) < width - len(self.unnamed_columns):
                raise DataError(
                    f"{self._file}: row {number} has too few cells, and spaces as separators do not show which are "
                    "empty. Write NA in empty cells, or save the table as .csv."
                )
            row = row[:width] + [""] * (width - len(row))
        if row != cells:
            self._stripped_columns.update(index for index, cell in enumerate(cells[:width]) if cell != row[index])
        if self.unnamed_columns:
            self.unnamed_with_values.update(index for index in self.unnamed_columns if row[index])
        return row

    def _too_many_cells_message(self, number: int, row: Sequence[str]) -> str:
        names = len(self.names) - len(self.unnamed_columns)
        extra = next(cell for cell in row[len(self.names) :] if cell)
        return (
            f"{self._file}: row {number} has {len(strip_trailing_empty(row))} cells, but the header has only {names} "
            f"column names. The first extra cell is {extra!r}. Name every column (in R, write the file with "
            "col.names=NA), put quotes around values that contain the separator, or select the header with "
            "--header-row."
        )

    def _write(self, rows: list[str]) -> None:
        if rows:
            text = ROW_TERMINATOR.join(rows) + ROW_TERMINATOR
            # macOS may store a letter such as ö as two code points.
            self._out.write(text.encode() if text.isascii() else normalize("NFC", text).encode())
            rows.clear()


def _first_lines(text: TableText, start: int) -> list[str]:
    lines, characters = [], 0
    for line in islice(text.lines(), start, None):
        lines.append(line)
        characters += len(line)
        if characters > _SAMPLE_CHARS and len(lines) > 1:
            break
    return lines


def _default_column_name(index: int) -> str:
    return f"Unnamed: {index}"  # the name that pandas uses, and that stored models contain


def _mark_unquoted_na(lines: Iterable[str], separator: str) -> Iterator[str]:
    """Replace each unquoted NA with the missing-value marker, to distinguish it from the quoted string "NA"."""
    cell_char = rf"[^{re.escape(separator)}\r\n]"
    pattern = re.compile(rf'("(?:[^"]|"")*")|(?<!{cell_char})NA(?!{cell_char})')
    return (pattern.sub(lambda match: match[1] or NA_MARKER, line) if "NA" in line else line for line in lines)


def _drop_columns(indices: Collection[int], columns: list[Sequence[str]]) -> list[Sequence[str]]:
    return [column for index, column in enumerate(columns) if index not in indices]
