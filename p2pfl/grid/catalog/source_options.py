"""Applies an owner's flags and preparation file to the record of a dataset."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from p2pfl.data.images.loading import declared_shape, has_shape
from p2pfl.data.tables.declarations.column import Column, ColumnDeclaration
from p2pfl.data.tables.declarations.declared_preprocessing import declared_classes, resolve_preparation
from p2pfl.data.tables.declarations.schema_file import column_options, decode_table_schema
from p2pfl.data.tables.interpreting.reading import read_with_schema
from p2pfl.errors import DataError
from p2pfl.grid.catalog.published_datasets import PublishedDataset
from p2pfl.grid.catalog.source import DatasetSource
from p2pfl.printable import format_names
from p2pfl.recipe.read_options import READ_SETTINGS, ReadOptions, read_options
from p2pfl.specs import split_names
from p2pfl.specs.matching import find_name


def with_options(
    source: DatasetSource,
    options: ReadOptions,
    columns: Mapping[str, ColumnDeclaration],
    classes: tuple[str, ...] | None,
    image_shape: tuple[int, int, int] | None,
) -> DatasetSource:
    """Return the record with the arguments that are not None. See `make_dataset_source` for their meaning.

    A dataset keeps its `ReadingVersion` until it gets an option that this version lacks.
    """
    if unknown := sorted(options.keys() - set(READ_SETTINGS)):
        raise TypeError(f"unexpected keyword argument {unknown[0]!r}")
    given = {name: value for name, value in options.items() if value is not None}
    preparation = resolve_preparation(options.get("preparation"))
    if preparation is not None:
        source, given["preparation"] = _with_preparation(source, preparation)

    # Four options are fields of the record. The others are stored together in `reading`.
    merged: dict[str, Any] = {**read_options({**source.chosen_options, **given})}
    defaults = {"target": None, "task": None, "missing": "refuse", "ignore": ()}
    fields = {name: merged.pop(name, default) for name, default in defaults.items()}

    # Collect the columns that stop being inputs: they are now ignored, or define the groups or the time.
    changed = read_options(given)
    dropped = [name for text in changed.get("ignore", ()) for name in (text, *split_names(text))]
    dropped += [option.column for option in column_options(changed) if option.changes.get("role") in ("group", "time")]

    reading: dict[str, Any] | None = None
    if source.reading is not None or merged:
        reading = msgspec.json.decode(msgspec.json.encode(merged))  # the same types as after loading the saved record
    source = replace(
        source,
        **fields,
        reading=reading,
        classes=source.classes if classes is None else classes,
        declared_shape=image_shape or source.declared_shape,
    )
    return _with_declarations(source, columns, dropped)


def stop_ignoring(source: DatasetSource, chosen: Sequence[str]) -> DatasetSource:
    """Return the record without the `chosen` columns among its ignored ones."""
    ignore: list[str] = []
    for entry in source.ignore:
        if find_name(entry, chosen):
            continue
        names = split_names(entry)
        remaining = [name for name in names if not find_name(name, chosen)]
        ignore += [entry] if remaining == names else remaining
    return replace(source, ignore=tuple(ignore))


def keep_columns_private(
    source: DatasetSource, previous: PublishedDataset, chosen: Sequence[str], on_note: Callable[[str], None] | None
) -> DatasetSource:
    """Return the updated record of a table such that it publishes only the earlier columns and the `chosen` ones."""
    columns = _read_columns(source)
    inherited = {*previous.source.ranges, *previous.source.values}
    declared = [name for name in (*source.ranges, *source.values) if name not in inherited]  # by a preparation file
    allowed = _allowed_headers(columns, previous, [*chosen, *declared])
    unpublished = [column.file_name for column in columns if column.role == "input" and column.file_name not in allowed]
    if unpublished and on_note is not None:
        on_note(
            f"{format_names(unpublished, conjunction='and')} stayed private. To publish a further column, declare its "
            "range or values."
        )
    return replace(source, ignore=(*source.ignore, *unpublished))


def _read_columns(source: DatasetSource) -> Sequence[Column]:
    """Return the columns of a dataset's table, including the ignored ones."""
    return read_with_schema(Path(source.data), source.options, version=source.reading_version).schema.columns


