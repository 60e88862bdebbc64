"""Conformance tests that run on every transport: in-memory, plain HTTP, TLS and in-process."""

import asyncio
import itertools
from collections.abc import Awaitable, Iterator
from contextlib import AsyncExitStack

import pytest

from p2pfl.errors import FetchError, LinkClosed, Unreachable
from p2pfl.network.http.in_process_shortcut import InProcessHttpTransport, InProcessRegistry
from p2pfl.network.http.transport import HttpTransport
from p2pfl.network.memory import MemoryNetwork
from p2pfl.network.transport import PIECE_BYTES, Body, Link, body_from_blocks
from tests.support.slack import SLACK
from tests.support.transports import (
    MIB,
    RecordingHost,
    TransportFactory,
    close_reason,
    credentials,
    hosts,
    random_bytes,
    run,
)


@pytest.fixture(params=["memory", "plain", "tls", "one process"])
def make_transport(request: pytest.FixtureRequest) -> TransportFactory:
    if request.param == "memory":
        return MemoryNetwork().create_transport
    numbers = itertools.count(1)
    if request.param == "one process":
        registry = InProcessRegistry()
        return lambda: InProcessHttpTransport(registry, ("127.0.0.1",), 0, credentials=credentials(next(numbers)))
    return lambda: HttpTransport(
        ("127.0.0.1",), 0, credentials=credentials(next(numbers)) if request.param == "tls" else None
    )


@pytest.mark.slow
def test_messages_arrive_in_order_in_both_directions(make_transport: TransportFactory) -> None:
    async def scenario() -> None:
        async with hosts(make_transport) as (a, b):
            outgoing, incoming = await a.connect_to(b)
            messages = [random_bytes(size) for size in (0, 1, 125, 126, 65535, 65536, 200_000)] + [
                b"%d" % i for i in range(200)
            ]

            async def send_all(link: Link) -> None:
                for message in messages:
                    await link.send(message)

            async def receive_all(link: Link) -> None:
                assert [await link.receive() for _ in messages] == messages

            await asyncio.gather(send_all(outgoing), send_all(incoming), receive_all(outgoing), receive_all(incoming))

    run(scenario())


def test_close_delivers_pending_messages(make_transport: TransportFactory) -> None:
    async def scenario() -> None:
        async with hosts(make_transport) as (a, b):
            for closing_side in (0, 1):
                ends = await a.connect_to(b)
                closing_end, remote_end = ends[closing_side], ends[1 - closing_side]
                for number in range(100):
                    await closing_end.send(b"%d" % number)

                async def receive_all(link: Link) -> tuple[list[bytes], str]:
                    return [await link.receive() for _ in range(100)], await close_reason(link)

                async with asyncio.TaskGroup() as group:
                    receiving = group.create_task(receive_all(remote_end))
                    group.create_task(closing_end.close("enough"))
                messages, reason = receiving.result()
                assert messages == [b"%d" % number for number in range(100)]
                assert "enough" in reason

    run(scenario())


def test_closed_link_keeps_raising_at_both_ends(make_transport: TransportFactory) -> None:
    async def scenario() -> None:
        async with hosts(make_transport) as (a, b):
            for closing_side in (0, 1):
                ends = await a.connect_to(b)
                closing_end, remote_end = ends[closing_side], ends[1 - closing_side]
                async with asyncio.TaskGroup() as group:
                    group.create_task(closing_end.close("ünö" * 60))  # too long for a WebSocket close frame
                    reason = group.create_task(close_reason(remote_end))
                assert "ünö" in reason.result()
                for _ in range(8):
                    assert await close_reason(remote_end) == reason.result()
                    await close_reason(closing_end)
                with pytest.raises(LinkClosed):
                    await closing_end.send(b"too late")
                await closing_end.close("again")
                await remote_end.close("me too")

    run(scenario())


def test_pending_receive_ends_when_local_end_closes(make_transport: TransportFactory) -> None:
    async def scenario() -> None:
        async with hosts(make_transport) as (a, b):
            for end in (0, 1):
                ends = await a.connect_to(b)
                async with asyncio.TaskGroup() as group:
                    group.create_task(close_reason(ends[end]))
                    group.create_task(close_reason(ends[1 - end]))
                    await asyncio.sleep(0)
                    await ends[end].close("done")

    run(scenario())


