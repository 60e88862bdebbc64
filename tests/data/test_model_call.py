"""Tests for passing inputs to a model, and for extracting the loss and logits from its output."""

from collections import namedtuple
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.data.model_call import ModelCaller, extract_logits, extract_loss

X = torch.linspace(-1, 1, 120).view(40, 3)
Y = (X[:, 0] > 0).long()


class NamedInputs(nn.Module):
    """A model that takes two named inputs."""

    def __init__(self) -> None:
        super().__init__()
        self.out = nn.Linear(3, 2)

    def forward(self, pixels: torch.Tensor, scale: torch.Tensor) -> torch.Tensor:
        outputs: torch.Tensor = self.out(pixels) * scale
        return outputs


class WithLoss(nn.Module):
    """A model that computes its loss when it receives labels, and returns `make_output(loss, logits)`."""

    def __init__(self, make_output: Any) -> None:
        super().__init__()
        self.out, self.make_output = nn.Linear(3, 2), make_output

    def forward(self, x: torch.Tensor, labels: torch.Tensor | None = None) -> Any:
        logits = self.out(x)
        return self.make_output(None if labels is None else nn.functional.cross_entropy(logits, labels), logits)


OUTPUT_FORMS = {
    "object": lambda loss, logits: SimpleNamespace(loss=loss, logits=logits),
    "dict": lambda loss, logits: {"loss": loss, "logits": logits},
    "loss first": lambda loss, logits: (loss, logits),
    "loss last": lambda loss, logits: (logits, loss),
    "named tuple": namedtuple("Output", "loss logits"),
}


@pytest.mark.exhaustive
def test_dict_inputs_are_passed_as_keyword_arguments() -> None:
    data = [{"pixels": x, "scale": torch.ones(1), "label": y} for x, y in zip(X, Y, strict=True)]
    network = p2pfl.LocalNetwork(seed=1, lr=1.0)
    for name in "ab":
        network.add(name, NamedInputs(), data, data)
    assert network.run(20)["a"].accuracy == pytest.approx(1, abs=0.08)
    run = p2pfl.simulate(model=NamedInputs(), train=data, test=data, peers=2, rounds=20, lr=1.0)
    assert run.summary["accuracy"]["mean"] == pytest.approx(1, abs=0.08)
    assert run.model()(pixels=X, scale=torch.ones(1)).shape == (40, 2)


@pytest.mark.exhaustive
@pytest.mark.parametrize("form", OUTPUT_FORMS)
def test_model_is_trained_on_loss_it_returns(form: str) -> None:
    network = p2pfl.LocalNetwork(seed=1, lr=1.0)
    for name in "ab":
        network.add(name, WithLoss(OUTPUT_FORMS[form]), (X, Y), (X, Y))
    result = network.run(20)["a"]
    assert result.accuracy == pytest.approx(1, abs=0.08)
    assert result.loss is not None
    assert result.loss < 0.4


def test_model_that_returns_tensor_receives_no_targets() -> None:
    class Plain(WithLoss):
        def forward(self, x: torch.Tensor, labels: torch.Tensor | None = None) -> Any:
            assert labels is None
            return self.out(x)

    learner = p2pfl.TorchLearner(Plain(None), (X, Y), (X, Y))
    learner.train(0, None, lambda: False)
    assert learner.evaluate().accuracy is not None


def test_custom_loss_receives_raw_model_output() -> None:
    def loss(outputs: Any, targets: torch.Tensor) -> torch.Tensor:
        return nn.functional.cross_entropy(outputs.logits, targets)

    learner = p2pfl.TorchLearner(WithLoss(OUTPUT_FORMS["object"]), (X, Y), (X, Y), loss=loss)
    assert learner.train(0, None, lambda: False).loss == pytest.approx(0.6, abs=0.3)
    assert learner.evaluate().loss == pytest.approx(0.6, abs=0.3)


def test_unused_columns_are_not_passed_to_model_with_loss() -> None:
    call = ModelCaller(WithLoss(OUTPUT_FORMS["dict"]))
    assert call.targets_name == "labels"
    assert call({"x": X, "source": ["a"] * 40})["logits"].shape == (40, 2)
    assert call.call({"x": X, "source": ["a"] * 40}, Y)["loss"].ndim == 0


def test_loss_detection_preserves_training_mode() -> None:
    model = WithLoss(OUTPUT_FORMS["object"]).train()
    call = ModelCaller(model)
    call.detect_own_loss(X, Y)
    assert call.passes_targets
    assert model.training


def test_absent_loss_or_logits_are_extracted_as_none() -> None:
    assert extract_loss({"logits": X}) is None
    assert extract_logits({"loss": torch.ones(())}) is None
    assert extract_loss((X, None)) is None
    assert extract_logits(X) is X
