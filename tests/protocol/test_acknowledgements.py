"""Tests for push-sum acknowledgements.

Each part of a model share counts exactly once, at its receiver or back at its sender, and none is retained forever.
"""

from collections.abc import Callable, Iterator

import pytest

from p2pfl.protocol.messages import ProgressUpdate
from p2pfl.protocol.participant import Mix, ShareRequested
from p2pfl.protocol.rounds.served_shares import MAX_ROUNDS_AHEAD
from p2pfl.protocol.rounds.synchronous.acknowledgements import Acknowledgements
from tests.support.driven_rounds import ANN, BOB, CEM, VECTOR, RoundHarness


def connected_pair() -> tuple[RoundHarness, RoundHarness]:
    """Return two peers that have offered each other their first model shares."""
    ann, bob = RoundHarness(ANN, ANN, BOB), RoundHarness(BOB, ANN, BOB)
    ann.train()
    bob.train()
    offered = list(bob.sent)
    bob.sent.clear()
    bob.deliver(ANN, ann.sent)
    ann.deliver(BOB, offered)
    return ann, bob


def reconnect(ann: RoundHarness, bob: RoundHarness) -> None:
    """Drop the connection, including all messages in transit, and reconnect."""
    bob.sent.clear()
    ann.rounds.on_disconnected(BOB)
    bob.rounds.on_disconnected(ANN)
    bob.rounds.on_reconnected(ANN)
    ann.deliver(BOB, [*bob.sent, ProgressUpdate(bob.rounds.round)])


def weights(mix: Mix) -> list[float]:
    return [mix.own_weight, *(weight for weight, _ in mix.received)]


def test_part_being_mixed_during_disconnect_counts_once() -> None:
    ann, bob = connected_pair()
    bob.fetch()
    mix = bob.mix()
    assert weights(mix) == [0.5, 0.5]
    reconnect(ann, bob)
    bob.finish_mix(mix)
    ann.deliver(BOB, [ProgressUpdate(1)])
    ann.fetch()
    assert weights(ann.mix()) == [0.5, 0.5]
    assert ann.rounds.outstanding_weight == 0


def test_failed_fetch_is_not_acknowledged() -> None:
    ann, bob = connected_pair()
    bob.fetch(fails=True)
    mix = bob.mix()
    assert weights(mix) == [0.5]
    bob.finish_mix(mix)
    reconnect(ann, bob)
    ann.fetch()
    assert weights(ann.mix()) == [0.5, 0.5, 0.5]  # the local, the received and the reclaimed part


@pytest.mark.parametrize("arrives_during_training", [False, True])
def test_diverged_part_counts_once_at_its_receiver(arrives_during_training: bool) -> None:
    ann, bob = RoundHarness(ANN, ANN, BOB), RoundHarness(BOB, ANN, BOB)
    ann.train()
    bob.deliver(ANN, ann.sent)
    if arrives_during_training:
        bob.fetch(norm=1e9)
        bob.train()
    else:
        bob.train()
        bob.fetch(norm=1e9)
    mix = bob.mix()
    ann.deliver(BOB, [*bob.sent, ProgressUpdate(1)])
    assert ann.rounds.outstanding_weight == 0
    assert weights(mix) == [weight for weight, _ in mix.rejected] == [0.5]


def test_part_withheld_from_neighbor_stays_local() -> None:
    ann = RoundHarness(ANN, ANN, BOB, CEM, withholds=lambda peer: peer == CEM)
    ann.train()
    assert weights(ann.mix()) == pytest.approx([1 / 3, 1 / 3])
    assert ann.rounds.outstanding_weight == pytest.approx(1 / 3)  # in transit to the other neighbor


def test_all_weight_stays_local_if_withheld_from_all_neighbors() -> None:
    ann = RoundHarness(ANN, ANN, BOB, withholds=lambda peer: True)
    ann.train()
    assert weights(ann.mix()) == [0.5, 0.5]


def run_with_stalled_neighbor(rounds: int, fetches: Callable[[int], bool]) -> Iterator[tuple[RoundHarness, float]]:
    """Run a peer whose only neighbor responds but never advances. Yield it and the weight it mixes in each round."""
    ann = RoundHarness(ANN, ANN, BOB)
    ann.rounds.on_peer_round(BOB, 0)
    for round in range(rounds):
        ann.train()
        if fetches(round):
            ann.rounds.on_requested(ShareRequested(BOB, f"{round}.{ANN}"))
        mix = ann.mix()
        yield ann, sum(weights(mix))
        ann.finish_mix(mix)


def test_stalled_neighbor_keeps_only_fetched_parts() -> None:
    for round, (ann, mixed) in enumerate(run_with_stalled_neighbor(20, lambda round: round == 0)):
        assert mixed == (0.5 if round <= MAX_ROUNDS_AHEAD else 1.0)
        assert ann.rounds.outstanding_weight == min(round + 1, MAX_ROUNDS_AHEAD + 1) / 2
    ann.rounds.on_peer_round(BOB, 1)
    assert ann.rounds.outstanding_weight == MAX_ROUNDS_AHEAD / 2 + 0.5  # the first part is about to be reclaimed too


def test_outstanding_weight_is_bounded_without_acknowledgements() -> None:
    for ann, _ in run_with_stalled_neighbor(40, lambda round: True):
        assert ann.rounds.outstanding_weight <= MAX_ROUNDS_AHEAD


def test_part_is_reclaimed_once() -> None:
    acknowledgements = Acknowledgements()
    acknowledgements.record_offer(0, VECTOR, 0.25, (BOB, CEM))
    acknowledgements.record_fetch(CEM, 0)
    acknowledgements.reclaim_unfetched(before=1)
    assert acknowledgements.pop_reclaimed() == ((0.25, VECTOR),)
    acknowledgements.reclaim_passed(BOB, 1)
    assert acknowledgements.pop_reclaimed() == ()
    acknowledgements.reclaim_passed(CEM, 1)
    assert acknowledgements.pop_reclaimed() == ((0.25, VECTOR),)
    assert acknowledgements.outstanding_weight == 0
