"""Tests for the event engine: exact agreement with live peers, and the effect of faults in virtual time."""

from collections.abc import Callable
from itertools import pairwise
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.errors import TrainingError
from p2pfl.events import RoundFinished, RunEvent, ShareReceived, ShareRejected, Started, ViewTaken
from p2pfl.protocol.starting.joining import JOIN_RETRY_S
from p2pfl.simulation.event.engine import CRASH_DETECTION_S, EventEngine
from p2pfl.simulation.setup.engine_interface import InitialState
from p2pfl.simulation.setup.network_model import NetworkModel
from tests.support.event_runs import EventRecorder, dropout_module, module, problem, run, run_live, run_over_http
from tests.support.messages import mentions

TIME_VARYING_TOPOLOGY = "one-peer-exponential"  # directed links that change every round


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("topology", "build"),
    [("ring", module), ("random-regular:k=3,seed=1", dropout_module), (TIME_VARYING_TOPOLOGY, dropout_module)],
)
def test_models_match_live_peers_exactly_regardless_of_timing(topology: str, build: Callable[[], nn.Module]) -> None:
    expected = run_live(problem(build, topology=topology, rounds=8))
    for network in (
        {},
        {"latency": "exponential:mean=0.05", "step_s": "uniform:low=0.001,high=0.05", "bandwidth": "0.1"},
    ):
        final, recorder = run(problem(build, topology=topology, rounds=8, **network))
        assert not final.failures
        assert [report.round for report in recorder.reports] == list(range(8))
        assert torch.equal(final.vectors, expected)
    times = [report.simulated_time_s for report in recorder.reports]
    assert all(time.min() + 0.02 < time.max() for time in times)  # peers were not in lockstep
    if topology == "ring":
        assert any(after.min() < before.max() for before, after in pairwise(times))  # some were a full round ahead


@pytest.mark.system
def test_models_match_http_peers_exactly() -> None:
    case = problem(peers=3, rounds=3)
    assert torch.equal(run(case)[0].vectors, run_over_http(case))


@pytest.mark.exhaustive
@pytest.mark.parametrize("topology", ["complete", "random-regular:k=3,seed=1", "expander"])
def test_secure_aggregation_matches_live_peers_exactly(topology: str) -> None:
    case = problem(dropout_module, topology=topology, rounds=5, secure=True)
    expected = run_live(case)
    final, recorder = run(case)
    assert not final.failures
    assert torch.equal(final.vectors, expected)
    plain, plain_recorder = run(problem(dropout_module, topology=topology, rounds=5))
    assert not torch.equal(final.vectors, plain.vectors)
    assert torch.allclose(final.vectors, plain.vectors, atol=1e-5)
    batched_final, batched_recorder = run(problem(topology=topology, rounds=5, secure=True, batched=True))
    assert batched_final.facts["trained"] == "together"
    assert torch.allclose(
        batched_final.vectors, run(problem(topology=topology, rounds=5, secure=True))[0].vectors, atol=1e-5
    )
    # Secure aggregation reports the distance to the neighbors' mean, which is closer than the individual neighbors.
    assert (
        0 < np.nanmean(recorder.reports[0].neighbor_distance) < np.nanmean(plain_recorder.reports[0].neighbor_distance)
    )
    assert np.nanmean(batched_recorder.reports[0].neighbor_distance) > 0


@pytest.mark.system
def test_lost_masked_share_only_discards_secure_sum() -> None:
    case = problem(topology="complete", rounds=12, secure=True, loss_rate=0.03, min_deadline_s=0.05)
    final, recorder = run(case)
    assert set(final.failures) <= {"incomplete sum", "missing", "broken off"}
    assert final.failures["incomplete sum"] > 0
    assert len(recorder.reports) == 12
    assert float(final.vectors.abs().max()) < 10


@pytest.mark.exhaustive
def test_dropout_recovery_reduces_incomplete_sums() -> None:
    settings: dict[str, Any] = {"topology": "complete", "rounds": 12, "secure": True, "loss_rate": 0.01}
    skipping, _ = run(problem(**settings, min_deadline_s=0.05))
    recovering, recorder = run(problem(**settings, min_deadline_s=0.05, recover=True))
    assert skipping.failures["broken off"] == recovering.failures["broken off"] > 0
    assert recovering.failures.get("incomplete sum", 0) < skipping.failures["incomplete sum"]
    assert "masks not told" not in recovering.failures
    assert len(recorder.reports) == 12


