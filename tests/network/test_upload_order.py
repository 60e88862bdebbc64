"""Tests for the order of uploads on a full network interface."""

import asyncio
import json
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace

import pytest

from p2pfl.live.processes.child import enter_namespace
from p2pfl.network.http import upload_order
from p2pfl.network.http.transport import TransportLimits
from p2pfl.network.http.upload_order import Upload, UploadOrder
from p2pfl.network.transport import Body, body_from_blocks
from tests.support.namespaces import lan, namespace_blocker
from tests.support.transports import MIB, hosts, random_bytes, run


def transport(host="10.0.0.1", sock=None):
    return SimpleNamespace(get_extra_info={"sockname": (host, 7470), "socket": sock}.get)


@pytest.fixture
def full_queue(monkeypatch):
    monkeypatch.setattr(Upload, "queued_bytes", lambda self: MIB)


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(upload_order, "monotonic", lambda: clock.now)
    return clock


def acknowledge(upload, size):
    """Make the kernel report that the first `size` bytes of an upload have arrived, or with None that it is closed."""
    upload.connection_acked_bytes = lambda: size


async def order_with_peak_rate(clock, bytes_per_s=100, max_pause_s=3600):
    order = UploadOrder(max_pause_s)
    with order.track(transport(), 0) as upload:
        await order.wait_for_turn(upload, MIB)  # most of it stays in buffers, and must not count for the rate
        acknowledge(upload, bytes_per_s)
    clock.now += 1
    with order.track(transport(), 0):  # takes a sample
        acknowledge(upload, None)
    return order


async def start_waiting(order, upload):
    task = asyncio.create_task(order.wait_for_turn(upload, MIB))
    await asyncio.sleep(0)  # runs the task until it pauses
    return task


@pytest.mark.slow
@pytest.mark.parametrize(
    ("phase", "sent_bytes", "host", "queued_bytes", "pauses"),
    [
        pytest.param(0, 9, "10.0.0.1", MIB, True, id="earlier phase"),
        pytest.param(0, 9, "10.0.0.1", 9000, True, id="earlier phase with a small window"),
        pytest.param(1, 4, "10.0.0.1", 9000, False, id="behind with a small window"),
        pytest.param(1, 4, "10.0.0.1", MIB, True, id="behind"),
        pytest.param(1, 6, "10.0.0.1", MIB, False, id="ahead"),
        pytest.param(2, 0, "10.0.0.1", MIB, False, id="later phase"),
        pytest.param(0, 0, "10.0.1.1", MIB, False, id="other interface"),
        pytest.param(0, 0, "10.0.0.1", 0, False, id="frozen receiver"),
        pytest.param(0, 0, "10.0.0.1", 3000, False, id="retransmission"),
    ],
)
def test_upload_pauses_only_for_an_urgent_one_that_fills_the_link(clock, phase, sent_bytes, host, queued_bytes, pauses):
    async def scenario():
        order = await order_with_peak_rate(clock)
        with order.track(transport(), 1) as upload:
            await order.wait_for_turn(upload, 5)
            with order.track(transport(host), phase) as other:
                other.queued_bytes = lambda: queued_bytes
                await order.wait_for_turn(other, sent_bytes)
                waiting = await start_waiting(order, upload)
                assert waiting.done() != pauses
            await waiting

    run(scenario())


@pytest.mark.parametrize("final_bytes", [pytest.param(MIB, id="delivered"), pytest.param(None, id="closed")])
def test_upload_stays_urgent_while_it_is_buffered(clock, full_queue, final_bytes):
    async def scenario():
        order = await order_with_peak_rate(clock)
        with order.track(transport(), 0) as buffered:
            await order.wait_for_turn(buffered, MIB)
            acknowledge(buffered, MIB // 2)
        with order.track(transport(), 1) as upload:
            waiting = await start_waiting(order, upload)
            assert not waiting.done()
            acknowledge(buffered, final_bytes)
            await waiting

    run(scenario(), timeout_s=2)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports acknowledged bytes")
def test_acked_bytes_are_what_the_receiver_has_read_since_the_upload_started():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as receiver,
        server.accept()[0] as sender,
    ):

        def deliver(size):
            sender.sendall(bytes(size))
            receiver.recv(size, socket.MSG_WAITALL)
            receiver.sendall(b"x")  # carries the acknowledgment
            sender.recv(1)

        deliver(700)
        upload = Upload(transport(sock=sender), phase=0)
        upload.written_bytes = 5000
        deliver(3000)
        assert upload.update_acked_bytes() == 3000
        deliver(3000)  # the last 1000 bytes belong to another body
        assert upload.update_acked_bytes() == 2000


