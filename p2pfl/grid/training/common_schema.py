"""Merges the schemas of tables that their owners declared differently, and validates the result at each owner.

Owners may differ in column order, ranges and the spelling of names, or have only a subset of the categories and
classes. In that case, the proposal includes the merged schema for which its model was built. If a proposal has no
schema, the schemas of all owners are equal.
"""

import hashlib
from collections.abc import Sequence

import msgspec

from p2pfl.data.schema.agreement import ColumnConflict, merge_column
from p2pfl.data.tables.declarations.column import Column
from p2pfl.errors import ProtocolError
from p2pfl.grid.catalog.cards import DatasetCard
from p2pfl.grid.catalog.comparison import unify_schemas
from p2pfl.grid.catalog.schemas import ColumnSchema, Schema, sort_labels
from p2pfl.grid.policy.proposal import Proposal

MAX_SCHEMA_LENGTH = 1 << 18  # in characters of JSON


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
        columns = tuple(
            ColumnSchema.from_agreed(_common_column([table[name].to_column() for table in tables]))
            for name in tables[0]
        )
        target = _common_column([_target_column(schema) for schema in schemas])
    except ColumnConflict:
        return None
    labels = sort_labels(target.categories or ())
    return msgspec.structs.replace(
        first,
        columns=columns,
        shape=(sum(column.width for column in columns),),
        labels=labels,
        outputs=len(labels) or first.outputs,
        target_range=target.range,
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


def _target_column(schema: Schema) -> Column:
    low, high = schema.target_range or (None, None)
    return Column(name=schema.target, role="target", categories=schema.labels, low=low, high=high)


def _common_column(columns: Sequence[Column]) -> Column:
    """Merge the owners' columns, or raise `ColumnConflict`.

    One owner must have all categories, because two declared names might otherwise refer to the same category.
    """
    merged = merge_column(columns)
    if all(len(column.categories or ()) < len(merged.categories or ()) for column in columns):
        raise ColumnConflict
    return merged
