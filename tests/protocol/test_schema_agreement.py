"""Tests that peers with different data schemas agree on one before the first round, or report why they cannot."""

import random
from functools import partial

import pytest

from p2pfl.data.schema.schema import decode_agreed_schema, decode_peer_schema
from p2pfl.events import Started, Warned
from p2pfl.protocol.messages import ModelReady
from p2pfl.protocol.participant import PeerDiscovered, Stop
from p2pfl.protocol.starting.schema_agreement import schema_digest
from p2pfl.vectors.layout_difference import describe_tensor_difference
from tests.support.cores import initial_members
from tests.support.messages import mentions
from tests.support.virtual import VirtualNetwork


def labels_of(node) -> tuple[str, ...]:
    """Return the classes of the model that a peer has built."""
    return decode_agreed_schema(node.core._components.lobby.prepared.local_schema.common).labels


def warnings(node) -> list[str]:
    return [event.text for event in node.find_events(Warned)]


@pytest.mark.slow
def test_all_peers_use_union_of_classes_in_any_arrival_order() -> None:
    for first in (0, 1, 2):
        net = VirtualNetwork(min_peers=3)
        for index, classes in enumerate([("cat", "dog"), ("dog", "fox"), ("cat", "dog")]):
            net.add(index, at=0.0 if index == first else 1.0 + index, classes=classes)
        net.run()
        assert initial_members(net) == [("n0", "n1", "n2")] * 3
        assert [labels_of(node) for node in net.nodes] == [("cat", "dog", "fox")] * 3


def test_no_model_mismatch_warning_during_rebuild() -> None:
    net = VirtualNetwork(min_peers=2)
    net.add(0, classes=("cat", "dog"), layout="two")
    net.add(1, classes=("dog", "fox"), layout="other two", prepare_s=1.0)
    net.run(until=1.9)
    assert warnings(net[0]) == warnings(net[1]) == []


def test_timeout_names_different_models_as_its_cause() -> None:
    net = VirtualNetwork(min_peers=2)
    net.add(0, layout="one", wait_s=10.0)
    net.add(1, layout="another", wait_s=20.0)
    net.run()
    assert all(mentions(node.done.error, "different models") for node in net.nodes)


@pytest.mark.parametrize("rest", [[], ["bias [3] float32"]])
def test_tensor_that_only_one_model_has_is_not_compared_with_the_next(rest: list[str]) -> None:
    tied = ["embedding [3, 2] float32", *rest]
    untied = ["embedding [3, 2] float32", "head [3, 2] float32", *rest]
    for text in (describe_tensor_difference(tied, untied), describe_tensor_difference(untied, tied)):
        assert mentions(text, "head", "tied")
        assert "bias" not in text


@pytest.mark.slow
def test_model_is_built_once_if_schemas_match() -> None:
    net = VirtualNetwork()
    for index in range(3):
        net.add(index, classes=("cat", "dog"))
    net.run()
    assert [len(node.prepares) for node in net.nodes] == [1, 1, 1]


@pytest.mark.slow
def test_late_joiner_uses_agreed_schema_of_run() -> None:
    net = VirtualNetwork(rounds=20)
    net.add(0, classes=("cat", "dog"))
    net.add(1, classes=("dog", "fox"))
    late = net.add(2, at=5.0, classes=("cat",))
    net.run()
    assert labels_of(late) == ("cat", "dog", "fox")
    assert late.rounds()[-1] == 19


@pytest.mark.slow
def test_peer_with_minority_classes_is_rejected_and_others_continue() -> None:
    net = VirtualNetwork(min_peers=2)
    net.add(0, classes=("no", "yes"), prepare_s=1.0)
    net.add(1, classes=("krank", "wohl"), prepare_s=1.0)
    net.add(2, classes=("no", "yes"), prepare_s=1.0)
    net.run()
    assert net[1].done is not None
    assert mentions(net[1].done.error, "classes krank, wohl", "n0", "classes no, yes", "--classes")
    assert [node.find_events(Started)[0].members for node in (net[0], net[2])] == [("n0", "n2")] * 2


