"""Reads a table file into typed columns, for `load_data` and all commands.

The format is detected from the file content. Ambiguous content is either rejected or reported in `TableFile.notes`.
"""

import io
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from csv import QUOTE_NONE
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from p2pfl.data.tables.parsing.cleaning import ColumnRoles, clean_column, match_replacements
from p2pfl.data.tables.parsing.decoding import (
    CELL_SEPARATOR,
    NA_MARKER,
    ROW_TERMINATOR,
    TableText,
    check_format,
    read_text,
)
from p2pfl.data.tables.parsing.layout import find_labeled_rows, find_summary_rows, find_text_rows
from p2pfl.data.tables.parsing.notes import DetailHint, OptionHint
from p2pfl.data.tables.parsing.numbers import (
    MISSING_MARKERS,
    DecimalSeparator,
    detect_number_format,
    infer_decimal_separator,
    normalize_numbers,
)
from p2pfl.data.tables.parsing.rows import MAX_COLUMNS_LISTED, NormalizedRows, normalize_rows, transform_columns
from p2pfl.errors import DataError
from p2pfl.printable import format_names, shell_quote
from p2pfl.specs.matching import find_name

if TYPE_CHECKING:  # importing pandas is slow, and `--help` does not need it
    import pandas as pd

_NUMBER_WITH_UNIT = re.compile(r"-?\d+(\.\d+)? ?[A-Za-z/]+")
_BOOLS = frozenset(("True", "TRUE", "true", "False", "FALSE", "false"))
_THREE_DIGITS = re.compile(r"[-+]?(?:\d{1,3}|[1-9]\d{0,2}\.\d{3})")  # 1.234 means 1234 with a decimal comma


@dataclass(frozen=True, eq=False)
class TableFile:
    """A table file that has been parsed into memory.

    Attributes:
        name: The file name.
        frame: The typed columns. Empty and infinite cells are NaN. The index is the position of each row in `rows`.
        rows: The rows of the file as normalized text.
        column_errors: An error message for each column that is numeric except for a few cells, or whose number format
            is ambiguous.
        notes: Messages about parsing decisions that the user may not expect.
        column_notes: Such messages about single columns, by column name.
    """

    name: str
    frame: "pd.DataFrame"
    rows: NormalizedRows
    column_errors: Mapping[str, str]
    notes: tuple[str, ...]
    column_notes: Mapping[str, tuple[str, ...]] = field(default_factory=dict)

    def cells(self, name: str) -> Sequence[str]:
        """Return the text of a column before any cleaning, with one cell for each row of `rows`."""
        header = _parse_frame(self.rows.header + ROW_TERMINATOR.encode(), [])
        column = _parse_frame(self.rows.text, [], [[*header.columns].index(name)], as_text=True)
        return column.iloc[:, 0].fillna("").tolist()

    def chunks(self, rows: int) -> "Iterator[pd.DataFrame]":
        """Yield the table as DataFrames of strings with at most `rows` rows each.

        The default missing-value markers of pandas become NaN in all columns.
        """
        import pandas as pd

        options = {**_read_csv_options([NA_MARKER]), "keep_default_na": True}
        with pd.read_csv(io.BytesIO(self.rows.text), dtype=str, chunksize=rows, **options) as chunks:
            yield from chunks

    def check_columns(self, names: Iterable[str], *, required: bool = False) -> None:
        """Raise `DataError` if any of the named columns has invalid or ambiguous numbers.

        Args:
            required: Whether the columns are required. If so, the message does not suggest excluding them.
        """
        for name in names:
            if name in self.column_errors:
                hint = "" if required else f" Alternatively, {ignore_column_hint(name)}."
                raise DataError(f"{self.name}: {self.column_errors[name]}{hint}")


