"""Tests for peer cores on a virtual network: joining, leaving and finishing a run."""

import random
from collections import Counter

import pytest
import torch
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st

from p2pfl.events import Finished, PeerGone, RoundFinished, Started, StateChanged, ViewTaken, Warned
from p2pfl.protocol.messages import (
    Goodbye,
    Hello,
    Join,
    MemberRecord,
    MembershipUpdate,
    Message,
    ModelOffer,
    ProgressUpdate,
    RejectionNotice,
    RunDescriptor,
    Start,
)
from p2pfl.protocol.participant import LinkOpened, MessageReceived, Send
from p2pfl.vectors.layout import Vector
from tests.support.cores import found_event, member_record, received_event, view_digests
from tests.support.messages import mentions
from tests.support.virtual import network
from tests.support.virtual_peer import VirtualPeer, fingerprint

# Joining and leaving


@pytest.mark.system
@pytest.mark.parametrize("silent", [False, True])
def test_ring_shrinks_after_peer_is_killed_mid_round(silent: bool) -> None:
    net = network(5, rounds=30)
    net.run_to_round(3)
    net.run(until=net.now + 0.5)
    net.kill(net[2], silent=silent)
    net.run(until=net.now + 20.0)
    survivors = net.living
    assert len(survivors) == 4
    assert len(view_digests(net)) == 1
    views = {(view.round, view.members) for node in survivors for view in node.find_events(ViewTaken)[1:]}
    [(round, members)] = views  # all survivors switch views in the same, announced, later round
    assert members == ("n0", "n1", "n3", "n4")
    assert round > 4
    assert [gone.reason for node in survivors for gone in node.find_events(PeerGone)] == ["dead"] * 4
    assert net[1].mixes[round].parties == (net[0].peer, net[3].peer)
    net.run()
    for node in survivors:
        assert node.rounds() == list(range(30))
        assert {reason for _, _, reason in node.count_rejections()} <= {"missing", "broken off", "late"}


def test_joiner_starts_from_snapshot_and_no_peer_repeats_rounds() -> None:
    net = network(3, rounds=15)
    net.run_to_round(5)
    late = net.add(3, at=net.now, asked={})
    net.run()
    first = late.find_events(Started)[0].round
    assert first in (7, 8)
    assert late.rounds() == list(range(first, 15))
    assert late.trains[first].vector.tolist() in [node.saves[first].tolist() for node in net.nodes[:3]]
    for node in net.nodes[:3]:
        assert node.rounds() == list(range(15))
        [view] = node.find_events(ViewTaken)[1:]
        assert (view.round, view.members) == (first, ("n0", "n1", "n2", "n3"))
    assert all(not node.count_rejections() for node in net.nodes)
    assert late.peer in net[0].mixes[first].parties


@pytest.mark.exhaustive
def test_joiner_waits_for_its_start_round_when_rounds_are_slow() -> None:
    net = network(3, rounds=12)
    for node in net.nodes:
        node.train_s = lambda round: 60.0
    net.run_to_round(2)
    late = net.add(3, at=net.now + 1.0, asked={}, train_s=lambda round: 60.0)
    net.run()
    assert late.rounds() == list(range(4, 12))
    assert [node.find_events(ViewTaken)[1].round for node in net.nodes[:3]] == [4, 4, 4]
    assert all(not node.count_rejections() for node in net.nodes)


