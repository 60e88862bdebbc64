"""Tests for `RunView`, which sends a page the full state of a run first and only the changes afterward."""

import msgspec
import pytest

from p2pfl.page.runs import run_view
from p2pfl.page.runs.run_view import Notice, RoundEdges, RunView


def test_first_update_is_full_and_later_updates_are_incremental() -> None:
    view = RunView("demo", title="demo", state="waiting")
    view.update_peer(0, name="alice", state="training")
    view.set_edges(0, [(1, 0), (0, 1)])
    view.add_row(round=0, peer=0, accuracy=0.5)
    update, cursor = view.changes_since()
    assert update is not None
    assert (update.whole, update.run) == (True, {"id": "demo", "title": "demo", "state": "waiting"})
    assert update.peers == {0: {"name": "alice", "state": "training"}}
    assert list(update.links) == [RoundEdges(0, [(0, 1)])]
    assert (update.cells["accuracy"], update.cells["round"]) == ([0.5], [0.0])
    assert view.changes_since(cursor) == (None, cursor)
    view.update_run(title="demo", state="running")
    view.add_transfer(1, 0, 3)
    view.add_notice("one is slow", 2.0, peer=1)
    update, cursor = view.changes_since(cursor)
    assert update is not None
    assert msgspec.json.decode(msgspec.json.encode(update)) == {
        "run": {"state": "running"},
        "moves": [[1, 0, 3]],
        "notices": [[2.0, "news", 1, "one is slow", ""]],
    }
    assert view.changes_since(cursor)[0] is None


def test_missing_values_are_null_and_empty_columns_are_omitted() -> None:
    view = RunView("demo")
    view.add_row(round=2, peer=1, accuracy=None)
    view.add_row(round=3, peer=1, accuracy=0.5)
    update, _ = view.changes_since()
    assert update is not None
    assert msgspec.json.encode(update.cells) == b'{"round":[2,3],"peer":[1,1],"accuracy":[null,0.5]}'


def test_row_limit_downsamples_old_rounds_and_forces_full_update(monkeypatch) -> None:
    monkeypatch.setattr(run_view, "MAX_METRIC_ROWS", 10)
    view = RunView("demo")
    _, cursor = view.changes_since()
    for round in range(11):
        view.add_row(round=round, peer=0)
    update, _ = view.changes_since(cursor)
    assert update is not None
    assert update.whole
    assert update.cells["round"] == [0, 2, 4, 5, 6, 7, 8, 9, 10]


def test_subscriber_is_notified_until_it_unsubscribes() -> None:
    view, calls = RunView("demo"), []
    unsubscribe = view.subscribe(lambda: calls.append(1))
    view.add_notice("news", 0.0)
    unsubscribe()
    view.add_notice("more", 0.0)
    assert calls == [1]
    assert view.changes_since()[0].notices == [Notice(0.0, "news", -1, "news"), Notice(0.0, "news", -1, "more")]


def test_clear_keeps_metadata_and_forces_full_update() -> None:
    view = RunView("demo", title="demo")
    view.add_row(round=0, peer=0, accuracy=0.5)
    view.set_edges(0, [(0, 1)])
    _, cursor = view.changes_since()
    view.clear()
    view.add_row(round=1, peer=0, accuracy=0.7)
    update, _ = view.changes_since(cursor)
    assert update is not None
    assert (update.whole, update.run["title"], update.links) == (True, "demo", ())
    assert update.cells["round"] == [1.0]


def test_has_subscribers_tracks_subscriptions() -> None:
    view = RunView("demo")
    assert not view.has_subscribers
    unsubscribe = view.subscribe(lambda: None)
    assert view.has_subscribers
    unsubscribe()
    assert not view.has_subscribers


def test_control_characters_are_removed_from_text() -> None:
    view = RunView("demo", title="a\u202eb\nc")
    view.update_peer(0, name="ali\u2066ce", round=1)
    view.add_notice("one is \u202eslow", 0.0)
    update, _ = view.changes_since()
    assert (update.run["title"], update.peers[0]["name"], update.notices[0].text) == ("ab c", "alice", "one is slow")


def test_deferred_computation_runs_once_on_request() -> None:
    view, calls = RunView("demo"), []

    def compute() -> None:
        calls.append(1)
        view.set_edges(0, [(0, 1)])

    view.defer(compute)
    view.defer(compute)
    assert calls == []
    update, cursor = view.changes_since()
    assert (calls, len(update.links)) == ([1], 1)
    assert view.changes_since(cursor)[0] is None


def test_edge_history_of_changing_topology_is_bounded(monkeypatch) -> None:
    monkeypatch.setattr(run_view, "_MAX_EDGES", 60)
    view = RunView("peer")
    _, cursor = view.changes_since()
    for round in range(1000):
        view.set_edges(round, [(0, 1 + round % 3), (1, 2 + round % 3)])
        view.add_transfer(0, 1, round)
    update, _ = view.changes_since(cursor)
    assert update.whole
    assert 10 < len(update.links) <= 20
    assert update.links[-1].round == 999


@pytest.mark.usefixtures("allow_internal_errors")
def test_deferred_error_becomes_warning_and_update_is_still_sent() -> None:
    view = RunView("demo", title="demo")
    view.defer(lambda: [][0])
    update, _ = view.changes_since()
    assert update.run["title"] == "demo"
    assert [(notice.kind, "IndexError" in notice.text) for notice in update.notices] == [("warning", True)]
