"""Loads a table as a dataset: reads it with its schema, splits the rows, and encodes them."""

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import torch

from p2pfl.data.examples import Data, Examples
from p2pfl.data.load_request import LoadRequest
from p2pfl.data.source_rows import SourceRows
from p2pfl.data.tables.declarations.schema_file import KEEP_INPUT
from p2pfl.data.tables.declarations.specification import TablePreprocessing, decode_table_preprocessing
from p2pfl.data.tables.encoding.auto import extend_encoding, find_text_codes, guess_notes, without_rare_codes
from p2pfl.data.tables.encoding.obvious_choices import (
    text_uses,
    with_obvious_choices,
    without_numeric_ids,
    without_useless_inputs,
)
from p2pfl.data.tables.encoding.preprocessing import (
    category_indices,
    encode_inputs,
    encode_targets,
    fit_preprocessing,
    with_other_classes,
)
from p2pfl.data.tables.encoding.second_version import extend_to_second_version
from p2pfl.data.tables.encoding.text_columns import TextUse
from p2pfl.data.tables.interpreting.column_types import id_or_date_warning
from p2pfl.data.tables.interpreting.missing_codes import CodeCounts
from p2pfl.data.tables.interpreting.missing_values import (
    check_no_empty_columns,
    check_rows_have_target,
    handle_missing_values,
    missing_value_notes,
)
from p2pfl.data.tables.interpreting.personal import person_names_warning
from p2pfl.data.tables.interpreting.reading import Table, read_with_schema
from p2pfl.data.tables.parsing.notes import Detail, OptionHint, plain_notes
from p2pfl.data.tables.parsing.rows import MAX_COLUMNS_LISTED
from p2pfl.data.tables.splitting.leakage import giveaway_warnings
from p2pfl.data.tables.splitting.rows import split_rows
from p2pfl.errors import DataError
from p2pfl.limits import MIN_ROWS
from p2pfl.migrations.table_reading import CURRENT_READING, ReadingVersion
from p2pfl.printable import format_names, pluralize
from p2pfl.recipe.read_options import encoding_version
from p2pfl.specs import did_you_mean_suffix
from p2pfl.specs.matching import match_key

if TYPE_CHECKING:
    import pandas as pd


def load_table(path: Path, request: LoadRequest) -> Data:
    """Load a table file as a dataset, holding out about 20% of the rows for testing.

    Raises:
        DataError: If the file, a column, a cell or the schema is invalid.
    """
    table, uses = _read(path, request)
    table.check_codes({*table.schema.names("input"), *table.schema.names("target")})
    frame, notes = select_rows(
        table, one_class=request.one_class, skip_other_classes=request.private, version=request.reading_version
    )
    train, test = split_rows(
        table,
        frame,
        notes,
        fold=request.fold,
        private=request.private,
        version=request.reading_version,
        whole=request.whole,
    )

    encoding = table.encoding or _fit_encoding(table, frame, train, uses, request, notes)
    if request.other_classes:
        encoding = with_other_classes(encoding, frame)
    if not request.whole and encoding.target in frame:
        inspected = frame.iloc[train.positions].drop(columns=train.schema.split_column("group"), errors="ignore")
        notes += giveaway_warnings(inspected, encoding.target, has_classes=bool(encoding.labels))

    parts = []
    own_encoding = table.rules.without_kept_codes(encoding)
    for rows in (train, test):
        cells = frame.iloc[rows.positions]
        inputs = encode_inputs(cells, own_encoding, "refuse" if request.all_columns else table.schema.missing)
        examples = Examples(torch.from_numpy(inputs), torch.from_numpy(encode_targets(cells, encoding)))
        examples.rows = rows
        parts.append(examples)
    train_examples, test_examples = parts
    return Data(
        name=Path(path.stem).stem if path.suffix.lower() == ".gz" else path.stem,
        train=train_examples,
        test=test_examples,
        task=encoding.task,
        input_shape=(encoding.width,),
        outputs=len(encoding.labels) if encoding.task == "classification" else 1,
        labels=encoding.labels,
        preparation=msgspec.to_builtins(encoding),
        notes=plain_notes(notes),
        option_hints=plain_notes(note for note in notes if isinstance(note, OptionHint)),
        details=plain_notes(note for note in notes if isinstance(note, Detail)),
        fold="" if request.fold is None else request.fold.name,
        measured=frozenset(["columns"] if table.encoding is None else []),
        encoding_version=encoding_version(request.options),
    )


