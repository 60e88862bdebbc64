"""Reads a table file as text, decompressing it or converting it from Excel or Parquet if necessary."""

import csv
import gzip
import io
import re
import zipfile
import zlib
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, time
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from xml.etree import ElementTree

from p2pfl.data.libsvm.files import find_libsvm_file
from p2pfl.data.tables.parsing.notes import OptionHint
from p2pfl.errors import DataError, suppress_warnings
from p2pfl.printable import format_names, without_period
from p2pfl.runtime.input_paths import input_path
from p2pfl.specs.matching import find_name, match_key, unused_name
from p2pfl.storage.files.memory_files import read_content
from p2pfl.text_files import TextDecodeError, decode

if TYPE_CHECKING:
    import pandas as pd

TABLE_EXTENSIONS: Final = (".csv", ".tsv", ".csv.gz", ".tsv.gz", ".xlsx", ".parquet")
MAX_BYTES: Final = 1 << 30  # maximum uncompressed file size: about 15 million rows of ten columns
# Control characters of normalized text (see `rows`), which are never part of a cell.
CELL_SEPARATOR = "\x1f"
ROW_TERMINATOR = "\x1e"
NA_MARKER = "\x1a"

_PLAIN_EXTENSIONS = (".dat", ".data", ".tab")  # tables whose cells may also be separated by spaces
# Formats that cannot be read, each with its file extensions and a pattern for its first bytes.
_OTHER_FORMATS = (
    ("a legacy or password-protected Excel file", (".xls",), rb"\xd0\xcf\x11\xe0"),
    ("an OpenDocument spreadsheet", (".ods",), rb"PK.{28}mimetypeapplication/vnd.oasis"),
    ("a binary Excel workbook", (".xlsb",), None),
    ("an Apple Numbers spreadsheet", (".numbers",), None),
    ("an SPSS file", (".sav", ".zsav", ".por"), rb"\$FL[23]"),
    ("a Stata file", (".dta",), rb"<stata_dta>"),
    ("a SAS file", (".sas7bdat", ".xpt"), None),
    ("an R data file", (".rds", ".rdata", ".rda"), None),
    ("a JSON file", (".json", ".jsonl", ".ndjson"), rb'\s*\[?\s*\{\s*"'),
    ("a Feather file", (".feather", ".arrow"), rb"ARROW1\0"),
    ("an HDF5 or MATLAB file", (".h5", ".hdf5", ".mat"), rb"\x89HDF"),
    ("a database", (".db", ".sqlite", ".mdb", ".accdb", ".dbf"), rb"SQLite format"),
    ("a Python pickle", (".pkl", ".pickle"), None),
    ("a Weka file", (".arff",), None),
    ("a PDF or Word document", (".pdf", ".doc", ".docx"), rb"%PDF-"),
    ("an HTML or XML file", (".html", ".htm", ".xml"), rb"(?i)(\xef\xbb\xbf)?\s*<(!doctype|html|table|meta|\?xml)"),
    ("an archive that must be unpacked", (".zip", ".7z", ".rar", ".tar", ".bz2", ".xz"), None),
)
_MAX_SHEET_LIST_BYTES = 1 << 24
_FORMAT_SAMPLE_ROWS = 100  # number of Excel rows whose number formats are inspected
_WINDOWS_1252_NOTE = (
    "the file is not valid UTF-8 and was read as Windows-1252. If characters look wrong, save it as UTF-8."
)


@dataclass(frozen=True, eq=False)
class TableText:
    """The content of a table file in UTF-8, and notes for the user about how it was read.

    `stored_types` contains the indices of the columns that an Excel or Parquet file stores as "text" or "percent".
    """

    data: bytes
    notes: tuple[str, ...] = ()
    stored_types: Mapping[int, str] = field(default_factory=dict)

    @classmethod
    def of_frame(cls, frame: "pd.DataFrame") -> "TableText":
        """Convert a DataFrame to CSV, with its index if that is named. An added column keeps every row non-empty."""
        frame = _with_named_index(frame).assign(**{unused_name("(position)", frame): range(len(frame))})
        return cls(frame.to_csv(index=False, lineterminator="\r\n").encode(errors="replace"))

    def lines(self) -> Iterator[str]:
        """Yield the decoded lines, including their line endings."""
        lines = io.TextIOWrapper(io.BytesIO(self.data), "utf-8", newline="")
        if not any(mark.encode() in self.data for mark in (CELL_SEPARATOR, ROW_TERMINATOR, NA_MARKER)):
            return iter(lines)
        spaces = str.maketrans(dict.fromkeys((CELL_SEPARATOR, ROW_TERMINATOR, NA_MARKER), " "))
        return (line.translate(spaces) for line in lines)


