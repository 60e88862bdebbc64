"""Tests whose initial weights a run starts from, and that a peer waits for the settings that its model needs."""

import pytest
from msgspec.structs import replace

from p2pfl.events import Told, Warned
from p2pfl.protocol.messages import Join, Message, ModelReady
from p2pfl.protocol.starting.lobby import SETTINGS_WAIT_S
from tests.support.messages import mentions
from tests.support.virtual import VirtualNetwork, network
from tests.support.virtual_peer import VirtualPeer

FIRST, SECOND = [7.0, 8.0, 9.0], [1.0, 2.0, 3.0]


def start_values(net: VirtualNetwork) -> list[list[float]]:
    return [node.trains[0].vector.tolist() for node in net.nodes]


def warnings_of(node: VirtualPeer) -> str:
    return " ".join(event.text for event in node.find_events(Warned))


def run(*weights: list[float] | None, may_send: bool = True, **settings: str | bool) -> VirtualNetwork:
    net = VirtualNetwork(min_peers=len(weights), rounds=2, **settings)
    for index, values in enumerate(weights):
        net.add(index, weights=values, may_send_weights=may_send)
    net.run()
    assert all(node.rounds() == [0, 1] and not node.count_rejections() for node in net.nodes)
    return net


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("owner", range(4))
@pytest.mark.parametrize("settings", [{}, {"secure": True, "topology": "complete"}])
def test_run_starts_from_only_weights_at_any_seat(owner: int, settings: dict[str, str | bool]) -> None:
    net = run(*(FIRST if index == owner else None for index in range(4)), **settings)
    assert start_values(net) == [FIRST] * 4
    assert set(net[owner].weight_recipients) == {node.peer for node in net.nodes} - {net[owner].peer}
    assert all(mentions(node.find_events(Told)[0].text, f"n{owner}") for node in net.nodes)


def test_lowest_seat_wins_and_every_peer_reports_it() -> None:
    net = run(None, FIRST, SECOND)
    assert start_values(net) == [FIRST] * 3
    assert all(mentions(warnings_of(node), "n1") for node in net.nodes)
    assert ["not used" in warnings_of(node) for node in net.nodes] == [False, False, True]
    assert net[2].weight_recipients == ()


@pytest.mark.slow
@pytest.mark.parametrize("may_send", [True, False])
def test_identical_weights_are_used_without_transfer(may_send: bool) -> None:
    net = run(FIRST, FIRST, FIRST, may_send=may_send)
    assert start_values(net) == [FIRST] * 3
    assert net.links.sent["SnapshotRequest"] == 0
    assert not any(node.weight_recipients or warnings_of(node) for node in net.nodes)


@pytest.mark.slow
@pytest.mark.parametrize("weights", [(FIRST, None, None), (None, FIRST, None), (FIRST, FIRST, SECOND)])
def test_weights_without_permission_are_not_used(weights: tuple[list[float] | None, ...]) -> None:
    net = run(*weights, may_send=False)
    assert start_values(net) == [net[0].init.tolist()] * 3
    assert ["--share-init" in warnings_of(node) for node in net.nodes] == [values is not None for values in weights]


def test_copied_proof_does_not_unlock_weights() -> None:
    net, proofs = VirtualNetwork(min_peers=2, rounds=1), []
    net.add(0, weights=FIRST, may_send_weights=False)
    net.add(1, prepare_s=1.0)

    def copy_proof(sender: VirtualPeer, receiver: VirtualPeer, message: Message) -> Message:
        if not isinstance(message, ModelReady):
            return message
        proofs.append(message.init_proof)
        return replace(message, init_proof=proofs[0])

    net.links.alter.append(copy_proof)
    net.run()
    assert proofs[0]
    assert FIRST not in start_values(net)


def test_starter_whose_model_contains_private_weights_stops() -> None:
    net = VirtualNetwork(min_peers=2)
    net.add(0, init=FIRST, weights=FIRST, may_send_weights=False)
    net.add(1, wait_s=5.0)
    net.run()
    assert net[0].done is not None
    assert mentions(net[0].done.error, "--share-init")
    assert not net[1].trains


@pytest.mark.slow
def test_late_peer_is_told_that_its_weights_are_not_used() -> None:
    net = network(2, rounds=12)
    late = net.add(2, at=3.0, asked={}, weights=FIRST)
    net.run()
    assert mentions(warnings_of(late), "not used", "already started")
    assert late.rounds()[-1] == 11
    assert late.weight_recipients == ()


def test_checkpoints_take_precedence() -> None:
    net = VirtualNetwork(min_peers=2, rounds=6)
    net.add(0, weights=FIRST)
    net.add(1, start_round=4, init=SECOND)
    net.run()
    assert net[0].trains[4].vector.tolist() == SECOND
    assert mentions(warnings_of(net[0]), "not used")


@pytest.mark.slow
def test_private_start_admits_only_late_peers_with_same_weights() -> None:
    net = VirtualNetwork(min_peers=2, rounds=12)
    for index, at in enumerate((0.0, 0.0, 3.0, 3.0)):
        net.add(index, at=at, weights=FIRST, may_send_weights=False)
    without = net.add(4, at=3.0)
    net.links.alter.append(  # a peer that asks to join although it lacks the weights
        lambda sender, _, message: (
            replace(message, has_init=False) if sender is net[3] and isinstance(message, Join) else message
        )
    )
    net.run(until=30.0)
    assert net[2].rounds()[-1] == 11
    assert not net[3].trains
    assert without.done is not None
    assert mentions(without.done.error, "--init", "--share-init")


def test_weights_unknown_to_starter_are_reported_as_unused() -> None:
    net = VirtualNetwork(min_peers=2, rounds=1)
    net.add(0)
    net.add(1, weights=FIRST)
    net.links.alter.append(
        lambda sender, _, message: replace(message, init="") if isinstance(message, ModelReady) else message
    )
    net.run()
    assert start_values(net) == [net[0].init.tolist()] * 2
    assert mentions(warnings_of(net[1]), "not used", "lowest seat")


@pytest.mark.slow
@pytest.mark.parametrize(("first_at", "min_peers"), [(0.0, 1), (0.0, 2), (20.0, 2)])
def test_peer_adopts_setting_that_its_model_needs(first_at: float, min_peers: int) -> None:
    net = VirtualNetwork()
    net.add(1, at=first_at, asked={"buffers": "mix", "rounds": 12, "min_peers": min_peers})
    joiner = net.add(0, at=3.0, asked={}, needs="buffers")
    net.run()
    assert joiner.rounds()[-1] == 11


@pytest.mark.parametrize(("peers", "limit_s"), [(1, SETTINGS_WAIT_S + 1), (2, 2.0)])
def test_peer_stops_if_nobody_requests_needed_setting(peers: int, limit_s: float) -> None:
    net = VirtualNetwork()
    for index in range(peers):
        net.add(index, needs="" if index else "buffers")
    net.run(until=limit_s)
    assert net[0].done is not None
