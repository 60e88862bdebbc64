"""Tests for the individual attacks: what each one must recover, and where it cannot work."""

import math

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.audit.attacks.cosine import cosine_attack, total_variation
from p2pfl.audit.attacks.dlg import dlg_attack
from p2pfl.audit.attacks.first_layer import first_layer_attack
from p2pfl.audit.attacks.labels import infer_labels
from p2pfl.audit.attacks.membership import membership_inference_attack
from p2pfl.audit.attacks.observed_step import ObservedStep, gradient_norm
from p2pfl.audit.similarity import measure_similarity, psnr, ssim
from p2pfl.data.sources.load import load_data
from p2pfl.learning.learner import default_loss
from p2pfl.learning.models.named import build_model

pytestmark = pytest.mark.slow


def observe_step(model: nn.Module, inputs: torch.Tensor, targets: torch.Tensor, **options: float) -> ObservedStep:
    """Return the training step on these samples, observed without noise."""
    blank = ObservedStep(model, default_loss, (), tuple(inputs.shape[1:]), **options)
    return ObservedStep(
        model,
        default_loss,
        tuple(part.detach() for part in blank.compute_gradient(inputs, targets)),
        tuple(inputs.shape[1:]),
        **options,
    )


def digits(*indices: int) -> tuple[torch.Tensor, torch.Tensor]:
    return load_data("digits").train.batch(torch.tensor(indices))


class Recurrent(nn.Module):
    """Reads an image row by row, starting from a float32 hidden state."""

    def __init__(self) -> None:
        super().__init__()
        self.cell = nn.RNNCell(8, 32)
        self.head = nn.Linear(32, 10)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        state = torch.zeros(len(x), 32, dtype=torch.float32)
        for row in x.flatten(1, 2).unbind(1):
            state = self.cell(row, state)
        return self.head(state)  # type: ignore[no-any-return]


def generator() -> torch.Generator:
    return torch.Generator().manual_seed(0)


class TestObservedStep:
    def test_gradient_is_sum_over_samples_and_matches_autograd(self) -> None:
        model, (inputs, targets) = build_model("mlp:hidden=8", (1, 8, 8), 10), digits(0, 1, 2)
        gradients = ObservedStep(model, default_loss, (), (1, 8, 8)).compute_gradient(inputs, targets)
        (3 * default_loss(model(inputs), targets)).backward()
        for part, parameter in zip(gradients, model.parameters(), strict=True):
            assert torch.allclose(part, parameter.grad, atol=1e-6)

    def test_gradient_of_each_sample_is_clipped(self) -> None:
        model, (inputs, targets) = build_model("mlp:hidden=8", (1, 8, 8), 10), digits(0)
        clipped = ObservedStep(model, default_loss, (), (1, 8, 8), clip=0.01)
        assert float(gradient_norm(clipped.compute_gradient(inputs, targets)).detach()) == pytest.approx(0.01, rel=1e-4)
        twice = clipped.compute_gradient(inputs.repeat(2, 1, 1, 1), targets.repeat(2))
        assert float(gradient_norm(twice).detach()) == pytest.approx(0.02, rel=1e-4)

    def test_nan_and_infinity_are_clamped_to_value_range(self) -> None:
        step = ObservedStep(nn.Linear(3, 1), default_loss, (), (3,), span=(-1.0, 3.0))
        assert step.clamp(torch.tensor([math.nan, math.inf, -math.inf])).tolist() == [1.0, 3.0, -1.0]


class TestFirstLayer:
    def test_dense_first_layer_reveals_its_input(self) -> None:
        inputs, targets = digits(3)
        reconstruction = first_layer_attack(observe_step(build_model("mlp", (1, 8, 8), 10), inputs, targets))
        assert reconstruction is not None
        assert psnr(reconstruction, inputs, 1.0) >= 60

    @pytest.mark.parametrize(
        "model",
        [build_model("cnn", (1, 8, 8), 10), nn.Sequential(nn.Flatten(), nn.Linear(64, 10, bias=False))],
        ids=["convolution", "no bias"],
    )
    def test_first_layer_attack_returns_none_for_unsupported_models(self, model: nn.Module) -> None:
        assert first_layer_attack(observe_step(model, *digits(3))) is None


class TestLabels:
    @pytest.mark.parametrize("bias", [True, False])
    def test_every_class_is_inferred(self, bias: bool) -> None:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Flatten(), nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10, bias=bias))
        inputs, _ = digits(5)
        inferred = [int(infer_labels(observe_step(model, inputs, torch.tensor([label])))) for label in range(10)]
        assert inferred == list(range(10))

    def test_multiple_labels_are_inferred_including_duplicates(self) -> None:
        inputs, _ = digits(0, 1, 2)
        step = observe_step(build_model("mlp", (1, 8, 8), 10), inputs, torch.tensor([7, 2, 7]))
        assert sorted(infer_labels(step, 3).tolist()) == [2, 7, 7]