def is_table(name: str | Path, target: object = None) -> bool:
    """Return whether a file is read as a table.

    Args:
        target: The column to predict, or any true value if a table is expected. A .txt file is then a table, too, and
            so is a file in an unsupported format, for which reading explains how to convert it.
    """
    others = (".txt", ".txt.gz", ".xlsm", *(suffix for _, suffixes, _ in _OTHER_FORMATS for suffix in suffixes))
    text = str(name).lower()
    if text.endswith((*_PLAIN_EXTENSIONS, *(others if target else ()))):
        if re.search(r":\w+=", text) or input_path(name).is_dir():  # such as :vocabulary=words.txt
            return False
        return bool(target) or not find_libsvm_file(name)
    return text.endswith(TABLE_EXTENSIONS)


def check_format(path: Path) -> None:
    """Raise `DataError` if the content or else the extension of a file shows a table format that cannot be read."""
    head = b""
    if path.is_file():  # a pipe can be read only once
        with suppress(OSError), path.open("rb") as file:  # reading the table reports the error
            head = file.read(256)
    kinds = [kind for kind, _, start in _OTHER_FORMATS if start and re.match(start, head, re.DOTALL)]
    if head.startswith(b"PAR1\x15") and path.suffix.lower() != ".parquet":
        raise DataError(f"{path.name} is a Parquet file. Rename it to end in .parquet.")
    if kinds := kinds or [kind for kind, suffixes, _ in _OTHER_FORMATS if path.suffix.lower() in suffixes]:
        raise DataError(
            f"{path.name} is {kinds[0]}, which p2pfl cannot read. Export the table as .csv, for example with 'Save as' "
            "in the program that opens the file, or with to_csv in pandas."
        )


def read_text(path: Path, sheet: str = "", wanted: Collection[str] | None = None) -> TableText:
    """Read a table file, decompress or convert it to CSV if necessary, and decode it.

    Args:
        sheet: The name or 1-based number of the Excel sheet to read.
        wanted: Without `sheet`, the visible sheet with most of these columns is read. None selects the first sheet
            that contains a table, even if it is hidden.

    Raises:
        DataError: If the file cannot be read, is too large, or is not text.
    """
    notes: list[str] = []
    data, stored_types = _read_uncompressed(path, notes, sheet, wanted)
    try:
        text, encoding = decode(data)
    except TextDecodeError as error:
        raise DataError(f"{path.name}: {error}") from error
    if encoding == "cp1252":
        notes.append(_WINDOWS_1252_NOTE)
    return TableText(text.encode(), tuple(notes), stored_types)


def _read_uncompressed(
    path: Path, notes: list[str], sheet: str, wanted: Collection[str] | None
) -> tuple[bytes, Mapping[int, str]]:
    extension = path.suffix.lower()
    if sheet and extension not in (".xlsx", ".xlsm"):
        notes.append(f"the sheet {sheet!r} (--sheet) has no effect, because the file is not an Excel workbook")
    try:
        if path.stat().st_size > MAX_BYTES:
            raise _too_large_error(path.name)
        if extension in (".xlsx", ".xlsm", ".parquet"):
            return _parquet_to_csv(path) if extension == ".parquet" else _excel_to_csv(path, notes, sheet, wanted)
        data = read_content(path)
        if data.startswith(b"\x1f\x8b"):
            with gzip.open(io.BytesIO(data)) as file:
                data = file.read(MAX_BYTES + 1)
    except (OSError, EOFError, zlib.error, zipfile.BadZipFile) as error:
        reason = getattr(error, "strerror", None) or str(error).rstrip(".")
        if isinstance(error, zipfile.BadZipFile):
            reason = (
                "the file is corrupt or is not an Excel workbook. Export it again, or rename it if it is a .csv file"
            )
        elif isinstance(error, (EOFError, zlib.error)):
            reason = "the compressed file is incomplete or corrupt. Copy or export it again"
        raise DataError(f"cannot read {path}: {reason}") from error
    if len(data) > MAX_BYTES:
        raise _too_large_error(path.name)
    if data.startswith(b"PK\x03\x04"):
        raise DataError(
            f"{path.name} is a ZIP archive or an Excel workbook, not a text file. Save it as .csv or, if it is an "
            ".xlsx workbook, rename it to end in .xlsx."
        )
    return data, {}