def test_uploads_never_all_pause(clock, full_queue):
    async def scenario():
        order = await order_with_peak_rate(clock)
        with order.track(transport(), 0) as first:
            with order.track(transport(), 0) as second:
                await order.wait_for_turn(first, 1)
                paused = await start_waiting(order, first)
                await order.wait_for_turn(second, 2)
                assert (await start_waiting(order, second)).done()
            await paused

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("urgent_bytes", "max_pause_s"), [pytest.param(500, 3600, id="half the rate"), pytest.param(MIB, 10, id="limit")]
)
def test_pause_ends_although_the_queue_is_stuck(clock, full_queue, urgent_bytes, max_pause_s):
    async def scenario():
        order = await order_with_peak_rate(clock, bytes_per_s=100, max_pause_s=max_pause_s)
        with order.track(transport(), 0) as urgent, order.track(transport(), 1) as upload:
            await order.wait_for_turn(urgent, MIB)
            acknowledge(urgent, urgent_bytes)
            waiting = await start_waiting(order, upload)
            clock.now += 9
            await asyncio.wait([waiting], timeout=0.03)
            assert not waiting.done()
            clock.now += 2
            await waiting

    run(scenario(), timeout_s=2)


def test_no_upload_pauses_before_the_rate_is_known(full_queue):
    async def scenario():
        order = UploadOrder(max_pause_s=3600)
        with order.track(transport(), 0) as urgent, order.track(transport(), 1) as upload:
            await order.wait_for_turn(urgent, MIB)
            assert (await start_waiting(order, upload)).done()

    run(scenario())


@pytest.mark.slow
def test_long_urgent_body_is_sent_before_short_later_one(wire, clock, full_queue, monkeypatch):
    monkeypatch.setattr(Upload, "connection_acked_bytes", lambda self: self.written_bytes)
    contents = {"urgent": random_bytes(8 * MIB), "later": random_bytes(MIB)}

    def slow_pieces():
        clock.now += 1
        yield memoryview(b"x")

    async def scenario():
        async with hosts(wire.http(TransportLimits(stall_s=600))) as (sender, receiver):
            sender.bodies["first"] = Body(1, slow_pieces, phase=0)
            await receiver.transport.fetch(sender.address, "first", "me", memoryview(bytearray(1)))
            received = {token: bytearray(len(content)) for token, content in contents.items()}
            async with asyncio.TaskGroup() as downloads:
                for phase, token in enumerate(contents):
                    sender.bodies[token] = replace(body_from_blocks(memoryview(contents[token])), phase=phase)
                    into = memoryview(received[token])
                    downloads.create_task(receiver.transport.fetch(sender.address, token, "me", into))
        assert [token for token, _, _ in sender.sent] == ["first", "urgent", "later"]
        assert received == contents

    run(scenario())


@pytest.mark.namespaces
@pytest.mark.skipif(namespace_blocker() is not None, reason=str(namespace_blocker()))
def test_queued_bytes_follow_the_backlog_that_tc_reports():
    with lan(1) as (host,), ThreadPoolExecutor(1, initializer=enter_namespace, initargs=[host.namespace]) as inside:
        host.run("sh", "-c", "tc qdisc add dev lo root tbf rate 1kbit burst 2kb limit 1mb")
        with inside.submit(socket.socket, type=socket.SOCK_DGRAM).result() as sock:
            upload = Upload(transport(sock=sock), phase=0)
            assert upload.queued_bytes() == 0
            for _ in range(40):
                sock.sendto(bytes(1400), ("127.0.0.1", 9))
            (queue,) = json.loads(host.run("sh", "-c", "tc -statistics -json qdisc show dev lo"))
            assert queue["backlog"] > 0
            assert queue["backlog"] / 2 < upload.queued_bytes() < 3 * queue["backlog"]  # buffers have overhead
        assert upload.queued_bytes() == 0