@pytest.mark.slow
def test_two_incompatible_peers_warn_and_wait_for_others() -> None:
    net = VirtualNetwork(min_peers=2)
    net.add(0, classes=("no", "yes"), wait_s=30.0)
    net.add(1, classes=("krank", "wohl"))
    net.run(until=20.0)
    for node, other in ((net[0], "n1"), (net[1], "n0")):
        (warning,) = warnings(node)
        assert mentions(warning, other, "classes no, yes", "classes krank, wohl", "--classes")
        assert mentions(warning, "of n1: krank")  # both peers ask the same one to adapt
    net.run(until=40.0)
    assert net[0].done is not None
    assert "krank, wohl" in net[0].done.error
    net.add(2, at=50.0, classes=("gesund", "krank", "wohl"))
    net.run()
    assert labels_of(net[1]) == ("gesund", "krank", "wohl")


def test_waiting_peer_learns_why_another_has_left() -> None:
    net = VirtualNetwork(min_peers=3)
    for index in range(2):
        net.add(index, classes=("no", "yes"))
    net.run(until=2.0)
    net.feed(net[1], Stop(" left, because of column 'weight'"))
    net.run(until=3.0)
    assert warnings(net[0]) == ["n1 left, because of column 'weight'"]


def test_custom_model_without_schema_trains_with_compatible_peer() -> None:
    net = VirtualNetwork()
    net.add(0)
    net.add(1, classes=("cat", "dog"))
    net.run()
    assert initial_members(net) == [("n0", "n1")] * 2


AGES = [(20.0, 30.0, 40.0), (50.0, 60.0, 70.0), (80.0, 90.0, 100.0)]


def scale_of(node) -> tuple[float, float]:
    """Return the mean and standard deviation of the only column, as used by a peer's model."""
    (column,) = decode_agreed_schema(node.core._components.lobby.prepared.local_schema.common).columns
    return round(column.mean, 2), round(column.std, 2)


def record_ready_messages(net: VirtualNetwork) -> list[ModelReady]:
    """Record every `ModelReady` message as it is sent. These carry all that peers disclose about their data."""
    ready_messages: list[ModelReady] = []
    send = net.links.send

    def recording_send(sender, link, message):
        if isinstance(message, ModelReady):
            ready_messages.append(message)
        send(sender, link, message)

    net.links.send = recording_send
    return ready_messages


def test_three_tables_get_pooled_scale_without_revealing_local_scales() -> None:
    net = VirtualNetwork(min_peers=3)
    ready_messages = record_ready_messages(net)
    for index, ages in enumerate(AGES):
        net.add(index, at=index * 0.1, ages=ages)
    net.run()
    assert initial_members(net) == [("n0", "n1", "n2")] * 3
    assert {scale_of(node) for node in net.nodes} == {(60.0, 25.82)}
    assert all(not decode_peer_schema(ready.meaning).scales for ready in ready_messages)
    assert len({ready.share for ready in ready_messages if ready.share}) == 3
    assert [len(node.scale_sums) for node in net.nodes] == [1, 1, 1]


def test_two_tables_use_scale_of_lower_seat() -> None:
    net = VirtualNetwork(min_peers=2)
    for index in range(2):
        net.add(index, ages=AGES[index])
    net.run()
    assert {scale_of(node) for node in net.nodes} == {(30.0, 8.16)}


@pytest.mark.slow
def test_scale_of_lowest_seat_is_used_if_one_peer_cannot_join_sum() -> None:
    net = VirtualNetwork(min_peers=3)
    for index, ages in enumerate([AGES[0], AGES[1], (1.0, 2.0)]):
        net.add(index, ages=ages)
    net.run()
    assert initial_members(net) == [("n0", "n1", "n2")] * 3
    assert {scale_of(node) for node in net.nodes} == {(30.0, 8.16)}


@pytest.mark.slow
def test_scale_sum_restarts_if_peer_leaves() -> None:
    net = VirtualNetwork(min_peers=3)
    for index, ages in enumerate([*AGES, AGES[0]]):
        net.add(index, ages=ages, prepare_s=1.0 if index < 3 else 5.0)
    net.run(until=2.0)
    net.kill(net[3])
    net.run()
    assert initial_members(net)[:3] == [("n0", "n1", "n2")] * 3
    assert {scale_of(node)[0] for node in net.nodes[:3]} == {60.0}


