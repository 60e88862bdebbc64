"""Tests for training with differential privacy: DP-SGD steps, the reported epsilon, and rejected configurations."""

import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.errors import ModelError, RecipeError, UsageError
from p2pfl.learning.dp.dp_sgd import DPSGDTrainer
from p2pfl.learning.learner import Learner
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.live.driver.learner_setup import LearnerSetup
from p2pfl.live.state.peer_files import PeerFiles
from p2pfl.privacy.accounting import Spend, compute_epsilon
from p2pfl.privacy.differential import PrivacyPlan, PrivacySettings, plan_privacy, privatize_update
from p2pfl.privacy.secure_random import KEY_BYTES, SecureGenerator
from p2pfl.recipe.from_settings import RequestedSettings, build_network_recipe, dp_defaults_hint
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.simulation.simulate import simulate
from p2pfl.storage.models.model_files import CheckpointMetadata
from tests.support.messages import mentions, naming


def make_data(samples: int = 64, seed: int = 0) -> tuple[torch.Tensor, torch.Tensor]:
    generator = torch.Generator().manual_seed(seed)
    inputs = torch.randn(samples, 4, generator=generator)
    return inputs, (inputs @ torch.tensor([1.0, -2.0, 0.5, 1.0]) > 0).long()


def linear() -> nn.Module:
    torch.manual_seed(1)
    return nn.Linear(4, 2)


def secure_generator(seed: int) -> SecureGenerator:
    return SecureGenerator(seed.to_bytes(KEY_BYTES, "big"))


def privacy_settings(**settings: Any) -> PrivacySettings:
    return PrivacySettings(**{"epsilon": 0.0, "delta": 1e-4, "clip": 1.0, "noise": 1.0, "unit": "sample", **settings})


def make_learner(model: nn.Module | None = None, samples: int = 64, **settings: Any) -> TorchLearner:
    options = {"batch_size": 16, "rounds": 5, "privacy": privacy_settings(), "noise_seed": 3, **settings}
    return TorchLearner(model or linear(), make_data(samples), make_data(32, 1), **options)


def trained_vector(learner: TorchLearner, rounds: int = 1) -> torch.Tensor:
    for round in range(rounds):
        learner.train(round, None, lambda: False)
    out = torch.empty(learner.layout.size)
    learner.parameters(out)
    return out


class ReusedLayer(nn.Module):
    """Applies one layer twice, followed by an output layer that can be initialized to zero."""

    def __init__(self, zero: bool) -> None:
        super().__init__()
        torch.manual_seed(3)
        self.layer, self.last = nn.Linear(4, 4), nn.Linear(4, 2)
        if zero:
            nn.init.zeros_(self.last.weight)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        outputs: torch.Tensor = self.last(torch.tanh(self.layer(torch.tanh(self.layer(inputs)))))
        return outputs


def test_clipping_without_noise_matches_noiseless_dp_sgd_step() -> None:
    inputs, targets = make_data(16)
    model = linear()
    before = nn.utils.parameters_to_vector(model.parameters()).detach().clone()
    clipped = TorchLearner(
        model, (inputs, targets), lr=1.0, batch_size=16, privacy=privacy_settings(noise=0.0, clip=0.3)
    )
    assert clipped.train(0, None, lambda: False).loss is None
    step = nn.utils.parameters_to_vector(model.parameters()).detach() - before
    total = torch.zeros_like(step)
    for i in range(16):
        reference = linear()
        nn.functional.cross_entropy(reference(inputs[i : i + 1]), targets[i : i + 1]).backward()
        gradient = nn.utils.parameters_to_vector([p.grad for p in reference.parameters() if p.grad is not None])
        total += gradient * min(1.0, 0.3 / float(gradient.norm()))
    torch.testing.assert_close(step, -total / 16, rtol=1e-4, atol=1e-6)


def test_leaving_hook_determines_released_parameters() -> None:
    calls = []

    def halfway(round: int, before: torch.Tensor, after: torch.Tensor) -> torch.Tensor:
        calls.append((round, before.clone(), after.clone()))
        return (before + after) / 2

    learner = TorchLearner(linear(), make_data(), leaving=halfway)
    out = trained_vector(learner)
    ((round, before, after),) = calls
    assert round == 0
    assert not torch.equal(before, after)
    assert torch.equal(out, (before + after) / 2)


