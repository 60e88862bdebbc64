"""Tests a run that starts while two peers still decide which of their two connections to keep."""

import asyncio
import threading
from functools import partial

import pytest

from p2pfl.events import PeerJoined, Started, Told
from p2pfl.live.driver.control_links import ControlLinks
from p2pfl.protocol.messages import Start, decode
from tests.support.loops import TIMEOUT_S, Loops, Site, have_same_weights, results, start


class MutualLoops(Loops):
    """Two loops that dial each other."""

    def __init__(self):
        super().__init__()
        self._both_listen = threading.Barrier(2)

    def _discover(self, found, warn):
        self._both_listen.wait(TIMEOUT_S)
        return super()._discover(found, warn)

    def count(self, name, kind):
        return sum(isinstance(event, kind) for event in self.events[name])


async def until(condition):
    while not condition():  # noqa: ASYNC110  # another thread changes it
        await asyncio.sleep(0.01)


@pytest.mark.exhaustive
def test_late_handshake_of_the_preferred_connection_keeps_the_peers_linked(monkeypatch):
    loops = MutualLoops()
    read_hello = ControlLinks._read_hello

    has_stale_hello = threading.Event()

    async def read_in_order(self, link_id, connection, bucket):
        """Let site-1 read the preferred connection's hello, and then the start. site-0 reads its hello last."""
        starter, joiner = (event.peer for event in sorted(loops._listening, key=lambda event: event.name))
        remote = connection.link.authenticated_peer
        is_preferred = bool(connection.dialed) == (remote == max(starter, joiner))  # the lower ID has dialed it
        if is_preferred and remote == joiner:
            await until(lambda: loops.count("site-1", Told))
        elif is_preferred:
            await until(lambda: loops.count("site-0", Started))
        elif remote == starter:
            monkeypatch.setattr(connection.link, "receive", partial(receive_late, connection.link.receive))
        has_arrived = await read_hello(self, link_id, connection, bucket)
        if is_preferred:
            has_stale_hello.set()
        return has_arrived

    async def receive_late(receive):
        data = await receive()
        if isinstance(decode(data), Start):
            await until(has_stale_hello.is_set)
        return data

    monkeypatch.setattr(ControlLinks, "_read_hello", read_in_order)
    sites = [Site(number) for number in range(2)]
    peers = results(*(start(loops.train, site, 6) for site in sites))
    assert [loops.count(site.name, PeerJoined) for site in sites] == [1, 1]
    assert not any("missing" in peer.result.failures for peer in peers)
    assert have_same_weights(sites)
