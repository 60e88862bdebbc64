"""Tests for the calls that a custom tracker receives, and for the handling of its errors."""

import sys
import threading
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

import p2pfl
from p2pfl.errors import UsageError
from p2pfl.telemetry.trackers.resolve import resolve_tracker
from p2pfl.telemetry.trackers.tracker import TrackedRun, TrackerThread
from tests.support.messages import mentions, naming

SMALL = {"peers": 3, "rounds": 2, "steps": 1, "data": "digits", "model": "logistic"}


def run_tracker(tracker, *rounds: tuple[int, dict[str, float | None]]) -> list[str]:
    """Run a tracker over the given rounds, and return the warnings."""
    warnings: list[str] = []
    tracking = TrackerThread(tracker, warnings.append)
    tracking.start(TrackedRun("run", {"lr": 0.1}))
    for round, metrics in rounds:
        tracking.log(round, metrics)
    tracking.close()
    return warnings


def test_tracker_starts_receives_each_round_and_ends() -> None:
    seen: list[object] = []

    def tracker(run: TrackedRun):
        seen.append((run.name, dict(run.settings), threading.current_thread().name))
        yield lambda round, metrics: seen.append((round, metrics))
        seen.append("end")

    assert run_tracker(tracker, (1, {"loss": 2, "accuracy": None, "mae": float("nan")}), (2, {"loss": 1.5})) == []
    assert seen == [("run", {"lr": 0.1}, "p2pfl-tracker"), (1, {"loss": 2.0}), (2, {"loss": 1.5}), "end"]


def test_context_manager_and_plain_function_work_as_trackers() -> None:
    seen: list[object] = []

    @contextmanager
    def managed(run: TrackedRun):
        yield lambda *metrics: seen.append(metrics)
        seen.append("end")

    for tracker in (managed, lambda run: lambda *metrics: seen.append(metrics)):
        assert run_tracker(tracker, (1, {"loss": 1.0})) == []
    assert seen == [(1, {"loss": 1.0}), "end", (1, {"loss": 1.0})]


def test_tracker_start_failure_aborts_run_before_first_round(tmp_path: Path) -> None:
    def tracker(run: TrackedRun):
        raise ConnectionError("no server")
        yield

    with pytest.raises(UsageError, match=r"tracker.*test_tracker\.py, line \d+: ConnectionError: no serv"):
        p2pfl.simulate(**SMALL, track=tracker, out=tmp_path / "run")
    assert not (tmp_path / "run").exists()
    with pytest.raises(UsageError, match=naming("tracker", "logging callback")):
        run_tracker(lambda run: None)


@pytest.mark.slow
def test_logging_failure_warns_once_and_run_continues() -> None:
    def failing_log(round: int, metrics: object) -> None:
        raise TimeoutError("gone")

    messages: list[str] = []
    run = p2pfl.simulate(**SMALL, track=lambda run: failing_log, say=messages.append)
    assert len(run.rounds) == 2
    (warning,) = [text for text in messages if "tracker" in text]
    assert mentions(warning, "TimeoutError: gone", "continues without")


@pytest.mark.slow
def test_simulation_logs_network_and_peer_metrics() -> None:
    seen: dict[int, dict[str, float]] = {}

    def norm(model) -> float:
        return 7

    run = p2pfl.simulate(**SMALL, metrics=norm, track=lambda run: seen.__setitem__)
    assert [seen[index + 1]["test_accuracy"] for index in range(2)] == run.rounds["test_accuracy"].tolist()
    assert seen[2]["neighbors"] == 2
    assert seen[2]["norm_of_peers"] == 7  # "norm" is already the norm of the averaged model
    assert seen[2]["norm"] == run.rounds["norm"].iloc[-1]


@pytest.mark.slow
def test_mlflow_tracker_from_guide_logs_settings_and_metrics(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs the guide's code against a fake `mlflow` module."""
    recorded: dict[str, object] = {"metrics": []}

    @contextmanager
    def start_run(run_name: str):
        recorded["name"] = run_name
        yield
        recorded["ended"] = True

    fake_mlflow = SimpleNamespace(
        start_run=start_run,
        log_params=lambda settings: recorded.update(lr=settings["lr"]),
        log_metrics=lambda metrics, step: recorded["metrics"].append((step, metrics["test_accuracy"])),
    )
    monkeypatch.setitem(sys.modules, "mlflow", fake_mlflow)
    guide = (Path(__file__).parents[2] / "docs" / "guides" / "tracking.md").read_text(encoding="utf-8")
    (code,) = [block.partition("```")[0] for block in guide.split("```python trackers.py\n")[1:]]
    (tmp_path / "trackers.py").write_text(code)
    run = p2pfl.simulate(**SMALL, lr=0.25, track=f"{tmp_path}/trackers.py:to_mlflow", out=tmp_path / "ring")
    accuracies = run.rounds["test_accuracy"]
    assert recorded == {
        "name": "ring",
        "lr": 0.25,
        "metrics": list(zip([1, 2], accuracies, strict=True)),
        "ended": True,
    }


@pytest.mark.parametrize("text", ["mlflow", "wandb:project", "tensorbord:runs"])
def test_unknown_tracker_is_rejected(text: str) -> None:
    with pytest.raises(UsageError, match=naming("tensorboard:DIR", "function")):
        resolve_tracker(text)
