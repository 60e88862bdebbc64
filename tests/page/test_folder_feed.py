"""Tests for loading finished, interrupted and ongoing runs from folders created by the real writers."""

import csv
import os
import threading
import time

import pytest

from p2pfl.errors import DataError
from p2pfl.events import Finished, Listening, PeerJoined, RoundFinished, Started, Warned
from p2pfl.page.runs import folder_feed, run_tables
from p2pfl.page.runs.folder_feed import FolderFeed, load_snapshot
from p2pfl.storage.run_lock import lock_run_folder
from p2pfl.telemetry.run_folder.writer import RunFolderSink
from tests.support.messages import mentions

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def simulation_folder(tmp_path_factory):
    from p2pfl.simulation.simulate import simulate

    folder = tmp_path_factory.mktemp("runs") / "simulated"
    simulate(peers=4, rounds=6, steps=1, data="digits", model="logistic", references=["alone"], out=folder)
    return folder


@pytest.fixture
def simulation_copy(simulation_folder, tmp_path):
    """Return a copy of the simulation folder that a test may modify."""
    folder = tmp_path / "copied"
    folder.mkdir()
    for file in simulation_folder.iterdir():
        if file.is_file():
            (folder / file.name).write_bytes(file.read_bytes())
    return folder


def mark_killed(folder, *, seconds_ago: float = 3600.0) -> None:
    """Make a finished run look as if its process was killed `seconds_ago` seconds ago."""
    (folder / "summary.json").unlink()
    events = folder / "events.jsonl"
    events.write_bytes(b"".join(line for line in events.read_bytes().splitlines(True) if b'"Finished"' not in line))
    for file in folder.iterdir():
        os.utime(file, (time.time() - seconds_ago,) * 2)


def start_live_run(folder, *names: str) -> RunFolderSink:
    """Start a live run in which all the named peers write their events to one folder."""
    sink = RunFolderSink(folder, print)
    sink.open()
    for name in names:
        sink(Listening(peer=f"id-{name}", name=name, seat=name, addresses=()))
    for name in names:
        sink(Started(peer=f"id-{name}", settings={"rounds": 3, "topology": "ring"}, round=0, members=names))
    return sink


def test_finished_simulation_has_peers_links_metrics_and_results(simulation_folder) -> None:
    update = load_snapshot(simulation_folder)
    metadata = update.run
    assert (metadata["kind"], metadata["state"], metadata["round"], metadata["rounds"]) == (
        "simulation",
        "finished",
        6,
        6,
    )
    assert metadata["results"]["together"]["mean"] > metadata["results"]["alone"]["worst"]
    assert sorted(metadata["results"]["alone_by_peer"]) == [0, 1, 2, 3]
    assert [update.peers[index]["name"] for index in range(4)] == ["0", "1", "2", "3"]
    assert sum(update.peers[0]["classes"].values()) > 300
    assert [(links.round, list(links.edges)) for links in update.links] == [(0, [(0, 1), (0, 3), (1, 2), (2, 3)])]
    with (simulation_folder / "metrics.csv").open() as file:
        rows = list(csv.DictReader(file))
    assert update.cells["accuracy"] == [float(row["test_accuracy"]) for row in rows]
    assert update.cells["distance"] == [float(row["consensus_distance"]) for row in rows]
    assert update.cells["peer"] == [0, 1, 2, 3] * 6


def test_live_run_is_updated_incrementally(tmp_path) -> None:
    sink = start_live_run(tmp_path, "alice", "bob")
    feed = FolderFeed(tmp_path)
    feed.read()
    first, cursor = feed.view.changes_since()
    assert (first.run["kind"], first.run["state"], first.run["rounds"]) == ("demo", "running", 3)
    assert [first.peers[index]["name"] for index in range(2)] == ["alice", "bob"]
    sink(RoundFinished(peer="id-bob", round=0, steps=1, neighbors=1, missing=0, test_accuracy=0.5))
    sink(Warned(peer="id-bob", text="<b>slow</b>"))
    feed.read()
    update, _ = feed.view.changes_since(cursor)
    assert not update.whole
    assert (update.cells["peer"], update.cells["round"], update.cells["accuracy"]) == ([1.0], [0.0], [0.5])
    assert [notice.text for notice in update.notices] == ["<b>slow</b>"]


