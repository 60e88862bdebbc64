"""Merges the schemas that owners have published by the rules of `data.schema.agreement`, or describes the conflicts."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, TypeAlias

from msgspec.structs import replace

from p2pfl.data.schema.agreement import (
    ColumnConflict,
    classes_option,
    find_renamed_classes,
    merge_column,
    ranges_suggest_different_units,
    recode_options,
    suggest_recoding,
    unify_columns,
)
from p2pfl.data.tables.declarations.column import Column
from p2pfl.grid.catalog.schemas import MAX_CLASSES, MAX_VALUES, ColumnSchema, Schema, sort_labels
from p2pfl.printable import MAX_LISTED, format_names, pluralize, printable
from p2pfl.specs.matching import find_name

if TYPE_CHECKING:
    from p2pfl.grid.catalog.cards import DatasetCard

_PropertyValue: TypeAlias = "str | tuple[str, ...]"  # tuples are compared in full, but abbreviated in messages

DIFFERENCE_FIXES = (
    "An owner can remove a difference without editing the file, with p2pfl dataset update NAME and --rename OLD=NEW or "
    "--ignore COLUMN for a column, --recode COLUMN:OLD=NEW for a category or class, --factor COLUMN=NUMBER for a unit, "
    "--column or --classes for a declaration, or --image-size for images."
)


def common_schema(schemas: Sequence[Schema]) -> Schema | None:
    """Merge schemas into one that covers all of them, without text columns, or return None on conflict."""
    schemas = _unify_schemas([*map(without_text, schemas)])
    if any(_find_conflicts(schemas)):
        return None
    first = schemas[0]
    columns = tuple(ColumnSchema.from_agreed(merge_column(versions)) for versions in _inputs_by_name(schemas).values())
    target = merge_column([*map(_target_column, schemas)])
    labels = sort_labels(target.categories or ())
    if not columns and {*labels} == {*first.labels}:
        labels = first.labels  # the classes of images and arrays may be in any order
    return replace(
        first,
        columns=columns,
        shape=(sum(column.width for column in columns),) if columns else first.shape,
        labels=labels,
        outputs=len(labels) or first.outputs,
        target_range=target.range,
    )


def without_text(schema: Schema) -> Schema:
    """Return a schema without its text columns. They are not used for training, so they may differ between owners."""
    return replace(schema, columns=tuple(column for column in schema.columns if column.width))


def schema_differences(entries: "Iterable[DatasetCard]") -> list[str]:
    """Return one line per difference that prevents a `common_schema`, or an empty list if there is one."""
    schemas = _schemas_by_owner(entries)
    return [
        _describe_property(title, dict(zip(schemas, values, strict=True)))
        for title, values in _find_conflicts([*schemas.values()])
    ]


def coding_warnings(entries: "Iterable[DatasetCard]", names: Sequence[str] | None = None) -> list[str]:
    """Return one warning per column whose categories or classes look like two codings of the same values.

    Args:
        names: The columns to check. Defaults to all.
    """
    by_name: dict[str, dict[str, Column]] = defaultdict(dict)
    for owner, schema in _schemas_by_owner(entries).items():
        for column in (*map(ColumnSchema.to_column, schema.columns), _target_column(schema)):
            if column.categories and (names is None or find_name(column.name, names)):
                by_name[column.name][owner] = column
    return [warning for name, columns in by_name.items() if (warning := _coding_warning(name, columns))]


def describe_renamed_classes(entries: "Iterable[DatasetCard]", confirmed: Sequence[str]) -> str:
    """Describe the owners that seem to have other names for classes, or return "" if `confirmed` lists all classes."""
    schemas = _schemas_by_owner(entries)
    lists = {owner: schema.labels for owner, schema in schemas.items()}
    if all(find_name(label, confirmed) for labels in lists.values() for label in labels):
        return ""
    target = next(iter(schemas.values())).target
    renamed = find_renamed_classes([*lists.values()], is_table=bool(target))
    if not renamed:
        return ""
    fixes = [f"ask {[*lists][index]} to {_recoding_fix(target, pairs)}" for index, pairs in renamed.items()]
    return printable(
        f"the owners seem to have different names for a class ({_describe_property('classes', lists)}). If they mean "
        f"the same, {', and '.join(fixes)}. If the classes differ, add {classes_option([*lists.values()])}."
    )


def _recoding_fix(column: str, pairs: Mapping[str, str]) -> str:
    return f"run p2pfl dataset update with {recode_options(column, pairs)}" if column else "rename its classes"


def describe_range_mismatch(entries: "Iterable[DatasetCard]", name: str) -> str:
    """List the ranges that owners declared for a column if they suggest different units, or else return ""."""
    ranges: dict[tuple[float, float], list[str]] = defaultdict(list)
    for owner, schema in _schemas_by_owner(entries).items():
        spelled = find_name(name, [column.name for column in schema.columns])
        for column in schema.columns:
            if column.name == spelled and column.low is not None and column.high is not None:
                ranges[column.low, column.high].append(owner)
    if not ranges_suggest_different_units([*ranges]):
        return ""
    return "; ".join(f"{low:.12g} to {high:.12g} at {format_names(owners)}" for (low, high), owners in ranges.items())


def _unify_schemas(schemas: Sequence[Schema]) -> list[Schema]:
    """Return the schemas with the first spelling of each column, category and class name."""
    tables = unify_columns([[*map(ColumnSchema.to_column, each.columns), _target_column(each)] for each in schemas])
    return [
        replace(
            schema,
            columns=tuple(map(ColumnSchema.from_agreed, inputs)),
            target=target.name,
            labels=target.categories or (),
        )
        for schema, (*inputs, target) in zip(schemas, tables, strict=True)
    ]


def _inputs_by_name(schemas: Sequence[Schema]) -> dict[str, list[Column]]:
    """Return the descriptions of each input column in the schemas that have it."""
    inputs = defaultdict(list)
    for schema in schemas:
        for column in without_text(schema).columns:
            inputs[column.name].append(column.to_column())
    return inputs


def _target_column(schema: Schema) -> Column:
    low, high = schema.target_range or (None, None)
    return Column(name=schema.target, role="target", categories=schema.labels, low=low, high=high)


def _find_conflicts(schemas: Sequence[Schema]) -> Iterator[tuple[str, Sequence[_PropertyValue]]]:
    """Yield the title of each property that cannot be merged, with its value in each schema.

    Unlike a peer, an owner must have every column, because it can only encode the columns that it has published.
    """
    yield from _find_input_conflicts(schemas)
    yield from _find_target_conflicts(schemas)


def _find_input_conflicts(schemas: Sequence[Schema]) -> Iterator[tuple[str, Sequence[_PropertyValue]]]:
    """Yield the conflicts between the inputs: per column if all datasets are tables, and otherwise as a whole."""
    if all(schema.columns for schema in schemas):
        tables = [{column.name: column for column in schema.columns} for schema in schemas]
        for name, versions in _inputs_by_name(schemas).items():
            title = f"column {name!r}"
            if len(versions) < len(schemas) or not _can_merge(versions):
                yield title, [str(table.get(name, "missing")) for table in tables]
            else:
                yield from _check_union_size(title, versions, MAX_VALUES)
    else:
        inputs = [_describe_inputs(schema) for schema in schemas]
        if len(set(inputs)) > 1:
            yield "inputs", inputs


def _find_target_conflicts(schemas: Sequence[Schema]) -> Iterator[tuple[str, Sequence[_PropertyValue]]]:
    """Yield the conflicts between the targets and between their lists of classes."""
    targets = [_target_column(schema) for schema in schemas]
    # Lists of classes can be merged, so the number of outputs must agree only if there are no class names.
    distinct_targets = {(schema.task, schema.target, 0 if schema.labels else schema.outputs) for schema in schemas}
    is_same_target = len(distinct_targets) == 1
    has_classes = all(schema.labels for schema in schemas)
    if not is_same_target or not (has_classes or _can_merge(targets)):
        yield "target", [_describe_target(schema) for schema in schemas]

    if has_classes and not _can_merge(targets):
        yield "classes", [schema.labels for schema in schemas]
    elif has_classes:
        yield from _check_union_size("classes", targets, MAX_CLASSES)


def _can_merge(columns: Sequence[Column]) -> bool:
    try:
        merge_column(columns)
    except ColumnConflict:
        return False
    return True


def _check_union_size(
    title: str, columns: Sequence[Column], limit: int
) -> Iterator[tuple[str, Sequence[_PropertyValue]]]:
    """Yield a conflict if the united list is longer than a schema can be on the wire."""
    lists = [column.categories or () for column in columns]
    if (count := len(set[str]().union(*lists))) > limit:
        yield f"{title} ({count} values together, but at most {limit} are possible)", lists


def _coding_warning(name: str, columns: Mapping[str, Column]) -> str:
    """Compare each owner's list with the most common one, as peers do, and describe the first that is suspect."""
    votes = Counter(column.categories for column in columns.values())
    reference = max(columns.values(), key=lambda column: votes[column.categories])
    for owner, column in columns.items():
        if pairs := suggest_recoding(column, reference):
            lists = {each: version.categories or () for each, version in columns.items()}
            difference = _describe_property(f"column {name!r}" if name else "classes", lists)
            fix = _recoding_fix(name, pairs)
            return printable(
                f"{difference}. These count as different values. If they mean the same, ask {owner} to {fix}."
            )
    return ""


def _describe_property(title: str, values_by_owner: Mapping[str, _PropertyValue]) -> str:
    owners_by_value: dict[_PropertyValue, list[str]] = defaultdict(list)
    for owner, value in values_by_owner.items():
        owners_by_value[value].append(owner)
    descriptions = [
        f"{_format_property(value, owners_by_value)} at {format_names(owners)}"
        for value, owners in owners_by_value.items()
    ]
    return f"{title}: {'; '.join(descriptions)}"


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
    return f"{len(value)} entries including {format_names(differing or value)}"


def _describe_inputs(schema: Schema) -> str:
    if schema.columns:
        return f"a table with {pluralize(len(schema.columns), 'column')}"
    return f"{schema.dtype} {'×'.join(map(str, schema.shape))}"


def _describe_target(schema: Schema) -> str:
    description = "a class" if schema.labels else "a number" if schema.outputs == 1 else f"{schema.outputs} numbers"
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
    return dict(zip(map(label, cards), _unify_schemas([entry.schema for entry in cards]), strict=True))
