"""Tests that the event engine resumes from the exact state of a checkpoint, including messages in flight."""

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import torch

import p2pfl
from p2pfl.errors import ModelError, RecipeError
from p2pfl.events import RoundFinished
from p2pfl.simulation.event.engine import EventEngine
from p2pfl.simulation.results import record
from p2pfl.simulation.results.progress import SimulationProgress
from p2pfl.simulation.setup.engine_interface import InitialState
from p2pfl.simulation.state import resuming
from p2pfl.simulation.state.resuming import read_replay_position
from tests.support.event_runs import EventRecorder, problem, run
from tests.support.messages import mentions, naming

ROUNDS = 16
RUN_FOLDERS = ("whole", "broken")
SHORT_DEADLINES: dict[str, Any] = {"min_deadline_s": 0.05, "max_wait_s": 0.1, "patience": 1.5}
LOSSY: dict[str, Any] = {"loss_rate": 0.15, **SHORT_DEADLINES}
SLOW: dict[str, Any] = {
    "step_s": "stragglers:usual=0.01,slow=2,share=0.34",
    "seed": 2,
    **SHORT_DEADLINES,
}  # two of the six peers skip rounds
DELAYED: dict[str, Any] = {"latency": "lognormal:median=.05,sigma=1", **SHORT_DEADLINES}
CHURN: dict[str, Any] = {"churn": "leave@0.2=2;join@0.5=2;crash@1.3=1;join@3=1"}
CHURN_RECIPE: dict[str, Any] = {
    "data": "digits",
    "peers": 5,
    "rounds": 12,
    "steps": 2,
    "engine": "event",
    **CHURN,
    **SLOW,
}
CASES: dict[str, dict[str, Any]] = {
    "pairwise": {},
    "pairwise, slow": {**SLOW, "prox": 0.1},
    "pairwise, churn": {**CHURN, **LOSSY},
    "gossip, delayed": DELAYED,
    "gossip, shares of varying size": {"compressor": "top-k:fraction=.3", "upload_limit": "0.002", **SLOW},
    "gossip, batched": {**SLOW, **CHURN, "batched": True},
    "gossip, secure aggregation": {"secure": True, "topology": "complete", **DELAYED},
    "gossip, shared layers": {"share": "0*", "compressor": "top-k:fraction=.3", **CHURN, **LOSSY},
    "gossip, shared layers, slow": {"share": "0*", **SLOW},
    "gossip, quantized": {"compressor": "quantize:bits=8", "churn": "crash@0.1=0", **SLOW},
    "gossip, noise": {"noise": 1.0, "clip": 1.0, **SLOW},
    "gossip, Byzantine peers": {"attack": "sign-flip", **SLOW},
    "gossip, overlap, slow": {"overlap": True, **SLOW},
    "gossip, overlap, shared layers": {
        "overlap": True,
        "share": "0*",
        "compressor": "top-k:fraction=.3",
        **CHURN,
        **LOSSY,
    },
    "gossip, overlap, secure aggregation": {
        "overlap": True,
        "secure": True,
        "topology": "complete",
        **CHURN,
        **DELAYED,
    },
    "quasi-global-momentum, overlap": {"overlap": True, **CHURN, **LOSSY},
    "outer-momentum": {"optimizer": "adamw", "lr": 0.01, **CHURN, **LOSSY},
    "gossip, momentum": {"optimizer": "sgd:momentum=.9", "lr": 0.01, **CHURN, **LOSSY},
    "gossip, batched Adam": {"optimizer": "adam", "batched": True, **SLOW},
    "gradient-tracking, decaying": {"lr_schedule": "inverse-sqrt", **SLOW},
    "pairwise, momentum": {"optimizer": "sgd:momentum=.9", "lr": 0.01, "lr_schedule": "cosine", **CHURN, **LOSSY},
    "push-sum": {"topology": "one-peer-exponential", **DELAYED},
    "gradient-tracking": {**CHURN, **LOSSY},
    "d2": SLOW,
    "relay": {"topology": "star", **CHURN, **LOSSY},
    "choco": {"compressor": "quantize:bits=4", **SLOW},
}


def pairwise_problem(**settings: Any) -> Any:
    return problem(**{"algorithm": "pairwise", "rounds": ROUNDS, "steps": 2, **settings})


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", CASES)
def test_resume_reproduces_models_and_simulated_times_exactly(name: str) -> None:
    case = problem(algorithm=name.partition(",")[0], rounds=ROUNDS, steps=2, **CASES[name])
    uninterrupted, recorder = run(case)
    for start_round in (1, 11):
        resumed, resumed_recorder = run(
            case, InitialState(start_round, recorder.vectors[start_round], recorder.memory[start_round])
        )
        assert torch.equal(resumed.vectors, uninterrupted.vectors)
        warnings = list(
            dict.fromkeys(resumed_recorder.warnings)
        )  # after resuming, each peer repeats its earlier warnings
        assert warnings == [text for text in dict.fromkeys(recorder.warnings) if text in warnings]
        for actual, expected in zip(resumed_recorder.reports, recorder.reports[start_round:], strict=True):
            np.testing.assert_array_equal(actual.simulated_time_s, expected.simulated_time_s)
            np.testing.assert_array_equal(actual.train_loss, expected.train_loss)
            np.testing.assert_array_equal(actual.neighbor_distance, expected.neighbor_distance)
            np.testing.assert_array_equal(actual.bytes_sent, expected.bytes_sent)
            np.testing.assert_array_equal(actual.arcs, expected.arcs)
            np.testing.assert_equal(dict(actual.metrics), dict(expected.metrics))
        assert resumed.failures == uninterrupted.failures


