"""Negotiates a common schema for the model's inputs and outputs among the peers waiting for the first round.

This module treats a schema as opaque bytes, which only the `learning` package interprets. `LocalSchema.negotiate` is a
pure function of the schemas of all members, so every peer reaches the same result.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass

from p2pfl.events import CHECK_DATA, INCOMPATIBLE
from p2pfl.printable import printable
from p2pfl.protocol.messages import MemberRecord, ModelReady, RunDescriptor
from p2pfl.protocol.schema_types import LocalSchema, MaskScales, ScalesMasked, SchemaAgreement
from p2pfl.protocol.starting.scale_sum import ScaleSum

UNSPECIFIED_SCHEMA = b"unsaid"  # placeholder for a custom model whose inputs and outputs have no schema


@dataclass(frozen=True)
class SchemaWarning:
    """A warning about the members' data, with the fields of its `Warned` event."""

    text: str
    reason: str
    member: str


class SchemaNegotiation:
    """A peer's state in the negotiation of a common data schema with the other waiting peers."""

    def __init__(self, network: str) -> None:
        self._requested_columns: tuple[str, ...] = ()  # columns whose scales this peer was asked to send
        self._scale_sum = ScaleSum(network)
        self._agreed_schema = b""  # schema that the waiting peers last agreed on
        self._warned: set[str] = set()
        self.is_merged = False
        self.refusals: dict[str, str] = {}  # each reason why the peers cannot train together, with the member's name
        self.warnings: list[SchemaWarning] = []  # pending warnings for the user
        self.own_refusal = ""  # why this peer must leave, to follow its name

    @property
    def summed_columns(self) -> tuple[str, ...]:
        """The columns whose scales were computed by a secure sum over several members."""
        return tuple(name for name, _ in self._scale_sum.scales)

    def ready_fields(self, local_schema: LocalSchema) -> tuple[bytes, bytes, ScalesMasked]:
        """Return the schema fields of this peer's `ModelReady` message.

        These are the local schema, the digest of the model's schema, and this peer's contribution to the sum of column
        statistics.
        """
        # Do not hash local scales. A rounded scale has few digits and could be recovered from its hash by brute force.
        is_local_schema = local_schema.common == local_schema.standalone != self._agreed_schema
        built_for = local_schema.unscaled if is_local_schema else local_schema.common
        return (
            local_schema.encode(self._requested_columns, self._scale_sum.scales),
            schema_digest(b"" if local_schema.is_provisional else built_for),
            self._scale_sum.contribution,
        )

    def store_contribution(self, contribution: ScalesMasked) -> bool:
        """Store this peer's masked contribution if it belongs to the current sum, and return whether it was stored."""
        return self._scale_sum.store_contribution(contribution)

    def negotiate(
        self,
        local_schema: LocalSchema,
        local_index: int,
        members: Sequence[tuple[MemberRecord, ModelReady]],
        *,
        has_enough_peers: bool,
        is_stable: bool,
    ) -> NegotiationStep:
        """Merge the data schemas that the waiting peers have sent, and return the next step of the negotiation.

        Args:
            local_schema: The schema of this peer's data.
            local_index: This peer's index in `members`.
            members: The members in seat order, each with its `ModelReady` message.
            has_enough_peers: Whether there are enough members to start the run. Column scales are negotiated only then.
            is_stable: Whether no peer has joined or left recently. A secure sum starts only then, because it is tied to
                the current members.
        """
        agreement = _merge_schemas(local_schema, members, allow_sums=True)
        refused = agreement.refused.keys()
        if agreement.differences or has_enough_peers:  # otherwise, keep the reasons of peers that left for the timeout
            names = [members[index][0].name for index in agreement.differing_members]
            self.refusals = dict(zip(agreement.differences, names, strict=True))
        has_majority = len(refused) < sum(ready.meaning not in (b"", UNSPECIFIED_SCHEMA) for _, ready in members)
        own_reason = agreement.refused.get(local_index, "") if has_majority else ""
        for text, member_name in self.refusals.items():
            if text != members[local_index][0].name + own_reason:
                self._warn(text, INCOMPATIBLE, member_name)
        if local_index in refused:
            self.own_refusal = own_reason
            return NegotiationStep(refusal=own_reason and f"this peer{own_reason}")
        for text in agreement.remarks:
            self._warn(text, CHECK_DATA)
        if not agreement.common and not has_enough_peers:
            return NegotiationStep()

        # Some column scales come from a secure sum over the members.
        if agreement.summed:
            if not is_stable:
                return NegotiationStep(should_wait=True)
            peers_by_column = {
                name: [members[index][0].peer for index in indices] for name, indices in agreement.summed.items()
            }
            senders = [members[index] for index in agreement.senders]
            sum_result = self._scale_sum.advance(peers_by_column, senders, members[local_index][0].peer)
            if isinstance(sum_result, MaskScales):
                return NegotiationStep(sum_request=sum_result)
            if sum_result is None:
                return NegotiationStep()  # contributions are still missing
            if sum_result:
                return NegotiationStep()  # the result must be sent to the other peers first
            agreement = _merge_schemas(local_schema, members, allow_sums=False)  # the sum cannot be computed

        # The agreement may need the scales of columns that this peer has not been asked for yet.
        if local_index in agreement.requested_scales:
            needed_columns = set(agreement.requested_scales[local_index])
            if not needed_columns.issubset(self._requested_columns):
                self._requested_columns = tuple(sorted(needed_columns.union(self._requested_columns)))
                return NegotiationStep()

        self.is_merged = agreement.is_merged
        self._agreed_schema = agreement.common
        return NegotiationStep(agreement.common, refused_indices=frozenset(refused))

    def record_refusal(self, member_name: str, refusal: str) -> None:
        """Report why another peer has left, unless this peer has already reported it."""
        text = member_name + refusal
        if not any(known.startswith(text) for known in self._warned):  # the message may be truncated
            self.refusals = {printable(text): member_name}
            self._warn(printable(text), INCOMPATIBLE, member_name)

    def _warn(self, text: str, reason: str, member_name: str = "") -> None:
        if text not in self._warned:
            self._warned.add(text)
            self.warnings.append(SchemaWarning(text, reason, printable(member_name)))


