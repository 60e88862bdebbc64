"""Tests for peer discovery while a peer waits for other members."""

import asyncio
from types import SimpleNamespace

import pytest

from p2pfl.live.access import discovery
from p2pfl.live.access.discovery import DiscoveryService, mdns_factory
from p2pfl.network.addresses.origins import AddressOrigins
from p2pfl.network.discovery.candidates import Announcement, PeerCandidate, ignore
from p2pfl.network.discovery.mdns import MdnsDiscovery
from p2pfl.storage.keys.network_keys import create_network
from tests.support.slack import SLACK

LOOPBACK = "127.0.0.1"


@pytest.mark.sampled(1)
@pytest.mark.waits(5)
@pytest.mark.parametrize("met", [False, True])
def test_lone_peer_gets_hint_to_join_other_visible_network(monkeypatch, met):
    monkeypatch.setattr(discovery, "_WRONG_NETWORK_HINT_S", 1.0 * SLACK)
    ring, warnings = create_network("home"), []
    access = SimpleNamespace(
        network="home",
        encrypted=True,
        tags=(ring.key.tag,),
        changed=asyncio.Event(),
        aliases=lambda peer: (),
        record_addresses=ignore,
        announcement=lambda addresses: Announcement("ann-1", ring.key.tag, addresses),
    )
    service = DiscoveryService(access, ignore, warnings.append, tuple, lambda: ("0.0.0.0:7711",))

    async def wait():
        async with MdnsDiscovery(None, ignore, ignore, interface=LOOPBACK) as other:
            await other.announce(Announcement("bob-1", "another", ("0.0.0.0:7712",)))
            if met:
                service.mark_verified("bob")
            running = asyncio.create_task(service.run(mdns_factory(access.tags, LOOPBACK)))
            await asyncio.wait([running], timeout=1.5 * SLACK)
            running.cancel()
            await asyncio.wait([running])

    asyncio.run(wait())
    assert [("network invite" in text, "join --replace" in text) for text in warnings] == [(True, True)] * (not met)


@pytest.mark.parametrize(("visible", "expected"), [("lab", 1), ("home", 0)])
def test_lone_peer_gets_hint_to_choose_its_other_network(monkeypatch, visible, expected):
    monkeypatch.setattr(discovery, "_WRONG_NETWORK_HINT_S", 0)
    rings = {name: create_network(name) for name in ("home", "lab")}
    warnings = []
    service = DiscoveryService(SimpleNamespace(network="home", encrypted=True), ignore, warnings.append, tuple, tuple)
    mdns = MdnsDiscovery(None, ignore, ignore, interface=LOOPBACK)
    mdns.other_networks.add(rings[visible].beside("grid").key.tag)
    asyncio.run(service._warn_about_other_networks(mdns))
    assert ["'home'" in text and "--network lab" in text for text in warnings] == [True] * expected


def test_announcement_of_known_member_is_verified_and_needs_no_further_answers():
    member, verified = SimpleNamespace(peer="bob", addresses=("10.0.0.2:7470",)), []
    access = SimpleNamespace(
        peer="ann",
        encrypted=True,
        origins=AddressOrigins(),
        aliases=lambda peer: (f"{peer}-1",),
        find_member=lambda name, members: member if name == "bob-1" else None,
    )
    service = DiscoveryService(access, ignore, ignore, tuple, tuple)
    service._on_verified = verified.append
    for name in ("bob-1", "stranger-1"):
        service._on_candidate(PeerCandidate(name, "home", ("10.0.0.2:7470",)))
    assert verified == ["bob-1"]
