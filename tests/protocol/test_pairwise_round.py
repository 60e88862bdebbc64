"""Tests for pairwise averaging, including exchanges in which messages, connections or peers are lost."""

from collections import Counter
from collections.abc import Callable, Iterable

import msgspec
import pytest
import torch

from p2pfl.events import RoundFinished, ShareReceived
from p2pfl.protocol.messages import ExchangeAck, Message, ModelOffer, OfferDeclined
from p2pfl.protocol.rounds.pairwise.pair_exchange import partner_weight
from tests.support.virtual import VirtualNetwork, network
from tests.support.virtual_peer import VirtualPeer, train

ROUNDS = 5


def pairwise_network(
    peers: int, *, slow: int | None = None, rounds: int = ROUNDS, **settings: int | float | str
) -> VirtualNetwork:
    """Create a ring of peers, of which the peer at index `slow` is ten times slower."""
    net = network(peers, rounds=rounds, exchange="pairs", **settings)
    if slow is not None:
        net.nodes[slow].train_s = lambda round: 10.0
    return net


def count_exchanges(nodes: Iterable[VirtualPeer]) -> Counter[tuple[str, str, bytes, bytes]]:
    """Count the completed exchanges of each peer, keyed by (peer, partner, sent model, received model)."""
    counts: Counter[tuple[str, str, bytes, bytes]] = Counter()
    for node in nodes:
        for mix in node.all_mixes:
            for _, theirs in mix.received:
                assert mix.since is not None
                counts[node.peer, mix.parties[0], mix.since.numpy().tobytes(), theirs.numpy().tobytes()] += 1
    return counts


def count_one_sided(net: VirtualNetwork) -> int:
    """Count the exchanges between surviving peers that only one of the two sides applied."""
    survivors = [node for node in net.nodes if node.alive]
    counts = count_exchanges(survivors)
    peers = {node.peer for node in survivors}
    return sum(
        max(0, count - counts[other, me, theirs, mine])
        for (me, other, mine, theirs), count in counts.items()
        if other in peers
    )


def assert_finished(net: VirtualNetwork, rounds: int = ROUNDS) -> None:
    """Assert that every surviving peer completed all rounds and stores no payloads for other peers."""
    for node in net.nodes:
        if node.alive:
            assert node.done is not None
            assert not node.done.error
            assert node.rounds() == list(range(rounds))
            assert not node.bodies


