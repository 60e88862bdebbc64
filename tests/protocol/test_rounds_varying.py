"""Tests for time-varying and directed topologies, using complete networks in virtual time."""

import random
from contextlib import suppress
from functools import partial

import msgspec
import numpy as np
import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from p2pfl.errors import TopologyError
from p2pfl.events import RoundFinished, RoundsSkipped, ViewTaken, Warned
from p2pfl.graphs.mixing import mixing_matrix
from p2pfl.protocol.messages import Message, ModelOffer, ProgressUpdate
from p2pfl.protocol.rounds.served_shares import MAX_ROUNDS_AHEAD
from p2pfl.types import Setting
from tests.support.messages import mentions
from tests.support.virtual import VirtualNetwork, network
from tests.support.virtual_peer import VirtualPeer
from tests.support.virtual_topologies import TEST_TOPOLOGIES, get_schedule

SCHEDULES = (
    "one-peer-exponential",
    "one-peer-hypercube",
    "base",
    "base:k=2",
    "random-matching",
    "epidemic-oracle",
    "epidemic-local",
    "equi-dynamic",
    "moshpit",
    "exponential",
)
ALL_SCHEDULES = [*(spec for spec in TEST_TOPOLOGIES if spec != "pairs"), *SCHEDULES]
SAMPLE_SCHEDULES = ["one-way-ring", "matchings", "one-peer-exponential", "base", "epidemic-local", "moshpit"]


def dense_reference(spec: str, net: VirtualNetwork, rounds: int) -> np.ndarray:
    """Return the reference models, computed as X ← W_t (X − 0.3 (X − goal)) in float64."""
    goal = np.stack([node.target.numpy() for node in net.nodes]).astype(np.float64)
    models = np.zeros_like(goal)
    schedule = get_schedule(spec, len(net.nodes))
    for round in range(rounds):
        models = mixing_matrix(schedule.at(round)) @ (models - 0.3 * (models - goal))
    return models


def randomize_training_times(net: VirtualNetwork, seed: int, mean_s: float = 1.0) -> None:
    """Give every round of training a random duration."""
    seeds = random.Random(seed)
    for node in net.nodes:
        node.train_s = partial(lambda rng, round: rng.expovariate(1 / mean_s), random.Random(seeds.random()))


def started_network(spec: str, peers: int, latency_s: float, seed: int, **extra_settings: Setting) -> VirtualNetwork:
    """Return a network in its first round, in which all further message delays and training times are random."""
    startup_latency_s = [0.01]
    net = network(
        peers,
        lambda rng: startup_latency_s[0] if startup_latency_s else rng.expovariate(1 / latency_s),
        seed,
        topology=spec,
        **extra_settings,
    )
    randomize_training_times(net, seed)
    net.run(when=lambda: all(node.core.state == "running" for node in net.nodes))
    startup_latency_s.clear()
    return net


def network_sizes(spec: str) -> tuple[int, ...]:
    """Return the network sizes with which to test a schedule."""
    return (2, 4, 8) if spec == "one-peer-hypercube" else tuple(range(2, 10))


@pytest.mark.parametrize("spec", ALL_SCHEDULES)
def test_tested_sizes_are_those_that_schedule_supports(spec: str) -> None:
    supported = []
    for peers in range(2, 10):
        with suppress(TopologyError):
            get_schedule(spec, peers)
            supported.append(peers)
    assert tuple(supported) == network_sizes(spec)


@pytest.mark.exhaustive
@settings(max_examples=80, deadline=None, phases=(Phase.explicit, Phase.generate))
@given(
    st.sampled_from([(spec, peers) for spec in ALL_SCHEDULES for peers in network_sizes(spec)]),
    st.integers(0, 1 << 30),
    st.sampled_from([0.001, 0.02, 0.1]),  # mean one-way latency; at 1 s or more, live peers are declared dead
    st.integers(1, 14),
)
def test_run_matches_dense_matrix_product_under_random_delays(
    case: tuple[str, int], seed: int, latency_s: float, rounds: int
) -> None:
    spec, peers = case
    net = started_network(spec, peers, latency_s, seed, rounds=rounds, patience=1e6, max_wait_s=1e6)
    net.run()
    schedule = get_schedule(spec, peers)
    for position, node in enumerate(net.nodes):
        assert node.rounds() == list(range(rounds))
        assert node.count_rejections() == {}
        expected = [len(schedule.at(round).sources(position)) for round in range(rounds)]
        assert [len(node.mixes[round].parties) for round in range(rounds)] == expected
        assert node.max_bodies <= MAX_ROUNDS_AHEAD
        assert node.done is not None
        assert node.done.error == ""
    assert (
        np.abs(dense_reference(spec, net, rounds) - np.array([node.model_values() for node in net.nodes])).max() < 1e-5
    )


