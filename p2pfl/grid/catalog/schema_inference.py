"""Infers the public schema and the preprocessing of a dataset when it is published.

The schema contains the input shape, the column and class names, and the numeric ranges and categories that the owner
declares. It contains no statistics of the rows, because a measured range or list of values can reveal individual rows,
such as the highest age or the only inhabitant of a village. Text columns without declared categories are therefore
excluded from training, and the owner must explicitly declare the name of a rare class. For the same reason, a few rows
never determine the task, and a few images never determine the shape.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

import msgspec
import torch

from p2pfl.data.examples import Data, Task, hold_back
from p2pfl.data.images.labels import read_label_table
from p2pfl.data.images.loading import majority_shape
from p2pfl.data.sources.load import image_source
from p2pfl.data.tables.column import Column
from p2pfl.data.tables.column_types import column_kind, is_boolean_column
from p2pfl.data.tables.decoding import is_table
from p2pfl.data.tables.files import read_table
from p2pfl.data.tables.missing_values import check_no_empty_columns, handle_missing_values
from p2pfl.data.tables.preprocessing import (
    MISSING,
    NumericColumn,
    TablePreprocessing,
    fit_preprocessing,
    is_continuous,
)
from p2pfl.data.tables.schema_file import TableSchema
from p2pfl.data.text.encoding import is_text_preprocessing
from p2pfl.errors import DataError
from p2pfl.grid.catalog.column_advice import ColumnAdvice, analyze_column
from p2pfl.grid.catalog.schemas import MAX_LABEL_LENGTH, MIN_CLASS_ROWS, ColumnSchema, Schema, sort_labels
from p2pfl.grid.catalog.source import DatasetSource
from p2pfl.printable import format_names, shell_quote
from p2pfl.recipe.read_options import read_options
from p2pfl.recipe.size_limits import parse_image_size
from p2pfl.specs import did_you_mean_suffix, is_function_reference

if TYPE_CHECKING:
    import pandas as pd

Moments: TypeAlias = tuple[float, float]  # mean and standard deviation

_MIN_MATCHING_FRACTION = 0.9  # a declaration that matches a smaller fraction of a column's cells is a mistake


class RareClassesError(DataError):
    """The error raised when publishing would reveal the names of rare classes without the owner's consent.

    Attributes:
        classes: The names of all classes.
        rare: The names of the classes with fewer than `MIN_CLASS_ROWS` samples.
    """

    def __init__(self, classes: tuple[str, ...], rare: tuple[str, ...]) -> None:
        super().__init__(
            f"class {rare[0]!r} has fewer than {MIN_CLASS_ROWS} samples, and publishing its name would reveal that "
            f"the dataset contains such samples. If that is acceptable, add --classes '{','.join(classes)}'."
        )
        self.classes = classes
        self.rare = rare


def infer_schema(source: DatasetSource) -> tuple[DatasetSource, Schema, Data]:
    """Load a dataset and infer its schema, returning (source with fitted preprocessing, schema, data).

    Raises:
        DataError: If the data cannot be read or used, or does not match the owner's declarations.
    """
    if is_table(source.data, source.target):
        if read_label_table(Path(source.data), {"target": source.target, "ignore": source.ignore}, private=True):
            raise DataError(f"{source.data} lists image files. Publish the folder that contains it instead.")
        if source.declared_shape is not None or source.image_size:
            flag = "--image-size" if source.image_size else "--image-shape"
            raise DataError(f"{source.data} is a table, but {flag} only applies to a folder of images. Remove {flag}.")
        schema, table = _infer_table_schema(source)
        source = msgspec.structs.replace(source, preparation=msgspec.to_builtins(table))
        data = source.load(all_partitions=True)
        if schema.labels and not _declared_classes(source):
            _check_rare_classes(data)
        return source, schema, data
    source = msgspec.structs.replace(source, image_shape=_image_shape(source))
    data = source.load(all_partitions=True)
    reject_text_data(data)
    if source.ranges or source.values or (source.target and not source.image_shape) or source.task or source.ignore:
        raise DataError(
            f"{source.data} is not a table, so it has no columns. Remove --target, --task, --ignore and --column."
        )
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


def _image_shape(source: DatasetSource) -> tuple[int, int, int] | None:
    """Return the shape for loading a folder of images: the declared shape, or else the most common shape."""
    options = read_options({"target": source.target, "missing": source.missing})
    if source.declared_shape is None and source.path and (images := image_source(source.path, options, private=True)):
        channels, height, width = majority_shape(images.files)
        return channels, *(parse_image_size(source.image_size) if source.image_size else (height, width))
    return source.declared_shape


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


def _infer_table_schema(source: DatasetSource) -> tuple[Schema, TablePreprocessing]:
    """Read a table file and return its public schema and the preprocessing of its rows."""
    path = Path(source.data)
    if not path.exists():
        raise DataError(f"the file {path.absolute()} does not exist. Check the path.")
    file = read_table(path).drop_columns(source.ignore)
    frame = file.frame
    target, names = source.target, [str(name) for name in frame.columns]
    if target is None or target not in names:
        problem = "no target column was specified" if target is None else f"the target column {target!r} does not exist"
        raise DataError(
            f"{problem}. Choose the column to predict with --target. The columns of {path.name} are: "
            f"{format_names(names)}."
        )
    if too_long := next((name for name in names if len(name) > MAX_LABEL_LENGTH), ""):
        raise DataError(
            f"the column name {too_long!r} is longer than {MAX_LABEL_LENGTH} characters. Shorten it in the file, or "
            "exclude the column with --ignore."
        )
    for name in (*source.ranges, *source.values):
        if name not in names:
            raise DataError(
                f"{path.name} has no column {name!r}{did_you_mean_suffix(name, names) or '.'} Its columns are: "
                f"{format_names(names)}."
            )
    string_columns = {
        *source.values,
        *([target] if _declared_classes(source) or source.task == "classification" else []),
    }
    file.check_columns(name for name in names if name not in string_columns)
    columns = tuple(_infer_column_schema(name, frame[name], source) for name in names if name != target)
    input_names = [column.name for column in columns if column.width]
    if not input_names:
        raise DataError(
            _no_inputs_message(path.name, [analyze_column(name, frame[name]) for name in names if name != target])
        )
    check_no_empty_columns(frame[[*input_names, target]])
    frame = handle_missing_values(frame[[*input_names, target]], target, source.missing, file.rows.file_row_number)
    train, _ = hold_back(file.rows[row] for row in frame.index.tolist())
    numeric_names = [column.name for column in columns if column.kind == "number"]
    if not numeric_names:  # `fit_preprocessing` needs at least one input column
        frame = frame.assign(**{"": 0.0})
    task: Task | None = (
        "classification" if _declared_classes(source) else "regression" if target in source.ranges else source.task
    )
    fitted = fit_preprocessing(frame[[*(numeric_names or [""]), target]], target, train, task)
    if task is None and fitted.task == "regression":
        _check_task(target, frame[target])
    schema = Schema(
        task=fitted.task,
        shape=(sum(column.width for column in columns),),
        outputs=len(fitted.labels) or 1,
        labels=fitted.labels,
        columns=columns,
        target=target,
        target_range=source.ranges.get(target),
    )
    if classes := _declared_classes(source):
        undeclared = [label for label in fitted.labels if label not in classes]
        if undeclared:
            raise DataError(
                f"the target column {target!r} contains the undeclared class {undeclared[0]!r}. List all possible "
                f"classes, as in --classes {shell_quote(undeclared[0])},…"
            )
        schema = msgspec.structs.replace(schema, outputs=len(classes), labels=classes)
    moments = {column.name: (column.mean, column.std) for column in fitted.columns if isinstance(column, NumericColumn)}
    return schema, build_preprocessing(schema, {**moments, target: (fitted.target_mean, fitted.target_std)})


def _check_task(target: str, cells: "pd.Series[Any]") -> None:
    """Raise `DataError` if only a few rows make the target continuous, because the task would reveal them."""
    common = cells[cells.map(cells.value_counts()) >= MIN_CLASS_ROWS]
    if len(common) and len(cells) - len(common) < MIN_CLASS_ROWS and not is_continuous(common):
        raise DataError(
            f"the target column {target!r} is treated as a regression target only because of "
            f"{len(cells) - len(common)} rows, and the published task would reveal that. Correct these rows, or add "
            "--task regression."
        )


def _no_inputs_message(file: str, columns: Iterable[ColumnAdvice]) -> str:
    """Return the error message for a table that has only text columns and therefore no training inputs."""
    flags = [f"--column {column.column_argument}" for column in columns if column.proposed and column.column_argument]
    if not flags:
        return (
            f"{file} has no columns usable for training: they contain only names, IDs or text with too many distinct "
            "values. Add numeric columns, or merge the values into fewer categories."
        )
    return (
        f"{file} has only text columns, which can be used for training only if their categories are published. If the "
        f"categories may be made public, declare them, as in {flags[0]}"
    )


def _infer_column_schema(name: str, cells: "pd.Series[Any]", source: DatasetSource) -> ColumnSchema:
    """Return the public schema of a column, raising `DataError` if its cells contradict the declaration."""
    kind = "bool" if source.missing == "category" and is_boolean_column(cells) else column_kind(cells)
    cells = cells.dropna()
    if name in source.values:
        values = sort_labels(source.values[name])
        _check_declaration(
            name, cells.astype(str).isin(values).mean(), f"one of the declared values ({format_names(values)})"
        )
        if source.missing == "category":  # even if no cell is empty here, so that all owners have the same inputs
            values = sort_labels((*values, MISSING))
        return ColumnSchema(name=name, kind="category", values=values)
    if name in source.ranges:
        if kind not in ("number", "bool"):
            raise DataError(
                f"column {name!r} contains text, so it cannot have a numeric range. Declare its categories instead, "
                f"as in --column {shell_quote(name)}=a,b,c."
            )
        low, high = source.ranges[name]
        _check_declaration(name, cells.between(low, high).mean(), f"in the declared range from {low:g} to {high:g}")
        return ColumnSchema(name=name, low=low, high=high)
    return ColumnSchema(
        name=name, kind="text" if kind in ("text", "category") else "bool" if kind == "bool" else "number"
    )


def _check_declaration(name: str, matching_fraction: float, declaration: str) -> None:
    """Raise `DataError` if too few cells of a column match its declared range or categories.

    A small fraction of mismatches is allowed, because the owner may want to hide these values.
    """
    if matching_fraction < _MIN_MATCHING_FRACTION:
        raise DataError(
            f"only {matching_fraction:.0%} of the cells in column {name!r} are {declaration}. Correct the declaration "
            f"with --column {shell_quote(name)}=…"
        )


def _declared_classes(source: DatasetSource) -> tuple[str, ...]:
    """Return the classes declared with --classes or as the categories of the target column, in sorted order."""
    return sort_labels(source.classes or source.values.get(source.target or "", ()))


def _check_rare_classes(data: Data) -> None:
    """Raise `RareClassesError` if a class has so few samples that its name could reveal an individual row."""
    if data.task != "classification":
        return
    counts = Counter(torch.cat([data.train.targets, data.test.targets]).tolist())
    rare = [label for index, label in enumerate(data.labels) if 0 < counts[index] < MIN_CLASS_ROWS]
    if rare:
        raise RareClassesError(data.labels, tuple(rare))