@pytest.mark.slow
@pytest.mark.parametrize("third", [AGES[2], (1.0, 2.0)])  # a peer with two rows takes no part in the sum
def test_peer_joining_after_scale_sum_agrees_with_others(third) -> None:
    """The newcomer has the lowest seat, and has seen none of the earlier peers' contributions."""
    net = VirtualNetwork(min_peers=3)
    for seat, ages in zip("bcd", (*AGES[:2], third), strict=True):
        net.add(len(net.nodes), seat=seat, ages=ages, prepare_s=2.0)
    net.run(until=5.0)
    assert [len(node.scale_sums) for node in net.nodes] == [1, 1, 1]
    assert initial_members(net) == [(), (), ()]
    net.kill(net[2])
    net.add(3, seat="a", at=5.1, ages=AGES[2], prepare_s=2.0)
    net.run()
    assert net[3].find_events(Started)[0].members == ("n3", "n0", "n1")
    assert {scale_of(net[index]) for index in (0, 1, 3)} == {(60.0, 25.82)}


@pytest.mark.slow
def test_schema_digest_does_not_reveal_local_scale() -> None:
    net = VirtualNetwork(min_peers=3)
    ready_messages = record_ready_messages(net)
    for index in range(3):
        net.add(index, ages=AGES[index])
    net.run()
    local_digests = {schema_digest(node.core._components.lobby.prepared.local_schema.standalone) for node in net.nodes}
    assert not local_digests & {ready.common for ready in ready_messages}


@pytest.mark.exhaustive
def test_surviving_peers_agree_on_scale_under_churn() -> None:
    for seed in range(6):
        rng = random.Random(seed)
        net = VirtualNetwork(lambda rng: rng.uniform(0.001, 0.6), seed, min_peers=3, rounds=20)
        for index in range(5):
            ages = tuple(rng.uniform(20, 90) for _ in range(rng.choice([2, 5, 5, 5])))
            seat = rng.choice("abcdefgh") + str(index)
            net.add(index, seat=seat, at=rng.uniform(0, 4), ages=ages, prepare_s=rng.uniform(0.05, 2))
        for index in rng.sample(range(5), 2):
            net.at(rng.uniform(4, 8), partial(net.kill, net[index]))
        net.run()
        survivors = [node for node in net.nodes if node.alive]
        assert [node.rounds()[-1:] for node in survivors] == [[19]] * 3, seed
        assert len({scale_of(node) for node in survivors}) == 1, seed


def assert_one_run_has_stopped(net: VirtualNetwork) -> None:
    has_stopped = [bool(node.done and mentions(node.done.error, "another run")) for node in net.nodes]
    assert has_stopped in ([True, True, False, False], [False, False, True, True])


@pytest.mark.exhaustive
def test_one_of_two_runs_with_different_classes_stops_when_they_meet() -> None:
    net = VirtualNetwork(rounds=50)
    for index, classes in enumerate([("cat", "dog"), ("cat", "dog"), ("dog", "fox"), ("dog", "fox")]):
        net.add(index, classes=classes, discovers="nobody")
    for at, dialer, other in ((0.5, 0, 1), (0.5, 2, 3), (20.0, 0, 2)):
        discovery = PeerDiscovered(net[other].peer, (net[other].address,))
        net.at(at, partial(net.feed, net[dialer], discovery))
    net.run(until=40.0)
    assert_one_run_has_stopped(net)


@pytest.mark.exhaustive
def test_merging_runs_with_different_scales_do_not_average() -> None:
    net = VirtualNetwork(rounds=30)
    for index, ages in enumerate([AGES[0], AGES[1], AGES[2], AGES[2]]):
        net.add(index, ages=ages, discovers="nobody", target=[float(index // 2)] * 3)
    for at, dialer, other in ((0.5, 0, 1), (0.5, 2, 3), (10.0, 0, 2)):
        discovery = PeerDiscovered(net[other].peer, (net[other].address,))
        net.at(at, partial(net.feed, net[dialer], discovery))
    net.run()
    assert [round(node.model_values()[0], 2) for node in net.nodes] == [0.0, 0.0, 1.0, 1.0]
    assert_one_run_has_stopped(net)
