"""Tests for TLS handshake slots, which keep stalled handshakes from locking out other peers."""

import asyncio
import socket
import ssl
from collections.abc import Callable, Iterator
from itertools import count

import pytest

from p2pfl.network.addresses.host_port import split_address
from p2pfl.network.http import handshake_slots
from p2pfl.network.http.handshake_slots import HandshakeSlots
from p2pfl.network.http.transport import TransportLimits, fetch_status
from tests.support.tls_hosts import tls_host
from tests.support.transports import credentials, run


def test_released_slot_goes_to_site_with_fewest_slots() -> None:
    async def scenario() -> None:
        slots = HandshakeSlots(2, 2)
        initial_slots = [await slots.acquire("a", pytest.fail) for _ in range(2)]
        order: list[str] = []

        async def acquire(site: str) -> None:
            await slots.acquire(site, pytest.fail)
            order.append(site)

        tasks = [asyncio.create_task(acquire(site)) for site in ("a", "a", "b")]
        await asyncio.sleep(0)
        assert order == []
        for slot in initial_slots:
            slots.release(slot)
        async with asyncio.timeout(10):
            await tasks[2]
            await tasks[0]
        assert sorted(order) == ["a", "b"]
        tasks[1].cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    run(scenario())


@pytest.mark.slow
def test_oldest_handshake_of_busiest_site_is_evicted_for_other_sites(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handshake_slots, "MIN_HANDSHAKE_S", 0.05)

    async def scenario() -> None:
        slots, dropped = HandshakeSlots(3, 3), []
        held_slots = [await slots.acquire(site, drop_recorder(dropped, site, n)) for n, site in enumerate("bab")]
        same_site_request = asyncio.create_task(slots.acquire("b", pytest.fail))
        async with asyncio.timeout(10):
            await slots.acquire("c", pytest.fail)
        assert dropped == [("b", 0)]
        slots.release(held_slots[0])  # already evicted, so this frees no slot
        await asyncio.wait({same_site_request}, timeout=0.15)
        assert not same_site_request.done()  # every site holds one slot, so none is evicted
        slots.release(held_slots[2])
        async with asyncio.timeout(10):
            await same_site_request

    run(scenario())


def drop_recorder(dropped: list[tuple[str, int]], site: str, number: int) -> Callable[[], None]:
    return lambda: dropped.append((site, number))


def test_cancelled_waiter_takes_no_slot() -> None:
    async def scenario() -> None:
        slots = HandshakeSlots(1, 1)
        slot = await slots.acquire("a", pytest.fail)
        waiting = asyncio.create_task(slots.acquire("b", pytest.fail))
        await asyncio.sleep(0)
        waiting.cancel()
        await asyncio.gather(waiting, return_exceptions=True)
        slots.release(slot)
        async with asyncio.timeout(10):
            await slots.acquire("c", pytest.fail)

    run(scenario())


def client_hello(tag: str) -> bytes:
    """Return a complete ClientHello for the network with this tag."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    outgoing = ssl.MemoryBIO()
    tls = context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=tag)
    with pytest.raises(ssl.SSLWantReadError):
        tls.do_handshake()
    return outgoing.read()


@pytest.mark.system
@pytest.mark.fault(27)
def test_stalled_handshakes_from_many_hosts_do_not_block_members() -> None:
    async def scenario() -> None:
        a = tls_host(credentials(1), TransportLimits())
        async with a.transport.serve(a.service()):
            address, member = split_address(a.address), credentials(2)
            ((tag, _),) = member.client_contexts()
            hello, sockets = client_hello(tag), []
            hosts = cycle_source_hosts()

            async def start_handshake() -> None:
                sock = socket.socket()
                sock.setblocking(False)
                sock.bind((next(hosts), 0))
                sockets.append(sock)
                await asyncio.get_running_loop().sock_connect(sock, address)
                await asyncio.get_running_loop().sock_sendall(sock, hello)

            async def keep_connecting() -> None:
                while True:
                    await start_handshake()
                    await asyncio.sleep(0.03)

            for _ in range(160):
                await start_handshake()
            flood = asyncio.create_task(keep_connecting())
            for _ in range(6):
                assert await fetch_status(a.address, TransportLimits().connect_s, member) == b"{}"
            assert not flood.done()
            flood.cancel()
            await asyncio.gather(flood, return_exceptions=True)
            assert "handshake too slow" in {
                rejection.reason for rejection in a.rejections
            }  # confirms that the fault occurred
            for sock in sockets:
                sock.close()

    run(scenario())


def cycle_source_hosts() -> Iterator[str]:
    return (f"127.0.1.{1 + number % 20}" for number in count())
