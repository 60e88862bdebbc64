"""Reads a table file according to its schema: renames, recodes and converts the columns, and assigns their roles."""

from collections import Counter
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from msgspec.structs import replace

from p2pfl.data.tables.declarations.column import Column
from p2pfl.data.tables.declarations.declared_preprocessing import resolve_preparation
from p2pfl.data.tables.declarations.reading_rules import ReadingRules, column_rules
from p2pfl.data.tables.declarations.schema_file import (
    ColumnOption,
    TableSchema,
    cell_replacements,
    column_options,
    decode_table_schema,
    with_column_option,
    with_file_options,
)
from p2pfl.data.tables.declarations.specification import TablePreprocessing
from p2pfl.data.tables.interpreting.codes import has_code_name, is_clinical_code, without_float_suffix
from p2pfl.data.tables.interpreting.column_types import (
    column_kind,
    is_boolean_column,
    is_categorical,
    is_date_column,
    is_id_name,
    merge_spellings,
)
from p2pfl.data.tables.interpreting.missing_codes import CodeCounts, empty_missing_codes, unclear_codes_error
from p2pfl.data.tables.interpreting.personal import find_group_column, is_person_id
from p2pfl.data.tables.interpreting.times import date_orders, parse_days
from p2pfl.data.tables.parsing.cleaning import MAX_CATEGORIES
from p2pfl.data.tables.parsing.decoding import CELL_SEPARATOR, TableText, is_table
from p2pfl.data.tables.parsing.files import TableFile, read_table
from p2pfl.data.tables.parsing.notes import OptionHint, plain_notes
from p2pfl.data.tables.parsing.numbers import is_number
from p2pfl.data.tables.parsing.rows import NormalizedRows
from p2pfl.errors import DataError
from p2pfl.migrations.table_reading import (
    CURRENT_READING,
    ReadingVersion,
)
from p2pfl.printable import format_names, shell_quote
from p2pfl.recipe.read_options import ReadOptions
from p2pfl.specs import did_you_mean_suffix, split_names
from p2pfl.specs.matching import find_name, match_key, unused_name
from p2pfl.types import Missing

if TYPE_CHECKING:
    import pandas as pd

_MAX_COLUMNS_LISTED = 20


