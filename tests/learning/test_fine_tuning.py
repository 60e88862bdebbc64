"""Tests for fine-tuning: local steps after the last round, which leave the shared model unchanged."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
import torch

import p2pfl
from p2pfl.budget.model_files import load_model_source
from p2pfl.data.examples import Examples
from p2pfl.errors import RecipeError
from p2pfl.learning.learner import default_loss
from p2pfl.learning.models.load import load_model
from p2pfl.learning.training.fine_tuning import fine_tune, personalize
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.live.peer import no_discovery
from p2pfl.recipe.from_settings import build_run_recipe
from p2pfl.simulation.results.fine_tuning import fine_tune_models
from p2pfl.storage.models.model_files import read_vector
from p2pfl.vectors.layout import module_layout, module_to_vector
from tests.support.event_runs import make_dataset, module, problem, run, run_live
from tests.support.messages import naming


def test_fine_tuning_matches_first_steps_of_following_rounds() -> None:
    data = (make_dataset().train.inputs[:24], make_dataset().train.targets[:24])
    tuned, reference = (TorchLearner(module(), data, batch_size=8) for _ in range(2))  # 3 steps per round
    fine_tune(tuned, 4, 5)
    reference.train(4, None, lambda: False)
    should_stop = iter((False, True))
    reference.train(5, None, lambda: next(should_stop))
    assert all(torch.equal(*pair) for pair in zip(tuned.model.parameters(), reference.model.parameters(), strict=True))


def test_fine_tuning_skips_incomplete_batches() -> None:
    batch_sizes: list[int] = []

    def loss(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        batch_sizes.append(len(target))
        return default_loss(output, target)

    data = (make_dataset().train.inputs[:17], make_dataset().train.targets[:17])
    learner = TorchLearner(module(), data, batch_size=8, loss=loss)
    learner.train(0, None, lambda: False)
    fine_tune(learner, 1, 5)
    assert batch_sizes == [8, 8, 1, 8, 8, 8, 8, 8]


def test_fine_tuning_without_data_keeps_model() -> None:
    learner = TorchLearner(module(), None)
    fine_tune(learner, 1, 5)
    assert torch.equal(module_to_vector(learner.model, learner.layout), module_to_vector(module(), learner.layout))


@pytest.mark.exhaustive
def test_live_and_simulated_tuning_match_with_momentum_and_schedule() -> None:
    case = problem(tune=7, optimizer="sgd:momentum=.9", lr=0.01, lr_schedule="cosine")
    result, _ = run(case)
    tuned = fine_tune_models(case, result.vectors, module_layout(module()), result.round)
    assert torch.equal(run_live(case), tuned.vectors)


@pytest.mark.exhaustive
@pytest.mark.parametrize("share", ["", "0.*"])
def test_live_and_simulated_fine_tuning_are_bit_identical(share: str) -> None:
    case = problem(tune=7, share=share, algorithm="gradient-tracking")
    result, _ = run(case)
    tuned = fine_tune_models(case, result.vectors, module_layout(module()), result.round)
    assert torch.equal(run_live(case), tuned.vectors)
    assert (tuned.vectors - result.vectors).norm(dim=1).min() > 0.01
    assert torch.equal(result.vectors, run(problem(share=share, algorithm="gradient-tracking"))[0].vectors)


@pytest.mark.exhaustive
def test_simulation_saves_tuned_models_and_resumes_from_shared_ones(tmp_path: Path) -> None:
    settings = {"model": module(), "train": make_dataset(), "peers": 3, "batch_size": 8, "split": "shards:each=1"}
    run = p2pfl.simulate(**settings, rounds=3, tune=20, out=tmp_path)
    plain = p2pfl.simulate(**settings, rounds=3)
    assert torch.equal(run.vectors, plain.vectors)
    assert run.summary["accuracy"] == plain.summary["accuracy"]
    assert run.own is not None
    saved = module_to_vector(load_model(tmp_path / "models" / "1.safetensors", module()), module_layout(module()))
    assert torch.equal(saved, run.own.vectors[1])
    assert torch.equal(saved, module_to_vector(run.model("1"), run.layout))
    assert run.summary["tuned"]["mean"] == pytest.approx(
        sum(evaluation.accuracy or 0 for evaluation in run.own.evaluations) / 3
    )
    resumed = p2pfl.simulate(**settings, rounds=6, tune=0, out=tmp_path, resume=True)
    assert torch.equal(resumed.vectors, p2pfl.simulate(**settings, rounds=6).vectors)
    assert resumed.summary["tuned"] is None


@pytest.mark.parametrize(("name", "value"), [("tune", 5), ("personalize", True)])
def test_fine_tuning_is_rejected_with_differential_privacy(name: str, value: int) -> None:
    with pytest.raises(RecipeError, match=naming(name, "no noise")):
        build_run_recipe({name: value, "epsilon": 2.0})


def site(rows: int, slope: float, shift: float, seed: int = 0) -> Examples:
    """Return samples whose log-odds are `slope * x + shift`."""
    generator = torch.Generator().manual_seed(seed)
    inputs = torch.randn(rows, 1, generator=generator)
    return Examples(inputs, torch.bernoulli(torch.sigmoid(slope * inputs[:, 0] + shift), generator=generator).long())


def personalized(train: Examples, validation: Examples | None, **options: Any) -> torch.Tensor | None:
    """Personalize the model with the log-odds `2 * x`, and return the result's slope and shift."""
    learner, common = TorchLearner(torch.nn.Linear(1, 2), train, **options), torch.tensor([-1.0, 1.0, 0.0, 0.0])
    learner.validation_examples = validation
    learner.load(common)
    vector = personalize(learner, common, 4)
    assert torch.equal(module_to_vector(learner.model, learner.layout), common)
    return None if vector is None else vector[1::2] - vector[::2]


