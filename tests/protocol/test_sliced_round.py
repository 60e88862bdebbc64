"""Tests the exchange by slices on the virtual network."""

import math

import pytest
import torch

from p2pfl.events import RoundFinished
from p2pfl.grid.training.contributions import AveragingCounter
from p2pfl.protocol.messages import ProgressUpdate
from p2pfl.protocol.participant import Mixed, SliceAveraged, Trained
from tests.support.slice_audit import SliceAudit
from tests.support.virtual import VirtualNetwork, identity
from tests.support.virtual_peer import MODEL_BYTES, train

SIZE = 11  # four slices have 3, 3, 3 and 2 elements


def make_network(peers=4, slices=True, topology="complete", **last_peer):
    net = VirtualNetwork(lambda rng: 0.01, 0, min_peers=peers, topology=topology, rounds=4, slices=slices)
    targets = torch.rand(peers, SIZE, generator=torch.Generator().manual_seed(0)) + 1
    for index, target in enumerate(targets.tolist()):
        net.add(index, **{"init": [1.0] * SIZE, "target": target, **(last_peer if index == peers - 1 else {})})
    SliceAudit(net)
    return net


def trained(nodes, round):
    return torch.stack([train(node.trains[round].vector, node.target) for node in nodes])


def sliced_rounds(node):
    return [round for round, mix in node.mixes.items() if mix.slices is not None]


def fail_at(net, kind, fail):
    """Call `fail` with the last peer just before it handles an event of the second round."""
    feed = net.feed

    def observe(node, event):
        if node is net.nodes[-1] and isinstance(event, kind) and event.round == 1:
            net.feed = feed
            fail(node)
        feed(node, event)

    net.feed = observe


def filter_slices(net, is_average, change, receiver=None):
    """Apply `change` to the parts or the averaged slice that the last peer sends in the second round."""

    def apply(owner, node, offer, vector):
        is_chosen = offer.slice is not None and (offer.round, offer.slice.is_average) == (1, is_average)
        return change(vector) if is_chosen and owner is net.nodes[-1] and receiver in (None, node) else vector

    net.download_filters.append(apply)


@pytest.mark.slow
@pytest.mark.parametrize("peers", [3, 7])
def test_all_members_hold_the_sum_by_seat(peers):
    net = make_network(peers)
    net.run()
    for round in range(4):
        models = trained(net.nodes, round)
        for node, own in zip(net.nodes, models, strict=True):
            assert torch.equal(node.saves[round + 1], sum(models * (1 / peers)))
            distance = float((models - own).square().sum()) / (peers - 1)
            assert node.find_events(RoundFinished)[round].neighbor_distance == pytest.approx(distance, rel=1e-4)
    assert all(sliced_rounds(node) == [0, 1, 2, 3] and not node.count_rejections() for node in net.nodes)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"peers": 2},
        {"topology": "ring"},
        {"withheld": frozenset([identity(0).peer])},
        {"withheld": frozenset(identity(index).peer for index in range(3))},
    ],
)
def test_whole_models_are_used_where_slices_do_not_apply(options):
    net, plain = make_network(**options), make_network(slices=False, **options)
    net.run()
    plain.run()
    for node, other in zip(net.nodes, plain.nodes, strict=True):
        assert not sliced_rounds(node)
        assert torch.equal(node.saves[4], other.saves[4])


@pytest.mark.slow
@pytest.mark.parametrize(("event", "contributors"), [(Trained, 3), (SliceAveraged, 4)])
def test_killed_member_costs_only_its_slice_for_one_round(event, contributors):
    net = make_network()
    fail_at(net, event, net.kill)
    net.run()
    models = trained(net.nodes, 1)
    for index, node in enumerate(net.nodes[:3]):
        assert torch.allclose(node.saves[2][:9], models[:contributors, :9].mean(0))
        assert torch.equal(node.saves[2][9:], models[index, 9:])
        assert node.find_events(RoundFinished)[1].missing == 1
        assert node.count_rejections()[1, net[3].peer, "missing slice"] == 1
        assert torch.equal(node.saves[3], sum(trained(net.nodes[:3], 2) * (1 / 3)))


def drop_delay_notices(net, first_round):
    """Keep the last peer from announcing delays, from a round on."""
    send = net.links.send

    def send_others(node, link, message):
        is_notice = isinstance(message, ProgressUpdate) and message.delayed
        if not (is_notice and node is net.nodes[-1] and message.round >= first_round):
            send(node, link, message)

    net.links.send = send_others


def wait_for_silent_peer(slices, reached, is_second_slow=False, has_diverged=False):
    """Return the longest wait in the second round, in which the last peer delivers only `reached` of its parts.

    The peer still answers probes, so only deadlines end the waits. Downloads take 0.3 s per model size.
    """
    net = make_network(5, slices)
    silent = net[4]
    fetch = net._fetch

    def fetch_slowly(node, peer, offer):
        is_part = offer.round == 1 and offer.slice is not None and not offer.slice.is_average
        if peer != silent.peer or offer.round == 0 or (is_part and node in net.nodes[:reached]):
            net.at(net.now + 0.3 * offer.bytes / MODEL_BYTES, lambda: fetch(node, peer, offer))

    net._fetch = fetch_slowly
    drop_delay_notices(net, first_round=0)
    if is_second_slow:
        net[1].train_s = lambda round: 2.8 if round == 1 else 1.0
    net.run(when=lambda: 0 in net[0].trains)
    if has_diverged:
        net[0].target = net[0].target * 100
    net.run(when=lambda: all(2 in node.saves for node in net.nodes[:4]))
    assert {other for node in net.nodes[:4] for _, other, _ in node.count_rejections()} == {silent.peer}
    return max(node.find_events(RoundFinished)[1].wait_s for node in net.nodes[:4])


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("has_diverged", [False, True], ids=["slices", "fallback"])
@pytest.mark.parametrize("is_second_slow", [False, True], ids=["even", "slow"])
@pytest.mark.parametrize("reached", [0, 1, 3, 4])
def test_silent_member_is_awaited_no_longer_than_with_whole_models(reached, is_second_slow, has_diverged):
    sliced, whole = (wait_for_silent_peer(slices, reached, is_second_slow, has_diverged) for slices in (True, False))
    assert sliced <= whole + 1e-9


