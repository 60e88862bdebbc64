"""Tests for how the HTTP transport's server handles misbehaving clients.

Fault numbers refer to the table in tests/README.md.
"""

import asyncio
import itertools
import logging
from collections.abc import Iterator
from contextlib import suppress

import aiohttp
import pytest

from p2pfl.errors import LinkClosed
from p2pfl.network.http.transport import TransportLimits
from p2pfl.network.transport import Body, body_from_blocks
from tests.support.raw_connections import GET, PLAIN, STATUS, UPGRADE, ConnectionFactory, assert_peak_memory_below, now
from tests.support.slack import SLACK
from tests.support.transports import MIB, close_reason, hosts, run

# Stalling clients


@pytest.mark.sampled(1)
@pytest.mark.system
@pytest.mark.fault(21)
def test_silent_client_is_disconnected_within_five_seconds(wire: ConnectionFactory) -> None:
    """Uses the default limits."""

    async def scenario() -> None:
        async with hosts(wire.http(TransportLimits()), 1) as (host,), wire.client(host) as raw:
            start_time = now()
            assert await raw.read_to_end() == b""
            assert 3 < now() - start_time < 5 + SLACK
            await wire.assert_responsive(host)

    run(scenario())


@pytest.mark.system
@pytest.mark.fault(22)
def test_client_with_endless_header_is_disconnected(wire: ConnectionFactory) -> None:
    """Sending more header lines does not extend the timeout."""

    async def scenario() -> None:
        async with hosts(wire.http(), 1) as (host,), wire.client(host) as raw:
            start_time = now()

            async def drip() -> None:
                await raw.send(STATUS[:-2])
                with suppress(ConnectionError):
                    for number in itertools.count():
                        await raw.send(b"X-%d: y\r\n" % number)
                        await asyncio.sleep(0.02)

            dripping = asyncio.create_task(drip())
            assert await raw.read_to_end() == b""
            assert 0.3 <= now() - start_time < 2 * SLACK
            dripping.cancel()
            await asyncio.gather(dripping, return_exceptions=True)
            await wire.assert_responsive(host)

    run(scenario())


@pytest.mark.system
@pytest.mark.fault(22)
@pytest.mark.parametrize("second", [b"", STATUS[:10], STATUS[:-2]])
def test_keep_alive_connection_with_incomplete_next_header_is_closed(wire: ConnectionFactory, second: bytes) -> None:
    async def scenario() -> None:
        async with hosts(wire.http(), 1) as (host,), wire.client(host) as raw:
            for _ in range(2):
                await raw.send(STATUS)
                assert b" 200 " in await raw.read_header()
                assert await raw.reader.readexactly(2) == b"{}"
            start_time = now()
            await raw.send(second)
            assert await raw.read_to_end() == b""
            assert 0.3 <= now() - start_time < 2 * SLACK
            await wire.assert_responsive(host)

    run(scenario())


@pytest.mark.slow
@pytest.mark.fault(22)
def test_receiver_that_stops_reading_is_disconnected(wire: ConnectionFactory) -> None:
    async def scenario() -> None:
        limits = TransportLimits(stall_s=0.3, min_bytes_per_s=20 * MIB)
        async with hosts(wire.http(limits), 1) as (host,), wire.client(host, receive_buffer=1 << 14) as raw:
            upload_ended = asyncio.Event()

            def pieces() -> Iterator[memoryview]:
                try:
                    for _ in range(20):
                        yield memoryview(bytes(MIB))
                finally:
                    upload_ended.set()

            host.bodies["t"] = Body(20 * MIB, pieces)
            await raw.send(GET + b"\r\n")
            start_time = now()
            await upload_ended.wait()
            assert 0.3 <= now() - start_time < 2 * SLACK
            assert len(await raw.read_to_end()) < 20 * MIB
            assert host.sent == []

    run(scenario())


# Request bodies and their lengths


REQUESTS: dict[str, tuple[bytes, int]] = {
    "body": (b"Content-Length: 5\r\n\r\nhello", 413),
    "huge body": (b"Content-Length: 1099511627776\r\n\r\n" + bytes(MIB), 413),
    "missing body": (b"Content-Length: 5\r\n\r\n", 413),
    "chunked body": (b"Transfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n", 413),
    "endless chunk": (b"Transfer-Encoding: chunked\r\n\r\nffffffffff\r\n" + bytes(MIB), 413),
    "negative length": (b"Content-Length: -5\r\n\r\nhello", 400),
    "non-numeric length": (b"Content-Length: five\r\n\r\nhello", 400),
    "two lengths": (b"Content-Length: 5\r\nContent-Length: 6\r\n\r\nhello", 400),
    "chunked with length": (b"Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n", 400),
    "compressed body": (b"Content-Encoding: gzip\r\nContent-Length: 5\r\n\r\nhello", 415),
    "browser origin": (b"Origin: http://example.org\r\n\r\n", 403),
}