def test_personalize_shifts_outputs_for_different_prevalence() -> None:
    result = personalized(site(300, 2, 2), site(40, 2, 2, seed=1))
    assert result is not None
    assert result.tolist() == pytest.approx([2.0, 2.0], abs=0.4)


@pytest.mark.slow
def test_personalize_fine_tunes_for_different_relation() -> None:
    result = personalized(site(300, -2, 0), site(40, -2, 0, seed=1))
    assert result is not None
    assert result[0] < -0.5


@pytest.mark.slow
@pytest.mark.parametrize("validation", [None, site(1, 2, 2), site(40, 2, -1)], ids=["none", "one row", "contrary"])
def test_personalize_needs_support_from_validation_samples(validation: Examples | None) -> None:
    assert personalized(site(300, 2, 2), validation) is None


def test_personalize_keeps_common_model_that_fits() -> None:
    assert personalized(site(1000, 2, 0), site(200, 2, 0, seed=1)) is None


@pytest.mark.slow
def test_personalize_discards_diverging_candidates() -> None:
    result = personalized(site(300, 2, 2), site(40, 2, 2, seed=1), lr=3e38)
    assert result is not None
    assert result[0] == 2.0


@pytest.mark.exhaustive
def test_simulation_saves_personalized_models_beside_common_ones(tmp_path: Path) -> None:
    settings = {"model": "logistic", "train": site(200, 1, 0), "peers": 2, "split": "shards:each=1", "out": tmp_path}
    run = p2pfl.simulate(**settings, rounds=2, personalize=True, validation=0.2)
    for folder, is_personalized in (("models", False), ("models/tuned", True)):
        saved = read_vector(tmp_path / folder / "1.safetensors", run.layout)
        assert torch.equal(saved, module_to_vector(run.model("1", personalized=is_personalized), run.layout))
        assert torch.equal(saved, run.vectors[1]) != is_personalized
    assert "2 of 2 peers" in run.summary["personalization"]
    p2pfl.simulate(**settings, rounds=3, personalize=True, validation=0.2, resume=True, save_models=False)
    assert not list(tmp_path.glob("models/tuned/*"))  # the earlier files were not left behind


@pytest.mark.exhaustive
def test_live_peer_saves_personalized_model_until_it_is_resumed(tmp_path: Path) -> None:
    def train(**settings: Any) -> p2pfl.Result:
        torch.manual_seed(0)
        options = {"network": "n", "insecure": True, "discovery": no_discovery, "min_peers": 1, "out": tmp_path}
        return asyncio.run(p2pfl.Peer("a", torch.nn.Linear(1, 2), site(200, 0, 2), **options, **settings).run())

    result, file = train(rounds=1, lr=0.5, personalize=True), tmp_path / "models" / "tuned" / "a.safetensors"
    assert result.model is not None
    assert result.personalized is not None
    layout = module_layout(result.model)
    assert torch.equal(read_vector(file, layout), module_to_vector(result.personalized, layout))
    assert torch.equal(read_vector(result.file, layout), module_to_vector(result.model, layout))
    assert not torch.equal(read_vector(file, layout), result.vector)
    assert str(file) in result.personalization
    assert load_model_source(file) == load_model_source(result.file) is not None
    assert train(rounds=8, resume=True).personalized is None  # the common model now fits
    assert not file.exists()
