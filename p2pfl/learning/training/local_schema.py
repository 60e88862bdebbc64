"""Describes one peer's data to the protocol, which reports it to the other peers and merges their schemas."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial

import msgspec

from p2pfl.data.scales import KeptScale
from p2pfl.data.schema.merge import merge_schemas
from p2pfl.data.schema.own_schema import build_peer_schema, local_scales
from p2pfl.data.schema.scale_check import fitting_scales
from p2pfl.data.schema.schema import (
    MAX_SCHEMA_BYTES,
    PeerSchema,
    TensorSchema,
    decode_agreed_schema,
    decode_network_facts,
    encode_schema,
    with_names,
    without_scales,
)
from p2pfl.data.sources.load import Data
from p2pfl.data.tables.declarations.specification import TablePreprocessing
from p2pfl.errors import DataError
from p2pfl.learning.decision import class_counts, uses_decision_weights
from p2pfl.limits import MIN_ROWS
from p2pfl.protocol.schema_types import CLASS_COUNT, LocalSchema, Scales
from p2pfl.recipe.auto import needs_classes
from p2pfl.recipe.recipe import NetworkRecipe


@dataclass(frozen=True)
class SchemaConditions:
    """The state of a peer that decides what its schema contains, and whether it binds the other peers."""

    is_decided: bool  # an earlier run, which this run resumes, has fixed the schema
    is_declared: bool  # the encoding does not depend on the samples
    is_private: bool  # no statistics of the data may be sent
    is_partitioned: bool  # every peer has the full dataset, and trains on one partition
    has_decision_weights: bool  # the model can get a threshold from the sizes of the classes
    asks_for_auto: bool
    kept_scales: Callable[[], Mapping[str, KeptScale]]  # returns the scales that the network has agreed on so far


def build_local_schema(
    data: Data, agreed_schema: bytes, classes: Sequence[str], request: NetworkRecipe, conditions: SchemaConditions
) -> LocalSchema | None:
    """Return the schema of a peer's full dataset, or None if it is too large to send.

    Args:
        agreed_schema: The encoded schema of the network, or empty before an agreement.
        classes: The classes that the network has decided to predict.
        request: The recipe before `auto` is resolved.

    Raises:
        DataError: The dataset contains none of the classes.
    """
    is_table = data.preparation.get("kind") == "table"
    is_fixed = conditions.is_decided or (conditions.is_declared and is_table)

    rows = len(data.train) if is_table else sum(class_counts(data.train))
    has_counts = rows >= MIN_ROWS and conditions.has_decision_weights and not conditions.is_partitioned
    counts = decode_network_facts(agreed_schema).class_counts if conditions.is_decided else ()
    known = {CLASS_COUNT + label: (float(count), 1.0) for label, count in zip(data.labels, counts, strict=False)}
    wishes: dict[str, object] = {
        "is_auto": conditions.asks_for_auto,
        "sums_classes": has_counts and uses_decision_weights(request),
    }
    if conditions.is_decided and agreed_schema:  # the schema must not depend on who resumes the run
        saved = decode_agreed_schema(agreed_schema)
        wishes["summed_rows"] = decode_network_facts(agreed_schema).summed_rows
        if isinstance(saved, TensorSchema):
            wishes["features"] = saved.features
        elif isinstance(saved, TablePreprocessing) and not saved.width:  # it has only the digest of its columns
            wishes["packed_scales"] = saved.packed_scales or ""

    def describe(columns: tuple[str, ...]) -> PeerSchema:
        kept = {} if is_fixed else fitting_scales(data, conditions.kept_scales())
        flags = {"decided": is_fixed, "dealt": conditions.is_partitioned, "public": conditions.is_private}
        schema = build_peer_schema(data, columns, kept=kept, **flags)
        # Declared classes are public, even if they are rare locally.
        labels = [label for label in data.labels if label in {*schema.classes, *classes}]
        open_task = None if needs_classes(msgspec.structs.asdict(request)) else schema.open_task
        return msgspec.structs.replace(schema, classes=tuple(labels) or schema.classes, open_task=open_task, **wishes)

    # Only a table's schema depends on the columns. For other data, do not keep the dataset alive.
    fixed = describe(())
    encode_local_schema = _schema_encoder(describe if is_table else lambda columns: fixed, known)
    negotiate = partial(merge_schemas, classes=tuple(classes))
    agreement = negotiate((("this peer", encode_local_schema(tuple(local_scales(data)), ())),))
    if agreement.refused:
        raise DataError(f"this peer{agreement.refused[0]}")
    local_schema = agreement.common
    if max(len(local_schema), len(encode_schema(fixed))) > MAX_SCHEMA_BYTES:
        return None
    unscaled = encode_schema(without_scales(decode_agreed_schema(local_schema)))
    return LocalSchema(encode_local_schema, negotiate, local_schema, unscaled, agreed_schema or local_schema)


def _schema_encoder(
    describe: Callable[[tuple[str, ...]], PeerSchema], known: Mapping[str, KeptScale]
) -> Callable[[tuple[str, ...], Scales], bytes]:
    """Return `LocalSchema.encode`, which adds the results of secure sums to those `known` from a checkpoint."""

    @lru_cache(maxsize=4)  # called again on every event in the lobby
    def encode(columns: tuple[str, ...], summed: Scales) -> bytes:
        schema = describe(columns)
        names = [*(column.name for column in schema.columns + schema.dates), schema.target]
        return encode_schema(
            msgspec.structs.replace(schema, kept={**with_names(dict(summed), names), **known, **schema.kept})
        )

    return encode
