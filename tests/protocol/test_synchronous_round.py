import random
from collections import Counter
from collections.abc import Callable
from functools import partial
from itertools import pairwise

import msgspec
import numpy as np
import pytest
import torch
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from p2pfl.events import RoundFinished, RoundsSkipped, ShareReceived, Started, ViewTaken, Warned
from p2pfl.graphs.mixing import mixing_matrix
from p2pfl.graphs.named import build
from p2pfl.protocol.messages import Message, ModelOffer, ProgressUpdate, SnapshotRequest
from p2pfl.protocol.participant import Serve
from p2pfl.protocol.rounds.served_shares import MAX_ROUNDS_AHEAD
from p2pfl.vectors.layout import Vector
from tests.support.virtual import VirtualNetwork, network
from tests.support.virtual_peer import VirtualPeer

AXES = [[10.0, 0.0, 0.0], [0.0, 10.0, 0.0], [0.0, 0.0, 10.0]]  # one training step from 0 moves 3 along the axis


def three_peer_ring(**settings: int | float | str) -> VirtualNetwork:
    """Return a ring of three peers whose training targets lie on different axes."""
    net = VirtualNetwork(min_peers=3, **settings)
    for index in range(3):
        net.add(index, target=AXES[index])
    return net


def is_share_offer(sender: VirtualPeer, message: Message, round: int) -> bool:
    return isinstance(message, ModelOffer) and message.kind == "share" and message.round == round


