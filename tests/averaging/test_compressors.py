"""Conformance tests that run on every built-in compressor."""

import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.averaging.compression.compressor import Compressor
from p2pfl.averaging.compression.named import make_compressor
from p2pfl.averaging.compression.registry import COMPRESSORS
from p2pfl.errors import ProtocolError, RecipeError
from p2pfl.vectors.layout import FloatName, ModelLayout
from tests.support.messages import mentions

TENSORS = (("0.weight", (32, 64)), ("0.bias", (32,)), ("2.weight", (10, 32)), ("2.bias", (10,)))  # an MLP for digits
LAYOUT = ModelLayout(TENSORS)
SPECS = (
    "quantize",
    "quantize:bits=4",
    "top-k",
    "top-k:fraction=.01,bits=8",
    "random-k:fraction=.5",
    "random-k:bits=8",
    "change-ranked:fraction=1,bits=4",
    "change-ranked:bits=8",
    "low-rank",
)
BY_SPEC = pytest.mark.parametrize("spec", SPECS)


def build_compressor(spec: str, layout: ModelLayout = LAYOUT) -> Compressor:
    compressor = make_compressor(spec, layout)
    assert compressor is not None
    return compressor


def model(seed: int = 0, layout: ModelLayout = LAYOUT) -> torch.Tensor:
    return torch.randn(layout.size, generator=torch.Generator().manual_seed(seed)).to(layout.torch_dtype)


def test_specs_cover_all_compressors() -> None:
    assert {spec.partition(":")[0] for spec in SPECS} == set(COMPRESSORS)


@BY_SPEC
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_round_trip_preserves_shape_dtype_and_inputs(spec: str, dtype: FloatName) -> None:
    layout = ModelLayout(TENSORS, dtype)
    compressor = build_compressor(spec, layout)
    initial, values = model(0, layout), model(1, layout)
    memory = compressor.begin(initial)
    for key in range(3):
        body, memory = compressor.encode(values, memory, key, 9)
        assert body.dtype == torch.uint8
        assert 0 < body.numel() <= compressor.most_bytes < layout.vector_bytes
        decoded = compressor.decode(body)
        assert (decoded.shape, decoded.dtype) == (values.shape, values.dtype)
        assert bool(decoded.isnan().any()) == (compressor.sparse and "fraction=1," not in spec)
        if not compressor.of_differences:
            assert float((decoded - values).nan_to_num().abs().max()) <= 2 * float(values.abs().max())
        out = torch.zeros_like(values)
        assert compressor.decode(body, out) is out
        assert torch.equal(out.nan_to_num(7), decoded.nan_to_num(7))
    assert torch.equal(initial, model(0, layout))
    assert torch.equal(values, model(1, layout))


@BY_SPEC
def test_encoding_is_deterministic_and_leaves_memory_unchanged(spec: str) -> None:
    compressor = build_compressor(spec)
    _, memory = compressor.encode(model(1), compressor.begin(model(0)), 1, 9)
    original = {name: tensor.clone() for name, tensor in memory.items()}
    bodies = [compressor.encode(model(2), memory, 2, 9)[0] for _ in range(2)]
    assert torch.equal(*bodies)
    assert all(torch.equal(memory[name], tensor) for name, tensor in original.items())


@BY_SPEC
def test_encoded_size_never_exceeds_declared_maximum(spec: str) -> None:
    """The values have random bits, so all bytes are equally frequent and entropy coding saves nothing."""
    compressor = build_compressor(spec)
    values = torch.randint(-(2**31), 2**31 - 1, (LAYOUT.size,), generator=torch.Generator().manual_seed(0))
    values = values.to(torch.int32).view(torch.float32).nan_to_num(0, 0, 0)
    for clustered in (values, values * (torch.arange(LAYOUT.size) > 0.9 * LAYOUT.size)):
        assert compressor.encode(clustered, {}, 1, 2**63 - 1)[0].numel() <= compressor.most_bytes


@BY_SPEC
def test_non_finite_model_is_rejected_on_decoding(spec: str) -> None:
    compressor = build_compressor(spec)
    for bad in (math.nan, math.inf):
        values = model()
        values[:] = bad
        with pytest.raises(ProtocolError, match="not finite"):
            compressor.decode(compressor.encode(values, compressor.begin(model(1)), 1, 2)[0])


@pytest.mark.exhaustive
@BY_SPEC
def test_corrupted_bytes_are_rejected_or_decode_to_valid_values(spec: str) -> None:
    compressor = build_compressor(spec)
    good = bytearray(compressor.encode(model(1), compressor.begin(model(0)), 1, 2)[0].numpy().tobytes())
    reasons = []

    @settings(max_examples=150, deadline=None, database=None)
    @given(st.data())
    def damage(data: st.DataObject) -> None:
        body = bytearray(good)
        for _ in range(data.draw(st.integers(1, 4))):
            at = data.draw(st.integers(0, len(body) - 1))
            body[at : at + data.draw(st.integers(0, 2))] = data.draw(st.binary(min_size=1, max_size=3))
        try:
            decoded = compressor.decode(torch.frombuffer(body, dtype=torch.uint8))
        except ProtocolError as error:
            reasons.append(error.reason)
        else:
            assert decoded.shape == (LAYOUT.size,)
            assert not decoded.isinf().any()
            assert compressor.sparse or not decoded.isnan().any()

    damage()
    assert len(reasons) > 20
    assert set(reasons) <= {"malformed share", "not finite"}


@pytest.mark.parametrize(
    ("spec", "facts"),
    [
        ("quantize:bits=2", ("quantize", "bits=2", "8 or 4")),
        ("quantize:bits=32", ("quantize", "bits=32", "8 or 4")),
        ("top-k:bits=16", ("top-k", "bits=16", "8 or 4", "32")),
        ("top-k:fraction=0", ("top-k", "fraction", "got 0", "greater than 0", "at most 1")),
        ("random-k:fraction=1.5", ("random-k", "fraction", "got 1.5", "greater than 0", "at most 1")),
        ("change-ranked:fraction=-1", ("change-ranked", "fraction", "got -1", "greater than 0", "at most 1")),
        ("low-rank:rank=0", ("low-rank", "rank must be at least 1", "got 0")),
        ("quantise", ("compressor 'quantise'", "mean 'quantize'", "none, quantize")),
    ],
)
def test_invalid_spec_is_rejected_in_one_line_with_fix(spec: str, facts: tuple[str, ...]) -> None:
    with pytest.raises(RecipeError) as raised:
        make_compressor(spec, LAYOUT)
    assert mentions(raised.value, *facts)
    assert "\n" not in str(raised.value)


def test_8_bit_quantization_is_four_times_smaller_including_header() -> None:
    assert LAYOUT.framed_bytes / build_compressor("quantize").most_bytes > 4
