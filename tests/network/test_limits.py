"""Tests for the slot and rate limiters, and for their enforcement by the HTTP transport."""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.network.addresses.host_port import split_address
from p2pfl.network.limits import SenderRateLimiter, SlotLimiter, TransportLimits, site_key
from p2pfl.network.transport import PIECE_BYTES, Body, body_from_blocks
from tests.support.raw_connections import GET, STATUS, ConnectionFactory, RawConnection, fetch_failure_reason
from tests.support.transports import hosts, run


def test_slot_limiter_enforces_total_and_per_holder_limits() -> None:
    slots = SlotLimiter(max_total=3, max_per_holder=2)
    assert [slots.try_acquire(holder) for holder in ("a", "a", "a", "b", "c")] == [True, True, False, True, False]
    slots.release("a")
    assert [slots.try_acquire(holder) for holder in ("c", "a")] == [True, False]
    assert (slots.in_use, slots.count_held_by("a"), slots.count_held_by("nobody")) == (3, 1, 0)


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from("abc"), st.booleans()), max_size=60))
def test_slot_limiter_never_exceeds_limits(steps: list[tuple[str, bool]]) -> None:
    slots = SlotLimiter(max_total=4, max_per_holder=2)
    for holder, acquires in steps:
        if acquires:
            slots.try_acquire(holder)
        elif slots.count_held_by(holder):
            slots.release(holder)
        assert all(slots.count_held_by(name) <= 2 for name in "abc")
        assert slots.in_use == sum(slots.count_held_by(name) for name in "abc") <= 4


def test_rate_limiter_allows_burst_then_steady_rate() -> None:
    limiter = SenderRateLimiter(per_s=2, burst=3)
    assert [limiter.try_acquire("a", 10.0) for _ in range(4)] == [True, True, True, False]
    assert limiter.try_acquire("b", 10.0)  # each sender has a separate bucket
    assert [limiter.try_acquire("a", now) for now in (10.4, 10.5, 10.6, 11.0, 11.0)] == [
        False,
        True,
        False,
        True,
        False,
    ]
    assert [limiter.try_acquire("a", 1000.0) for _ in range(4)] == [True, True, True, False]


@pytest.mark.slow
@given(st.lists(st.floats(0, 10), min_size=1, max_size=100))
def test_rate_limit_holds_over_every_interval(times: list[float]) -> None:
    limiter = SenderRateLimiter(per_s=5, burst=4)
    admitted = [now for now in sorted(times) if limiter.try_acquire("a", now)]
    for start in range(len(admitted)):
        for end in range(start, len(admitted)):
            assert end - start + 1 <= 4 + 5 * (admitted[end] - admitted[start]) + 1e-6


def test_rate_limiter_tracks_bounded_number_of_hosts() -> None:
    limiter = SenderRateLimiter(per_s=1, burst=1)
    assert limiter.try_acquire("first", 0.0)
    assert not limiter.try_acquire("first", 0.0)
    for number in range(5000):
        limiter.try_acquire(str(number), 0.0)
    assert limiter.try_acquire("first", 0.0)  # its bucket was evicted


@pytest.mark.parametrize(
    ("host", "site"),
    [
        ("192.168.1.20", "192.168.1.20"),
        ("fe80::1:2%eth0", "fe80::/64"),
        ("2001:db8:1:2:3:4:5:6", "2001:db8:1:2::/64"),
        ("2001:db8:1:2:ffff::1", "2001:db8:1:2::/64"),
        ("::ffff:10.0.0.1", "10.0.0.1"),
        ("", ""),
    ],
)
def test_site_key_groups_addresses_of_one_machine(host: str, site: str) -> None:
    assert site_key(host) == site


@pytest.mark.slow
@pytest.mark.fault(27)
def test_stalled_handshakes_do_not_lock_out_other_hosts() -> None:
    """Each of 20 addresses opens the maximum number of concurrent handshakes that one host is allowed."""

    async def scenario() -> None:
        loop, wire = asyncio.get_running_loop(), ConnectionFactory(secure=True)
        async with hosts(wire.http(TransportLimits(idle_s=30)), 1) as (host,):
            with ExitStack() as stack:
                for number in range(160):
                    sock = stack.enter_context(socket.socket())
                    sock.setblocking(False)
                    sock.bind((f"127.0.1.{number % 20 + 1}", 0))
                    await loop.sock_connect(sock, split_address(host.address))
                    await loop.sock_sendall(sock, b"\x16\x03\x01\x02\x00")
                assert host.rejections == []  # all connections are still pending
                await wire.assert_responsive(host)

    run(scenario())