def test_demo_peers_are_ordered_by_seat(tmp_path) -> None:
    sink = RunFolderSink(tmp_path, print)
    sink.open()
    for seat, name in (("1", "bob"), ("0", "alice")):
        sink(Listening(peer=f"id-{name}", name=name, seat=seat, addresses=()))
    for name in ("bob", "alice"):
        sink(Started(peer=f"id-{name}", settings={"rounds": 3}, round=0, members=("alice", "bob")))
        sink(RoundFinished(peer=f"id-{name}", round=0, steps=1, neighbors=1, missing=0))
    sink.close()
    update = load_snapshot(tmp_path)
    assert [update.peers[index]["name"] for index in sorted(update.peers)] == ["alice", "bob"]
    assert update.cells["peer"] == [1, 0]


def test_run_ends_when_all_peers_have_finished(tmp_path) -> None:
    sink = start_live_run(tmp_path, "alice", "bob")
    sink(Finished(peer="id-alice", round=3, reason="rounds"))
    assert load_snapshot(tmp_path).run["state"] == "running"
    sink(Finished(peer="id-bob", round=3, reason="stopped"))
    assert load_snapshot(tmp_path).run["state"] == "stopped"
    sink(Listening(peer="id-bob", name="bob", seat="bob", addresses=()))  # bob has restarted and is waiting
    sink.close()
    assert load_snapshot(tmp_path).run["state"] == "running"


def test_single_peer_run_is_shown_as_that_peers_page(tmp_path) -> None:
    sink = start_live_run(tmp_path, "alice")
    sink(PeerJoined(peer="id-alice", other="id-bob", name="bob", seat="1"))
    sink(RoundFinished(peer="id-alice", round=0, steps=1, neighbors=1, missing=0, test_accuracy=0.5))
    sink.close()
    update = load_snapshot(tmp_path)
    assert (update.run["kind"], update.run["me"], update.run["title"]) == ("peer", 0, "alice")
    assert update.cells["peer"] == [0.0]


def test_headline_shows_progress_of_running_baseline(simulation_folder, simulation_copy) -> None:
    assert load_snapshot(simulation_copy).run["headline"] == ""
    baseline = simulation_copy / "references" / "alone"
    baseline.mkdir(parents=True)
    for name in ("recipe.toml", "rounds.csv", "events.jsonl"):
        lines = (simulation_folder / "references" / "alone" / name).read_bytes().splitlines(keepends=True)
        (baseline / name).write_bytes(b"".join(lines if name == "recipe.toml" else lines[:-1]))
    headline = "Training together has finished. Now training each peer alone for comparison (round 5 of 6)."
    assert load_snapshot(simulation_copy).run["headline"] == headline


def test_killed_simulation_is_shown_as_interrupted(simulation_copy) -> None:
    mark_killed(simulation_copy)
    with (simulation_copy / "metrics.csv").open("ab") as file:
        file.write(b"6,7,0")  # an incomplete line
    os.utime(simulation_copy / "metrics.csv", (0, 0))
    update = load_snapshot(simulation_copy)
    assert update.run["state"] == "broken off"
    assert mentions(update.run["headline"], "interrupted", "6 of 6")
    assert len(update.cells["round"]) == 24


def test_run_resumed_from_checkpoint_is_reloaded(simulation_copy) -> None:
    from p2pfl.telemetry.run_folder.truncation import truncate_simulation

    feed = FolderFeed(simulation_copy)
    feed.read()
    _, cursor = feed.view.changes_since()
    truncate_simulation(simulation_copy, 2)
    with (simulation_copy / "metrics.csv").open("ab") as file:
        file.write(b"".join(b"2,9,%d,1,0.1,,2.5,2.5,0.25,1,1,2,9,9,0.1,0,0.1,\n" % peer for peer in range(4)))
    feed.read()
    update, _ = feed.view.changes_since(cursor)
    assert update.whole
    assert update.cells["round"] == [0.0] * 4 + [1.0] * 4 + [2.0] * 4
    assert update.cells["accuracy"][-1] == 0.25