class TestStep:
    """Compares one DP-SGD step with a reference computation."""

    def plan(self, **settings: Any) -> PrivacyPlan:
        return PrivacyPlan(privacy_settings(**settings), settings.get("noise", 1.0), 0.25, 4, 1, 64)

    def step(self, inputs: torch.Tensor, targets: torch.Tensor, noise: float = 1e-9, clip: float = 0.5) -> torch.Tensor:
        model = linear()
        before = nn.utils.parameters_to_vector(model.parameters()).detach().clone()
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        trainer = DPSGDTrainer(model, optimizer, self.plan(noise=noise, clip=clip), 16, secure_generator(5))
        trainer.step(inputs, targets)
        return nn.utils.parameters_to_vector(model.parameters()).detach() - before

    def test_clipped_gradient_sum_is_divided_by_expected_batch_size(self) -> None:
        inputs, targets = make_data(6)
        inputs = inputs * 10  # so that most gradients are clipped
        model = linear()
        total = torch.zeros(10)
        norms = []
        for x, y in zip(inputs, targets, strict=True):
            model.zero_grad()
            nn.functional.cross_entropy(model(x[None]), y[None]).backward()
            gradient = torch.cat([p.grad.flatten() for p in model.parameters() if p.grad is not None])
            norms.append(float(gradient.norm()))
            total += gradient * min(1.0, 0.5 / norms[-1])
        assert max(norms) > 0.5
        assert self.step(inputs, targets) == pytest.approx(-total / 16, abs=1e-5)

    def test_empty_batch_still_adds_scaled_noise(self) -> None:
        empty = torch.empty(0, 4), torch.empty(0, dtype=torch.long)
        update = self.step(*empty, noise=2.0, clip=0.5)
        generator = secure_generator(5)
        noise = torch.cat([generator.normal(shape).flatten() for shape in ((2, 4), (2,))]).float()
        assert update == pytest.approx(-noise / 16, abs=1e-6)

    @pytest.mark.parametrize("zero", [False, True])
    def test_reused_parameters_are_clipped_correctly(self, zero: bool) -> None:
        inputs, targets = make_data(8)
        moves = []
        for clip in (1e-3, 2e-3):  # below every gradient norm, so the step is proportional to the clip
            model = ReusedLayer(zero)
            optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
            plan = self.plan(noise=1e-9, clip=clip)
            trainer = DPSGDTrainer(model, optimizer, plan, 16, secure_generator(5))
            trainer.step(inputs[:1], targets[:1])  # with zero output weights, the reused layer has no gradient
            nn.init.ones_(model.last.weight[0])
            before = nn.utils.parameters_to_vector(model.parameters()).detach().clone()
            trainer.step(inputs[:1], targets[:1])
            moves.append(float((nn.utils.parameters_to_vector(model.parameters()).detach() - before).norm()))
        assert moves == pytest.approx([1e-3 / 16, 2e-3 / 16], rel=1e-2)

    def test_custom_loss_is_clipped_like_default_loss(self) -> None:
        inputs, targets = make_data(6)
        moves = []
        for loss in (None, nn.functional.cross_entropy, lambda *both: nn.functional.cross_entropy(*both)):
            model = linear()
            optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
            plan = self.plan(noise=1e-9, clip=0.5)
            DPSGDTrainer(model, optimizer, plan, 16, secure_generator(5), loss).step(inputs, targets)
            moves.append(nn.utils.parameters_to_vector(model.parameters()).detach())
        assert torch.allclose(moves[0], moves[1], atol=1e-6)
        assert torch.allclose(moves[0], moves[2], atol=1e-6)

    def test_batches_are_poisson_sampled(self) -> None:
        trainer = DPSGDTrainer(
            linear(), torch.optim.SGD(linear().parameters(), 0.1), self.plan(), 16, secure_generator(1)
        )

        sizes = [len(trainer.poisson_sample(len(make_data()[0]))) for _ in range(2000)]
        assert np.mean(sizes) == pytest.approx(16, abs=4 * math.sqrt(12 / 2000))
        assert np.var(sizes) == pytest.approx(12, rel=0.15)
        assert min(sizes) < 8


