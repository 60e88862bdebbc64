"""Tests for Huffman coding with zlib, including the decoding of untrusted input."""

import tracemalloc
import zlib

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.averaging.compression import huffman
from p2pfl.averaging.compression.huffman import (
    compress_if_smaller,
    decompress_if_needed,
    huffman_decode,
    huffman_encode,
    max_huffman_bytes,
)
from p2pfl.errors import ProtocolError


def to_tensor(data: bytes) -> torch.Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8) if data else torch.empty(0, dtype=torch.uint8)


def to_bytes(body: torch.Tensor) -> bytes:
    return body.numpy().tobytes()


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(st.binary(min_size=1, max_size=3000), st.binary(max_size=100))
def test_encoding_round_trips(first: bytes, second: bytes) -> None:
    body = huffman_encode(to_tensor(first), to_tensor(second))
    assert body.numel() <= max_huffman_bytes(len(first + second))
    assert to_bytes(huffman_decode(body, len(first + second))) == first + second


def test_skewed_bytes_shrink_and_uniform_bytes_barely_grow(monkeypatch: pytest.MonkeyPatch) -> None:
    generator = torch.Generator().manual_seed(0)
    skewed = torch.randn(50_000, generator=generator).mul_(8).to(torch.int8).view(torch.uint8)
    uniform = torch.randint(256, (50_000,), generator=generator, dtype=torch.uint8)
    assert huffman_encode(skewed).numel() < 0.65 * 50_000  # 8 · √(2πe) ≈ 33 values in use: 5 of 8 bits
    assert 50_000 < huffman_encode(uniform).numel() <= max_huffman_bytes(50_000)
    assert compress_if_smaller(uniform) is uniform
    monkeypatch.setattr(huffman, "_MAX_INPUT_BYTES", 49_999)  # the input now counts as too slow to compress
    assert 50_000 < huffman_encode(skewed).numel() <= max_huffman_bytes(50_000)
    assert torch.equal(huffman_decode(huffman_encode(skewed), 50_000), skewed)
    assert compress_if_smaller(skewed) is skewed


def test_each_part_has_separate_code() -> None:
    generator = torch.Generator().manual_seed(0)
    parts = [torch.randint(low, low + 16, (5000,), generator=generator, dtype=torch.uint8) for low in (0, 16, 32, 48)]
    assert huffman_encode(*parts).numel() < 1.05 * 4 * 5000 / 2  # 4 bits per byte; a shared code would need 6


def test_compression_is_detected_from_length() -> None:
    for plain in (to_tensor(b"\0" * 1000), to_tensor(bytes(range(256)))):
        assert torch.equal(decompress_if_needed(compress_if_smaller(plain), plain.numel()), plain)


@pytest.mark.slow
def test_decompression_bomb_is_rejected_with_bounded_memory() -> None:
    bomb = to_tensor(zlib.compress(bytes(50 << 20), wbits=-15))
    assert bomb.numel() < 60_000
    tracemalloc.start()
    for decode in (huffman_decode, decompress_if_needed):
        with pytest.raises(ProtocolError, match="malformed share"):
            decode(bomb, 100_000)
    assert tracemalloc.get_traced_memory()[1] < 1 << 20
    tracemalloc.stop()


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\xff" * 20,
        to_bytes(huffman_encode(to_tensor(b"abc" * 9)))[:-1],
        to_bytes(huffman_encode(to_tensor(b"abc" * 9))) + b"\0",
        bytes(99),
    ],
    ids=["empty", "invalid stream", "truncated", "trailing data", "too long"],
)
def test_malformed_stream_is_rejected(body: bytes) -> None:
    for decode in (huffman_decode, decompress_if_needed):
        with pytest.raises(ProtocolError, match="malformed share"):
            decode(to_tensor(body), 27)


def test_short_content_is_rejected_if_length_is_known() -> None:
    body = huffman_encode(to_tensor(b"\0" * 26))
    assert huffman_decode(body, 27).numel() == 26
    with pytest.raises(ProtocolError, match=r"expected 27 bytes.*got 26"):
        decompress_if_needed(body, 27)
