"""Tests for mDNS discovery on the loopback interface.

Each test uses a unique network name, because other test runs may share the machine.
"""

import asyncio
import subprocess
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import create_autospec

import pytest
import zeroconf
from zeroconf.asyncio import AsyncZeroconf

from p2pfl.errors import UsageError
from p2pfl.network.addresses.interfaces import Interface
from p2pfl.network.discovery import mdns
from p2pfl.network.discovery.candidates import Announcement, PeerCandidate
from p2pfl.network.discovery.mdns import MdnsDiscovery, discover_peers
from p2pfl.network.discovery.multicast import MdnsSockets
from p2pfl.network.discovery.service_records import PEER_SERVICE_TYPE
from tests.support.announcements import LOOPBACK, DiscoveryRecorder, announcement, unique_name
from tests.support.discovery_process import DISCOVERY_TIMEOUT_S, DiscoveryProcess
from tests.support.slack import SLACK


@asynccontextmanager
async def raw_responder() -> AsyncIterator[AsyncZeroconf]:
    """Yield an independent mDNS responder that can send records that p2pfl would never send."""
    responder = AsyncZeroconf(interfaces=[LOOPBACK])
    try:
        await responder.zeroconf.async_wait_for_start()
        yield responder
    finally:
        await responder.async_close()


def broadcast(responder: AsyncZeroconf, info: zeroconf.ServiceInfo) -> None:
    responder.zeroconf.async_send(responder.zeroconf.generate_service_broadcast(info, None))


def record(peer: str, text: dict[str, str] | bytes, port: int = 7700, host: str = LOOPBACK) -> zeroconf.ServiceInfo:
    return zeroconf.ServiceInfo(
        PEER_SERVICE_TYPE,
        f"{peer}.{PEER_SERVICE_TYPE}",
        port=port,
        properties=text,
        server=f"{peer}.local.",
        parsed_addresses=[host],
    )


