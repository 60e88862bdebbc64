"""Tests how a joining peer replaces the member that it has asked for a model, on the virtual network."""

import pytest

from p2pfl.events import PeerGone, Started
from tests.support.virtual import network


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("fault", ["freeze", "kill", "leave"])
def test_joiner_asks_another_member_once_its_contact_is_gone(fault):
    net = network(4, rounds=30)
    net.run_to_round(1)
    joiner = net.add(4, at=net.now)
    net.run(until=net.now + 0.3)
    contact = net.find_node(joiner.core._components.lifecycle.join_contact)
    if fault == "leave":
        net.stop(contact)
    else:
        net.kill(contact, silent=fault == "freeze")
    net.run(when=lambda: joiner.find_events(Started) and joiner.find_events(PeerGone))
    times = {type(event): time for time, event in joiner.events}
    assert times[Started] - times[PeerGone] < 4  # a new first round is at most three rounds ahead
