"""Merges the schemas of tables that their owners declared differently, and validates the result at each owner.

Owners may differ in column order, ranges and the spelling of names, or have only a subset of the categories and
classes. In that case, the proposal includes the merged schema for which its model was built. If a proposal has no
schema, the schemas of all owners are equal.
"""

import hashlib
from collections.abc import Sequence

import msgspec

from p2pfl.data.scales import scale_from_range, units_may_differ
from p2pfl.data.tables.declarations.column import Range
from p2pfl.errors import ProtocolError
from p2pfl.grid.catalog.cards import DatasetCard
from p2pfl.grid.catalog.comparison import unify_schemas
from p2pfl.grid.catalog.schemas import ColumnSchema, Schema, sort_labels
from p2pfl.grid.policy.proposal import Proposal

MAX_SCHEMA_LENGTH = 1 << 18  # in characters of JSON


class _SchemaConflict(Exception):
    """The error raised when the columns or classes of two schemas cannot be merged."""


def are_equivalent(schemas: Sequence[Schema]) -> bool:
    """Return whether the schemas are equal except for their text columns."""
    return len(set(map(_without_text, schemas))) == 1


def compatible_schema(cards: Sequence[DatasetCard]) -> Schema | None:
    """Return a schema that covers all of the given datasets, or None if no single model fits them."""
    schemas = [card.schema for card in cards]
    return schemas[0] if are_equivalent(schemas) else common_schema(schemas)


def common_schema(schemas: Sequence[Schema]) -> Schema | None:
    """Merge schemas into one that covers all of them, without text columns, or return None on conflict."""
    schemas = unify_schemas([*map(_without_text, schemas)])
    first, tables = schemas[0], [{column.name: column for column in schema.columns} for schema in schemas]
    if not any(tables) and are_equivalent(schemas):
        return first
    if not all(tables) or any(table.keys() != tables[0].keys() for table in tables):
        return None
    if any((other.task, other.target) != (first.task, first.target) for other in schemas):
        return None
    try:
        columns = tuple(_common_column([table[name] for table in tables]) for name in tables[0])
        labels = _superset_of_names([schema.labels for schema in schemas])
        target_range = _common_range([schema.target_range for schema in schemas])
    except _SchemaConflict:
        return None
    return msgspec.structs.replace(
        first,
        columns=columns,
        shape=(sum(column.width for column in columns),),
        labels=labels,
        outputs=len(labels) or first.outputs,
        target_range=target_range,
    )


def effective_schema(proposal: Proposal, local_schema: Schema) -> Schema:
    """Return the schema for encoding an owner's rows: the proposal's schema if it has one, or else the owner's.

    Raises:
        ProtocolError: If the proposal's schema is malformed or incompatible with the owner's.
    """
    if not proposal.schema:
        return local_schema
    if len(proposal.schema) > MAX_SCHEMA_LENGTH:
        raise ProtocolError(
            "impossible settings", f"the schema of the proposal is too long ({len(proposal.schema)} characters)"
        )
    try:
        schema = msgspec.json.decode(proposal.schema, type=Schema)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ProtocolError(
            "impossible settings", f"the schema of the proposal is malformed: {str(error)[:200]}"
        ) from error
    if not covers_schema(schema, local_schema):
        raise ProtocolError(
            "shapes do not fit",
            "the columns, ranges or classes of the proposal do not cover those of the owner's dataset",
        )
    return schema


def schema_digest(schema: Schema) -> str:
    """Return a hash of a schema, used to detect that it changed after a training request was received."""
    return hashlib.blake2b(msgspec.json.encode(schema), digest_size=16).hexdigest()


def covers_schema(schema: Schema, local_schema: Schema) -> bool:
    """Return whether a proposed schema has the same columns as the owner's and covers all their values.

    This check prevents an untrusted schema from singling out rows, for example with a narrow range around one age.
    """
    return common_schema((schema, local_schema)) == _without_text(schema)


def _without_text(schema: Schema) -> Schema:
    return msgspec.structs.replace(schema, columns=tuple(column for column in schema.columns if column.width))


def _common_column(columns: Sequence[ColumnSchema]) -> ColumnSchema:
    """Merge column schemas into one that covers all their values, or raise `_SchemaConflict` if they conflict."""
    first = columns[0]
    if any(column.kind != first.kind for column in columns):
        raise _SchemaConflict
    if first.kind == "category":
        return msgspec.structs.replace(first, values=_superset_of_names([column.values for column in columns]))
    if first.kind == "bool":
        return first
    low, high = _common_range([column.range for column in columns]) or (None, None)
    return msgspec.structs.replace(first, low=low, high=high)


def _superset_of_names(lists: Sequence[tuple[str, ...]]) -> tuple[str, ...]:
    """Return the sorted list of names that includes all the other lists, or raise `_SchemaConflict` if none does.

    The union is not used, because two different names might then refer to the same class or category.
    """
    union = sort_labels(name for names in lists for name in names)
    if all(set(names) != set(union) for names in lists):
        raise _SchemaConflict
    return union


def _common_range(ranges: Sequence[Range | None]) -> Range | None:
    """Return the smallest range that contains all declared ranges, or None if none was declared.

    Raises:
        _SchemaConflict: If the ranges differ so much that they may use different units.
    """
    declared = [item for item in ranges if item is not None]
    scales = [scale_from_range(*item) for item in declared]
    if any(units_may_differ(item, other) for item in scales for other in scales):
        raise _SchemaConflict
    return (min(low for low, _ in declared), max(high for _, high in declared)) if declared else None
