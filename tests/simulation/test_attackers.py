"""Tests for simulated Byzantine peers: agreement between the engines, and robustness to message loss."""

from functools import cache
from typing import Any

import pytest
import torch

from p2pfl.averaging.attacks.named import ATTACKS
from p2pfl.averaging.attacks.selection import select_byzantine_peers
from p2pfl.simulation.matrix.engine import MatrixEngine
from p2pfl.simulation.setup.engine_interface import InitialState
from tests.support.event_runs import EventRecorder, problem, run
from tests.support.messages import mentions

SETTINGS: dict[str, Any] = {"peers": 10, "topology": "random-regular:k=6", "rounds": 6, "attackers": 2}


@cache
def attack_free_models(robust: str) -> torch.Tensor:
    """Return the final models of a run in which the attackers behave honestly."""
    return run(problem(robust=robust, dtype="float64", workers=1, **SETTINGS))[0].vectors


@pytest.mark.exhaustive
@pytest.mark.parametrize("robust", ["mean", "trimmed-mean:attackers=2", "nnm+krum:attackers=2"])
@pytest.mark.parametrize("attack", ATTACKS)
def test_attacks_match_across_engines_and_after_resume(attack: str, robust: str) -> None:
    case = problem(attack=attack, robust=robust, dtype="float64", workers=1, **SETTINGS)
    event_final, event_recorder = run(case)
    assert not torch.allclose(event_final.vectors, attack_free_models(robust), atol=1e-6)
    matrix_recorder = EventRecorder()
    matrix_final = MatrixEngine().run(case, matrix_recorder, InitialState(0))
    assert (matrix_final.vectors - event_final.vectors).abs().max() < 1e-10
    resumed = MatrixEngine().run(
        case, EventRecorder(), InitialState(3, matrix_recorder.vectors[3], matrix_recorder.memory[3])
    )
    assert torch.equal(resumed.vectors, matrix_final.vectors)
    resumed, _ = run(case, InitialState(3, event_recorder.vectors[3], event_recorder.memory[3]))
    assert torch.equal(resumed.vectors, event_final.vectors)


@pytest.mark.exhaustive
@pytest.mark.parametrize("robust", ["trimmed-mean", "nnm+trimmed-mean"])
def test_message_loss_does_not_strengthen_attack(robust: str) -> None:
    settings = {
        **SETTINGS,
        "peers": 9,
        "topology": "complete",
        "rounds": 10,
        "lr": 0.5,
        "attackers": 4,
        "robust": robust,
    }
    honest = torch.from_numpy(~select_byzantine_peers(9, 4, 0))
    attack_free, _ = run(problem(**settings))
    lossless, _ = run(problem(attack="sign-flip", **settings))
    lossy, _ = run(problem(attack="sign-flip", loss_rate=0.1, **settings))
    assert lossy.failures["broken off"] > 20
    lossless_error, lossy_error = (
        (final.vectors - attack_free.vectors)[honest].norm(dim=1).mean() for final in (lossless, lossy)
    )
    assert lossy_error < 1.2 * lossless_error


@pytest.mark.exhaustive
def test_peer_warns_when_too_few_models_arrive_to_outvote_attackers() -> None:
    for robust, loss_rate, should_warn in (("median", 0.7, True), ("median", 0.1, False), ("balance", 0.7, False)):
        _, recorder = run(problem(robust=robust, loss_rate=loss_rate, **{**SETTINGS, "rounds": 8}))
        assert any(mentions(text, "few models", "malicious") for text in recorder.warnings) == should_warn