@pytest.mark.exhaustive
def test_announced_delay_of_silent_member_extends_only_one_deadline():
    def total_wait(slices):
        net = make_network(5, slices)
        net[1].train_s = lambda round: 2.8 if round == 1 else 1.0  # all others announce a delay
        fetch = net._fetch

        def fetch_until_silent(node, peer, offer):
            is_average = offer.slice is not None and offer.slice.is_average
            if peer != net[4].peer or (offer.round, is_average) <= (1, False):
                fetch(node, peer, offer)

        net._fetch = fetch_until_silent
        drop_delay_notices(net, first_round=2)
        net.run(when=lambda: 4 in net[0].saves)
        return sum(report.wait_s for report in net[0].find_events(RoundFinished))

    assert total_wait(slices=True) <= total_wait(slices=False)


@pytest.mark.slow
def test_lagging_member_averages_parts_that_were_followed_by_averaged_slices():
    net = make_network()
    feed_later = net.feed_later

    def mix_slowly(node, event, delay=None):
        is_slow = node is net[3] and isinstance(event, Mixed) and event.round == 0
        feed_later(node, event, 3.22 if is_slow else delay)  # until the others have offered their averaged slices

    net.feed_later = mix_slowly
    net.run()
    models = trained(net.nodes, 1)
    assert torch.allclose(net[3].saves[2], torch.cat([models[:3, :9].mean(0), models[:, 9:].mean(0)]))


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["part", "averaged slice", "whole model"])
def test_grid_counts_only_rounds_with_the_whole_model_of_a_partner(lost):
    net = make_network()
    if lost == "whole model":
        filter_slices(net, False, lambda vector: vector * math.nan, receiver=net[0])
        net.download_filters.append(
            lambda owner, node, offer, vector: (
                "gone" if owner is net[3] and (offer.round, offer.slice) == (1, None) else vector
            )
        )
    elif lost == "part":
        filter_slices(net, False, lambda vector: "gone", receiver=net[0])
    else:
        filter_slices(net, True, lambda vector: "gone")
    net.run()
    for node in net.nodes[:2]:
        counter = AveragingCounter({})
        for _, event in node.events:
            counter.handle_event(event)
        assert counter.averaged[net[3].peer].spans == ((0, 0), (2, 3))
        assert counter.averaged[net[2].peer].spans == ((0, 3),)


@pytest.mark.slow
@pytest.mark.parametrize(("train_s", "usual_s", "slow_s"), [(2.8, 0.3, 0.8), (1.0, 1.0, 2.6), (1.0, 2.5, 2.8)])
def test_member_that_averages_less_than_three_times_slower_keeps_its_slice(train_s, usual_s, slow_s):
    net = make_network()
    feed_later = net.feed_later

    def average_slowly(node, event, delay_s=None):
        if isinstance(event, SliceAveraged):
            delay_s = slow_s if node is net[3] else usual_s
        feed_later(node, event, delay_s)

    net.feed_later = average_slowly
    net[3].train_s = lambda round: train_s if round == 1 else 1.0
    net.run()
    for node in net.nodes:
        assert not node.count_rejections()
        assert torch.equal(node.saves[2], sum(trained(net.nodes, 1) / 4))


@pytest.mark.slow
def test_member_that_is_missing_from_one_slice_is_reported():
    net = make_network()
    filter_slices(net, False, lambda vector: "gone", receiver=net[0])
    net.run()
    models = trained(net.nodes, 1)
    for node in net.nodes:
        assert torch.allclose(node.saves[2], torch.cat([models[:3, :3].mean(0), models[:, 3:].mean(0)]))
        history = node.core._components.lifecycle._round_factory.history
        assert set(history.contributors(2, node.peer)) == {other.peer for other in net.nodes[:3]}
        assert sliced_rounds(node) == [0, 1, 3]
    assert net[1].count_rejections() == {(1, net[3].peer, "partly averaged"): 1}


@pytest.mark.parametrize("value", [math.nan, 1e30])
def test_bad_model_is_left_out_of_every_slice(value):
    net = make_network(target=[value] + [1.0] * (SIZE - 1))
    net.run(when=lambda: all(1 in node.saves for node in net.nodes))
    models = trained(net.nodes[:3], 0)
    for node, own in zip(net.nodes, models, strict=False):
        assert torch.allclose(node.saves[1], (models.sum(0) + own) / 4)


@pytest.mark.slow
@pytest.mark.parametrize("factor", [math.nan, 100.0])
def test_bad_part_makes_all_members_fall_back(factor):
    net = make_network()
    filter_slices(net, False, lambda vector: vector * factor, receiver=net[0])
    net.run()
    for node in net.nodes:
        assert sliced_rounds(node) == [0, 2, 3]
        assert torch.allclose(node.saves[2], trained(net.nodes, 1).mean(0))


@pytest.mark.slow
@pytest.mark.parametrize("factor", [math.nan, 100.0])
def test_bad_averaged_slice_is_left_out(factor):
    net = make_network()
    filter_slices(net, True, lambda vector: vector * factor)
    net.run()
    models = trained(net.nodes, 1)
    assert torch.allclose(net[0].saves[2], torch.cat([models[:, :9].mean(0), models[0, 9:]]))
