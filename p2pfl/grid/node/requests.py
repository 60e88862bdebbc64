"""Defines typed requests between grid nodes and the frames that carry requests and responses.

A request type is a subclass of `Request`, parameterized by its response type:

    class Count(Request[int], frozen=True):
        data: str

The class name identifies the request on the wire. Never rename a request class, and add only fields that have a
default.
"""

from typing import Annotated, Any, ClassVar, TypeAlias, get_args

import msgspec
from msgspec import Meta

from p2pfl.errors import ProtocolError
from p2pfl.protocol.messages import Count, ShortText, Size, Text

MAX_INLINE_BYTES = 1 << 16  # larger bodies use a separate connection, so they do not delay small messages

_Body: TypeAlias = Annotated[bytes, Meta(max_length=MAX_INLINE_BYTES)]


class Request[Answer](msgspec.Struct, frozen=True):
    """The base class of all requests between grid nodes.

    The type parameter is the response type, which msgspec must be able to decode.

    Attributes:
        max_bytes: The maximum size of the encoded request that a node accepts.
        max_response_bytes: The maximum size of the encoded response that the caller accepts.
    """

    max_bytes: ClassVar[int] = MAX_INLINE_BYTES
    max_response_bytes: ClassVar[int] = MAX_INLINE_BYTES


def response_type(request: type[Request[Any]]) -> Any:  # Any: a type or an alias like `tuple[int, ...]`
    return get_args(request.__orig_bases__[0])[0]  # type: ignore[attr-defined]  # set by `typing` for generic bases


class RequestFrame(msgspec.Struct, frozen=True, tag=1):
    """A frame that carries a request, either inline or as a token with which to fetch it.

    Attributes:
        number: The call number, which the caller chooses and the response repeats.
        name: The class name of the request.
        bytes: The size of the encoded request.
        body: The encoded request, or empty if it must be fetched.
        token: The token for fetching the encoded request, or empty if it is inline.
    """

    number: Count
    name: ShortText
    bytes: Size
    body: _Body = b""
    token: ShortText = ""


class AnswerFrame(msgspec.Struct, frozen=True, tag=2):
    """A frame that carries the response to a request, either inline or as a token with which to fetch it.

    Attributes:
        number: The call number of the request.
        bytes: The size of the encoded response.
        body: The encoded response, or empty if it must be fetched.
        token: The token for fetching the encoded response, or empty if it is inline.
    """

    number: Count
    bytes: Size
    body: _Body = b""
    token: ShortText = ""


class RefusalFrame(msgspec.Struct, frozen=True, tag=3):
    """A frame that informs the caller that its request was refused.

    Attributes:
        number: The call number of the request.
        reason: The reason code. See `p2pfl.reasons`.
        detail: An optional human-readable explanation.
    """

    number: Count
    reason: ShortText
    detail: Text = ""


class CancelFrame(msgspec.Struct, frozen=True, tag=4):
    """A frame that cancels a request because the caller is no longer waiting for the response.

    Attributes:
        number: The call number of the request.
    """

    number: Count


Frame: TypeAlias = RequestFrame | AnswerFrame | RefusalFrame | CancelFrame

_encoder = msgspec.msgpack.Encoder()
_frame_decoder: msgspec.msgpack.Decoder[Frame] = msgspec.msgpack.Decoder(Frame)


def encode(value: object) -> bytes:
    """Encode a frame, request or response as MessagePack."""
    return _encoder.encode(value)


def decode_frame(data: bytes) -> Frame:
    """Decode a frame from MessagePack. Raise `ProtocolError` if the data is not a valid frame."""
    try:
        return _frame_decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError("malformed message", str(error)[:200]) from error


def decode(data: bytes | memoryview, body_type: Any) -> Any:  # Any: see `response_type`
    """Decode a request or response of the given type. Raise `ProtocolError` if the data is invalid."""
    try:
        return msgspec.msgpack.decode(data, type=body_type)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError("malformed message", str(error)[:200]) from error