@pytest.mark.exhaustive
def test_joiner_asks_another_peer_if_helper_dies() -> None:
    net = network(3, rounds=30)
    net.run_to_round(3)
    late = net.add(3, at=net.now, asked={})
    asked: list[VirtualPeer] = []

    def kill_first_helper(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message | None:
        if sender is late and isinstance(message, Join) and not asked:
            asked.append(receiver)
            net.at(net.now, lambda: net.kill(receiver))
        return message

    net.links.alter.append(kill_first_helper)
    net.run()
    assert late.rounds()[-1] == 29
    assert late.find_events(Started)[0].round < 20


@pytest.mark.exhaustive
def test_non_finite_snapshot_is_fetched_from_another_peer() -> None:
    net = network(3, rounds=60)

    def corrupt_snapshot(owner: VirtualPeer, fetcher: VirtualPeer, offer: ModelOffer, vector: Vector) -> Vector | str:
        is_corrupted = offer.kind == "snapshot" and owner is not net[1]
        return torch.tensor([float("nan")] * 3) if is_corrupted else vector

    net.download_filters.append(corrupt_snapshot)
    net.run_to_round(3)
    late = net.add(3, at=net.now, asked={})
    net.run()
    assert late.done is not None
    assert late.done.error == ""
    assert all(torch.isfinite(vector).all() for vector in late.saves.values())
    assert late.rounds()


@pytest.mark.slow
@pytest.mark.parametrize("failures", [1, 2])
def test_released_snapshot_is_requested_once_more_for_the_same_round(failures: int) -> None:
    net = network(2, rounds=20)
    failed_rounds: list[int] = []

    def release_early(owner: VirtualPeer, fetcher: VirtualPeer, offer: ModelOffer, vector: Vector) -> Vector | str:
        if offer.kind != "snapshot" or len(failed_rounds) == failures:
            return vector
        failed_rounds.append(offer.round)
        return "gone"

    net.run_to_round(2)
    net.download_filters.append(release_early)
    late = net.add(2, at=net.now, asked={})
    net.run()
    has_kept_its_round = late.rounds()[0] == failed_rounds[0]
    assert has_kept_its_round == (failures == 1)


@pytest.mark.slow
def test_joiner_in_last_round_gets_final_model() -> None:
    net = network(3, rounds=6)
    net.run_to_round(5)
    late = net.add(3, at=net.now, asked={})
    net.run()
    assert late.rounds() == []
    assert late.done is not None
    assert (late.done.round, late.done.error) == (6, "")
    assert late.model_values() in [node.model_values() for node in net.nodes[:3]]


def test_joiner_fails_if_all_members_are_gone() -> None:
    net = network(2, rounds=50)
    net.run_to_round(2)
    late = net.add(2, at=net.now, asked={}, prepare_s=5.0)
    net.run(until=net.now + 2.0)
    for node in net.nodes[:2]:
        net.kill(node)
    net.run()
    assert late.done is not None
    assert mentions(late.done.error, "ended without")


def test_graceful_exit_is_reported_as_left() -> None:
    net = network(4, rounds=12)
    net.run_to_round(4)
    net.stop(net[3])
    net.run()
    assert net[3].find_events(Finished)[0].reason == "stopped"
    for node in net.nodes[:3]:
        assert node.rounds() == list(range(12))
        assert next((gone.name, gone.reason) for gone in node.find_events(PeerGone)) == ("n3", "left")
        assert all(event.wait_s < 1.0 for event in node.find_events(RoundFinished))


@pytest.mark.slow
def test_peer_can_rejoin_with_same_identity_after_leaving() -> None:
    net = network(3, rounds=25)
    net.run_to_round(4)
    net.stop(net[2])
    rejoined = net.add(2, at=net.now + 3.0, asked={})
    net.run()
    assert rejoined.rounds() == list(range(rejoined.rounds()[0], 25))
    assert net[0].find_events(ViewTaken)[-1].members == ("n0", "n1", "n2")
    assert rejoined.peer in net[0].mixes[24].parties


@pytest.mark.slow
@pytest.mark.parametrize("waits_in", ["lobby", "joining"])
def test_waiting_peer_ignores_implausible_start_round(waits_in: str) -> None:
    net = network(3, rounds=0)
    net.run_to_round(4)
    late = net.add(3, at=net.now, asked={}, prepare_s=2.0 if waits_in == "lobby" else 0.1)
    net.run(when=lambda: late.core.state == waits_in and len(late.core._components.links.peers) == 3)
    net.links.inject(net[1], late, MembershipUpdate((member_record(late, state="member", since=1 << 39),)))
    net.run(until=net.now + 10.0)
    assert late.core.state == "running"
    assert late.rounds()[0] < 20
    assert late.peer in net[0].mixes[net[0].core.round - 1].parties


@pytest.mark.exhaustive
def test_partition_heals_into_single_view() -> None:
    net = network(6, rounds=0)
    net.run_to_round(3)
    net.links.partition(net[4], net[5])
    net.run(until=net.now + 30.0)
    assert {node.find_events(ViewTaken)[-1].members for node in net.nodes[:4]} == {("n0", "n1", "n2", "n3")}
    assert {node.find_events(ViewTaken)[-1].members for node in net.nodes[4:]} == {("n4", "n5")}
    net.links.heal()
    net.run(until=net.now + 60.0)
    assert len(view_digests(net)) == 1
    assert {node.find_events(ViewTaken)[-1].members for node in net.nodes} == {("n0", "n1", "n2", "n3", "n4", "n5")}
    rounds = [node.core.round for node in net.nodes]
    assert max(rounds) - min(rounds) <= 2
    assert all(len(node.mixes[node.rounds()[-1]].parties) == 2 for node in net.nodes)


@pytest.mark.exhaustive
@settings(max_examples=25, deadline=None, phases=(Phase.explicit, Phase.generate))
@example(162, 3, ["j", "k", "m"])
@given(st.integers(0, 1 << 30), st.integers(3, 6), st.lists(st.sampled_from("kmsfj"), max_size=3))
def test_views_converge_after_churn_stops(seed: int, peers: int, faults: list[str]) -> None:
    rng = random.Random(seed)
    net = network(peers, lambda r: r.expovariate(20), seed, rounds=0, min_peers=2)
    for node in net.nodes:
        node.train_s = lambda round: 1.0 + round % 3
    net.run(until=10.0)
    assert any(node.core.state == "running" for node in net.nodes)
    for count, fault in enumerate(faults):
        if not net.living:
            break
        node = rng.choice(net.living)
        if fault == "k":
            net.kill(node)
        elif fault == "m":
            net.kill(node, silent=True)
        elif fault == "s":
            net.stop(node)
        elif fault == "f":
            dead = member_record(node, state="dead", until=node.core.round + 1)
            for other in list(net.living):
                if other is not node:
                    net.feed_later(other, received_event(other, MembershipUpdate((dead,))))
        else:
            net.add(peers + count, at=net.now, asked={}, train_s=net[0].train_s)
        net.run(until=net.now + rng.uniform(0, 5))
    for node in net.nodes:
        node.train_s = lambda round: 6.0  # the rest of the test only waits
    net.run(until=net.now + 150.0)
    if not any(node.core.state == "running" for node in net.living):
        # All peers that had the model are gone, so the run is over. Later joiners must exit with an error.
        assert all(node.done is not None or not node.alive for node in net.nodes)
        errors = [node.done.error for node in net.nodes if node.done is not None and node.done.error]
        assert all(mentions(error, "ended without", "60 s") for error in errors), errors
        return
    assert len(view_digests(net)) == 1
    assert {node.core.state for node in net.living} == {"running"}
    assert {len(node.find_events(ViewTaken)[-1].members) for node in net.living} == {len(net.living)}
    assert all(
        not node.count_rejections() or max(node.count_rejections())[0] < node.core.round - 8 for node in net.living
    )


# Observers and the end of a run


@pytest.mark.slow
def test_peer_with_different_model_becomes_observer_and_is_warned() -> None:
    net = network(3, rounds=8)
    observer = net.add(3, at=2.0, asked={}, layout="four")
    net.run(until=5.0)
    assert observer.core.state == "observer"
    assert net[0].member_state(observer) == "observer"
    [warning] = observer.find_events(Warned)
    assert mentions(warning.text, "model differs", "four [3] float32", "three [3] float32", "not averaged")
    net.links.inject(net[1], observer, MembershipUpdate((member_record(observer, state="dead"),)))
    net.run(until=6.0)
    assert net[0].member_state(observer) == "observer"
    net.run()
    assert observer.rounds() == []
    assert observer.done is not None
    assert observer.done.error == ""
    assert all(node.rounds() == list(range(8)) for node in net.nodes[:3])
    assert net.now < 700


def test_finished_peer_serves_last_share_until_neighbors_finish() -> None:
    net = network(3, rounds=2, patience=100.0)
    net[2].train_s = lambda round: 30.0
    fetches: list[float] = []

    def interrupt_fetch(owner: VirtualPeer, fetcher: VirtualPeer, offer: ModelOffer, vector: Vector) -> Vector | str:
        if fetcher is net[2] and owner is net[0] and offer.round == 1 and len(fetches) < 2:
            fetches.append(net.now)
            return "broken off"
        return vector

    net.download_filters.append(interrupt_fetch)
    net.run()
    finish_times = {node.name: time for node in net.nodes for time, e in node.events if isinstance(e, Finished)}
    assert fetches
    assert all(not node.count_rejections() for node in net.nodes)
    assert finish_times["n0"] >= max(t for t, e in net[2].events if isinstance(e, RoundFinished))


@pytest.mark.slow
def test_finished_peer_leaves_after_at_most_60_s() -> None:
    net = network(3, rounds=1)
    net[2].train_s = lambda round: 500.0
    net.run()
    for node in net.nodes[:2]:
        states = {e.state: time for time, e in node.events if isinstance(e, StateChanged)}
        assert states["left"] - states["finished"] == pytest.approx(60.0)


def test_stopped_core_emits_no_effects() -> None:
    net = network(3, rounds=0)
    net.run_to_round(3)
    net.run(until=net.now + 0.9)
    core = net[0].core
    net.stop(net[0])  # the driver asserts that Done is the last effect
    assert core.state == "left"
    assert core.next_deadline() is None
    assert core.handle(found_event(net[1]), net.now) == []  # type: ignore[arg-type]


# Unexpected messages


@pytest.mark.slow
def test_many_records_with_many_addresses_cause_no_oversized_message() -> None:
    net = network(3, rounds=8)
    net.run_to_round(2)
    records = [MemberRecord(f"crowd{number:05d}", f"x{number}", "n", ("h" * 120,) * 16) for number in range(300)]
    for start in range(0, 300, 100):
        net.links.inject(net[2], net[0], MembershipUpdate(tuple(records[start : start + 100])))
    late = net.add(3, at=net.now + 0.1, asked={})
    net.run()
    assert [node.rounds() for node in net.nodes[:3]] == [list(range(8))] * 3
    assert late.rounds()[-1] == 7


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "message",
    [
        RejectionNotice("duplicate seat", "whatever"),
        RejectionNotice("no such reason", "whatever"),
        Start(RunDescriptor({"rounds": 99}, "f", "l", (), 0, init="init"), ()),
        Join("four", "data"),
        ModelOffer("snapshot", 3, "x", 100, "three", fingerprint({})),
        Goodbye(MemberRecord("somebody0", "9", "n9", state="left")),
    ],
    ids=lambda message: type(message).__name__,
)
def test_unexpected_message_does_not_affect_training(message: Message) -> None:
    net, reference = network(4, rounds=8), network(4, rounds=8)
    net.run_to_round(3)
    net.links.inject(net[3], net[0], message)
    net.run()
    reference.run()
    assert [node.model_values() for node in net.nodes[:3]] == [node.model_values() for node in reference.nodes[:3]]
    assert all(node.rounds() == list(range(8)) for node in net.nodes[:3])


