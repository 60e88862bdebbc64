"""Tests for saving the models of selected rounds, and for selecting the best round on the validation set."""

import csv
from pathlib import Path

import pytest
import torch

import p2pfl
from p2pfl.errors import RecipeError, UsageError
from p2pfl.learning.models.load import load_model
from p2pfl.recipe.saved_rounds import BestRound
from tests.support.messages import naming

SMALL = {"peers": 3, "data": "digits", "model": "logistic", "lr": 0.5}


def read_column(folder: Path, name: str) -> list[float]:
    with (folder / "rounds.csv").open(newline="") as file:
        return [float(row[name]) for row in csv.DictReader(file)]


def model_files(folder: Path) -> list[str]:
    return sorted(path.relative_to(folder).as_posix() for path in folder.rglob("*.safetensors"))


@pytest.mark.slow
def test_saved_round_matches_final_models_of_shorter_run(tmp_path: Path) -> None:
    p2pfl.simulate(**SMALL, rounds=3, keep="2", out=tmp_path)
    short = p2pfl.simulate(**SMALL, rounds=2)
    assert model_files(tmp_path / "models" / "round-2") == [
        "0.safetensors",
        "1.safetensors",
        "2.safetensors",
        "mean.safetensors",
    ]
    for name, peer in (("1", 1), ("mean", None)):
        saved = load_model(tmp_path / "models" / "round-2" / f"{name}.safetensors")
        for actual, expected in zip(saved.parameters(), short.model(peer).parameters(), strict=True):
            assert torch.equal(actual, expected)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["event", "matrix"])
def test_best_round_is_selected_by_validation_accuracy(engine: str, tmp_path: Path) -> None:
    run = p2pfl.simulate(
        **SMALL, rounds=4, alpha=0.1, validation=0.2, keep="best", engine=engine, out=tmp_path, save_models=False
    )
    scores = read_column(tmp_path, "validation_accuracy")
    best = scores.index(max(scores))
    assert run.summary["best"]["round"] == best + 1
    assert run.summary["best"]["validation_accuracy"] == pytest.approx(max(scores), rel=1e-5)
    assert run.summary["best"]["test_accuracy"] == pytest.approx(read_column(tmp_path, "test_accuracy")[best], rel=1e-5)
    assert model_files(tmp_path / "models") == ["best/mean.safetensors", "mean.safetensors"]
    assert run.metrics.groupby("round")["validation_accuracy"].mean().tolist() == pytest.approx(scores, rel=1e-5)


@pytest.mark.slow
def test_validation_samples_are_excluded_from_training() -> None:
    without_validation, run = (p2pfl.simulate(**SMALL, rounds=1, validation=fraction) for fraction in (0.0, 0.25))
    held_out = run.problem.validation
    assert held_out is not None
    trained = {position for part in run.problem.parts for position in part.tolist()}
    assert len(trained) + len(held_out) == sum(map(len, without_validation.problem.parts))
    inputs = {row.numpy().tobytes() for row in held_out.inputs}
    assert not any(run.problem.data.train.inputs[position].numpy().tobytes() in inputs for position in trained)


@pytest.mark.exhaustive
def test_resume_preserves_best_round(tmp_path: Path) -> None:
    settings = {**SMALL, "validation": 0.2, "alpha": 0.1, "seed": 3}
    uninterrupted = p2pfl.simulate(**settings, rounds=4)
    p2pfl.simulate(**settings, rounds=2, out=tmp_path)
    resumed = p2pfl.simulate(rounds=4, out=tmp_path, resume=True)
    assert resumed.summary["best"]["round"] == uninterrupted.summary["best"]["round"]


def test_best_round_falls_back_to_lowest_loss_without_accuracy() -> None:
    first, second, worse = (
        BestRound.of({"round": index, "validation_accuracy": None, "validation_loss": loss})
        for index, loss in enumerate([0.5, 0.4, 0.6])
    )
    assert first is not None
    assert second is not None
    assert worse is not None
    assert (second.beats(first), worse.beats(second), first.beats(None)) == (True, False, True)
    assert BestRound.of({"round": 0, "test_accuracy": 1.0}) is None


@pytest.mark.slow
def test_invalid_keep_and_validation_settings_are_rejected() -> None:
    with pytest.raises(UsageError, match=naming("folder", "out")):
        p2pfl.simulate(**SMALL, keep="1")
    with pytest.raises(RecipeError, match=naming("quadratic", "validation set")):
        p2pfl.simulate(data="quadratic", validation=0.1)
