"""Tests for rounds in which communication overlaps with training, at the level of the protocol core.

One extra exchange ends the run. With secure aggregation, newcomers never receive a peer's locally trained model.
"""

import pytest
import torch

from p2pfl.averaging.timetable import RoundPlan, Timetable
from p2pfl.events import Finished, RoundFinished, RoundsSkipped, ShareReceived, Started, StateChanged
from p2pfl.protocol.messages import ModelOffer
from p2pfl.protocol.prepared import ProtocolRules
from p2pfl.protocol.rounds.synchronous.overlap_round import with_displayed_round
from p2pfl.vectors.layout import Vector
from tests.support.virtual import network
from tests.support.virtual_peer import VirtualPeer


def state_entry_times(node: VirtualPeer, state: str) -> dict[int, float]:
    return {e.round: at for at, e in reversed(node.events) if isinstance(e, StateChanged) and e.state == state}


@pytest.mark.slow
def test_shares_arrive_during_training_and_final_exchange_is_not_counted() -> None:
    net = network(4, rounds=5, overlap=True)
    net.run()
    for node in net.nodes:
        assert node.rounds() == [0, 1, 2, 3, 4]
        assert [train.plan for train in node.trains.values()] == [RoundPlan(overlaps=True)] * 5 + [
            RoundPlan(trains=False, overlaps=True, is_final_exchange=True)
        ]
        trained = state_entry_times(node, "gathering")
        arrived = {e.round: at for at, e in reversed(node.events) if isinstance(e, ShareReceived)}
        assert all(arrived[round] < trained[round] for round in range(4))
        assert [mix.evaluate for mix in node.all_mixes] == [True, True, True, True, False, True]
        assert max(node.saves) == 5
        assert all(torch.equal(node.saves[round], node.trains[round].vector) for round in range(1, 5))
        assert [event.round for event in node.find_events(Finished)] == [5]
        assert max(event.missing for event in node.find_events(RoundFinished)) == 0
        assert node.done is not None
        assert node.done.round == 5


@pytest.mark.exhaustive
def test_round_takes_only_as_long_as_training() -> None:
    finish_times = {}
    for overlap in (False, True):
        net = network(4, rounds=10, overlap=overlap, topology="complete")
        for node in net.nodes:
            node.train_s = lambda round: 2.0
        net.run()
        finish_times[overlap] = [at for at, event in net[0].events if isinstance(event, RoundFinished)]
    assert finish_times[True][8] - finish_times[True][0] < finish_times[False][8] - finish_times[False][0]
    # 0.15 s is the virtual network's time for mixing.
    assert finish_times[True][8] - finish_times[True][0] < 8 * 2.0 + 8 * 0.15


@pytest.mark.exhaustive
def test_late_joiner_takes_part_and_dead_peer_does_not_block() -> None:
    net = network(5, rounds=25, overlap=True)
    net.run_to_round(4)
    net.kill(net[2])
    late = net.add(5, at=net.now + 1.0)
    net.run()
    for node in (net[0], net[1], net[3], net[4], late):
        assert node.rounds()[-1] == 24
        assert node.done is not None
        assert not node.done.error
    assert late.rounds() == list(range(late.rounds()[0], 25))


@pytest.mark.exhaustive
def test_slow_peer_trains_fewer_steps_and_does_not_delay_others() -> None:
    net = network(5, rounds=12, overlap=True, topology="complete", min_deadline_s=0.5)
    net[0].train_s = lambda round: 10.0
    net.run()
    assert net[0].rounds()[-1] == 11
    assert any(event.reduced for event in net[0].find_events(RoundFinished))
    finish_times = [at for at, event in net[1].events if isinstance(event, RoundFinished)]
    assert finish_times[-2] - finish_times[3] < 20.0


@pytest.mark.exhaustive
def test_slowest_peer_in_last_round_still_receives_final_models() -> None:
    """The others have finished by then, and the peer lags so far that it would skip any other round."""
    net = network(5, rounds=6, overlap=True, min_deadline_s=0.5)
    net[0].train_s = lambda round: 50.0 if round == 5 else 1.0
    net.run()
    assert net[0].rounds() == [0, 1, 2, 3, 4, 5]
    assert [(mix.round, mix.evaluate, len(mix.parties)) for mix in net[0].all_mixes[-2:]] == [
        (5, False, 2),
        (6, True, 2),
    ]
    assert max(net[0].saves) == 6


@pytest.mark.slow
def test_peer_stopped_in_final_exchange_has_not_completed_last_round() -> None:
    net = network(4, rounds=5, overlap=True)
    net.run(when=lambda: 5 in net[0].trains)
    net.stop(net[0])
    assert net[0].done is not None
    assert (net[0].done.round, net[0].rounds()[-1], max(net[0].saves)) == (4, 3, 4)
    net.run()
    assert [node.rounds()[-1] for node in net.nodes[1:]] == [4, 4, 4]