def drop_offers(peer: VirtualPeer, *rounds: int) -> Callable[[VirtualPeer, VirtualPeer, Message], Message | None]:
    """Return a message filter that drops a peer's offers in the given rounds."""

    def alter(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message | None:
        return None if sender is peer and any(is_share_offer(sender, message, round) for round in rounds) else message

    return alter


def modify_offer(
    peer: VirtualPeer, round: int, **fields: object
) -> Callable[[VirtualPeer, VirtualPeer, Message], Message | None]:
    """Return a message filter that changes fields of a peer's offer in one round."""

    def alter(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message | None:
        if sender is peer and is_share_offer(sender, message, round):
            return msgspec.structs.replace(message, **fields)
        return message

    return alter


def wait_times(node: VirtualPeer) -> list[float]:
    return [round(event.wait_s, 1) for event in node.find_events(RoundFinished)]


def model_bytes(net: VirtualNetwork) -> list[bytes]:
    return [node.core.model.numpy().tobytes() for node in net.nodes if node.core.model is not None]


def test_three_peer_ring_averages_trained_models() -> None:
    net = three_peer_ring(rounds=1)
    net.run()
    for node in net.nodes:
        assert node.model_values() == [1.0, 1.0, 1.0]
        assert node.rounds() == [0]
        assert node.saves[1].tolist() == [1.0, 1.0, 1.0]
        [finished] = node.find_events(RoundFinished)
        assert (finished.steps, finished.neighbors, finished.missing, finished.reduced) == (10, 2, 0, False)
        assert finished.neighbor_distance == 18.0
        assert finished.train_s == 1.0
        assert node.done is not None
        assert node.done.error == ""


@pytest.mark.exhaustive
def test_result_is_bitwise_independent_of_latency() -> None:
    results, round_gaps = [], []
    for latency, seed in ((lambda rng: rng.expovariate(100), 1), (lambda rng: rng.expovariate(4), 99)):
        net = network(8, latency, seed, rounds=12, patience=1000.0)
        for node in net.nodes:
            node.train_s = lambda round: 0.05
        net.run()
        assert all(node.rounds() == list(range(12)) and not node.count_rejections() for node in net.nodes)
        results.append(model_bytes(net))
        round_gaps.append(net.max_round_gap)
    assert results[0] == results[1]
    assert max(round_gaps) >= 1  # the test is only meaningful if peers were in different rounds
    assert len(results[0]) == 8


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize(("spec", "peers"), [("ring", 7), ("torus", 9), ("star", 5), ("exponential", 8), ("chain", 4)])
def test_run_matches_dense_mixing_matrix_product(spec: str, peers: int) -> None:
    net = network(peers, lambda rng: rng.expovariate(10), 3, rounds=6, topology=spec, patience=1000.0)
    net.run()
    matrix = mixing_matrix(build(spec, peers))
    goal = np.stack([node.target.numpy() for node in net.nodes]).astype(np.float64)
    dense = np.zeros((peers, 3))
    for _ in range(6):
        dense = matrix @ (dense - 0.3 * (dense - goal))
    assert np.abs(dense - np.array([node.model_values() for node in net.nodes])).max() < 1e-6
    assert np.abs(dense).max() > 1


def test_ring_order_follows_seats_not_ids_or_arrival() -> None:
    net = VirtualNetwork(min_peers=4, rounds=1, network="seats")
    for index, seat in enumerate(["10", "9", "lab", "2"]):
        net.add(index, seat=seat)
    net.run()
    assert net[0].find_events(ViewTaken)[0].members == ("n3", "n1", "n0", "n2")
    assert net[0].mixes[0].parties == (net[1].peer, net[2].peer)


def test_missing_neighbor_weight_goes_to_self() -> None:
    net = three_peer_ring(rounds=1)
    net.links.alter.append(drop_offers(net[2], 0))
    net.run()
    assert net[0].model_values() == [2.0, 1.0, 0.0]
    assert net[1].model_values() == [1.0, 2.0, 0.0]
    assert net[2].model_values() == [1.0, 1.0, 1.0]
    assert net[0].mixes[0].own_weight == pytest.approx(2 / 3, abs=1e-15)
    assert net[0].count_rejections() == {(0, net[2].peer, "missing"): 1}
    assert net[0].find_events(RoundFinished)[0].missing == 1


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("typical_s", "slow_s", "expected_wait_s"), [(1.0, 50.0, 2.1), (10.0, 500.0, 20.1), (0.1, 50.0, 1.9)]
)
def test_deadline_follows_median_neighbor_training_time(
    typical_s: float, slow_s: float, expected_wait_s: float
) -> None:
    net = three_peer_ring(rounds=1)
    for node, seconds in zip(net.nodes, (typical_s, typical_s, slow_s), strict=True):
        node.train_s = lambda round, seconds=seconds: seconds
    net.run()
    # The deadline is 3 times the median, and at least 2 s. The wait excludes local training.
    assert wait_times(net[0]) == [expected_wait_s]
    assert net[0].count_rejections()[0, net[2].peer, "missing"] == 1


@pytest.mark.exhaustive
def test_uniformly_slow_neighbors_are_awaited_until_max_wait() -> None:
    net = three_peer_ring(rounds=1, max_wait_s=60.0)
    net[1].train_s = net[2].train_s = lambda round: 500.0
    net.run()
    assert wait_times(net[0]) == [59.0]


def test_peer_that_misses_twice_is_not_awaited_until_it_is_on_time() -> None:
    net = three_peer_ring(rounds=8)
    net[2].train_s = lambda round: 0.5
    net.links.alter.append(drop_offers(net[2], 0, 1, 2, 3, 5))
    # Also drop its progress updates, because reporting a later round would end the wait.
    net.links.alter.append(
        lambda sender, _, message: None if sender is net[2] and isinstance(message, ProgressUpdate) else message
    )
    net.run()
    # In round 5, the wait ends when the peer offers its share of round 6.
    assert [seconds > 0.5 for seconds in wait_times(net[0])] == [True, True, False, False, False, True, False, False]
    received = [event.round for event in net[0].find_events(ShareReceived) if event.other == net[2].peer]
    assert received == [4, 6, 7]
    assert [round for round, peer, reason in net[0].count_rejections() if reason == "missing"] == [0, 1, 2, 3, 5]


@pytest.mark.exhaustive
def test_slow_peer_skips_rounds_reduces_steps_and_is_averaged() -> None:
    net = three_peer_ring(rounds=30)
    net[2].train_s = lambda round: 8.0
    net.run()
    slow = net[2]
    assert [event.after for event in slow.find_events(RoundsSkipped)] == [0]
    assert slow.rounds() == [0, *range(slow.rounds()[1], 30)]
    assert slow.rounds()[1] >= 2
    assert {(event.steps, event.reduced) for event in slow.find_events(RoundFinished)[1:]} == {(1, True)}
    received_rounds = [event.round for event in net[0].find_events(ShareReceived) if event.other == slow.peer]
    assert received_rounds[-15:] == list(range(15, 30))
    assert net[0].rounds() == list(range(30))
    assert not any(event.reduced for event in net[0].find_events(RoundFinished))


@pytest.mark.slow
def test_slightly_slower_peer_catches_up_after_one_slow_round() -> None:
    net = three_peer_ring(rounds=30)
    net[2].train_s = lambda round: 10.0 if round == 0 else 1.2
    net.run()
    received_rounds = [event.round for event in net[0].find_events(ShareReceived) if event.other == net[2].peer]
    assert received_rounds[-20:] == list(range(10, 30))
    assert not any(event.reduced for event in net[2].find_events(RoundFinished) if event.round >= 10)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("spec", "fast"), [("ring", 3), ("star", 0), ("chain", 1), ("one-peer-exponential", 3)])
