"""Writes safetensors headers and parses them with strict validation.

Other readers accept some malformed headers, such as those with duplicate keys, gaps between tensors, or empty tensors
with huge dimensions. This module requires unique tensor names and tensors that fill the rest of the file without gaps.
All checks run before any memory is allocated for tensors.
"""

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from math import prod
from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from p2pfl.errors import ModelError

MAX_HEADER_BYTES = 1 << 19  # enough bytes for 5,000 tensors, while keeping malformed files cheap to reject
DTYPE_BYTES: Mapping[str, int] = {
    "F64": 8, "I64": 8, "U64": 8, "F32": 4, "I32": 4, "U32": 4, "F16": 2, "BF16": 2, "I16": 2, "U16": 2, "I8": 1,
    "U8": 1, "BOOL": 1, "C64": 8,
}  # fmt: skip
_PREFIX_BYTES = 8
_METADATA_KEY = "__metadata__"
_JSON_STRING = re.compile(rb'"[^"\\]*(?:\\.[^"\\]*)*"', re.DOTALL)

_Size: TypeAlias = Annotated[int, Meta(ge=0, le=1 << 62)]


class Span(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The dtype, shape and position of a tensor in a safetensors file.

    `data_offsets` holds the start and end byte offsets, relative to the end of the header.
    """

    dtype: str
    shape: Annotated[tuple[_Size, ...], Meta(max_length=64)]
    data_offsets: tuple[_Size, _Size]


_SPAN_DECODER = msgspec.json.Decoder(Span)


@dataclass(frozen=True)
class SafetensorsHeader:
    """The parsed contents of a safetensors header."""

    spans: Mapping[str, Span]  # tensor entries by name, in file order
    metadata: Mapping[str, str]


def encode_header(tensors: Iterable[tuple[str, str, tuple[int, ...]]], metadata: Mapping[str, str]) -> bytes:
    """Serialize the safetensors header for the given tensors, each described as (name, dtype, shape).

    The header is padded to a multiple of 8 bytes, so that the tensor data is aligned.
    """
    entries: dict[str, object] = {_METADATA_KEY: dict(metadata)} if metadata else {}
    start = 0
    for name, dtype, shape in tensors:
        end = start + prod(shape) * DTYPE_BYTES[dtype]
        entries[name] = {"dtype": dtype, "shape": list(shape), "data_offsets": [start, end]}
        start = end
    text = json.dumps(entries, separators=(",", ":"), ensure_ascii=False).encode()
    text += b" " * (-len(text) % _PREFIX_BYTES)
    return len(text).to_bytes(_PREFIX_BYTES, "little") + text


def header_bytes(prefix: bytes, file_bytes: int, limit: int = MAX_HEADER_BYTES) -> int:
    """Return the size in bytes of a safetensors header, including its 8-byte length prefix.

    Args:
        prefix: First 8 bytes of the file, or the entire file if it is shorter.
        file_bytes: Size of the file in bytes.
        limit: Maximum allowed header size in bytes.

    Raises:
        ModelError: If the file is truncated or not a safetensors file, or if the header exceeds the limit.
    """
    if len(prefix) < _PREFIX_BYTES:
        raise ModelError(f"the file has only {file_bytes} bytes, which is too short for a safetensors header")
    length = int.from_bytes(prefix[:_PREFIX_BYTES], "little")
    if length > file_bytes - _PREFIX_BYTES:
        raise ModelError(f"the header declares a size of {length} bytes, but the file has only {file_bytes} bytes")
    if length > limit:
        raise ModelError(f"the header size of {length} bytes exceeds the limit of {limit} bytes")
    return _PREFIX_BYTES + length


def read_header(text: bytes, data_bytes: int) -> SafetensorsHeader:
    """Parse and validate the JSON part of a safetensors header.

    Args:
        text: Header without its 8-byte length prefix.
        data_bytes: Number of bytes that follow the header in the file.

    Raises:
        ModelError: If the header is malformed or the tensors do not fill exactly `data_bytes` bytes.
    """
    try:
        entries = msgspec.json.decode(text, type=dict[str, msgspec.Raw])
        raw_metadata = entries.pop(_METADATA_KEY, None)
        metadata = {} if raw_metadata is None else msgspec.json.decode(raw_metadata, type=dict[str, str])
        spans = {name: _SPAN_DECODER.decode(raw) for name, raw in entries.items()}
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ModelError(f"the safetensors header is malformed: {error}") from error
    # The decoder silently drops duplicate keys, so count them: outside of strings, there is exactly one colon per key.
    key_count = 4 * len(spans) + (0 if raw_metadata is None else 1 + len(metadata))
    if _JSON_STRING.sub(b"", text).count(b":") != key_count:
        raise ModelError("the safetensors header is malformed: it contains a duplicate key")
    ordered = dict(sorted(spans.items(), key=lambda item: item[1].data_offsets))
    end = 0
    for name, span in ordered.items():
        start, stop = span.data_offsets
        item_bytes = DTYPE_BYTES.get(span.dtype)
        if item_bytes is None:
            raise ModelError(f"tensor {_truncated_repr(name)} has the unknown dtype {_truncated_repr(span.dtype)}")
        if start != end:
            raise ModelError(
                f"tensor {_truncated_repr(name)} starts at byte {start} instead of {end}, so the tensors overlap or "
                "leave a gap"
            )
        if stop - start != prod(span.shape) * item_bytes:
            raise ModelError(
                f"tensor {_truncated_repr(name)} occupies {stop - start} bytes, which does not match its shape and "
                "dtype"
            )
        end = stop
    if end != data_bytes:
        raise ModelError(f"the header describes {end} bytes of tensor data, but the file contains {data_bytes}")
    return SafetensorsHeader(ordered, metadata)


def _truncated_repr(text: str) -> str:
    return repr(text if len(text) <= 64 else f"{text[:61]}...")