@pytest.mark.slow
def test_link_reports_remote_address(make_transport: TransportFactory) -> None:
    async def scenario() -> None:
        async with hosts(make_transport) as (a, b):
            outgoing, incoming = await a.connect_to(b)
            assert outgoing.remote in b.address
            assert incoming.remote in a.address

    run(scenario())


@pytest.mark.slow
def test_address_without_listener_is_unreachable_and_refused(make_transport: TransportFactory) -> None:
    async def scenario() -> None:
        async with hosts(make_transport) as (a, b):
            stopped = make_transport()
            async with stopped.serve(RecordingHost(stopped).service()):
                address = stopped.addresses[0]
            with pytest.raises(Unreachable) as failure:
                await a.transport.connect(address)
            assert failure.value.refused
            with pytest.raises(FetchError) as fetch_failure:
                await a.transport.fetch(address, "token", "b", memoryview(bytearray(1)))
            assert fetch_failure.value.reason == "unreachable"
            assert b.requests == []

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("address", ["", "nonsense", "host:0", "host/path?x=:80", "a@b:80", "a b:80"])
def test_malformed_address_is_unreachable(make_transport: TransportFactory, address: str) -> None:
    async def scenario() -> None:
        async with hosts(make_transport, 1) as (a,):
            with pytest.raises(Unreachable):
                await a.transport.connect(address)
            with pytest.raises(FetchError) as failure:
                await a.transport.fetch(address, "token", "b", memoryview(bytearray(1)))
            assert failure.value.reason == "unreachable"

    run(scenario())


@pytest.mark.sampled(7)
@pytest.mark.parametrize("size", [0, 1, MIB - 1, MIB, MIB + 1, 5 * MIB])
def test_fetch_fills_buffer(make_transport: TransportFactory, size: int) -> None:
    async def scenario() -> None:
        async with hosts(make_transport) as (a, b):
            content = random_bytes(size)
            b.bodies["t"] = body_from_blocks(memoryview(content)[:100], memoryview(content)[100:])
            into = bytearray(size)
            await a.transport.fetch(b.address, "t", "me", memoryview(into))
            assert into == content
            assert b.requests == [("t", a.visible_peer_id("me"))]
            assert b.sent == [("t", a.visible_peer_id("me"), size)]

    run(scenario())


def test_body_is_generated_in_pieces() -> None:
    content = random_bytes(2 * PIECE_BYTES + 5)
    body = body_from_blocks(memoryview(b"head"), memoryview(b""), memoryview(content))
    pieces = list(body.pieces())
    assert [len(piece) for piece in pieces] == [4, PIECE_BYTES, PIECE_BYTES, 5]
    assert b"".join(pieces) == b"head" + content
    assert body.length == 4 + len(content)
    assert b"".join(body.pieces()) == b"head" + content  # can be iterated again for a second receiver


@pytest.mark.sampled(4)
@pytest.mark.parametrize("token", ["3.abc", "a b/c?d=e#f", "../status", "ü%2F%", "x" * 128])
def test_token_and_peer_name_arrive_unchanged(make_transport: TransportFactory, token: str) -> None:
    async def scenario() -> None:
        async with hosts(make_transport) as (a, b):
            b.bodies[token] = body_from_blocks(memoryview(b"body"))
            into = bytearray(4)
            await a.transport.fetch(b.address, token, "me & you", memoryview(into))
            assert into == b"body"
            assert b.requests == [(token, a.visible_peer_id("me & you"))]

    run(scenario())


def test_unknown_token_fails_with_reason_gone(make_transport: TransportFactory) -> None:
    async def scenario() -> None:
        async with hosts(make_transport) as (a, b):
            with pytest.raises(FetchError) as failure:
                await a.transport.fetch(b.address, "t", "me", memoryview(bytearray(10)))
            assert failure.value.reason == "gone"
            assert b.sent == []

    run(scenario())


@pytest.mark.parametrize("length", [0, 9, 11, 3 * MIB])
def test_body_of_wrong_length_is_rejected_and_buffer_is_untouched(
    make_transport: TransportFactory, length: int
) -> None:
    async def scenario() -> None:
        async with hosts(make_transport) as (a, b):
            b.bodies["t"] = body_from_blocks(memoryview(b"x" * length))
            into = bytearray(10)
            with pytest.raises(FetchError) as failure:
                await a.transport.fetch(b.address, "t", "me", memoryview(into))
            assert failure.value.reason == "wrong size"
            assert into == bytes(10)

    run(scenario())


