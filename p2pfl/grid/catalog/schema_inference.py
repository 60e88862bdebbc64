"""Infers the public schema and the preprocessing of a dataset when it is published.

The schema contains the input shape, the column and class names, and the numeric ranges and categories that the owner
declares. It contains no statistics of the rows, because a measured range or list of values can reveal individual rows,
such as the highest age or the only inhabitant of a village. Text columns without declared categories are therefore
excluded from training, and the owner must explicitly declare the name of a rare class. For the same reason, a few rows
never determine the task, and a few images never determine the shape.
"""

import dataclasses
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

import msgspec
import torch
from msgspec.structs import replace

from p2pfl.data.examples import Data, Task
from p2pfl.data.images.loading import majority_shape
from p2pfl.data.source_rows import SourceRows
from p2pfl.data.sources.load import image_source
from p2pfl.data.tables.declarations.column import Column, ColumnDeclaration
from p2pfl.data.tables.declarations.schema_file import KEEP_INPUT, NO_GROUP, NO_TIME, TableSchema
from p2pfl.data.tables.encoding.preprocessing import (
    MISSING,
    NumericColumn,
    TablePreprocessing,
    category_indices,
    fit_preprocessing,
    is_continuous,
)
from p2pfl.data.tables.interpreting.column_types import column_kind, is_boolean_column
from p2pfl.data.tables.interpreting.missing_codes import code_entries, has_inferred_codes
from p2pfl.data.tables.interpreting.reading import Table, read_with_schema
from p2pfl.data.tables.interpreting.times import format_time, parse_days
from p2pfl.data.tables.loading import check_target, select_rows
from p2pfl.data.tables.parsing.decoding import is_table
from p2pfl.data.tables.parsing.notes import plain_notes
from p2pfl.data.tables.splitting.rows import split_rows
from p2pfl.data.text.encoding import is_text_preprocessing
from p2pfl.errors import DataError
from p2pfl.grid.catalog.column_advice import ColumnAdvice, analyze_column
from p2pfl.grid.catalog.schemas import DATES, MAX_LABEL_LENGTH, ColumnSchema, Schema, sort_labels
from p2pfl.grid.catalog.source import DatasetSource
from p2pfl.limits import MIN_ROWS
from p2pfl.printable import format_names, shell_join, shell_quote
from p2pfl.recipe.size_limits import parse_image_size
from p2pfl.specs import did_you_mean_suffix, is_function_reference
from p2pfl.specs.matching import find_name, respell
from p2pfl.types import Missing

if TYPE_CHECKING:
    import pandas as pd

Moments: TypeAlias = tuple[float, float]  # mean and standard deviation

_MIN_MATCHING_FRACTION = 0.9  # a declaration that matches a smaller fraction of a column's cells is a mistake


class RareClassesError(DataError):
    """The error raised when publishing would reveal the names of rare classes without the owner's consent.

    Attributes:
        classes: The names of all classes.
        rare: The names of the classes with fewer than `MIN_ROWS` samples.
    """

    def __init__(self, classes: tuple[str, ...], rare: tuple[str, ...]) -> None:
        super().__init__(
            f"class {rare[0]!r} has fewer than {MIN_ROWS} samples, and publishing its name would reveal that "
            f"the dataset contains such samples. If that is acceptable, add --classes {shell_quote(','.join(classes))}."
        )
        self.classes = classes
        self.rare = rare


