"""Tests for custom metrics, validation sets and the models that live peers save for selected rounds."""

import csv
from pathlib import Path

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.errors import RecipeError, UsageError
from p2pfl.learning.models.load import load_model
from tests.support.messages import naming


def length(model: nn.Module) -> torch.Tensor:
    return torch.cat([parameter.flatten() for parameter in model.parameters()]).norm()


def right(outputs: torch.Tensor, targets: torch.Tensor, round: int) -> dict[str, float]:
    return {"right": (outputs.argmax(1) == targets).float().mean(), "after": round}


def run_two_peers(folder: Path | None = None, **options: object) -> p2pfl.Result:
    """Run two peers, passing the extra options to the first, and return the first peer's result."""
    network = p2pfl.LocalNetwork(topology="ring", steps=5, lr=0.5, progress=False)
    for part, arguments in ((1, {"out": folder, **options}), (2, {})):
        network.add(f"peer{part}", "logistic", p2pfl.load_data("digits", part=(part, 2)), **arguments)
    return network.run(rounds=3)["peer1"]


@pytest.mark.exhaustive
def test_custom_metrics_are_reported_and_do_not_affect_training() -> None:
    plain, measured = run_two_peers(), run_two_peers(metrics=[length, right])
    assert torch.equal(plain.vector, measured.vector)
    assert [event.metrics["right"] for event in measured.history] == [
        pytest.approx(event.test_accuracy) for event in measured.history
    ]
    assert [event.metrics["after"] for event in measured.history] == [1, 2, 3]
    assert measured.metrics["length"] == pytest.approx(float(measured.vector.norm()), rel=1e-6)


@pytest.mark.exhaustive
def test_saved_models_match_their_rounds_and_best_uses_validation_set(tmp_path: Path) -> None:
    result = run_two_peers(tmp_path, validation=0.2, keep="2,best")
    scores = [event.metrics["validation_accuracy"] for event in result.history]
    assert result.best.round == 1 + scores.index(max(scores))
    assert result.best.figures["test_accuracy"] == result.history[result.best.round - 1].test_accuracy
    model_paths = {path.parent.name: path for path in (tmp_path / "models").glob("*/peer1.safetensors")}
    assert {*model_paths} == {"round-2", "best"}
    data = p2pfl.load_data("digits")
    inputs, targets = data.test.batch(torch.arange(len(data.test)))
    for folder, round in (("round-2", 2), ("best", result.best.round)):
        accuracy = (load_model(model_paths[folder])(inputs).argmax(1) == targets).float().mean()
        assert float(accuracy) == pytest.approx(result.history[round - 1].test_accuracy)


@pytest.mark.slow
def test_custom_modules_support_metrics_and_validation() -> None:
    data = p2pfl.load_data("digits")
    network = p2pfl.LocalNetwork(topology="ring", steps=2, progress=False)
    for name in ("ann", "ben"):
        model = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
        network.add(name, model, data.train, data.test, metrics={"size": length, "top": lambda o, t: 1}, validation=0.1)
    metrics = network.run(rounds=1)["ann"].metrics
    assert {*metrics} == {"size", "top", "validation_accuracy", "validation_loss"}


@pytest.mark.slow
def test_failing_metric_raises_usage_error_with_its_location() -> None:
    def wrong(model: nn.Module) -> float:
        return 1 / 0

    with pytest.raises(UsageError, match=rf"metric wrong: .*{Path(__file__).stem}\.py, line \d+: ZeroDivisionError"):
        run_two_peers(metrics=wrong)


def test_peer_rejects_all_model_metric_and_best_without_validation() -> None:
    def distance(models: list[nn.Module]) -> float:
        return 0

    with pytest.raises(UsageError, match=naming("distance", "all models", "live peer")):
        p2pfl.Peer("ann", "logistic", "digits", metrics=distance, insecure=True)
    with pytest.raises(RecipeError, match="Set validation"):
        p2pfl.Peer("ann", "logistic", "digits", keep="best", out="run", insecure=True)


@pytest.mark.exhaustive
def test_metrics_csv_has_custom_and_validation_columns(tmp_path: Path) -> None:
    from p2pfl.telemetry.run_folder.writer import RunFolderSink

    files = RunFolderSink(tmp_path, print)
    files.open()
    run_two_peers(tmp_path, metrics=length, validation=0.1, sinks=(files,))
    files.close()
    with (tmp_path / "metrics.csv").open(newline="") as table:
        rows = [*csv.DictReader(table)]
    assert all(float(row["length"]) > 0 and row["validation_loss"] for row in rows)
