"""Chooses the schema of a proposal, and validates it at each owner.

If the owners' schemas differ, the proposal includes the merged schema for which its model was built. If a proposal has
no schema, the schemas of all owners are equal.
"""

import hashlib
from collections.abc import Sequence

import msgspec

from p2pfl.errors import ProtocolError
from p2pfl.grid.catalog.cards import DatasetCard
from p2pfl.grid.catalog.comparison import common_schema, without_text
from p2pfl.grid.catalog.schemas import Schema
from p2pfl.grid.policy.proposal import Proposal

MAX_SCHEMA_LENGTH = 1 << 18  # in characters of JSON


def are_equivalent(schemas: Sequence[Schema]) -> bool:
    """Return whether the schemas are equal except for their text columns."""
    return len(set(map(without_text, schemas))) == 1


def compatible_schema(cards: Sequence[DatasetCard]) -> Schema | None:
    """Return a schema that covers all of the given datasets, or None if no single model fits them."""
    schemas = [card.schema for card in cards]
    return schemas[0] if are_equivalent(schemas) else common_schema(schemas)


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
    return common_schema((schema, local_schema)) == without_text(schema)