def test_large_table_is_subsampled_and_keeps_last_round(simulation_folder, monkeypatch) -> None:
    monkeypatch.setattr(run_tables, "MAX_ROWS", 10)
    update = load_snapshot(simulation_folder)
    assert sorted(set(update.cells["round"])) == [2.0, 5.0]
    assert [mentions(notice.text, "1 in 3", "metrics.csv") for notice in update.notices] == [True]


def test_too_many_links_are_replaced_by_notice(simulation_folder, monkeypatch) -> None:
    monkeypatch.setattr(run_tables, "MAX_EDGES_PER_ROUND", 3)
    update = load_snapshot(simulation_folder)
    assert update.links == ()
    assert "too many links" in update.notices[0].text


def test_corrupt_files_do_not_hide_remaining_data(simulation_copy) -> None:
    (simulation_copy / "recipe.toml").write_bytes(b"peers = [\xff")
    (simulation_copy / "summary.json").write_bytes(b"{")
    (simulation_copy / "partition.csv").write_bytes(b"\x00\xff,\n1")
    table = (simulation_copy / "metrics.csv").read_bytes().splitlines(keepends=True)
    (simulation_copy / "metrics.csv").write_bytes(
        b"".join((table[0], b"\xff\x00,,,\n", b"what,is,this\n", *table[1:5]))
    )
    update = load_snapshot(simulation_copy)
    assert update.run["state"] == "finished"
    assert update.cells["peer"] == [0.0, 1.0, 2.0, 3.0]
    assert [mentions(notice.text, simulation_copy / "recipe.toml", "corrupt") for notice in update.notices] == [True]


def test_folder_without_run_is_rejected(tmp_path) -> None:
    with pytest.raises(DataError, match="not a run folder"):
        FolderFeed(tmp_path)


def test_files_are_polled_while_page_is_subscribed(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(folder_feed, "_IDLE_TIMEOUT_S", 0.0)
    start_live_run(tmp_path, "alice")
    changed = threading.Event()
    feed = FolderFeed(tmp_path)
    unsubscribe = feed.view.subscribe(changed.set)
    try:
        assert feed.follow() is feed.view
        assert changed.wait(20)
    finally:
        unsubscribe()


@pytest.mark.usefixtures("allow_internal_errors")
def test_read_error_is_reported_and_next_refresh_recovers(tmp_path, monkeypatch) -> None:
    start_live_run(tmp_path, "alice")
    feed = FolderFeed(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(folder_feed.StatusReader, "status", lambda run: [][0])
        feed.refresh()
    feed.refresh()
    update, _ = feed.view.changes_since()
    assert "IndexError" in update.notices[0].text
    assert update.peers[0]["name"] == "alice"


def test_peer_with_new_id_is_not_duplicated(tmp_path) -> None:
    sink = start_live_run(tmp_path, "alice")
    sink(Listening(peer="other", name="alice", seat="alice", addresses=()))
    sink(RoundFinished(peer="other", round=0, steps=1, neighbors=0, missing=0, test_accuracy=0.5))
    sink.close()
    update = load_snapshot(tmp_path)
    assert (update.run["kind"], len(update.peers), update.cells["peer"]) == ("peer", 1, [0.0])


def test_idle_peer_counts_as_running_while_folder_is_locked(tmp_path) -> None:
    folder = tmp_path / "run"
    sink = RunFolderSink(folder, print)
    sink.open()
    sink(Listening(peer="id-alice", name="alice", seat="alice", addresses=()))
    for file in folder.iterdir():
        os.utime(file, (time.time() - 3600,) * 2)
    with lock_run_folder(folder):
        assert load_snapshot(folder).run["state"] == "running"
    assert load_snapshot(folder).run["state"] == "broken off"
    sink.close()


@pytest.mark.parametrize("fields", ['"text":"auto: the run uses lr 0.01"', '"text":"","auto_choices":"lr 0.01"'])
def test_choices_of_auto_are_read_from_earlier_and_current_releases(tmp_path, fields) -> None:
    start_live_run(tmp_path, "alice").close()
    with (tmp_path / "events.jsonl").open("ab") as file:
        file.write(f'{{"event":"Told","peer":"id-alice",{fields}}}\n'.encode())
    assert load_snapshot(tmp_path).run["auto_choices"] == "lr 0.01"
