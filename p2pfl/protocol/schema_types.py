"""Defines the values that the peer state machine and its driver exchange while peers negotiate a data schema."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TypeAlias

from p2pfl.privacy.aggregation.masks import SecureSumSpec
from p2pfl.types import PeerId

Scales: TypeAlias = tuple[tuple[str, tuple[float, ...]], ...]  # mean, standard deviation and count of each column
CLASS_COUNT = "\0class "  # prefix of a column that indicates a class; its first number is its total, not its mean


@dataclass(frozen=True)
class MaskScales:
    """An effect that masks this peer's column statistics for a secure sum. The driver replies with `ScalesMasked`.

    The peer does not contribute if the sum would reveal an individual peer's values.
    """

    groups: Mapping[str, Mapping[PeerId, str]]  # for each column, the ID and name of the peers that have it
    secure_sum: SecureSumSpec

    @property
    def columns(self) -> tuple[str, ...]:
        """The names of the columns whose statistics are summed, in order."""
        return tuple(self.groups)


@dataclass(frozen=True)
class ScalesMasked:
    """An event with this peer's masked contribution to a secure sum of column statistics.

    The contribution is empty if the peer does not take part.
    """

    sum: bytes
    share: bytes


@dataclass(frozen=True)
class SchemaAgreement:
    """The result of negotiating a common data schema among the members of a run.

    Members are identified by their index in the seat-ordered member list.

    Attributes:
        common: The agreed, encoded schema. It is empty until the scales of all columns are known.
        is_merged: Whether the agreed schema differs from the local schema of at least one member.
        summed: The columns whose scales must come from a secure sum, each with the members that have the column.
        senders: The members that take part in that sum.
        requested_scales: The columns whose scales each member should disclose.
        refused: The members that cannot take part, each with a reason. The reason is appended to the member's name to
            form a sentence. It is empty for a member whose data the others are asked to adapt to.
        differences: The reasons in `refused`, each preceded by the member's name.
        differing_members: The member that each entry of `differences` is about.
        remarks: Warnings about things that the members should check.
    """

    common: bytes = b""
    is_merged: bool = False
    summed: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    senders: tuple[int, ...] = ()
    requested_scales: Mapping[int, tuple[str, ...]] = field(default_factory=dict)
    refused: Mapping[int, str] = field(default_factory=dict)
    remarks: tuple[str, ...] = ()
    differences: tuple[str, ...] = ()
    differing_members: tuple[int, ...] = ()


@dataclass(frozen=True)
class LocalSchema:
    """The schema of this peer's data, with the functions to publish it and to negotiate a common schema.

    Attributes:
        encode: Returns the encoded schema for other peers, given the columns whose scales to disclose and the scales
            obtained from secure sums.
        negotiate: Negotiates a common schema, given each member's name and encoded schema in seat order, and whether a
            secure sum is possible.
        standalone: The schema that this peer would use without other peers.
        unscaled: The same schema without the column scales, which are private.
        common: The schema for which the model was built.
        is_provisional: Whether the model cannot train on `common`, and must be built again for the final schema.
    """

    encode: Callable[[tuple[str, ...], Scales], bytes]
    negotiate: Callable[[tuple[tuple[str, bytes], ...], bool], SchemaAgreement]
    standalone: bytes
    unscaled: bytes
    common: bytes
    is_provisional: bool = False
