"""Tests that image layers give the results of plain PyTorch for many peers at once, and in larger batches."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.func import functional_call, vmap
from torch.nn import functional

import p2pfl
from p2pfl.data.examples import assemble
from p2pfl.simulation.training import channel_groups
from p2pfl.simulation.training.fast_forward import fast_forward
from p2pfl.simulation.training.function_overrides import vmap_mode
from p2pfl.simulation.training.trainers import fastest_training_path
from p2pfl.simulation.training.vector_evaluator import VectorEvaluator
from p2pfl.simulation.training.vectorized import VectorizedTrainer
from tests.support.matrix_runs import max_difference, problem, run, run_reference

CPU = torch.device("cpu")


class FunctionalModel(nn.Module):
    """A model that uses functions instead of layers, in the style of PyTorch's examples."""

    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Conv2d(2, 4, 3), nn.Conv2d(4, 4, 2, groups=2)

    def forward(self, x):
        x = functional.max_pool2d(functional.relu(self.first(x)), 2)
        x = functional.max_pool2d(self.second(x).relu(), 2, padding=1, ceil_mode=True)
        return x.view(len(x), -1)[:, :3]


def normalized(momentum=0.1):
    features = (
        nn.Conv2d(2, 4, 3),
        nn.BatchNorm2d(4, momentum=momentum),
        nn.ReLU(),
        nn.AdaptiveAvgPool2d(2),
        nn.Flatten(),
    )
    return nn.Sequential(*features, nn.Linear(16, 5), nn.BatchNorm1d(5), nn.Linear(5, 3))


def images():
    rng = np.random.default_rng(0)
    x, y = rng.normal(size=(100, 2, 9, 11)).astype(np.float32), rng.integers(0, 3, 100)
    return assemble("images", (x[:60], y[:60]), (x[60:], y[60:]))


@pytest.mark.parametrize("layout", [torch.contiguous_format, torch.channels_last])
@pytest.mark.parametrize(
    "build",
    [
        lambda: nn.Sequential(nn.Conv2d(2, 4, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(4, 3, 2)),
        lambda: nn.Sequential(nn.Conv2d(2, 3, (2, 3), stride=(1, 2), padding=(1, 0), dilation=(2, 1), bias=False)),
        lambda: nn.Sequential(nn.Conv2d(2, 3, 3, padding="same"), nn.ReLU(inplace=True), nn.MaxPool2d(3, 1)),
        lambda: nn.Sequential(nn.Conv2d(2, 3, 3), nn.Tanh(), nn.AvgPool2d(2), nn.Conv2d(3, 2, 1), nn.Flatten()),
        lambda: nn.Sequential(nn.Conv2d(2, 4, 3), nn.GroupNorm(2, 4), nn.GroupNorm(1, 4, affine=False), nn.ReLU()),
        FunctionalModel,
    ],
)
def test_grouped_layers_match_per_peer_gradients(build, layout):
    module = build().double()
    weights = {name: torch.randn(3, *w.shape).double().requires_grad_() for name, w in module.named_parameters()}
    inputs = torch.randn(3, 5, 2, 9, 11, dtype=torch.float64)
    inputs[:, :, :, :5] = 0  # creates ties, for which max pooling must select the first element

    def loss(parameters, x):
        return functional_call(module, parameters, (x,)).square().sum()

    expected = sum(loss({name: w[peer] for name, w in weights.items()}, inputs[peer]) for peer in range(3))
    with vmap_mode(layout):
        actual = vmap(loss)(weights, inputs).sum()
    gradients = (torch.autograd.grad(total, list(weights.values())) for total in (actual, expected))
    torch.testing.assert_close(*gradients, rtol=1e-10, atol=1e-10)


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{"buffers": "mix"}, {"buffers": "local", "optimizer": "sgd:momentum=0.9"}])
def test_batch_norm_in_blocks_matches_learners(settings):
    case = problem(normalized, images(), rounds=2, lr=0.01, **settings)  # three peers have a last batch of one sample
    blocks, learners = run(case)[0], run(case, "learners")[0]
    assert blocks.facts["path"] == "vectorized"
    assert max_difference(blocks.vectors, learners.vectors) < 1e-10
    counts = "learners/buffers/1.num_batches_tracked"
    assert blocks.memory[counts].tolist() == learners.memory[counts].tolist() == [8, 6, 6, 4, 4, 8]


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", [1, 2])
def test_rounding_in_a_bias_before_batch_norm_does_not_prevent_blocks(seed):
    def build():
        first = nn.Conv2d(1, 4, 3, 2), nn.BatchNorm2d(4), nn.ReLU()
        return nn.Sequential(*first, nn.Conv2d(4, 8, 3, 2), nn.ReLU(), nn.Flatten(), nn.Linear(288, 10))

    settings = {"peers": 16, "rounds": 1, "steps": 1, "alpha": 0.5, "buffers": "mix", "test_samples": 10, "workers": 1}
    assert p2pfl.simulate(model=build, data="mnist10k", seed=seed, **settings).summary["facts"]["path"] == "vectorized"