def read_table(
    path: Path | TableText,
    *,
    keep: Collection[str] = (),
    string_columns: Collection[str] = (),
    number_columns: Collection[str] = (),
    sheet: str = "",
    header_row: int | None = None,
    target: str = "",
    classes: Collection[str] = (),
    replacements: Callable[[str], Mapping[str, str]] | None = None,
    cleans: bool = True,
    keeps_written: bool = False,
) -> TableFile:
    """Read a CSV, TSV, Excel or Parquet file into a table with typed columns.

    Args:
        path: The file, or the text of a DataFrame, whose rows are never skipped and are numbered from 0.
        keep: The columns to retain. An unnamed first column of row names is dropped unless it is listed here as
            "Unnamed: 0".
        string_columns: The columns whose cells stay text as written, including "042" and "None".
        number_columns: The columns that are known to be numeric, even if they look like codes or ordinal levels.
        sheet: The name or 1-based number of the Excel sheet. By default, the sheet is detected.
        header_row: The 1-based row of the column names, 0 if there is none, or None to detect it.
        target: The column to predict. It selects the sheet, and its missing-value markers are not classes.
        classes: The known classes of the target, which may include a marker such as "NA".
        replacements: A function that maps a column name to the replacements (old text to new text) for its cells.
        cleans: Whether to clean cells, skip the rows that are not samples, apply stored types and choose the best
            sheet. `TableFile.rows` is the same either way.
        keeps_written: Whether to retain `NormalizedRows.written`.

    Raises:
        DataError: If the file cannot be read or its structure is ambiguous.
    """
    is_file = isinstance(path, Path)
    if isinstance(path, TableText):
        rows = replace(normalize_rows("the DataFrame", path, keep, header_row=1), row_number_anchors=((0, 0),))
        path = Path("the DataFrame")
    else:
        check_format(path)
        wanted = [target, *keep] if cleans else None
        rows = normalize_rows(path.name, read_text(path, sheet, wanted), keep, header_row)
    if not keeps_written:
        rows = replace(rows, written=b"")  # a large file should not stay in memory twice
    if not cleans:
        return _parse_table(path.name, rows, string_columns, rows.file_row_number)

    # Clean the cells, without the rows of text such as repeated headers and footnotes.
    table = _parse_table(path.name, rows, (), rows.file_row_number)
    names = [*table.frame.columns]
    roles = ColumnRoles(
        numeric=_find_columns(number_columns, names),
        text=_find_columns(string_columns, names),
        stored_as={name: path.suffix.lower() for name, kind in rows.stored_types.items() if kind == "text"},
        target=find_name(target, names),
        classes=classes,
    )
    skipped = find_text_rows(path.name, rows, check_header=header_row is None) if is_file else {}
    cleaned = _clean_table(table, rows, skipped, roles, replacements)

    # Summary rows, such as totals, show only in the cleaned numbers. The table is then cleaned again without them.
    summary_rows = find_summary_rows(cleaned.frame)
    if replacements and not summary_rows:  # a spreadsheet includes missing-value codes in its sums
        summary_rows = find_summary_rows(_clean_table(table, rows, skipped, roles, None).frame)
    labels = {}
    for row, label, is_certain in find_labeled_rows(cleaned.frame.drop(index=[*summary_rows])):
        labels[row] = label
        if is_certain:
            summary_rows[row] = f"the {label!r}"
    if summary_rows and is_file:
        skipped |= summary_rows
        cleaned = _clean_table(table, rows, skipped, roles, replacements)

    notes = (*cleaned.notes, *_row_notes(rows, skipped, labels))
    column_notes = dict(cleaned.column_notes)
    for name, note in _header_notes(rows, names):
        column_notes[name] = (*column_notes.get(name, ()), note)
    return replace(cleaned, rows=table.rows, notes=notes, column_notes=column_notes)


def _row_notes(rows: NormalizedRows, skipped: Mapping[int, str], labels: Mapping[int, str]) -> Iterator[str]:
    """Yield notes about the rows that were kept despite a label such as "Total", and about the skipped rows."""
    doubtful = [f"{rows.file_row_number(row)} ({label!r})" for row, label in labels.items() if row not in skipped]
    if doubtful:
        listed = format_names(doubtful, MAX_COLUMNS_LISTED)
        yield f"row {listed} may summarize other rows. If so, delete it from the file, or it is used as a sample."
    for kind in dict.fromkeys(skipped.values()):
        numbers = [str(rows.file_row_number(row)) for row in skipped if skipped[row] == kind]
        yield f"skipped {kind} in row {format_names(numbers, MAX_COLUMNS_LISTED)}"


