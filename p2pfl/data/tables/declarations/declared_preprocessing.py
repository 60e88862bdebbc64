"""Builds preprocessing specifications from the user's column declarations or from a TOML file."""

from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from p2pfl.data.tables.declarations.column import Column, ColumnDeclaration
from p2pfl.errors import DataError
from p2pfl.printable import shell_quote
from p2pfl.runtime.input_paths import input_path
from p2pfl.text_files import InvalidTomlError, parse_toml, read_text, toml_hint
from p2pfl.types import JSON


def preprocessing_from_declarations(
    columns: Mapping[str, ColumnDeclaration], target: str | None, classes: Sequence[str] = ()
) -> Mapping[str, JSON]:
    """Build a table preprocessing specification from declared columns, without looking at any rows.

    Args:
        columns: The declared range or categories of each column, by name. Undeclared columns are not used.
        target: The name of the column to predict.
        classes: The classes of the target, unless `columns` declares its categories or range.

    Raises:
        DataError: If the declarations do not define a target and at least one input column.
    """
    from p2pfl.data.tables.declarations.schema_file import TableSchema

    if target is None:
        raise DataError("columns were declared without a target. Specify the column to predict with --target COLUMN.")
    if not columns.keys() - {target}:
        raise DataError(
            f"no input columns are declared for predicting {target!r}. Declare them, for example with --column "
            "age=0:120 --column sex=f,m."
        )
    if target not in columns and len(classes) < 2:
        raise DataError(
            f"the target {target!r} has no declared classes or range. Declare at least two classes (for example, "
            f"--classes no,yes) or a range (for example, --column {shell_quote(f'{target}=0:300')})."
        )
    declared = (
        Column(name=name, role="target" if name == target else "input").declare(columns[name]) for name in columns
    )
    schema = TableSchema(target=target, labels=tuple(classes), columns=tuple(declared))
    preprocessing: Mapping[str, JSON] = msgspec.to_builtins(schema.encoding())
    return preprocessing


def declared_classes(preprocessing: Mapping[str, JSON]) -> tuple[str, ...]:
    """Return the classes declared in an array preprocessing specification, or raise `DataError` if it is invalid."""
    try:
        return tuple(dict.fromkeys(map(str, msgspec.convert(preprocessing.get("labels"), tuple[str | int, ...]))))
    except msgspec.ValidationError as error:
        raise DataError(
            f"invalid array preprocessing settings ({error}). List the classes, for example: labels = [0, 1]."
        ) from error


def read_preprocessing_file(file: Path) -> Mapping[str, JSON]:
    """Read a preprocessing specification from a TOML file, or raise `DataError` if the file is invalid.

    The format is described in docs/reference/data_formats.md.
    """
    from p2pfl.data.tables.declarations.schema_file import decode_table_schema

    try:
        text = read_text(file)
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise DataError(f"cannot read the preparation file {file}: {reason}") from error
    try:
        preprocessing = _with_kind(parse_toml(text))
    except InvalidTomlError as error:
        hint = toml_hint(text)
        message = f"cannot read the preparation file {file}: {error}"
        raise DataError(f"{message}. Hint: {hint}." if hint else message) from error
    if preprocessing.get("kind") not in ("image", "array"):  # `load_data` validates these two kinds
        try:
            decode_table_schema(preprocessing)
        except DataError as error:
            raise DataError(f"{file}: {error}") from error
    return preprocessing


def resolve_preparation(preparation: Mapping[str, JSON] | Path | str | None) -> Mapping[str, JSON] | None:
    """Return the value of the `preparation` option as a mapping, reading it from a file if it is a path."""
    if isinstance(preparation, Path | str):
        return read_preprocessing_file(input_path(preparation))
    return preparation and _with_kind(preparation)


def _with_kind(settings: Mapping[str, JSON]) -> Mapping[str, JSON]:
    is_image = settings.keys() & {"black", "white"} and "columns" not in settings
    return {"kind": "image", **settings} if is_image else settings