class TestAnyModule:
    """However a module uses its parameters, a step matches per-sample gradients from plain autograd."""

    def assert_matches_autograd(self, model: nn.Module, inputs: torch.Tensor, targets: torch.Tensor) -> None:
        parameters = list(model.parameters())
        before = [parameter.detach().clone() for parameter in parameters]
        expected = [torch.zeros_like(parameter) for parameter in parameters]
        for x, y in zip(inputs, targets, strict=True):
            loss = nn.functional.cross_entropy(model(x[None]), y[None])
            gradients = torch.autograd.grad(loss, parameters, allow_unused=True, materialize_grads=True)
            norm = float(torch.cat([gradient.flatten() for gradient in gradients]).norm())
            for total, gradient in zip(expected, gradients, strict=True):
                total -= gradient * min(1.0, 0.1 / norm) / 16
        plan = PrivacyPlan(privacy_settings(noise=1e-9, clip=0.1), 1e-9, 0.25, 4, 1, 64)
        trainer = DPSGDTrainer(model, torch.optim.SGD(parameters, lr=1.0), plan, 16, secure_generator(5))
        trainer.step(inputs[:5], targets[:5])  # batch sizes vary
        for parameter, old in zip(parameters, before, strict=True):
            parameter.data.copy_(old)
        trainer.step(inputs, targets)
        for parameter, old, step in zip(parameters, before, expected, strict=True):
            torch.testing.assert_close(parameter.detach() - old, step, rtol=1e-3, atol=1e-6)

    def test_reused_layer_matches_autograd(self) -> None:
        self.assert_matches_autograd(ReusedLayer(False), *make_data(12))

    def test_functional_use_of_weights_matches_autograd(self) -> None:
        class Bare(nn.Module):
            def __init__(self) -> None:
                super().__init__()
                self.layer, self.scale = nn.Linear(4, 2), nn.Parameter(torch.full((4,), 2.0))

            def forward(self, inputs: torch.Tensor) -> torch.Tensor:
                return nn.functional.linear(inputs * self.scale, self.layer.weight)

        self.assert_matches_autograd(Bare(), *make_data(12))

    def test_data_dependent_control_flow_matches_autograd(self) -> None:
        class Branching(ReusedLayer):
            def forward(self, inputs: torch.Tensor) -> torch.Tensor:
                outputs: torch.Tensor = super().forward(inputs if float(inputs.abs().max()) < 100 else inputs / 2)
                return outputs

        self.assert_matches_autograd(Branching(False), *make_data(12))

    @pytest.mark.slow
    def test_tied_weights_and_float_token_ids_are_supported(self) -> None:
        class Tied(nn.Module):
            def __init__(self) -> None:
                super().__init__()
                self.words, self.out = nn.Embedding(5, 3), nn.Linear(3, 5, bias=False)
                self.out.weight = self.words.weight

            def forward(self, tokens: torch.Tensor) -> torch.Tensor:
                outputs: torch.Tensor = self.out(self.words(tokens).mean(1))
                return outputs

        torch.manual_seed(1)
        tokens = torch.randint(0, 5, (12, 4))
        self.assert_matches_autograd(Tied(), tokens, tokens[:, 0])
        learner = TorchLearner(
            Tied(), (tokens.float(), tokens[:, 0]), batch_size=6, privacy=privacy_settings(), rounds=2
        )
        assert learner.train(0, None, lambda: False).steps == 2


@pytest.mark.slow
def test_private_training_learns_and_reports_epsilon_but_no_loss() -> None:
    learner = make_learner(samples=512, privacy=privacy_settings(noise=1.0), batch_size=64, lr=1.0)
    before = learner.evaluate()
    assert "epsilon" not in before.metrics
    results = [learner.train(round, None, lambda: False) for round in range(5)]
    assert [result.loss for result in results] == [None] * 5
    after = learner.evaluate()
    assert after.accuracy is not None
    assert after.accuracy > 0.9
    assert after.metrics["epsilon"] == compute_epsilon([Spend(1.0, 64 / 512, 5 * 8)], 1e-4)


def test_model_inspection_changes_neither_weights_nor_rng() -> None:
    model, state = linear(), torch.get_rng_state()
    before = nn.utils.parameters_to_vector(model.parameters()).detach().clone()
    learner = make_learner(model, privacy=privacy_settings(noise=1e-9, clip=1e-9))
    assert torch.equal(nn.utils.parameters_to_vector(model.parameters()), before)
    assert torch.allclose(trained_vector(learner), before, atol=1e-6)
    assert torch.equal(torch.get_rng_state(), state)