def _read(path: Path, request: LoadRequest) -> tuple[Table, Mapping[str, TextUse]]:
    """Read a table and make the choices of `auto`. Also return how `auto` uses each text column."""
    options, group = request.options, request.fold_group
    if group and request.reading_version.detects_groups:
        if match_key(options.get("group", group).removesuffix(KEEP_INPUT)) != match_key(group):
            raise DataError(f"--group and --fold use different columns. Remove by={group} from --fold.")
        options = {**options, "group": options.get("group", group)}
    encoding = None if request.encoding is None else decode_table_preprocessing(request.encoding)
    version = request.reading_version
    detects = not request.private
    table = read_with_schema(
        path, options, encoding, detect_group=detects, detect_codes=detects, private=request.private, version=version
    )
    uses: Mapping[str, TextUse] = {}
    may_guess = table.encoding is None and not request.private and version.cleans_cells
    if may_guess and version.applies_corrections:
        table = without_useless_inputs(table)
    if may_guess and encoding_version(options):
        if encoding_version(options) > 1:
            table = without_numeric_ids(table)
            uses = text_uses(table)
        table = with_obvious_choices(table, uses, keeps_empty=request.one_class)
    return table, uses


def _fit_encoding(
    table: Table,
    frame: "pd.DataFrame",
    train: SourceRows,
    uses: Mapping[str, TextUse],
    request: LoadRequest,
    notes: list[str],
) -> TablePreprocessing:
    """Compute the scales, categories and classes from the training rows, and append to `notes`."""
    schema, version = table.schema, encoding_version(request.options)
    knows_systems = request.reading_version.knows_code_systems
    codes = find_text_codes(frame, train, knows_systems=knows_systems) if version else []
    texts = [name for name in uses if uses[name] in ("words", "dates")]
    basic = fit_preprocessing(
        frame, schema.target, train.positions, schema.task, one_class=request.one_class, codes=[*codes, *texts]
    )
    for name in (column.name for column in basic.columns if column.name not in texts):
        notes += filter(None, [id_or_date_warning(name, frame[name]) or person_names_warning(name, frame[name])])
    encoding = extend_encoding(basic, table, frame.iloc[train.positions]) if version else basic
    if version > 1:
        encoding = extend_to_second_version(encoding, table, frame.iloc[train.positions], uses, codes)
    notes += guess_notes(basic, encoding)
    encoding = _with_gap_codes(encoding, table.missing_codes)
    return without_rare_codes(encoding, train) if knows_systems else encoding


def _with_gap_codes(encoding: TablePreprocessing, codes: CodeCounts) -> TablePreprocessing:
    """Return an encoding that lists the missing-value codes of its inputs, if they are frequent enough to disclose."""
    columns = []
    for column in encoding.columns:
        frequent = tuple(code for code, count in codes.get(column.name, {}).items() if count >= MIN_ROWS)
        columns.append(msgspec.structs.replace(column, gap_codes=frequent) if frequent else column)
    return msgspec.structs.replace(encoding, columns=tuple(columns))


def select_rows(
    table: Table,
    *,
    one_class: bool = False,
    skip_other_classes: bool = False,
    version: ReadingVersion = CURRENT_READING,
) -> tuple["pd.DataFrame", list[str]]:
    """Return the input and target columns without the rows that cannot be used, and notes for the user.

    Args:
        one_class: Whether to leave out entirely empty columns, which other peers may have, instead of rejecting them.
        skip_other_classes: Whether to drop rows whose class is not in the table's encoding.
    """
    schema = table.schema
    encoding = table.encoding
    target = table.schema.target
    frame = table.frame[[column.name for column in schema.columns if column.role in ("input", "target")]]
    notes = [*table.typed_notes]
    if encoding is not None:
        table.check_numbers([name for name in encoding.numeric_columns if name in frame], required=True)
    else:
        check_target(table)
        optional = [name for name in frame.columns if name != target and (one_class or name in table.missing_codes)]
        frame = frame.drop(columns=[name for name in optional if frame[name].isna().all()])
        table.check_numbers([name for name in frame.columns if (name, schema.task) != (target, "classification")])
        check_no_empty_columns(frame, table)
        notes += check_rows_have_target(frame, table, version)
    missing = table.missing_policy(frame.columns)
    complete = handle_missing_values(frame, target, missing, table)
    notes += missing_value_notes(len(frame), complete, missing, encoding)
    if skip_other_classes and encoding is not None and encoding.labels and target in complete:
        known = category_indices(complete[target], encoding.labels) >= 0
        if known.any() and not known.all():
            classes = format_names(encoding.labels, MAX_COLUMNS_LISTED)
            notes.append(f"dropped {pluralize(int((~known).sum()), 'row')} whose class is not one of {classes}")
            complete = complete[known]
    return complete, notes


def check_target(table: Table) -> None:
    """Raise `DataError` if a table has no target column."""
    target, names = table.schema.target, [*table.frame.columns]
    if not table.schema.names("target"):
        suggestion = did_you_mean_suffix(target, names)
        problem = f"there is no column {target!r}{suggestion or '.'}" if target else "no target column was specified."
        problem = f"the target column {target!r} is ignored." if target in table.frame else problem
        raise DataError(
            f"{problem} {table.file.name} has the columns {', '.join(names)}. Choose the column to predict "
            "with --target COLUMN."
        )
