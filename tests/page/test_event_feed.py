"""Tests for updating the page's view of a live run from peer events."""

import pytest

from p2pfl.events import (
    NOT_ENCRYPTED,
    Finished,
    IsolationChanged,
    LinkChanged,
    Listening,
    PeerGone,
    PeerJoined,
    RoundFinished,
    ScoreShared,
    ShareReceived,
    ShareRejected,
    Started,
    StateChanged,
    Told,
    ViewTaken,
    Warned,
)
from p2pfl.graphs.named import schedule
from p2pfl.page.runs import event_feed
from p2pfl.page.runs.event_feed import EventFeed
from p2pfl.page.runs.run_view import RunView, RunViewUpdate
from p2pfl.page.viewer import update_for_viewer
from tests.support.messages import mentions

pytestmark = pytest.mark.slow

NAMES = ("alice", "bob", "carol", "dave")
IDS = tuple(f"id-{name}" for name in NAMES)
RING = {"topology": "ring", "rounds": 10, "seed": 0}


def snapshot(view: RunView) -> RunViewUpdate:
    update, _ = view.changes_since()
    assert update is not None
    return update


def notices(view: RunView) -> list[str]:
    return [notice.text for notice in snapshot(view).notices]


def demo_feed(peers: int = 4) -> tuple[RunView, EventFeed]:
    """Return the view and feed of a demo whose peers are all training in the first round."""
    view = RunView("demo")
    feed = EventFeed(view, names=NAMES[:peers])
    for seat in reversed(range(peers)):  # peers can start in any order
        feed(Listening(peer=IDS[seat], name=NAMES[seat], seat=str(seat), addresses=()))
    for seat in range(peers):
        feed(Started(peer=IDS[seat], settings=RING, round=0, members=NAMES[:peers], ids=IDS[:peers]))
        feed(StateChanged(peer=IDS[seat], state="training", round=0))
    return view, feed


def single_peer_feed(rounds: int = 10) -> tuple[RunView, EventFeed]:
    """Return the view and feed of carol, after connecting to the other peers and starting the run."""
    view = RunView("peer", me=0)
    feed = EventFeed(view)
    feed(Listening(peer=IDS[2], name="carol", seat="carol", addresses=()))
    for seat in (3, 0, 1):
        feed(PeerJoined(peer=IDS[2], other=IDS[seat], name=NAMES[seat], seat=NAMES[seat]))
    feed(Started(peer=IDS[2], settings={**RING, "rounds": rounds}, round=0, members=NAMES, ids=IDS))
    return view, feed


def round_finished(seat: int, round: int, **overrides: object) -> RoundFinished:
    metrics = {"steps": 10, "neighbors": 2, "missing": 0, "test_accuracy": 0.5, "time_s": 2.0 * (round + 1)}
    return RoundFinished(peer=IDS[seat], round=round, **{**metrics, **overrides})


def test_expected_peers_are_listed_in_seat_order_from_start() -> None:
    view = RunView("demo")
    EventFeed(view, names=NAMES)
    assert [peer["name"] for peer in view.peer_metadata()] == list(NAMES)
    assert {peer["state"] for peer in view.peer_metadata()} == {"starting"}


def test_event_before_listening_is_attributed_to_correct_peer() -> None:
    view = RunView("demo")
    feed = EventFeed(view, names=NAMES)
    feed(Warned(peer=IDS[2], text="the disk is full"))
    feed(Listening(peer=IDS[2], name="carol", seat="2", addresses=()))
    assert len(view.peer_metadata()) == 4
    assert [(notice.peer, notice.text) for notice in snapshot(view).notices] == [(2, "the disk is full")]