def infer_schema(source: DatasetSource) -> tuple[DatasetSource, Schema, Data]:
    """Load a dataset and infer its schema, returning (source with fitted preprocessing, schema, data).

    Raises:
        DataError: If the data cannot be read or used, or does not match the owner's declarations.
    """
    images = image_source(source.data, source.options, private=True)
    if is_table(source.data, source.target):
        if images is not None:
            raise DataError(f"{source.data} lists image files. Publish the folder that contains it instead.")
        if source.declared_shape is not None:
            raise DataError(
                f"{source.data} is a table, but --image-shape only applies to a folder of images. Remove --image-shape."
            )
        source, schema, notes = _infer_table_schema(source)
        data = source.load(all_partitions=True)
        if schema.labels and not (source.classes or find_name(schema.target, source.values)):
            _check_rare_classes(data)
        return source, schema, dataclasses.replace(data, notes=plain_notes(dict.fromkeys((*notes, *data.notes))))
    shape, size = source.declared_shape, source.options.get("image_size")
    if shape is None and images is not None:
        shape = majority_shape(images.files)
        shape = (shape[0], *parse_image_size(str(size))) if size else shape
    source = replace(source, image_shape=shape)
    data = source.load(all_partitions=True)
    reject_text_data(data)
    if source.ranges or source.values:
        raise DataError(f"{source.data} is not a table, so it has no columns. Remove --column.")
    if not source.classes and (source.path is not None or is_function_reference(source.data)):
        _check_rare_classes(data)
    schema = Schema(
        task=data.task,
        shape=tuple(data.input_shape),
        dtype="uint8" if data.train.inputs.dtype == torch.uint8 else "float32",
        outputs=data.outputs,
        labels=data.labels,
    )
    return source, schema, data


def reject_text_data(data: Data) -> None:
    """Raise `DataError` if a dataset consists of text, which cannot be published to the grid."""
    if is_text_preprocessing(data.preparation):
        raise DataError(
            f"{data.name} is a text dataset, and text cannot be published. To train on it with other peers, start a "
            "peer instead, as in 'p2pfl start --data notes/'."
        )


def build_preprocessing(schema: Schema, moments: Mapping[str, Moments]) -> TablePreprocessing:
    """Build the preprocessing that encodes table rows as model inputs from a schema and column statistics.

    The result depends only on the arguments, so owners with the same arguments encode their rows identically.

    Args:
        moments: The mean and standard deviation of each column in `Schema.columns_without_range`.

    Raises:
        DataError: If `moments` lacks one of these columns.
    """
    missing = [name for name in schema.columns_without_range if name not in moments]
    if missing:
        raise DataError(
            f"cannot scale column {missing[0]!r}: it has no declared range, and its mean and standard deviation were "
            "not provided"
        )
    target = Column(name=schema.target, role="target")
    columns = (
        *map(ColumnSchema.to_column, schema.columns),
        target.declare(schema.target_range) if schema.target_range else target,
    )
    scaled = tuple(column.scaled(moments.get(column.name)) for column in columns)
    encoding = TableSchema(target=schema.target, task=schema.task, labels=schema.labels, columns=scaled).encoding()
    assert encoding is not None  # every column has categories or a scale
    return encoding