@pytest.mark.exhaustive
def test_resumed_run_can_be_resumed_again() -> None:
    uninterrupted, recorder = run(pairwise_problem(**SLOW))
    _, resumed_recorder = run(pairwise_problem(**SLOW), InitialState(3, recorder.vectors[3], recorder.memory[3]))
    resumed, _ = run(pairwise_problem(**SLOW), InitialState(9, resumed_recorder.vectors[9], resumed_recorder.memory[9]))
    assert torch.equal(resumed.vectors, uninterrupted.vectors)


@pytest.mark.exhaustive
def test_extending_finished_run_restarts_peers_together_and_warns() -> None:
    ended, _ = run(pairwise_problem(rounds=4))
    resumed, resumed_recorder = run(pairwise_problem(rounds=8), InitialState(4, ended.vectors, ended.memory))
    (warning,) = resumed_recorder.warnings
    assert mentions(warning, "round 4", "together", "partners")
    assert read_replay_position(resumed_recorder.memory[6], 8) is None  # its clock did not start at round 0
    assert resumed.round == 8


@pytest.mark.slow
def test_unresumable_run_with_churn_reports_reason() -> None:
    ended, recorder = run(pairwise_problem(rounds=4, **CHURN))
    with pytest.raises(RecipeError, match=naming("round 4", "in flight")):
        run(pairwise_problem(rounds=8, **CHURN), InitialState(4, ended.vectors, ended.memory))
    with pytest.raises(RecipeError, match=naming("round 2", "number of rounds (4)")):
        run(pairwise_problem(rounds=8, **CHURN), InitialState(2, recorder.vectors[2], recorder.memory[2]))


@pytest.mark.exhaustive
def test_diverging_replay_is_reported_as_version_mismatch() -> None:
    _, recorder = run(pairwise_problem())
    with pytest.raises(
        ModelError,
        match=naming("round 5", "different version"),
    ):
        run(pairwise_problem(step_s="0.2"), InitialState(5, recorder.vectors[5], recorder.memory[5]))


@pytest.mark.exhaustive
def test_replay_tolerates_rounding_differences_in_simulated_time() -> None:
    uninterrupted, recorder = run(pairwise_problem(**DELAYED))
    position = read_replay_position(recorder.memory[5], ROUNDS)
    assert position is not None
    perturbed = position._replace(time_s=float(np.nextafter(position.time_s, np.inf)))
    resumed, _ = run(
        pairwise_problem(**DELAYED),
        InitialState(5, recorder.vectors[5], {**recorder.memory[5], **perturbed.checkpoint_state()}),
    )
    assert torch.equal(resumed.vectors, uninterrupted.vectors)


@pytest.mark.exhaustive
def test_stop_during_replay_returns_checkpoint_state_unchanged() -> None:
    uninterrupted, recorder = run(pairwise_problem())
    final_state = EventEngine().run(
        pairwise_problem(), EventRecorder(stop_after=0), InitialState(5, recorder.vectors[5], recorder.memory[5])
    )
    assert (final_state.round, final_state.vectors is recorder.vectors[5]) == (5, True)
    resumed, _ = run(pairwise_problem(), InitialState(final_state.round, final_state.vectors, final_state.memory))
    assert torch.equal(resumed.vectors, uninterrupted.vectors)


@pytest.mark.exhaustive
def test_checkpoint_omits_replay_state_when_too_much_is_in_flight(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resuming, "_MAX_SAVED_BYTES", 0)
    _, recorder = run(pairwise_problem(**SLOW))
    assert [text for text in recorder.warnings if mentions(text, "next round", "together")]
    assert read_replay_position(recorder.memory[1], ROUNDS) is None


@pytest.mark.exhaustive
def test_run_with_churn_keeps_last_complete_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(record, "_MIN_CHECKPOINT_INTERVAL_S", 0.0)
    monkeypatch.setattr(record, "_CHECKPOINT_INTERVAL_FACTOR", 0.0)
    done = [0]

    def progress(update: SimulationProgress) -> None:
        done[0] = update.round
        if done[0] == 6:  # from now on, any data in flight exceeds the limit
            monkeypatch.setattr(resuming, "_MAX_SAVED_BYTES", -1)
            monkeypatch.setattr(resuming, "_MAX_SAVED_FACTOR", -1)

    uninterrupted = p2pfl.simulate(**CHURN_RECIPE, out=tmp_path / "whole")
    interrupted = p2pfl.simulate(
        **CHURN_RECIPE, out=tmp_path / "broken", progress=progress, stopped=lambda: done[0] >= 8
    )
    assert [text for text in interrupted.summary["warnings"] if mentions(text, "last checkpoint")]
    resumed = p2pfl.simulate(out=tmp_path / "broken", resume=True)
    assert resumed.record.first_round == 5
    assert torch.equal(resumed.vectors, uninterrupted.vectors)
    assert resumed.summary["failures"] == uninterrupted.summary["failures"]
    assert resumed.metrics["round"].tolist() == uninterrupted.metrics["round"].tolist()