@dataclass(frozen=True, eq=False)
class Table:
    """A table that has been read according to a schema.

    Attributes:
        file: The file as it was parsed.
        frame: The converted columns of the file, with the names that the network uses.
        schema: The schema with one entry for each column of `frame`, in the same order.
        encoding: The scales, categories and classes that a declaration or a saved model has fixed, if any.
        ignored: The columns that are excluded. Their cells do not affect the split by content.
        typed_notes: Messages about the file and about the columns in use. Each may be an `OptionHint`.
        dates: The input columns that were converted to days since 1970.
        numeral_codes: The columns that contain only numbers, but were read as text because they hold codes.
        rules: The rules for reading further tables in the same way.
        noted_id: The ID column with repeated values that `notes` reports, if any.
        spare_texts: The columns that `auto` ignores unless another member uses them.
        missing_codes: The outlying codes that were read as empty cells, although the user has not declared them.
        unclear_codes: The outlying codes that may be real values, and are still in `frame`. See `check_codes`.
    """

    file: TableFile
    frame: "pd.DataFrame"
    schema: TableSchema
    encoding: TablePreprocessing | None
    ignored: frozenset[str]
    typed_notes: tuple[str, ...]
    dates: tuple[str, ...] = ()
    numeral_codes: tuple[str, ...] = ()
    rules: ReadingRules = field(default_factory=ReadingRules)
    noted_id: str | None = None
    spare_texts: tuple[str, ...] = ()
    missing_codes: CodeCounts = field(default_factory=dict)
    unclear_codes: CodeCounts = field(default_factory=dict)

    @property
    def notes(self) -> tuple[str, ...]:
        """The messages of `typed_notes` as plain strings."""
        return plain_notes(self.typed_notes)

    def count_empty(self, name: str) -> int:
        """Return the number of empty cells in a column, without those that held one of `missing_codes`."""
        return int(self.frame[name].isna().sum()) - sum(self.missing_codes.get(name, {}).values())

    def missing_policy(self, names: Iterable[str]) -> Missing:
        """Return the policy for the empty cells of some columns. `missing_codes` alone are never refused."""
        if self.schema.missing == "refuse" and self.missing_codes and not any(map(self.count_empty, names)):
            return "mean"
        return self.schema.missing

    def time_cells(self, name: str) -> "pd.Series[Any]":
        """Return the cells of a column as they were parsed, before dates or units were converted."""
        return self.file.frame[next(column.file_name for column in self.schema.columns if column.name == name)]

    def marker_hint(self, names: Sequence[str]) -> str:
        """Return a sentence that names the texts, such as "NA", that were read as missing in some columns, if any."""
        markers: dict[str, None] = {}
        for column in [column for column in self.schema.columns if column.name in names][:_MAX_COLUMNS_LISTED]:
            cells = self.file.cells(column.file_name)
            markers |= {
                repr(cells[row]): None for row in self.frame.index[self.frame[column.name].isna()] if cells[row]
            }
        return f" Cells with {format_names([*markers], conjunction='or')} count as empty." if markers else ""

    def identifying_cells(self) -> Iterator[tuple[int, dict[str, str]]]:
        """Yield the number of every row, with its cells as written in the ID columns and those that are not inputs.

        Without such columns, the cell is the row number. The table must have been read with an `encoding`.
        """
        rows = NormalizedRows(self.file.rows.written, "", self.file.rows.row_number_anchors)
        inputs = {each.file_name for each in self.schema.columns if each.role == "input" and not is_id_name(each.name)}
        kept: dict[str, int] = {}  # the position in the file of each column to yield
        for index, name in enumerate(rows.header.decode().split(CELL_SEPARATOR)):
            is_blank = name.startswith("Unnamed: ") and not any(rows.cells(row)[index] for row in range(len(rows)))
            if name not in inputs and not is_blank:
                kept[unused_name(name, kept)] = index

        by_number = {rows.file_row_number(row): row for row in range(len(rows))}
        for number in self.file.rows.row_numbers():
            cells = rows.cells(by_number[number]) if number in by_number else None
            if not kept:
                yield number, {"row": str(number)}
            elif cells:
                yield number, {name: cells[index] for name, index in kept.items()}
            else:
                yield number, dict.fromkeys(kept, "")

    def check_numbers(self, names: Sequence[str], *, required: bool = False) -> None:
        """Raise `DataError` if a named column has invalid or ambiguous numbers. See `TableFile.check_columns`."""
        wanted = set(names)
        sources = (
            column.file_name for column in self.schema.columns if column.name in wanted and not column.categories
        )
        self.file.check_columns(sources, required=required)

    def check_codes(self, names: Container[str], missing: Missing | None = "mean") -> None:
        """Raise `DataError` if a named column has an outlying value that is either a code for "missing" or real.

        Args:
            missing: The policy to suggest if the table has none.
        """
        if codes := {name: counts for name, counts in self.unclear_codes.items() if name in names}:
            policy = missing if self.schema.missing == "refuse" else None
            raise unclear_codes_error(self.file.name, codes, self.missing_codes, policy)


def reads_as_table(name: str | Path, options: ReadOptions) -> bool:
    """Return whether a dataset is a table. A .txt file is one if the options contain a target or a table schema."""
    if is_table(name, options.get("target")):
        return True
    preparation = resolve_preparation(options.get("preparation")) if is_table(name, target=True) else None
    return preparation is not None and preparation.get("kind", "table") == "table"