def _infer_table_schema(source: DatasetSource) -> tuple[DatasetSource, Schema, list[str]]:
    """Read a table and infer the schema that its owner publishes.

    Returns:
        The source with its preprocessing and train/test split stored, the public schema, and notes for the owner.
    """
    source = _without_detected_codes(source)
    table = _read_declared_table(source)
    target_name = table.schema.target
    check_target(table)
    target = next(column for column in table.schema.columns if column.role == "target")

    # Declared classes or a declared range decide the task. If it remains None, `fit_preprocessing` infers it.
    declared_classes = sort_labels(source.classes or target.categories or ())
    task: Task | None = table.schema.task
    if declared_classes:
        task = "classification"
    elif target.range:
        task = "regression"

    inputs, public_columns = _describe_inputs(table)
    table = _with_inputs_and_task(table, inputs, task)
    numeric_inputs = [column.name for column in inputs.values() if column.kind == "number"]
    table.check_codes(numeric_inputs if declared_classes else [*numeric_inputs, target_name])
    frame, notes = select_rows(table, version=source.reading_version)
    train, test = split_rows(table, frame, notes, version=source.reading_version)

    # Only the numeric inputs and the target are fitted, because the categories of the inputs are declared.
    placeholder_input = {"": 0.0}  # `fit_preprocessing` needs at least one input column
    frame_to_fit = frame[[*numeric_inputs, target_name]].assign(**placeholder_input)
    fitted = fit_preprocessing(frame_to_fit, target_name, train.positions, task)
    if task is None and fitted.task == "regression":
        _check_task(target_name, frame[target_name])
    if declared_classes:
        _check_declared_classes(target_name, fitted.labels, declared_classes)

    labels = declared_classes or fitted.labels
    schema = Schema(
        task=fitted.task,
        shape=(sum(column.width for column in public_columns),),
        outputs=len(labels) or 1,  # a regression has no labels and one output
        labels=labels,
        columns=public_columns,
        target=target_name,
        target_range=target.range,
    )

    # Store the encoding and the split in the source, so that later reads do not infer them again.
    encoding = build_preprocessing(schema, _fitted_moments(fitted, target_name))
    _check_codes_under_noise(table, encoding)
    if source.reading is not None:
        source = _with_fixed_split(_with_detected_codes(source, table), table, test)
    return replace(source, preparation=msgspec.to_builtins(encoding)), schema, notes


def _check_codes_under_noise(table: Table, encoding: TablePreprocessing) -> None:
    """Raise `DataError` for a detected code that a run with noise, which must not detect it, would use as a number."""
    codes = {name: counts for name, counts in table.missing_codes.items() if name in encoding.numeric_columns}
    if has_inferred_codes(codes, table.schema, encoding):
        dataclasses.replace(table, unclear_codes=codes, missing_codes={}).check_codes(codes)


def _with_inputs_and_task(table: Table, inputs: Mapping[str, Column], task: Task | None) -> Table:
    """Return a copy of a table whose schema has the given task and descriptions of the input columns."""
    ignored_names = [column.name for column in inputs.values() if column.role == "ignored"]
    columns = tuple(inputs.get(column.name, column) for column in table.schema.columns)
    schema = replace(table.schema, columns=columns, task=task)
    return dataclasses.replace(table, schema=schema, ignored=table.ignored.union(ignored_names))


def _fitted_moments(fitted: TablePreprocessing, target_name: str) -> dict[str, Moments]:
    """Return the mean and standard deviation of each numeric input and of the target, by column name."""
    moments: dict[str, Moments] = {}
    for column in fitted.columns:
        if isinstance(column, NumericColumn):
            moments[column.name] = (column.mean, column.std)
    moments[target_name] = (fitted.target_mean, fitted.target_std)
    return moments


def _check_declared_classes(target: str, found: Sequence[str], declared: Sequence[str]) -> None:
    """Raise `DataError` if the target column has a class that the owner has not declared."""
    for label in respell(found, declared):
        if label not in declared:
            raise DataError(
                f"the target column {target!r} contains the undeclared class {label!r}. List all possible "
                f"classes, as in --classes {shell_quote(f'{label},…')}"
            )


def infer_schema_without_target(source: DatasetSource) -> tuple[DatasetSource, Schema, Table]:
    """Read a table that is published only for statistics and fits, and return (source, schema, table)."""
    source = _without_detected_codes(source)
    table = _read_declared_table(source)
    _, public = _describe_inputs(table)
    schema = Schema(task="regression", shape=(sum(column.width for column in public),), columns=public)
    return _with_fixed_split(_with_detected_codes(source, table), table, None), schema, table


