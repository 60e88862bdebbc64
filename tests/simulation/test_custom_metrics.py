"""Tests for custom metrics in simulations: values on each engine, result tables, and isolation from training."""

import csv
from pathlib import Path

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.errors import DataError, UsageError
from tests.support.messages import mentions, naming

SMALL = {"peers": 4, "rounds": 2, "steps": 2, "batch_size": 8, "samples": 16, "model": "logistic", "test_samples": 50}


def flatten_parameters(model: nn.Module) -> torch.Tensor:
    return torch.cat([parameter.detach().reshape(-1) for parameter in model.parameters()])


def distance(models: list[nn.Module]) -> torch.Tensor:
    vectors = torch.stack([flatten_parameters(model) for model in models]).double()
    return (vectors - vectors.mean(0)).square().sum(1).mean()


def length(average: nn.Module) -> torch.Tensor:
    return flatten_parameters(average).norm()


def accuracy_again(outputs: torch.Tensor, targets: torch.Tensor) -> float:
    return (outputs.argmax(1) == targets).float().mean()


def destructive(model: nn.Module, train: tuple[torch.Tensor, torch.Tensor], round: int) -> dict[str, float]:
    """Modify the model, the data and the global random state."""
    inputs, targets = train
    model.train()
    nn.functional.cross_entropy(model(inputs), targets).backward()
    torch.manual_seed(7)
    for parameter in model.parameters():
        parameter.data.zero_()
    inputs.zero_()
    return {"examples": len(targets), "after": round}


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["event", "matrix"])
def test_custom_metrics_are_correct_and_do_not_affect_training(engine: str) -> None:
    plain = p2pfl.simulate(**SMALL, engine=engine)
    run = p2pfl.simulate(**SMALL, engine=engine, metrics=[destructive, distance, length, accuracy_again])
    assert torch.equal(run.vectors, plain.vectors)
    assert run.metrics["accuracy_again"].tolist() == pytest.approx(run.metrics["test_accuracy"].tolist())
    assert run.metrics["examples"].tolist() == [16] * 8
    assert run.metrics["after"].tolist() == [1] * 4 + [2] * 4
    assert run.rounds["distance"].tolist() == pytest.approx(run.rounds["consensus_distance"].tolist(), rel=1e-4)
    assert run.rounds["length"].tolist() == pytest.approx(run.rounds["norm"].tolist(), rel=1e-5)


@pytest.mark.exhaustive
def test_csv_columns_are_empty_in_rounds_without_evaluation(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text("def ten(model):\n    return 10\n\ndef count(models):\n    return len(models)\n")
    (tmp_path / "recipe.toml").write_text('metrics = "mine.py:ten,mine.py:count"\nevaluate_every = 2\n')
    p2pfl.simulate(tmp_path / "recipe.toml", out=tmp_path / "run", **SMALL)

    def column(table: str, name: str) -> list[str]:
        with (tmp_path / "run" / table).open(newline="") as file:
            return [row[name] for row in csv.DictReader(file)]

    assert column("metrics.csv", "ten") == [""] * 4 + ["10"] * 4
    assert column("rounds.csv", "count") == ["", "4"]


@pytest.mark.slow
def test_summary_contains_metrics_of_last_evaluated_round() -> None:
    def after(model: nn.Module, round: int) -> int:
        return round

    def early(models: list[nn.Module], round: int) -> int | None:
        return 7 if round < 2 else None

    run = p2pfl.simulate(**SMALL, metrics=[after, early, distance], validation=0.1)
    last = run.rounds.iloc[-1]
    network_metrics = {name: last[name] for name in ("distance", "validation_accuracy", "validation_loss")}
    assert run.summary["metrics"] == pytest.approx({"after": 2, **network_metrics})


def test_failing_metric_raises_before_first_round(tmp_path: Path) -> None:
    def wrong(models: list[nn.Module]) -> float:
        return models[4]

    with pytest.raises(UsageError, match=r"metric wrong: .*test_custom_metrics\.py, line \d+: IndexError"):
        p2pfl.simulate(**SMALL, metrics=wrong, out=tmp_path / "run")
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
def test_metric_failure_in_later_round_does_not_stop_run() -> None:
    def late(average: nn.Module, round: int) -> float:
        return 1 / (2 - round)

    messages: list[str] = []
    run = p2pfl.simulate(**SMALL, metrics=late, say=messages.append)
    assert run.rounds["late"].dropna().tolist() == [1.0]
    assert any("ZeroDivisionError" in text and "run continues" in text for text in messages)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "argument"), [("steps", "model"), ("norm", "average")])
def test_metric_named_like_existing_column_is_rejected(name: str, argument: str) -> None:
    function = {"model": lambda model: 1.0, "average": lambda average: 1.0}[argument]
    function.__name__ = name
    with pytest.raises(UsageError, match=naming(f"metric {name}", "another column")):
        p2pfl.simulate(**SMALL, metrics=function)


@pytest.mark.slow
def test_validation_fraction_that_leaves_no_training_data_is_rejected() -> None:
    with pytest.raises(DataError, match=naming("validation = 0.9", "all training samples") + r".*peer \d"):
        p2pfl.simulate(**{**SMALL, "samples": 2}, validation=0.9)


@pytest.mark.exhaustive
def test_resume_with_new_metric_warns_about_missing_csv_column(tmp_path: Path) -> None:
    p2pfl.simulate(**SMALL, out=tmp_path / "run")
    run = p2pfl.simulate(rounds=3, out=tmp_path / "run", resume=True, metrics=distance)
    assert mentions(run.summary["warnings"][0], "without columns for distance", "summary", "trackers")
    assert run.summary["metrics"]["distance"] > 0
