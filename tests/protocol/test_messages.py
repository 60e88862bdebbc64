from contextlib import suppress
from typing import get_args

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.errors import ProtocolError
from p2pfl.limits import MAX_MEMBERS
from p2pfl.protocol.messages import (
    MAX_MESSAGE_BYTES,
    MAX_ROUND,
    Ack,
    ExchangeAck,
    Extension,
    Goodbye,
    Hello,
    Join,
    KeyChange,
    LedgerUpdate,
    MemberRecord,
    MembershipUpdate,
    Message,
    ModelOffer,
    ModelReady,
    OfferDeclined,
    Ping,
    Probe,
    ProgressUpdate,
    RejectionNotice,
    RunDescriptor,
    ShareCounted,
    ShareWithheld,
    SignedLedgerHead,
    SnapshotRequest,
    Start,
    Suspicion,
    UnmaskRequest,
    UnmaskResponse,
    decode,
    encode,
)

ME = MemberRecord("abcdefgh", "0", "ann", ("10.0.0.1:4000",), 1, "member", 0, 7)
RUNNING = RunDescriptor(
    {"rounds": 3, "lr": 0.1, "topology": "ring", "flag": True}, "f", "l", ("w [3] float32",), 2, init="init"
)
MESSAGES: tuple[Message, ...] = (
    Hello((1, 1), "lan", "i0", ME, 1 << 20, {"rounds": 3}, 4, RUNNING, (ME, ME)),
    RejectionNotice("duplicate seat", "part 1 is taken"),
    ModelReady("f", "l", ("w [3] float32",), "d", 5),
    Start(RUNNING, (ME,)),
    Join("l", "d"),
    MembershipUpdate((ME,)),
    ProgressUpdate(9, True),
    ModelOffer("share", 3, "3.i", 100, "l", "r", "v", 2, 10, 0.5, echo=True),
    OfferDeclined("3.i", "late"),
    SnapshotRequest(4),
    Goodbye(ME),
    Extension("dp", b"\x00\xff"),
    Ping(7, b"t" * 16),
    Ack(7, 1 << 16, b"t" * 16),
    Probe(7, "abcdefgh"),
    Suspicion("abcdefgh", 3),
    KeyChange(2, b"k" * 32, "abcdefgh", b"p" * 32, ("bcdefghi",), b"s" * 64),
    UnmaskRequest(b"s" * 16, (("abcdefgh", b""), ("bcdefghi", b"p" * 33))),
    UnmaskResponse(b"s" * 16, b"a" * 90, (("bcdefghi", b"p" * 32),)),
    LedgerUpdate(2, b"h" * 32, (b"d" * 32,), b"s" * 64),
    SignedLedgerHead(1, b"h" * 32, b"s" * 64),
    ShareWithheld(3),
    ShareCounted(3),
    ExchangeAck("i.3.1"),
)


def encode_raw(kind: str, /, **fields: object) -> bytes:
    """Encode arbitrary fields under the tag of a message type, without validation."""
    tags = {type(message).__name__: type(message).__struct_config__.tag for message in MESSAGES}
    return msgspec.msgpack.encode({"type": tags[kind], **fields})


def wire_fields(message: Message) -> dict[str, object]:
    fields: dict[str, object] = msgspec.msgpack.decode(encode(message))
    del fields["type"]
    return fields


def test_every_message_type_round_trips() -> None:
    assert {type(message) for message in MESSAGES} == set(get_args(Message))
    for message in MESSAGES:
        assert decode(encode(message)) == message


def test_message_tags_are_stable() -> None:
    tags = [msgspec.msgpack.decode(encode(message))["type"] for message in MESSAGES]
    assert tags == [*range(1, 25)]


def test_hello_from_previous_protocol_version_is_decoded() -> None:
    """Otherwise the old peer would get no reply, instead of a message about which end to update."""
    hello_fields = wire_fields(MESSAGES[0])
    running = dict(hello_fields["running"])  # type: ignore[call-overload]
    del running["init"]
    decoded = decode(encode_raw("Hello", **{**hello_fields, "running": running}))
    assert isinstance(decoded, Hello)
    assert decoded.versions == (1, 1)


def test_unknown_fields_are_ignored() -> None:
    assert decode(encode_raw("ProgressUpdate", round=3, finished=True, mood="good")) == ProgressUpdate(3, True)