def run_with_fault(
    number: int, act: Callable[[VirtualNetwork, VirtualPeer, VirtualPeer], bool]
) -> tuple[VirtualNetwork, list[Message]]:
    """Run a network and call `act` on the exchange message with the given number, dropping it if `act` returns True."""
    net, hit, seen = pairwise_network(3, rounds=2), [], Counter[str]()

    def alter(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message | None:
        if not isinstance(message, ModelOffer | ExchangeAck | OfferDeclined):
            return message
        seen["all"] += 1
        if seen["all"] != number:
            return message
        hit.append(message)
        return None if act(net, sender, receiver) else message

    net.links.alter.append(alter)
    net.run()
    return net, hit


def break_connection(net: VirtualNetwork, a: VirtualPeer, b: VirtualPeer) -> bool:
    """Break the connection between two peers and drop all messages in flight. The peers then reconnect."""
    for end in list(a.ends.values()):
        if end.other is not None and end.other.node is b:
            other = end.other
            net.links.close(end, 0.0)
            net.links.close(other, 0.0)
    return True


# Effect of an exchange


@pytest.mark.parametrize(
    ("mine", "theirs", "expected"),
    [(10, 10, 0.5), (0, 0, 0.5), (10, 20, 0.5), (30, 10, 0.25), (10, 30, 0.75), (1, 1 << 40, 0.9)],
)
def test_partner_weight_follows_step_counts_and_is_capped(mine: int, theirs: int, expected: float) -> None:
    assert partner_weight(mine, theirs) == expected
    assert partner_weight(mine, theirs) + partner_weight(theirs, mine) == 1.0


def test_two_peers_end_with_their_average() -> None:
    net = VirtualNetwork(min_peers=2, rounds=1, exchange="pairs")
    for target in ([10.0, 0.0, 0.0], [0.0, 10.0, 0.0]):
        net.add(len(net.nodes), target=target)
    net.run()
    for node in net.nodes:
        assert node.model_values() == [1.5, 1.5, 0.0]
        assert node.rounds() == [0]
        [finished] = node.find_events(RoundFinished)
        assert (finished.neighbors, finished.missing, finished.steps) == (1, 0, 10)


@pytest.mark.slow
def test_exchanges_with_equal_steps_preserve_sum_of_models() -> None:
    net = pairwise_network(6, rounds=1)
    net.run()
    mixed = [mix for node in net.nodes for mix in node.all_mixes if mix.received]
    assert len(mixed) > 6 * 4  # the last block has several exchanges
    assert {mix.own_weight for mix in mixed} == {0.5}
    learned = torch.zeros(3, dtype=torch.float64)
    for node in net.nodes:
        for training in node.trains.values():
            learned += (train(training.vector, node.target) - training.vector).double()
    total = sum(torch.tensor(node.model_values(), dtype=torch.float64) for node in net.nodes)
    assert torch.allclose(total, learned, rtol=0, atol=1e-5)
    assert float(learned.abs().max()) > 5


@pytest.mark.exhaustive
def test_exchange_during_training_preserves_local_progress() -> None:
    net = pairwise_network(3, slow=2, rounds=25)
    net.run()
    moved = [mix for mix in net[2].all_mixes if mix.received and mix.since is not mix.own]
    assert moved  # an exchange was requested in the middle of a block
    for mix in moved:
        start_vector = net[2].trains[mix.round].vector
        assert mix.since is start_vector
        assert torch.equal(mix.own, train(start_vector, net[2].target))


# Peers with different speeds


@pytest.mark.exhaustive
def test_slow_peer_does_not_delay_others_and_always_finds_partners() -> None:
    def last_s(net: VirtualNetwork, nodes: Iterable[VirtualPeer]) -> float:
        return max(time for node in nodes for time, event in node.events if isinstance(event, RoundFinished))

    even, uneven = pairwise_network(8, rounds=20), pairwise_network(8, slow=3, rounds=20)
    even.run()
    uneven.run()
    others = [node for node in uneven.nodes if node is not uneven[3]]
    assert last_s(uneven, others) < 1.1 * last_s(even, even.nodes)
    assert last_s(uneven, [uneven[3]]) > 190
    assert all(event.neighbors >= 1 for event in uneven[3].find_events(RoundFinished)[1:])
    assert not count_one_sided(uneven)


@pytest.mark.slow
def test_busy_peer_declines_and_proposer_continues() -> None:
    net = pairwise_network(5, topology="star")
    decline_reasons: Counter[str] = Counter()

    def count_declines(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message:
        if isinstance(message, OfferDeclined):
            decline_reasons[message.reason] += 1
        return message

    net.links.alter.append(count_declines)
    net.run()
    assert_finished(net)
    assert set(decline_reasons) == {"busy"}
    assert max(event.wait_s for node in net.nodes for event in node.find_events(RoundFinished)[:-1]) < 0.3
    assert not any(node.count_rejections() for node in net.nodes)


@pytest.mark.exhaustive
def test_newcomer_joins_at_current_round_and_exchanges_models() -> None:
    net = pairwise_network(3, slow=0, rounds=30)
    late = net.add(3, at=8.0)
    net.run()
    assert late.rounds()[0] > 5
    assert late.rounds()[-1] == 29
    assert late.find_events(ShareReceived)
    assert late.peer in {event.other for node in net.nodes for event in node.find_events(ShareReceived)}
    assert not count_one_sided(net)


# Failures


@pytest.mark.exhaustive
def test_exchange_is_atomic_if_connection_breaks_at_any_message() -> None:
    hits: Counter[str] = Counter()
    for number in range(1, 200, 2):
        net, hit = run_with_fault(number, break_connection)
        if not hit:
            break
        hits[type(hit[0]).__name__] += 1
        assert_finished(net, 2)
        assert count_one_sided(net) == 0
        assert not any(reason == "in doubt" for node in net.nodes for _, _, reason in node.count_rejections())
    assert min(hits[ModelOffer.__name__], hits[ExchangeAck.__name__]) > 5


@pytest.mark.exhaustive
def test_partner_killed_at_any_message_does_not_affect_others() -> None:
    undisturbed, _ = run_with_fault(0, break_connection)
    hits = 0
    for number in range(1, 200, 4):
        for victim in (0, 1):

            def kill(net: VirtualNetwork, *ends: VirtualPeer, victim: int = victim) -> bool:
                net.at(net.now, lambda: net.kill(ends[victim]))
                return False

            net, hit = run_with_fault(number, kill)
            hits += len(hit)
            assert_finished(net, 2)
            assert count_one_sided(net) == 0
            assert net.now < undisturbed.now + 1.5
        if not hit:
            break
    assert hits > 20


@pytest.mark.exhaustive
def test_lost_message_times_out_and_one_sided_exchange_is_reported() -> None:
    one_sided_total = 0
    for number in range(1, 200, 3):
        net, hit = run_with_fault(number, lambda *_: True)
        if not hit:
            break
        assert_finished(net, 2)
        in_doubt_count = sum(reason == "in doubt" for node in net.nodes for _, _, reason in node.count_rejections())
        assert count_one_sided(net) <= in_doubt_count <= isinstance(hit[0], ExchangeAck)
        one_sided_total += count_one_sided(net)
    assert one_sided_total > 1  # only the loss of the proposer's final message can cause harm


@pytest.mark.slow
@pytest.mark.parametrize(("number", "reason"), [(float("nan"), "not finite"), (1e38, "absurd norm")])
def test_invalid_model_affects_only_its_sender(number: float, reason: str) -> None:
    net = pairwise_network(4)
    invalid_model = torch.tensor([number, 0.0, 0.0])
    net.download_filters.append(lambda owner, node, offer, vector: invalid_model if owner is net[2] else vector)
    net.run()
    assert_finished(net)
    rejections = {
        (other, rejection_reason) for node in net.nodes for _, other, rejection_reason in node.count_rejections()
    }
    assert (net[2].peer, reason) in rejections
    assert {other for other, rejection_reason in rejections if rejection_reason == reason} == {net[2].peer}
    assert all(mix.parties != (net[2].peer,) for node in net.nodes for mix in node.all_mixes)
    assert not count_one_sided(net)


@pytest.mark.slow
def test_offer_with_different_layout_is_rejected() -> None:
    net = pairwise_network(3)

    def change_layout(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message:
        return (
            msgspec.structs.replace(message, layout="?")
            if isinstance(message, ModelOffer) and sender is net[0]
            else message
        )

    net.links.alter.append(change_layout)
    net.run()
    assert_finished(net)
    assert not any(mix.received for mix in net[0].all_mixes)
    assert any(reason == "schema mismatch" for _, _, reason in net[1].count_rejections())


@pytest.mark.slow
def test_unapproved_peer_is_never_chosen_as_partner() -> None:
    net = pairwise_network(3)
    net[0].withheld = frozenset({net[1].peer})
    net.run()
    assert_finished(net)
    partners = {
        (node.name, net.find_node(mix.parties[0]).name) for node in net.nodes for mix in node.all_mixes if mix.received
    }
    assert partners == {("n0", "n2"), ("n2", "n0"), ("n1", "n2"), ("n2", "n1")}