def _too_large_error(name: str) -> DataError:
    return DataError(f"{name} exceeds the size limit of {MAX_BYTES >> 30} GiB. Split it into smaller files.")


def _excel_to_csv(
    path: Path, notes: list[str], name: str, wanted: Collection[str] | None
) -> tuple[bytes, Mapping[int, str]]:
    """Convert the best Excel worksheet that contains a table to CSV, and also return its stored types."""
    try:
        from openpyxl import load_workbook
    except ImportError as error:
        raise _missing_dependency_error(path, error) from error
    with zipfile.ZipFile(path) as archive:
        if sum(entry.file_size for entry in archive.infolist()) > MAX_BYTES:
            raise _too_large_error(path.name)
    text = b""
    sheet_title = ""
    stored_types: dict[int, str] = {}
    try:
        with suppress_warnings():  # openpyxl warns about styles and extensions, which are not used here
            book = load_workbook(path, read_only=True, data_only=True)
            for sheet in _candidate_sheets(path, book.worksheets, name, wanted):
                sheet_csv, has_table, sheet_stored_types = _sheet_to_csv(sheet)
                if has_table or not text.strip(b',"\n'):
                    text = sheet_csv
                    sheet_title = sheet.title
                    stored_types = sheet_stored_types
                if has_table:
                    break
            if not name and (others := [repr(sheet.title) for sheet in book.worksheets if sheet.title != sheet_title]):
                notes.append(
                    OptionHint(
                        f"the workbook has {len(book.worksheets)} sheets, and only the sheet {sheet_title!r} was read. "
                        f"To read {format_names(others, conjunction='or')} instead, add --sheet NAME."
                    )
                )
            book.close()
    except (ValueError, LookupError, TypeError, AttributeError, SyntaxError) as error:  # corrupt XML raises SyntaxError
        raise DataError(
            f"cannot read {path} as an Excel workbook: {without_period(error)}. Save the table as .csv."
        ) from error
    return text, stored_types


def sheet_names(path: Path) -> list[str]:
    """Return the names of the sheets of an Excel workbook, or an empty list for any other file."""
    with suppress(OSError, KeyError, SyntaxError, zlib.error, zipfile.BadZipFile), zipfile.ZipFile(path) as archive:
        book = ElementTree.fromstring(archive.open("xl/workbook.xml").read(_MAX_SHEET_LIST_BYTES))
        return [sheet.get("name", "") for sheet in book.iterfind(".//{*}sheet")]
    return []


def _candidate_sheets(path: Path, sheets: list[Any], name: str, wanted: Collection[str] | None) -> list[Any]:
    """Return the worksheets that may be read, best first.

    Args:
        name: The title or 1-based number of the only sheet to return, or "" to choose.
        wanted: The column names by which the visible sheets are ranked. With None, all sheets keep their order.
    """
    for sheet in sheets:
        sheet.reset_dimensions()  # some programs store incorrect dimensions
    if name:
        by_name = {str(number): sheet for number, sheet in enumerate(sheets, 1)}
        by_name |= {sheet.title: sheet for sheet in sheets}
        if (found := find_name(name, by_name)) is None:
            titles = format_names([repr(sheet.title) for sheet in sheets])
            raise DataError(f"{path.name} has no sheet {name!r}. Set --sheet to one of {titles}.")
        return [by_name[found]]
    if wanted is None:
        return sheets

    def count_wanted(sheet: Any) -> int:
        """Count the wanted names in the header, which is the first of the widest rows. A codebook lists them below."""
        rows = ([cell for cell in row if cell is not None] for row in islice(sheet.iter_rows(values_only=True), 20))
        header = max(rows, key=len, default=[])
        header_keys = {match_key(str(cell)) for cell in header}
        return len(header_keys.intersection(map(match_key, wanted)))

    visible = [sheet for sheet in sheets if sheet.sheet_state == "visible"]
    return sorted(visible, key=count_wanted, reverse=True)


