"""Tests for stochastic quantization: the byte format, error bounds and unbiasedness."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.averaging.compression import rounding
from p2pfl.averaging.compression.rounding import dequantize_vector, quantize_vector, quantized_bytes
from p2pfl.errors import ProtocolError

FLOAT = torch.float32
SCALES = st.sampled_from([1e-45, 1e-38, 1e-3, 1.0, 1e30, 1e38])


def round_trip(values: torch.Tensor, bits: int, key: int = 0) -> torch.Tensor:
    return dequantize_vector(quantize_vector(values, bits, key), bits, torch.empty_like(values))


def test_multiples_of_step_are_exact_for_any_key() -> None:
    values = torch.tensor([127.0, -127.0, 1.0, 0.0, -2.0])
    for key in range(20):
        body = quantize_vector(values, 8, key)
        # a step of 1.0, then five values
        assert body.numpy().tobytes() == b"\x00\x00\x80\x3f" + b"\x7f\x81\x01\x00\xfe"
        assert round_trip(values, 8, key).tolist() == values.tolist()


def test_four_bit_values_are_packed_low_nibble_first() -> None:
    assert quantize_vector(torch.tensor([7.0, -7.0, 3.0]), 4, 0).tolist() == [0, 0, 0x80, 0x3F, 0x97, 0x03]


def test_stochastic_rounding_is_determined_by_key() -> None:
    values = torch.tensor([127.0, *[0.5] * 12])
    assert round_trip(values, 8, 1).tolist() == [127, 0, 1, 1, 1, 1, 1, 1, 0, 0, 1, 0, 0]
    assert round_trip(values, 8, 2).tolist() == [127, 1, 0, 0, 0, 0, 1, 0, 1, 0, 0, 1, 0]


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("bits", [8, 4])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_quantization_is_unbiased_over_keys(bits: int, dtype: torch.dtype) -> None:
    values = torch.linspace(-1, 1, 101, dtype=dtype)
    samples = torch.stack([round_trip(values, bits, key) for key in range(400)]).double()
    error = (samples.mean(0) - values.double()).abs()
    step = 1 / (2 ** (bits - 1) - 1)
    assert bool((error <= 4 * samples.std(0) / 400**0.5 + 2**-13 * step).all())
    assert samples.std(0).max() > step / 3  # values between two levels are rounded randomly


@pytest.mark.exhaustive
def test_errors_are_uncorrelated_within_and_between_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rounding, "_BLOCK_SIZE", 512)
    values = torch.full((1536,), 0.5)
    values[::512] = 127.0  # gives each block a step of 1, so the other values round randomly to 0 or 1
    errors = torch.stack([round_trip(values, 8, key) for key in range(1000)])[:, [1, 2, 513, 1030, 1500]] - 0.5
    correlations = (errors.T @ errors / 1000 / 0.25).fill_diagonal_(0)
    assert float(correlations.abs().max()) < 4 / 1000**0.5 + 1 / 512


@pytest.mark.slow
@settings(max_examples=50, deadline=None)
@given(st.integers(1, 3000), st.sampled_from([8, 4]), st.integers(0, 2**63 - 1), SCALES, st.booleans())
def test_error_is_at_most_one_step(count: int, bits: int, key: int, scale: float, double: bool) -> None:
    generator = torch.Generator().manual_seed(key)
    values = torch.rand(count, generator=generator, dtype=torch.float64).sub_(0.5).mul_(2 * scale)
    values = values if double else values.float()
    body = quantize_vector(values, bits, key)
    assert body.numel() == quantized_bytes(count, bits)
    decoded = dequantize_vector(body, bits, torch.empty_like(values))
    for block, decoded_block in zip(values.split(512), decoded.split(512), strict=True):
        step = max(float(block.abs().max()) / (2 ** (bits - 1) - 1), 2.0**-126)
        assert float((block - decoded_block).abs().max()) <= step * (1 + 1e-5)


def test_large_vector_error_is_bounded_and_unbiased() -> None:
    values = torch.randn(300_001, generator=torch.Generator().manual_seed(0))
    for bits in (8, 4):
        error = (round_trip(values, bits) - values) * (2 ** (bits - 1) - 1)
        largest = torch.nn.functional.pad(values.abs(), (0, 31)).view(-1, 512).amax(1).repeat_interleave(512)
        assert float((error.abs() / largest[:300_001]).max()) <= 1 + 1e-5
        assert abs(float(error.mean())) < 4 * float(error.std()) / 300_001**0.5


def test_32_bit_encoding_is_lossless() -> None:
    values = torch.tensor([0.1, -1e-40, 3e38])
    assert round_trip(values, 32).tolist() == values.tolist()
    assert quantize_vector(values, 32, 0).numel() == 12


@pytest.mark.parametrize("bad", [float("nan"), float("inf"), -float("inf")])
@pytest.mark.parametrize("bits", [32, 8, 4])
def test_non_finite_values_are_rejected_on_decoding(bad: float, bits: int) -> None:
    values = torch.ones(600)
    values[550] = bad
    with pytest.raises(ProtocolError, match="not finite"):
        round_trip(values, bits)


def test_payload_of_wrong_length_is_rejected() -> None:
    body = quantize_vector(torch.ones(10), 8, 0)
    for invalid_body in (body[:-1], body[:0], torch.cat([body, body])):
        with pytest.raises(ProtocolError, match="malformed share"):
            dequantize_vector(invalid_body, 8, torch.empty(10))


def test_unaligned_payload_is_decoded() -> None:
    body = quantize_vector(torch.tensor([127.0, 3.0]), 8, 0)
    shifted = torch.cat([torch.zeros(1, dtype=torch.uint8), body])[1:]
    assert dequantize_vector(shifted, 8, torch.empty(2)).tolist() == [127, 3]