def read_with_schema(
    path: Path | TableText,
    options: ReadOptions,
    encoding: TablePreprocessing | None = None,
    *,
    detect_group: bool = False,
    detect_codes: bool = False,
    private: bool = False,
    version: ReadingVersion = CURRENT_READING,
) -> Table:
    """Read a table file with the schema that results from its `preparation` and the other options.

    Args:
        encoding: The preprocessing of a saved model. It replaces any that `preparation` declares.
        detect_group: Whether an ID column with repeated values may become the group.
        detect_codes: Whether clinical codes that look like numbers are read as text, as they always are for `auto`.
        private: Whether the reading of a row must not depend on other rows, as differential privacy requires.
        version: The rules that a stored run, model or dataset was read by.

    Raises:
        DataError: If the file or schema is invalid, or an option names a column that the file lacks.
    """
    # Combine the declared schema, the options and the encoding.
    is_auto = options.get("auto_encoding", False)
    schema = decode_table_schema(resolve_preparation(options.get("preparation")) or {})
    uses_all = encoding is not None or (is_auto and schema.encoding() is None)
    schema = schema.with_role("auto", "input" if uses_all else "ignored")
    required = [] if encoding else _required_columns(schema)  # a saved model checks for its own inputs
    is_saved = encoding is not None
    encoding = encoding or schema.encoding()
    schema, flags = _with_options(path, schema, options, version)
    if encoding is not None:
        schema = _with_encoded_target(schema, encoding)

    # Parse the file, and give each of its columns a name and a role.
    file = read_file(path, schema, encoding, version)
    notes = list(file.notes)
    columns = _match_columns(file, schema, encoding)
    columns, ignored = _apply_named_columns(file, columns, [*flags, *required], options, notes)

    # Clinical codes may look like numbers. They are parsed again as text, or else get a note.
    codes: list[Column] = []
    if encoding is None and version.cleans_cells and version.knows_code_systems:
        codes = _find_clinical_codes(file, columns)
    numerals = [column.name for column in codes if column_kind(file.frame[column.file_name]) == "number"]
    if not is_auto and detect_codes and version.applies_corrections:
        notes += map(_code_as_category_note, numerals)
    elif not is_auto:
        notes += map(_code_as_number_note, numerals)
        codes, numerals = [], []
    if codes:
        file = read_file(path, schema, encoding, version, [column.file_name for column in codes])
    frame = file.frame.set_axis([column.name for column in columns], axis=1)
    code_names = [column.name for column in codes] if encoding is None else encoding.text_code_columns
    for name in frame.columns.intersection([*code_names]):
        frame[name] = without_float_suffix(name, frame[name])

    # An ID column with repeated values may become the group.
    noted_id = None
    if detect_group and version.detects_groups and schema.detect_group:
        noted_id = _find_group(frame, columns, code_names, encoding)
    if noted_id is not None:
        columns = _with_detected_group(frame, columns, noted_id, notes, version)
    schema = replace(schema, columns=tuple(columns))

    missing_codes, unclear_codes = empty_missing_codes(
        frame, schema, encoding, notes, version, is_saved=is_saved, private=private
    )

    # Convert the cells of the dates, the other inputs and the target.
    dates = _date_columns(frame, columns, encoding, guesses=is_auto)
    date_order = schema.date_order or _common_date_order(frame, dates)
    rules = ReadingRules(schema.missing, date_order, schema.missing_codes, column_rules(columns))
    for column in columns:
        if column.role == "ignored":
            ignored.add(column.name)
        if column.name in dates:
            frame[column.name] = parse_days(column.name, frame[column.name], schema.date_order)
        elif column.role in ("input", "target"):
            notes += (*file.column_notes.get(column.file_name, ()), *_unused_recoding_notes(file, column))
            note = _convert_column(frame, column, merges_spellings=encoding is None and version.cleans_cells)
            is_hashed = uses_all and column.role == "input" and note and column_kind(frame[column.name]) == "text"
            if note and not is_hashed:  # hashing always ignores letter case
                notes.append(note)
    return Table(
        file,
        frame,
        schema,
        encoding,
        frozenset(ignored),
        tuple(notes),
        dates=dates,
        numeral_codes=tuple(numerals),
        rules=rules,
        noted_id=noted_id,
        missing_codes=missing_codes,
        unclear_codes=unclear_codes,
    )


