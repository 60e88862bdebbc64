"""Tests that a Byzantine member can neither disrupt the start of a run nor amplify the traffic of other peers."""

import msgspec
import pytest

from p2pfl.events import RoundFinished, Started, ViewTaken
from p2pfl.protocol.membership.dial_budget import DIAL_BURST, DIALS_PER_S
from p2pfl.protocol.membership.records import sign_record
from p2pfl.protocol.messages import Join, MemberRecord, MembershipUpdate, ModelOffer, RunDescriptor, Start
from p2pfl.protocol.participant import Dial, Effect
from tests.support.virtual import VirtualNetwork, identity, network
from tests.support.virtual_peer import fingerprint

FAKE_ADDRESS = "10.9.9.9:1"


def fake_members(count: int, start: int) -> tuple[MemberRecord, ...]:
    """Return validly self-signed records of members that do not exist."""
    ids = [identity(1000 + index) for index in range(count)]
    return tuple(
        sign_record(
            MemberRecord(signer.peer, f"0{index}", f"g{index}", (FAKE_ADDRESS,), 0, "member", start), "test", signer
        )
        for index, signer in enumerate(ids)
    )


def count_dials(net: VirtualNetwork) -> list[float]:
    """Return a list that records the time of each later dial to the address of the fake members."""
    dials: list[float] = []
    execute = net._execute

    def counting_execute(node: object, effect: Effect) -> None:
        if isinstance(effect, Dial) and FAKE_ADDRESS in effect.addresses:
            dials.append(net.now)
        execute(node, effect)  # type: ignore[arg-type]

    net._execute = counting_execute  # type: ignore[method-assign, assignment]
    return dials


@pytest.mark.exhaustive
def test_start_message_admits_only_connected_members() -> None:
    net = network(5, rounds=12, min_peers=6)
    net.run(until=20.0)
    attacker, honest = net[4], net.nodes[:4]
    prepared = attacker.core._components.lobby.prepared
    assert prepared is not None
    running = RunDescriptor(
        prepared.settings, prepared.fingerprint, prepared.layout, prepared.tensors, 0, init=prepared.init
    )
    real_members = [
        msgspec.structs.replace(node.core._components.table.me, state="member", since=0) for node in net.nodes
    ]
    dials = count_dials(net)
    for node in honest:
        net.links.inject(attacker, node, Start(running, (*real_members, *fake_members(100, 0))))
    net.run(until=80.0)
    assert [node.find_events(Started)[0].members for node in honest] == [("n0", "n1", "n2", "n3", "n4")] * 4
    assert [node.rounds() for node in honest] == [list(range(12))] * 4
    assert all(member.name[0] == "n" for node in honest for member in node.core.members)
    assert 0 < len(dials) <= len(honest) * (DIAL_BURST + DIALS_PER_S * 60.0)


@pytest.mark.exhaustive
def test_forged_start_during_run_does_not_change_view() -> None:
    net = network(5, rounds=0)
    net.run_to_round(3)
    attacker, honest = net[4], net.nodes[:4]
    run = attacker.core._components.lobby.running
    assert run is not None
    dials, views = count_dials(net), [len(node.find_events(ViewTaken)) for node in honest]
    for node in honest:
        net.links.inject(attacker, node, Start(msgspec.structs.replace(run, init="another"), fake_members(100, 0)))
    net.run(until=net.now + 60.0)
    assert [len(node.find_events(ViewTaken)) for node in honest] == views
    assert all(len(node.core.members) == 5 for node in honest)
    assert all(not any(event.missing for event in node.find_events(RoundFinished)) for node in honest)
    assert 0 < len(dials) <= len(honest) * (DIAL_BURST + DIALS_PER_S * 60.0)


@pytest.mark.slow
def test_mismatched_offers_trigger_rate_limited_membership_updates() -> None:
    net = network(5, rounds=0)
    net.run_to_round(3)
    attacker, sent_before = net[4], net.links.sent[MembershipUpdate.__name__]
    start_time, round = net.now, net[0].core.round
    for number in range(200):
        offer = ModelOffer("share", round, f"{number}", 100, "three", fingerprint(attacker.asked), "other view")
        net.links.inject(attacker, net[0], offer)
    net.run(until=start_time + 3.0)
    assert (round, attacker.peer, "view mismatch") in net[0].count_rejections()
    assert 1 <= net.links.sent[MembershipUpdate.__name__] - sent_before <= 2


def test_repeated_join_request_is_answered_only_to_sender() -> None:
    net = network(5, rounds=0)
    net.run_to_round(3)
    late = net.add(5, at=net.now, asked={})
    net.run(when=lambda: late.core._components.table.me.since is not None)
    net.run(until=net.now + 0.1)  # all members now know the newcomer
    assert late.core.state == "joining"
    sent_before = net.links.sent[MembershipUpdate.__name__]
    for _ in range(20):
        net.links.inject(late, net[0], Join(late.layout, late.data))
    net.run(until=net.now + 0.1)
    assert net.links.sent[MembershipUpdate.__name__] - sent_before == 20
