"""Decides for all members whether version 2 of the encoding of `auto` applies to their tables.

A member has version 1 if its recipe selects it, or if it continues from a model that was trained with it.
"""

from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from p2pfl.data.schema.common_schema import MemberSchemas
from p2pfl.data.schema.schema import SECOND_TRAITS, InputColumnSchema, PeerSchema
from p2pfl.specs.matching import match_key


def with_common_version(members: MemberSchemas) -> dict[int, PeerSchema]:
    """Return the schemas with the additions of version 2 among their columns, or else without these additions."""
    if blocking_members(members) or not any(schema.is_auto or schema.decided for schema in members.values()):
        return {index: as_first_version(schema) for index, schema in members.items()}
    texts = {
        match_key(column.name)
        for schema in members.values()
        for column in schema.columns + schema.texts
        if column.categories is not None
    }

    def extend(schema: PeerSchema) -> PeerSchema:
        spare = (InputColumnSchema(name, ()) for name in schema.spare_texts if match_key(name) in texts)
        return replace(schema, columns=(*map(_with_dates_as_days, schema.columns), *schema.texts, *spare))

    return {index: extend(schema) for index, schema in members.items()}


def blocking_members(members: MemberSchemas) -> list[int]:
    """Return the members that keep the network at version 1."""
    binding = [index for index, schema in members.items() if schema.decided][:1]
    return [index for index in binding or members if members[index].encoding_version < 2]


def outdated_members(members: MemberSchemas) -> list[int]:
    """Return the members that cannot follow a binding schema, because it needs version 2."""
    binding = next((schema for schema in members.values() if schema.decided), None)
    if binding is None or not has_additions(binding):
        return []
    return [index for index, schema in members.items() if schema.kind == "table" and schema.encoding_version < 2]


def has_additions(schema: PeerSchema) -> bool:
    """Return whether version 2 encodes a table differently from version 1."""
    traits = {trait for column in schema.columns + schema.dates + schema.texts for trait in column.traits}
    return schema.target_shape == "skewed" or not traits.isdisjoint(SECOND_TRAITS)


def needs_second_version(preparation: Mapping[str, Any]) -> bool:
    """Return whether a stored preprocessing has anything that version 1 lacks."""
    columns = preparation.get("columns", ())
    return bool(preparation.get("is_skewed")) or any(column.keys() & SECOND_TRAITS for column in columns)


def as_first_version(schema: PeerSchema) -> PeerSchema:
    """Return a schema without what version 2 adds."""
    return replace(schema.without_traits(SECOND_TRAITS), target_shape="")


def _with_dates_as_days(column: InputColumnSchema) -> InputColumnSchema:
    if "from_text" not in column.traits:
        return column
    return replace(column, categories=None, traits=tuple("is_date" if t == "is_code" else t for t in column.traits))