def _describe_inputs(table: Table) -> tuple[dict[str, Column], tuple[ColumnSchema, ...]]:
    """Decide how each input column of a table is encoded, or that it is ignored.

    Returns:
        The completed columns by name, and the same columns in the form in which they are published.
    """
    cells = table.frame
    inputs = [column for column in table.schema.columns if column.role == "input"]
    for name in (*table.schema.names("input"), *table.schema.names("target")):
        if len(name) > MAX_LABEL_LENGTH:
            raise DataError(
                f"the column name {name!r} is longer than {MAX_LABEL_LENGTH} characters. Shorten it with --rename, or "
                "exclude the column with --ignore."
            )
    table.check_numbers([column.name for column in inputs])

    date_names: set[str] = set()
    for column in inputs:
        if column.categories == DATES:
            parse_days(column.name, cells[column.name], table.schema.date_order)  # raises if the dates are invalid
            date_names.add(column.name)

    described: dict[str, Column] = {}
    for column in inputs:
        if column.name in date_names:
            described[column.name] = Column(name=column.name, role="ignored")
        else:
            described[column.name] = _describe_input(column, cells[column.name], table.schema.missing)
    if all(column.role == "ignored" for column in described.values()):
        advice = [analyze_column(name, cells[name]) for name in described]
        raise DataError(_no_inputs_message(table.file.name, advice))

    public_columns = tuple(
        replace(ColumnSchema.from_column(column), is_date=name in date_names) for name, column in described.items()
    )
    return described, public_columns


def _read_declared_table(source: DatasetSource) -> Table:
    """Read a table, and add the owner's ranges and categories to its columns."""
    path = Path(source.data)
    if not path.exists():
        raise DataError(f"the file {path.absolute()} does not exist. Check the path.")
    declarations: dict[str, ColumnDeclaration] = {**source.ranges, **source.values}
    table = read_with_schema(path, source.options, detect_group=True, version=source.reading_version)
    if any(find_name(name, declarations) for name in table.schema.names("group")):  # a declared column is an input
        table = read_with_schema(path, source.options, version=source.reading_version.for_new_files)

    # A declaration may use the name that a column has in the file, or its name after renaming.
    columns = {column.name: column for column in table.schema.columns}
    usable = [column for column in columns.values() if column.role in ("input", "target")]
    known = {column.file_name: column for column in usable} | {column.name: column for column in usable}
    for name, declaration in declarations.items():
        found = find_name(name, known)
        if found is None:
            names = [column.name for column in usable]
            raise DataError(
                f"{path.name} has no column {name!r}{did_you_mean_suffix(name, names) or '.'} Its input and target "
                f"columns are: {format_names(names)}."
            )
        matched_column = known[found]
        columns[matched_column.name] = matched_column.declare(declaration)
    return dataclasses.replace(table, schema=replace(table.schema, columns=tuple(columns.values())))


def _without_detected_codes(source: DatasetSource) -> DatasetSource:
    """Return a source whose missing-value codes are to be detected anew. Its test period stays fixed."""
    if source.detected is None:
        return source
    return replace(source, detected={key: value for key, value in source.detected.items() if key == "time"})


def _with_detected_codes(source: DatasetSource, table: Table) -> DatasetSource:
    """Return a source that declares the outlying codes of its table, so that later reads need not detect them."""
    if source.detected is None or not table.missing_codes:
        return source
    missing = table.missing_policy([*table.schema.names("input"), *table.schema.names("target")])
    codes = {"missing_code": code_entries(table.missing_codes), "missing": missing}
    return replace(source, detected=source.detected | codes)


def _with_fixed_split(source: DatasetSource, table: Table, test: SourceRows | None) -> DatasetSource:
    """Return a source whose options repeat the split of a table without inferring anything from its rows."""
    schema = table.schema if test is None else test.schema
    group = schema.split_column("group")
    if group and group not in schema.names("group"):
        group += KEEP_INPUT
    reading = (source.reading or {}) | {"group": group or NO_GROUP}
    if test is None:
        return replace(source, reading=reading)

    detected_time = (source.detected or {}).get("time", NO_TIME)
    if test.times is not None and not str(schema.test_from):
        name = schema.split_column("time")
        start = format_time(float(test.times.min()), table.time_cells(name))
        if table.schema.split_column("time"):
            reading["time"] = f"{source.options.get('time', name + KEEP_INPUT)},from={start}"
        else:
            order = f",order={schema.date_order}" if schema.date_order else ""
            detected_time = f"{name}{KEEP_INPUT},from={start}{order}"
    detected = None if source.detected is None else source.detected | {"time": detected_time}
    return replace(source, reading=reading, detected=detected)