@pytest.mark.slow
@pytest.mark.fault(24)
@pytest.mark.fault(25)
@pytest.mark.parametrize("method", [b"GET", b"POST"])
@pytest.mark.parametrize(("request_tail", "status"), REQUESTS.values(), ids=REQUESTS)
def test_request_with_body_is_rejected_without_reading_it(method: bytes, request_tail: bytes, status: int) -> None:
    """The server responds based on the header alone, and then closes the connection."""

    async def scenario() -> None:
        async with hosts(PLAIN.http(), 1) as (host,), PLAIN.client(host) as raw:
            host.bodies["t"] = body_from_blocks(memoryview(b"secret"))
            start_time = now()
            with assert_peak_memory_below(6 * MIB):
                await raw.send(method + GET[3:] + request_tail)
                head = await raw.read_header()
                assert now() - start_time < 1 * SLACK
                rest = await raw.read_to_end()
            assert int(head.split()[1]) == status
            assert b"secret" not in rest
            assert now() - start_time < 3 * SLACK
            assert host.requests == []
            await PLAIN.assert_responsive(host)

    run(scenario())


# Compression


@pytest.mark.system
@pytest.mark.fault(25)
@pytest.mark.parametrize("encoding", [b"deflate", b"gzip", b"br", b"identity"])
def test_compression_bomb_in_request_is_not_decompressed(bomb: bytes, encoding: bytes) -> None:
    async def scenario() -> None:
        async with hosts(PLAIN.http(), 1) as (host,), PLAIN.client(host) as raw:
            length = b"Content-Encoding: " + encoding + b"\r\nContent-Length: %d\r\n\r\n" % len(bomb)
            with assert_peak_memory_below(10 * 10**6):
                await raw.send(b"POST" + GET[3:] + length + bomb)
                assert b" 415 " in await raw.read_header()
                await raw.read_to_end()
            await PLAIN.assert_responsive(host)

    run(scenario())


@pytest.mark.slow
@pytest.mark.fault(25)
def test_websocket_compression_is_neither_negotiated_nor_accepted(bomb: bytes) -> None:
    async def scenario() -> None:
        async with hosts(PLAIN.http(), 1) as (host,), PLAIN.client(host) as raw:
            await raw.send(UPGRADE + b"Sec-WebSocket-Extensions: permessage-deflate\r\n\r\n")
            head = await raw.read_header()
            assert b" 101 " in head
            assert b"deflate" not in head
            link = await host.accepted.get()
            with assert_peak_memory_below(10 * 10**6):
                await raw.send(websocket_frame(0xC2, bomb))  # RSV1: compressed
                await close_reason(link)
            await PLAIN.assert_responsive(host)

    run(scenario())


# Control messages


def websocket_frame(first: int, payload: bytes, claimed: int | None = None) -> bytes:
    """Build a masked WebSocket frame.

    Args:
        first: The first byte, which contains the FIN bit (0x80), the RSV bits and the opcode.
        claimed: The length to declare instead of the payload's actual length.
    """
    length = len(payload) if claimed is None else claimed
    if length < 126:
        size = bytes([0x80 | length])
    elif length < 1 << 16:
        size = b"\xfe" + length.to_bytes(2, "big")
    else:
        size = b"\xff" + length.to_bytes(8, "big")
    return bytes([first]) + size + bytes(4) + payload  # an all-zero mask leaves the payload unchanged


SMALL_LIMITS = TransportLimits(max_message_bytes=10_000, idle_s=0.4)


@pytest.mark.fault(26)
@pytest.mark.parametrize("kind", ["binary", "text"])
def test_oversized_or_text_message_closes_link_with_matching_code(kind: str) -> None:
    async def scenario() -> None:
        async with hosts(PLAIN.http(SMALL_LIMITS), 2) as (host, other), aiohttp.ClientSession() as session:
            near, far = await other.connect_to(host)
            async with session.ws_connect(f"http://{host.address}/v1/control") as bad_client:
                link = await host.accepted.get()
                await bad_client.send_bytes(bytes(10_000))
                assert len(await link.receive()) == 10_000
                async with asyncio.TaskGroup() as group:
                    reason = group.create_task(close_reason(link))
                    if kind == "binary":
                        await bad_client.send_bytes(bytes(10_001))
                    else:
                        await bad_client.send_str("hello")
                    close_message = group.create_task(bad_client.receive())
                assert close_message.result().type is aiohttp.WSMsgType.CLOSE
                assert close_message.result().data == {"binary": 1009, "text": 1003}[kind]
                assert (
                    reason.result()
                    == {
                        "binary": "message too long",
                        "text": "received a text WebSocket message instead of a binary one",
                    }[kind]
                )
            await near.send(b"hello")  # other connections are unaffected
            assert await far.receive() == b"hello"

    run(scenario())


