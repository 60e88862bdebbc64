"""Tests for peer processes on the loopback interface that are killed, late, slow, resumed, rejected or stopped."""

import csv
import json
import signal
import socket
from pathlib import Path
from statistics import mean, median
from typing import Any

import pytest

from p2pfl.recipe.from_settings import build_network_recipe
from tests.support.live import LARGE_MODEL_WEIGHTS, LOOPBACK, STEP_PAUSED, TIMEOUT_S, Live, LiveProcess
from tests.support.messages import mentions
from tests.support.slack import SLACK

DROPPED_WITHIN_S = 1.0 * SLACK
GONE_WITHIN_S = 2.0 * SLACK


def start_peers(live: Live, names: str, **settings: Any) -> list[LiveProcess]:
    """Start one peer per letter, with seats numbered from 0. The run starts once all of them are present."""
    common = {"min_peers": len(names), "goal": (1.0 + len(names)) / 2, **settings}
    return [live.peer(name, seat=str(i), target=1.0 + i, **common) for i, name in enumerate(names)]


def assert_clean_exit(processes: list[LiveProcess]) -> None:
    """Assert that every process exits by itself with status 0."""
    for process in processes:
        assert process.wait_for_exit() == 0, process.output_tail()


def read_events(folder: Path, event: str) -> list[dict[str, Any]]:
    """Return the events of one type from a run folder's event log."""
    lines = (folder / "events.jsonl").read_text(encoding="utf-8").splitlines()
    return [record for record in map(json.loads, lines) if record["event"] == event]


def single_error_line(process: LiveProcess) -> str:
    """Assert that a command exits with status 2 and prints one line to stderr, and return that line."""
    assert process.wait_for_exit() == 2, process.output_tail()
    (line,) = process.err
    assert line.startswith("p2pfl: ")
    return line


# Killed, late, slow, lagging and resumed peers


def test_ring_closes_without_delay_after_peer_is_killed_mid_round(live: Live) -> None:
    """Covers fault 1 in tests/README.md."""
    # The long deadline ensures that no timeout ends the wait for c, either before or after it is killed.
    settings: dict[str, Any] = {"min_peers": 4, "rounds": 12, "steps": 4, "min_deadline_s": 20.0, "goal": 2.5}
    others = [
        live.peer(name, seat=seat, target=1.0 + int(seat), step_s=0.05, **settings)
        for name, seat in (("a", "0"), ("b", "1"), ("d", "3"))
    ]
    _, *neighbors = others
    c = live.peer(
        "c", seat="2", target=3.0, step_s=0.25, **settings
    )  # a round lasts a second, enough time for the kill
    live.wait_for_event([c], "StateChanged", state="training", round=3)
    killed_at = c.signal(signal.SIGKILL)
    live.wait_for_event(others, "Result")
    assert_clean_exit(others)
    assert c.wait_for_exit() == -signal.SIGKILL
    assert c.rounds() == [0, 1, 2]

    for other in others:
        assert other.rounds() == list(range(12))
        times = [event["wall_time_s"] for event in other.find_events("RoundFinished")]
        assert max(times) <= median(times) + 3.0 * SLACK
        (gone,) = other.find_events("PeerGone", other=c.id)
        assert gone["reason"] == "dead"
        assert 0.0 < gone["at"] - killed_at < DROPPED_WITHIN_S
        first, second = other.find_events("ViewTaken")
        assert (first["members"], second["members"]) == (["a", "b", "c", "d"], ["a", "b", "d"])
        rounds_after_repair = [
            event for event in other.find_events("RoundFinished") if event["round"] >= second["round"]
        ]
        assert {(event["neighbors"], event["missing"]) for event in rounds_after_repair} == {(2, 0)}
        assert rounds_after_repair[-1]["round"] == 11
    assert len({other.find_events("ViewTaken")[1]["round"] for other in others}) == 1
    for neighbor in neighbors:
        missed = [event["round"] for event in neighbor.find_events("RoundFinished") if event["missing"]]
        assert missed == [event["round"] for event in neighbor.find_events("ShareRejected", other=c.id)] != []
        assert sum(neighbor.find_events("Result")[0]["failures"].values()) == len(neighbor.find_events("ShareRejected"))