def test_demo_shows_metrics_links_and_positions_by_seat() -> None:
    view, feed = demo_feed()
    feed(round_finished(2, 0, test_accuracy=0.75))
    update = snapshot(view)
    assert (update.cells["peer"], update.cells["accuracy"]) == ([2.0], [0.75])
    assert [tuple(edge) for edge in update.links[-1].edges] == [(0, 1), (0, 3), (1, 2), (2, 3)]
    assert (update.peers[0]["x"], update.peers[0]["y"]) == (0.5, 0.0)


def test_remaining_time_uses_rounds_finished_by_all_peers() -> None:
    view, feed = demo_feed(2)
    feed(round_finished(0, 0))
    assert view.run_metadata()["left_s"] is None
    feed(round_finished(1, 0))
    assert (view.run_metadata()["round"], view.run_metadata()["left_s"]) == (1, 18.0)


def test_live_peer_shows_all_links_but_only_local_metrics() -> None:
    view, feed = single_peer_feed()
    feed(ShareReceived(peer=IDS[2], other=IDS[1], round=0, bytes=5))
    feed(round_finished(2, 0))
    update = snapshot(view)
    names = [update.peers[index]["name"] for index in range(4)]
    assert names[0] == "carol"
    assert update.peers[0]["me"]
    links = {frozenset((names[source], names[target])) for source, target in update.links[-1].edges}
    assert links == {frozenset(pair) for pair in zip(NAMES, (*NAMES[1:], NAMES[0]), strict=True)}
    assert update.cells["peer"] == [0.0]
    bob = update.peers[names.index("bob")]
    assert set(bob) <= {"name", "state", "round", "x", "y", "trouble"}
    assert (bob["state"], bob["round"]) == ("training", 0)


def test_received_model_is_recorded_as_transfer() -> None:
    view, feed = demo_feed()
    _, cursor = view.changes_since()
    feed(ShareReceived(peer=IDS[0], other=IDS[3], round=0, bytes=5))
    update, _ = view.changes_since(cursor)
    assert update is not None
    assert list(update.moves) == [(3, 0, 0)]


def test_peer_rejoining_with_new_id_keeps_its_index() -> None:
    view, feed = single_peer_feed()
    feed(PeerGone(peer=IDS[2], other=IDS[1], name="bob", reason="dead"))
    bob_index = next(index for index, peer in enumerate(view.peer_metadata()) if peer["name"] == "bob")
    assert (view.peer_metadata()[bob_index]["state"], view.peer_metadata()[bob_index]["trouble"]) == (
        "dead",
        "stopped responding",
    )
    feed(PeerJoined(peer=IDS[2], other="id-new", name="bob", seat="bob"))
    assert len(view.peer_metadata()) == 4
    assert (view.peer_metadata()[bob_index]["state"], view.peer_metadata()[bob_index]["trouble"]) == ("waiting", "")
    assert notices(view)[-2:] == ["bob stopped responding", "bob has reconnected"]


def test_membership_change_updates_links_and_keeps_positions() -> None:
    view, feed = single_peer_feed()
    before = snapshot(view)
    feed(PeerGone(peer=IDS[2], other=IDS[1], name="bob", reason="left"))
    feed(ViewTaken(peer=IDS[2], round=3, members=("alice", "carol", "dave"), topology="ring"))
    after = snapshot(view)
    assert after.links[-1].round == 3
    assert len(after.links[-1].edges) == 3
    assert {index: (peer["x"], peer["y"]) for index, peer in before.peers.items()} == {
        index: (peer["x"], peer["y"]) for index, peer in after.peers.items()
    }
    assert notices(view)[-2:] == ["bob has left", "members from round 4: alice, carol, dave"]


def test_switch_to_the_complete_graph_is_drawn() -> None:
    view, feed = single_peer_feed()
    feed(ViewTaken(peer=IDS[2], round=1, members=NAMES, topology="complete"))
    assert view.run_metadata()["topology"] == "complete"
    assert len(snapshot(view).links[-1].edges) == 4 * 3 / 2