def _sheet_to_csv(sheet: Any) -> tuple[bytes, bool, dict[int, str]]:
    """Return a worksheet as CSV, whether it has two rows with multiple non-empty cells, and its stored types."""
    multi_cell_rows = 0
    cell_types: set[tuple[int, type]] = set()
    out = io.StringIO(newline="")
    writer = csv.writer(out, lineterminator="\n")
    for row in sheet.iter_rows(values_only=True):
        writer.writerow([cell.date() if _is_midnight(cell) else cell for cell in row])
        if multi_cell_rows < 2 and len(row) - row.count(None) > 1:
            multi_cell_rows += 1
        cell_types.update(enumerate(map(type, row)))
    typed = {column for column, kind in cell_types if kind not in (str, type(None))}
    stored_types = {column: "text" for column, _ in cell_types if column not in typed}
    for cell in chain.from_iterable(islice(sheet.iter_rows(), _FORMAT_SAMPLE_ROWS)):
        if isinstance(cell.value, (int, float)) and "%" in re.sub(r'".*?"|\\.', "", cell.number_format):
            stored_types[cell.column - 1] = "percent"
    return out.getvalue().encode(), multi_cell_rows > 1, stored_types


def _is_midnight(cell: object) -> bool:
    return isinstance(cell, datetime) and cell.time() == time()


def _parquet_to_csv(path: Path) -> tuple[bytes, Mapping[int, str]]:
    """Convert a Parquet file to CSV, including the index if it is named, and also return its stored types."""
    try:
        from pyarrow import ArrowException
        from pyarrow.parquet import read_metadata
    except ImportError as error:
        raise _missing_dependency_error(path, error) from error
    import pandas as pd

    try:
        meta = read_metadata(path)
        if 2 * meta.num_rows * meta.num_columns > MAX_BYTES:  # a cell takes at least one character and a comma
            raise _too_large_error(path.name)
        frame = pd.read_parquet(path, engine="pyarrow", dtype_backend="numpy_nullable")  # integers stay integers
    except (ArrowException, ValueError) as error:
        reason = without_period(str(error).splitlines()[0])
        raise DataError(f"cannot read {path} as a Parquet file: {reason}. Copy or export it again.") from error
    frame = _with_named_index(frame)
    stored = (meta.schema.to_arrow_schema().pandas_metadata or {}).get("columns", [])
    categories = {column["name"] for column in stored if column["pandas_type"] == "categorical"}
    stored_types = {
        index: "text"
        for index, (name, dtype) in enumerate(frame.dtypes.items())
        if name in categories or dtype in ("string", "category")
    }
    return frame.to_csv(index=False, lineterminator="\n").encode(), stored_types


def frame_as_csv(frame: "pd.DataFrame") -> bytes:
    """Return a DataFrame as the content of a file that only the table reader is to open."""
    return _with_named_index(frame).to_csv(index=False, lineterminator="\r\n").encode(errors="replace")


def _with_named_index(frame: "pd.DataFrame") -> "pd.DataFrame":
    """Return a DataFrame with the levels of its index as columns, if they are named."""
    if copies := [name for name in frame.index.names if name in frame.columns]:
        frame = frame.reset_index(copies, drop=True)
    return frame.reset_index() if any(name is not None for name in frame.index.names) else frame


def _missing_dependency_error(path: Path, error: ImportError) -> DataError:
    return DataError(
        f'reading {path.name} requires the package {error.name}, which is not installed. Run pip install ".[tables]" '
        "in the p2pfl source folder, or save the table as .csv."
    )