def _check_task(target: str, cells: "pd.Series[Any]") -> None:
    """Raise `DataError` if only a few rows make the target continuous, because the task would reveal them."""
    common = cells[cells.map(cells.value_counts()) >= MIN_ROWS]
    if len(common) and len(cells) - len(common) < MIN_ROWS and not is_continuous(common):
        raise DataError(
            f"the target column {target!r} is treated as a regression target only because of "
            f"{len(cells) - len(common)} rows, and the published task would reveal that. Correct these rows, or add "
            "--task regression."
        )


def _no_inputs_message(file: str, columns: Iterable[ColumnAdvice]) -> str:
    """Return the error message for a table that has only text columns and therefore no training inputs."""
    flags = [shell_join(column.arguments) for column in columns if column.proposed and column.arguments]
    if not flags:
        return (
            f"{file} has no columns usable for training: they contain only names, IDs or text with too many distinct "
            "values. Add numeric columns, or merge the values into fewer categories."
        )
    return (
        f"{file} has only text columns, which can be used for training only if their categories are published. If the "
        f"categories may be made public, declare them, as in {flags[0]}"
    )


def _describe_input(column: Column, cells: "pd.Series[Any]", missing: Missing) -> Column:
    """Complete the description of an input column, raising `DataError` if its cells contradict the declaration."""
    name = column.name
    kind = "bool" if missing == "category" and is_boolean_column(cells) else column_kind(cells)
    cells = cells.dropna()
    if column.categories:
        values = sort_labels(column.categories)
        is_declared = category_indices(cells, values) >= 0
        _check_declaration(
            name, is_declared.mean() if len(cells) else 1, f"one of the declared values ({format_names(values)})"
        )
        # The category is added even if no cell is empty here, so that all owners have the same inputs.
        return column.declare(sort_labels((*values, MISSING)) if missing == "category" else values)
    if column.range:
        if kind not in ("number", "bool") and not is_boolean_column(cells):
            raise DataError(
                f"column {name!r} contains text, so it cannot have a numeric range. Declare its categories instead, "
                f"as in --column {shell_quote(f'{name}=a,b,c')}."
            )
        low, high = column.range
        _check_declaration(name, cells.between(low, high).mean(), f"in the declared range from {low:g} to {high:g}")
        return column
    if kind in ("text", "category"):
        return replace(column, role="ignored", kind=None)
    return replace(column, kind="bool" if kind == "bool" else "number")


def _check_declaration(name: str, matching_fraction: float, declaration: str) -> None:
    """Raise `DataError` if too few cells of a column match its declared range or categories.

    A small fraction of mismatches is allowed, because the owner may want to hide these values.
    """
    if matching_fraction < _MIN_MATCHING_FRACTION:
        raise DataError(
            f"only {matching_fraction:.0%} of the cells in column {name!r} are {declaration}. Correct the declaration "
            f"with --column {shell_quote(f'{name}=…')}"
        )


def _check_rare_classes(data: Data) -> None:
    """Raise `RareClassesError` if a class has so few samples that its name could reveal an individual row."""
    if data.task != "classification":
        return
    counts = Counter(torch.cat([data.train.targets, data.test.targets]).tolist())
    if (rows := data.train.rows) is not None:  # a split by group and time leaves out some rows
        counts = Counter(category_indices(rows.table[rows.schema.target], data.labels).tolist())
    rare = [label for index, label in enumerate(data.labels) if 0 < counts[index] < MIN_ROWS]
    if rare:
        raise RareClassesError(data.labels, tuple(rare))