def _required_columns(schema: TableSchema) -> list[ColumnOption]:
    """Return the columns of a preparation file that the table must have. A declared encoding checks its own inputs."""
    roles = ("group", "time") if schema.encoding() else ("input", "group", "time")
    return [ColumnOption("--preparation", column.file_name, {}) for column in schema.columns if column.role in roles]


def _with_options(
    path: Path | TableText, schema: TableSchema, options: ReadOptions, version: ReadingVersion
) -> tuple[TableSchema, list[ColumnOption]]:
    """Return the schema with all options applied, and those of the options that name a column."""
    schema = with_file_options(schema, options)

    @cache
    def column_names() -> list[str]:
        return [*read_file(path, schema, None, version).frame.columns, *(column.name for column in schema.columns)]

    flags = list(column_options({**options, "target": options.get("target") or schema.target}, column_names))
    for flag in flags:
        schema = with_column_option(schema, flag)
    return schema, flags


def _apply_named_columns(
    file: TableFile, columns: Sequence[Column], named: Sequence[ColumnOption], options: ReadOptions, notes: list[str]
) -> tuple[list[Column], set[str]]:
    """Check that the columns which options name exist, and apply `ignore`. Return the columns and the ignored names.

    Raises:
        DataError: If a column is absent. With `if_present`, a note is appended instead.
    """
    known = {}
    for column in columns:
        known[column.file_name] = column.name
        known[column.name] = column.name
    to_ignore = [name for text in options.get("ignore", ()) for name in _split_unless_known(text, known)]
    for option in (*named, *(ColumnOption("--ignore", name, {}) for name in to_ignore)):
        if option.flag == "--target" or option.column in known or find_name(option.column, known) is not None:
            continue
        if not options.get("if_present"):
            raise _absent_column_error(file, option.flag, option.column)
        notes.append(f"{option.flag} {option.column} has no effect, because there is no such column")
    ignored = {known[found] for name in to_ignore if (found := find_name(name, known))}
    result = []
    for column in columns:
        is_ignored = column.name in ignored and column.role in ("input", "target")
        result.append(replace(column, role="ignored") if is_ignored else column)
    return result, ignored


def _common_date_order(frame: "pd.DataFrame", dates: Sequence[str]) -> Literal["", "dmy", "mdy"]:
    """Return the order of day and month that the date columns show, or "" if they show none or several."""
    orders = {order for name in dates for order in date_orders(frame[name])}
    return orders.pop() if len(orders) == 1 else ""


def _find_clinical_codes(file: TableFile, columns: Sequence[Column]) -> list[Column]:
    """Return the inputs without a declared type whose name and spelling show a code system."""
    codes = []
    for column in columns:
        if column.role != "input" or column.kind or column.factor != 1:
            continue
        cells = file.frame[column.file_name].dropna()
        if cells.dtype.kind != "O":
            if not has_code_name(column.name):
                continue
            written = file.cells(column.file_name)
            cells = cells.index.to_series().map(written.__getitem__)
        if is_clinical_code(column.name, cells):
            codes.append(column)
    return codes


def _code_as_category_note(name: str) -> str:
    return f"read the codes in column {name!r} as categories, and not as numbers"


def _code_as_number_note(name: str) -> str:
    return OptionHint(
        f"column {name!r} seems to hold codes, but it is used as a number. To change that, set "
        'kind = "category" for the column in a --preparation file.'
    )


def _date_columns(
    frame: "pd.DataFrame", columns: Sequence[Column], encoding: TablePreprocessing | None, *, guesses: bool
) -> tuple[str, ...]:
    if encoding is not None:
        return tuple(name for name in encoding.date_columns if name in frame)
    untyped = (column.name for column in columns if guesses and column.role == "input" and column.kind is None)
    return tuple(name for name in untyped if is_categorical(frame[name]) and is_date_column(frame[name].dropna()))


def _with_encoded_target(schema: TableSchema, encoding: TablePreprocessing) -> TableSchema:
    if match_key(schema.target or encoding.target) != match_key(encoding.target) or schema.task not in (
        None,
        encoding.task,
    ):
        raise DataError(
            f"the model or the preprocessing settings already define the target {encoding.target!r} and the task "
            f"{encoding.task}. Remove --target and --task."
        )
    schema = with_column_option(schema, ColumnOption("--target", encoding.target, {"role": "target"}))
    return replace(schema, target=encoding.target, task=encoding.task)