def test_target_epsilon_holds_over_all_rounds() -> None:
    learner = make_learner(privacy=privacy_settings(noise=0.0, epsilon=3.0), rounds=4)
    assert learner.plan is not None
    trained_vector(learner, 4)
    assert 2.9 < learner.evaluate().metrics["epsilon"] <= 3.0
    assert learner.plan.guarantee is not None
    assert learner.plan.guarantee.epsilon == learner.evaluate().metrics["epsilon"]
    assert "for each sample" in str(learner.plan)


def test_interrupted_round_is_charged_only_for_completed_steps() -> None:
    learner = make_learner()
    learner.train(0, None, lambda: True)
    assert learner.evaluate().metrics["epsilon"] == compute_epsilon([Spend(1.0, 0.25, 1)], 1e-4)


def test_resumed_learner_is_charged_for_all_earlier_rounds() -> None:
    learner = make_learner()
    learner.train(3, None, lambda: False)
    assert learner.evaluate().metrics["epsilon"] == compute_epsilon([Spend(1.0, 0.25, 16)], 1e-4)


def test_noise_is_reproducible_only_with_noise_seed() -> None:
    assert torch.equal(trained_vector(make_learner()), trained_vector(make_learner()))
    assert not torch.equal(trained_vector(make_learner(noise_seed=None)), trained_vector(make_learner(noise_seed=None)))


@pytest.mark.slow
def test_custom_optimizer_takes_private_steps() -> None:
    learner = make_learner(optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.5, momentum=0.9), samples=256)
    trained_vector(learner, 3)
    accuracy = learner.evaluate().accuracy
    assert accuracy is not None
    assert accuracy > 0.7


@pytest.mark.slow
@pytest.mark.parametrize("unit", ["sample", "peer"])
def test_built_in_adam_matches_torch_adam_under_privacy(unit: str) -> None:
    chosen = build_network_recipe({"optimizer": "adam", "lr": 0.05})
    ours = trained_vector(make_learner(privacy=privacy_settings(unit=unit), stepping=chosen.optimizer_config), 3)
    theirs = make_learner(
        privacy=privacy_settings(unit=unit), optimizer=lambda parameters: torch.optim.Adam(parameters, 0.05)
    )
    assert torch.allclose(ours, trained_vector(theirs, 3), atol=1e-5)
    assert not torch.allclose(
        ours, trained_vector(make_learner(privacy=privacy_settings(unit=unit), lr=0.05), 3), atol=1e-2
    )


def test_private_training_supports_torch_dataset() -> None:
    inputs, targets = make_data(40)
    learner = TorchLearner(
        linear(),
        torch.utils.data.TensorDataset(inputs, targets),
        None,
        batch_size=4,
        rounds=1,
        privacy=privacy_settings(),
    )
    learner.train(0, None, lambda: False)
    assert learner.evaluate().metrics["epsilon"] > 0


@pytest.mark.exhaustive
def test_model_with_dropout_and_redundant_bias_is_accepted() -> None:
    torch.manual_seed(1)
    layers = nn.Unflatten(1, (1, 4)), nn.Conv1d(1, 4, 3, padding=1), nn.GroupNorm(4, 4), nn.ReLU(), nn.Flatten()
    learner = make_learner(
        nn.Sequential(*layers, nn.Dropout(0.2), nn.Linear(16, 2)),
        privacy=privacy_settings(noise=0.5),
        samples=512,
        lr=1.0,
    )
    trained_vector(learner, 5)
    accuracy = learner.evaluate().accuracy
    assert accuracy is not None
    assert accuracy > 0.7


def test_learner_without_training_data_needs_no_privacy_plan() -> None:
    learner = TorchLearner(linear(), None, make_data(32, 1), privacy=privacy_settings(), rounds=5)
    assert learner.plan is None
    assert learner.train(0, None, lambda: False).steps == 0
    assert "epsilon" not in learner.evaluate().metrics


