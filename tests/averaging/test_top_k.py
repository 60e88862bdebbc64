"""Tests for the compressors that send the largest or the most changed values."""

import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.averaging.compression.top_k import change_ranked, top_k, top_k_indices
from p2pfl.vectors.layout import ModelLayout

FIVE_VALUES = ModelLayout((("weight", (5,)),))


def nan_to_none(numbers: torch.Tensor) -> list[float | None]:
    return [None if math.isnan(number) else number for number in numbers.tolist()]


def test_top_k_sends_largest_values_of_difference() -> None:
    compressor = top_k(FIVE_VALUES, fraction=0.4)
    body, memory = compressor.encode(torch.tensor([0.5, -3.0, 1.0, 2.0, -0.25]), {}, 1, 2)
    assert nan_to_none(compressor.decode(body)) == [None, -3.0, None, 2.0, None]
    assert memory == {}


@pytest.mark.parametrize("make", [top_k, change_ranked])
def test_model_values_with_largest_change_are_sent(make: type) -> None:
    compressor = make(FIVE_VALUES, fraction=0.2)
    memory = compressor.begin(torch.tensor([9.0, 1.0, 1.0, 1.0, 1.0]))
    sent = []
    for model in ([9.0, 1.5, 1.25, 1.0, 1.0], [9.0, 1.6, 1.5, 1.0, 1.0], [9.0, 1.6, 1.5, 1.0, 0.75]):
        body, memory = compressor.encode(torch.tensor(model), memory, 1, 2)
        sent.append(nan_to_none(compressor.decode(body)))
    assert sent == [[None, 1.5, None, None, None], [None, None, 1.5, None, None], [None, None, None, None, 0.75]]
    assert memory["sent"].tolist() == [9.0, 1.5, 1.5, 1.0, 0.75]


def test_quantization_error_is_carried_over() -> None:
    compressor = change_ranked(ModelLayout((("weight", (600,)),)), fraction=1, bits=4)
    model = torch.linspace(-1, 1, 600)
    body, memory = compressor.encode(model, compressor.begin(torch.zeros(600)), 1, 2)
    assert torch.equal(memory["sent"], compressor.decode(body))
    assert not torch.equal(memory["sent"], model)


def test_every_changing_value_is_eventually_sent() -> None:
    compressor = change_ranked(ModelLayout((("weight", (100,)),)), fraction=0.1)
    model = torch.zeros(100)
    memory = compressor.begin(model)
    received = torch.zeros(100)
    for round in range(60):
        model = model + torch.linspace(0.1, 1, 100)
        body, memory = compressor.encode(model, memory, round, round)
        decoded = compressor.decode(body)
        received = torch.where(decoded.isnan(), received, decoded)
    assert torch.equal(received, memory["sent"])
    assert float((received / model).min()) > 0.5


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(
    st.lists(st.sampled_from([0.0, -0.0, 1.0, -1.0, 2.0, 1e-40, -1e30, math.inf]), min_size=1, max_size=50), st.data()
)
def test_top_k_indices_match_stable_sort(numbers: list[float], data: st.DataObject) -> None:
    count = data.draw(st.integers(1, len(numbers)))
    expected = sorted(sorted(range(len(numbers)), key=lambda index: -abs(numbers[index]))[:count])
    for dtype in (torch.float32, torch.float64):
        assert top_k_indices(torch.tensor(numbers, dtype=dtype), count).tolist() == expected


def test_non_finite_values_rank_first_so_receiver_rejects_them() -> None:
    assert top_k_indices(torch.tensor([1.0, math.inf, -math.nan, 3.0]), 2).tolist() == [1, 2]