def read_file(
    path: Path | TableText,
    schema: TableSchema,
    encoding: TablePreprocessing | None,
    version: ReadingVersion,
    codes: Sequence[str] = (),
) -> TableFile:
    """Parse a file with the types that the schema or the encoding requires. The file's columns `codes` stay text."""
    file_names = {match_key(column.name): column.file_name for column in schema.columns}

    def as_named_in_file(names: Sequence[str]) -> list[str]:
        return [file_names.get(match_key(name), name) for name in names]

    if encoding is None:
        used: Sequence[str] = schema.names("input")
        texts: Sequence[str] = [column.name for column in schema.columns if column.kind == "category"]
        numbers: Sequence[str] = [column.name for column in schema.columns if column.kind == "number"]
    else:
        used = [*(column.name for column in encoding.columns), encoding.target]
        texts = encoding.text_columns if version.cleans_cells else encoding.literal_na_columns
        numbers = encoding.numeric_columns
    return read_table(
        path,
        keep=as_named_in_file(used),
        string_columns=[*as_named_in_file(texts), *codes],
        number_columns=as_named_in_file(numbers),
        sheet=str(schema.sheet),
        header_row=schema.header_row,
        target=file_names.get(match_key(schema.target), ""),
        classes=encoding.labels if encoding else (),
        replacements=cell_replacements(schema),
        cleans=version.cleans_cells,
        keeps_written=encoding is not None,
    )


def _match_columns(file: TableFile, schema: TableSchema, encoding: TablePreprocessing | None) -> list[Column]:
    """Return the schema entry for each column of the file, named as in the schema or the encoding."""
    headers = [str(name) for name in file.frame.columns]
    listed = {column.file_name: column for column in schema.columns}
    entries = _match_names(headers, [*listed])
    columns = []
    for header in headers:
        if header in entries:
            columns.append(listed[entries[header]])
        else:
            columns.append(Column(name=header, role=schema.other_columns))
    if encoding is not None:
        encoded = _encoded_names(columns, encoding)
        columns = [_as_encoded(column, encoded.get(column.name), column.file_name in listed) for column in columns]
    for name, count in Counter(column.name for column in columns).items():
        if count > 1:
            raise DataError(f"{file.name} has two columns named {name!r} after renaming. Rename the other one too.")
    return [
        replace(column, source="" if header == column.name else header)
        for header, column in zip(headers, columns, strict=True)
    ]


def _encoded_names(columns: Sequence[Column], encoding: TablePreprocessing) -> dict[str, str]:
    """Map the name of each column that an encoding uses to its spelling in the encoding."""
    used = {match_key(column.name) for column in columns if column.role != "ignored"}
    # An excluded column never takes the place of a used one whose name differs only in case.
    names = [column.name for column in columns if column.role != "ignored" or match_key(column.name) not in used]
    return _match_names(names, [*(column.name for column in encoding.columns), encoding.target])


def _as_encoded(column: Column, encoded_name: str | None, is_listed: bool) -> Column:
    """Return a column with the name and role that it has in a fixed encoding, which uses no other inputs."""
    if encoded_name is None:
        return replace(column, role="ignored") if column.role == "input" else column
    return replace(column, name=encoded_name, role=column.role if is_listed else "input")


def _match_names(names: Sequence[str], wanted: Sequence[str]) -> dict[str, str]:
    """Map each of `names` to the wanted name that it equals, or else to the only one that it matches."""
    exact = set(names) & set(wanted)
    counts = Counter(match_key(name) for name in names if name not in exact)
    by_key = {match_key(name): name for name in wanted if name not in exact}
    matches = {name: by_key[key] for name in names if (key := match_key(name)) in by_key and counts[key] == 1}
    return matches | {name: name for name in exact}