def test_peers_with_same_name_stay_distinct_after_one_leaves() -> None:
    view = RunView("peer", me=0)
    feed = EventFeed(view)
    feed(Listening(peer="abcdef", name="lab", seat="0", addresses=()))
    feed(PeerJoined(peer="abcdef", other="ghijkl", name="lab", seat="1"))
    feed(Started(peer="abcdef", settings=RING, round=0, members=("lab-abcd", "lab-ghij"), ids=("abcdef", "ghijkl")))
    feed(PeerGone(peer="abcdef", other="ghijkl", name="lab", reason="left"))
    feed(ViewTaken(peer="abcdef", round=3, members=("lab",), topology="ring"))
    peers = snapshot(view).peers
    assert len(peers) == 2
    assert (peers[0]["name"], peers[1]["state"]) == ("lab-abcd", "left")


def test_new_peer_gets_position_before_becoming_member() -> None:
    view, feed = single_peer_feed()
    assert snapshot(view).links
    feed(PeerJoined(peer=IDS[2], other="id-erin", name="erin", seat="erin"))
    positions = {(peer["x"], peer["y"]) for peer in snapshot(view).peers.values()}
    assert len(positions) == 5


def test_time_varying_topology_has_links_per_round() -> None:
    view = RunView("demo")
    feed = EventFeed(view, names=NAMES)
    settings = {**RING, "topology": "one-peer-exponential"}
    feed(Started(peer=IDS[0], settings=settings, round=0, members=NAMES, ids=IDS))
    for round in range(3):
        feed(StateChanged(peer=IDS[0], state="training", round=round))
    first, second, third = snapshot(view).links
    assert [links.round for links in (first, second, third)] == [0, 1, 2]
    assert first.edges == third.edges != second.edges
    feed(StateChanged(peer=IDS[0], state="training", round=3))
    assert [links.round for links in snapshot(view).links] == [0, 1, 2, 3]


def test_path_of_link_is_shown_for_known_peer() -> None:
    view = RunView("ann")
    feed = EventFeed(view)
    feed(Listening(peer=IDS[0], name="ann", seat="0", addresses=()))
    feed(PeerJoined(peer=IDS[0], other=IDS[1], name="ben", seat="1"))
    for other in IDS[1:3]:
        feed(LinkChanged(peer=IDS[0], other=other, kind="forwarded", forwarder="hub"))
    assert [peer.get("link") for peer in view.peer_metadata()] == [None, "forwarded by hub"]
    feed(LinkChanged(peer=IDS[0], other=IDS[1], kind="direct", address="10.0.0.2:7470"))
    assert view.peer_metadata()[1]["link"] == "direct, 10.0.0.2:7470"


def test_slow_or_isolated_peer_is_flagged_until_it_recovers() -> None:
    view, feed = demo_feed()
    feed(round_finished(1, 0, reduced=True, steps=3))
    assert mentions(view.peer_metadata()[1]["trouble"], "slower", "3 steps", "round 1")
    feed(round_finished(1, 1, reduced=True, steps=4))
    feed(round_finished(1, 2))
    assert view.peer_metadata()[1]["trouble"] == ""
    assert sum("slower" in text for text in notices(view)) == 1
    feed(IsolationChanged(peer=IDS[1], round=2, isolated=True))
    assert mentions(view.peer_metadata()[1]["trouble"], "without averaging", "alone")
    feed(IsolationChanged(peer=IDS[1], round=3, isolated=False))
    assert view.peer_metadata()[1]["trouble"] == ""


def test_missing_model_is_reported_once_and_names_receiver() -> None:
    view, feed = demo_feed()
    for round in range(3):
        feed(ShareRejected(peer=IDS[0], other=IDS[1], round=round, reason="missing"))
    assert mentions(view.peer_metadata()[1]["trouble"], "not reaching", "alice", "missing")
    assert [mentions(text, "bob", "round 1", "missing") for text in notices(view) if "no model" in text] == [True]
    feed(ShareReceived(peer=IDS[0], other=IDS[1], round=3, bytes=5))
    assert view.peer_metadata()[1]["trouble"] == ""


