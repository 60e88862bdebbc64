"""Tests for a node that stays in the network of training peers without taking part in their runs."""

import pytest

from p2pfl.events import PeerGone, PeerJoined, Started, Told
from p2pfl.grid.node.node import GridNode
from p2pfl.grid.node.observer_roster import ObserverRoster
from p2pfl.live.access.discovery import no_discovery
from p2pfl.network.http.transport import HttpTransport
from p2pfl.protocol.membership.membership import MemberConfig
from p2pfl.protocol.membership.records import sign_record
from p2pfl.protocol.messages import (
    PROTOCOL_VERSIONS,
    Ack,
    Hello,
    MemberRecord,
    MembershipUpdate,
    Ping,
    Probe,
    Suspicion,
)
from p2pfl.protocol.participant import Dial, Effect, LinkLost, LinkOpened, MessageReceived, Send
from tests.support.large_networks import reported_dead
from tests.support.nodes import EventWaiter, PeerGroup, ToyLearner, run_scenario
from tests.support.virtual import VirtualNetwork, identity
from tests.support.virtual_rosters import add_roster


def record(number: int, **fields: object) -> MemberRecord:
    keys = identity(number)
    member = MemberRecord(keys.peer, f"seat-{number}", f"n{number}", (f"10.0.0.{number}:7470",), 1, **fields)
    return sign_record(member, "home", keys)


def new_roster() -> ObserverRoster:
    return ObserverRoster(MemberConfig(record(0, state="observer"), identity(0), "home", "hub"))


def connect(roster: ObserverRoster, link: int, me: MemberRecord, *members: MemberRecord) -> list[Effect]:
    hello = Hello(
        versions=PROTOCOL_VERSIONS, network="home", instance=me.name, me=me, members=members, max_body=0, asked={}
    )
    return roster.handle(LinkOpened(link, None, me.peer), 0.0) + roster.handle(MessageReceived(link, hello), 0.0)


def test_lists_only_connected_peers_without_their_rounds() -> None:
    roster, reported = new_roster(), record(2, state="member", since=0)
    departed = record(3, state="left", since=0, until=2)
    effects = connect(roster, 1, record(1, state="member", since=0), reported, departed)
    assert {(m.name, m.state, m.since) for m in roster.members} == {("n0", "observer", None), ("n1", "lobby", None)}
    assert [effect.key for effect in effects if isinstance(effect, Dial)] == [reported.peer]


def test_lost_peer_is_forgotten_without_a_report() -> None:
    roster = new_roster()
    connect(roster, 1, record(1))
    connect(roster, 2, record(2))
    effects = roster.handle(LinkLost(1, "broken"), 1.0)
    assert not any(isinstance(effect, Send | Dial) for effect in effects)
    assert {member.name for member in roster.members} == {"n0", "n2"}


def test_answers_pings_and_refutes_suspicions() -> None:
    roster = new_roster()
    connect(roster, 1, record(1))
    assert roster.handle(MessageReceived(1, Ping(7, b"digest")), 1.0) == [Send(1, Ack(7, 1))]
    (refutation,) = roster.handle(MessageReceived(1, Suspicion(identity(0).peer, 1)), 1.0)
    assert refutation == Send(1, MembershipUpdate(tuple(m for m in roster.members if m.incarnation == 2)))


@pytest.mark.exhaustive
def test_introduces_the_peers_of_successive_runs() -> None:
    async def scenario() -> None:
        watch, transport = EventWaiter(), HttpTransport(("127.0.0.1",), 0)
        hub = GridNode("hub", observer=True, purpose="", transport=transport, discovery=no_discovery, sinks=(watch,))
        async with hub:
            for run, names in enumerate(("ab", "cd"), 1):
                group = PeerGroup(min_peers=2, rounds=2)
                for name in names:
                    await group.start(name, ToyLearner(1.0), peers=hub.addresses)
                for result in (await group.results()).values():
                    assert [(row.neighbors, row.missing) for row in result.history] == [(1, 0), (1, 0)]
                events = group.all[names[0]].watch
                assert events.all(Started)[0].members == tuple(names)
                assert [event.name for event in events.all(PeerJoined)] == [names[1]]
                assert "hub" in events.all(Told)[0].text
                await watch.wait_for(PeerGone, 2 * run, reason="left")

    run_scenario(scenario())


def test_pings_a_peer_for_another_and_passes_the_reply_on() -> None:
    roster = new_roster()
    connect(roster, 1, record(1))
    connect(roster, 2, record(2))
    (ping,) = roster.handle(MessageReceived(1, Probe(7, identity(2).peer)), 1.0)
    assert ping.link == 2
    assert roster.handle(MessageReceived(2, Ack(ping.message.number, 1, b"digest")), 1.0) == [Send(1, Ack(7, 1))]
    assert roster.handle(MessageReceived(2, Ack(ping.message.number, 1, b"digest")), 9.0) == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_first", [True, False])
def test_links_to_a_large_run_gradually_and_causes_no_suspicion(is_first: bool) -> None:
    net = VirtualNetwork(lambda rng: rng.uniform(0.002, 0.02), min_peers=24, rounds=1000)
    hub = add_roster(net, 99, ObserverRoster, "observer") if is_first else None
    peers = [net.add(index, discovers="first") for index in range(24)]
    net.run_to_round(2, *peers)
    if hub is None:
        hub = add_roster(net, 99, ObserverRoster, "observer")
        net.run(net.now + 1)
        assert len(hub.ends) <= 20
    net.run(net.now + 8)
    assert len(hub.ends) == 24
    assert max(len(peer.ends) for peer in peers) <= 9
    assert not net.links.sent["Suspicion"]
    net.kill(hub)
    net.run(net.now + 10)
    assert all(reported_dead(peer) == {hub.name} for peer in peers)
