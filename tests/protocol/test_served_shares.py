import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.protocol.messages import ModelOffer
from p2pfl.protocol.participant import Drop, Serve
from p2pfl.protocol.rounds.early_offers import EarlyOffers
from p2pfl.protocol.rounds.served_shares import MAX_ROUNDS_AHEAD, ServedShares

VECTOR = torch.tensor([7.0])  # one element, because `==` on dataclasses needs the truth value of each field's `==`


def make_offer(round: int, token: str | None = None) -> ModelOffer:
    return ModelOffer("share", round, token or f"{round}.me", 12, "layout", "recipe")


def serve_rounds(*rounds: int, to: str = "ab") -> ServedShares:
    served = ServedShares()
    for round in rounds:
        served.serve_share(make_offer(round), VECTOR, tuple(to), set(to))
    return served


def test_share_is_served_until_all_recipients_pass_its_round() -> None:
    served = ServedShares()
    assert served.serve_share(make_offer(3), VECTOR, ("a", "b", "c"), {"a", "b"}) == [
        Serve("3.me", VECTOR, ("a", "b", "c"))
    ]
    served.mark_passed("a", 4)
    served.mark_passed("b", 3)
    assert served.release_unneeded() == []
    assert served.pending_offers("a") == []
    assert served.pending_offers("b") == [make_offer(3)]
    served.mark_passed("b", 4)
    assert served.release_unneeded() == [Drop("3.me")]
    assert served.release_unneeded() == []
    assert not served.has_pending_peers()


def test_passing_round_also_passes_earlier_rounds() -> None:
    served = serve_rounds(3, 4, 5)
    for peer in "ab":
        served.mark_passed(peer, 5)
    assert served.release_unneeded() == [Drop("3.me"), Drop("4.me")]
    assert served.pending_offers("a") == [make_offer(5)]


def test_declining_share_releases_only_that_share() -> None:
    served = serve_rounds(3, 4, to="a")
    served.mark_declined("a", "3.me")
    served.mark_declined("a", "no such token")
    assert served.release_unneeded() == [Drop("3.me")]
    assert served.pending_offers("a") == [make_offer(4)]


def test_next_share_drops_share_from_four_rounds_earlier() -> None:
    served = serve_rounds(0, 1, 2, 3, to="a")
    assert MAX_ROUNDS_AHEAD == 4
    assert served.peers_blocking_round(3) == set()
    assert served.peers_blocking_round(4) == {"a"}
    assert served.serve_share(make_offer(4), VECTOR, ("b",), {"b"}) == [Drop("0.me"), Serve("4.me", VECTOR, ("b",))]
    assert served.peers_blocking_round(5) == {"a"}


def test_round_without_neighbors_paces_peers_but_serves_nothing() -> None:
    served = ServedShares()
    assert served.add_pacing_round(0, {"a"}) == []
    assert served.peers_blocking_round(4) == {"a"}
    assert served.pending_offers("a") == []
    served.mark_passed("a", 1)
    assert served.release_unneeded() == []
    assert served.peers_blocking_round(4) == set()


def test_snapshot_is_served_once_and_released_by_round() -> None:
    served = serve_rounds(5)
    assert served.serve_snapshot(5, "snapshot-5", VECTOR) == [Serve("snapshot-5", VECTOR)]
    assert served.serve_snapshot(5, "snapshot-5", VECTOR) == []
    assert served.release_all() == [Drop("5.me"), Drop("snapshot-5")]
    assert served.release_snapshots(before=5) == []
    assert served.release_snapshots(before=6) == [Drop("snapshot-5")]


def test_snapshot_is_released_once_its_recipients_have_passed_its_round() -> None:
    served = ServedShares()
    for recipient in "ab":
        served.serve_snapshot(5, "snapshot-5", VECTOR, recipient=recipient)
    served.mark_passed("a", 6)
    served.mark_passed("b", 5)
    assert served.release_unneeded() == []
    served.mark_passed("b", 6)
    assert served.release_unneeded() == [Drop("snapshot-5")]


def test_snapshot_is_released_once_each_recipient_has_it() -> None:
    served = ServedShares()
    for recipient in "ab":
        served.serve_snapshot(5, "snapshot-5", VECTOR, recipient=recipient)
    served.mark_snapshot_sent("b", "snapshot-5")
    served.mark_started("a", 4)
    assert served.release_unneeded() == []
    served.mark_started("a", 5)
    assert served.release_unneeded() == [Drop("snapshot-5")]


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from("abc"), st.integers(0, 30)), max_size=30))
def test_served_shares_are_bounded_and_dropped_exactly_once(reports: list[tuple[str, int]]) -> None:
    served, bodies = ServedShares(), set()
    for round, (peer, reported_round) in enumerate(reports):
        for effect in [
            *served.serve_share(make_offer(round), VECTOR, ("a", "b"), {"a", "b"}),
            *served.release_unneeded(),
        ]:
            if isinstance(effect, Serve):
                bodies.add(effect.token)
            elif isinstance(effect, Drop):
                bodies.remove(effect.token)
        assert len(bodies) <= MAX_ROUNDS_AHEAD
        served.mark_passed(peer, reported_round)
    for effect in served.release_all():
        assert isinstance(effect, Drop)
        bodies.remove(effect.token)
    assert bodies == set()


def test_early_offers_retain_latest_four_per_peer_until_due() -> None:
    early = EarlyOffers()
    for round in (9, 5, 6, 7, 8):
        early.add("a", make_offer(round))
    early.add("b", make_offer(7))
    assert [peer for peer, _ in early.items()] == ["a", "a", "a", "a", "b"]
    assert early.pop_round(7) == [("a", make_offer(7)), ("b", make_offer(7))]
    assert early.items() == [("a", make_offer(8)), ("a", make_offer(9))]
    assert early.pop_round(12) == []
    assert early.items() == []
    early.add("a", make_offer(13))
    early.add("b", make_offer(13))
    early.forget("a")
    early.forget("c")
    assert early.items() == [("b", make_offer(13))]
