"""Tests for encoding, decoding and validating safetensors headers."""

import contextlib
import json
import time
import tracemalloc
from collections.abc import Callable
from typing import Any

import pytest
import safetensors.torch
import torch
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.errors import ModelError
from p2pfl.vectors import framing
from tests.support.messages import mentions
from tests.support.slack import SLACK

FIRST_SPAN = {"dtype": "F32", "shape": [2], "data_offsets": [0, 8]}
SECOND_SPAN = {"dtype": "I64", "shape": [], "data_offsets": [8, 16]}


def header_of(*pairs: tuple[str, Any]) -> bytes:
    """Return a JSON header with the given key-value pairs, which may include duplicate keys."""
    return b"{" + b",".join(f"{json.dumps(key)}:{json.dumps(value)}".encode() for key, value in pairs) + b"}"


def test_header_round_trips() -> None:
    encoded = framing.encode_header([("a", "F32", (2,)), ("ß", "I64", ())], {"note": "x: y"})
    assert framing.header_bytes(encoded[:8], len(encoded) + 16) == len(encoded)
    header = framing.read_header(encoded[8:], 16)
    assert list(header.spans.items()) == [
        ("a", framing.Span("F32", (2,), (0, 8))),
        ("ß", framing.Span("I64", (), (8, 16))),
    ]
    assert header.metadata == {"note": "x: y"}


TENSORS = st.tuples(st.text(max_size=4), st.sampled_from(list(framing.DTYPE_BYTES)), st.lists(st.integers(0, 3)))


@pytest.mark.exhaustive
@given(
    st.lists(TENSORS, max_size=5),
    st.dictionaries(st.text(max_size=3), st.text(max_size=3)),
)
def test_arbitrary_header_round_trips(tensors: list[Any], metadata: dict[str, str]) -> None:
    by_name = {name: (name, dtype, tuple(shape)) for name, dtype, shape in tensors if name != "__metadata__"}
    encoded = framing.encode_header(by_name.values(), metadata)
    ends = [span["data_offsets"][1] for name, span in json.loads(encoded[8:]).items() if name != "__metadata__"]
    header = framing.read_header(encoded[8:], max(ends, default=0))
    assert {name: (name, span.dtype, span.shape) for name, span in header.spans.items()} == by_name
    assert header.metadata == metadata


def test_header_written_by_safetensors_is_read() -> None:
    tensors = {"b": torch.zeros(3), "a": torch.zeros(2, 2, dtype=torch.int64), "c": torch.zeros(0, dtype=torch.bool)}
    encoded = safetensors.torch.save(tensors, {"k": "v"})
    length = framing.header_bytes(encoded[:8], len(encoded))
    header = framing.read_header(encoded[8:length], len(encoded) - length)
    assert {name: span.shape for name, span in header.spans.items()} == {"a": (2, 2), "b": (3,), "c": (0,)}