@pytest.mark.exhaustive
class TestInversions:
    def test_dlg_reconstructs_sample_of_smooth_model(self) -> None:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Flatten(), nn.Linear(64, 32), nn.Sigmoid(), nn.Linear(32, 10))
        inputs, targets = digits(4)
        reconstruction = dlg_attack(observe_step(model, inputs, targets), targets, generator(), iterations=100)
        assert psnr(reconstruction, inputs, 1.0) >= 60

    def test_dlg_works_with_float32_model(self) -> None:
        torch.manual_seed(0)
        inputs, targets = digits(4)
        reconstruction = dlg_attack(observe_step(Recurrent(), inputs, targets), targets, generator(), iterations=200)
        assert psnr(reconstruction, inputs, 1.0) >= 20

    def test_cosine_attack_works_with_relu_and_pooling(self) -> None:
        inputs, targets = load_data("mnist10k").train.batch(torch.tensor([0]))
        step = observe_step(build_model("cnn", (1, 28, 28), 10), inputs, targets)
        reconstruction = cosine_attack(step, targets, generator(), iterations=150)
        assert psnr(reconstruction, inputs, 1.0) >= 25

    def test_dlg_reconstructs_sample_with_unknown_regression_target(self) -> None:
        torch.manual_seed(0)
        inputs, targets = torch.randn(1, 6), torch.tensor([[1.5]])
        model = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 1))
        step = observe_step(model, inputs, targets, span=(-3.0, 3.0))
        reconstruction = dlg_attack(step, torch.zeros(1, 1), generator(), iterations=200)
        assert psnr(reconstruction, inputs, 6.0) >= 40

    def test_attacks_stop_on_request_and_leave_model_unchanged(self) -> None:
        model, (inputs, targets) = build_model("mlp:hidden=8", (1, 8, 8), 10), digits(0)
        before = [parameter.detach().clone() for parameter in model.parameters()]
        step, stop_checks = observe_step(model, inputs, targets), []

        def stopped() -> bool:
            stop_checks.append(True)
            return True

        for attack in (dlg_attack, cosine_attack):
            attack(step, targets, generator(), should_stop=stopped)
        assert len(stop_checks) == 2
        assert all(torch.equal(old, new) for old, new in zip(before, model.parameters(), strict=True))
        assert all(parameter.grad is None for parameter in model.parameters())

    def test_total_variation_compares_neighboring_pixels(self) -> None:
        stripes = torch.tensor([0.0, 1.0]).repeat(4, 2)[None, None]
        assert float(total_variation(stripes)) == 1.0
        assert float(total_variation(torch.rand(1, 5))) == 0.0


class TestSimilarity:
    def test_psnr_of_known_error(self) -> None:
        image = torch.zeros(1, 8, 8)
        assert psnr(image, image + 0.1, 1.0) == pytest.approx(20.0, abs=1e-4)
        assert psnr(image, image + 0.2, 2.0) == pytest.approx(20.0, abs=1e-4)
        assert psnr(image, image, 1.0) == pytest.approx(150.0)

    def test_ssim_matches_windowed_formula(self) -> None:
        rng = np.random.default_rng(0)
        x, y = rng.random((2, 9, 10))
        window_scores = []
        for top in range(3):
            for left in range(4):
                a, b = (image[top : top + 7, left : left + 7].ravel() for image in (x, y))
                covariance = np.cov(a, b)
                luminance = (2 * a.mean() * b.mean() + 1e-4) / (a.mean() ** 2 + b.mean() ** 2 + 1e-4)
                window_scores.append(
                    luminance * (2 * covariance[0, 1] + 9e-4) / (covariance[0, 0] + covariance[1, 1] + 9e-4)
                )
        assert ssim(torch.tensor(x)[None], torch.tensor(y)[None], 1.0) == pytest.approx(np.mean(window_scores))
        assert ssim(torch.tensor(x)[None], torch.tensor(x)[None], 1.0) == pytest.approx(1.0)

    def test_non_image_has_no_ssim(self) -> None:
        assert measure_similarity(torch.zeros(5), torch.ones(5), 1.0).ssim is None


class TestMembership:
    def test_auc_matches_scikit_learn(self) -> None:
        from sklearn.metrics import roc_auc_score  # imported here because the import takes seconds

        rng = np.random.default_rng(0)
        members, non_members = rng.integers(0, 20, 300) / 10, rng.integers(3, 25, 200) / 10  # with many ties
        scores = membership_inference_attack(torch.tensor(members), torch.tensor(non_members))
        truth = np.r_[np.ones(300), np.zeros(200)]
        assert scores.auc == pytest.approx(roc_auc_score(truth, -np.r_[members, non_members]))

    def test_true_positive_rate_allows_one_percent_false_positives(self) -> None:
        non_members = torch.arange(100.0)
        scores = membership_inference_attack(torch.tensor([-1.0, 0.5, 1.5, 50.0]), non_members)
        assert scores.tpr == 0.5  # the threshold is a loss of 1, which misclassifies 1 of 100 non-members