def test_one_fast_peer_does_not_reduce_steps_of_others(spec: str, fast: int) -> None:
    net = network(6, rounds=12, topology=spec)
    for node in net.nodes:
        node.train_s = lambda round: 4.0
    net[fast].train_s = lambda round: 0.2
    net.run()
    # In the first rounds, the fast peer cannot know yet that its neighbors are slower.
    assert not [
        (node.name, e.round) for node in net.nodes for e in node.find_events(RoundFinished) if e.reduced and e.round > 3
    ]


@pytest.mark.exhaustive
def test_typical_training_time_is_forgotten_when_peer_leaves() -> None:
    net = network(3, rounds=60)
    net[1].train_s = net[2].train_s = lambda round: 10.0
    net.run_to_round(8)
    net.stop(net[2])
    net.run()
    assert sum(event.reduced for event in net[1].find_events(RoundFinished)) > 45


@pytest.mark.slow
def test_leaving_peer_causes_no_correction_warning() -> None:
    net = network(6, rounds=12, balanced=True)
    net.run_to_round(4)
    net.stop(net[2])
    net.run()
    assert not [
        event.text for node in net.nodes for event in node.find_events(Warned) if "correction terms" in event.text
    ]


@pytest.mark.exhaustive
def test_two_slow_ring_neighbors_keep_pace_and_are_averaged() -> None:
    net = network(8, rounds=60)  # the slow peers lose about 20 s before adapting, then regain 0.5 s per round
    net[3].train_s = net[4].train_s = lambda round: 10.0
    net.run()
    for slow, neighbor in ((3, 2), (4, 5)):
        received_rounds = [
            event.round for event in net[neighbor].find_events(ShareReceived) if event.other == net[slow].peer
        ]
        assert received_rounds[-10:] == list(range(50, 60))
    assert not any(e.reduced for node in (*net.nodes[:3], *net.nodes[5:]) for e in node.find_events(RoundFinished))


MISMATCHES: dict[str, dict[str, object]] = {
    "wrong size": {"bytes": 101},
    "schema mismatch": {"layout": "other"},
    "recipe mismatch": {"recipe": "other"},
    "view mismatch": {"view": "0" * 16},
    "other masks": {"masked": b"m" * 16},
    "gone": {"token": "nowhere.at all"},
}


@pytest.fixture(scope="module")
def models_without_share() -> list[list[float]]:
    """Return the models of the first two peers in a run that loses the third peer's share of round 1."""
    net = three_peer_ring(rounds=3)
    net.links.alter.append(drop_offers(net[2], 1))
    net.run()
    assert net[0].count_rejections() == {(1, net[2].peer, "missing"): 1}
    return [node.saves[round].tolist() for node in net.nodes[:2] for round in (1, 2, 3)]


def assert_rejected_without_effect(net: VirtualNetwork, reason: str, models_without_share: list[list[float]]) -> None:
    net.run()
    for node in net.nodes[:2]:
        assert node.count_rejections() == {(1, net[2].peer, reason): 1}
    assert net[2].count_rejections() == Counter()
    assert wait_times(net[0]) == [0.0, 0.0, 0.0]  # a rejected share is not awaited
    assert [node.saves[round].tolist() for node in net.nodes[:2] for round in (1, 2, 3)] == models_without_share