@pytest.mark.system
def test_two_peers_discover_each_other_and_detect_departure() -> None:
    async def scenario() -> None:
        network, first, second = unique_name("net"), unique_name("a"), unique_name("b")
        recorder_a, recorder_b = DiscoveryRecorder(), DiscoveryRecorder()
        async with recorder_a.discovery(network) as a:
            await a.announce(announcement(first, network, "0.0.0.0:7701"))
            start_time = time.monotonic()
            async with asyncio.timeout(DISCOVERY_TIMEOUT_S), recorder_b.discovery(network) as b:
                await b.announce(announcement(second, network, "0.0.0.0:7702"))
                assert await recorder_a.found.get() == PeerCandidate(second, network, (f"{LOOPBACK}:7702",))
                assert await recorder_b.found.get() == PeerCandidate(first, network, (f"{LOOPBACK}:7701",))
                print(f"found each other in {time.monotonic() - start_time:.3f} s")
                assert [candidate.peer for candidate in a.candidates()] == [second]
            async with asyncio.timeout(1.0 * SLACK):
                assert await recorder_a.lost.get() == second
            assert a.candidates() == ()
        assert recorder_a.warnings == recorder_b.warnings == []
        assert recorder_a.found.empty()  # a peer never discovers itself
        assert recorder_b.found.empty()

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("listening", "expected"),
    [
        (("0.0.0.0:7701",), ["10.0.0.7", "10.1.0.7", "fd77::7"]),
        (("10.0.0.7:7701", "[fd77::7]:7701"), ["10.0.0.7", "fd77::7"]),
    ],
    ids=["wildcard", "listed"],
)
def test_every_address_is_announced(
    listening: tuple[str, ...], expected: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another machine may be able to reach only one of the addresses. The sockets are a mock, which sends nothing."""
    interfaces = (Interface("eth0", ("10.0.0.7", "fd77::7")), Interface("wlan0", ("10.1.0.7",)))
    sockets = create_autospec(MdnsSockets, instance=True)
    sockets.join.return_value = (False, len(interfaces))
    monkeypatch.setattr(mdns, "MdnsSockets", lambda *arguments: sockets)
    monkeypatch.setattr(mdns, "list_interfaces", lambda selected: interfaces)

    async def scenario() -> None:
        discovery = DiscoveryRecorder().discovery("home")
        await discovery.announce(Announcement("alice", "home", listening))
        async with discovery:
            pass

    asyncio.run(scenario())
    (build_service,) = sockets.announce.call_args.args
    service = build_service()
    assert (sorted(service.parsed_addresses()), service.port) == (expected, 7701)
    assert (service.get_name(), service.properties[b"net"]) == ("alice", b"home")


@pytest.mark.exhaustive
def test_changed_announcement_is_reported_again() -> None:
    async def scenario() -> None:
        network, peer, recorder = unique_name("net"), unique_name("b"), DiscoveryRecorder()
        async with (
            asyncio.timeout(DISCOVERY_TIMEOUT_S),
            recorder.discovery(network),
            DiscoveryRecorder().discovery(network) as b,
        ):
            await b.announce(announcement(peer, network, "0.0.0.0:7701"))
            assert (await recorder.found.get()).addresses == (f"{LOOPBACK}:7701",)
            await b.announce(announcement(peer, network, "0.0.0.0:7702"))
            assert (await recorder.found.get()).addresses == (f"{LOOPBACK}:7702",)
            await b.announce(announcement(peer, unique_name("elsewhere"), "0.0.0.0:7702"))
            assert await recorder.lost.get() == peer

    asyncio.run(scenario())


@pytest.mark.exhaustive
def test_other_networks_are_reported_only_without_network_filter() -> None:
    async def scenario() -> None:
        network, peer, late = unique_name("net"), unique_name("b"), unique_name("c")
        recorder, unfiltered_recorder = DiscoveryRecorder(), DiscoveryRecorder()
        async with (
            asyncio.timeout(DISCOVERY_TIMEOUT_S),
            recorder.discovery(network),
            unfiltered_recorder.discovery(None),
            DiscoveryRecorder().discovery(None) as b,
            DiscoveryRecorder().discovery(None) as c,
        ):
            await b.announce(announcement(peer, unique_name("elsewhere"), "0.0.0.0:7701"))
            while (await unfiltered_recorder.found.get()).peer != peer:
                pass  # a peer of another test
            await c.announce(announcement(late, network, "0.0.0.0:7702"))
            assert (await recorder.found.get()).peer == late  # the earlier peer of the other network was not reported

    asyncio.run(scenario())


@pytest.mark.exhaustive
def test_two_processes_discover_each_other_without_importing_torch() -> None:
    network, first, second = unique_name("net"), unique_name("a"), unique_name("b")
    start = subprocess.Popen
    with DiscoveryProcess(start, peer=first, network=network, interface=LOOPBACK, port=7701) as a:
        ready = a.wait("ready")
        assert ready["torch"] is False
        with DiscoveryProcess(start, peer=second, network=network, interface=LOOPBACK, port=7702) as b:
            start_time = b.wait("ready")["at"]
            found_by_a, found_by_b = a.wait("found", peer=second), b.wait("found", peer=first)
            assert max(found_by_a["at"], found_by_b["at"]) - start_time < DISCOVERY_TIMEOUT_S
            b.stop()
            closed = b.wait("closed")["at"]
        assert a.wait("lost", peer=second)["at"] < closed


def test_malformed_records_are_ignored_and_counted() -> None:
    async def scenario() -> None:
        network, real, recorder = unique_name("net"), unique_name("real"), DiscoveryRecorder()
        valid_text = {"v": "1", "net": network}
        async with recorder.discovery(network) as discovery, raw_responder() as responder:
            broadcast(responder, record("bad name", valid_text))
            broadcast(responder, record("nameless", {"v": "1"}))
            broadcast(responder, record("cut", b"\xffnet=cut"))
            broadcast(responder, record("empty", b""))
            broadcast(responder, record("zero", valid_text, host="0.0.0.0"))
            broadcast(responder, record("port", valid_text, port=0))
            responder.zeroconf.engine.senders[0].transport.sendto(b"\0" * 400, ("224.0.0.251", 5353))
            broadcast(responder, record(real, valid_text))
            async with asyncio.timeout(DISCOVERY_TIMEOUT_S):
                assert (await recorder.found.get()).peer == real
            assert [candidate.peer for candidate in discovery.candidates()] == [real]
            assert discovery.ignored["bad name"] >= 1
            assert discovery.ignored["bad text"] >= 3
            assert discovery.ignored["bad address"] >= 2
        assert recorder.warnings == []

    asyncio.run(scenario())


@pytest.mark.slow
def test_service_flood_caps_table_and_keeps_verified_peer() -> None:
    async def scenario() -> None:
        network, real, recorder = unique_name("net"), unique_name("real"), DiscoveryRecorder()
        async with recorder.discovery(network, limit=32) as discovery, raw_responder() as responder:
            broadcast(responder, record(real, {"v": "1", "net": network}))
            async with asyncio.timeout(DISCOVERY_TIMEOUT_S):
                assert (await recorder.found.get()).peer == real
            discovery.mark_verified(real)
            last = ""
            for burst in range(20):  # wait for each burst, so that no socket buffer overflows
                for i in range(25):
                    last = f"ghost-{burst}-{i}"
                    broadcast(responder, record(last, {"v": "1", "net": network}))
                async with asyncio.timeout(DISCOVERY_TIMEOUT_S):
                    while (await recorder.found.get()).peer != last:
                        pass
            assert len(discovery.candidates()) == 32
            assert real in {candidate.peer for candidate in discovery.candidates()}

    asyncio.run(scenario())


@pytest.mark.exhaustive
def test_changed_name_and_tag_withdraw_previous_announcement() -> None:
    async def scenario() -> None:
        old, new, first, second = unique_name("old"), unique_name("new"), unique_name("a"), unique_name("b")
        recorder = DiscoveryRecorder()
        async with (
            asyncio.timeout(3 * DISCOVERY_TIMEOUT_S),
            recorder.discovery({old, new}),
            DiscoveryRecorder().discovery(old) as b,
        ):
            await b.announce(announcement(first, old, "0.0.0.0:7702"))
            assert await recorder.found.get() == PeerCandidate(first, old, (f"{LOOPBACK}:7702",))
            await b.announce(announcement(second, new, "0.0.0.0:7702"))
            assert await recorder.lost.get() == first
            assert await recorder.found.get() == PeerCandidate(second, new, (f"{LOOPBACK}:7702",))

    asyncio.run(scenario())


@pytest.mark.exhaustive
def test_changed_network_filter_applies_to_cached_announcements() -> None:
    async def scenario() -> None:
        old, new, peer, other = unique_name("old"), unique_name("new"), unique_name("a"), unique_name("b")
        recorder, unfiltered_recorder = DiscoveryRecorder(), DiscoveryRecorder()
        async with (
            asyncio.timeout(3 * DISCOVERY_TIMEOUT_S),
            recorder.discovery(old) as discovery,
            unfiltered_recorder.discovery({old, new}),
            DiscoveryRecorder().discovery(None) as a,
            DiscoveryRecorder().discovery(None) as b,
        ):
            await a.announce(announcement(peer, new, "0.0.0.0:7701"))
            await b.announce(announcement(other, old, "0.0.0.0:7702"))
            assert {(await unfiltered_recorder.found.get()).peer for _ in range(2)} == {peer, other}
            assert (await recorder.found.get()).peer == other
            discovery.set_network_filter({old, new})
            assert (await recorder.found.get()).peer == peer  # without waiting for its next announcement
            discovery.set_network_filter(new)
            assert recorder.lost.get_nowait() == other
            assert [candidate.peer for candidate in discovery.candidates()] == [peer]

    asyncio.run(scenario())


@pytest.mark.slow
def test_record_with_local_peer_address_is_ignored() -> None:
    async def scenario() -> None:
        network, ghost, real, recorder = (
            unique_name("net"),
            unique_name("ghost"),
            unique_name("real"),
            DiscoveryRecorder(),
        )
        async with (
            asyncio.timeout(DISCOVERY_TIMEOUT_S),
            recorder.discovery(network) as discovery,
            raw_responder() as responder,
        ):
            await discovery.announce(announcement(unique_name("me"), network, "0.0.0.0:7701"))
            broadcast(responder, record(ghost, {"v": "1", "net": network}, port=7701))
            broadcast(responder, record(real, {"v": "1", "net": network}, port=7702))
            assert (await recorder.found.get()).peer == real
            assert [candidate.peer for candidate in discovery.candidates()] == [real]

    asyncio.run(scenario())


def test_evicted_candidate_is_reported_again() -> None:
    async def scenario() -> None:
        network, peers, recorder = unique_name("net"), [unique_name("a"), unique_name("b")], DiscoveryRecorder()
        async with (
            asyncio.timeout(2 * DISCOVERY_TIMEOUT_S),
            recorder.discovery(network, limit=1),
            raw_responder() as responder,
        ):
            for number, peer in enumerate(3 * peers):
                # Vary the text, because zeroconf ignores a packet that it has already received in the last second.
                broadcast(responder, record(peer, {"v": "1", "net": network, "x": str(number)}))
                assert (await recorder.found.get()).peer == peer

    asyncio.run(scenario())


@pytest.mark.exhaustive
def test_discover_peers_lists_announced_peer() -> None:
    async def scenario() -> None:
        network, peer, recorder = unique_name("net"), unique_name("a"), DiscoveryRecorder()
        async with recorder.discovery(network), DiscoveryRecorder().discovery(network) as a:
            await a.announce(announcement(peer, network, "0.0.0.0:7701"))
            async with asyncio.timeout(DISCOVERY_TIMEOUT_S):
                await recorder.found.get()
            listed = await discover_peers(1.5 * SLACK, LOOPBACK)
        assert PeerCandidate(peer, network, (f"{LOOPBACK}:7701",)) in listed

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("invalid", "message"),
    [
        (announcement("two words"), "peer ID"),
        (announcement("a", network="n" * 129), "network"),
        (announcement("a", address="10.0.0.1"), "host:port"),
        (announcement("a", address="host.example:80"), "cannot announce"),
        (Announcement("a", "n", ()), "at least one address"),
        (Announcement("a", "n", ("10.0.0.1:1", "10.0.0.2:2")), "same port"),
    ],
)
def test_invalid_announcement_is_rejected(invalid: Announcement, message: str) -> None:
    async def scenario() -> None:
        async with DiscoveryRecorder().discovery("n") as discovery:
            with pytest.raises(UsageError, match=message):
                await discovery.announce(invalid)

    asyncio.run(scenario())


def test_unknown_interface_is_rejected_on_context_entry() -> None:
    async def scenario() -> None:
        with pytest.raises(UsageError, match="interface 'no-such0' does not exist"):
            async with MdnsDiscovery(None, print, print, interface="no-such0"):
                pass

    asyncio.run(scenario())


def test_exception_inside_context_propagates_unchanged() -> None:
    async def scenario() -> None:
        async with DiscoveryRecorder().discovery("n"):
            raise KeyError("mine")

    with pytest.raises(KeyError, match="mine"):
        asyncio.run(scenario())


def test_sockets_close_while_packets_are_being_sent() -> None:
    async def main() -> list[int]:
        mdns = MdnsSockets(LOOPBACK, lambda name, responder: None, lambda name: None, list)
        await mdns.open()
        responder = mdns._responders[4]
        await responder.async_update_interfaces([LOOPBACK])
        sockets = [sender.sock for sender in responder.zeroconf.engine.senders]
        for _ in range(20):
            mdns.send_query(())
        await mdns.close()
        await asyncio.sleep(0)
        return [sock.fileno() for sock in sockets]

    assert asyncio.run(main()) == [-1]