def test_secure_aggregation_rejects_unsupported_settings() -> None:
    engine = EventEngine()
    assert "only 2 senders" in engine.objection(problem(topology="ring", secure=True))
    assert "change every round" in engine.objection(problem(topology=TIME_VARYING_TOPOLOGY, secure=True))
    assert "float64" in engine.objection(problem(topology="complete", secure=True, dtype="float64"))
    assert not engine.objection(problem(topology="complete", secure=True))


@pytest.mark.exhaustive
def test_batched_training_differs_only_by_rounding() -> None:
    settings: dict[str, Any] = {"dtype": "float64", "rounds": 6, "steps": 3}

    def double() -> nn.Module:
        return module().double()

    sequential, _ = run(problem(double, **settings))
    batched_final, recorder = run(problem(double, **settings, batched=True))
    assert batched_final.facts["trained"] == "together"
    assert torch.allclose(batched_final.vectors, sequential.vectors, rtol=0, atol=1e-12)
    assert not recorder.warnings


@pytest.mark.exhaustive
def test_batched_and_sequential_training_report_same_metrics() -> None:
    (_, sequential_recorder), (_, batched_recorder) = (run(problem(batched=batched)) for batched in (False, True))
    for a, b in zip(sequential_recorder.reports, batched_recorder.reports, strict=True):
        for name in ("train_loss", "neighbor_distance", "test_loss", "test_accuracy", "wait_s", "simulated_time_s"):
            assert np.allclose(getattr(a, name), getattr(b, name), atol=1e-5), name
        assert a.consensus_distance == pytest.approx(b.consensus_distance, rel=1e-4)
        assert a.mean_loss == pytest.approx(b.mean_loss, rel=1e-4)


