"""Defines the control messages that peers exchange, and their MessagePack encoding.

These rules keep the protocol compatible and safe to decode:

- Each message type has a numeric tag that is never reused.
- Fields are only ever appended, and new fields have a default.
- Every string, list and number has a limit, and an encoded message is at most `MAX_MESSAGE_BYTES` long.

Decoding a message that violates a limit raises `ProtocolError`. Control messages never contain models. A `ModelOffer`
identifies a payload that the receiver downloads separately.

The submodules define the messages by topic. Import them from this package. `Message` lists them in the order of their
tags.
"""

from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from p2pfl.errors import ProtocolError
from p2pfl.protocol.messages.fields import (
    GOSSIP_KEY_BYTES,
    ID_PREFIX_CHARS,
    MAX_EXTENSION_BYTES,
    MAX_GOSSIP_KEYS,
    MAX_LEDGER_DIGESTS,
    MAX_MEMBERS_WITHOUT_GOSSIP,
    MAX_MESH_MEMBERS,
    MAX_MESSAGE_BYTES,
    MAX_REFUSAL_CHARS,
    MAX_ROUND,
    MAX_SECONDS,
    MAX_UNLINKED_PAIRS,
    MAX_UNLINKED_PER_MEMBER,
    Count,
    Id,
    Milliseconds,
    Settings,
    ShortText,
    Size,
    Text,
)
from p2pfl.protocol.messages.membership import (
    Ack,
    AdmissionRecord,
    Goodbye,
    KeyChange,
    LedgerUpdate,
    MemberRecord,
    MembershipUpdate,
    MemberState,
    Notice,
    Ping,
    Probe,
    SignedLedgerHead,
    Suspicion,
)
from p2pfl.protocol.messages.rounds import (
    ExchangeAck,
    ModelOffer,
    OfferDeclined,
    ProgressUpdate,
    ShareCounted,
    ShareWithheld,
    SliceHeader,
    SnapshotRequest,
    UnmaskRequest,
    UnmaskResponse,
)
from p2pfl.protocol.messages.starting import Hello, Join, ModelReady, RejectionNotice, RunDescriptor, RunStanding, Start

__all__ = [
    "GOSSIP_KEY_BYTES",
    "ID_PREFIX_CHARS",
    "MAX_EXTENSION_BYTES",
    "MAX_GOSSIP_KEYS",
    "MAX_LEDGER_DIGESTS",
    "MAX_MEMBERS_WITHOUT_GOSSIP",
    "MAX_MESH_MEMBERS",
    "MAX_MESSAGE_BYTES",
    "MAX_REFUSAL_CHARS",
    "MAX_ROUND",
    "MAX_SECONDS",
    "MAX_UNLINKED_PAIRS",
    "MAX_UNLINKED_PER_MEMBER",
    "PROTOCOL_VERSIONS",
    "Ack",
    "AdmissionRecord",
    "Count",
    "ExchangeAck",
    "Extension",
    "Goodbye",
    "Hello",
    "Id",
    "Join",
    "KeyChange",
    "LedgerUpdate",
    "MemberRecord",
    "MemberState",
    "MembershipUpdate",
    "Message",
    "Milliseconds",
    "ModelOffer",
    "ModelReady",
    "Notice",
    "OfferDeclined",
    "Ping",
    "Probe",
    "ProgressUpdate",
    "RejectionNotice",
    "RunDescriptor",
    "RunStanding",
    "Settings",
    "ShareCounted",
    "ShareWithheld",
    "ShortText",
    "SignedLedgerHead",
    "Size",
    "SliceHeader",
    "SnapshotRequest",
    "Start",
    "Suspicion",
    "Text",
    "UnmaskRequest",
    "UnmaskResponse",
    "decode",
    "encode",
]

PROTOCOL_VERSIONS = (5, 5)  # lowest and highest supported protocol version


class Extension(msgspec.Struct, frozen=True, tag=12):
    """A generic message with an opaque body, used by higher protocol layers.

    Attributes:
        kind: Name of the message type. Receivers ignore unknown kinds.
        body: The encoded content, whose format depends on the kind.
    """

    kind: ShortText
    body: Annotated[bytes, Meta(max_length=MAX_EXTENSION_BYTES)]


Message: TypeAlias = (
    Hello
    | RejectionNotice
    | ModelReady
    | Start
    | Join
    | MembershipUpdate
    | ProgressUpdate
    | ModelOffer
    | OfferDeclined
    | SnapshotRequest
    | Goodbye
    | Extension
    | Ping
    | Ack
    | Probe
    | Suspicion
    | KeyChange
    | UnmaskRequest
    | UnmaskResponse
    | LedgerUpdate
    | SignedLedgerHead
    | ShareWithheld
    | ShareCounted
    | ExchangeAck
)

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def encode(message: Message) -> bytes:
    """Serialize a control message to MessagePack bytes.

    Raises:
        ValueError: The encoded message is longer than `MAX_MESSAGE_BYTES`, so receivers would reject it.
    """
    data = _encoder.encode(message)
    if len(data) > MAX_MESSAGE_BYTES:
        raise ValueError(
            f"the encoded {type(message).__name__} message has {len(data)} bytes, which exceeds the limit of "
            f"{MAX_MESSAGE_BYTES} bytes"
        )
    return data


def decode(data: bytes) -> Message:
    """Deserialize and validate a control message from MessagePack bytes.

    Raises:
        ProtocolError: The data is not exactly one well-formed message, or it exceeds a size limit.
    """
    if len(data) > MAX_MESSAGE_BYTES:
        raise ProtocolError(
            "message too long", f"the message has {len(data)} bytes, but the limit is {MAX_MESSAGE_BYTES}"
        )
    try:
        return _decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError("malformed message", str(error)[:200]) from error
