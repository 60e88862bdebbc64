"""Tests for fitting a user's data, model and loss to each other."""

from dataclasses import dataclass

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.utils.data import TensorDataset

import p2pfl
from p2pfl.data.from_python import to_data
from p2pfl.errors import ModelError, UsageError
from p2pfl.learning.models.load_for_inference import load_for_inference
from p2pfl.learning.models.named import build_model
from p2pfl.privacy.differential import PrivacySettings
from p2pfl.storage.models.model_files import read_model_metadata
from tests.support.messages import naming

X = torch.randn(40, 3, generator=torch.Generator().manual_seed(0))
Y = X.argmax(1)
PIXELS = (40 * X.abs()).clamp(max=255).byte().view(40, 1, 3)


class Custom(nn.Module):
    """A linear layer with a custom forward function of the module and its inputs."""

    def __init__(self, function) -> None:
        super().__init__()
        self.layer, self.function = nn.Linear(3, 3), function

    def forward(self, inputs):
        return self.function(self, inputs)


def train(model, data, **options):
    learner = p2pfl.TorchLearner(model, data, data, **options)
    learner.try_first_batch()
    learner.train(0, None, lambda: False)
    return learner


@pytest.mark.parametrize("batch_size", [1, 8])
@pytest.mark.parametrize("targets", [X[:, 0], torch.eye(40)[1]], ids=["dense", "mostly zero"])
def test_flat_targets_are_not_broadcast_against_flat_outputs(targets, batch_size) -> None:
    model = Custom(lambda module, x: module.layer(x)[:, 0])
    learner = train(model, (X, targets), loss=nn.MSELoss(), batch_size=batch_size, lr=0.01)
    assert learner.evaluate().loss == pytest.approx(mse_loss(model(X), targets).item())


@pytest.mark.parametrize(("divisor", "expected"), [(255, PIXELS), (1, PIXELS / 255)], ids=["by the model", "by p2pfl"])
def test_pixels_are_scaled_exactly_once(divisor, expected) -> None:
    model = Custom(lambda module, x: module.layer(x.flatten(1).float() / divisor))
    nn.init.zeros_(model.layer.weight)
    assert train(model, (PIXELS, Y)).evaluate().loss == pytest.approx(cross_entropy(model(expected), Y).item())


def scaling_model() -> nn.Module:
    return Custom(lambda module, x: module.layer(x[:, 0].float() / 255))


@pytest.mark.slow
def test_inference_does_not_scale_pixels_for_model_that_scales_them(tmp_path) -> None:
    run = p2pfl.simulate(model=scaling_model(), train=(PIXELS, Y), peers=1, rounds=1, out=tmp_path)
    file = tmp_path / "models" / "mean.safetensors"
    loaded = load_for_inference(file, read_model_metadata(file), f"{__name__}:scaling_model", (), 0)
    assert torch.equal(loaded(PIXELS[:, None] / 255), run.model()(PIXELS))


@dataclass
class Output:
    logits: torch.Tensor


@pytest.mark.parametrize(
    ("wrap", "unwrap"),
    [
        (lambda x, logits: (-x, logits), lambda outputs: outputs[1]),
        (lambda x, logits: Output(logits), lambda o: o.logits),
    ],
    ids=["features first", "dataclass"],
)
def test_accuracy_uses_output_that_loss_scores(wrap, unwrap) -> None:
    model = Custom(lambda module, x: wrap(x, module.layer(x)))
    learner = train(model, (X, Y), loss=lambda outputs, y: cross_entropy(unwrap(outputs), y, ignore_index=2), lr=1.0)
    assert learner.evaluate().accuracy == pytest.approx((model.layer(X).argmax(1) == Y)[Y != 2].float().mean().item())


def test_loss_of_dict_outputs_compares_all_test_samples() -> None:
    model = Custom(lambda module, x: {"risk": module.layer(x)})
    learner = train(model, (X, X), loss=lambda outputs, _: outputs["risk"].logsumexp(0).mean(), batch_size=8)
    assert learner.evaluate().loss == pytest.approx(model.layer(X).logsumexp(0).mean().item())