@pytest.mark.exhaustive
def test_stop_before_first_new_round_leaves_summary_unchanged(tmp_path: Path) -> None:
    stop_answers = iter((*[False] * 4, True))
    p2pfl.simulate(**CHURN_RECIPE, out=tmp_path, stopped=lambda: next(stop_answers))
    before = (tmp_path / "summary.json").read_bytes()
    resumed = p2pfl.simulate(out=tmp_path, resume=True, stopped=lambda: True)
    assert (tmp_path / "summary.json").read_bytes() == before
    assert resumed.summary == p2pfl.load_run(tmp_path).summary
    assert resumed.summary["accuracy"] is not None


@pytest.mark.exhaustive
def test_resuming_run_without_remaining_peers_preserves_summary(tmp_path: Path) -> None:
    all_crash = ";".join(f"crash@0.3={peer}" for peer in range(5))
    ended = p2pfl.simulate(data="digits", peers=5, rounds=12, steps=2, churn=all_crash, out=tmp_path)
    resumed = p2pfl.simulate(out=tmp_path, resume=True)
    assert resumed.summary["ended_early"] == ended.summary["ended_early"]
    assert resumed.summary["accuracy"] == ended.summary["accuracy"] is not None
    assert resumed.summary["warnings"] == ended.summary["warnings"] != []


@pytest.mark.exhaustive
def test_round_events_are_logged_once_after_segment_without_sink(tmp_path: Path) -> None:
    def finished(out: str) -> list[RoundFinished]:
        events = [event for event in p2pfl.load_run(tmp_path / out).events if isinstance(event, RoundFinished)]
        return sorted(events, key=lambda event: (event.round, event.peer))

    def run_segment(until: int, **options: Any) -> int:
        done = [0]
        run = p2pfl.simulate(
            out=tmp_path / "parts",
            progress=lambda update: done.__setitem__(0, update.round),
            stopped=lambda: done[0] >= until,
            **options,
        )
        return run.record.first_round

    p2pfl.simulate(**CHURN_RECIPE, out=tmp_path / "whole")
    run_segment(3, **{**CHURN_RECIPE, "engine": EventEngine()})  # an engine object has no event sink
    first_logged_round = run_segment(7, resume=True, engine="event")
    assert 0 < first_logged_round < run_segment(99, resume=True, engine="event")
    assert finished("parts") == [event for event in finished("whole") if event.round >= first_logged_round]


@pytest.mark.exhaustive
def test_files_of_killed_and_resumed_run_match_uninterrupted_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(record, "_MIN_CHECKPOINT_INTERVAL_S", 0.0)
    monkeypatch.setattr(record, "_CHECKPOINT_INTERVAL_FACTOR", 0.0)
    recipe: dict[str, Any] = {"data": "digits", "peers": 5, "rounds": 12, "steps": 2, "algorithm": "pairwise", **SLOW}

    def kill_at_round_8(update: SimulationProgress) -> None:
        if update.round == 8:
            raise KeyboardInterrupt

    uninterrupted = p2pfl.simulate(**recipe, out=tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        p2pfl.simulate(**recipe, out=tmp_path / "broken", progress=kill_at_round_8)
    resumed = p2pfl.simulate(out=tmp_path / "broken", resume=True)
    assert torch.equal(resumed.vectors, uninterrupted.vectors)
    assert resumed.summary["failures"] == uninterrupted.summary["failures"]
    tables = ("metrics.csv", "rounds.csv", "edges.csv")
    for expected, actual in (tuple(pd.read_csv(tmp_path / out / name) for out in RUN_FOLDERS) for name in tables):
        deterministic_columns = [name for name in expected if name not in ("wall_time_s", "mix_s")]
        pd.testing.assert_frame_equal(expected[deterministic_columns], actual[deterministic_columns])
    events = [
        [event for event in p2pfl.load_run(tmp_path / out).events if event.peer != record.SIMULATION]
        for out in RUN_FOLDERS
    ]
    assert events[0] == events[1]


@pytest.mark.exhaustive
def test_resume_with_engine_object_counts_failures_once(tmp_path: Path) -> None:
    recipe: dict[str, Any] = {"data": "digits", "peers": 5, "rounds": 8, "steps": 2, "topology": "ring", **SLOW}
    uninterrupted = p2pfl.simulate(**recipe, engine=EventEngine())
    stop_answers = iter((*[False] * 4, True))
    p2pfl.simulate(**recipe, engine=EventEngine(), out=tmp_path, stopped=lambda: next(stop_answers, True))
    resumed = p2pfl.simulate(out=tmp_path, resume=True, engine=EventEngine())
    assert resumed.summary["failures"] == uninterrupted.summary["failures"] != {}
