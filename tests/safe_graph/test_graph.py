"""Tests for exporting a scientist's model as a safe graph, and for the module that a data owner rebuilds from it."""

import copy
import re
from functools import cache
from typing import Any

import pytest
import torch
from torch import nn

from p2pfl.errors import ModelError
from p2pfl.learning.dp.dp_sgd import DPSGDTrainer
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.privacy.differential import PrivacyPlan, PrivacySettings
from p2pfl.privacy.secure_random import KEY_BYTES, SecureGenerator
from p2pfl.safe_graph.export import export, export_loss
from p2pfl.safe_graph.graph import GraphCall, GraphInput, GraphWeight, SafeGraph
from p2pfl.safe_graph.memorization import memorization_warnings
from p2pfl.safe_graph.module import SafeModule
from p2pfl.safe_graph.shape_inference import describe_cross_sample_call
from tests.support.messages import mentions, naming
from tests.support.safe_models import MODEL_CASES

for_each_model = pytest.mark.parametrize("kind", MODEL_CASES)


@cache
def exported(kind: str) -> tuple[nn.Module, SafeGraph, dict[str, torch.Tensor]]:
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model = MODEL_CASES[kind].build()
    graph, weights = export(model, MODEL_CASES[kind].samples(1))
    return model, SafeGraph.of_json(graph.to_json()), weights


def seeded_forward(model: nn.Module, inputs: torch.Tensor) -> torch.Tensor:
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(1)
        return model(inputs)  # type: ignore[no-any-return]


@pytest.mark.exhaustive
@for_each_model
def test_safe_module_matches_original_outputs_and_gradients(kind: str) -> None:
    model, graph, weights = exported(kind)
    model, safe = copy.deepcopy(model), SafeModule(graph, weights)
    for count in (1, 2, 7):
        inputs = MODEL_CASES[kind].samples(count)
        for mode in (True, False):
            model.train(mode)
            safe.train(mode)
            torch.testing.assert_close(seeded_forward(safe, inputs), seeded_forward(model, inputs), atol=1e-5, rtol=0)
    model.train()
    safe.train()
    for module in (model, safe):
        seeded_forward(module, inputs).square().sum().backward()  # type: ignore[no-untyped-call]
    rebuilt, original = dict(safe.named_parameters()), dict(model.named_parameters())
    assert list(rebuilt) == list(original)
    for name, parameter in original.items():
        torch.testing.assert_close(rebuilt[name].grad, parameter.grad, atol=1e-5, rtol=1e-4)


@pytest.mark.exhaustive
@for_each_model
def test_exported_graph_is_small_and_does_not_mix_samples(kind: str) -> None:
    _, graph, _ = exported(kind)
    assert len(graph.to_json()) < 8192
    assert describe_cross_sample_call(graph) is None


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["cnn", "resnet", "language", "transformer"])
@pytest.mark.sampled(1)
def test_dp_sgd_clips_per_sample_gradients_of_all_parameters(kind: str) -> None:
    _, graph, weights = exported(kind)
    text = re.sub(rb"\b0\.1\b", b"0.0", graph.to_json())  # disable dropout, so that gradients are comparable
    safe = SafeModule(SafeGraph.of_json(text), weights)
    assert safe.bare_parameters  # per-layer norms are not used, because a crafted graph could falsify them
    inputs = MODEL_CASES[kind].samples(5)
    targets = inputs if kind in ("language", "transformer") else torch.arange(5)
    total = torch.zeros(sum(p.numel() for p in safe.parameters()))
    norms = []
    for sample, target in zip(inputs, targets, strict=True):
        loss = nn.functional.cross_entropy(safe(sample[None]), target[None])
        gradient = torch.cat([g.flatten() for g in torch.autograd.grad(loss, list(safe.parameters()))])
        norms.append(float(gradient.norm()))
        total += gradient / norms[-1] * min(norms[-1], norms[0])
    before = nn.utils.parameters_to_vector(safe.parameters()).detach().clone()
    plan = PrivacyPlan(PrivacySettings(0.0, 1e-4, norms[0], 1e-9, "sample"), 1e-9, 0.25, 4, 1, 64)
    optimizer = torch.optim.SGD(safe.parameters(), lr=1.0)
    trainer = DPSGDTrainer(safe, optimizer, plan, 5, SecureGenerator(bytes(KEY_BYTES)))
    trainer.check_sample_independence(inputs)
    trainer.step(inputs, targets)
    update = nn.utils.parameters_to_vector(safe.parameters()).detach() - before
    torch.testing.assert_close(update, -total / 5, atol=1e-5, rtol=1e-3)
    trainer.step(inputs[:0], targets[:0])  # an empty batch adds only noise
    update_after_empty_batch = nn.utils.parameters_to_vector(safe.parameters()).detach() - before
    torch.testing.assert_close(update_after_empty_batch, update, atol=1e-6, rtol=0)