def test_late_joiner_is_shown_before_members_are_known() -> None:
    view = RunView("peer", me=0)
    feed = EventFeed(view)
    feed(Listening(peer=IDS[2], name="carol", seat="carol", addresses=()))
    feed(StateChanged(peer=IDS[2], state="joining", round=7))
    update = snapshot(view)
    assert (update.peers[0]["state"], update.peers[0]["round"], update.notices) == ("joining", 7, ())
    feed(Started(peer=IDS[2], settings=RING, round=7, members=NAMES, ids=IDS))
    assert snapshot(view).links[-1].round == 7


@pytest.mark.usefixtures("allow_internal_errors")
def test_internal_error_is_reported_once_and_feed_continues(monkeypatch) -> None:
    view, feed = demo_feed()
    monkeypatch.setattr(feed, "_on_round_finished", lambda me, event: {}["seat"])
    for seat in range(2):
        feed(round_finished(seat, 0))
    feed(StateChanged(peer=IDS[0], state="training", round=1))
    assert view.peer_metadata()[0]["round"] == 1
    (warning,) = (notice for notice in snapshot(view).notices if notice.kind == "warning")
    assert mentions(warning.text, "bug", "KeyError: 'seat'", "test_event_feed.py")


def test_killed_demo_peer_keeps_state_despite_reports_from_others() -> None:
    view, feed = demo_feed()
    feed.mark_died("carol", "its process ended with signal 9")
    feed(PeerGone(peer=IDS[0], other=IDS[2], name="carol", reason="dead"))
    assert (view.peer_metadata()[2]["state"], view.peer_metadata()[2]["trouble"]) == (
        "died",
        "its process ended with signal 9",
    )


def test_finished_peer_is_not_reported_as_having_left() -> None:
    view, feed = single_peer_feed(rounds=1)
    feed(ShareReceived(peer=IDS[2], other=IDS[1], round=0, bytes=5))
    feed(PeerGone(peer=IDS[2], other=IDS[1], name="bob", reason="left"))
    feed(StateChanged(peer=IDS[2], state="left", round=1))
    feed(Finished(peer=IDS[2], round=1, reason="rounds"))
    assert {peer["state"] for peer in view.peer_metadata()} == {"finished"}
    assert view.run_metadata()["state"] == "finished"
    assert "bob has left" not in notices(view)


def test_warning_common_to_all_peers_is_shown_once() -> None:
    view, feed = demo_feed()
    for peer in IDS:
        feed(Warned(peer=peer, text="nothing is encrypted", reason=NOT_ENCRYPTED))
        feed(Warned(peer=peer, text="the disk is full"))
    assert notices(view).count("nothing is encrypted") == 1
    assert notices(view).count("the disk is full") == 4


def test_control_characters_are_removed_from_peer_names(monkeypatch) -> None:
    view, feed = single_peer_feed()
    feed(PeerJoined(peer=IDS[2], other="x", name="eve\u202e\n<b>", seat="5"))
    assert view.peer_metadata()[-1]["name"] == "eve <b>"


def test_peer_churn_uses_bounded_memory(monkeypatch) -> None:
    monkeypatch.setattr(event_feed, "_MAX_DEPARTED_PEERS", 5)
    view, feed = single_peer_feed(rounds=0)
    for visit in range(100):
        other = f"id-{visit}"
        feed(PeerJoined(peer=IDS[2], other=other, name=f"guest {visit}", seat=f"guest {visit}"))
        feed(ShareRejected(peer=IDS[2], other=other, round=visit, reason="missing"))
        feed(PeerGone(peer=IDS[2], other=other, name=f"guest {visit}", reason="left"))
    assert len(view.peer_metadata()) <= 4 + 6 + 1
    assert view.peer_metadata()[-1]["trouble"] == ""
    sizes = [len(container) for container in vars(feed).values() if isinstance(container, (dict, list, set, tuple))]
    assert max(sizes) <= 20


