"""Tests that a model share goes without a hash only where TLS protects it."""

import asyncio
from contextlib import closing, suppress
from typing import Any

import pytest
import torch
from msgspec.structs import replace

from p2pfl.averaging.method import make_method
from p2pfl.averaging.peer_averaging import PeerAverager
from p2pfl.bench.harness.peers import body_service, make_credentials
from p2pfl.live.driver import control_links
from p2pfl.live.driver.model_transfer import ModelTransfer
from p2pfl.network.buffers import BufferPool
from p2pfl.network.http.transport import HttpTransport
from p2pfl.network.transport import body_from_blocks
from p2pfl.protocol.messages import Message, ModelOffer, encode
from p2pfl.protocol.participant import Event, Fetch, Fetched, FetchFailed
from p2pfl.trust.identity import Identity
from p2pfl.vectors.layout import ModelLayout
from tests.support.nodes import LONG_DEADLINE, PeerGroup, ToyLearner, run_scenario

SECRET = bytes(32)
LAYOUT = ModelLayout((("weights", (200_000,)),))
VECTOR = torch.arange(200_000.0)


def make_transport(index: int, uses_tls: bool) -> HttpTransport:
    return HttpTransport(("127.0.0.1",), 0, credentials=make_credentials(index, SECRET) if uses_tls else None)


@pytest.mark.slow
@pytest.mark.parametrize(("uses_tls", "hash_bytes"), [(True, 0), (False, 32)])
def test_hash_is_left_out_only_over_tls(uses_tls: bool, hash_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    lengths = set()

    def encode_and_record(message: Message) -> bytes:
        if isinstance(message, ModelOffer) and message.kind == "share":
            lengths.add(len(message.payload))
        return encode(message)

    async def scenario() -> None:
        group = PeerGroup(min_peers=2, rounds=1, **LONG_DEADLINE)
        for index, target in enumerate((2.0, 6.0)):
            identity = Identity(bytes([index + 1]) * 32)
            await group.start(f"peer{index}", ToyLearner(target), make_transport(index, uses_tls), identity=identity)
        for result in (await group.results()).values():
            assert result.vector is not None
            assert result.vector.tolist() == [2.0] * 3

    monkeypatch.setattr(control_links, "encode", encode_and_record)
    run_scenario(scenario())
    assert lengths == {hash_bytes}


def download(uses_tls: bool = True, flipped_at: int = -1, sender_index: int = 1, **offer_fields: Any) -> Event:
    """Download the share of peer 1 through a proxy, which flips a bit at a position of the stream."""
    events: list[Event] = []
    local = make_transport(0, uses_tls)
    remote = make_transport(sender_index, uses_tls)
    body = body_from_blocks(memoryview(LAYOUT.header + VECTOR.numpy().tobytes()))
    offer = replace(ModelOffer("share", 0, "0.x", body.length, LAYOUT.digest, "recipe"), **offer_fields)
    traffic = control_links.TrafficCounters()
    transfer = ModelTransfer("me", local, BufferPool(), traffic, lambda _: None, events.append, print, lambda: uses_tls)
    transfer.averaging = PeerAverager(make_method(), LAYOUT)

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        position = flipped_at
        with closing(writer), suppress(ConnectionError):
            while data := bytearray(await reader.read(1 << 16)):
                if 0 <= position < len(data):
                    data[position] ^= 1
                position -= len(data)
                writer.write(data)
                await writer.drain()

    async def scenario() -> None:
        async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            remote_reader, remote_writer = await asyncio.open_connection("127.0.0.1", remote.port)
            tasks.create_task(copy(reader, remote_writer))
            tasks.create_task(copy(remote_reader, writer))

        proxy = await asyncio.start_server(forward, "127.0.0.1", 0)
        address = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        service = body_service(lambda token, peer: body)
        async with proxy, asyncio.TaskGroup() as tasks, local.serve(service), remote.serve(service):
            await transfer.fetch(Fetch(make_credentials(1, SECRET).peer, (address,), offer))

    asyncio.run(scenario())
    (event,) = events
    return event


def test_share_without_hash_arrives_over_tls() -> None:
    event = download()
    assert isinstance(event, Fetched)
    assert torch.equal(event.vector, VECTOR)


@pytest.mark.parametrize(
    ("case", "reason"),
    [
        ({"flipped_at": LAYOUT.vector_bytes}, "broken off"),
        ({"sender_index": 2}, "wrong peer"),
        ({"uses_tls": False}, "wrong payload"),
        ({"kind": "snapshot"}, "wrong payload"),
        ({"payload": bytes(32)}, "wrong payload"),
    ],
)
def test_unverified_model_is_rejected(case: dict[str, Any], reason: str) -> None:
    event = download(**case)
    assert isinstance(event, FetchFailed)
    assert event.reason == reason
