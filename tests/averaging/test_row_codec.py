"""Tests that compressing many shares at once gives the values and sizes that live peers send."""

import zlib
from dataclasses import replace

import numpy as np
import pytest
import torch

from p2pfl.averaging.compression.encoding import ShareCodec
from p2pfl.averaging.compression.huffman import huffman_stream
from p2pfl.averaging.compression.named import make_compressor
from p2pfl.averaging.compression.row_codec import find_row_function, transmit_rows
from p2pfl.vectors.layout import ModelLayout

SPECS = ["top-k:fraction=.002", "top-k:bits=4", "random-k", "random-k:bits=8", "quantize", "quantize:bits=4"]


@pytest.mark.sampled(4)
@pytest.mark.parametrize("spec", SPECS)
@pytest.mark.parametrize(("size", "dtype"), [(1, "float32"), (1301, "float32"), (1024, "float64")])
@pytest.mark.parametrize("sends_differences", [False, True])
def test_rows_equal_separate_shares(spec: str, size: int, dtype: str, sends_differences: bool) -> None:
    codec = ShareCodec(make_compressor(spec, ModelLayout((("w", (size,)),), dtype)), sends_differences, seed=3)
    rounds = np.random.default_rng(0).normal(size=(3, 4, size)).astype(dtype)
    rounds[0] = rounds[0].round()  # ties
    rounds[0, 0] = 0
    replicas = np.zeros((4, size), dtype)
    expected = torch.tensor(replicas)
    memory = codec.initial_memory(expected.clone())
    memories = [codec.initial_memory(row.clone()) for row in expected]
    for round, shares in enumerate(rounds):
        sizes = transmit_rows(codec, "abcd", round, shares, replicas, memory)
        for peer, seat in enumerate("abcd"):
            body, memories[peer] = codec.encode(seat, round, torch.tensor(shares[peer]), expected[peer], memories[peer])
            codec.decode(body, expected[peer])
            assert sizes[peer] == len(body)
        np.testing.assert_array_equal(replicas, expected.numpy())
    assert transmit_rows(codec, "abcd", 3, np.full_like(replicas, np.nan), replicas, memory) is None


@pytest.mark.parametrize("part", ["encode", "decode"])
def test_modified_compressor_has_no_row_function(part: str) -> None:
    compressor = make_compressor("top-k", ModelLayout((("w", (9,)),), "float32"))
    assert find_row_function(replace(compressor, **{part: print})) is None


@pytest.mark.parametrize("symbols", [3, 256])
def test_short_streams_equal_those_of_default_zlib(symbols: int) -> None:
    for length in (1, 40, 999, 1000, 1001):
        raw = np.random.default_rng(length).integers(symbols, size=length, dtype=np.uint8)
        deflater = zlib.compressobj(1, wbits=-15, strategy=zlib.Z_HUFFMAN_ONLY)
        assert huffman_stream(raw) == deflater.compress(raw.data) + deflater.flush(zlib.Z_BLOCK) + deflater.flush()