@pytest.mark.fault(27)
def test_host_with_most_connections_is_evicted_for_new_client() -> None:
    async def scenario() -> None:
        loop, wire = asyncio.get_running_loop(), ConnectionFactory(secure=True)
        limits = TransportLimits(idle_s=30, max_connections=10)
        async with hosts(wire.http(limits), 1) as (host,):
            with ExitStack() as stack:
                for number in range(10):
                    sock = stack.enter_context(socket.socket())
                    sock.setblocking(False)
                    sock.bind((f"127.0.1.{number % 2 + 1}", 0))
                    await loop.sock_connect(sock, split_address(host.address))
                await wire.assert_responsive(host)
                assert await host.wait_for_rejections(1) == ["too many connections"]
                assert host.rejections[0].remote == "127.0.1.1"

    run(scenario())


@pytest.mark.exhaustive
def test_fetch_retries_until_upload_slot_is_free(wire: ConnectionFactory) -> None:
    async def scenario() -> None:
        async with hosts(wire.http(TransportLimits(max_uploads=1)), 2) as (host, other):
            upload_started = asyncio.Event()

            def pieces() -> Iterator[memoryview]:
                for _ in range(20):
                    upload_started.set()
                    yield memoryview(bytes(PIECE_BYTES))

            host.bodies = {"large": Body(20 * PIECE_BYTES, pieces), "small": body_from_blocks(memoryview(b"body"))}
            async with wire.client(host, receive_buffer=1 << 14) as raw:
                await raw.send(GET.replace(b"/t", b"/large") + b"\r\n")
                await upload_started.wait()  # the client never reads the body
                into = bytearray(4)
                fetch = asyncio.create_task(other.transport.fetch(host.address, "small", "me", memoryview(into)))
                assert await host.wait_for_rejections(1) == ["no free slot"]
                assert host.rejections[0].kind == "body"
                raw.reset()
                await fetch
            assert into == b"body"
            # no body was generated for a rejected request
            assert [token for token, _ in host.requests] == ["large", "small"]

    run(scenario())


def test_per_peer_upload_limit_leaves_slots_for_other_peers(wire: ConnectionFactory) -> None:
    async def scenario() -> None:
        limits = TransportLimits(max_uploads_per_peer=1, stall_s=0.4)
        async with hosts(wire.http(limits), 2) as (host, other):
            upload_started = asyncio.Event()

            def pieces() -> Iterator[memoryview]:
                for _ in range(20):
                    upload_started.set()
                    yield memoryview(bytes(PIECE_BYTES))

            host.bodies = {"large": Body(20 * PIECE_BYTES, pieces), "small": body_from_blocks(memoryview(b"body"))}
            async with wire.client(host, receive_buffer=1 << 14) as raw, wire.client(host) as second_client:
                await raw.send(GET.replace(b"/t", b"/large?peer=it") + b"\r\n")
                await upload_started.wait()
                await second_client.send(GET.replace(b"/t", b"/small?peer=it") + b"\r\n")
                header = await second_client.read_header()
                assert b" 503 " in header
                assert b"Retry-After: 1" in header
                into = bytearray(4)
                await other.transport.fetch(host.address, "small", "me", memoryview(into))
                assert into == b"body"
                raw.reset()

    run(scenario())


@pytest.mark.exhaustive
@pytest.mark.parametrize("after", [b"", b"Retry-After: 0\r\n", b"Retry-After: soon\r\n", b"Retry-After: 999999\r\n"])
def test_fetch_from_always_busy_sender_fails_at_deadline(after: bytes) -> None:
    async def scenario() -> None:
        wire, request_count = ConnectionFactory(secure=False), 0

        async def respond(raw: RawConnection) -> None:
            nonlocal request_count
            while True:
                await raw.read_header()
                request_count += 1
                await raw.send(b"HTTP/1.1 503 Busy\r\nContent-Length: 0\r\n" + after + b"\r\n")

        async with hosts(wire.http(TransportLimits(stall_s=0.5)), 1) as (host,), wire.server(respond) as address:
            start_time = asyncio.get_running_loop().time()
            assert (
                await fetch_failure_reason(host.transport.fetch(address, "t", "me", memoryview(bytearray(4)))) == "busy"
            )
            assert 0.4 <= asyncio.get_running_loop().time() - start_time < 2
            assert 1 <= request_count <= 20

    run(scenario())


def test_excess_requests_get_status_429_and_are_recorded(wire: ConnectionFactory) -> None:
    async def scenario() -> None:
        async with hosts(wire.http(TransportLimits(max_requests_per_s=2)), 1) as (host,), wire.client(host) as raw:
            codes = []
            for _ in range(15):
                await raw.send(STATUS)
                header = await raw.read_header()
                codes.append(int(header.split()[1]))
                await raw.reader.readexactly(int(header.lower().split(b"content-length: ")[1].split()[0]))
            assert codes[:10] == [200] * 10
            assert 429 in codes[10:]
            assert set(await host.wait_for_rejections(1)) == {"too many requests"}
            assert b"Retry-After" in header or codes[-1] == 200

    run(scenario())