@pytest.mark.fault(26)
def test_oversized_message_from_dialed_peer_closes_link(wire: ConnectionFactory) -> None:
    async def scenario() -> None:
        async with hosts(wire.http(SMALL_LIMITS), 1) as (small,), hosts(wire.http(), 1) as (large,):
            near, far = await small.connect_to(large)
            async with asyncio.TaskGroup() as group:
                reason = group.create_task(close_reason(near))
                group.create_task(close_reason(far))
                await far.send(bytes(10_001))
            assert reason.result() == "message too long"

    run(scenario())


@pytest.mark.slow
@pytest.mark.fault(26)
@pytest.mark.parametrize("piece", [1, 1000, 9999])
def test_endless_fragmented_message_is_cut_off_at_size_limit(wire: ConnectionFactory, piece: int) -> None:
    """Each fragment is within the limit, but their total is not."""

    async def scenario() -> None:
        async with hosts(wire.http(SMALL_LIMITS), 1) as (host,), wire.client(host) as raw:
            await raw.send(UPGRADE + b"\r\n")
            assert b" 101 " in await raw.read_header()
            link = await host.accepted.get()
            reason = asyncio.create_task(close_reason(link))
            sent_bytes = 0
            with assert_peak_memory_below(6 * MIB):
                with suppress(ConnectionError):
                    await raw.send(websocket_frame(0x02, bytes(piece)))
                    while not reason.done() and sent_bytes < 10 * MIB:
                        await raw.send(websocket_frame(0x00, bytes(piece)) * (1000 // piece or 1))
                        sent_bytes += piece * (1000 // piece or 1)
                        await asyncio.sleep(0)
                assert await reason == "message too long"
            assert sent_bytes < 200_000
            assert (await raw.read_to_end())[2:4] == (1009).to_bytes(2, "big")
            await wire.assert_responsive(host)

    run(scenario())


@pytest.mark.fault(26)
@pytest.mark.parametrize("claimed", [10_001, 1 << 20, 1 << 62, (1 << 64) - 1])
def test_frame_declaring_oversized_length_is_rejected_by_its_header(claimed: int) -> None:
    async def scenario() -> None:
        async with hosts(PLAIN.http(SMALL_LIMITS), 1) as (host,), PLAIN.client(host) as raw:
            await raw.send(UPGRADE + b"\r\n")
            assert b" 101 " in await raw.read_header()
            link = await host.accepted.get()
            await raw.send(websocket_frame(0x82, b"", claimed))
            await close_reason(link)
            assert len(await raw.read_to_end()) >= 4  # a close frame with a code
            await PLAIN.assert_responsive(host)

    run(scenario())


@pytest.mark.slow
@pytest.mark.fault(2)
def test_silent_control_connection_is_detected_by_heartbeat(wire: ConnectionFactory) -> None:
    """The remote end neither responds nor resets the connection."""

    async def scenario() -> None:
        limits = TransportLimits(heartbeat_s=0.04)
        async with hosts(wire.http(limits), 1) as (host,), wire.client(host) as raw:
            await raw.send(UPGRADE + b"\r\n")
            assert b" 101 " in await raw.read_header()
            link = await host.accepted.get()
            start_time = now()
            await close_reason(link)
            assert 0.2 <= now() - start_time < 2 * SLACK

    run(scenario())


@pytest.mark.fault(40)
@pytest.mark.parametrize(
    "garbage", [b"\x16\x03\x01\x02\x00\x01\x00" * 30, b"GET / HTTP/9.9\r\n\r\n", b"\0" * 100, b"GET /" + b"a" * 20_000]
)
def test_garbage_request_is_rejected_without_logging(garbage: bytes, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        async with hosts(PLAIN.http(), 1) as (host,), PLAIN.client(host) as raw:
            await raw.send(garbage)
            answer = await raw.read_to_end()
            assert answer == b"" or b" 400 " in answer
            await PLAIN.assert_responsive(host)

    with caplog.at_level(logging.WARNING):
        run(scenario())
    assert caplog.records == []


# Connection resets


@pytest.mark.fault(1)
def test_reset_link_is_detected_immediately_and_send_raises(wire: ConnectionFactory) -> None:
    async def scenario() -> None:
        async with hosts(wire.http(), 1) as (host,), wire.client(host) as raw:
            await raw.send(UPGRADE + b"\r\n")
            await raw.read_header()
            link = await host.accepted.get()
            start_time = now()
            raw.reset()
            await close_reason(link)
            assert now() - start_time < 1 * SLACK
            with pytest.raises(LinkClosed):
                await link.send(b"x")

    run(scenario())
