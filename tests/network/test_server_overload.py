"""Tests for the HTTP transport under many connections and slow clients.

Fault numbers refer to the table in tests/README.md.
"""

import asyncio
import gc
import json
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from p2pfl.errors import Unreachable
from p2pfl.network.addresses.host_port import join_address, split_address
from p2pfl.network.http.transport import TransportLimits
from p2pfl.network.transport import PIECE_BYTES, Body, body_from_blocks
from tests.support.platforms import IS_WINDOWS
from tests.support.raw_connections import (
    GET,
    STATUS,
    UPGRADE,
    ConnectionFactory,
    assert_peak_memory_below,
    fetch_failure_reason,
    now,
)
from tests.support.slack import SLACK
from tests.support.transports import MIB, RecordingHost, close_reason, credentials, hosts, random_bytes, run


def raise_descriptor_limit(count: int) -> None:
    """Raise the file descriptor limit to `count`, or fail the test if the hard limit is too low."""
    if IS_WINDOWS:
        return  # sockets have no such limit
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    assert hard == resource.RLIM_INFINITY or hard >= count, f"ulimit -Hn is {hard}, this test needs {count}"
    if soft < count:
        resource.setrlimit(resource.RLIMIT_NOFILE, (count, hard))


def read_available(connection: socket.socket) -> bytes:
    """Return the data that a non-blocking socket has received so far, or b"still open" if it would block."""
    try:
        return connection.recv(1000)
    except BlockingIOError:
        return b"still open"
    except ConnectionResetError:
        return b""


@pytest.mark.system
@pytest.mark.fault(27)
@pytest.mark.skipif(sys.platform != "linux", reason="needs a second loopback address")
def test_connection_flood_from_one_address_is_capped_and_others_are_served(wire: ConnectionFactory) -> None:
    """Uses the default connection limits, with 1,000 connections that send nothing."""
    raise_descriptor_limit(2600)

    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        async with hosts(wire.http(TransportLimits(idle_s=30)), 1) as (host,):
            with ExitStack() as stack:
                flood = [stack.enter_context(socket.socket()) for _ in range(1000)]
                for connection in flood:
                    connection.setblocking(False)
                    await loop.sock_connect(connection, split_address(host.address))
                assert set(await host.wait_for_rejections(744)) == {"too many connections"}
                start_time = now()
                async with wire.client(host, local="127.0.0.2") as raw:
                    await raw.send(STATUS)
                    assert b" 200 " in await raw.read_header()
                assert now() - start_time < 1 * SLACK
                assert len(host.rejections) == 744
                answers = Counter(read_available(connection)[:12] for connection in flood)
                assert answers == {b"still open": 256, b"" if wire.secure else b"HTTP/1.1 503": 744}
            while True:  # the flooding address is served again once the server notices the closed connections
                with suppress(Unreachable):
                    await wire.assert_responsive(host)
                    break

    run(scenario(), 60)