@pytest.mark.slow
@pytest.mark.sampled(2)
def test_concurrent_fetches_return_correct_bodies(make_transport: TransportFactory) -> None:
    async def scenario() -> None:
        async with hosts(make_transport, 3) as peers:
            contents = [random_bytes(MIB + number) for number in range(6)]
            for host in peers:
                host.bodies = {str(i): body_from_blocks(memoryview(content)) for i, content in enumerate(contents)}
            transfers = [(a, b, i) for a in peers for b in peers if a is not b for i in range(len(contents))]
            buffers = [bytearray(len(contents[i])) for _, _, i in transfers]
            fetches: list[Awaitable[None]] = [
                a.transport.fetch(b.address, str(i), "me", memoryview(into))
                for (a, b, i), into in zip(transfers, buffers, strict=True)
            ]
            await asyncio.gather(*fetches)
            assert all(into == contents[i] for (_, _, i), into in zip(transfers, buffers, strict=True))

    run(scenario())


@pytest.mark.slow
def test_shutdown_closes_incoming_and_outgoing_links(make_transport: TransportFactory) -> None:
    async def scenario() -> None:
        async with AsyncExitStack() as stack:
            running, stopping = RecordingHost(make_transport()), RecordingHost(make_transport())
            await stack.enter_async_context(running.transport.serve(running.service()))
            async with stopping.transport.serve(stopping.service()):
                ends = [*await stopping.connect_to(running), *await running.connect_to(stopping)]
                reading = [asyncio.create_task(close_reason(end)) for end in ends]
            async with asyncio.timeout(3 * SLACK):
                await asyncio.gather(*reading)
            assert stopping.ended == 1  # `accept` ended although `shutdown` was never set
            with pytest.raises(Unreachable):
                await stopping.transport.connect(running.address)
            with pytest.raises(FetchError) as failure:
                await stopping.transport.fetch(running.address, "t", "me", memoryview(bytearray(1)))
            assert failure.value.reason == "unreachable"
            running.shutdown.set()

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("stopping_side", ["receiver", "sender"])
def test_shutdown_interrupts_running_fetch(make_transport: TransportFactory, stopping_side: str) -> None:
    async def scenario() -> None:
        receiver, sender = RecordingHost(make_transport()), RecordingHost(make_transport())
        upload_started = asyncio.Event()
        piece = memoryview(bytes(PIECE_BYTES))

        def pieces() -> Iterator[memoryview]:
            for _ in range(50):
                upload_started.set()
                yield piece

        sender.bodies["t"] = Body(50 * PIECE_BYTES, pieces)
        into = memoryview(bytearray(50 * PIECE_BYTES))
        async with AsyncExitStack() as stopping, AsyncExitStack() as running:
            for host in (receiver, sender):
                stack = stopping if host is {"receiver": receiver, "sender": sender}[stopping_side] else running
                await stack.enter_async_context(host.transport.serve(host.service()))
            fetch = asyncio.create_task(receiver.transport.fetch(sender.address, "t", "me", into))
            await upload_started.wait()
            clock = asyncio.get_running_loop().time
            start_time = clock()
            await stopping.aclose()
            assert clock() - start_time < 2 * SLACK
            with pytest.raises(FetchError) as failure:
                await fetch
            assert failure.value.reason == "broken off"
            assert sender.sent == []

    run(scenario())


def test_transport_can_serve_again_after_shutdown(make_transport: TransportFactory) -> None:
    async def scenario() -> None:
        restarted = RecordingHost(make_transport())
        for _ in range(2):
            async with hosts(make_transport, 1) as (other,), restarted.transport.serve(restarted.service()):
                restarted.bodies["t"] = body_from_blocks(memoryview(b"x"))
                await other.transport.fetch(restarted.address, "t", "me", memoryview(bytearray(1)))

    run(scenario())


@pytest.mark.slow
def test_link_closes_when_accept_handler_returns(make_transport: TransportFactory) -> None:
    async def scenario() -> None:
        async with hosts(make_transport) as (a, b):
            outgoing, incoming = await a.connect_to(b)
            b.shutdown.set()  # makes `accept` return
            await close_reason(outgoing)
            b.shutdown.clear()
            outgoing, incoming = await a.connect_to(b)
            await outgoing.send(b"still here")
            assert await incoming.receive() == b"still here"

    run(scenario())