class TestPeerLevelPrivacy:
    def test_update_is_clipped_and_noised(self) -> None:
        before, after = torch.zeros(1000), torch.full((1000,), 1.0)
        generator = secure_generator(2)
        privatize_update(before, after, 0.5, 1e-12, generator)
        assert float(after.norm()) == pytest.approx(0.5)
        small = torch.full((1000,), 1e-3)
        privatize_update(before, small, 0.5, 1e-12, generator)
        assert float(small.norm()) == pytest.approx(1e-3 * math.sqrt(1000), rel=1e-5)
        noised = torch.zeros(100_000)
        privatize_update(torch.zeros(100_000), noised, 0.5, 3.0, generator)
        assert float(noised.std()) == pytest.approx(1.5, rel=0.02)

    def test_each_round_counts_as_one_release(self) -> None:
        learner = make_learner(privacy=privacy_settings(unit="peer", noise=4.0, clip=0.1))
        before = torch.empty(learner.layout.size)
        learner.parameters(before)
        after = trained_vector(learner, 1)
        assert learner.train(1, None, lambda: False).loss is None
        assert learner.evaluate().metrics["epsilon"] == compute_epsilon([Spend(4.0, 1.0, 2)], 1e-4)
        assert 0 < float((after - before).norm()) < 0.1 + 0.4 * math.sqrt(10) * 2
        assert "for each peer" in str(learner.plan)


class TestRejections:
    @pytest.mark.parametrize(
        ("layer", "name"),
        [(nn.BatchNorm1d(4, track_running_stats=False), "BatchNorm1d"), (nn.LSTM(4, 4, batch_first=True), "LSTM")],
    )
    def test_unsupported_layer_is_rejected_with_hint(self, layer: nn.Module, name: str) -> None:
        with pytest.raises(ModelError, match=rf"{name}.*ModuleValidator.fix"):
            make_learner(nn.Sequential(layer, nn.Linear(4, 2)))

    @pytest.mark.parametrize("zero", [False, True])
    def test_custom_module_that_mixes_samples_is_rejected(self, zero: bool) -> None:
        class Centered(nn.Linear):
            def forward(self, inputs: torch.Tensor) -> torch.Tensor:
                return super().forward(inputs - inputs.mean(0))

        model = Centered(4, 2)
        if zero:
            nn.init.zeros_(model.weight)
        with pytest.raises(ModelError, match=naming("depends on other samples", "batch")):
            make_learner(model)

    @pytest.mark.parametrize(
        ("settings", "facts"),
        [
            ({"epsilon": 2.0, "noise": 1.0}, ("epsilon", "noise", "cannot both be set")),
            ({"epsilon": 2.0, "rounds": 0}, ("Set rounds", "noise")),
            ({"epsilon": -1.0}, ("epsilon",)),
            ({"delta": 1.0}, ("delta",)),
            ({"clip": 0.0}, ("clip",)),
            ({"dp_unit": "row"}, ("dp_unit", "'row'", "sample, peer")),
        ],
    )
    def test_invalid_privacy_settings_are_rejected(self, settings: dict[str, Any], facts: tuple[str, ...]) -> None:
        with pytest.raises(RecipeError, match=naming(*facts)):
            build_network_recipe(settings)

    @pytest.mark.parametrize("settings", [{"epsilon": 0.0}, {"epsilon": -2.0}, {"noise": 0.0}])
    def test_nonpositive_epsilon_or_noise_is_not_silently_ignored(self, settings: dict[str, float]) -> None:
        with pytest.raises(RecipeError, match="must be greater than 0"):
            RequestedSettings.from_arguments(**settings)

    def test_target_epsilon_requires_round_limit(self) -> None:
        with pytest.raises(UsageError, match="no round limit"):
            plan_privacy(privacy_settings(noise=0.0, epsilon=1.0), samples=10, batch_size=2, steps=5, rounds=0)


def test_recipe_has_no_privacy_by_default() -> None:
    assert NetworkRecipe().privacy is None
    assert NetworkRecipe(epsilon=2.0).privacy == PrivacySettings(2.0, 1e-5, 1.0, 0.0, "sample")
    assert NetworkRecipe().learner_kwargs["privacy"] is None


