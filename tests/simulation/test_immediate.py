"""Tests for simulated pairwise averaging, where peers may be many rounds apart and training is never deferred."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl import Algorithm, simulate
from p2pfl.averaging.algorithms.pairwise import pairwise
from p2pfl.data.sources.load import to_data
from p2pfl.errors import UsageError
from p2pfl.events import RoundFinished, RunEvent
from p2pfl.simulation.engines import select_engine
from p2pfl.simulation.setup.engine_interface import InitialState
from tests.support.event_runs import EventRecorder, problem, run

ONE_STRAGGLER = "stragglers:usual=0.01,slow=0.1,share=0.125"  # with seed 9, the last of eight peers is the straggler


def pairwise_problem(**settings: Any) -> Any:
    """Build a problem with eight peers on a ring and twenty rounds of five steps."""
    merged: dict[str, Any] = {"peers": 8, "rounds": 20, "steps": 5, "seed": 9, "latency": "0.001", **settings}
    return problem(algorithm="pairwise", **merged)


def finish_times(recorder: EventRecorder) -> np.ndarray[Any, np.dtype[np.float64]]:
    """Return the virtual time at which each peer finished each round, with shape [rounds, peers]."""
    return np.array([report.simulated_time_s for report in recorder.reports])


@pytest.mark.exhaustive
def test_one_straggler_slows_other_peers_by_less_than_ten_percent() -> None:
    (_, uniform), (_, with_straggler) = run(pairwise_problem()), run(pairwise_problem(step_s=ONE_STRAGGLER))
    assert finish_times(with_straggler)[-1, 7] > 8 * finish_times(uniform)[-1].max()  # confirms that it is slow
    assert (finish_times(with_straggler)[-1, :7] < finish_times(uniform)[-1].max() / 0.9).all()
    assert all(report.steps.tolist() == [5] * 8 for report in with_straggler.reports)
    assert (
        finish_times(with_straggler)[3, 7] > finish_times(with_straggler)[-1, :7]
    ).all()  # the others finished before it completed its fourth round
    assert np.mean([report.neighbors[7] for report in with_straggler.reports]) > 0.9  # it still averages


@pytest.mark.exhaustive
def test_run_is_determined_by_seed() -> None:
    (first, recorder), (repeated, _), (other, _) = (
        run(pairwise_problem(step_s=ONE_STRAGGLER, seed=seed)) for seed in (9, 9, 10)
    )
    assert torch.equal(first.vectors, repeated.vectors)
    assert not torch.equal(first.vectors, other.vectors)
    assert first.failures == {}
    assert len(recorder.reports) == 20


@pytest.mark.exhaustive
def test_exchanges_preserve_average_without_training() -> None:
    case = pairwise_problem(lr=1e-30)
    size = sum(parameter.numel() for parameter in case.build().parameters())
    initial = torch.randn(8, size, generator=torch.Generator().manual_seed(1))
    final, _ = run(case, InitialState(0, initial.clone()))
    assert torch.allclose(final.vectors.mean(0), initial.mean(0), atol=1e-6)
    assert final.vectors.var(0).mean() < 0.01 * initial.var(0).mean()


@pytest.mark.exhaustive
def test_events_agree_with_round_reports() -> None:
    events: list[RunEvent] = []
    _, recorder = run(pairwise_problem(step_s=ONE_STRAGGLER), sink=events.append)
    finished = [event for event in events if isinstance(event, RoundFinished)]
    assert len(finished) == 8 * 20
    for event in finished:
        peer, report = int(event.peer.removeprefix("peer")), recorder.reports[event.round]
        assert event.time_s == report.simulated_time_s[peer]
        assert event.train_loss == report.train_loss[peer]
        assert (event.neighbor_distance is None) == bool(np.isnan(report.neighbor_distance[peer]))
        assert event.neighbors == report.neighbors[peer]
    sent = sum(report.bytes_sent.sum() for report in recorder.reports)
    received = sum(report.bytes_received.sum() for report in recorder.reports)
    assert sent == received > 0


@pytest.mark.exhaustive
def test_run_tolerates_crash_leave_and_rejoin() -> None:
    final, recorder = run(pairwise_problem(churn="crash@0.3=2;leave@0.4=5;join@0.6=2"))
    assert len(recorder.reports) == 20
    assert recorder.reports[-1].present.tolist() == [True] * 5 + [False, True, True]
    assert torch.isfinite(final.vectors).all()


def test_pairwise_averaging_requires_event_engine() -> None:
    _, name, reason = select_engine(pairwise_problem(latency="0.01"))
    assert name == "event"
    assert "pairwise has no synchronous rounds" in reason
    with pytest.raises(UsageError, match="--engine event"):
        select_engine(pairwise_problem(latency="0.01", engine="matrix"))


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", [3, 9])
def test_accuracy_with_straggler_matches_synchronous_run(seed: int) -> None:
    settings: dict[str, Any] = {"data": "digits", "peers": 8, "rounds": 25, "steps": 10, "evaluate_every": 25}
    synchronous = simulate(**settings, seed=seed)
    asynchronous = simulate(**settings, seed=seed, algorithm="pairwise", step_s=ONE_STRAGGLER, batched=False)
    accuracy = [run.summary["accuracy"]["mean"] for run in (synchronous, asynchronous)]
    assert accuracy[0] > 0.85
    assert accuracy[1] > accuracy[0] - 0.015


@pytest.mark.slow
def test_peer_with_100_times_more_samples_is_not_flagged_as_diverged() -> None:
    def zeros() -> nn.Module:
        module = nn.Linear(2, 1)
        for weights in module.parameters():
            nn.init.zeros_(weights)
        return module

    case = problem(peers=2, topology="complete", rounds=2, lr=0.01, batch_size=32, algorithm="pairwise")
    inputs = torch.randn(2020, 2, generator=torch.Generator().manual_seed(1))
    targets = inputs @ torch.tensor([[3.0], [-2.0]]) + 5
    data = to_data((inputs, targets), (inputs[:32], targets[:32]))
    parts = (np.arange(20), np.arange(20, 2020))
    final, recorder = run(replace(case, data=data, test=data.test, parts=parts, build=zeros))
    assert final.failures == {}
    assert [text for text in recorder.warnings if "diverged" in text] == []


def every_second_round() -> Algorithm:
    return replace(pairwise(), name="every-second-round", mixes=2)


@pytest.mark.slow
def test_custom_pairwise_algorithm_trains_only_in_training_rounds() -> None:
    result = simulate(algorithm=every_second_round, peers=2, rounds=4, steps=3, data="quadratic:dim=5", progress=False)
    assert result.rounds["steps"].tolist() == [6, 0, 6, 0]