@pytest.mark.exhaustive
def test_unbatchable_model_trains_sequentially_with_warning() -> None:
    class DataDependent(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layer = module()

        def forward(self, inputs: torch.Tensor) -> torch.Tensor:
            outputs: torch.Tensor = self.layer(inputs)
            return outputs if outputs.sum() > 0 else outputs * 1.0

    def build() -> nn.Module:
        model = DataDependent()
        model.load_state_dict({f"layer.{name}": value for name, value in module().state_dict().items()})
        return model

    final, recorder = run(problem(build, batched=True))
    assert final.facts["trained"] == "one by one"
    assert mentions(recorder.warnings[0], "one at a time")
    assert torch.equal(final.vectors, run(problem())[0].vectors)


@pytest.mark.slow
def test_model_with_mutable_attribute_trains_sequentially() -> None:
    class Counting(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.inner, self.calls = module(), 0

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            self.calls += 1
            out: torch.Tensor = self.inner(x) * (1 + 0.01 * self.calls)
            return out

    final, recorder = run(problem(Counting, rounds=2, batched=True))
    assert final.facts["trained"] == "one by one"
    assert mentions(recorder.warnings[0], "modifies", "model.calls")
    assert run(problem(rounds=1, batched=True))[0].facts["trained"] == "together"
    with_dropout = problem(lambda: module(0.5), rounds=1, batched=True)
    assert run(with_dropout)[0].facts["trained"] == "one by one"  # batched dropout would draw other masks


def test_simulated_time_sums_steps_latency_and_transfers() -> None:
    _, recorder = run(problem(rounds=2, steps=3, step_s="0.1", latency="0.01", bandwidth="0.001"))
    size = recorder.reports[0].share_bytes
    round_s = 3 * 0.1 + 3 * 0.01 + size / 1000.0  # three messages: offer, request and payload
    assert recorder.reports[0].simulated_time_s.tolist() == pytest.approx([round_s] * 6)
    assert recorder.reports[1].simulated_time_s.tolist() == pytest.approx([2 * round_s] * 6)
    assert recorder.reports[1].train_s.tolist() == pytest.approx([0.3] * 6)
    assert recorder.reports[1].wait_s.tolist() == pytest.approx([round_s - 0.3] * 6)


def test_report_counts_shares_and_bytes() -> None:
    _, recorder = run(problem(rounds=1))
    report = recorder.reports[0]
    assert sorted(map(tuple, report.arcs.tolist())) == sorted(
        (a, b) for a in range(6) for b in ((a + 1) % 6, (a - 1) % 6)
    )
    assert report.bytes_sent.tolist() == report.bytes_received.tolist() == [2 * report.share_bytes] * 6
    assert report.steps.tolist() == [4] * 6  # 16 samples in batches of 5
    models = recorder.vectors[1].double()
    assert report.consensus_distance == pytest.approx(float((models - models.mean(0)).square().sum(1).mean()), rel=1e-5)


@pytest.mark.slow
def test_local_only_training_sends_no_messages() -> None:
    final, recorder = run(problem(algorithm="alone", rounds=2, steps=2, step_s="1"))
    assert all(len(report.arcs) == 0 for report in recorder.reports)
    assert recorder.reports[-1].simulated_time_s.tolist() == [4.0] * 6
    assert final.failures == {}


def test_unsupported_settings_are_rejected_with_reason() -> None:
    assert "gossip" in EventEngine().objection(problem(algorithm="fedavg", secure=True, fair_baselines=False))
    assert "not available" in EventEngine().objection(problem(device="cuda:99"))
    assert EventEngine().objection(problem()) == ""
    assert "latency" in EventEngine().objection(problem(latency="soon"))


# Resuming and stopping


@pytest.mark.exhaustive
def test_resume_matches_uninterrupted_run() -> None:
    uninterrupted, recorder = run(problem())
    resumed, resumed_recorder = run(problem(), InitialState(2, recorder.vectors[2]))
    assert [report.round for report in resumed_recorder.reports] == [2, 3]
    assert torch.equal(resumed.vectors, uninterrupted.vectors)


@pytest.mark.exhaustive
def test_stopped_run_finishes_current_round() -> None:
    _, uninterrupted = run(problem())
    recorder = EventRecorder(stop_after=1)
    final = EventEngine().run(problem(), recorder, InitialState(0))
    assert final.round == len(recorder.reports) == 2
    assert torch.equal(final.vectors, uninterrupted.vectors[2])
    assert recorder.reports[-1].evaluated


@pytest.mark.slow
def test_evaluation_runs_at_interval_and_in_last_round() -> None:
    _, recorder = run(problem(rounds=5, evaluate_every=2))
    assert [report.evaluated for report in recorder.reports] == [False, True, False, True, True]


@pytest.mark.slow
def test_nonfinite_loss_raises_training_error() -> None:
    for batched in (False, True):
        with pytest.raises(TrainingError, match="Lower --lr"):
            run(problem(lr=1e30, batched=batched))


@pytest.mark.slow
def test_run_events_are_emitted_in_virtual_time_order() -> None:
    events: list[RunEvent] = []
    _, recorder = run(problem(rounds=2), sink=events.append)
    finished = [event for event in events if isinstance(event, RoundFinished)]
    assert len(finished) == 12
    assert sum(isinstance(event, ShareReceived) for event in events) == 24
    assert [event.time_s for event in events] == sorted(event.time_s for event in events)
    last = sorted((event for event in finished if event.round == 1), key=lambda event: event.peer)
    assert [event.train_loss for event in last] == recorder.reports[1].train_loss.tolist()
    assert [event.test_accuracy for event in last] == recorder.reports[1].test_accuracy.tolist()  # type: ignore[union-attr]  # evaluated


# Faults


@pytest.mark.exhaustive
def test_lost_shares_are_counted_and_independent_of_latency() -> None:
    case = problem(rounds=8, loss_rate=0.3)
    final, recorder = run(case)
    lost = sum(12 - len(report.arcs) for report in recorder.reports)
    assert final.failures == {"broken off": lost}
    assert 10 <= lost <= 50  # 29 of 96 are expected
    assert [report.present.all() for report in recorder.reports] == [True] * 8
    missing = set(range(6)) - set(recorder.reports[0].arcs[recorder.reports[0].arcs[:, 1] == 0][:, 0].tolist()) - {0}
    assert missing  # otherwise the test is vacuous
    # Loss depends only on the round, sender and receiver, so other latencies lose the same shares.
    other, other_recorder = run(problem(rounds=8, loss_rate=0.3, latency="exponential:mean=0.01"))
    assert [report.arcs.shape for report in other_recorder.reports] == [
        report.arcs.shape for report in recorder.reports
    ]
    assert torch.equal(other.vectors, final.vectors)


def test_lost_shares_count_as_bytes_sent_but_not_received() -> None:
    # Both shares are fetched three times and lost every time.
    _, recorder = run(problem(peers=2, rounds=1, steps=1, loss_rate=0.999999))
    report = recorder.reports[0]
    assert report.bytes_sent.tolist() == [3 * report.share_bytes] * 2
    assert report.bytes_received.tolist() == [0, 0]


def test_interrupted_fetch_is_attempted_three_times() -> None:
    case = problem(peers=2, rounds=1, steps=1, step_s="1", latency="0.1", loss_rate=0.999999)
    final, recorder = run(case)
    assert final.failures == {"broken off": 2}
    assert recorder.reports[0].simulated_time_s.tolist() == pytest.approx([1 + 0.1 + 3 * 0.2] * 2)


@pytest.mark.exhaustive
def test_crashed_peer_is_removed_and_run_continues() -> None:
    events: list[RunEvent] = []
    case = problem(rounds=60, steps=1, step_s="0.05", churn="crash@0.2=2")
    final, recorder = run(case, sink=events.append)
    present = [report.present.tolist() for report in recorder.reports]
    assert present[0] == [True] * 6
    assert present[-1] == [True, True, False, True, True, True]
    assert len(recorder.reports) == final.round == 60
    missed = [event for event in events if isinstance(event, ShareRejected)]
    assert missed  # its neighbors waited for it and timed out
    assert {event.other for event in missed} == {"peer000002"}
    assert max(event.time_s for event in missed) < 0.2 + CRASH_DETECTION_S + 0.5
    views = {event.members for event in events if isinstance(event, ViewTaken)}
    assert views == {("0", "1", "2", "3", "4", "5"), ("0", "1", "3", "4", "5")}  # the ring closes the gap
    gaps = np.diff([np.nanmax(report.simulated_time_s) for report in recorder.reports])
    assert gaps.max() < CRASH_DETECTION_S + 0.2  # the one round before the crash is detected
    assert np.median(gaps) < 0.1


@pytest.mark.exhaustive
def test_graceful_leave_does_not_delay_other_peers() -> None:
    _, recorder = run(problem(rounds=30, steps=1, step_s="0.05", churn="leave@0.2=2"))
    assert recorder.reports[-1].present.tolist() == [True, True, False, True, True, True]
    assert np.diff([np.nanmax(report.simulated_time_s) for report in recorder.reports]).max() < 0.15


@pytest.mark.exhaustive
def test_joining_peer_starts_from_member_model_and_participates() -> None:
    case = problem(rounds=40, steps=1, step_s="0.05", churn="join@0.5=5")
    final, recorder = run(case)
    joined = [bool(report.present[5]) for report in recorder.reports]
    first = joined.index(True)
    assert not any(joined[:first])
    assert all(joined[first:])
    assert 5 < first < 15
    assert any(5 in report.arcs[:, 0] for report in recorder.reports[first : first + 3])  # other peers use its share
    spread = (final.vectors - final.vectors.mean(0)).norm(dim=1)
    assert spread[5] < 2 * spread[:5].max()
    assert (final.vectors[5] - recorder.vectors[0 + 1][5]).norm() > 10 * spread[5]  # far from the initial weights


@pytest.mark.exhaustive
def test_crashed_peer_can_rejoin_and_crash_again() -> None:
    events: list[RunEvent] = []
    case = problem(rounds=80, steps=1, step_s="0.05", churn="crash@0.2=2;join@2=2;crash@3.5=2")
    final, recorder = run(case, sink=events.append)
    assert final.round == 80
    present = [int(bool(report.present[2])) for report in recorder.reports]
    assert np.diff(present).tolist().count(1) == 1
    assert np.diff(present).tolist().count(-1) == 2  # present, crashed, rejoined, crashed again
    start_times = [event.time_s for event in events if isinstance(event, Started) and event.peer == "peer000002"]
    assert len(start_times) == 2
    assert 2 < start_times[1] < 3
    missed = [event.time_s for event in events if isinstance(event, ShareRejected)]
    assert max(missed) < 3.5 + CRASH_DETECTION_S + 0.5  # no peer waits for it after detection


@pytest.mark.exhaustive
def test_joining_peer_retries_with_another_member_after_crash() -> None:
    # Peer 0 is asked first and crashes before it can respond.
    events: list[RunEvent] = []
    case = problem(rounds=80, steps=1, step_s="0.2", churn="join@0.5=5;crash@0.6=0")
    _, recorder = run(case, sink=events.append)
    (start_time,) = (event.time_s for event in events if isinstance(event, Started) and event.peer == "peer000005")
    assert start_time > 0.5 + JOIN_RETRY_S  # the first request timed out
    assert recorder.reports[-1].present.tolist() == [False, True, True, True, True, True]


@pytest.mark.exhaustive
def test_straggler_trains_fewer_steps_and_causes_bounded_delay() -> None:
    case = problem(
        rounds=12, steps=10, step_s="lognormal:median=0.1,sigma=1.2", min_deadline_s=0.1, patience=2.0, seed=5
    )
    final, recorder = run(case)
    full_s = 10 * np.array(NetworkModel(case.recipe, case.names).step_s)
    slowest = int(full_s.argmax())
    assert full_s[slowest] > 3 * np.median(full_s)  # confirms that there is a straggler
    steps = np.stack([report.steps for report in recorder.reports])
    assert steps[0, slowest] == 10  # its speed is unknown in the first round
    assert all(steps[1:, slowest] < 10)
    assert steps[1:, slowest].max() > 0  # it still participates
    ends = np.array([report.simulated_time_s for report in recorder.reports])
    others = [peer for peer in range(6) if peer != slowest]
    assert np.nanmax(np.diff(ends[:, others], axis=0)) < full_s[slowest]
    assert final.failures  # some shares arrived too late


@pytest.mark.slow
def test_run_ends_with_warning_when_all_peers_crash() -> None:
    final, recorder = run(problem(rounds=50, steps=1, step_s="0.1", churn="crash@0.55=0+1+2+3+4+5"))
    assert 0 < final.round < 50
    assert "no peers are left" in recorder.warnings[0]
    assert mentions(final.facts["ended"], "no peers", f"round {final.round}")
    assert "ended" not in run(problem(rounds=1))[0].facts


@pytest.mark.system
def test_same_recipe_gives_identical_run() -> None:
    settings: dict[str, Any] = {
        "rounds": 20,
        "steps": 1,
        "latency": "exponential:mean=0.02",
        "step_s": "uniform:low=0.01,high=0.05",
        "loss_rate": 0.1,
        "churn": "crash:rate=0.2;join@0.2=5",
    }
    first, first_recorder = run(problem(**settings))
    second, second_recorder = run(problem(**settings))
    assert torch.equal(first.vectors, second.vectors)
    for a, b in zip(first_recorder.reports, second_recorder.reports, strict=True):
        assert np.array_equal(a.simulated_time_s, b.simulated_time_s, equal_nan=True)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("algorithm", "num_warnings"), [("gossip", 0), ("gradient-tracking", 1)])
def test_missing_share_warns_only_for_algorithms_with_correction_terms(algorithm: str, num_warnings: int) -> None:
    warnings = {
        loss_rate: run(problem(algorithm=algorithm, rounds=8, loss_rate=loss_rate))[1].warnings
        for loss_rate in (0.0, 0.3)
    }
    assert not warnings[0.0]
    assert len({text for text in warnings[0.3] if mentions(text, "permanent error")}) == num_warnings


@pytest.mark.exhaustive
@pytest.mark.parametrize("algorithm", ["gossip", "pairwise"])
def test_expander_keeps_its_edges_under_churn(algorithm: str) -> None:
    events: list[RunEvent] = []
    case = problem(
        peers=12, topology="expander", algorithm=algorithm, rounds=8, steps=1, step_s="0.05", churn="leave@0.1=0"
    )
    run(case, sink=events.append)
    used = {frozenset((int(e.peer[4:]), int(e.other[4:]))) for e in events if isinstance(e, ShareReceived)}
    remaining = case.recipe.schedule(11).for_seats(case.seats[1:]).at(0)
    edges = [*case.schedule.at(0).edges, *((i + 1, j + 1) for i, j in remaining.edges)]
    assert len(used) > 15
    assert used <= set(map(frozenset, edges))
