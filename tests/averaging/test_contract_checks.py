"""Tests that mistakes in a custom algorithm, compressor or rule are reported before a run, with file and line."""

import math

import pytest
import torch

import p2pfl
from p2pfl.averaging.compression.compressor import Compressor
from p2pfl.averaging.contract_checks import validate_algorithm, validate_compressor, validate_rule
from p2pfl.averaging.robust.rule import Rule
from p2pfl.errors import RecipeError
from tests.support.messages import naming


def algorithm(**parts):
    defaults = {
        "begin": lambda model: {},
        "send": lambda local, memory: (local.after,),
        "update": lambda local, own, mixed, memory: (mixed[0], memory),
    }
    return p2pfl.Algorithm("mine", **{**defaults, **parts})


@pytest.mark.parametrize(
    ("parts", "facts"),
    [
        ({"send": lambda local, memory: local.after}, ("send in mine", "tensor", "(model,)")),
        ({"send": lambda local, memory: (local.after, local.after)}, ("2 parts", "parts=2", "Algorithm")),
        ({"send": lambda local, memory: setattr(local, "after", 0)}, ("send in mine", "FrozenInstanceError")),
        ({"send": lambda local, memory: (local.after.sum(-1),)}, ("shape", "keepdim=True")),
        ({"begin": lambda model: {"m": torch.zeros(len(model), 1)}}, ("'m'", "torch.float32")),
        ({"update": lambda local, own, mixed, memory: mixed[0]}, ("update in mine", "(model, memory)")),
        (
            {"update": lambda local, own, mixed, memory: (mixed[0], {"m": own[0]})},
            ("key 'm'", "begin"),
        ),
        ({"update": lambda local, own, mixed, memory: (mixed[0] / (own[0] - local.before), {})}, ("NaN", "infinity")),
        ({"update": lambda local, own, mixed, memory: (memory["m"], {})}, ("update in mine", "KeyError: 'm'")),
    ],
)
def test_algorithm_mistake_is_reported_with_its_location(parts, facts):
    with pytest.raises(RecipeError, match=naming(*facts) + r".*test_contract_checks\.py, line \d+"):
        validate_algorithm(algorithm(**parts))


@pytest.mark.slow
def test_non_elementwise_algorithm_is_detected_and_run_per_model():
    def clipped(local, own, mixed, memory):
        moved = mixed[0] - local.before
        return local.before + moved / max(1.0, float(moved.norm())), memory

    small = {"peers": 4, "data": "digits", "model": "logistic", "rounds": 2, "steps": 5, "lr": 1.0}
    assert validate_algorithm(algorithm()).elementwise
    assert not validate_algorithm(algorithm(update=clipped)).elementwise
    runs = [p2pfl.simulate(small, algorithm=algorithm(update=clipped), engine=name) for name in ("event", "matrix")]
    assert torch.allclose(runs[0].vectors, runs[1].vectors, atol=1e-5)


def test_compressor_output_size_and_dtype_are_validated():
    def half(most_bytes=12, dtype=torch.uint8):
        def decode(body, out=None):
            values = body.view(torch.float16).float()
            return values if out is None else out.copy_(values)

        return Compressor("half", lambda x, memory, key, common: (x.half().view(dtype), memory), decode, most_bytes)

    validate_compressor(half(), 6)
    with pytest.raises(RecipeError, match=naming("encode in half", "12 bytes", "most_bytes", "11")):
        validate_compressor(half(most_bytes=11), 6)
    with pytest.raises(RecipeError, match=naming("encode in half", "torch.uint8", "torch.int16")):
        validate_compressor(half(dtype=torch.int16), 6)


def test_rule_that_returns_nan_is_rejected():
    rule = Rule("mine", lambda n: 0, lambda n, peers=None: "", elementwise=lambda values, weights: values[0] * math.nan)
    with pytest.raises(RecipeError, match=naming("aggregation in mine", "NaN") + r".*line \d+"):
        validate_rule(rule)
