"""Tests for the lobby: which peer starts a run, with which settings and model, and when a run cannot start."""

import pytest

from p2pfl.events import Started, ViewTaken, Warned
from p2pfl.protocol.messages import Message, Start
from tests.support.cores import initial_members
from tests.support.messages import mentions
from tests.support.virtual import VirtualNetwork, network
from tests.support.virtual_peer import VirtualPeer

# Starting a run


def test_lowest_seat_starts_run_once_min_peers_are_present() -> None:
    net = VirtualNetwork(min_peers=3)
    net.add(0)
    net.add(1, at=5.0)
    net.run(until=20.0)
    assert [node.core.state for node in net.nodes] == ["lobby", "lobby"]
    net.add(2, at=20.0)
    net.run()
    assert initial_members(net) == [("n0", "n1", "n2")] * 3
    assert min(time for time, event in net[0].events if isinstance(event, Started)) > 20.0
    assert net.links.sent["Start"] == 2  # sent by one peer to the other two


def test_start_waits_for_peer_with_slow_setup() -> None:
    net = network(3)
    net[0].prepare_s = 30.0
    net.run()
    assert initial_members(net) == [("n0", "n1", "n2")] * 3
    assert all(node.rounds() == [0, 1, 2, 3, 4] for node in net.nodes)


@pytest.mark.slow
@pytest.mark.parametrize("close_delay_s", [0.0, 0.1, 0.5, 2.0])
def test_run_starts_after_lowest_seat_is_suspended_and_reconnects(close_delay_s: float) -> None:
    net = VirtualNetwork(min_peers=3)
    lowest = net.add(0, identity_number=1)
    net.add(1, identity_number=0, at=0.5, discovers="first")
    net.run(until=5.0)
    net.suspend(lowest, 3.0)
    net.run(until=8.0)
    for end in list(lowest.ends.values()):
        net.links.close(end, close_delay_s)  # the other peer treats the new connection as redundant
    net.add(2, at=10.0)
    net.run(until=60.0)
    assert initial_members(net) == [("n0", "n1", "n2")] * 3


