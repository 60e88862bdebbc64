"""Tests that bogus mDNS announcements use few resources, create no members, and hide no honest peer."""

import socket
import subprocess
import sys
import time
import uuid
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import pytest

from p2pfl.protocol.membership.dial_budget import DIAL_BURST, DIALS_PER_S
from tests.support.discovery_process import DISCOVERY_TIMEOUT_S, DiscoveryProcess
from tests.support.live import Live, LiveProcess
from tests.support.slack import SLACK

LOOPBACK = "127.0.0.1"
SERVICES = 10_000
UNRESPONSIVE_SERVICES = 100

# A separate program that announces `count` bogus services over `over_s` seconds, and then runs until its standard input
# is closed.
_ANNOUNCER_SCRIPT = """
import asyncio, sys, time, zeroconf
from zeroconf.asyncio import AsyncZeroconf
prefix, tag, count, over_s, *ports = sys.argv[1:]
service = "_p2pfl._tcp.local."

async def main():
    stack = AsyncZeroconf(interfaces=["127.0.0.1"])
    await stack.zeroconf.async_wait_for_start()
    print(flush=True)
    start = time.monotonic()
    for i in range(int(count)):
        name = f"{prefix}{i}"
        info = zeroconf.ServiceInfo(
            service, f"{name}.{service}", port=int(ports[i % len(ports)]), properties={"v": "1", "net": tag},
            server=f"{name}.local.", parsed_addresses=["127.0.0.1"], host_ttl=4500,
        )
        stack.zeroconf.async_send(stack.zeroconf.generate_service_broadcast(info, None))
        if i % 10 == 0:
            await asyncio.sleep(max(0.0, start + float(over_s) * i / int(count) - time.monotonic()))
    print(time.monotonic() - start, flush=True)
    await asyncio.to_thread(sys.stdin.read)
    stack.zeroconf.close()

asyncio.run(main())
"""


@contextmanager
def announce_services(
    prefix: str, tag: str, count: int, over_s: float, ports: list[int]
) -> Iterator["subprocess.Popen[str]"]:
    arguments = [prefix, tag, str(count), str(over_s), *map(str, ports)]
    process = subprocess.Popen(
        [sys.executable, "-c", _ANNOUNCER_SCRIPT, *arguments], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    assert process.stdin is not None
    try:
        assert process.stdout.readline() == "\n"
        yield process
    finally:
        process.stdin.close()
        process.wait(timeout=30.0)
        process.stdout.close()


def unique_name(name: str) -> str:
    return f"{name}-{uuid.uuid4().hex[:12]}"


@pytest.mark.exhaustive
@pytest.mark.alone
@pytest.mark.fault(14)
def test_service_flood_caps_table_and_keeps_real_peers() -> None:
    network, real, late = unique_name("net"), unique_name("real"), unique_name("late")
    settings: dict[str, Any] = {"network": network, "interface": LOOPBACK}
    with DiscoveryProcess(subprocess.Popen, peer=None, verify=real, **settings) as victim, ExitStack() as others:
        victim.wait("ready")
        others.enter_context(DiscoveryProcess(subprocess.Popen, peer=real, port=7701, **settings))
        victim.wait("found", peer=real)
        before = victim.state()
        start_time = time.monotonic()
        with announce_services(unique_name("ghost"), network, SERVICES, 9.5, list(range(20_000, 20_100))) as flood:
            assert flood.stdout is not None
            flooding_s = float(flood.stdout.readline())
            after = victim.state()
            elapsed_s = time.monotonic() - start_time
            # A peer that starts after the flood is found within the usual time.
            others.enter_context(DiscoveryProcess(subprocess.Popen, peer=late, port=7702, **settings)).wait("ready")
            victim.wait("found", DISCOVERY_TIMEOUT_S, peer=late)
        final = victim.state()
    received = [line for line in victim.events("found") if line["peer"].startswith("ghost")]
    print(
        f"received {len(received)} of {SERVICES} in {flooding_s:.1f} s, stored {len(after['peers'])}, "
        f"{(after['cpu_s'] - before['cpu_s']) / elapsed_s:.0%} of a core, "
        f"{(final['bytes'] - before['bytes']) / 1e6:.1f} MB"
    )
    # Confirm the fault. Some announcements are lost when the receive buffer overflows, and a busy machine sends them
    # more slowly.
    assert flooding_s < 20.0 * SLACK
    assert len(received) > SERVICES / 4
    assert len(after["peers"]) == len(final["peers"]) == 1024
    assert real in after["peers"]
    assert {real, late} <= set(final["peers"])
    assert final["bytes"] - before["bytes"] < 50e6


def cpu_s(peer: LiveProcess) -> float:
    """Return the process's CPU time in seconds from its Linux CPU clock, since /proc only has 10 ms resolution."""
    return time.clock_gettime((~peer.pid << 3) | 2)


@contextmanager
def silent_ports(count: int) -> Iterator[tuple[list[socket.socket], list[int]]]:
    """Yield listening sockets that accept connections but never respond, and their ports."""
    with ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server((LOOPBACK, 0), backlog=64)) for _ in range(count)]
        for listener in listeners:
            listener.setblocking(False)
        yield listeners, [int(listener.getsockname()[1]) for listener in listeners]


@pytest.mark.exhaustive
@pytest.mark.alone
@pytest.mark.fault(13)
def test_unresponsive_services_are_dialed_rarely_and_never_join(live: Live) -> None:
    peer = live.peer("a", min_peers=2, wait_s=None)
    live.wait_for_event([peer], "Listening")
    with (
        silent_ports(UNRESPONSIVE_SERVICES) as (listeners, ports),
        announce_services(unique_name("ghost"), live.key.tag, UNRESPONSIVE_SERVICES, 1.0, ports),
    ):
        dialed: Counter[socket.socket] = Counter()
        with ExitStack() as connections:

            def count_dials() -> int:
                for listener in listeners:
                    with suppress(BlockingIOError):
                        while True:
                            connections.enter_context(listener.accept()[0])
                            dialed[listener] += 1
                return dialed.total()

            # confirms the fault
            live.wait_until(
                "many unresponsive services were dialed",
                lambda: count_dials() > 0 and len(dialed) >= UNRESPONSIVE_SERVICES // 3,
            )
            dials_before, cpu_before, start_time = count_dials(), cpu_s(peer), time.monotonic()
            live.wait_until("10 s have passed", lambda: time.monotonic() - start_time >= 10.0)
            cpu_used_s, dials, elapsed_s = (
                cpu_s(peer) - cpu_before,
                count_dials() - dials_before,
                time.monotonic() - start_time,
            )
        print(f"{dials / elapsed_s:.1f} dials per second, {cpu_used_s / elapsed_s:.2%} of a core")
        assert 0 < dials <= DIALS_PER_S * elapsed_s + DIAL_BURST
        assert cpu_used_s / elapsed_s <= 0.01 * SLACK
        assert not peer.has_event("PeerJoined")
        assert not peer.has_event("Started")