def _split_unless_known(text: str, names: Mapping[str, str]) -> list[str]:
    return [text] if find_name(text, names) else split_names(text)


def _absent_column_error(file: TableFile, flag: str, name: str) -> DataError:
    names = [str(header) for header in file.frame.columns]
    purpose = {"--ignore": "to ignore", "--preparation": "that the --preparation file lists"}.get(flag, f"for {flag}")
    error = DataError(
        f"{file.name} has no column {name!r} {purpose}{did_you_mean_suffix(name, names) or '.'} Available columns: "
        f"{format_names(names, _MAX_COLUMNS_LISTED)}."
    )
    if flag == "--ignore":
        error.absent_ignored_column = name
    return error


def _find_group(
    frame: "pd.DataFrame", columns: Sequence[Column], codes: Collection[str], encoding: TablePreprocessing | None
) -> str | None:
    """Return an ID column with repeated values, unless its type is declared or a saved model needs it.

    Return None if another column is already the group. The columns `codes` are never IDs.
    """
    candidates = []
    for column in columns:
        if "group" in (column.role, column.split):
            return None
        is_free_input = column.role == "input" and encoding is None and column.kind is None
        if column.name not in codes and (column.role == "ignored" or is_free_input):
            candidates.append(column.name)
    return find_group_column(frame, candidates)


def _with_detected_group(
    frame: "pd.DataFrame", columns: list[Column], name: str, notes: list[str], version: ReadingVersion
) -> list[Column]:
    """Group the rows by the ID column `name`, unless the user splits them by time. A likely category stays an input."""
    finding = f"column {name!r} is an ID with repeated values ({frame[name].nunique():,} IDs in {len(frame):,} rows)"
    is_input = any(column.name == name and column.role == "input" for column in columns)
    may_be_category = is_input and not is_person_id(name) and frame[name].nunique() <= MAX_CATEGORIES
    has_time = any("time" in (column.role, column.split) for column in columns)
    if has_time or (may_be_category and not version.applies_corrections):
        notes.append(OptionHint(f"{finding}. If the model is to work for new IDs, add --group {shell_quote(name)}."))
        return columns

    use = "" if may_be_category else "it is used as the group and not as an input: "
    notes.append(
        OptionHint(
            f"{finding}, so {use}rows with the same ID stay together in the training or the test set. To split single "
            "rows instead, add --group none."
        )
    )
    changes: dict[str, Any] = {"split" if may_be_category else "role": "group"}
    return [replace(column, **changes) if column.name == name else column for column in columns]


def _unused_recoding_notes(file: TableFile, column: Column) -> list[str]:
    """Return a note if a recoding names values that the column does not contain, since they may be typos."""
    present = {value_key(cell) for cell in set(file.cells(column.file_name))} if column.recode else set()
    unused = [repr(value) for value in column.recode if value_key(value) not in present]
    return [f"column {column.name!r} has no value {format_names(unused)} to recode"] if unused else []


def value_key(text: str) -> str | float:
    """Return a key that is equal for all spellings of a number or a text."""
    try:
        return float(text)
    except ValueError:
        return match_key(text)


def _convert_column(frame: "pd.DataFrame", column: Column, *, merges_spellings: bool) -> str:
    """Multiply a numeric column by its factor, or merge the spellings of a text column, in place. Return any note."""
    cells: pd.Series[Any] = frame[column.name]
    if column_kind(cells) in ("number", "bool") or is_boolean_column(cells):
        if column.factor != 1:
            frame[column.name] = cells * column.factor
    elif (column.kind in ("number", "bool") or column.factor != 1) and cells.notna().any():
        text = next((cell for cell in cells.dropna().unique() if not is_number(str(cell))), cells.dropna().iloc[0])
        raise DataError(
            f"column {column.file_name!r} must be numeric, but it contains text such as {text!r}. If that means "
            f"'missing', add --missing-code {shell_quote(f'{column.name}={text}')}."
        )
    elif merges_spellings and not column.match_case:
        merged, note = merge_spellings(column.name, cells)
        if note:
            frame[column.name] = merged
        return note
    return ""