@pytest.mark.slow
@pytest.mark.parametrize("reason", MISMATCHES)
def test_mismatched_share_is_rejected_without_effect(reason: str, models_without_share: list[list[float]]) -> None:
    net = three_peer_ring(rounds=3)
    net.links.alter.append(modify_offer(net[2], 1, **MISMATCHES[reason]))
    assert_rejected_without_effect(net, reason, models_without_share)


@pytest.mark.parametrize("value", [float("nan"), float("inf")])
def test_non_finite_share_is_rejected_without_effect(value: float, models_without_share: list[list[float]]) -> None:
    def poison(owner: VirtualPeer, fetcher: VirtualPeer, offer: ModelOffer, vector: Vector) -> Vector | str:
        return torch.tensor([0.0, value, 0.0]) if owner is net[2] and offer.round == 1 else vector

    net = three_peer_ring(rounds=3)
    net.download_filters.append(poison)
    assert_rejected_without_effect(net, "not finite", models_without_share)


@pytest.mark.slow
def test_interrupted_fetch_is_tried_three_times(models_without_share: list[list[float]]) -> None:
    tries: Counter[str] = Counter()

    def cut(owner: VirtualPeer, fetcher: VirtualPeer, offer: ModelOffer, vector: Vector) -> Vector | str:
        if owner is net[2] and offer.round == 1:
            tries[fetcher.name] += 1
            return "broken off"
        return vector

    net = three_peer_ring(rounds=3)
    net.download_filters.append(cut)
    assert_rejected_without_effect(net, "broken off", models_without_share)
    assert tries == {"n0": 3, "n1": 3}


def test_single_interrupted_fetch_does_not_affect_result() -> None:
    cuts = ["broken off"]
    net = three_peer_ring(rounds=1)
    net.download_filters.append(lambda owner, fetcher, offer, vector: cuts.pop() if cuts else vector)
    net.run()
    assert [node.model_values() for node in net.nodes] == [[1.0, 1.0, 1.0]] * 3
    assert not cuts


