"""Tests for sharing test scores with the members of a run."""

import asyncio
from collections import defaultdict
from types import SimpleNamespace

import msgspec
import pytest
import torch

from p2pfl import LocalNetwork
from p2pfl.budget.log import open_release_log
from p2pfl.desk.shared.release_summary import describe_log_entry
from p2pfl.events import Finished, ScoreShared, Warned
from p2pfl.extensions.classroom import scores
from p2pfl.live.state.config import ReleaseConfig


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(scores, "_POLL_INTERVAL_S", 0.005)
    monkeypatch.setattr(scores, "_MIN_STAY_S", 0.3)


def samples(*labels: int) -> tuple[torch.Tensor, torch.Tensor]:
    targets = torch.tensor(labels).repeat(20)
    return torch.eye(4)[targets], targets


def run(first: dict, second: dict, **settings):
    """Train two peers that each have two of four classes, and return the network, its results and its events."""
    network, events = LocalNetwork(lr=1.0, seed=1, **settings), defaultdict(list)
    for name, labels, options in (("a", (0, 1), first), ("b", (2, 3), second)):
        network.add(name, "logistic", samples(*labels), samples(0, 1, 2, 3), sinks=(events[name].append,), **options)
    return network, network.run(3), events


def last_scores(events) -> dict[str, tuple]:
    shared = (event for event in events if isinstance(event, ScoreShared))
    return {e.other: (e.round, e.metric, e.together, e.alone, e.outcome, e.is_final) for e in shared}


@pytest.mark.waits(1)
def test_final_score_reaches_member_that_shares_none_and_is_logged(monkeypatch):
    monkeypatch.setattr(
        "p2pfl.live.peer_setup.ReleaseConfig", lambda uses_gate, **fields: ReleaseConfig(uses_gate=True, **fields)
    )
    network, results, events = run({"share_scores": True}, {})
    a, b = (peer.id for peer in network.peers.values())
    assert last_scores(events["b"]) == last_scores(events["a"]) == {a: (3, "accuracy", 1.0, 0.5, "better", True)}
    assert (results["a"].verdict.versus_alone.outcome, results["b"].verdict.versus_alone) == ("better", None)
    assert [event.reason for name in "ab" for event in events[name] if isinstance(event, Finished)] == ["rounds"] * 2
    [entry] = [entry for entry in open_release_log().entries if entry.what == "scores"]
    assert (entry.peer, entry.recipients, entry.public, entry.noise) == ("a", (b,), True, 0)
    assert "test scores" in describe_log_entry(entry)


@pytest.mark.exhaustive
def test_baseline_can_be_left_out():
    network, _, events = run({"share_scores": True, "alone": False}, {})
    assert last_scores(events["b"]) == {network.peers["a"].id: (3, "accuracy", 1.0, None, "", True)}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("options", "settings"),
    [({}, {"noise": 1.0, "batch_size": 8, "classes": "0,1,2,3"}), ({"gate": lambda _: None}, {})],
)
def test_protected_data_trains_without_sharing_scores(options, settings):
    _, results, events = run({"share_scores": True, **options}, {}, **settings)
    assert {(e.round, e.together, e.alone) for e in events["b"] if isinstance(e, ScoreShared)} == {(0, None, None)}
    assert sum("--share-scores" in event.text for event in events["a"] if isinstance(event, Warned)) == 1
    assert results["a"].round == 3
    assert not [entry for entry in open_release_log().entries if entry.what == "scores"]


def receive(*boards: dict[str, bytes]) -> tuple[list[ScoreShared], list[bytes]]:
    """Show the boards to a peer one after another, and return its events and its notices on waiting."""
    events, posts, remaining = [], [], iter(boards)

    def notices(topic):
        if (board := next(remaining, None)) is None:
            raise EOFError
        return board

    driver = SimpleNamespace(reporter=SimpleNamespace(emit=events.append), handle=lambda post: posts.append(post.body))
    with pytest.raises(EOFError):
        asyncio.run(scores.receive_scores(SimpleNamespace(notices=notices), driver, "me"))
    return events, posts


def body(**fields) -> bytes:
    return msgspec.msgpack.encode({"event": "ScoreShared", "peer": "", "other": "", **fields})


@pytest.mark.slow
@pytest.mark.parametrize(
    "invalid",
    [
        b"",
        b"\xc1",
        body(event="Finished"),
        body(together=float("nan")),
        body(alone=float("inf")),
        body(round=-1),
        body(metric="\x1b[2J"),
        body(metric="a" * 99),
        body(outcome="<b>"),
    ],
)
def test_invalid_score_is_ignored_and_not_waited_for(invalid):
    assert receive({"ann": invalid}) == ([], [])


def test_score_is_attributed_to_its_author_and_reported_once():
    board = {"ann": body(peer="x", other="ben", is_final=True)}
    assert receive(board, board) == ([ScoreShared(peer="me", other="ann", is_final=True)], [])


@pytest.mark.parametrize("end", [{"ann": body(is_final=True)}, {}], ids=["final", "departed"])
def test_peer_waits_until_score_is_final_or_its_author_has_left(end):
    assert receive({"ann": body(round=1)}, {"ann": body(round=2)}, end)[1] == [b"waiting", b""]


def test_member_cannot_make_others_wait_again():
    assert receive({"ann": body()}, {"ann": body(is_final=True)}, {"ann": body()})[1] == [b"waiting", b""]


@pytest.mark.parametrize("loss", [float("nan"), float("inf"), -1.0])
def test_members_keep_waiting_after_a_round_with_an_unusable_loss(loss):
    score = scores.to_score(SimpleNamespace(round=0, test_accuracy=None, test_loss=loss), None, False)
    [event], posts = receive({"ann": msgspec.msgpack.encode(score)})
    assert (event.together, posts) == (None, [b"waiting"])
