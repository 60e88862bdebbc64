"""Tests that a ban on this machine reaches peers and queries that were given the network key as an argument."""

import asyncio

import pytest

from p2pfl.errors import NetworkError
from p2pfl.events import Listening, PeerGone, RoundFinished
from p2pfl.fits.queries.secure_statistics import secure_statistics_async
from p2pfl.live.peer import Peer, no_discovery
from p2pfl.storage.keys.network_keys import create_network
from tests.support.bans import STRANGER, notice_bans_at_once, store_ban
from tests.support.nodes import EventWaiter, ToyLearner
from tests.support.transports import run

_LOOPBACK = {"interface": "127.0.0.1", "port": 0, "discovery": no_discovery}
pytestmark = pytest.mark.slow


def test_running_peer_disconnects_a_member_that_is_banned_on_its_machine(monkeypatch):
    notice_bans_at_once(monkeypatch)
    token = create_network("lab").token

    def create_peer(name, events, **options):
        return Peer(name, lambda _: ToyLearner(1.0), key=token, rounds=0, sinks=(events,), **_LOOPBACK, **options)

    async def scenario():
        events = EventWaiter()
        ann = create_peer("ann", events)
        tasks = [asyncio.create_task(ann.run())]
        address = (await events.wait_for(Listening)).addresses[0]
        with monkeypatch.context() as elsewhere:
            elsewhere.setattr("p2pfl.live.access.credentials.watch_if_stored", lambda ring: None)
            eve = create_peer("eve", EventWaiter(), peers=(address,))
            tasks.append(asyncio.create_task(eve.run()))
            await events.wait_for(RoundFinished, neighbors=1)
        store_ban("lab", eve.id)
        await events.wait_for(PeerGone, other=eve.id)
        ann.stop()
        eve.stop()
        await asyncio.gather(*tasks, return_exceptions=True)

    run(scenario())


def test_waiting_query_ends_after_a_ban(monkeypatch):
    notice_bans_at_once(monkeypatch)
    ring = create_network("lab")

    async def scenario():
        events = EventWaiter()
        query = asyncio.create_task(
            secure_statistics_async({"age": range(20)}, name="ann", key=ring, min_peers=3, sinks=(events,), **_LOOPBACK)
        )
        await events.wait_for(Listening)
        store_ban("lab", STRANGER)
        with pytest.raises(NetworkError, match="banned"):
            await query

    run(scenario())