@pytest.mark.parametrize("close_delay_s", [0.1, 2.0])
def test_lost_start_message_is_resent_on_new_connection(close_delay_s: float) -> None:
    net = VirtualNetwork(min_peers=2)
    net.add(0, identity_number=1)
    net.add(1, identity_number=0, at=0.5, discovers="first")
    lost: list[Message] = []

    def drop_first_start(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message | None:
        if not isinstance(message, Start) or lost:
            return message
        lost.append(message)
        for end in list(sender.ends.values()):
            net.links.close(end, close_delay_s)  # the other peer treats the new connection as redundant
        return None

    net.links.alter.append(drop_first_start)
    net.run(until=60.0)
    assert len(lost) == 1
    assert initial_members(net) == [("n0", "n1")] * 2
    assert [node.rounds()[-1] for node in net.nodes] == [4, 4]


def test_explicit_settings_override_defaults_regardless_of_seat() -> None:
    net = VirtualNetwork()
    net.add(0, asked={})
    net.add(1, asked={"rounds": 2, "topology": "complete"})
    net.run()
    for node in net.nodes:
        assert node.find_events(Started)[0].settings == {"rounds": 2, "topology": "complete"}
        assert node.rounds() == [0, 1]
        assert node.find_events(ViewTaken)[0].topology == "complete"


CUSTOM_ALGORITHM = {"algorithm": "theirs.py:f"}
GOSSIP = {"algorithm": "gossip"}  # explicit, because live peers send each other their default settings


@pytest.mark.slow
def test_peers_without_requested_custom_code_warn_and_keep_waiting() -> None:
    net = VirtualNetwork()
    net.add(1, asked={**GOSSIP, "min_peers": 3})
    net.add(2, asked={})
    net.add(
        0, at=5.0, asked={**CUSTOM_ALGORITHM, "min_peers": 3}, code=("theirs.py:f",), wait_s=60.0
    )  # the lowest seat
    net.run(until=20.0)
    assert [node.core.state for node in net.nodes] == ["lobby"] * 3
    for waiting in (net[0], net[1]):
        (text,) = [event.text for event in waiting.find_events(Warned)]
        assert mentions(text, "n0", "--algorithm theirs.py:f", "third-party code")
        assert mentions(text, "trust", "start this peer with --algorithm")
    (warning,) = net[2].find_events(Warned)
    assert mentions(warning.text, "--algorithm theirs.py:f", "n1, n2")
    net.add(3, at=20.0, asked={})
    net.run()
    assert [node.rounds() for node in net.nodes] == [[0, 1, 2, 3, 4], [0, 1, 2, 3, 4], [], [0, 1, 2, 3, 4]]
    assert net[2].done is not None
    assert mentions(net[2].done.error, "algorithm=theirs.py:f", "--algorithm")


@pytest.mark.slow
def test_recipe_with_most_peers_starts() -> None:
    net = VirtualNetwork(min_peers=2)
    for seat in (0, 1):
        net.add(seat, asked=CUSTOM_ALGORITHM, code=("theirs.py:f",))
    for seat in (2, 3, 4):
        net.add(seat, asked=GOSSIP)
    net.run()
    assert [len(node.rounds()) for node in net.nodes] == [0, 0, 5, 5, 5]


@pytest.mark.slow
def test_custom_code_requested_by_one_peer_is_used_if_all_have_it() -> None:
    net = VirtualNetwork(min_peers=3)
    net.add(0, asked={}, code=("theirs.py:f",))
    net.add(1, asked=CUSTOM_ALGORITHM, code=("theirs.py:f",))
    net.add(2, asked={}, code=("theirs.py:f",))
    net.run()
    assert [event.settings["algorithm"] for node in net.nodes for event in node.find_events(Started)] == [
        "theirs.py:f"
    ] * 3


@pytest.mark.slow
def test_code_mismatch_with_lower_seat_stops_peer_before_run() -> None:
    net = VirtualNetwork(min_peers=2)
    for seat, code in enumerate([{"algorithm": "1"}, {"algorithm": "2"}, {"algorithm": "1", "loss": "3"}, {}]):
        net.add(seat, asked=CUSTOM_ALGORITHM, code=("theirs.py:f",), codes=code)
    net.run()
    assert [len(node.rounds()) for node in net.nodes] == [5, 0, 5, 5]  # a peer without digests may be release 0.1.0
    assert net[1].done is not None
    assert mentions(net[1].done.error, "network 'test'", "different code", "theirs.py:f")


@pytest.mark.slow
def test_peer_with_code_mismatch_waits_for_matching_lower_seat() -> None:
    net = VirtualNetwork(min_peers=2)
    for seat, (at, digest) in enumerate([(2, "1"), (0, "2"), (0, "1")]):
        net.add(seat, at=at, asked=CUSTOM_ALGORITHM, code=("theirs.py:f",), codes={"algorithm": digest})
    net.run()
    assert [len(node.rounds()) for node in net.nodes] == [5, 0, 5]


def test_code_mismatch_between_two_peers_stops_higher_seat() -> None:
    net = VirtualNetwork(min_peers=2)
    for seat, digest in enumerate("12"):
        net.add(seat, asked=CUSTOM_ALGORITHM, code=("theirs.py:f",), codes={"algorithm": digest})
    net.run(until=20.0)
    assert net[0].done is None
    assert net[1].done is not None
    assert mentions(net[1].done.error, "n0", "different code", "theirs.py:f")


@pytest.mark.slow
def test_late_joiner_with_different_code_is_rejected() -> None:
    net = VirtualNetwork(min_peers=2)
    for seat, (at, digest) in enumerate([(0, "1"), (0, "1"), (3, "2"), (3, "1")]):
        net.add(seat, at=at, asked=CUSTOM_ALGORITHM, code=("theirs.py:f",), codes={"algorithm": digest})
    net.run()
    assert [len(node.rounds()) > 0 for node in net.nodes] == [True, True, False, True]
    assert net[2].done is not None
    assert mentions(net[2].done.error, "network 'test'", "different code", "theirs.py:f")


def test_conflicting_settings_stop_higher_seat_with_both_values() -> None:
    net = VirtualNetwork()
    net.add(0, asked={"rounds": 3})
    net.add(1, asked={"rounds": 7})
    net.add(2, asked={})
    net.run()
    assert net[1].done is not None
    assert mentions(net[1].done.error, "n0", "rounds=3", "rounds=7", "--rounds", "--run")
    assert net[0].rounds() == net[2].rounds() == [0, 1, 2]


def test_late_joiner_with_conflicting_settings_reports_both_values() -> None:
    net = network(2, rounds=20)
    late = net.add(2, at=3.0, asked={"rounds": 7})
    net.run()
    assert late.done is not None
    assert mentions(late.done.error, "network 'test'", "rounds=20", "rounds=7", "--rounds", "--run")


def test_peers_adopt_initial_model_of_starter() -> None:
    net = VirtualNetwork(min_peers=3, rounds=4)
    for index in range(3):
        net.add(index, init=[7.0, 7.0, 7.0] if index else None)
    reference = network(3, rounds=4)
    net.run()
    reference.run()
    assert [node.rounds() for node in net.nodes] == [[0, 1, 2, 3]] * 3
    assert [node.model_values() for node in net.nodes] == [node.model_values() for node in reference.nodes]
    assert all(not node.count_rejections() for node in net.nodes)


@pytest.mark.slow
def test_wait_timeout_without_enough_peers_is_error() -> None:
    net = VirtualNetwork(min_peers=3)
    net.add(0, wait_s=30.0)
    net.add(1, wait_s=40.0)
    net.run()
    assert net[0].done is not None
    assert mentions(net[0].done.error, "only 1", "30 s", "--peer HOST:PORT", "p2pfl doctor")
    assert net[1].done is not None
    assert mentions(net[1].done.error, "only 1", "40 s")  # the other peer has already timed out


@pytest.mark.exhaustive
def test_wait_timeout_does_not_apply_to_setup_after_joining() -> None:
    net = network(2, rounds=40)
    late = net.add(2, at=3.0, asked={}, wait_s=5.0, prepare_s=10.0)
    net.run()
    assert late.done is not None
    assert late.done.error == ""
    assert late.rounds()[-1] == 39


@pytest.mark.slow
def test_settings_of_departed_peer_are_discarded() -> None:
    net = VirtualNetwork()
    net.add(0, asked={"min_peers": 3})
    departing = net.add(1, asked={"rounds": 2})
    net.at(2.0, lambda: net.stop(departing))
    net.add(2, at=3.0, asked={})
    net.add(3, at=3.0, asked={})
    net.run()
    assert net[0].find_events(Started)[0].settings == {"min_peers": 3}
    assert [node.rounds() for node in net.nodes] == [[0, 1, 2, 3, 4], [], [0, 1, 2, 3, 4], [0, 1, 2, 3, 4]]


def test_peers_with_same_data_are_warned() -> None:
    net = VirtualNetwork(min_peers=2, rounds=1)
    for index in range(2):
        net.add(index, data="the same")
    net.run()
    for node, other in zip(net.nodes, ("n1", "n0"), strict=True):
        assert mentions(node.find_events(Warned)[0].text, other, "same data", "--part I/N", "--data")


def test_network_resumes_from_latest_checkpoint() -> None:
    net = VirtualNetwork(min_peers=3, rounds=8)
    for index in range(3):
        net.add(index, start_round=[5, 6, 5][index], init=[float(index)] * 3)
    net.run()
    assert [node.rounds() for node in net.nodes] == [[6, 7]] * 3


# Runs that cannot start


def test_topology_invalid_for_min_peers_stops_all_peers() -> None:
    net = network(5, rounds=2, topology="torus")
    net.run()
    for node in net.nodes:
        assert node.rounds() == []
        assert node.done is not None
        assert mentions(node.done.error, "cannot start", "5 peers", "prime")
        assert mentions(node.done.error, "--topology", "--mixing", "--min-peers")


@pytest.mark.slow
def test_topology_invalid_for_present_peers_stops_starter() -> None:
    net = VirtualNetwork(topology="pairs", min_peers=2, rounds=3)
    net.add(0, prepare_s=1.0)
    for index in (1, 2):
        net.add(index)
    net.run()
    assert net[0].done is not None
    assert mentions(net[0].done.error, "cannot start", "3 peers", "even number")
    assert [node.rounds() for node in net.nodes] == [[], [0, 1, 2], [0, 1, 2]]  # the other two peers can start


@pytest.mark.slow
def test_impossible_combination_of_settings_warns_and_waits() -> None:
    net = VirtualNetwork(rounds=2)
    net.add(0, asked={"min_peers": 3, "rounds": 2})
    net.add(1, asked={"topology": "pairs"})
    net.run(until=5.0)
    assert [node.core.state for node in net.nodes] == ["lobby", "lobby"]
    for node in net.nodes:
        (warning,) = node.find_events(Warned)
        assert mentions(warning.text, "cannot start", "3 peers", "pairs")
    net.stop(net[1])
    for index in (2, 3):
        net.add(index, at=10.0, asked={})
    net.run()
    assert [node.rounds() for node in net.nodes] == [[0, 1], [], [0, 1], [0, 1]]


def test_huge_min_peers_is_refused_without_building_a_topology() -> None:
    net = VirtualNetwork(topology="complete", min_peers=1 << 31)
    net.add(0, wait_s=5.0)
    net.run()
    assert net[0].done is not None
    assert mentions(net[0].done.error, "--min-peers", "4096")