def test_resume_is_marked_but_late_join_is_not() -> None:
    view = RunView("peer")
    feed = EventFeed(view)
    for round in (3, 4):
        feed(Listening(peer=IDS[0], name="alice", seat="0", addresses=()))
        feed(Started(peer=IDS[0], settings=RING, round=round, members=NAMES[:2], ids=IDS[:2]))
        feed(RoundFinished(peer=IDS[0], round=round, steps=1, neighbors=1, missing=0))
    assert view.run_metadata()["resumed"] == [4]


@pytest.mark.parametrize(("stop_after", "rounds"), [(0, 10), (3, 0), (10, 10)])
def test_maximum_is_not_shown_as_planned_rounds(stop_after: int, rounds: int) -> None:
    view = RunView("peer")
    EventFeed(view)(Started(peer=IDS[0], settings={**RING, "stop_after": stop_after}, round=0, members=NAMES[:1]))
    assert view.run_metadata()["rounds"] == rounds


def test_final_score_stays_after_its_member_has_left() -> None:
    view, feed = single_peer_feed()
    feed(ScoreShared(peer=IDS[2], other=IDS[0], round=10, metric="accuracy", together=0.9, alone=0.5, is_final=True))
    feed(ScoreShared(peer=IDS[2], other="stranger"))
    feed(PeerGone(peer=IDS[2], other=IDS[0], name="alice", reason="left"))
    [alice] = [peer for peer in view.peer_metadata() if "score" in peer]
    assert (alice["name"], alice["state"], alice["score"]["alone"]) == ("alice", "finished", 0.5)


def test_expander_is_drawn_for_the_seats_of_the_members() -> None:
    view, names = RunView("peer", me=0), tuple("abcdefghij")
    feed = EventFeed(view)
    feed(Listening(peer="a", name="a", seat="a", addresses=()))
    for name in names[1:]:
        feed(PeerJoined(peer="a", other=name, name=name, seat=name))
    feed(Started(peer="a", settings={"topology": "expander"}, round=0, members=names, ids=names))
    expected = schedule("expander", 10).for_seats(names).at(0).edges
    assert tuple(map(tuple, snapshot(view).links[-1].edges)) == expected


def test_paused_run_is_not_shown_as_training() -> None:
    view, feed = single_peer_feed()
    feed(StateChanged(peer=IDS[2], state="training", round=1))
    feed(Told(peer=IDS[2], text="paused", pause="the run is paused"))
    feed(ShareReceived(peer=IDS[2], other=IDS[0], round=1, bytes=8))
    assert view.run_metadata()["pause"] == "the run is paused"
    assert {peer["state"] for peer in view.peer_metadata()} == {"paused"}
    feed(Told(peer=IDS[2], text="continues", pause=""))
    assert view.run_metadata()["pause"] == ""
    assert {peer["state"] for peer in view.peer_metadata()} == {"training"}


def test_shared_scores_join_the_curves_once_this_peer_has_finished_their_round() -> None:
    view, feed = single_peer_feed()
    feed(ScoreShared(peer=IDS[2], other=IDS[0], round=1, metric="accuracy", together=0.25))
    feed(ScoreShared(peer=IDS[2], other=IDS[0], round=9, metric="accuracy", together=0.75))
    feed(ScoreShared(peer=IDS[2], other=IDS[1], round=1, metric="AUC", together=0.5, is_final=True))
    assert not snapshot(view).cells
    feed(round_finished(2, 0))
    update = snapshot(view)
    assert (update.cells["round"], update.cells["shared_accuracy"][0]) == ([0, 0], 0.25)
    assert view.peer_metadata()[int(update.cells["peer"][0])]["name"] == "alice"
    assert "shared_accuracy" not in update_for_viewer(update, view.run_metadata()).cells