@pytest.mark.slow
def test_sample_level_privacy_rejects_graph_that_mixes_samples() -> None:
    mixing_call = GraphCall("mean.dim", ("%0", (0,), True))
    calls = (GraphCall("linear", ("#0", "@w")), mixing_call, GraphCall("sub.Tensor", ("%0", "%1")))
    graph = SafeGraph((GraphInput("float32", (None, 4)),), (GraphWeight("w", "float32", (2, 4)),), (), calls, "%2")
    data = torch.rand(8, 4), torch.zeros(8, dtype=torch.long)
    with pytest.raises(ModelError, match=naming("%1", "mean.dim", "may mix")):
        TorchLearner(SafeModule(graph), data, privacy=PrivacySettings(0.0, 1e-4, 1.0, 1.0, "sample"))


def test_nonfinite_sample_gradient_does_not_leak_into_weights() -> None:
    weights = (GraphWeight("0.weight", "float32", (4, 4)), GraphWeight("0.bias", "float32", (4,)))
    calls = (
        GraphCall("log", ("#0",)),
        GraphCall("linear", ("%0", "@0.weight", "@0.bias")),
    )  # log(0) is not finite
    graph = SafeGraph((GraphInput("float32", (None, 4)),), weights, (), calls, "%1")
    inputs, targets = torch.rand(8, 4) + 0.5, torch.zeros(8, dtype=torch.long)
    inputs[5, 1] = 0.0
    learner = TorchLearner(
        SafeModule(graph), (inputs, targets), steps=3, privacy=PrivacySettings(0.0, 1e-4, 1.0, 0.1, "sample")
    )
    before = learner.model.get_parameter("0.weight").detach().clone()
    learner.train(0, None, lambda: False)
    after = learner.model.get_parameter("0.weight")
    assert bool(after.isfinite().all())
    assert not torch.equal(before, after)


@pytest.mark.slow
def test_out_of_range_embedding_index_is_clamped() -> None:
    _, graph, weights = exported("language")
    tokens = MODEL_CASES["language"].samples(2)
    assert torch.equal(
        SafeModule(graph, weights).eval()(tokens + 100), SafeModule(graph, weights).eval()(tokens * 0 + 19)
    )


@pytest.mark.slow
def test_export_does_not_modify_model() -> None:
    model = nn.Sequential(nn.Linear(4, 4), nn.Dropout(0.5).eval())
    before = copy.deepcopy(model.state_dict())
    _, weights = export(model, torch.rand(1, 4))
    weights["0.weight"].zero_()
    assert [module.training for module in model] == [True, False]
    assert all(torch.equal(model.state_dict()[name], tensor) for name, tensor in before.items())


@pytest.mark.slow
def test_trained_weights_load_into_original_model() -> None:
    model, graph, weights = exported("resnet")
    trained = SafeModule(graph, {name: tensor + 1 for name, tensor in weights.items()})
    restored = copy.deepcopy(model)
    restored.load_state_dict(trained.state_dict())
    inputs = MODEL_CASES["resnet"].samples(2)
    assert torch.equal(restored(inputs), trained(inputs))