@pytest.mark.slow
def test_neighbor_missing_in_both_last_exchanges_is_counted_once() -> None:
    net = network(5, rounds=6, overlap=True, topology="complete", min_deadline_s=0.5)
    net.run(when=lambda: 5 in net[0].trains)
    net.suspend(net[0], 40.0)
    net.run()
    assert [
        (node.find_events(RoundFinished)[-1].neighbors, node.find_events(RoundFinished)[-1].missing)
        for node in net.nodes
    ] == [
        (4, 4),
        *[(4, 1)] * 4,
    ]


def test_skip_to_final_exchange_is_displayed_as_last_round() -> None:
    rules = ProtocolRules(
        topology=lambda nodes, round: None, rounds=6, min_peers=2, timetable=Timetable(6, overlap=True)
    )
    assert with_displayed_round(RoundsSkipped(peer="", after=2, next=6), rules) == RoundsSkipped(
        peer="", after=2, next=5
    )


def test_join_in_final_exchange_is_displayed_as_last_round() -> None:
    rules = ProtocolRules(
        topology=lambda nodes, round: None, rounds=6, min_peers=2, timetable=Timetable(6, overlap=True)
    )
    started = [Started(peer="", settings={}, round=round, members=()) for round in (5, 6, 7)]
    assert [with_displayed_round(event, rules).round for event in started] == [5, 5, 6]


@pytest.mark.exhaustive
@pytest.mark.parametrize("overlap", [False, True])
def test_newcomer_gets_no_local_model_after_discarded_secure_sums(overlap: bool) -> None:
    """The sums contained a diverged model, so each member continued with its locally trained model."""
    net = network(5, topology="complete", rounds=30, secure=True, overlap=overlap)
    snapshots: list[Vector] = []

    def record_snapshot(owner: VirtualPeer, receiver: VirtualPeer, offer: ModelOffer, vector: Vector) -> Vector:
        if offer.kind == "snapshot":
            snapshots.append(vector)
        return vector

    net.download_filters.append(record_snapshot)
    for node in net.nodes:
        node.leaves_out = lambda round: 6 <= round < 14
    net.run_to_round(7)
    newcomer = net.add(6, at=net.now + 0.1)
    net.run()
    assert newcomer.rounds()[-1] == 29
    assert snapshots
    local_models = [mix.own for node in net.nodes[:5] for mix in node.mixes.values() if 6 <= mix.round < 14]
    assert not any(torch.equal(vector, local_model) for vector in snapshots for local_model in local_models)


@pytest.mark.exhaustive
@pytest.mark.parametrize("overlap", [False, True])
def test_rejoining_peer_does_not_serve_local_model_in_secure_run(overlap: bool) -> None:
    """The peer trained that model in isolation while it was disconnected."""
    net = network(6, topology="complete", rounds=0, secure=True, overlap=overlap)
    for node in net.nodes:
        node.healing = "average"
    net.run_to_round(6)
    net.links.partition(net[0], silent=True)
    net.run(until=net.now + 30.0)
    net.links.heal()
    for state in ("joining", "running"):
        net.run(when=lambda state=state: net[0].core.state == state, until=net.now + 60.0)
        assert net[0].core.state == state
    rounds = net[0].core._components.lifecycle.rounds
    assert rounds is not None
    frozen_digest = rounds._context.prepared.frozen.digest
    rounds._snapshots.add_request("newcomer", rounds.round, frozen_digest)
    assert rounds._snapshots.serve_requests(rounds.round) == []


@pytest.mark.exhaustive
def test_secure_snapshot_averages_at_least_three_shares() -> None:
    """A round's starting model must not be served, because it is that average plus the peer's local training."""
    net = network(6, topology="complete", rounds=40, secure=True, overlap=True)
    snapshots: list[tuple[VirtualPeer, ModelOffer, Vector]] = []

    def record_snapshot(owner: VirtualPeer, receiver: VirtualPeer, offer: ModelOffer, vector: Vector) -> Vector:
        if offer.kind == "snapshot":
            snapshots.append((owner, offer, vector))
        return vector

    net.download_filters.append(record_snapshot)
    net.run_to_round(5)
    net.add(6, at=net.now + 0.1)
    net.run_to_round(14, *net.nodes[:6])
    net.kill(net[5])  # this pauses the sums, and a newcomer joins during the pause
    net.run_to_round(18, *net.nodes[:5])
    newcomer = net.add(7, at=net.now + 0.1)
    net.run()
    assert newcomer.rounds()[-1] == 39
    assert len(snapshots) >= 2
    for owner, offer, vector in snapshots:
        assert not any(torch.equal(train.vector, vector) for train in owner.trains.values())
        mixes = [mix for mix in owner.mixes.values() if mix.round < offer.round and mix.total is not None]
        averages = [(mix.own * mix.own_weight + mix.total[1], len(mix.parties)) for mix in mixes]
        share_counts = [count for average, count in averages if torch.allclose(average, vector, atol=1e-6)]
        assert share_counts
        assert max(share_counts) >= 3