@pytest.mark.parametrize(
    ("text", "data_bytes", "facts"),
    [
        (header_of(("a", FIRST_SPAN)), 7, ("8 bytes", "contains 7")),
        (header_of(("a", FIRST_SPAN)), 9, ("8 bytes", "contains 9")),
        (header_of(("a", FIRST_SPAN), ("b", {**SECOND_SPAN, "data_offsets": [4, 12]})), 12, ("overlap", "gap")),
        (header_of(("a", FIRST_SPAN), ("b", {**SECOND_SPAN, "data_offsets": [9, 17]})), 17, ("overlap", "gap")),
        (header_of(("a", FIRST_SPAN), ("b", FIRST_SPAN)), 8, ("overlap", "gap")),
        (header_of(("a", FIRST_SPAN), ("a", FIRST_SPAN)), 8, ("duplicate key",)),
        (header_of(("a", {**FIRST_SPAN, "shape": [1 << 40, 0]}), ("a", FIRST_SPAN)), 8, ("duplicate key",)),
        (header_of(("__metadata__", {}), ("a", FIRST_SPAN), ("__metadata__", {"k": "v"})), 8, ("duplicate key",)),
        (b'{"__metadata__":{"k":"v","k":"w"}}', 0, ("duplicate key",)),
        (b'{"a":{"dtype":"F32","dtype" :"F32","shape":[],"data_offsets":[0,4]}}', 4, ("duplicate key",)),
        (b'{"a":{"dtype":"F32","\\u0064type":"F32","shape":[],"data_offsets":[0,4]}}', 4, ("duplicate key",)),
        (header_of(("a", {**FIRST_SPAN, "dtype": "F31"})), 8, ("unknown dtype 'F31'",)),
        (header_of(("a", {**FIRST_SPAN, "shape": [3]})), 8, ("shape", "dtype")),
        (header_of(("a", {**FIRST_SPAN, "shape": [1 << 62, 1 << 62]})), 8, ("shape", "dtype")),
        (header_of(("a", {**FIRST_SPAN, "shape": [-2]})), 8, ("malformed",)),
        (header_of(("a", {**FIRST_SPAN, "shape": [1.5]})), 8, ("malformed",)),
        (header_of(("a", {**FIRST_SPAN, "shape": [1] * 65})), 8, ("malformed",)),
        (header_of(("a", {**FIRST_SPAN, "data_offsets": [8, 0]})), 8, ("overlap", "gap")),
        (header_of(("a", {**FIRST_SPAN, "data_offsets": [-8, 0]})), 8, ("malformed",)),
        (header_of(("a", {**FIRST_SPAN, "data_offsets": [0, 1 << 63]})), 8, ("malformed",)),
        (header_of(("a", {**FIRST_SPAN, "more": 1})), 8, ("malformed",)),
        (header_of(("a", [])), 8, ("malformed",)),
        (header_of(("__metadata__", {"k": 1})), 0, ("malformed",)),
        (b"", 0, ("malformed",)),
        (b"[]", 0, ("malformed",)),
        (b'{"a":', 0, ("malformed",)),
        (b'{"\xff":1}', 0, ("malformed",)),
        (b"{" + b'"a":[' * 20_000, 0, ("malformed",)),
    ],
)
@pytest.mark.fault(43)
def test_invalid_header_is_rejected(text: bytes, data_bytes: int, facts: tuple[str, ...]) -> None:
    with pytest.raises(ModelError) as caught:
        framing.read_header(text, data_bytes)
    assert mentions(caught.value, *facts)
    assert len(str(caught.value)) < 300


@pytest.mark.parametrize(
    ("length", "expected"),
    [
        (1 << 63, "9223372036854775808 bytes"),
        ((1 << 19) + 1, "limit of 524288"),
        (993, "993 bytes, but the file has only 1000"),
    ],
)
@pytest.mark.fault(43)
def test_header_length_above_file_size_or_limit_is_rejected(length: int, expected: str) -> None:
    size = 1000 if length != (1 << 19) + 1 else 1 << 20
    with pytest.raises(ModelError, match=expected):
        framing.header_bytes(length.to_bytes(8, "little"), size)


@pytest.mark.slow
@given(st.binary(max_size=300), st.integers(0, 100))
def test_arbitrary_bytes_parse_or_raise_model_error(text: bytes, data_bytes: int) -> None:
    with contextlib.suppress(ModelError):
        framing.read_header(text, data_bytes)


@pytest.mark.slow
@given(st.integers(0, 200), st.integers(0, 255))
def test_mutated_header_is_rejected_or_still_covers_data(place: int, value: int) -> None:
    encoded = bytearray(framing.encode_header([("a", "F32", (2,)), ("b", "I64", (1, 1))], {"k": "v"})[8:])
    encoded[place % len(encoded)] = value
    try:
        header = framing.read_header(bytes(encoded), 16)
    except ModelError:
        return
    assert sum(span.data_offsets[1] - span.data_offsets[0] for span in header.spans.values()) == 16


def largest_header() -> bytes:
    """Return a header with as many tensors as the size limit allows."""
    parts, size = [b'"0":{"dtype":"U8","shape":[0],"data_offsets":[0,0]}'], 2
    while size < framing.MAX_HEADER_BYTES - 60:
        parts.append(f'"{len(parts)}":{{"dtype":"U8","shape":[0],"data_offsets":[0,0]}}'.encode())
        size += len(parts[-1]) + 1
    return b"{" + b",".join(parts) + b"}"


def largest_header_with_duplicate() -> bytes:
    return largest_header()[:-1] + b',"0":1}'


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.parametrize("build", [largest_header, largest_header_with_duplicate])
@pytest.mark.fault(43)
def test_largest_header_takes_under_50_ms_and_20_mb(build: Callable[[], bytes]) -> None:
    text = build()
    assert len(text) > 0.99 * framing.MAX_HEADER_BYTES
    tracemalloc.start()
    try:
        read(text)
        assert tracemalloc.get_traced_memory()[1] < 20e6
    finally:
        tracemalloc.stop()
    best = min(parse_time_s(text) for _ in range(5))
    assert best < 0.05 * SLACK


def read(text: bytes) -> None:
    with contextlib.suppress(ModelError):
        framing.read_header(text, 0)


def parse_time_s(text: bytes) -> float:
    start_time = time.perf_counter()
    read(text)
    return time.perf_counter() - start_time