def test_cumulative_batch_norm_is_trained_one_peer_at_a_time():
    case = problem(lambda: normalized(momentum=None), images(), buffers="mix")
    assert fastest_training_path(case, torch.float64, CPU)[0] == "learners"


@pytest.mark.slow
def test_channels_last_run_matches_reference():
    case = problem(FunctionalModel, images(), rounds=2, dtype="float32")
    final, recorder = run(case)
    expected, reference = run_reference(case)
    assert final.facts["path"] == "vectorized"
    assert max_difference(final.vectors, expected) < 1e-5
    np.testing.assert_allclose(recorder.reports[-1].test_loss, reference.reports[-1].test_loss, rtol=1e-5)


class CentersBatch(FunctionalModel):
    def forward(self, x):
        return super().forward(x - x.mean(0))


@pytest.mark.slow
@pytest.mark.parametrize(("build", "is_faster"), [(FunctionalModel, True), (CentersBatch, False)])
def test_evaluation_uses_larger_batches_only_if_they_change_nothing(build, is_faster):
    case = problem(build, images(), dtype="float32")
    assert (fast_forward(case, case.test, torch.float32, CPU).batch_size > 4) == is_faster
    model = case.build()
    outputs = torch.cat([model(batch) for batch in case.test.inputs.split(4)]).detach()
    vector = nn.utils.parameters_to_vector(model.parameters()).detach()
    result = VectorEvaluator(case, torch.float32, CPU, case.test).evaluate(vector)
    assert result.loss == pytest.approx(float(functional.cross_entropy(outputs, case.test.targets)), rel=1e-5)


class Subtle(nn.Module):
    """A model that does something in its forward pass which has no effect in the first steps."""

    def __init__(self, action):
        super().__init__()
        self.conv, self.norm, self.last = nn.Conv2d(2, 3, 3), nn.BatchNorm2d(3), nn.Linear(189, 3)
        self._action = action

    def forward(self, x):
        hidden = self.conv(x)
        self._action(self, hidden)
        return self.last(self.norm(hidden).flatten(1))


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize(
    ("action", "reason"),
    [
        (lambda model, x: x.view(-1).clamp_(-99, 99), "writes to a view"),
        (lambda model, x: x.requires_grad and x.register_hook(lambda g: g.clamp(-99, 99)), "gradient hook"),
        (lambda model, x: model.norm.train(int(model.norm.num_batches_tracked) < 5), "num_batches_tracked"),
    ],
)
def test_effects_that_a_block_would_lose_prevent_blocks(action, reason, dtype):
    case = problem(lambda: Subtle(action), images(), buffers="mix", dtype=str(dtype).removeprefix("torch."))
    path, why = fastest_training_path(case, dtype, CPU)
    assert path == "learners"
    assert reason in why
    if "view" in reason:
        assert not fast_forward(case, case.test, dtype, CPU).is_channels_last


def test_trial_notices_a_layer_that_exchanges_the_images_of_peers(monkeypatch):
    def apply_to_next_peer(layer, *tensors):
        return apply_layer(lambda peers, x, *rest: layer(peers, x.roll(x.shape[1] // peers, 1), *rest), *tensors)

    apply_layer = channel_groups._apply_layer
    monkeypatch.setattr(channel_groups, "_apply_layer", apply_to_next_peer)
    monkeypatch.setattr(VectorizedTrainer, "_peers_fitting_cache", 1)  # a block of one would hide the fault
    path, why = fastest_training_path(problem(FunctionalModel, images()), torch.float64, CPU)
    assert path == "learners"
    assert "other values than plain PyTorch" in why