@pytest.mark.parametrize(
    "data",
    [
        encode_raw("RejectionNotice", reason="x" * 129),
        encode_raw("RejectionNotice", reason="x", detail="x" * 513),
        encode_raw("ProgressUpdate", round=-1),
        encode_raw("ProgressUpdate", round=MAX_ROUND + 1),
        encode_raw("ProgressUpdate", round=1 << 63),
        encode_raw("ProgressUpdate", round="3"),
        encode_raw("ProgressUpdate", round=3.5),
        encode_raw("ProgressUpdate"),
        encode_raw("ModelOffer", **{**wire_fields(MESSAGES[7]), "bytes": (1 << 44) + 1}),
        encode_raw("ModelOffer", **{**wire_fields(MESSAGES[7]), "kind": "gift"}),
        encode_raw("ModelOffer", **{**wire_fields(MESSAGES[7]), "train_s": -1.0}),
        encode_raw("ModelOffer", **{**wire_fields(MESSAGES[7]), "train_s": 1e10}),
        encode_raw("ModelOffer", **{**wire_fields(MESSAGES[7]), "train_s": float("nan")}),
        encode_raw("ModelOffer", **{**wire_fields(MESSAGES[7]), "train_s": float("inf")}),
        encode_raw("ModelOffer", **{**wire_fields(MESSAGES[7]), "echo": 1}),
        encode_raw("Goodbye", me={"peer": "short", "seat": "0", "name": "n"}),
        encode_raw("Goodbye", me={"peer": "UPPERCASE", "seat": "0", "name": "n"}),
        encode_raw("Goodbye", me={"peer": "abcdefgh", "seat": "", "name": "n"}),
        encode_raw("Goodbye", me={"peer": "abcdefgh", "seat": "0", "name": "n" * 65}),
        encode_raw("Goodbye", me={"peer": "abcdefgh", "seat": "0", "name": "n", "state": "asleep"}),
        encode_raw("Goodbye", me={"peer": "abcdefgh", "seat": "0", "name": "n", "addresses": ["h:1"] * 17}),
        encode_raw("MembershipUpdate", members=[{"peer": "abcdefgh", "seat": "0", "name": "n"}] * (MAX_MEMBERS + 1)),
        encode_raw("ModelReady", **{**wire_fields(MESSAGES[2]), "tensors": ["t"] * 65}),
        encode_raw("Hello", **{**wire_fields(MESSAGES[0]), "asked": {str(number): 1 for number in range(65)}}),
        encode_raw("Hello", **{**wire_fields(MESSAGES[0]), "asked": {"k" * 65: 1}}),
        encode_raw("Hello", **{**wire_fields(MESSAGES[0]), "asked": {"k": [1]}}),
        encode_raw("Hello", **{**wire_fields(MESSAGES[0]), "asked": {"k": "x" * ((1 << 14) + 1)}}),
        encode_raw("Hello", **{**wire_fields(MESSAGES[0]), "versions": [1]}),
        encode_raw("Extension", kind="k", body=b"x" * ((1 << 17) + 1)),
        encode_raw("Ping", number=1, table=b"x" * 17),
        encode_raw("Probe", number=1, peer="short"),
        encode_raw("Suspicion", peer="abcdefgh", incarnation=-1),
        encode_raw("KeyChange", **{**wire_fields(MESSAGES[16]), "key": b"x" * 33}),
        encode_raw("KeyChange", **{**wire_fields(MESSAGES[16]), "banned": ["abcdefgh"] * 257}),
        encode_raw("Goodbye", me={"peer": "abcdefgh", "seat": "0", "name": "n", "signature": b"x" * 65}),
        msgspec.msgpack.encode({"type": 99}),
        msgspec.msgpack.encode([]),
        encode(ProgressUpdate(1)) + b"\x00",
        encode(MESSAGES[0])[:-1],
        b"",
        b"\x90" * 10,
        b"\x91" * 100_000,  # excessive nesting
        b"\x00" * (MAX_MESSAGE_BYTES + 1),
    ],
)
def test_oversized_or_malformed_message_is_rejected(data: bytes) -> None:
    with pytest.raises(ProtocolError) as error:
        decode(data)
    assert error.value.reason in ("malformed message", "message too long")
    assert len(str(error.value)) < 300


def test_oversized_message_cannot_be_encoded() -> None:
    large_record = MemberRecord("abcdefgh", "0", "n", ("x" * 128,) * 16)
    with pytest.raises(ValueError, match="exceeds the limit of 262144"):
        encode(MembershipUpdate((large_record,) * 200))


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(st.binary(max_size=400))
def test_random_bytes_raise_only_protocol_errors(data: bytes) -> None:
    with suppress(ProtocolError):
        decode(data)


@pytest.mark.exhaustive
@settings(max_examples=600, deadline=None)
@given(
    st.sampled_from(MESSAGES),
    st.lists(st.tuples(st.integers(0, 400), st.integers(0, 255)), min_size=1, max_size=4),
    st.integers(-3, 3),
)
def test_mutated_messages_raise_only_protocol_errors(
    message: Message, changes: list[tuple[int, int]], stretch: int
) -> None:
    data = bytearray(encode(message))
    for position, value in changes:
        data[position % len(data)] = value
    mutated = bytes(data[: len(data) + min(stretch, 0)]) + b"\xc1" * max(stretch, 0)
    try:
        decoded = decode(mutated)
    except ProtocolError:
        return
    assert decode(encode(decoded)) == decoded  # any accepted message can be forwarded
