"""Tests for downloading bodies directly into a buffer over real sockets, including from misbehaving senders."""

import asyncio
import sys
from collections.abc import Callable, Coroutine

import pytest

from p2pfl.errors import FetchError
from p2pfl.network.http import downloads
from p2pfl.network.http.transport import HttpTransport, TransportLimits
from p2pfl.network.transport import Body, Link, TransportHandlers, body_from_blocks

SIZE = 5 << 20
BODY = bytes(range(256)) * (SIZE // 256)
Sender = Callable[[asyncio.StreamWriter], Coroutine[None, None, None]]


async def _fetch_from(send: Sender, limits: TransportLimits | None = None) -> bytes:
    """Download a body from a server whose response is written by `send`, and return the body."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        try:
            await send(writer)
            await reader.read()  # wait until the client closes the connection
        except ConnectionError:
            pass
        finally:
            writer.close()

    async def accept(link: Link) -> None:
        await link.close("not here")

    def body(token: str, peer: str) -> Body | None:
        return None

    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    transport = HttpTransport(("127.0.0.1",), 0, limits=limits or TransportLimits())
    buffer = bytearray(SIZE)
    async with server, transport.serve(TransportHandlers(accept, body, lambda *_: None, lambda: b"{}")):
        await transport.fetch(f"127.0.0.1:{port}", "model", "tester", memoryview(buffer))
    return bytes(buffer)


def _response_header(length: int = SIZE) -> bytes:
    return f"HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n".encode()


@pytest.mark.slow
def test_body_arrives_intact_regardless_of_chunk_sizes() -> None:
    async def send(writer: asyncio.StreamWriter) -> None:
        writer.write(_response_header() + BODY[:1000])
        await writer.drain()
        for start, end in ((1000, 1001), (1001, 70_000), (70_000, SIZE)):
            writer.write(BODY[start:end])
            await writer.drain()

    assert asyncio.run(_fetch_from(send)) == BODY


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs the SO_RCVLOWAT of Linux")
def test_receiver_is_not_woken_for_every_packet_of_slow_sender(monkeypatch: pytest.MonkeyPatch) -> None:
    read_sizes = []
    original = downloads._BodyReceiver.buffer_updated
    monkeypatch.setattr(
        downloads._BodyReceiver, "buffer_updated", lambda self, size: (read_sizes.append(size), original(self, size))
    )

    async def send(writer: asyncio.StreamWriter) -> None:
        writer.write(_response_header())
        for start in range(0, SIZE, 1024):
            writer.write(BODY[start : start + 1024])
            await asyncio.sleep(0)  # lets the receiver, which runs in this thread, read if it was woken

    assert asyncio.run(_fetch_from(send)) == BODY
    assert 30 < len(read_sizes) < 300  # out of 5,120 packets; only the last ones each wake the receiver


@pytest.mark.parametrize("size", [100, 1 << 18, SIZE])
def test_consecutive_downloads_reuse_connection(size: int) -> None:
    async def scenario() -> None:
        async def accept(link: Link) -> None:
            await link.close("not here")

        service = TransportHandlers(
            accept, lambda token, peer: body_from_blocks(memoryview(BODY[:size])), lambda *_: None, lambda: b"{}"
        )
        owner, other = HttpTransport(("127.0.0.1",), 0), HttpTransport(("127.0.0.1",), 0)
        async with owner.serve(service), other.serve(service):
            for _ in range(3):
                buffer = bytearray(size)
                await other.fetch(owner.addresses[0], "model", "tester", memoryview(buffer))
                assert buffer == BODY[:size]
            assert owner.admitted_count == 1

    asyncio.run(scenario())


@pytest.mark.slow
def test_bytes_after_body_are_ignored() -> None:
    async def send(writer: asyncio.StreamWriter) -> None:
        writer.write(_response_header() + BODY + b"more" * 100_000)
        await writer.drain()

    assert asyncio.run(_fetch_from(send)) == BODY


@pytest.mark.parametrize("sent", [0, 1, 65_536, SIZE - 1])
def test_truncated_body_raises_broken_off(sent: int) -> None:
    async def send(writer: asyncio.StreamWriter) -> None:
        writer.write(_response_header() + BODY[:sent])
        await writer.drain()
        writer.close()

    with pytest.raises(FetchError, match="broken off"):
        asyncio.run(_fetch_from(send))


def test_reset_during_body_raises_broken_off() -> None:
    async def send(writer: asyncio.StreamWriter) -> None:
        writer.write(_response_header() + BODY[: SIZE // 2])
        await writer.drain()
        writer.transport.abort()

    with pytest.raises(FetchError, match="broken off"):
        asyncio.run(_fetch_from(send))


@pytest.mark.slow
def test_stalled_body_raises_too_slow() -> None:
    async def send(writer: asyncio.StreamWriter) -> None:
        writer.write(_response_header() + BODY[: SIZE // 2])
        await writer.drain()

    with pytest.raises(FetchError, match="too slow"):
        asyncio.run(_fetch_from(send, TransportLimits(stall_s=0.2)))
