"""Describes the differences that prevent the datasets of several owners from training the same model."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, TypeAlias

from msgspec.structs import replace

from p2pfl.data.scales import scale_from_range, units_may_differ
from p2pfl.data.schema.agreement import unify_columns
from p2pfl.data.tables.declarations.column import Column
from p2pfl.grid.catalog.schemas import ColumnSchema, Schema
from p2pfl.printable import MAX_LISTED, format_names, pluralize
from p2pfl.specs.matching import find_name, unify_spellings

if TYPE_CHECKING:
    from p2pfl.grid.catalog.cards import DatasetCard

_PropertyValue: TypeAlias = "str | tuple[str, ...]"  # tuples are compared in full, but abbreviated in messages

DIFFERENCE_FIXES = (
    "An owner can remove a difference without editing the file, with p2pfl dataset update NAME and --rename OLD=NEW or "
    "--ignore COLUMN for a column, --recode COLUMN:OLD=NEW for a category or class, --factor COLUMN=NUMBER for a unit, "
    "--column or --classes for a declaration, or --image-size for images."
)


def unify_schemas(schemas: Sequence[Schema]) -> list[Schema]:
    """Return the schemas with the first spelling of each column, category and class name."""
    tables = unify_columns(
        [[*(column.to_column() for column in schema.columns), Column(name=schema.target)] for schema in schemas]
    )
    labels = unify_spellings([schema.labels for schema in schemas])
    return [
        replace(
            schema,
            columns=tuple(map(ColumnSchema.from_agreed, table[:-1])),
            target=table[-1].name,
            labels=labels[0] if classes != schema.labels and {*classes} == {*labels[0]} else classes,
        )
        for schema, table, classes in zip(schemas, tables, labels, strict=True)
    ]


def schema_differences(entries: "Iterable[DatasetCard]") -> list[str]:
    """Return one line per difference between the datasets' schemas, or an empty list if they match."""
    schemas = _schemas_by_owner(entries)
    lines = []
    for title, values_by_owner in _compared_properties(schemas):
        owners_by_value: dict[_PropertyValue, list[str]] = defaultdict(list)
        for owner, value in values_by_owner.items():
            owners_by_value[value].append(owner)
        if len(owners_by_value) > 1:
            descriptions = [
                f"{_format_property(value, owners_by_value)} at {format_names(owners)}"
                for value, owners in owners_by_value.items()
            ]
            lines.append(f"{title}: {'; '.join(descriptions)}")
    return lines


def describe_range_mismatch(entries: "Iterable[DatasetCard]", name: str) -> str:
    """List the ranges that owners declared for a column if they suggest different units, or else return ""."""
    ranges: dict[tuple[float, float], list[str]] = defaultdict(list)
    for owner, schema in _schemas_by_owner(entries).items():
        spelled = find_name(name, [column.name for column in schema.columns])
        for column in schema.columns:
            if column.name == spelled and column.low is not None and column.high is not None:
                ranges[column.low, column.high].append(owner)
    scales = [scale_from_range(*declared) for declared in ranges]
    if not any(units_may_differ(scale, other) for scale in scales for other in scales):
        return ""
    return "; ".join(f"{low:.12g} to {high:.12g} at {format_names(owners)}" for (low, high), owners in ranges.items())


def _compared_properties(schemas: Mapping[str, Schema]) -> Iterator[tuple[str, dict[str, _PropertyValue]]]:
    """Yield each schema property that must match across owners, as (title, value by owner)."""
    tables = {owner: {column.name: column for column in schema.columns} for owner, schema in schemas.items()}
    if all(tables.values()):
        # Text columns are not used for training, so they may differ between owners.
        input_names = (name for columns in tables.values() for name, column in columns.items() if column.width)
        names = dict.fromkeys(input_names)
        for name in names:
            column_by_owner = {owner: columns.get(name) for owner, columns in tables.items()}
            yield f"column {name!r}", {owner: str(column or "missing") for owner, column in column_by_owner.items()}
        common = {name for name in names if all(name in columns for columns in tables.values())}
        order = {owner: tuple(name for name in columns if name in common) for owner, columns in tables.items()}
        yield "column order", dict(order)
    else:
        yield "inputs", {owner: _describe_inputs(schema) for owner, schema in schemas.items()}
    yield "target", {owner: _describe_target(schema) for owner, schema in schemas.items()}
    if all(schema.task == "classification" for schema in schemas.values()):
        yield "classes", {owner: schema.labels for owner, schema in schemas.items()}


def _format_property(value: _PropertyValue, others: Iterable[_PropertyValue]) -> str:
    """Format the value of a schema property for a message that compares it with the values in `others`.

    A long list cannot be shown in full, so only the elements that differ are named.
    """
    if isinstance(value, str):
        return value
    if len(value) <= MAX_LISTED:
        return format_names(value)
    lists = [other for other in others if not isinstance(other, str)]
    differing = [name for name in value if any(name not in other for other in lists)]
    if differing:
        return f"{len(value)} entries including {format_names(differing)}"
    position = next(index for index in range(len(value)) if len({other[index : index + 1] for other in lists}) > 1)
    return f"{value[position]} in position {position + 1} of {len(value)}"


def _describe_inputs(schema: Schema) -> str:
    if schema.columns:
        return f"a table with {pluralize(len(schema.columns), 'column')}"
    return f"{schema.dtype} {'×'.join(map(str, schema.shape))}"


def _describe_target(schema: Schema) -> str:
    description = "a class" if schema.task == "classification" else "a number" if schema.outputs == 1 else "numbers"
    if schema.target_range:
        description += f" from {schema.target_range[0]:.12g} to {schema.target_range[1]:.12g}"
    return f"{description} ({schema.target})" if schema.target else description


def _schemas_by_owner(entries: "Iterable[DatasetCard]") -> dict[str, Schema]:
    """Map each owner's name to its schema, adding the dataset name and owner ID if names are ambiguous."""
    cards = list(entries)
    for label in (
        lambda entry: entry.owner_name,
        lambda entry: f"{entry.owner_name}/{entry.name}",
        lambda entry: f"{entry.owner_name}/{entry.name} ({entry.owner[:8]})",
    ):
        label_counts = Counter(label(entry) for entry in cards)
        if len(label_counts) == len(cards):
            break
    return dict(zip(map(label, cards), unify_schemas([entry.schema for entry in cards]), strict=True))
