"""Implements `p2pfl describe`, which shows how tables are read, compares them, and writes a preparation file."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer
from rich.console import Console

from p2pfl.cli.options import common as options
from p2pfl.cli.options.recipe_flags import Settings, with_settings
from p2pfl.cli.output import printing
from p2pfl.cli.output.printing import print_line
from p2pfl.cli.output.tables import number_column, print_table, text_column
from p2pfl.command_lines import command_line
from p2pfl.errors import DataError, UsageError
from p2pfl.printable import pluralize, printable
from p2pfl.recipe.read_options import AUTO_OPTIONS, ReadOptions, read_arguments, read_options
from p2pfl.recipe.settings import OUTPUT
from p2pfl.specs.matching import match_key

if TYPE_CHECKING:
    from p2pfl.data.examples import Data
    from p2pfl.data.tables.declarations.schema_file import TableSchema
    from p2pfl.data.tables.summary import ColumnSummary

EXAMPLES = """Examples:

p2pfl describe patients.csv --target ill

p2pfl describe export.xlsx --target ill --rename Alter=age --missing-code -999 --out site.toml

p2pfl describe north.csv south.csv --target ill"""

_MAX_COLUMNS_SHOWN = 200
_SCHEMA_HEADER = """\
# Pass this file to --preparation. A column's role is input, target, ignored, group, time, or auto for an input that
# only --model auto can use. Optional keys of a column:
#   source = "name in this file"   missing_codes = [-999]   recode = { B = "benign" }   factor = 0.4536   unit = "kg"
"""


@dataclass(frozen=True)
class _Description:
    """What was found in one file. `data` is None if no target is named, or if `error` prevents training."""

    path: Path
    rows: int
    schema: "TableSchema"
    columns: "Sequence[ColumnSummary]"
    options: ReadOptions
    notes: Sequence[str]
    error: str
    data: "Data | None"


@with_settings("describe")
def command(
    *,
    files: Annotated[
        list[Path], typer.Argument(metavar="FILE", help="Table files, such as .csv or .xlsx.", show_default=False)
    ],
    read_settings: Settings,
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Write the description as a preparation file (TOML), which you can edit and pass to --preparation.",
            show_default=False,
            rich_help_panel=OUTPUT,
        ),
    ] = None,
    force: Annotated[bool, typer.Option("--force", help="Overwrite the --out file.", rich_help_panel=OUTPUT)] = False,
    json: options.Json = False,
) -> None:
    """Show how the columns of a table are read, without training. With several files, show how they differ."""
    if out is not None and len(files) > 1:
        raise UsageError("--out writes the preparation file of one table. Describe each table separately.")
    if out is not None and out.exists() and (not force or out.suffix.lower() != ".toml"):
        raise UsageError(f"{out} already exists. Choose another name, or add --force to replace a .toml file.")

    console = printing.console(json)
    reading = read_options({"if_present": len(files) > 1, **read_settings})
    with console.status("reading the data …"):
        descriptions = [_describe(path.expanduser(), reading) for path in dict.fromkeys(files)]
        errors, warnings = _compare(descriptions)
    if out is not None:
        _write_schema(out, descriptions[0])
    if json:
        entries = [_to_json(description) for description in descriptions]
        printing.print_json({"files": entries, "errors": errors, "warnings": warnings})
        return
    for description in descriptions:
        _print_description(console, description, out)
    if len(descriptions) > 1:
        for line in (*(f"error: {text}" for text in errors), *(f"warning: {text}" for text in warnings)):
            print_line(console, printable(line))
        if not all(description.data for description in descriptions):
            print_line(console, "Classes and units are compared once --target is named and every file can be loaded.")
        elif not errors:
            print_line(console, "Peers with these files can train together.")


def _describe(path: Path, reading: ReadOptions) -> _Description:
    from p2pfl.data.images.labels import read_label_table
    from p2pfl.data.libsvm.files import find_libsvm_file
    from p2pfl.data.sources.load import load_data
    from p2pfl.data.tables.interpreting.reading import read_with_schema
    from p2pfl.data.tables.summary import described_schema, summarize_columns
    from p2pfl.data.tables.usable_options import infer_table_options

    if path.is_dir() or find_libsvm_file(path):
        kind = "a folder" if path.is_dir() else "a LIBSVM file"
        raise UsageError(f"{path} is {kind}, but describe reads tables. Pass a file such as patients.csv.")
    notes: list[str] = []
    if labels := read_label_table(path, reading):
        notes.append(f"column {labels.column!r} names image files. To train on the images, do not ignore that column.")
    reading = reading | infer_table_options(path, AUTO_OPTIONS | reading, notes)
    table = read_with_schema(path, reading, detect_group=True)
    data = None
    error = ""
    try:
        if table.schema.target:
            data = load_data(path, **AUTO_OPTIONS | reading, one_class=True)
        else:
            table.check_codes(table.schema.names("input"))
    except DataError as problem:
        error = str(problem)
    notes += table.notes if data is None else data.notes
    schema = described_schema(table, data)
    return _Description(path, len(table.frame), schema, summarize_columns(table, data), reading, notes, error, data)


def _compare(descriptions: Sequence[_Description]) -> tuple[Sequence[str], Sequence[str]]:
    """Return the differences that would prevent the files from being trained on together, and the other ones."""
    from p2pfl.data.schema.compare import compare_datasets

    datasets = {str(each.path): each.data for each in descriptions if each.data is not None}
    if len(datasets) == len(descriptions):
        return compare_datasets(datasets) if len(datasets) > 1 else ((), ())

    # Some files could not be loaded as datasets, so only the kinds and categories of their columns are compared.
    by_name: dict[str, dict[Path, ColumnSummary]] = {}
    for description in descriptions:
        for column in description.columns:
            if column.role in ("input", "target"):
                by_name.setdefault(match_key(column.name), {})[description.path] = column
    differences = []
    for columns in by_name.values():
        variants = {frozenset((column.kind, *map(match_key, column.categories))) for column in columns.values()}
        if len(columns) == len(descriptions) and len(variants) == 1:
            continue
        sides = []
        for description in descriptions:
            path = description.path
            sides.append(f"{path} has {columns[path].values}" if path in columns else f"{path} does not use it")
        name = next(iter(columns.values())).name  # as the first file spells it
        differences.append(f"column {name!r}: {'; '.join(sides)}")
    return (), differences


def _write_schema(out: Path, description: _Description) -> None:
    from p2pfl.data.tables.declarations.schema_file import schema_to_toml

    comments = {column.name: column.values for column in description.columns if column.role in ("input", "target")}
    try:
        out.write_text(_SCHEMA_HEADER + schema_to_toml(description.schema, comments), encoding="utf-8")
    except OSError as error:
        raise UsageError(f"cannot write {out}: {error.strerror}") from error


def _to_json(description: _Description) -> Mapping[str, object]:
    return {
        "file": str(description.path),
        "rows": description.rows,
        "columns": msgspec.to_builtins(description.columns),
        "schema": msgspec.to_builtins(description.schema),
        "notes": description.notes,
        "error": description.error or None,
    }


def _print_description(console: Console, description: _Description, out: Path | None) -> None:
    """Print the columns of one table file, its notes and errors, and the command that trains on it."""
    columns = description.columns
    size = f"{pluralize(description.rows, 'row')}, {pluralize(len(columns), 'column')}"
    print_line(console, printable(f"{description.path}: {size}"), style="bold")
    headers = (*map(text_column, ("column", "role", "type")), number_column("empty"), text_column("values"))
    rows = [
        [printable(text) for text in (each.label, each.role, each.kind, str(each.empty or ""), each.values)]
        for each in columns[:_MAX_COLUMNS_SHOWN]
    ]
    print_table(console, headers, rows)
    if len(columns) > _MAX_COLUMNS_SHOWN:
        print_line(console, f"{len(columns) - _MAX_COLUMNS_SHOWN} more columns are not shown. Add --json for all.")
    for note in description.notes:
        print_line(console, printable(f"note: {note}"))
    if description.error:
        print_line(console, printable(f"error: {description.error}"), style="red")

    flags = {"preparation": out} if out else {**description.options, "if_present": False}
    target = [] if description.schema.target else ["--target", "COLUMN"]
    start = command_line("start", "--data", str(description.path), *target, *read_arguments(flags))
    if out is not None:
        print_line(console, f"Wrote {out}. Edit it if needed, and reuse it for later exports.")
    if not description.error:
        print_line(console, printable(f"to train:  {start}"))
    console.print()