@pytest.mark.sampled(3)
class TestCustomLearners:
    """A custom factory builds the learner, and may omit the privacy settings that the network agreed on."""

    def build(self, learner: Learner, live: bool = False, **overrides: Any) -> Learner:
        settings = {"noise": 1.0, "delta": 1e-4, **overrides}
        return LearnerSetup(lambda recipe: learner, (None, None), {}, "0", None, None, has_real_data=live).build(
            settings
        )[1]

    @pytest.mark.parametrize("privacy", [None, privacy_settings(noise=0.5)])
    def test_learner_without_network_noise_is_rejected(self, privacy: PrivacySettings | None) -> None:
        with pytest.raises(RecipeError, match=naming("TorchLearner(…, **recipe.learner_kwargs")):
            self.build(make_learner(privacy=privacy))

    @pytest.mark.slow
    def test_learner_calibrated_for_too_few_rounds_is_rejected(self) -> None:
        epsilon = privacy_settings(noise=0.0, epsilon=3.0)
        self.build(make_learner(privacy=epsilon, rounds=5), noise=0.0, epsilon=3.0, rounds=5)
        with pytest.raises(RecipeError, match=naming("1 round", "5", "rounds=recipe.rounds")):
            self.build(make_learner(privacy=epsilon, rounds=1), noise=0.0, epsilon=3.0, rounds=5)

    def test_seeded_noise_is_rejected_for_real_data(self) -> None:
        self.build(make_learner(noise_seed=None), live=True)
        with pytest.raises(RecipeError, match=naming("noise_seed", "remove")):
            self.build(make_learner(noise_seed=3), live=True)

    def test_learner_with_matching_noise_or_no_data_is_accepted(self) -> None:
        assert self.build(make_learner()).layout.size == 10
        assert self.build(TorchLearner(linear(), None)).layout.size == 10


def test_privacy_changes_defaults_but_not_explicit_settings() -> None:
    def chosen(**settings: Any) -> tuple[Any, ...]:
        recipe = build_network_recipe(settings)
        return recipe.model, recipe.lr, recipe.batch_size

    assert chosen(epsilon=2.0) == chosen(noise=1.0) == ("scattering", 1.0, 128)
    assert chosen(epsilon=2.0, lr=0.1, model="mlp") == ("mlp", 0.1, 128)
    assert chosen() == chosen(noise=1.0, dp_unit="peer") == ("mlp", 0.1, 32)


@pytest.mark.exhaustive
def test_simulation_reports_guarantee_also_for_pooled_baseline() -> None:
    messages: list[str] = []
    settings = {"epsilon": 3.0, "delta": 5e-3, "peers": 4, "rounds": 1, "data": "digits", "model": "logistic"}
    run = simulate(settings, references=["pooled"], say=messages.append)
    assert run.summary["pooled"]["mean"] > run.summary["accuracy"]["mean"]
    guarantees = [text for text in messages if text.startswith("differential privacy: epsilon 2.9")]
    assert len(guarantees) == 2
    assert mentions(guarantees[0], "sample", "add or remove")
    assert any(mentions(text, "delta 0.005", "1/359") for text in messages)
    with pytest.raises(UsageError, match=naming('algorithm="gossip"', 'topology="complete"')):
        simulate(settings, algorithm="fedavg")


def test_hint_is_shown_when_private_recipe_keeps_non_private_defaults() -> None:
    assert mentions(dp_defaults_hint(NetworkRecipe(epsilon=2.0)), "model = scattering")
    assert dp_defaults_hint(build_network_recipe({"epsilon": 2.0})) == ""
    assert dp_defaults_hint(NetworkRecipe()) == ""


@pytest.mark.exhaustive
def test_resume_cannot_extend_run_with_target_epsilon(tmp_path: Path) -> None:
    def resumed_rounds(**settings: float) -> Any:
        metadata = CheckpointMetadata(
            peer="", seat="0", name="a", network="n", incarnation=1, round=2, settings=settings
        )
        return PeerFiles(tmp_path, "a", print).resume_settings(metadata, {"rounds": 9})["rounds"]

    assert resumed_rounds(rounds=4) == resumed_rounds(rounds=4, noise=1.0) == 9
    with pytest.raises(RecipeError, match=naming("uses rounds=4", "rounds=9", "--rounds")):
        resumed_rounds(rounds=4, epsilon=3.0)
    run = {"epsilon": 3.0, "delta": 1e-4, "peers": 2, "rounds": 1, "data": "digits", "model": "logistic"}
    simulate(run, out=tmp_path / "run")
    with pytest.raises(UsageError, match=naming("1 round", "epsilon")):
        simulate(out=tmp_path / "run", resume=True, rounds=2)