@dataclass(frozen=True)
class NegotiationStep:
    """The outcome of one step of the schema negotiation, which determines what this peer does next.

    Attributes:
        common_schema: The agreed schema to build the model for, or empty if there is none yet.
        sum_request: The request to contribute to a secure sum of column statistics, if one is needed.
        should_wait: Whether to wait until the set of peers is stable.
        refusal: The error message that explains why this peer cannot take part, if it cannot.
        refused_indices: The indices of the other members that cannot take part.
    """

    common_schema: bytes = b""
    sum_request: MaskScales | None = None
    should_wait: bool = False
    refusal: str = ""
    refused_indices: frozenset[int] = frozenset()


def _merge_schemas(
    local_schema: LocalSchema, members: Sequence[tuple[MemberRecord, ModelReady]], *, allow_sums: bool
) -> SchemaAgreement:
    return local_schema.negotiate(tuple((member.name, ready.meaning) for member, ready in members), allow_sums)


def schema_digest(schema: bytes) -> bytes:
    """Return the 16-byte BLAKE2b hash of a serialized data schema."""
    return hashlib.blake2b(schema, digest_size=16).digest()


def run_recipe_id(running: RunDescriptor) -> str:
    """Return the recipe identifier that the model offers of a run carry.

    This is the recipe's fingerprint, followed by the schema's digest if the members have merged different schemas.
    """
    return f"{running.fingerprint}+{schema_digest(running.meaning).hex()}" if running.joined else running.fingerprint


def have_same_schema(first: ModelReady, second: ModelReady) -> bool:
    """Return whether two peers have built their models for the same data schema.

    A peer that reports no schema is compatible with every other peer.
    """
    return (
        UNSPECIFIED_SCHEMA in (first.meaning, second.meaning)
        or b"" in (first.common, second.common)
        or first.common == second.common
    )