@pytest.mark.exhaustive
def test_late_joiner_finishes_with_others_at_similar_accuracy(live: Live) -> None:
    # On a ring, such skewed partitions would exceed the accuracy tolerance even without a late peer.
    flags = ["--topology", "complete", "--rounds", "15", "--alpha", "0.3", "--min-peers", "3", "--epochs", "2"]
    others = [live.start(name, "--part", f"{i}/4", *flags) for i, name in enumerate("abc", 1)]
    live.wait_until("round 5 to start", lambda: others[0].output_contains("round 4/15"), 3 * TIMEOUT_S)
    late = live.start("d", "--part", "4/4")
    assert_clean_exit([*others, late])
    (started,) = read_events(live.folder / "d", "Started")
    assert 5 <= started["round"] <= 13
    assert started["members"] == ["a", "b", "c", "d"]
    rounds = {name: [event["round"] for event in read_events(live.folder / name, "RoundFinished")] for name in "abcd"}
    assert rounds["a"] == rounds["b"] == rounds["c"] == list(range(15))
    assert rounds["d"] == list(range(started["round"], 15))
    summaries = {name: json.loads((live.folder / name / "summary.json").read_text(encoding="utf-8")) for name in "abcd"}
    accuracy = {name: summary["accuracy"]["mean"] for name, summary in summaries.items()}
    assert abs(accuracy["d"] - mean(accuracy[name] for name in "abc")) <= 0.02
    assert accuracy["d"] > 0.8


@pytest.mark.exhaustive
@pytest.mark.alone  # compares round durations
@pytest.mark.fault(45)
def test_ten_times_slower_peer_contributes_without_slowing_others(live: Live) -> None:
    settings: dict[str, Any] = {"rounds": 16, "steps": 20, "step_s": 0.02, "min_deadline_s": 0.5}
    uniform = start_peers(live, "efgh", network=f"{live.network}-even", **settings)
    a, b, d = (live.peer(name, seat=str(i), target=1.0 + i, min_peers=4, **settings) for i, name in enumerate("abd"))
    slow = live.peer("slow", seat="3", target=4.0, min_peers=4, **{**settings, "step_s": 0.2})
    live.wait_for_event([*uniform, a, b, d, slow], "Result", 2 * TIMEOUT_S)
    assert_clean_exit([*uniform, a, b, d, slow])

    def steady_round_s(processes: list[LiveProcess]) -> float:
        finished = [event for process in processes for event in process.find_events("RoundFinished")]
        return median(event["wall_time_s"] for event in finished if event["round"] >= 8)

    assert (
        max(event["train_s"] for event in slow.find_events("RoundFinished")) > 8 * 20 * 0.02
    )  # confirms that it is slow
    assert steady_round_s([a, b, d]) <= steady_round_s(uniform) / 0.9
    steady = [event for event in slow.find_events("RoundFinished") if event["round"] >= 8]
    assert steady
    assert all(event["reduced"] and 1 <= event["steps"] < 20 for event in steady)
    for neighbor in (a, d):
        counted = [event for event in neighbor.find_events("ShareReceived", other=slow.id) if event["round"] >= 8]
        assert len(counted) >= 6


@pytest.mark.exhaustive
@pytest.mark.fault(46)
def test_peer_fifty_rounds_behind_catches_up_without_resetting_others(live: Live) -> None:
    settings: dict[str, Any] = {"rounds": 150, "steps": 1, "step_s": 0.03, "out": str(live.folder)}
    *others, stopped = start_peers(live, "abcd", **settings)
    live.wait_until("round 5 at d", lambda: 5 in stopped.rounds())
    stopped.signal(signal.SIGTERM)
    assert stopped.wait_for_exit() == 0
    stopped_round = stopped.find_events("Finished")[0]["round"]
    live.wait_until("50 more rounds", lambda: max(others[0].rounds()) >= stopped_round + 50)
    resumed = live.peer("d", seat="3", target=4.0, resume=True, **settings)
    live.wait_for_event([*others, resumed], "Result")
    assert_clean_exit([*others, resumed])

    assert resumed.id == stopped.id
    assert resumed.has_event("StateChanged", state="joining")
    (started,) = resumed.find_events("Started")
    assert started["round"] >= stopped_round + 50
    assert resumed.rounds() == list(range(started["round"], 150))
    for other in others:
        assert other.rounds() == list(range(150))
        losses = [event["test_loss"] for event in other.find_events("RoundFinished")]
        assert max(losses[stopped_round + 40 :]) < 0.25 * losses[0]  # no model from the early rounds was averaged in
        assert [event["members"] for event in other.find_events("ViewTaken")] == [
            list("abcd"),
            list("abc"),
            list("abcd"),
        ]
        assert resumed.find_events("Result")[0]["round"] == other.find_events("Result")[0]["round"] == 150


