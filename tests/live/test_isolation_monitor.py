"""Tests that a live peer detects and reports its isolation, and probes the addresses of other peers."""

import asyncio
import json
import socket

import pytest
import torch
from aiohttp import web
from torch import nn

from p2pfl.errors import FetchError
from p2pfl.events import IsolationChanged, Listening, RunEvent, Warned
from p2pfl.live.local import LocalNetwork
from p2pfl.live.monitors import isolation, isolation_monitor
from p2pfl.live.monitors.isolation_monitor import probe_peer
from p2pfl.network.memory import MemoryTransport
from tests.support.messages import mentions

CLASSES = torch.zeros(8, dtype=torch.int64)
ANN = "a" * 52


@pytest.fixture(autouse=True)
def short_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(isolation, "WARNING_DELAY_S", 0.0)
    monkeypatch.setattr(isolation_monitor, "_STATUS_TIMEOUT_S", 1.0)


def run_peers(peers: int, rounds: int) -> tuple[list[RunEvent], list[tuple[int, bool]]]:
    """Run peers in this process, and return the isolation events, the warnings, and each peer's (mixed, isolated)."""
    events: list[RunEvent] = []
    network = LocalNetwork(sinks=(events.append,), steps=1)
    for number in range(peers):
        network.add(str(number), nn.Linear(2, 2), (torch.full((8, 2), float(number)), CLASSES), device="cpu")
    results = network.run(rounds).values()
    reports = [event for event in events if isinstance(event, IsolationChanged | Warned)]
    return reports, [(result.mixed, result.isolated) for result in results]


@pytest.mark.exhaustive
def test_mixing_peers_get_no_isolation_warning() -> None:
    assert run_peers(2, 12) == ([], [(12, False), (12, False)])


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("settings", "blocked"),
    [
        ({}, ""),
        ({}, "2"),
        ({"overlap": True}, ""),
        ({"topology": "one-peer-exponential"}, ""),
    ],
)
def test_only_peer_whose_models_cannot_be_downloaded_is_undelivered(
    monkeypatch: pytest.MonkeyPatch, settings: dict[str, object], blocked: str
) -> None:
    fetch, ids = MemoryTransport.fetch, {}

    async def fetch_unless_blocked(self, address, token, peer, into, owner=""):
        if owner == ids.get(blocked):
            raise FetchError("unreachable", address)
        await fetch(self, address, token, peer, into, owner)

    def record_id(event: RunEvent) -> None:
        if isinstance(event, Listening):
            ids[event.name] = event.peer

    monkeypatch.setattr(MemoryTransport, "fetch", fetch_unless_blocked)
    network = LocalNetwork(sinks=(record_id,), steps=1, **settings)
    for name in "012":
        network.add(name, nn.Linear(2, 2), (torch.full((8, 2), float(name)), CLASSES), device="cpu")
    undelivered = [name for name, result in network.run(1).items() if result.undelivered]
    assert undelivered == list(blocked)


@pytest.mark.exhaustive
def test_peer_in_empty_network_is_warned_once() -> None:
    events, results = run_peers(1, 60)
    assert results == [(0, True)]
    changed, warned = events
    assert isinstance(changed, IsolationChanged)
    assert changed.isolated
    assert isinstance(warned, Warned)
    assert mentions(warned.text, "no other member", "'local'")


@pytest.mark.slow
def test_status_is_not_isolated_with_min_peers_one() -> None:
    statuses: list[dict[str, object]] = []

    def record_status(event: RunEvent) -> None:
        if isinstance(event, IsolationChanged):
            assert peer._run is not None
            statuses.append(json.loads(peer._run._status_json()))

    network = LocalNetwork(sinks=(record_status,), steps=1)
    peer = network.add("0", nn.Linear(2, 2), (torch.zeros(8, 2), CLASSES), device="cpu")
    network.run(8)
    assert [status["isolated"] for status in statuses] == [False]


@pytest.mark.exhaustive
def test_probe_distinguishes_responding_wrong_mute_and_closed_ports() -> None:
    async def probe_all() -> list[str]:
        async def status(_: web.Request) -> web.Response:
            return web.Response(text=json.dumps({"id": ANN}))

        app = web.Application()
        app.router.add_get("/v1/status", status)
        runner = web.AppRunner(app)
        await runner.setup()
        with socket.create_server(("127.0.0.1", 0)) as frozen, socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            site = web.TCPSite(runner, "127.0.0.1", 0)
            await site.start()
            ports = [runner.addresses[0][1], runner.addresses[0][1], frozen.getsockname()[1], closed.getsockname()[1]]
            peer_ids = [ANN, "b" * 52, ANN, ANN]
            answers = [
                await probe_peer(peer_id, f"127.0.0.1:{port}", None, None)
                for peer_id, port in zip(peer_ids, ports, strict=True)
            ]
            await runner.cleanup()
        return list(answers)

    assert asyncio.run(probe_all()) == ["answers", "closed", "mute", "closed"]