def test_loss_may_read_values_from_latest_forward_pass() -> None:
    def keep(module, x):
        module.latest = module.layer(x)
        return module.latest

    model = Custom(keep)
    learner = p2pfl.TorchLearner(model, None, (X, Y), loss=lambda _, y: cross_entropy(model.latest, y), batch_size=8)
    assert learner.evaluate().loss == pytest.approx(cross_entropy(model.layer(X), Y).item())


def test_simulation_rejects_loss_that_refers_to_original_module() -> None:
    model = nn.Linear(3, 3)
    with pytest.raises(ModelError, match=naming("loss", "copies", "forward")):
        p2pfl.simulate(model=model, train=(X, Y), loss=lambda o, y: cross_entropy(o, y) + model.weight.norm(), peers=2)


@pytest.mark.parametrize("data", [TensorDataset(X, -X, Y), ((X, -X), Y)], ids=["flat", "nested"])
def test_second_input_may_be_named_y(data) -> None:
    class Siamese(nn.Linear):
        def forward(self, x, y):
            return super().forward(x - y)

    model = Siamese(3, 3)
    assert train(model, data).evaluate().loss == pytest.approx(cross_entropy(model(X, -X), Y).item())


def test_nan_targets_need_a_custom_loss() -> None:
    with pytest.raises(UsageError, match=naming("targets", "NaN", "loss function")):
        p2pfl.simulate(model=nn.Linear(3, 3), train=(X, X.where(X > 0, torch.nan)), peers=2, rounds=1)


def test_outputs_are_counted_without_unlabeled_pixels() -> None:
    assert to_data((X, torch.tensor([0, 1, 2, 255]).view(1, 2, 2).repeat(40, 1, 1))).outputs == 3
    assert to_data((X, (X > 0).long())).outputs == 3


def test_model_function_may_have_other_parameters_with_defaults() -> None:
    assert build_model(lambda classes=3, hidden=5: nn.Linear(hidden, classes), (5,), 3).in_features == 5


def test_failing_metric_is_named() -> None:
    with pytest.raises(UsageError, match=naming("metric f1", "float32 [40, 3]", "one number")):
        train(nn.Linear(3, 3), (X, Y), metrics={"f1": lambda outputs, _: outputs}).evaluate()


PRIVATE = {"privacy": PrivacySettings(0.0, 1e-5, 1.0, 1.0, "sample"), "batch_size": 40, "rounds": 1}


@pytest.mark.slow
def test_private_step_rejects_value_stored_from_one_sample() -> None:
    def running_maximum(module, x):
        module.largest.data = torch.maximum(module.largest, x.max())
        return module.layer(x)

    model, inputs = Custom(running_maximum), X.clone()
    model.largest, inputs[7, 0] = nn.Parameter(torch.tensor(6.0), requires_grad=False), 6.5
    with pytest.raises(ModelError, match=naming("'largest'", "differential privacy")):
        train(model, (inputs, Y), **PRIVATE)
    assert model.largest == 6.0


def test_private_step_accepts_constraints_and_scalar_parameters() -> None:
    def constrained(module, x):
        module.layer.weight.data.clamp_(-0.1, 0.1)
        return module.temperature * module.layer(x)

    model = Custom(constrained)
    model.temperature = nn.Parameter(torch.tensor(1.0))
    train(model, (X, Y), loss=nn.CrossEntropyLoss(), **PRIVATE)
    assert model.temperature != 1.0


def test_private_training_rejects_embedding_with_max_norm() -> None:
    model = nn.Sequential(nn.Embedding(3, 3, max_norm=9.0), nn.Flatten())
    with pytest.raises(ModelError, match=naming("max_norm", "tokens")):
        p2pfl.TorchLearner(model, (Y[:, None], Y), **PRIVATE)


@pytest.mark.slow
def test_simulation_copies_module_that_function_returns_every_time() -> None:
    model = nn.Linear(3, 3)
    options = {"train": (X, Y), "test": (X, Y), "peers": 2, "rounds": 1}
    expected = p2pfl.simulate(model=model, **options).vectors
    assert torch.equal(p2pfl.simulate(model=lambda: model, **options).vectors, expected)