@pytest.mark.sampled(1)
@pytest.mark.parametrize("first_to_stop", ["abc", "a", "c"])
def test_stopped_network_resumes_from_latest_round(live: Live, first_to_stop: str) -> None:
    """A peer that stopped earlier has an older checkpoint, so it starts from a snapshot of the others' model."""
    settings: dict[str, Any] = {"rounds": 24, "steps": 2, "step_s": 0.05, "out": str(live.folder)}
    before = start_peers(live, "abc", **settings)
    live.wait_until("round 4", lambda: all(4 in peer.rounds() for peer in before))
    early = [peer for peer in before if peer.name in first_to_stop]
    rest = [peer for peer in before if peer not in early]
    for peer in early:
        peer.signal(signal.SIGTERM)
    live.wait_until("the remaining peers to reach round 6", lambda: all(6 in peer.rounds() for peer in rest))
    for peer in rest:
        peer.signal(signal.SIGTERM)
    assert_clean_exit(before)
    reached = max(peer.find_events("Finished")[0]["round"] for peer in before)
    assert 5 <= reached < 22

    after = start_peers(live, "abc", resume=True, **settings)
    live.wait_for_event(after, "Result")
    assert_clean_exit(after)
    for old, new in zip(before, after, strict=True):
        assert new.id == old.id
        assert new.find_events("Listening")[0]["seat"] == old.find_events("Listening")[0]["seat"]
        (started,) = new.find_events("Started")
        assert reached - 1 <= started["round"] <= reached + 2
        assert started["at"] - new.find_events("Listening")[0]["at"] < 5.0 * SLACK
        assert new.rounds() == list(range(started["round"], 24))
        assert new.find_events("RoundFinished")[0]["test_loss"] < old.find_events("RoundFinished")[0]["test_loss"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("topology", ["one-peer-exponential", "random-matching"])
def test_time_varying_topology_survives_kill_mid_round(live: Live, topology: str) -> None:
    """Covers fault 1 in tests/README.md for topologies whose neighbors change every round."""
    schedule = build_network_recipe({"topology": topology, "seed": 2}).schedule(4)
    settings: dict[str, Any] = {"rounds": 24, "steps": 2, "step_s": 0.05, "min_deadline_s": 20.0, "seed": 2}
    a, b, c, d = processes = start_peers(live, "abcd", topology=topology, **settings)
    live.wait_until("round 6", lambda: all(6 in peer.rounds() for peer in processes))
    c.signal(signal.SIGKILL)
    others = [a, b, d]
    live.wait_for_event(others, "Result")
    assert_clean_exit(others)
    for position, other in ((0, a), (1, b), (3, d)):
        assert other.rounds() == list(range(24))
        first, second = other.find_events("ViewTaken")
        assert first["topology"].startswith(topology)  # a random topology also includes its seed
        assert second["topology"] == first["topology"]
        assert (first["members"], second["members"]) == (["a", "b", "c", "d"], ["a", "b", "d"])
        for event in other.find_events("RoundFinished")[:6]:
            assert (event["neighbors"], event["missing"]) == (len(schedule.at(event["round"]).sources(position)), 0)
        assert all(
            event["missing"] == 0 for event in other.find_events("RoundFinished") if event["round"] >= second["round"]
        )
    assert len({other.find_events("ViewTaken")[1]["round"] for other in others}) == 1


@pytest.mark.exhaustive
def test_model_traffic_scales_with_edges_and_control_traffic_is_small(live: Live) -> None:
    settings: dict[str, Any] = {"rounds": 10, "steps": 1, "step_s": 0.05, "ballast": 250_000, "min_deadline_s": 20.0}
    ring = start_peers(live, "abcd", network=f"{live.network}-ring", **settings)
    complete = start_peers(live, "efgh", network=f"{live.network}-complete", topology="complete", **settings)
    live.wait_for_event([*ring, *complete], "Result")
    assert_clean_exit([*ring, *complete])

    def total(processes: list[LiveProcess], field: str) -> int:
        return sum(event[field] for process in processes for event in process.find_events("RoundFinished"))

    share_bytes = ring[0].find_events("ShareReceived")[0]["bytes"]
    assert 1_000_004 < share_bytes < 1_000_400
    for processes, edges in ((ring, 8), (complete, 12)):
        assert [event for process in processes for event in process.find_events("ShareRejected")] == []
        received = total(processes, "bytes_received")
        assert received == pytest.approx(10 * edges * share_bytes, rel=0.02)
        assert total(processes, "bytes_sent") <= received
        control = total(processes, "control_bytes_received")
        assert 0 < control < 0.01 * received
        shares = [event["bytes"] for process in processes for event in process.find_events("ShareReceived")]
        assert sum(shares) == received
    assert 12 * total(ring, "bytes_received") == pytest.approx(8 * total(complete, "bytes_received"), rel=0.02)


# Conflicts, errors and warnings


def test_duplicate_partition_is_rejected_with_name_of_its_holder(live: Live) -> None:
    first = live.start("alice", "--part", "1/2")
    live.wait_until("alice to listen", lambda: first.output_contains("alice is listening in network"))
    second = live.start("bob", "--part", "1/2")
    assert mentions(single_error_line(second), "partition 1", "alice", "--part")
    first.signal(signal.SIGTERM)
    assert first.wait_for_exit() == 0


def test_duplicate_names_get_distinct_suffixes(live: Live) -> None:
    flags = ["--name", "alice", "--rounds", "1", "--steps", "1", "--json"]
    both = [live.start(f"{i}", "--part", f"{i}/2", *flags) for i in (1, 2)]
    assert_clean_exit(both)
    for process in both:
        names = json.loads("\n".join(process.out))["members"]
        assert len(set(names)) == 2
        assert [name.partition("-")[0] for name in names] == ["alice", "alice"]
        assert all(len(name) == len("alice-") + 4 for name in names)
    for number in (1, 2):
        with (live.folder / str(number) / "edges.csv").open() as file:
            assert all(row["from"] != row["to"] for row in csv.DictReader(file))


def test_peers_with_identical_data_are_warned(live: Live) -> None:
    both = [live.start(name, "--rounds", "1", "--steps", "1") for name in ("alice", "bob")]
    assert_clean_exit(both)

    for process, other in zip(both, ("bob", "alice"), strict=True):
        (line,) = [line for line in process.out if "same data" in line]
        assert line.startswith(f"{process.name}: {other} trains on the same data")
        assert mentions(line, "--part I/N", "--data")


@pytest.mark.parametrize(("first", "second"), [("1/2", "2/2"), ("2/2", "1/2")])
def test_conflicting_flag_stops_one_peer_and_reports_both_values(live: Live, first: str, second: str) -> None:
    """In the lobby, the peer with the higher seat exits, regardless of which peer started first."""
    flags = ["--min-peers", "2", "--rounds", "3", "--steps", "1"]
    one = live.start("one", "--part", first, "--topology", "ring", *flags)
    live.wait_until("the first peer to listen", lambda: one.output_contains("one is listening in network"))
    two = live.start("two", "--part", second, "--topology", "complete", *flags)
    winner, loser = (one, two) if first == "1/2" else (two, one)
    loser_topology, winner_topology = ("complete", "ring") if loser is two else ("ring", "complete")
    text = single_error_line(loser)
    assert f"{winner.name} asked for topology={winner_topology}, but you asked for topology={loser_topology}" in text
    assert "leave out --topology" in text
    winner.signal(signal.SIGTERM)
    assert winner.wait_for_exit() == 0


@pytest.mark.fast
def test_peer_without_flags_adopts_settings_of_first_peer(live: Live) -> None:
    flags = ["--rounds", "2", "--steps", "3", "--lr", "0.05", "--topology", "complete", "--model", "logistic"]
    first = live.start("first", "--part", "2/2", *flags)
    live.wait_until("the first peer to listen", lambda: first.output_contains("first is listening in network"))
    second = live.start("second", "--part", "1/2")
    assert_clean_exit([first, second])
    assert (live.folder / "first" / "recipe.toml").read_text(encoding="utf-8") == (
        live.folder / "second" / "recipe.toml"
    ).read_text(encoding="utf-8")
    (started,) = read_events(live.folder / "second", "Started")
    requested = {
        "topology": "complete",
        "rounds": 2,
        "steps": 3,
        "lr": 0.05,
        "model": "logistic",
    }
    assert requested.items() <= started["settings"].items()  # the settings also contain the defaults


def test_conflict_with_running_network_reports_both_values(live: Live) -> None:
    flags = [
        "--data",
        "tests.support.live:row_one",
        "--model",
        "tests.support.live:small_model",
        "--steps",
        "10",
        "--min-peers",
        "1",
        "--rounds",
        "0",
    ]
    first = live.start("first", *flags, "--topology", "ring")
    live.wait_until("the first peer to train", lambda: first.output_contains("round 2"))
    second = live.start(
        "second",
        "--data",
        "tests.support.live:row_two",
        "--model",
        "tests.support.live:small_model",
        "--topology",
        "complete",
    )
    text = single_error_line(second)
    assert mentions(text, f"'{live.network}'", "with topology=ring", "for topology=complete")
    first.signal(signal.SIGTERM)
    assert first.wait_for_exit() == 0


def test_lobby_timeout_prints_one_line_and_exits_with_status_2(live: Live) -> None:
    text = single_error_line(live.start("alone", "--wait", "0.5"))
    assert mentions(text, "no peer", "0.5 s", "--peer HOST:PORT", "p2pfl doctor")


def test_port_in_use_prints_one_line_and_exits_with_status_2(live: Live) -> None:
    with socket.socket() as taken:
        taken.bind((LOOPBACK, 0))
        taken.listen()
        port = taken.getsockname()[1]
        text = single_error_line(live.start("alone", "--port", str(port)))
    assert mentions(text, port, "in use", "--port")


# Stopping


@pytest.mark.fault(19)
def test_stop_during_upload_is_quick_and_reported_as_left(live: Live) -> None:
    flags = [
        "--data",
        "tests.support.live:row_one",
        "--model",
        "tests.support.live:large_model",
        "--steps",
        "1",
        "--rounds",
        "0",
        "--part",
        "1/2",
    ]
    sender = live.start("sender", *flags)
    reader = live.peer("reader", seat="1", target=2.0, ballast=LARGE_MODEL_WEIGHTS, slow_reader=True)
    live.wait_for_event([reader], "Reading")
    model = live.folder / "sender" / "models" / "sender.safetensors"
    assert not model.parent.exists()
    stopped_at = sender.signal(signal.SIGTERM)
    # The upload could delay the steps before and after the save. The save itself takes as long as the disk needs.
    live.wait_until("the start of the save", model.parent.exists, GONE_WITHIN_S)
    live.wait_until("the end of the save", (live.folder / "sender" / "summary.json").exists)
    assert sender.wait_for_exit(GONE_WITHIN_S) == 0
    live.wait_for_event([reader], "PeerGone")
    (gone,) = reader.find_events("PeerGone")
    assert gone["reason"] == "left"
    assert gone["at"] - stopped_at < GONE_WITHIN_S
    assert not read_events(live.folder / "sender", "ShareSent")  # confirms that the upload was interrupted
    assert model.stat().st_size > 4 * LARGE_MODEL_WEIGHTS
    reader.signal(signal.SIGTERM)
    assert reader.wait_for_exit() == 0
    assert not reader.has_event("ShareReceived")


def test_second_stop_signal_quits_immediately(live: Live) -> None:
    model = ["--model", "tests.support.live:pausable_model", "--steps", "2", "--rounds", "0"]
    one, two = (live.start(name, "--data", f"tests.support.live:row_{name}", *model) for name in ("one", "two"))
    live.wait_until(
        "both peers to train", lambda: one.output_contains("round 1 starts") and two.output_contains("round 1 starts")
    )
    with live.pause_training():
        live.wait_until("a step to pause", lambda: one.output_contains(STEP_PAUSED) or two.output_contains(STEP_PAUSED))
        paused, other = (one, two) if one.output_contains(STEP_PAUSED) else (two, one)
        paused.signal(signal.SIGTERM)
        live.wait_until(
            "the peer to leave",
            lambda: paused.output_contains("stopping:") and other.output_contains(f"{paused.name} has left"),
            GONE_WITHIN_S,
        )
        assert not paused.ended  # it waits for the current step
        paused.signal(signal.SIGTERM)
        assert paused.wait_for_exit(1.0 * SLACK) == 130


@pytest.mark.alone  # this interpreter is not forked, so unloading PyTorch takes most of the time limit
def test_interrupt_in_lobby_exits_cleanly(live: Live) -> None:
    waiting = live.start(
        "alone",
        "--data",
        "tests.support.live:row_one",
        "--model",
        "tests.support.live:small_model",
        "--min-peers",
        "3",
        fork=False,
    )
    other = live.peer("other", seat="other", target=2.0)
    live.wait_until(
        "the peers to connect", lambda: other.has_event("PeerJoined") and waiting.output_contains("found other")
    )
    waiting.signal(signal.SIGINT)
    assert waiting.wait_for_exit(GONE_WITHIN_S) == 0
    live.wait_for_event([other], "PeerGone", reason="left")
    assert (live.folder / "alone" / "models" / "alone.safetensors").exists()
    assert not waiting.err


def test_resumed_peer_stopped_in_lobby_keeps_earlier_summary(live: Live) -> None:
    flags = ["--data", "tests.support.live:row_one", "--model", "tests.support.live:small_model", "--steps", "1"]
    assert live.start("one", *flags, "--rounds", "2", "--min-peers", "1", "--no-common-model").wait_for_exit() == 0
    file = live.folder / "one" / "summary.json"
    before = json.loads(file.read_text(encoding="utf-8"))
    assert before["loss"] is not None
    resumed = live.start("one", *flags, "--rounds", "9", "--min-peers", "2", "--resume")
    live.wait_until("the peer to listen", lambda: resumed.output_contains("one is listening in network"))
    resumed.signal(signal.SIGINT)
    assert resumed.wait_for_exit() == 0, resumed.output_tail()
    after = json.loads(file.read_text(encoding="utf-8"))
    assert after["stopped_by"] == "SIGINT: Ctrl-C"
    assert (after["rounds"], after["members"], after["loss"], after["model"]) == (
        2,
        ["one"],
        before["loss"],
        before["model"],
    )
    assert after["wall_s"] >= before["wall_s"]


def test_shutdown_signal_saves_model_and_notifies_other_peers(live: Live) -> None:
    model = ["--model", "tests.support.live:pausable_model", "--steps", "10", "--rounds", "0"]
    one, two = (live.start(name, "--data", f"tests.support.live:row_{name}", *model) for name in ("one", "two"))
    live.wait_until("three rounds", lambda: one.output_contains("round 3  ") and two.output_contains("round 3  "))
    one.signal(signal.SIGINT)
    assert one.wait_for_exit(GONE_WITHIN_S) == 0
    live.wait_until("the peer to leave", lambda: two.output_contains("one has left"))
    summary = json.loads((live.folder / "one" / "summary.json").read_text(encoding="utf-8"))
    assert summary["rounds"] >= 3
    assert Path(summary["model"]).stat().st_size > 0
    [finished] = read_events(live.folder / "one", "Finished")
    assert (finished["reason"], finished["stopped_by"]) == ("stopped", "SIGINT: Ctrl-C")
    with live.pause_training():  # keeps the process alive until all signals are sent
        live.wait_until("a step to pause", lambda: two.output_contains(STEP_PAUSED))
        two.signal(signal.SIGHUP)
        live.wait_until("the first signal to be handled", lambda: two.output_contains("stopping: "))
        for number in (signal.SIGTERM, signal.SIGHUP):  # the hangup does not count toward a forced quit
            two.signal(number)
    assert two.wait_for_exit(GONE_WITHIN_S) == 0
    summary = json.loads((live.folder / "two" / "summary.json").read_text(encoding="utf-8"))
    assert Path(summary["model"]).stat().st_size > 0
    hangup = "SIGHUP: the terminal or the output pipe was closed"
    assert (summary["stopped_by"], read_events(live.folder / "two", "Finished")[0]["stopped_by"]) == (hangup, hangup)
    for process in (one, two):
        assert not process.err
        assert process.output_contains("to resume:  p2pfl start --resume --out ")
