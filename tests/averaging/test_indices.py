"""Tests for encoding vector indices in about one byte each."""

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.averaging.compression.indices import count_from_fraction, decode_indices, encode_indices, max_index_bytes
from p2pfl.errors import ProtocolError, RecipeError
from tests.support.messages import naming


def test_indices_are_encoded_as_gaps_with_continuation_bytes() -> None:
    assert encode_indices(np.array([0, 1, 4, 259])).tolist() == [0, 0, 2, 254]
    assert encode_indices(np.array([2, 258, 1024])).tolist() == [2, 255, 0, 255, 255, 255, 0]
    assert decode_indices(torch.tensor([2, 255, 0, 255, 255, 255, 0], dtype=torch.uint8), 3, 1025).tolist() == [
        2,
        258,
        1024,
    ]


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(st.sets(st.integers(0, 5000), min_size=1, max_size=300), st.integers(0, 300))
def test_indices_round_trip(indices: set[int], padding: int) -> None:
    size = max(indices) + 1 + padding
    encoded = encode_indices(np.array(sorted(indices)))
    assert encoded.numel() <= max_index_bytes(len(indices), size)
    assert decode_indices(encoded, len(indices), size).tolist() == sorted(indices)


@pytest.mark.parametrize(
    ("encoded", "detail"),
    [
        ([], "expected exactly 2 .*got 0$"),
        ([1], "expected exactly 2 .*got 1$"),
        ([1, 0, 0], "expected exactly 2 .*got 3$"),
        ([1, 0, 255], "got 2 and an incomplete one"),
        ([255, 255], "got 0 and an incomplete one"),
        ([1, 8], "out of range"),
        ([255, 0, 0], "out of range"),
    ],
)
def test_wrong_index_count_or_range_is_rejected(encoded: list[int], detail: str) -> None:
    with pytest.raises(ProtocolError, match=f"malformed share: .*{detail}"):
        decode_indices(torch.tensor(encoded, dtype=torch.uint8), 2, 10)


def test_fraction_is_validated_and_selects_at_least_one_element() -> None:
    assert [count_from_fraction("top-k", fraction, 50) for fraction in (0.001, 0.1, 1)] == [1, 5, 50]
    for fraction in (0, -0.1, 1.01, 100):
        with pytest.raises(
            RecipeError, match=naming("top-k", "fraction", f"got {fraction}", "greater than 0", "at most 1")
        ):
            count_from_fraction("top-k", fraction, 50)
