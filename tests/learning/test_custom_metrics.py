"""Tests for custom metrics: their arguments, their return values, and how errors are reported."""

import functools
import math
import random
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.errors import UsageError
from p2pfl.learning.training.custom_metrics import copy_for_metrics, load_custom_metrics
from tests.support.messages import naming

CODE = """
import math

def norm(model):
    return math.sqrt(sum(float(p.square().sum()) for p in model.parameters()))

def broken(model):
    return 1 / 0

def drift(models, round=0):
    return len(models)
"""


def three(model: nn.Module) -> float:
    return 3


def measure(function, **arguments):
    (metric,) = load_custom_metrics(function)
    return metric.measure({name: functools.partial(lambda value: value, value) for name, value in arguments.items()})


def test_first_parameter_name_selects_metric_input() -> None:
    def average_norm(average, round): ...
    def f1(outputs, targets): ...

    metrics = load_custom_metrics([three, average_norm, f1])
    assert [(metric.name, metric.gets, metric.parameters) for metric in metrics] == [
        ("three", "model", ("model",)),
        ("average_norm", "average", ("average", "round")),
        ("f1", "outputs", ("outputs", "targets")),
    ]


def test_metrics_are_loaded_from_file_specs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "mine.py").write_text(CODE)
    monkeypatch.chdir(tmp_path)
    norm, drift = load_custom_metrics("mine.py:norm, mine.py:drift")
    model = nn.Linear(1, 1)
    nn.init.constant_(model.weight, 3)
    nn.init.constant_(model.bias, 4)
    assert norm.measure({"model": lambda: model}) == {"norm": 5}
    assert drift.measure({"models": lambda: [model, model], "round": lambda: 1}) == {"drift": 2}


def test_metric_error_reports_file_and_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "mine.py").write_text(CODE)
    monkeypatch.chdir(tmp_path)
    (broken,) = load_custom_metrics("mine.py:broken")
    with pytest.raises(
        UsageError, match=naming("metric broken", "mine.py, line 8", "ZeroDivisionError: division by zero")
    ):
        broken.measure({"model": lambda: None})

    def fails(model) -> float:
        return model.nothing

    with pytest.raises(UsageError, match=r"^metric fails: .*test_custom_metrics\.py, line \d+: AttributeError: "):
        measure(fails, model=object())


@pytest.mark.parametrize(
    ("returned", "expected"),
    [
        (2, {"it": 2.0}),
        (torch.tensor([[0.5]]), {"it": 0.5}),
        (np.float32(0.25), {"it": 0.25}),
        (np.array(4), {"it": 4.0}),
        (True, {"it": 1.0}),
        ({"a": 1, "b": torch.tensor(2)}, {"a": 1.0, "b": 2.0}),
    ],
)
def test_any_scalar_type_is_converted_to_float(returned: object, expected: dict[str, float]) -> None:
    def it(model):
        return returned

    assert measure(it, model=None) == expected


def test_none_result_becomes_nan() -> None:
    def it(model) -> None: ...

    assert math.isnan(measure(it, model=None)["it"])


@pytest.mark.parametrize(
    ("returned", "facts"),
    [
        ([1, 2], ("metric it", "list")),
        (torch.ones(2), ("metric it", "tensor", "shape [2]")),
        ({"a": "1"}, ("metric it", "str", "'a'")),
    ],
)
def test_non_scalar_result_is_rejected(returned: object, facts: tuple[str, ...]) -> None:
    def it(model):
        return returned

    with pytest.raises(UsageError, match=naming(*facts)):
        measure(it, model=None)


@pytest.mark.parametrize(
    ("function", "facts"),
    [
        (lambda net: 0, ("first parameter", "'net'", "model")),
        (lambda modell: 0, ("mean 'model'",)),
        (lambda: 0, ("no positional parameter",)),
        (lambda model, epoch: 0, ("parameter 'epoch'", "test", "train", "round")),
        (lambda models, targets: 0, ("parameter 'targets'",)),
        ("norm", ("'norm'", "FILE.py:FUNCTION", "MODULE:FUNCTION")),
        ([three, three], ("two metrics", "three")),
    ],
)
def test_invalid_metric_definition_is_rejected(function, facts: tuple[str, ...]) -> None:
    with pytest.raises(UsageError, match=naming(*facts)):
        load_custom_metrics(function)


def test_metrics_in_dict_may_use_any_parameter_names() -> None:
    (metric,) = load_custom_metrics({"mae": lambda o, t: float((o - t).abs().mean())})
    arguments = {"outputs": lambda: torch.tensor([1.0, 3.0]), "targets": lambda: torch.tensor([0.0, 0.0])}
    assert metric.measure(arguments) == {"mae": 2.0}


def test_metric_does_not_change_global_rng_states() -> None:
    def draws(model) -> float:
        return float(torch.rand(1)) + random.random() + np.random.rand()

    def states() -> tuple[object, ...]:
        return torch.get_rng_state().tolist(), random.getstate(), np.random.get_state()[1].tolist()

    before = states()
    measure(draws, model=None)
    assert states() == before


def test_metric_receives_model_copy_in_eval_mode_with_gradients() -> None:
    model = nn.Linear(2, 1).train()
    copy = copy_for_metrics(model)
    copy.weight.data.zero_()
    copy(torch.ones(1, 2)).sum().backward()
    assert (copy.training, model.training, model.weight.grad) == (False, True, None)
    assert model.weight.abs().sum() > 0