@pytest.mark.slow
def test_frozen_layers_and_buffers_are_exported_as_constants() -> None:
    class PartlyFrozen(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.frozen = nn.Linear(4, 4).requires_grad_(False)
            self.head = nn.Linear(4, 2)
            self.mask = nn.Buffer(torch.tensor([0.0, 0.0, -torch.inf, 0.0]))

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            return self.head(torch.softmax(self.frozen(x) + self.mask, 1))  # type: ignore[no-any-return]

    model = PartlyFrozen()
    graph, weights = export(model, torch.rand(1, 4))
    assert list(graph.parameters) == ["head.weight", "head.bias"]
    assert sorted(weight.name for weight in graph.constants) == ["frozen.bias", "frozen.weight", "mask"]
    inputs = torch.rand(3, 4)
    torch.testing.assert_close(SafeModule(graph, weights)(inputs), model(inputs))
    with pytest.raises(ModelError, match=naming("constant", "frozen.weight", "Pass", "weights")):
        SafeModule(graph)


@pytest.mark.parametrize("damage", ["missing", "more", "shape", "dtype", "infinite"])
def test_mismatched_or_nonfinite_weights_are_rejected(damage: str) -> None:
    _, graph, weights = exported("cnn")
    changed: dict[str, Any] = dict(weights)
    name = "0.weight"
    if damage == "missing":
        del changed[name]
    elif damage == "more":
        changed["more"] = torch.zeros(1)
    else:
        changes = {"shape": weights[name][:1], "dtype": weights[name].double(), "infinite": weights[name] / 0}
        changed[name] = changes[damage]
    with pytest.raises(ModelError, match=r"do not match|NaN or infinite"):
        SafeModule(graph, changed)


def test_digest_ignores_whitespace_and_depends_on_content() -> None:
    _, graph, _ = exported("cnn")
    assert graph.operations == {"conv2d": 1, "relu": 1, "max_pool2d": 1, "flatten.using_ints": 1, "linear": 1}
    assert graph.parameters["0.weight"].shape == (4, 1, 3, 3)
    spaced = SafeGraph.of_json(graph.to_json().replace(b",", b" , "))
    assert spaced.digest == graph.digest
    assert SafeGraph.of_json(graph.to_json().replace(b"[2,2]", b"[4,2]")).digest != graph.digest


class CustomForward(nn.Module):
    """A model with one linear layer and a custom forward function."""

    def __init__(self, forward: Any) -> None:
        super().__init__()
        self.layer = nn.Linear(4, 4)
        self._forward = forward

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self._forward(self.layer, x)  # type: ignore[no-any-return]


def data_dependent_branch(layer: nn.Module, x: torch.Tensor) -> torch.Tensor:
    y: torch.Tensor = layer(x)
    if y.sum() > 0:
        return y
    return -y


def without_gradient(layer: nn.Module, x: torch.Tensor) -> torch.Tensor:
    with torch.no_grad():
        y = layer(x)
    return layer(y)  # type: ignore[no-any-return]


@pytest.mark.slow
@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    ("forward", "pattern"),
    [
        (data_dependent_branch, r"test_graph.py, line \d+.*if y.sum\(\) > 0:.*values.*torch.where"),
        (without_gradient, r"wrap_with_set_grad_enabled.*\.detach\(\)"),
        (lambda layer, x: layer(x) + torch.randn_like(x), r"randn_like.*line \d+.*nn.Dropout"),
        (lambda layer, x: layer(x)[x[:, 0] > 0], r"index.Tensor.*Indexing by data"),
        (lambda layer, x: layer(x) - x.mean(0), r"mean.dim.*mix samples.*each row"),
        (lambda layer, x: layer(x) / len(x), r"one batch size.*x.shape\[0\]"),
        (lambda layer, x: (layer(x), x), r"\b2 values.*single tensor"),
    ],
)
def test_export_error_explains_how_to_fix_unsupported_model(forward: Any, pattern: str) -> None:
    with pytest.raises(ModelError, match=pattern) as raised:
        export(CustomForward(forward), torch.rand(1, 4))
    assert "\n" not in str(raised.value)


def test_export_rejects_batch_norm() -> None:
    with pytest.raises(ModelError, match=naming("1", "BatchNorm1d", "GroupNorm")):
        export(nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)), torch.rand(2, 4))


@pytest.mark.exhaustive
def test_exported_loss_matches_original() -> None:
    def focal(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        logs = nn.functional.log_softmax(outputs, 1)
        return nn.functional.nll_loss((1 - logs.exp()) ** 2 * logs, targets)

    outputs, targets = torch.rand(5, 7), torch.tensor([0, 6, 2, 2, 1])
    for loss in (focal, nn.CrossEntropyLoss(label_smoothing=0.1)):
        safe = SafeModule(SafeGraph.of_json(export_loss(loss).to_json()))
        torch.testing.assert_close(safe(outputs, targets), loss(outputs, targets))
    safe = SafeModule(export_loss(nn.MSELoss()))
    torch.testing.assert_close(safe(outputs, outputs + 2), torch.tensor(4.0))


@pytest.mark.slow
def test_memorization_warnings_flag_dense_and_embedding_layers() -> None:
    warnings = {
        kind: memorization_warnings(exported(kind)[1], MODEL_CASES[kind].samples(1).shape[1:]) for kind in MODEL_CASES
    }
    assert warnings["cnn"] == warnings["resnet"] == []
    assert len(warnings["mlp"]) == 1
    assert mentions(warnings["mlp"][0], "1.weight", "dense", "64")
    assert mentions(warnings["language"][0], "embedding.weight", "word")


@pytest.mark.slow
def test_memorization_warnings_flag_extreme_constants() -> None:
    graph, _ = export(CustomForward(lambda layer, x: layer(x) * 1e9), torch.rand(1, 4))
    assert "constant 1e+09" in " ".join(memorization_warnings(graph, (4,)))
