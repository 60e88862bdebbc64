"""Tests what peers on a virtual network report about their waits."""

import pytest

from p2pfl.events import StateChanged
from p2pfl.protocol.extension.hooks import ProtocolExtension
from tests.support.messages import mentions
from tests.support.virtual import network


def wait_of(node):
    changes = node.find_events(StateChanged)
    return node.core.current_wait(changes[-1].state if changes else "waiting")


def with_slow_peer(peers=3, **settings):
    net = network(peers, **{"rounds": 5, "min_deadline_s": 100.0, **settings})
    net[2].train_s = lambda round: 80.0 if round == 2 else 1.0
    return net


class UndecidedReviewer(ProtocolExtension):
    reviews_rounds = True

    def review_round(self, now):
        return [], "wait"


@pytest.mark.parametrize(
    ("peers", "facts"), [(1, ("3 more peers", "No other peer", "--peer")), (3, ("1 more peer", "n1 and n2"))]
)
def test_lobby_counts_missing_peers(peers, facts):
    net = network(peers, min_peers=4)
    net.run(until=15)
    assert mentions(wait_of(net[0]).text, *facts)


@pytest.mark.slow
def test_lobby_names_the_peer_without_a_model():
    net = network(3)
    net[1].prepare_s = 100.0
    net.run(until=15)
    assert mentions(wait_of(net[0]).text, "for n1 to load")
    assert mentions(wait_of(net[1]).text, "own model")


@pytest.mark.slow
def test_lobby_names_the_peer_with_another_model():
    net = network(3)
    net[1].layout = "other"
    net.run(until=15)
    assert mentions(wait_of(net[0]).text, "for n1 to agree")


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"peers": 4, "secure": True, "topology": "complete"}])
def test_round_names_only_the_slow_neighbor_which_itself_does_not_wait(settings):
    net = with_slow_peer(**settings)
    net.run(until=20)
    assert wait_of(net[0]).round == 2
    assert mentions(wait_of(net[0]).text, "from n2.")
    assert wait_of(net[2]) is None


@pytest.mark.slow
def test_newcomer_waits_for_the_model():
    net = with_slow_peer(rounds=20)
    newcomer = net.add(3, at=5.0)
    net.run(until=20)
    assert mentions(wait_of(newcomer).text, "current model", "n0, n1 and n2")


@pytest.mark.slow
def test_finished_peer_names_the_unfinished_one_until_it_leaves():
    net = with_slow_peer(rounds=3, min_deadline_s=2.0, common_model=False)
    net.run(until=30)
    assert mentions(wait_of(net[0]).text, "for n2 to finish")
    net.run()
    assert wait_of(net[0]) is None


def test_reason_of_an_extension_replaces_the_text_except_during_training():
    net = network(2, rounds=3)
    extension = net[0].core.attach(lambda _: UndecidedReviewer())
    extension.waiting_reason = "waiting for ann"
    assert wait_of(net[0]).text == "waiting for ann."
    net.run_to_round(0)
    assert wait_of(net[0]) is None
    net.run(until=3)
    assert wait_of(net[0]).text == "waiting for ann."
    extension.waiting_reason = ""
    assert mentions(wait_of(net[0]).text, "report on this round", "n1")
