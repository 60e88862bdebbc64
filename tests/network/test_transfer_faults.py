"""Tests for downloading from servers that stall, disconnect or send invalid responses."""

import asyncio
import random
from contextlib import suppress

import pytest

from p2pfl.errors import FetchError, Unreachable
from p2pfl.network.buffers import BufferPool
from p2pfl.network.http.transport import TransportLimits
from tests.support.raw_connections import (
    PLAIN,
    ConnectionFactory,
    RawConnection,
    assert_peak_memory_below,
    fetch_failure_reason,
    now,
)
from tests.support.slack import SLACK
from tests.support.transports import MIB, hosts, random_bytes, run

# Stalled servers


@pytest.mark.system
@pytest.mark.fault(22)
@pytest.mark.parametrize(
    "partial_response", [b"", b"HTTP/1.1 200 OK\r\nContent-Le", b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nx"]
)
def test_fetch_from_stalled_server_times_out(wire: ConnectionFactory, partial_response: bytes) -> None:
    """The server stalls before the header, in the middle of the header, or in the middle of the body."""

    async def scenario() -> None:
        request_received = asyncio.Event()

        async def stall(raw: RawConnection) -> None:
            await raw.read_header()
            await raw.send(partial_response)
            request_received.set()
            await raw.read_to_end()  # until the client gives up

        async with hosts(wire.http(), 1) as (host,), wire.server(stall) as address:
            pool, start_time = BufferPool(), now()

            async def fetch() -> None:
                await host.transport.fetch(address, "t", "me", pool.take(100).data)

            assert await fetch_failure_reason(fetch()) == "too slow"
            assert pool.num_free == 1
            assert request_received.is_set()
            assert 0.3 <= now() - start_time < 2 * SLACK

    run(scenario())


@pytest.mark.system
@pytest.mark.fault(22)
def test_fetch_from_trickling_server_times_out(wire: ConnectionFactory) -> None:
    """The server is never silent for long, but it sends more slowly than the minimum rate."""

    async def scenario() -> None:
        sent_bytes = 0

        async def trickle(raw: RawConnection) -> None:
            nonlocal sent_bytes
            await raw.read_header()
            await raw.send(b"HTTP/1.1 200 OK\r\nContent-Length: 1000\r\n\r\n")
            for _ in range(1000):
                await raw.send(b"x")
                sent_bytes += 1
                await asyncio.sleep(0.02)

        limits = TransportLimits(stall_s=0.4, min_bytes_per_s=5000)
        async with hosts(wire.http(limits), 1) as (host,), wire.server(trickle) as address:
            pool, start_time = BufferPool(), now()

            async def fetch() -> None:
                await host.transport.fetch(address, "t", "me", pool.take(1000).data)

            assert await fetch_failure_reason(fetch()) == "too slow"
            assert pool.num_free == 1
            assert 0.5 <= now() - start_time < 2 * SLACK
            assert 5 < sent_bytes < 500

    run(scenario())


@pytest.mark.slow
@pytest.mark.fault(22)
def test_stalled_websocket_upgrade_is_unreachable_but_not_refused(wire: ConnectionFactory) -> None:
    async def scenario() -> None:
        async def stall(raw: RawConnection) -> None:
            await raw.read_to_end()

        async with hosts(wire.http(), 1) as (host,), wire.server(stall) as address:
            start_time = now()
            with pytest.raises(Unreachable, match="no answer") as failure:
                await host.transport.connect(address)
            assert not failure.value.refused
            assert 0.3 <= now() - start_time < 2 * SLACK

    run(scenario())


def test_cancelled_fetch_releases_buffer(wire: ConnectionFactory) -> None:
    async def scenario() -> None:
        request_received = asyncio.Event()

        async def stall(raw: RawConnection) -> None:
            await raw.send(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nx")
            request_received.set()
            await raw.read_to_end()

        pool = BufferPool()
        async with hosts(wire.http(), 1) as (host,), wire.server(stall) as address:
            fetch = asyncio.create_task(host.transport.fetch(address, "t", "me", pool.take(100).data))
            await request_received.wait()
            fetch.cancel()
            await asyncio.wait([fetch])
            assert fetch.cancelled()
            del fetch
            assert pool.num_free == 1

    run(scenario())


# Interrupted connections


CONTENT = random_bytes(3000)
RESPONSE = (
    b"HTTP/1.1 200 OK\r\nContent-Type: application/octet-stream\r\nContent-Length: 3000\r\nServer: p2pfl\r\n\r\n"
) + CONTENT
HEADER_BYTES = len(RESPONSE) - len(CONTENT)


@pytest.mark.system
@pytest.mark.fault(23)
@pytest.mark.parametrize("reset", [False, True], ids=["closed", "reset"])
def test_interrupted_fetch_fails_and_releases_buffer(wire: ConnectionFactory, reset: bool) -> None:
    """The connection ends at every offset of the header, and at random offsets of the body."""
    offsets = [
        *range(HEADER_BYTES + 1),
        *random.Random(1).sample(range(HEADER_BYTES + 1, len(RESPONSE)), 40),
        len(RESPONSE) - 1,
    ]

    async def scenario() -> None:
        offset = 0
        served_offsets: set[int] = set()

        async def send_truncated(raw: RawConnection) -> None:
            await raw.read_header()
            await raw.send(RESPONSE[:offset])
            served_offsets.add(offset)
            if reset:
                raw.reset()

        pool = BufferPool()
        async with hosts(wire.http(), 1) as (host,), wire.server(send_truncated) as address:

            async def fetch() -> bytes:
                buffer = pool.take(len(CONTENT))
                await host.transport.fetch(address, "t", "me", buffer.data)
                return bytes(buffer)

            for offset in offsets:  # noqa: B007  # the server reads `offset`
                with pytest.raises(FetchError) as failure:
                    await fetch()
                assert failure.value.reason == "broken off"
                del failure  # its traceback references the buffer
            assert served_offsets == set(offsets)
            assert (pool.allocated, pool.num_free) == (1, 1)
            if not reset:  # control: the same server without the fault
                offset = len(RESPONSE)
                assert await fetch() == CONTENT

    run(scenario())


# Large bodies, which are received directly into the buffer


LARGE_CONTENT = random_bytes(5 * MIB)
LARGE_HEADER = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(LARGE_CONTENT)


@pytest.mark.system
@pytest.mark.fault(22)
@pytest.mark.fault(23)
@pytest.mark.parametrize("end", ["closed", "reset", "stalled"])
def test_interrupted_large_fetch_fails_and_releases_buffer(wire: ConnectionFactory, end: str) -> None:
    offsets = [0, 1, MIB, *random.Random(2).sample(range(len(LARGE_CONTENT)), 5), len(LARGE_CONTENT) - 1]

    async def scenario() -> None:
        offset = 0
        served_offsets: set[int] = set()

        async def send_truncated(raw: RawConnection) -> None:
            await raw.read_header()
            await raw.send(LARGE_HEADER + LARGE_CONTENT[:offset])
            served_offsets.add(offset)
            if end == "reset":
                raw.reset()
            elif end == "stalled" and offset < len(LARGE_CONTENT):
                await raw.read_to_end()

        pool = BufferPool()
        limits = TransportLimits(stall_s=0.1)
        async with hosts(wire.http(limits), 1) as (host,), wire.server(send_truncated) as address:

            async def fetch() -> bytes:
                buffer = pool.take(len(LARGE_CONTENT))
                await host.transport.fetch(address, "t", "me", buffer.data)
                return bytes(buffer)

            for offset in offsets[::2] if end == "stalled" else offsets:  # noqa: B007  # the server reads `offset`
                assert await fetch_failure_reason(fetch()) == ("too slow" if end == "stalled" else "broken off")
                assert pool.num_free == 1
            assert pool.allocated == 1
            assert served_offsets <= set(offsets)
            assert len(served_offsets) >= 5
            if end != "reset":  # control: the same server without the fault
                offset = len(LARGE_CONTENT)
                assert await fetch() == LARGE_CONTENT

    run(scenario())


@pytest.mark.slow
@pytest.mark.fault(24)
def test_data_after_large_body_is_not_read(wire: ConnectionFactory) -> None:
    async def scenario() -> None:
        sent_bytes = 0

        async def respond(raw: RawConnection) -> None:
            nonlocal sent_bytes
            await raw.read_header()
            await raw.send(LARGE_HEADER + LARGE_CONTENT)
            for _ in range(64):
                await raw.send(bytes(MIB))
                sent_bytes += MIB

        async with hosts(wire.http(), 1) as (host,), wire.server(respond) as address:
            into = bytearray(len(LARGE_CONTENT))
            await host.transport.fetch(address, "t", "me", memoryview(into))
            assert into == LARGE_CONTENT
            assert sent_bytes < 32 * MIB
            await wire.assert_responsive(host)

    run(scenario())


# Content length


CHUNK = b"%x\r\n%b\r\n" % (MIB, bytes(MIB))
LENGTHS: dict[str, tuple[bytes, list[bytes], set[str]]] = {
    "missing": (b"Connection: close", [bytes(MIB)] * 64, {"wrong size"}),
    "too large by one": (b"Content-Length: 1001", [bytes(1001)], {"wrong size"}),
    "too large by far": (b"Content-Length: 1099511627776", [bytes(MIB)] * 64, {"wrong size"}),
    "beyond 64 bits": (b"Content-Length: 99999999999999999999999999", [bytes(MIB)] * 64, {"broken off"}),
    "too small": (b"Content-Length: 999", [bytes(999)], {"wrong size"}),
    "too small for what follows": (b"Content-Length: 999", [bytes(MIB)] * 64, {"wrong size", "broken off"}),
    "nothing": (b"Content-Length: 0", [], {"wrong size"}),
    "negative": (b"Content-Length: -1000", [bytes(1000)], {"broken off"}),
    "signed": (b"Content-Length: +1000", [bytes(1000)], {"broken off"}),
    "not a number": (b"Content-Length: a lot", [bytes(1000)], {"broken off"}),
    "twice": (b"Content-Length: 1000\r\nContent-Length: 999", [bytes(1000)], {"broken off"}),
    "chunked": (b"Transfer-Encoding: chunked", [CHUNK] * 64, {"encoded body"}),
    "chunked with a length": (
        b"Content-Length: 1000\r\nTransfer-Encoding: chunked",
        [CHUNK] * 64,
        {"encoded body", "broken off"},
    ),
    "gzip": (b"Content-Length: 1000\r\nContent-Encoding: gzip", [bytes(1000)], {"encoded body"}),
}


@pytest.mark.slow
@pytest.mark.fault(24)
@pytest.mark.parametrize(("field", "body", "reasons"), LENGTHS.values(), ids=LENGTHS)
def test_response_with_wrong_length_is_rejected_by_header(field: bytes, body: list[bytes], reasons: set[str]) -> None:
    """Nothing is written to the buffer, and only a small amount of data is read."""

    async def scenario() -> None:
        request_count, sent_bytes = 0, 0

        async def respond(raw: RawConnection) -> None:
            nonlocal request_count, sent_bytes
            await raw.read_header()
            request_count += 1
            await raw.send(b"HTTP/1.1 200 OK\r\n" + field + b"\r\n\r\n")
            for piece in body:
                await raw.send(piece)
                sent_bytes += len(piece)

        async with hosts(PLAIN.http(), 1) as (host,), PLAIN.server(respond) as address:
            into = bytearray(b"?" * 1000)
            with assert_peak_memory_below(6 * MIB):
                assert await fetch_failure_reason(host.transport.fetch(address, "t", "me", memoryview(into))) in reasons
            assert request_count
            assert sent_bytes < 32 * MIB
            assert into == b"?" * 1000

    run(scenario())


@pytest.mark.fault(24)
def test_data_after_body_is_not_treated_as_part_of_it(wire: ConnectionFactory) -> None:
    """The declared length is correct, but the server keeps sending."""

    async def scenario() -> None:
        sent_bytes = 0

        async def respond(raw: RawConnection) -> None:
            nonlocal sent_bytes
            await raw.read_header()
            await raw.send(b"HTTP/1.1 200 OK\r\nContent-Length: 1000\r\n\r\n" + b"?" * 1000)
            for _ in range(64):
                await raw.send(bytes(MIB))
                sent_bytes += MIB

        async with hosts(wire.http(), 1) as (host,), wire.server(respond) as address:
            into = bytearray(1000)
            with assert_peak_memory_below(6 * MIB), suppress(FetchError):
                await host.transport.fetch(address, "t", "me", memoryview(into))
                assert into == b"?" * 1000
            assert sent_bytes < 32 * MIB
            await wire.assert_responsive(host)

    run(scenario())


@pytest.mark.parametrize("status", [b"206 Partial Content", b"301 Moved\r\nLocation: /", b"500 Oops"])
def test_unexpected_http_status_is_rejected(status: bytes) -> None:
    async def scenario() -> None:
        request_count = 0

        async def respond(raw: RawConnection) -> None:
            nonlocal request_count
            await raw.read_header()
            request_count += 1
            await raw.send(b"HTTP/1.1 " + status + b"\r\nContent-Length: 10\r\n\r\n0123456789")

        async with hosts(PLAIN.http(), 1) as (host,), PLAIN.server(respond) as address:
            assert (
                await fetch_failure_reason(host.transport.fetch(address, "t", "me", memoryview(bytearray(10))))
                == "refused"
            )
            assert request_count == 1  # redirects are not followed

    run(scenario())


# Compression


@pytest.mark.slow
@pytest.mark.fault(25)
def test_compression_bomb_in_response_is_not_decompressed(wire: ConnectionFactory, bomb: bytes) -> None:
    async def scenario() -> None:
        request_count = 0

        async def respond(raw: RawConnection) -> None:
            nonlocal request_count
            request_count += 1
            await raw.read_header()
            header = b"HTTP/1.1 200 OK\r\nContent-Encoding: deflate\r\nContent-Length: %d\r\n\r\n" % len(bomb)
            await raw.send(header + bomb)

        async with hosts(wire.http(), 1) as (host,), wire.server(respond) as address:
            into = bytearray(len(bomb))
            with assert_peak_memory_below(10 * 10**6):
                assert (
                    await fetch_failure_reason(host.transport.fetch(address, "t", "me", memoryview(into)))
                    == "encoded body"
                )
                with pytest.raises(Unreachable):
                    await wire.status(address)
            assert request_count == 2
            assert not any(into)

    run(scenario())