class LimitedProcess:
    """A transport in a child process with a low file descriptor limit. See tests/support/limited_process.py."""

    def __init__(self, wire: ConnectionFactory, limit: int) -> None:
        script = Path(__file__).parents[1] / "support" / "limited_process.py"
        self._process = subprocess.Popen(
            [sys.executable, str(script), "tls" if wire.secure else "plain", str(limit)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.address = ("127.0.0.1", self._read_reply()["port"])

    def _read_reply(self) -> dict[str, Any]:
        assert self._process.stdout is not None
        answer: dict[str, Any] = json.loads(self._process.stdout.readline())
        return answer

    def send_command(self, command: str) -> dict[str, Any]:
        assert self._process.stdin is not None
        self._process.stdin.write(command + "\n")
        self._process.stdin.flush()
        return self._read_reply()

    def wait_for_rejections(self, count: int, reason: str) -> None:
        """Wait until the transport has rejected `count` connections, and assert that all have this reason."""
        start_time = time.monotonic()
        while (rejections := self.send_command("report")["turned"]).get(reason, 0) < count:
            assert time.monotonic() - start_time < 10 * SLACK, rejections
        assert set(rejections) == {reason}

    def __enter__(self) -> "LimitedProcess":
        return self

    def __exit__(self, *_: object) -> None:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.close()
        assert self._process.wait(10) == 0
        self._process.stdout.close()


@pytest.mark.system
@pytest.mark.fault(33)
@pytest.mark.parametrize("by", ["connections", "files"])
def test_descriptor_exhaustion_rejects_new_connections_with_reason(wire: ConnectionFactory, by: str) -> None:
    """The descriptors are used up by connections or by open files. The server recovers once they are freed."""
    with LimitedProcess(wire, 64) as limited:
        address = join_address(*limited.address)
        assert asyncio.run(wire.status(address)) == b"{}"
        if by == "files":
            assert limited.send_command("fill")["taken"] > 30
        with ExitStack() as stack:
            flood = [stack.enter_context(socket.create_connection(limited.address, 5)) for _ in range(100)]
            limited.wait_for_rejections(90 if by == "files" else 50, "no descriptors")
            assert flood[-1].recv(12) == (b"" if wire.secure else b"HTTP/1.1 503")
            before_s = limited.send_command("report")["cpu_s"]
            time.sleep(0.5)  # a busy loop would consume CPU during this time
            assert limited.send_command("report")["cpu_s"] - before_s < 0.2
        limited.send_command("free")
        for _ in range(100):  # retry until the server notices the closed connections
            with suppress(Unreachable):
                assert asyncio.run(wire.status(address)) == b"{}"
                return
        pytest.fail("the server never accepted a connection again")


@pytest.mark.exhaustive
def test_connection_arriving_during_shutdown_is_always_closed(wire: ConnectionFactory) -> None:
    """An unclosed socket causes a ResourceWarning, which fails the test."""

    async def scenario(turns: int) -> None:
        loop = asyncio.get_running_loop()
        with socket.socket() as newcomer:
            newcomer.setblocking(False)
            async with hosts(wire.http(), 1) as (host,):
                await loop.sock_connect(newcomer, split_address(host.address))
                for _ in range(turns):
                    await asyncio.sleep(0)

    for turns in range(8):
        run(scenario(turns))
    gc.collect()


@pytest.mark.exhaustive
def test_shutdown_aborts_client_that_never_completes_tls_close() -> None:
    """A TLS connection ends only after both sides close it, and asyncio cannot abort one that was closed twice."""

    async def scenario() -> None:
        ((tag, context),) = credentials(100).client_contexts()
        with context.wrap_socket(socket.socket(), server_hostname=tag) as silent:
            async with hosts(ConnectionFactory(secure=True).http(), 1) as (host,):
                await asyncio.to_thread(silent.connect, split_address(host.address))
                silent.sendall(UPGRADE + b"\r\n")
                link = await host.accepted.get()
                await link.close("done")

    run(scenario())
    gc.collect()


@pytest.mark.slow
@pytest.mark.fault(27)
def test_total_connections_are_capped(wire: ConnectionFactory) -> None:
    async def scenario() -> None:
        async with hosts(wire.http(TransportLimits(max_connections=3, stall_s=0.5)), 2) as (host, other):
            links = [await other.connect_to(host) for _ in range(3)]
            with pytest.raises(Unreachable) as failure:
                await other.transport.connect(host.address)
            assert not failure.value.refused
            reason = await fetch_failure_reason(
                other.transport.fetch(host.address, "t", "me", memoryview(bytearray(1)))
            )
            assert reason == ("unreachable" if wire.secure else "busy")
            assert {(rejection.kind, rejection.reason) for rejection in host.rejections} == {
                ("connection", "too many connections")
            }
            assert host.requests == []
            async with asyncio.TaskGroup() as group:
                group.create_task(links[0][0].close("make room"))
                group.create_task(close_reason(links[0][1]))
            near, far = await other.connect_to(host)
            await near.send(b"room")
            assert await far.receive() == b"room"

    run(scenario())


@pytest.mark.system
@pytest.mark.fault(28)
def test_slow_receiver_uses_little_memory_and_does_not_block_others(wire: ConnectionFactory) -> None:
    """The receiver reads at 50 kB/s."""

    async def scenario() -> None:
        async with hosts(wire.http(TransportLimits()), 2) as (host, other):
            content = random_bytes(20 * MIB)
            produced_bytes = 0

            def pieces() -> Iterator[memoryview]:
                nonlocal produced_bytes
                for begin in range(0, len(content), PIECE_BYTES):
                    produced_bytes += PIECE_BYTES
                    yield memoryview(content)[begin : begin + PIECE_BYTES]

            host.bodies["slow"] = Body(len(content), pieces)
            host.bodies["t"] = body_from_blocks(memoryview(content))
            into = memoryview(bytearray(len(content)))
            async with wire.client(host, receive_buffer=1 << 15) as raw:
                with assert_peak_memory_below(8 * MIB):
                    await raw.send(GET.replace(b"/t", b"/slow") + b"\r\n")
                    read_bytes = len(await raw.read_header())
                    for round in range(10):
                        read_bytes += len(await raw.reader.readexactly(5_000))
                        await asyncio.sleep(0.1)  # limits the read rate
                        if round == 4:
                            begin = now()
                            await other.transport.fetch(host.address, "t", "fast", into)
                            assert now() - begin < 3 * SLACK
                assert read_bytes < MIB
                assert produced_bytes < 12 * MIB  # includes the data in the kernel's buffers
                assert into == content
                assert [peer for _, peer, _ in host.sent] == [other.visible_peer_id("fast")]
                raw.reset()

    run(scenario())


@pytest.mark.system
@pytest.mark.fault(19)
def test_shutdown_is_quick_despite_upload_and_unresponsive_clients(wire: ConnectionFactory) -> None:
    async def scenario() -> None:
        host = RecordingHost(wire.http(TransportLimits())())
        serving = host.transport.serve(host.service())
        await serving.__aenter__()
        host.bodies["t"] = body_from_blocks(memoryview(bytes(50 * MIB)))
        async with (
            wire.client(host, receive_buffer=1 << 15) as reader,
            wire.client(host) as unresponsive,
            wire.client(host) as silent,
        ):
            await reader.send(GET + b"\r\n")
            await reader.reader.readexactly(100_000)
            await unresponsive.send(UPGRADE + b"\r\n")
            assert b" 101 " in await unresponsive.read_header()
            start_time = now()
            await serving.__aexit__(None, None, None)
            assert now() - start_time < 2 * SLACK
            assert len(await reader.read_to_end()) < 50 * MIB
            assert (await unresponsive.read_to_end())[2:4] == (1000).to_bytes(2, "big")
            assert await silent.read_to_end() == b""
            assert host.ended == 1

    run(scenario())