@pytest.mark.exhaustive
def test_member_that_falsely_claims_to_have_finished_costs_the_others_no_round_and_no_other_model() -> None:
    net = network(4, rounds=8)
    net.run_to_round(3)
    net.links.inject(net[3], net[0], ProgressUpdate(3, True))
    net.run()
    assert all(node.rounds() == list(range(8)) for node in net.nodes[:3])
    assert {other for node in net.nodes[:3] for _, other, _ in node.count_rejections()} == {net[3].peer}


def test_missing_hello_or_unsupported_version_is_rejected() -> None:
    net = network(1)
    core = net.add(5, discovers="nobody").core
    core.handle(LinkOpened(900), 0.0)
    effects = core.handle(MessageReceived(900, ProgressUpdate(0)), 0.0)
    assert effects[1] == Send(900, RejectionNotice("no hello", ""))
    core.handle(LinkOpened(901), 0.0)
    newer_hello = Hello((7, 9), "test", "i", MemberRecord("somebody0", "9", "n9"), 0, {})
    reasons = [e.message.reason for e in core.handle(MessageReceived(901, newer_hello), 0.0) if isinstance(e, Send)]  # type: ignore[union-attr]
    assert reasons == ["no common version"]


@pytest.mark.exhaustive
def test_rejection_reasons_come_from_fixed_set() -> None:
    net = network(6, lambda rng: rng.expovariate(2), 4, rounds=20)
    net.at(15.0, lambda: net.kill(net[3]))
    net.at(20.0, lambda: net.links.partition(net[1]))
    net.at(30.0, net.links.heal)
    net.run()
    reasons: Counter[str] = Counter()
    for node in net.nodes:
        reasons += Counter(reason for _, _, reason in node.count_rejections().elements())
    assert set(reasons) <= {"missing", "late", "view mismatch", "broken off", "gone", "foreign"}
