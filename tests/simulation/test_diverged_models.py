"""Tests that both engines exclude a diverged model from averaging and agree on the resulting models."""

from collections.abc import Sequence
from typing import Any

import pytest
import torch

from p2pfl.learning.learner import DEFAULT_RNG_LOCK
from p2pfl.simulation.event.engine import EventEngine
from p2pfl.simulation.event.sequential import SequentialTrainer
from p2pfl.simulation.event.tasks import TrainingTask
from p2pfl.simulation.matrix import worker_tasks
from p2pfl.simulation.matrix.engine import MatrixEngine
from p2pfl.simulation.setup.engine_interface import FinalState, InitialState
from p2pfl.specs import plugins
from tests.support.event_runs import EventRecorder, problem
from tests.support.messages import mentions

PEER, ROUND = 1, 1


@pytest.fixture
def _inject_divergence(monkeypatch: pytest.MonkeyPatch) -> None:
    """Multiply the weights of one peer by 100 after its training in one round."""
    train, make_trainer = SequentialTrainer.train, worker_tasks.make_trainer

    def inflate(round: int, peer: int, model: torch.Tensor) -> None:
        if (peer, round) == (PEER, ROUND):
            model *= 100

    def train_sequentially(self: SequentialTrainer, round: int, tasks: Sequence[TrainingTask]) -> list[float | None]:
        losses = train(self, round, tasks)
        for task in tasks:
            inflate(round, task.peer, task.out)
        return losses

    def make_faulty_trainer(*arguments: Any) -> Any:
        trainer = make_trainer(*arguments)
        original_train = trainer.train

        def faulty_train(round: int, peers: Sequence[int], models: Sequence[torch.Tensor], *others: Any) -> Any:
            losses = original_train(round, peers, models, *others)
            for peer, model in zip(peers, models, strict=True):
                inflate(round, peer, model)
            return losses

        trainer.train = faulty_train
        return trainer

    monkeypatch.setattr(SequentialTrainer, "train", train_sequentially)
    monkeypatch.setattr(worker_tasks, "make_trainer", make_faulty_trainer)


def run(engine: EventEngine | MatrixEngine, **settings: Any) -> tuple[FinalState, EventRecorder]:
    recorder = EventRecorder()
    with DEFAULT_RNG_LOCK:
        return engine.run(problem(dtype="float64", workers=1, **settings), recorder, InitialState(0)), recorder


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.usefixtures("_inject_divergence")
@pytest.mark.parametrize(
    ("settings", "left_out"),
    [
        ({}, 2),
        ({"peers": 2}, 1),
        ({"rounds": ROUND + 1}, 2),  # in the last round
        ({"topology": "complete"}, 5),
        ({"algorithm": "gradient-tracking"}, 2),
        ({"algorithm": "push-sum"}, 2),
        ({"algorithm": "choco", "compressor": "random-k:fraction=.5"}, 6),
        ({"compressor": "top-k:fraction=.5"}, 2),
        ({"compressor": "quantize"}, 2),
        ({"topology": "complete", "robust": "median"}, 0),
        ({"optimizer": "sgd:momentum=.9"}, 2),  # the momentum of the discarded model is reset
        ({"optimizer": "sgd:momentum=.9", "algorithm": "gradient-tracking"}, 2),
    ],
    ids=lambda value: " ".join(map(str, value.values())) if isinstance(value, dict) else "",
)
def test_engines_exclude_diverged_model_warn_once_and_agree(settings: dict[str, Any], left_out: int) -> None:
    check_agreement(settings, left_out, found_in=2)


@pytest.mark.exhaustive
@pytest.mark.usefixtures("_inject_divergence")
def test_custom_optimizer_state_is_reset_after_divergence() -> None:
    plugins.register("torch.optim:SGD", torch.optim.SGD)
    check_agreement({"optimizer": "torch.optim:SGD:momentum=.9"}, 2, found_in=2)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.usefixtures("_inject_divergence")
@pytest.mark.parametrize(
    ("settings", "found_in"),
    [
        ({}, 3),
        ({"rounds": ROUND + 1}, 2),  # in the final exchange of the run
        ({"algorithm": "quasi-global-momentum"}, 3),
        ({"compressor": "top-k:fraction=.5"}, 3),
        ({"share": "0.*"}, 3),
        ({"optimizer": "adam", "lr": 0.01}, 3),
    ],
    ids=lambda value: " ".join(map(str, value.values())) if isinstance(value, dict) else "",
)
def test_divergence_with_overlap_is_detected_when_model_is_sent(settings: dict[str, Any], found_in: int) -> None:
    check_agreement({"overlap": True, **settings}, 2, found_in)


def check_agreement(settings: dict[str, Any], left_out: int, found_in: int) -> None:
    (event_final, event_recorder), (matrix_final, matrix_recorder) = (
        run(EventEngine(), **settings),
        run(MatrixEngine(), **settings),
    )
    assert (event_final.vectors - matrix_final.vectors).abs().max() < 1e-9
    assert event_final.vectors.norm(dim=1).max() < 5
    assert event_final.failures == matrix_final.failures == ({"exploded": left_out} if left_out else {})
    for warnings in (event_recorder.warnings, matrix_recorder.warnings):
        [text] = [text for text in warnings if "diverged" in text]
        assert mentions(text, "model of 1", "diverged", f"round {found_in}")


@pytest.mark.slow
@pytest.mark.usefixtures("_inject_divergence")
@pytest.mark.parametrize("algorithm", ["gradient-tracking", "momentum-tracking"])
@pytest.mark.parametrize("engine", [EventEngine, MatrixEngine])
def test_corrections_sum_to_zero_after_divergence(engine: type[EventEngine | MatrixEngine], algorithm: str) -> None:
    final, _ = run(engine(), algorithm=algorithm)
    assert final.failures == {"exploded": 2}
    assert final.memory is not None
    [corrections] = [rows for name, rows in final.memory.items() if name.endswith("correction")]
    assert corrections.abs().max() > 1e-3
    assert corrections.sum(dim=0).abs().max() < 1e-12


@pytest.mark.usefixtures("_inject_divergence")
def test_fedavg_excludes_diverged_model() -> None:
    final, _ = run(MatrixEngine(), algorithm="fedavg")
    assert final.failures == {"exploded": 1}
    assert final.vectors.norm(dim=1).max() < 5


@pytest.mark.slow
@pytest.mark.usefixtures("_inject_divergence")
@pytest.mark.parametrize("engine", [EventEngine, MatrixEngine])
def test_divergence_check_is_disabled_in_attack_simulations(engine: type[EventEngine | MatrixEngine]) -> None:
    final, _ = run(engine(), attack="gaussian:deviation=50", attackers=1, topology="complete")
    assert not final.failures
    assert final.vectors.norm(dim=1).max() > 50