def _header_notes(rows: NormalizedRows, names: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield the name and a note for each column that is formatted as a percentage, or that was renamed."""
    for name, kind in rows.stored_types.items():
        if kind == "percent":
            hint = OptionHint(
                f"column {name!r} is formatted as a percentage, so 95% is read as 0.95. If the model or other peers "
                f"use 95, as for '95%' in a CSV file, add --factor {shell_quote(f'{name}=100')}."
            )
            yield name, hint
    written_names = rows.header.decode().lstrip("\ufeff").split(CELL_SEPARATOR)
    for written, name in zip(written_names, names, strict=True):
        if written != name:
            yield name, f"several columns are named {written!r}, so one of them was renamed to {name!r}"


def _find_columns(wanted: Collection[str], names: Sequence[str]) -> set[str | None]:
    exact = {*wanted} & {*names}
    return {*exact, *(find_name(name, names) for name in wanted if name not in exact)}


def _clean_table(
    table: TableFile,
    rows: NormalizedRows,
    skipped: Collection[int],
    roles: ColumnRoles,
    replacements: Callable[[str], Mapping[str, str]] | None,
) -> TableFile:
    """Parse a table again without the `skipped` rows and with cleaned cells, unless that would change nothing.

    Args:
        table: The result of parsing `rows` as they are.
    """
    changes = _find_changes(table.frame, rows, skipped, roles, replacements)
    frame = table.frame
    if skipped or changes.edits:
        kept = frame.index.delete([*skipped])
        edited = rows.edited(skipped, changes.edits)
        table = _parse_table(table.name, edited, changes.texts, lambda row: rows.file_row_number(kept[row]))
        frame = table.frame.set_axis(kept)
    frame = frame.copy()  # also merges the columns into blocks, which makes wide tables faster
    for name, cells in changes.texts.items():
        frame[name] = cells
    notes = changes.notes
    for name, examples in changes.examples.items():
        read = ", ".join(f"{cell!r} as {str(frame[name][row]).removesuffix('.0')}" for cell, row in examples.items())
        note = f"column {name!r}: read {read}, and so on. To change that, use --recode, --missing-code or --factor."
        has_only_unit = all(_NUMBER_WITH_UNIT.fullmatch(cell) for cell in examples)
        notes[name] = (DetailHint(note) if has_only_unit else OptionHint(note), *notes.get(name, ()))
    errors = {name: message for name, message in table.column_errors.items() if name not in changes.texts}
    return replace(table, frame=frame, column_errors=errors | changes.errors, column_notes=notes)


@dataclass
class _Changes:
    """What cleaning changes in a table. The keys are column names, except in `edits`.

    Attributes:
        edits: The new text of the cells that change, by column index.
        texts: The cells of the columns that stay text.
        examples: Some edited cells, each with the first row that contains it.
    """

    edits: dict[int, Mapping[str, str]] = field(default_factory=dict)
    texts: "dict[str, pd.Series[str]]" = field(default_factory=dict)
    examples: dict[str, dict[str, int]] = field(default_factory=dict)
    notes: dict[str, tuple[str, ...]] = field(default_factory=dict)
    errors: dict[str, str] = field(default_factory=dict)


def _find_changes(
    frame: "pd.DataFrame",
    rows: NormalizedRows,
    skipped: Collection[int],
    roles: ColumnRoles,
    replacements: Callable[[str], Mapping[str, str]] | None,
) -> _Changes:
    """Apply the user's replacements and `clean_column` to each column that they may change."""
    requested = {name: replacements(name) for name in frame.columns} if replacements else {}
    typed_as_text = {*roles.text, *roles.stored_as}
    inspected = []
    for index, (name, dtype) in enumerate(zip(frame.columns, frame.dtypes, strict=True)):
        if requested.get(name) or name in typed_as_text or dtype.kind == "O":
            inspected.append(index)

    changes = _Changes()
    for index, cells in _read_cells(rows, frame, inspected):
        # The user's replacements come first. A column that is already numeric needs no cleaning without them.
        name = frame.columns[index]
        replaced = match_replacements(cells, frame[name], requested[name]) if requested.get(name) else {}
        if replaced:
            cells = cells.map(lambda cell, new=replaced: new.get(cell, cell))
        elif frame[name].dtype.kind in "iuf" and name not in typed_as_text:
            continue

        cells = cells.drop(index=[*skipped])
        cleaning = clean_column(name, cells, roles)
        if cleaning.invalid_cell:
            row = rows.file_row_number(cells.index[cells == cleaning.invalid_cell][0])
            changes.errors[name] = f"row {row}: {cleaning.notes[0]}"
        elif cleaning.notes:
            changes.notes[name] = cleaning.notes
        if cleaning.examples:
            changes.examples[name] = {cell: cells.index[cells == cell][0] for cell in cleaning.examples}

        # Chain both steps, so that the edits map the cells as written to their final text.
        edits = dict(cleaning.edits)
        for old, new in replaced.items():
            edits[old] = cleaning.edits.get(new, new)
        if cleaning.is_text:
            changes.texts[name] = cells.mask(cells.isin(["", *cleaning.edits]))
        elif edits:
            changes.edits[index] = {**edits, NA_MARKER: edits.get("", NA_MARKER)}
    return changes


def _read_cells(
    rows: NormalizedRows, frame: "pd.DataFrame", indices: Sequence[int]
) -> "Iterator[tuple[int, pd.Series[str]]]":
    """Yield the index and the text of some columns, parsing only those whose text `frame` does not contain."""
    typed = [index for index in indices if not is_string_column(frame.iloc[:, index])]
    parsed = _parse_frame(rows.text, [], typed, as_text=True) if typed else frame
    for index in indices:
        name = frame.columns[index]
        yield index, (parsed if name in parsed else frame)[name].fillna("")


def _parse_table(
    file_name: str, rows: NormalizedRows, string_columns: Collection[str], row_number: Callable[[int], int]
) -> TableFile:
    """Infer the column types and number formats of normalized rows.

    Args:
        row_number: A function that maps the position of a row to its row number in the file.
    """
    frame = _parse_frame(rows.text, [])
    detector = _NumberFormatDetector(rows, frame, string_columns, row_number)
    decimals = detector.decimal_separators()
    notes = list(rows.notes)
    if any(decimals.values()):
        start = rows.text.index(ROW_TERMINATOR.encode()) + 1  # skip the header
        plain_numbers = transform_columns(rows.text[start:], partial(_normalize_number_columns, decimals))
        rows = replace(rows, text=rows.text[:start] + plain_numbers)
        for separator, role in ((",", "the decimal separator"), (".", "a thousands separator")):
            if names := [
                str(frame.columns[column_index])
                for column_index in detector.comma_columns
                if decimals.get(column_index) == separator
            ]:
                notes.append(f"commas were read as {role} in these columns: {format_names(names, MAX_COLUMNS_LISTED)}")
    if decimals:
        column_indices = sorted(decimals)
        reparsed = _parse_frame(rows.text, MISSING_MARKERS, column_indices)
        for column_index, name in zip(column_indices, reparsed.columns, strict=True):
            frame[frame.columns[column_index]] = reparsed[name]
    floats = frame.select_dtypes("float")
    for name in floats.columns[np.isinf(floats.to_numpy(np.float64)).any(axis=0)]:
        frame[name] = frame[name].mask(np.isinf(frame[name]))
    return TableFile(file_name, frame, rows, detector.column_errors, tuple(notes))


def ignore_column_hint(name: str) -> str:
    """Return the part of an error message that explains how to exclude a column with --ignore."""
    return f"exclude the column with --ignore {shell_quote(name)}"


class _NumberFormatDetector:
    """A detector for columns whose number format pandas misreads, such as numbers with a decimal comma."""

    def __init__(
        self,
        rows: NormalizedRows,
        frame: "pd.DataFrame",
        string_columns: Collection[str],
        row_number: Callable[[int], int],
    ) -> None:
        self.column_errors: dict[str, str] = {}
        self.comma_columns: list[int] = []  # indices of numeric columns that contain commas
        self._rows = rows
        self._row_number = row_number
        self._frame = frame
        self._to_reparse: dict[int, DecimalSeparator | None] = {}  # None if only missing-value markers prevent parsing
        self._ambiguous: dict[int, str] = {}  # an example cell from each ambiguous column
        self._known_separators: set[DecimalSeparator] = set()  # decimal separators known to occur in the file
        for column_index, (name, dtype) in enumerate(frame.dtypes.items()):
            if dtype.kind == "O" and name not in string_columns and is_string_column(frame[name]):
                self._inspect_string_column(column_index, str(name))
        for column_index, dtype in enumerate(frame.dtypes):
            if dtype.kind == "f" and (rows.separator != "," or "," in self._known_separators):
                self._inspect_float_column(column_index)

    def decimal_separators(self) -> Mapping[int, DecimalSeparator | None]:
        """Return the indices of the columns that must be parsed again, each mapped to its decimal separator.

        The separator is None if the numbers already have the plain format 1234.5.
        """
        for column_index, sample in self._ambiguous.items():
            decimal = infer_decimal_separator(sample, self._known_separators, self._rows.separator)
            if decimal is None:
                name = str(self._frame.columns[column_index])
                self.column_errors[name] = (
                    f"column {name!r} contains {sample!r}, which could mean {sample.replace(',', '.')} or "
                    f"{re.sub('[.,]', '', sample)}. Write the numbers without thousands separators."
                )
            elif decimal == "," or is_string_column(self._frame.iloc[:, column_index]):
                self._to_reparse[column_index] = decimal
        return self._to_reparse

    def _inspect_string_column(self, column_index: int, name: str) -> None:
        column = self._frame[name]
        cells = [cell for cell in column.dropna().tolist() if cell not in MISSING_MARKERS]
        if _BOOLS.issuperset(cells):
            self._to_reparse[column_index] = None
            return
        numbers = detect_number_format(cells)
        if numbers is None:
            return
        if numbers.invalid_cell:
            row = self._row_number(int((column == numbers.invalid_cell).to_numpy().argmax()))
            self.column_errors[name] = (
                f"column {name!r} is numeric, but row {row} contains {numbers.invalid_cell!r}. Correct that cell, "
                f"or add --missing-code {shell_quote(f'{name}={numbers.invalid_cell}')} if it means 'missing'."
            )
            return
        if "," in numbers.sample:
            self.comma_columns.append(column_index)
        if numbers.decimal is None:
            self._ambiguous[column_index] = numbers.sample
        else:
            self._to_reparse[column_index] = numbers.decimal if numbers.sample else None
            if "," in numbers.sample or "." in numbers.sample:
                self._known_separators.add(numbers.decimal)

    def _inspect_float_column(self, column_index: int) -> None:
        values = self._frame.iloc[:, column_index].to_numpy()
        values = values[np.isfinite(values)]
        if sample := self._find_ambiguous_cell(column_index, values):
            self._ambiguous[column_index] = sample
        elif (values % 1 != 0).any():
            self._known_separators.add(".")

    def _find_ambiguous_cell(self, column_index: int, values: npt.NDArray[np.float64]) -> str:
        """Return an example cell if the points in a column could be thousands separators, or an empty string.

        This is the case if all cells look like 1.234 or 567.
        """
        thousandths = values * 1000
        fractions = values % 1 != 0
        if (
            not fractions.any()
            or (np.abs(values) >= 1000).any()
            or (np.abs(values[fractions]) < 1).any()
            or (np.abs(thousandths - np.rint(thousandths)) > 1e-6).any()
        ):
            return ""
        cells = (
            _parse_frame(self._rows.text, MISSING_MARKERS, [column_index], as_text=True).iloc[:, 0].dropna().unique()
        )
        return next(cell for cell in cells if "." in cell) if all(map(_THREE_DIGITS.fullmatch, cells)) else ""


def is_string_column(column: "pd.Series[Any]") -> bool:
    """Return whether all non-empty cells of a column are strings."""
    import pandas as pd

    return pd.api.types.infer_dtype(column, skipna=True) == "string"


def _normalize_number_columns(
    decimals: Mapping[int, DecimalSeparator | None], columns: list[Sequence[str]]
) -> list[Sequence[str]]:
    for column_index, decimal in decimals.items():
        if decimal is not None:
            columns[column_index] = normalize_numbers(columns[column_index], decimal)
    return columns


def _parse_frame(
    text: bytes, na_values: Collection[str], column_indices: Sequence[int] | None = None, *, as_text: bool = False
) -> "pd.DataFrame":
    """Parse normalized table text into a DataFrame, letting pandas infer the column types.

    Args:
        na_values: Additional strings that denote a missing value.
        column_indices: The indices of the columns to read, or None for all columns.
    """
    import pandas as pd

    dtype = str if as_text else None
    options = {**_read_csv_options(["", NA_MARKER, *na_values]), "usecols": column_indices, "dtype": dtype}
    frame: pd.DataFrame = pd.read_csv(io.BytesIO(text), low_memory=False, **options)
    frame.columns = frame.columns.astype(str)
    return frame


def _read_csv_options(na_values: Sequence[str]) -> dict[str, Any]:
    """Return the `pandas.read_csv` arguments for parsing normalized table text."""
    return {
        "sep": CELL_SEPARATOR,
        "lineterminator": ROW_TERMINATOR,
        "quoting": QUOTE_NONE,
        "index_col": False,
        "skip_blank_lines": False,
        "keep_default_na": False,
        "na_values": na_values,
        "encoding": "utf-8",
    }
