"""Tests for tracking live peers, each of which is tracked as a separate run."""

from pathlib import Path

import pytest

import p2pfl
from p2pfl.events import Finished, Listening, RoundFinished, Started
from p2pfl.telemetry.trackers.tracker import TrackedRun
from p2pfl.telemetry.trackers.tracker_sink import TrackerSink


def test_each_peer_is_tracked_as_separate_run() -> None:
    seen: dict[str, list[object]] = {}

    def tracker(run: TrackedRun):
        calls = seen.setdefault(run.name, [run.settings["lr"], run.round])
        yield lambda round, round_metrics: calls.append((round, round_metrics["test_accuracy"], round_metrics["mae"]))
        calls.append("end")

    sink = TrackerSink(tracker, print, Path("runs/lan"))
    for peer, name in (("a1", "ann"), ("b2", "ben")):
        sink(Listening(peer=peer, name=name, seat=name, addresses=()))
        sink(Started(peer=peer, settings={"lr": 0.5}, round=3, members=()))
    for peer in ("a1", "b2"):
        metrics = {"mae": 2.0}
        sink(RoundFinished(peer=peer, round=3, steps=1, neighbors=1, missing=0, test_accuracy=0.5, metrics=metrics))
    sink(Finished(peer="a1", round=4, reason="rounds"))
    sink.close()
    assert seen == {name: [0.5, 3, (4, 0.5, 2.0), "end"] for name in ("lan-ann", "lan-ben")}


@pytest.mark.slow
def test_peers_accept_trackers_and_survive_tracker_failure() -> None:
    seen: list[tuple[int, float]] = []

    def failing_tracker(run: TrackedRun) -> None:
        raise ConnectionError("no server")

    network = p2pfl.LocalNetwork(topology="ring", steps=1, progress=False)
    for part, tracker in (
        (1, lambda run: lambda round, round_metrics: seen.append((round, round_metrics["test_loss"]))),
        (2, failing_tracker),
    ):
        network.add(f"peer{part}", "logistic", p2pfl.load_data("digits", part=(part, 2)), track=tracker)
    results = network.run(rounds=2)
    assert seen == [(event.round + 1, event.test_loss) for event in results["peer1"].history]
    assert results["peer2"].round == 2