def _allowed_headers(columns: Sequence[Column], previous: PublishedDataset, chosen: Sequence[str]) -> set[str]:
    """Return the file's headers of the columns that are already published or `chosen`.

    Each name claims at most one column, and an exact match wins, so that `age` does not also publish `AGE`.
    """
    headers = [column.file_name for column in columns]
    header_by_name = dict(zip(headers, headers, strict=True))
    for column in columns:
        header_by_name[column.name] = column.file_name
    earlier_headers = {}
    for option in column_options(previous.source.options):
        if option.flag == "--rename":
            earlier_headers[option.changes["name"]] = option.column
    private = set(previous.source.ignore)
    for entry in previous.source.ignore:
        private.update(split_names(entry))

    def find_header(name: str) -> str | None:
        found = find_name(name, header_by_name)
        return None if found is None else header_by_name[found]

    claimed = [find_header(name) for name in chosen]
    published = [column.name for column in previous.schema.columns]
    for name in (previous.schema.target, *published):
        header = find_name(earlier_headers.get(name, name), headers) or find_header(name)
        if header not in private:  # a private `AGE` must not take the place of an `age` that has left the file
            claimed.append(header)
    return {header for header in claimed if header is not None}


def _with_declarations(
    source: DatasetSource, columns: Mapping[str, ColumnDeclaration], dropped: list[str]
) -> DatasetSource:
    """Add declared ranges and categories, and remove the earlier ones of these and the `dropped` columns."""
    replaced = _find_replaced_declarations(source, [*columns, *dropped])
    ranges = {name: bounds for name, bounds in source.ranges.items() if name not in replaced}
    values = {name: names for name, names in source.values.items() if name not in replaced}
    for name, declaration in columns.items():
        if isinstance(declaration[0], str):
            values[name] = tuple(dict.fromkeys(map(str, declaration)))
        else:
            ranges[name] = (float(declaration[0]), float(declaration[1]))
    return replace(source, ranges=ranges, values=values)


def _find_replaced_declarations(source: DatasetSource, names: Sequence[str]) -> set[str]:
    """Return the names of the record's declarations that are about the same columns as `names`.

    `AGE` means the column `age`, unless the table has both.
    """
    matching = {name for name in (*source.ranges, *source.values) if find_name(name, names)}
    if matching.issubset(names):
        return matching
    try:
        columns = _read_columns(source)
    except DataError:  # publishing reads the table again, and reports the problem
        return matching
    headers = [column.file_name for column in columns] + [column.name for column in columns]
    meant = {find_name(name, headers) for name in names}
    return {name for name in matching if find_name(name, headers) in meant}


def _with_preparation(source: DatasetSource, content: Mapping[str, Any]) -> tuple[DatasetSource, Any]:
    """Move what a preparation file has in common with the flags into the record, and return the rest of the file.

    Later flags can then replace these entries.
    """
    if content.get("kind") == "image":
        if has_shape(content):
            source = replace(source, declared_shape=declared_shape(content))
        levels = {key: content[key] for key in ("black", "white") if key in content}
        return source, {"kind": "image", **levels} if levels else None
    if content.get("kind") == "array":
        return replace(source, classes=declared_classes(content)), None
    return _with_table_preparation(source, content)


def _with_table_preparation(source: DatasetSource, content: Mapping[str, Any]) -> tuple[DatasetSource, Any]:
    """Apply `_with_preparation` to a table. A mean and std are dropped, because the grid publishes only ranges."""
    schema = decode_table_schema(content)
    declared: dict[str, ColumnDeclaration] = {}
    unused = []
    split_options: dict[str, str] = {}
    remaining_columns = []
    for column in schema.columns:
        declaration = column.categories or column.range
        if column.role not in ("input", "target"):
            unused.append(column.name)
        elif declaration:
            declared[column.name] = declaration
        remaining = replace(column, mean=None, std=None, low=None, high=None, categories=None)
        if column.role in ("group", "time"):
            split_options[column.role] = column.name
            remaining = replace(remaining, role="ignored")
        remaining_columns.append(remaining)

    source = replace(
        _with_declarations(source, declared, unused),
        target=schema.target or source.target,
        task=schema.task or source.task,
        missing=schema.missing if "missing" in content else source.missing,
        classes=schema.labels or source.classes,
        reading={**(source.reading or {}), **split_options},
    )
    rest = replace(
        schema,
        labels=(),
        task=None,
        missing="refuse",
        columns=tuple(remaining_columns),
        other_columns="ignored" if schema.is_complete else schema.other_columns,
    )
    return source, msgspec.to_builtins(rest)
