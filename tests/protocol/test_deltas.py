"""Tests for shares that are sent as deltas: only a peer that missed a delta receives the full model next."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.protocol.messages import ModelOffer, OfferDeclined
from p2pfl.protocol.rounds.synchronous.deltas import DeltaTracker
from tests.support.driven_rounds import ANN, BOB, RULES, RoundHarness
from tests.support.event_runs import problem, run


@pytest.mark.parametrize("isolated_rounds", [(), (1,)])
def test_delta_against_discarded_replica_is_declined(isolated_rounds: tuple[int, ...]) -> None:
    ann = RoundHarness(
        ANN, ANN, BOB, rules=replace(RULES, exchange="average", differences=True), isolated_rounds=isolated_rounds
    )

    def make_offer(round: int, follows: int) -> ModelOffer:
        view = ann.view(round).digest
        return ModelOffer("share", round, f"{round}.{BOB}", 100, "layout", "recipe", view, follows=follows)

    ann.deliver(BOB, [make_offer(0, follows=0)])
    ann.fetch()
    for _ in range(2):
        ann.train()
        ann.finish_mix(ann.mix())
    ann.sent.clear()
    ann.deliver(BOB, [make_offer(2, follows=1)])
    assert ann.sent == ([OfferDeclined(f"2.{BOB}", "gap")] if isolated_rounds else [])


@pytest.mark.exhaustive
def test_replicas_stay_bit_identical_under_churn() -> None:
    case = problem(
        algorithm="choco",
        compressor="top-k:fraction=.5",
        rounds=50,
        steps=1,
        step_s="0.05",
        churn="leave@0.2=2;join@0.6=2",  # during the absence, the peers on either side become neighbors
    )
    outcome, recording = run(case)
    assert recording.reports[-1].present.all()
    # A single replica per peer means that the peer and its neighbors agree on it. If they disagreed, the memory would
    # also list each neighbor's copies and their owners.
    assert {name for name in outcome.memory if "replica" in name} == {"replica"}


def test_full_model_goes_only_to_peers_that_missed_delta() -> None:
    tracker = DeltaTracker()
    assert tracker.peers_needing_full_model(0, "ab") == set()
    assert tracker.record_offer(0, "ab", has_full_model=False) == (0, set())
    tracker.record_decline("a")
    assert tracker.peers_needing_full_model(1, "ab") == {"a"}
    assert tracker.record_offer(1, "ab", has_full_model=True) == (1, {"a"})
    assert tracker.peers_needing_full_model(2, "abc") == {"c"}
    tracker.record_decline("b")  # arrives while the next share is being built without a full model
    assert tracker.record_offer(2, "ab", has_full_model=False) == (2, set())
    assert tracker.peers_needing_full_model(3, "ab") == {"b"}
    # no peer may receive this share, but the local replica has advanced
    tracker.record_offer(3, "", has_full_model=False)
    assert tracker.peers_needing_full_model(4, "ab") == {"a", "b"}


@pytest.mark.exhaustive
def test_lost_delta_costs_one_full_model_and_replicas_stay_equal() -> None:
    case = problem(algorithm="choco", compressor="top-k:fraction=.1", rounds=40, steps=1, loss_rate=0.1)
    outcome, recording = run(case)
    full_size = max(np.max(report.share_bytes) for report in recording.reports)
    sizes = [np.broadcast_to(report.share_bytes, len(report.arcs)) for report in recording.reports]
    assert full_size > 4 * min(map(np.min, sizes))
    # Only the affected neighbors get a full model.
    assert any(0 < np.sum(round_sizes == full_size) < 3 for round_sizes in sizes)
    lost = outcome.failures["broken off"]
    assert lost > 10
    assert sum(np.sum(round_sizes == full_size) for round_sizes in sizes) <= lost
    assert {name for name in outcome.memory if "replica" in name} == {"replica"}


@pytest.mark.exhaustive
def test_compression_shortens_run_on_low_bandwidth_links() -> None:
    seconds = {}
    for algorithm, compressor in (("gossip", "none"), ("choco", "top-k:fraction=.1")):
        case = problem(algorithm=algorithm, compressor=compressor, steps=1, bandwidth="0.001")
        _, recording = run(case)
        seconds[algorithm] = np.max(recording.reports[-1].simulated_time_s)
    assert seconds["choco"] < seconds["gossip"] / 2