def record_offers(net: VirtualNetwork) -> dict[tuple[str, int], ModelOffer]:
    """Return a dict of offers by sender name and round, which is filled while the network runs."""
    offers: dict[tuple[str, int], ModelOffer] = {}

    def record(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message | None:
        if isinstance(message, ModelOffer) and message.kind == "share":
            offers[sender.name, message.round] = message
        return message

    net.links.alter.append(record)
    return offers


def test_late_share_is_rejected_once_without_effect() -> None:
    net, reference = three_peer_ring(rounds=4), three_peer_ring(rounds=4)
    offers = record_offers(net)
    net.run_to_round(2)
    net.links.inject(net[2], net[0], offers["n2", 1])  # already mixed, and resent on every new connection
    net.links.inject(net[2], net[0], msgspec.structs.replace(offers["n2", 1], token="other"))
    net.run()
    reference.run()
    assert net[0].count_rejections() == {(1, net[2].peer, "late"): 1}
    assert model_bytes(net) == model_bytes(reference)


@pytest.mark.slow
def test_repeated_offer_is_not_counted_as_second_share() -> None:
    net, reference = three_peer_ring(rounds=3), three_peer_ring(rounds=3)

    def twice(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message | None:
        if sender is net[2] and is_share_offer(sender, message, 1):
            net.links.alter.remove(twice)
            net.links.inject(sender, receiver, message)
            net.links.alter.append(twice)
        return message

    net.links.alter.append(twice)
    net.run()
    reference.run()
    assert net[0].count_rejections() == Counter()
    assert len([e for e in net[0].find_events(ShareReceived) if e.round == 1]) == 2
    assert model_bytes(net) == model_bytes(reference)


def test_second_share_in_round_is_rejected_and_first_is_used() -> None:
    net, reference = three_peer_ring(rounds=3), three_peer_ring(rounds=3)

    def inject_second_offer(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message | None:
        if sender is net[2] and receiver is net[0] and is_share_offer(sender, message, 1):
            net.links.alter.remove(inject_second_offer)
            other = msgspec.structs.replace(message, token="b")
            net.at(net.now + 0.005, lambda: net.links.inject(sender, receiver, other))
        return message

    net.links.alter.append(inject_second_offer)
    net[2].train_s = lambda round: 0.5
    net.run()
    reference.run()
    assert net[0].count_rejections() == {(1, net[2].peer, "second share"): 1}
    assert model_bytes(net) == model_bytes(reference)


@pytest.mark.slow
@pytest.mark.parametrize("ahead", [0, 1])
def test_share_from_non_neighbor_is_rejected(ahead: int) -> None:
    net, reference = network(5, rounds=4), network(5, rounds=4)
    offers = record_offers(net)
    net.run_to_round(2)
    foreign = msgspec.structs.replace(offers["n2", 1], round=2 + ahead, token="x")
    net.links.inject(net[2], net[0], foreign)
    net.run()
    reference.run()
    assert net[0].count_rejections() == {(2 + ahead, net[2].peer, "foreign"): 1}
    assert model_bytes(net) == model_bytes(reference)


def test_early_share_is_held_until_its_round() -> None:
    net = three_peer_ring(rounds=3)
    for node, seconds in zip(net.nodes, (0.1, 0.1, 1.0), strict=True):
        node.train_s = lambda round, seconds=seconds: seconds
    net[0].bodies["1.instance0"] = Serve("1.instance0", torch.tensor([9.0, 9.0, 9.0]))

    def ahead(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message | None:
        if sender is net[0] and receiver is net[2] and is_share_offer(sender, message, 0):
            net.links.alter.clear()
            net.links.inject(net[0], net[2], msgspec.structs.replace(message, round=1, token="1.instance0"))
            net.links.alter.append(drop_offers(net[0], 1))
        return message

    net.links.alter.append(ahead)
    net.run_to_round(2, net[2])
    assert net[2].mixes[0].parties == (net[0].peer, net[1].peer)
    assert net[2].mixes[1].parties == (net[0].peer, net[1].peer)
    assert net[2].count_rejections() == Counter()


@pytest.mark.slow
def test_stored_offers_for_far_future_rounds_are_bounded() -> None:
    net = three_peer_ring(rounds=30)
    offers = record_offers(net)
    net.run_to_round(1)
    for number in (*range(2, 8), *range(1000, 1050)):
        net.links.inject(net[2], net[0], msgspec.structs.replace(offers["n2", 0], round=number, token=f"{number}.x"))
    net.run(until=net.now + 0.1)
    rounds = net[0].core._components.lifecycle.rounds
    assert [offer.round for _, offer in rounds._incoming.early_offers.items()] == [4, 5, 6, 7]
    assert rounds._known_rounds.claimed_round(net[2].peer) == 1049
    net.links.inject(net[2], net[0], ProgressUpdate(1))
    net.run(until=net.now + 0.1)
    assert rounds._known_rounds.claimed_round(net[2].peer) == 1  # the latest report overrides earlier claims
    net.run()
    assert net[0].rounds()[-5:] == list(range(25, 30))


@pytest.mark.slow
def test_state_reported_by_peer_is_discarded_when_it_leaves() -> None:
    net = three_peer_ring(rounds=30)
    offers = record_offers(net)
    net.run_to_round(2)
    leaver = net[2].peer
    net.links.inject(net[2], net[0], msgspec.structs.replace(offers["n2", 1], round=7, token="7.x"))
    net.links.inject(net[2], net[0], SnapshotRequest(1 << 40))
    net.run(until=net.now + 0.1)
    core, rounds = net[0].core, net[0].core._components.lifecycle.rounds
    per_peer_state = (
        rounds._known_rounds._reported,
        rounds._known_rounds._offered_ahead,
        dict(rounds._incoming.early_offers.items()),
        rounds._snapshots.requests,
        core._components.progress._round_by_peer,
    )
    assert [leaver in state for state in per_peer_state] == [True] * 5
    net.stop(net[2])
    net.run(until=net.now + 1.0)
    per_peer_state = (
        rounds._known_rounds._reported,
        rounds._known_rounds._offered_ahead,
        dict(rounds._incoming.early_offers.items()),
        rounds._snapshots.requests,
        core._components.progress._round_by_peer,
    )
    assert [leaver in state for state in per_peer_state] == [False] * 5


@pytest.mark.slow
def test_offer_from_non_member_is_not_stored() -> None:
    net = three_peer_ring(rounds=12)
    offers = record_offers(net)
    net.run_to_round(2)
    observer = net.add(3, at=net.now, layout="other")
    net.run(until=net.now + 1.0)
    assert observer.core.state == "observer"
    net.links.inject(observer, net[0], msgspec.structs.replace(offers["n2", 1], round=5, token="5.x"))
    net.run(until=net.now + 0.1)
    assert observer.peer not in dict(net[0].core._components.lifecycle.rounds._incoming.early_offers.items())
    assert net[0].count_rejections() == {(5, observer.peer, "foreign"): 1}


def test_single_peer_trains_with_self_weight_one() -> None:
    net = network(1, rounds=2)
    net.run()
    assert net[0].mixes[0].own_weight == 1.0
    assert net[0].rounds() == [0, 1]


@pytest.mark.slow
def test_served_shares_are_dropped_after_two_rounds() -> None:
    net = network(4, rounds=10)
    net.run()
    for number, node in enumerate(net.nodes):
        assert node.max_bodies <= 3
        assert set(node.bodies) <= {f"{round}.instance{number}" for round in (9, 10)}


@pytest.mark.exhaustive
@settings(max_examples=40, deadline=None, phases=(Phase.explicit, Phase.generate))
@given(data=st.data())
def test_run_finishes_under_any_delivery_order_and_faults(data: st.DataObject) -> None:
    seed = data.draw(st.integers(0, 1 << 30))
    peers = data.draw(st.integers(2, 6))
    rounds = data.draw(st.integers(1, 8))
    mean = data.draw(st.sampled_from([0.001, 0.05, 0.5, 2.0]))
    rng = random.Random(seed)
    spec = data.draw(st.sampled_from(["ring", "one-way-ring", "matchings", "strides", "blinking", "epidemic-local"]))
    net = network(peers, lambda r: r.expovariate(1 / mean), seed, 300.0, rounds=rounds, min_peers=2, topology=spec)
    for node in net.nodes:
        node.train_s = partial(lambda generator, round: generator.expovariate(1.0), random.Random(rng.random()))
    if data.draw(st.booleans()):
        net.add(peers, at=rng.uniform(0, 20), asked={}, wait_s=300.0)
    for _ in range(data.draw(st.integers(0, 2))):
        fault = data.draw(st.sampled_from(["kill", "mute", "stop", "cut"]))
        node = net[data.draw(st.integers(0, peers - 1))]
        when = rng.uniform(0, 20)
        if fault == "kill":
            net.at(when, lambda node=node: net.kill(node))
        elif fault == "mute":
            net.at(when, lambda node=node: net.kill(node, silent=True))
        elif fault == "stop":
            net.at(when, lambda node=node: net.stop(node))
        else:
            net.at(when, lambda node=node: net.links.partition(node))
            net.at(when + rng.uniform(0, 10), net.links.heal)
    net.run(until=5000.0)
    for node in net.nodes:
        if len(node.find_events(Started)) <= 1:  # a partitioned peer may rejoin at a round that it has already run
            assert all(a < b for a, b in pairwise(node.rounds()))
        assert node.max_bodies <= MAX_ROUNDS_AHEAD + 2  # plus the snapshots of two rounds
        for mix in node.mixes.values():
            assert abs(mix.own_weight + sum(weight for weight, _ in mix.received) - 1) < 1e-12
        if node.core._components.lifecycle.rounds is not None:
            early = node.core._components.lifecycle.rounds._incoming.early_offers
            assert all(count <= MAX_ROUNDS_AHEAD for count in Counter(peer for peer, _ in early.items()).values())
    assert not net.living, [(node.name, node.core.state, node.core.round) for node in net.living]
