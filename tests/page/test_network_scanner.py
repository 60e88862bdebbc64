"""Tests for the scanner that lists the members of this machine's networks, with real mDNS on 127.0.0.1."""

import asyncio
import threading
import time
import uuid
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from p2pfl.live.access.list_peers import ListedPeer, PeerScan
from p2pfl.network.discovery.candidates import PeerCandidate
from p2pfl.page.network_scanner import NetworkScanner
from p2pfl.storage.keys.network_keys import create_network


@pytest.fixture(autouse=True)
def isolated_home(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("P2PFL_HOME", str(tmp_path))


def wait_for_members(scanner: NetworkScanner) -> list:
    """Wait until the scanner lists at least one member, and return the networks."""
    deadline = time.monotonic() + 20
    while time.monotonic() < deadline:
        networks, error = scanner.snapshot()
        if any(network["members"] for network in networks):
            return networks
        time.sleep(0.05)
    pytest.fail(f"no member was found: {error}")


@pytest.mark.exhaustive
def test_scanner_lists_local_peer_with_its_state() -> None:
    import torch

    from p2pfl.live.peer import Peer

    name = f"n-{uuid.uuid4().hex[:12]}"
    create_network(name)
    samples = (torch.zeros(8, 2), torch.zeros(8, dtype=torch.int64))
    scanner = NetworkScanner("127.0.0.1")

    ids = []

    async def scan_with_peer() -> list:
        peer = Peer("alice", torch.nn.Linear(2, 2), samples, network=name, interface="127.0.0.1", device="cpu")
        task = asyncio.create_task(peer.run())
        try:
            networks = await asyncio.to_thread(wait_for_members, scanner)
            ids.append(peer.id)
            return networks
        finally:
            peer.stop()
            await task
            await asyncio.to_thread(scanner.close)

    (network,) = asyncio.run(scan_with_peer())
    assert network["name"] == name
    assert [member.pop("id") for member in network["members"]] == ids
    assert network["members"] == [{"name": "alice", "state": "waiting", "round": 0, "here": True, "links": ""}]


@pytest.mark.exhaustive
def test_close_does_not_wait_for_unresponsive_peer(monkeypatch) -> None:
    queried, answered = threading.Event(), threading.Event()

    async def slow_query(*_: object) -> None:
        queried.set()
        await asyncio.sleep(30)
        answered.set()

    monkeypatch.setattr("p2pfl.page.network_scanner.query_peers", slow_query)
    create_network(f"n-{uuid.uuid4().hex[:12]}")
    scanner = NetworkScanner("127.0.0.1")
    scanner.snapshot()
    deadline = time.monotonic() + 20
    while not queried.wait(0.1) and time.monotonic() < deadline:
        scanner.snapshot()
    scanner.close()
    assert (queried.is_set(), answered.is_set()) == (True, False)


def test_scanner_skips_mdns_without_networks(monkeypatch) -> None:
    keys_checked = threading.Event()

    def no_networks() -> list:
        keys_checked.set()
        return []

    def fail(*_: object, **__: object) -> None:
        pytest.fail("mDNS discovery was started")

    monkeypatch.setattr("p2pfl.page.network_scanner.networks", no_networks)
    monkeypatch.setattr("p2pfl.network.discovery.mdns.MdnsDiscovery", fail)
    scanner = NetworkScanner("127.0.0.1")
    assert scanner.snapshot() == ([], "")
    assert keys_checked.wait(10)
    scanner.close()
    assert scanner.snapshot() == ([], "")


@pytest.mark.slow
def test_large_network_is_queried_once_and_then_twelve_peers_at_a_time(monkeypatch) -> None:
    key = create_network("class").keys[0]
    ids = {key.alias(peer): peer for peer in (f"{index:052}" for index in range(30))}
    candidates = [PeerCandidate(alias, key.tag, (f"127.0.0.1:{7000 + index}",)) for index, alias in enumerate(ids)]
    queried, listed, scanner = [], [], NetworkScanner()

    @asynccontextmanager
    async def discovery(*_: object, **__: object):
        yield SimpleNamespace(candidates=lambda: candidates, warning="")

    async def query(due, *_: object) -> PeerScan:
        queried.append([entry.peer for entry in due])
        rows = [ListedPeer("ann", ids[entry.peer], entry.addresses, "class", "", 0, "training", True) for entry in due]
        return PeerScan(rows, [], 0)

    def pause(_: float) -> None:
        listed.append([member["state"] for network in scanner.snapshot()[0] for member in network["members"]])
        scanner._poller.should_continue = len(queried) < 4
        if len(queried) == 3:
            candidates.pop()

    monkeypatch.setattr("p2pfl.network.discovery.mdns.MdnsDiscovery", discovery)
    monkeypatch.setattr("p2pfl.page.network_scanner.query_peers", query)
    scanner._poller = SimpleNamespace(pause=pause, keep_alive=lambda: None)
    asyncio.run(scanner._scan())
    assert [len(aliases) for aliases in queried] == [30, 12, 12, 12]
    assert {alias for aliases in queried[1:] for alias in aliases} == {entry.peer for entry in candidates}
    assert listed[1:] == [["training"] * count for count in (30, 30, 30, 29)]