@pytest.mark.exhaustive
@pytest.mark.parametrize(("spec", "peers"), [(spec, 5 if 5 in network_sizes(spec) else 8) for spec in ALL_SCHEDULES])
def test_stored_shares_stay_bounded_with_stalled_peer(spec: str, peers: int) -> None:
    net = network(peers, rounds=12, topology=spec, patience=1e6, max_wait_s=1e6)
    net[2].train_s = lambda round: 60.0 if round == 3 else 1.0
    ahead = [0]

    def track_lead(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message:
        ahead[0] = max(ahead[0], max(node.core.round for node in net.nodes) - net[2].core.round)
        return message

    net.links.alter.append(track_lead)
    net.run()
    assert all(node.rounds() == list(range(12)) and node.count_rejections() == {} for node in net.nodes)
    assert max(node.max_bodies for node in net.nodes) <= MAX_ROUNDS_AHEAD
    assert ahead[0] <= 2 * MAX_ROUNDS_AHEAD


@pytest.mark.exhaustive
def test_peer_runs_ahead_of_receiver_only_as_far_as_it_stores_shares() -> None:
    net = network(9, rounds=20, topology="one-way-ring", patience=1e6, max_wait_s=1e6)
    net[4].train_s = lambda round: 100.0 if round == 2 else 1.0
    net.run(until=50.0)
    # The stalled peer's successor lacks a share for round 2. Each later peer gets one round further, but at most 4
    # rounds ahead of its receiver.
    assert [node.core.round for node in net.nodes] == [6, 7, 8, 6, 2, 2, 3, 4, 5]
    assert net[3].core._components.lifecycle.rounds._current.phase == "waiting"
    assert net[3].max_bodies == MAX_ROUNDS_AHEAD
    net.run()
    assert all(node.rounds() == list(range(20)) and node.count_rejections() == {} for node in net.nodes)


@pytest.mark.slow
def test_unmatched_peer_trains_locally_and_continues() -> None:
    net = network(3, rounds=8, topology="matchings")
    net.run()
    unmatched = [(node.name, round) for node in net.nodes for round in range(8) if not node.mixes[round].parties]
    assert len(unmatched) == 8
    for node in net.nodes:
        assert node.rounds() == list(range(8))
        finished = {event.round: event for event in node.find_events(RoundFinished)}
        for name, round in unmatched:
            if name == node.name:
                assert (finished[round].neighbors, finished[round].missing) == (0, 0)
                assert node.mixes[round].own_weight == 1.0


@pytest.mark.slow
def test_peers_without_neighbors_stay_synchronized() -> None:
    net = network(4, rounds=14, topology="blinking", patience=1e6, max_wait_s=1e6)
    net[1].train_s = lambda round: 10.0
    net.run(until=30.0)
    # Each peer paces itself by the next peer in seat order.
    assert [node.core.round for node in net.nodes] == [6, 2, 7, 7]
    net.run()
    assert all(node.rounds() == list(range(14)) and node.count_rejections() == {} for node in net.nodes)


@pytest.mark.slow
def test_view_event_names_schedule() -> None:
    net = network(4, rounds=5, topology="matchings")
    net.run()
    assert [[view.topology for view in node.find_events(ViewTaken)] for node in net.nodes] == [["matchings"]] * 4


@pytest.mark.exhaustive
@pytest.mark.parametrize("silent", [False, True])
@pytest.mark.parametrize("spec", SAMPLE_SCHEDULES)
def test_killed_peer_delays_others_only_briefly(spec: str, silent: bool) -> None:
    net = network(5, rounds=40, topology=spec)
    net.run_to_round(3)
    net.run(until=net.now + 0.5)
    net.kill(net[2], silent=silent)
    net.run()
    for node in net.nodes:
        if node is not net[2]:
            assert node.rounds() == list(range(40))
            assert node.find_events(ViewTaken)[-1].members == ("n0", "n1", "n3", "n4")
            assert {reason for _, _, reason in node.count_rejections()} <= {
                "missing",
                "broken off",
                "late",
                "view mismatch",
            }
            assert max(round for round, _, _ in [*node.count_rejections(), (0, "", "")]) < 30
            assert node.max_bodies <= MAX_ROUNDS_AHEAD


@pytest.mark.exhaustive
@pytest.mark.parametrize("spec", SAMPLE_SCHEDULES)
def test_slow_peer_trains_less_and_others_keep_their_round_rate(spec: str) -> None:
    net, even = (network(5, rounds=60, topology=spec) for _ in range(2))
    net[2].train_s = lambda round: 12.0
    net.run()
    even.run()
    assert net.now < 3 * even.now + 60
    slow = net[2].find_events(RoundFinished)[-10:]
    assert {event.reduced for event in slow} == {True}
    late = [node.count_rejections() for node in net.nodes if node is not net[2]]
    assert sum(count for rejections in late for (round, _, _), count in rejections.items() if round >= 40) <= 6
    for node in net.nodes:
        assert node.rounds()[-1] == 59
        assert node.max_bodies <= MAX_ROUNDS_AHEAD
        if node is not net[2]:  # a peer that initially waited for the slow one also skips a few rounds
            assert len(node.rounds()) >= 44
            assert node.rounds()[-20:] == list(range(40, 60))


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("spec", SAMPLE_SCHEDULES)
def test_newcomer_joins_in_later_round_without_missed_shares(spec: str) -> None:
    net = network(4, rounds=20, topology=spec)
    net.run_to_round(5)
    late = net.add(4, at=net.now, asked={})
    net.run()
    first = late.find_events(ViewTaken)[0].round
    assert late.rounds() == list(range(first, 20))
    assert first <= 5 + MAX_ROUNDS_AHEAD + 3
    for node in net.nodes[:4]:
        assert node.rounds() == list(range(20))
        assert node.find_events(ViewTaken)[-1].members == ("n0", "n1", "n2", "n3", "n4")
    assert all(node.count_rejections() == {} for node in net.nodes)


@pytest.mark.exhaustive
@pytest.mark.parametrize("spec", SAMPLE_SCHEDULES)
def test_suspended_peer_catches_up(spec: str) -> None:
    net = network(6, rounds=80, topology=spec, max_wait_s=20.0)
    net[2].train_s = lambda round: 60.0 if round == 5 else 1.0
    net.run()
    assert [event.after for event in net[2].find_events(RoundsSkipped)][:1] != []
    assert net[2].find_events(RoundsSkipped)[-1].next < 79
    for node in net.nodes:
        assert node.rounds()[-20:] == list(range(60, 80))
        assert node.max_bodies <= MAX_ROUNDS_AHEAD
        assert sum(event.reduced for event in node.find_events(RoundFinished)[-20:]) <= 2
        # Neighbors that stopped waiting for the peer wait again after it has been only slightly late for each.
        assert all(reason in ("missing", "late") for round, _, reason in node.count_rejections() if round >= 60)
    assert sum(event.missing for node in net.nodes for event in node.find_events(RoundFinished)[-20:]) <= 5


def falsify_round(
    attacker: VirtualPeer, round: int, interval_s: tuple[float, float], net: VirtualNetwork, kind: type[Message]
) -> None:
    """Replace the round in all of a peer's messages of one type during the interval `interval_s`."""

    def alter(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message | None:
        if sender is attacker and isinstance(message, kind) and interval_s[0] < net.now < interval_s[1]:
            falsified_count[0] += 1
            return msgspec.structs.replace(message, round=round)
        return message

    falsified_count = [0]
    net.links.alter.append(alter)


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", [ProgressUpdate, ModelOffer])
@pytest.mark.parametrize(
    ("spec", "peers", "attacker"),
    [
        ("one-way-ring", 9, 4),
        ("chain", 5, 1),
        ("ring", 2, 1),
        ("random-matching", 2, 1),
        ("one-peer-exponential", 6, 4),
    ],
)
def test_false_round_claim_costs_only_few_rounds(spec: str, peers: int, attacker: int, kind: type[Message]) -> None:
    net = network(peers, rounds=120, topology=spec)
    falsify_round(net[attacker], 10**6, (20.0, 21.5), net, kind)
    net.run()
    for node in net.nodes:
        assert node.core.round == 120
        assert node.rounds()[-1] == 119
        assert len(node.rounds()) >= 80
        assert node.rounds()[-40:] == list(range(80, 120))
        assert all(
            event.next - event.after <= max(peers, 2 * MAX_ROUNDS_AHEAD) for event in node.find_events(RoundsSkipped)
        )


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(("spec", "peers", "attacker"), [("ring", 2, 1), ("chain", 3, 1), ("star", 5, 0)])
def test_false_progress_updates_from_sole_neighbor_cost_no_rounds(spec: str, peers: int, attacker: int) -> None:
    net = network(peers, rounds=40, topology=spec)
    falsify_round(net[attacker], 1 << 40, (3.0, 1e9), net, ProgressUpdate)
    net.run()
    assert [node.rounds() for node in net.nodes] == [list(range(40))] * peers


@pytest.mark.exhaustive
@pytest.mark.parametrize(("spec", "peers", "attacker"), [("ring", 2, 1), ("chain", 3, 1), ("star", 5, 0)])
def test_one_false_offer_does_not_make_false_progress_trusted(spec: str, peers: int, attacker: int) -> None:
    net = network(peers, rounds=40, topology=spec)
    falsify_round(net[attacker], 1 << 40, (3.0, 1e9), net, ProgressUpdate)
    falsify_round(net[attacker], 1 << 40, (5.0, 6.5), net, ModelOffer)
    net.run()
    assert all(len(node.rounds()) >= 30 for node in net.nodes)


@pytest.mark.exhaustive
@pytest.mark.parametrize("peers", [2, 3])
def test_lagging_peer_catches_up_with_honest_sole_neighbor(peers: int) -> None:
    net = network(peers, rounds=150, topology="chain", max_wait_s=20.0)
    net[0].train_s = lambda round: 60.0 if round == 5 else 1.0
    net.run()
    skipped = net[0].find_events(RoundsSkipped)
    assert skipped[0].after == 5
    assert len(skipped) <= 8
    assert net[0].rounds()[-40:] == list(range(110, 150))
    assert net[1].rounds() == list(range(150))


@pytest.mark.slow
def test_unsupported_member_count_falls_back_to_ring_with_warning() -> None:
    net = network(4, rounds=12, topology="pairs")
    net.run_to_round(3)
    net.add(4, at=net.now, asked={})
    net.run()
    for node in net.nodes:
        assert node.find_events(ViewTaken)[-1].topology == "ring"
        (message,) = [warned.text for warned in node.find_events(Warned)]
        assert mentions(message, "even number", "5 peers", "ring")
        assert node.count_rejections() == {}


@pytest.mark.exhaustive
@pytest.mark.parametrize("spec", ["matchings", "one-peer-exponential"])
def test_partitioned_group_that_got_ahead_waits_and_rejoins(spec: str) -> None:
    net = network(6, rounds=0, topology=spec)
    net.run_to_round(3)
    net[4].train_s = net[5].train_s = lambda round: 0.2  # the smaller group gets ahead and must wait for the rest
    net.links.partition(net[4], net[5])
    net.run(until=net.now + 40.0)
    ahead = [node.core.round for node in net.nodes[4:]]
    assert min(ahead) > max(node.core.round for node in net.nodes[:4]) + 10
    net.links.heal()
    net.run(until=net.now + 20.0)
    assert [node.core.state for node in net.nodes[4:]] == ["joining"] * 2
    net.run(until=net.now + 300.0)
    assert {node.find_events(ViewTaken)[-1].members for node in net.nodes} == {("n0", "n1", "n2", "n3", "n4", "n5")}
    last = min(node.core.round for node in net.nodes)
    assert last > max(ahead) + 20
    for node in net.nodes:
        assert node.rounds() == sorted(set(node.rounds()))  # no round is repeated or out of order
        assert all(round < last - 10 for round, _, _ in node.count_rejections())
        assert node.max_bodies <= MAX_ROUNDS_AHEAD + 2  # plus the snapshots of two rounds
