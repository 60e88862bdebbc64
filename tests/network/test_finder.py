"""Tests call back, forwarding and forwarder links between transports on loopback."""

import asyncio
from dataclasses import replace

import msgspec
import pytest

from p2pfl.errors import FetchError, Unreachable
from p2pfl.network.addresses.host_port import indirect_address
from p2pfl.network.http import admission
from p2pfl.network.http.tls import TlsCredentials
from p2pfl.network.limits import TransportLimits
from p2pfl.network.paths.dialing import connect_to_peer
from p2pfl.network.paths.signal_link import LinkPath
from p2pfl.network.paths.tickets import new_ticket, open_with_ticket
from p2pfl.trust.identity import Identity
from p2pfl.trust.network_key import KeyRing, NetworkKey
from tests.support.members import CLOSED_ADDRESS, members, until
from tests.support.transports import MIB, NETWORK, credentials, random_bytes, run

DATA = random_bytes(2 * MIB)


async def star(start, **hub_options):
    """Start a member that can be dialed, and two that cannot and have a link to it."""
    hub, north, south = await start(**hub_options), await start(is_hidden=True), await start(is_hidden=True)
    await north.link_to(hub)
    await south.link_to(hub)
    return hub, north, south


def grid_credentials(number):
    root = KeyRing(NETWORK)
    return TlsCredentials(Identity(bytes([number]) * 32), root.beside("grid"), root_ring=root)


def test_dialable_peers_report_a_direct_link():
    async def scenario():
        async with members() as start:
            first, second = await start(), await start()
            await second.link_to(first)
            assert first.paths.path_to(second.id) == second.paths.path_to(first.id) == LinkPath("direct")
            assert not first.paths.needs_indirect(second.id)
            reachability = second.paths.reachability
            assert (reachability.is_dialable, reachability.addresses) == (True, (second.address,))
            assert reachability.observed_hosts == ("127.0.0.1",)

    run(scenario())


@pytest.mark.slow
def test_hidden_peer_calls_back_once_for_downloads_that_are_far_apart():
    async def scenario():
        async with members() as start:
            hub, hidden = await start(), await start(is_hidden=True, limits=TransportLimits(idle_s=0.1))
            await hidden.link_to(hub)
            assert hub.paths.path_to(hidden.id) == hidden.paths.path_to(hub.id) == LinkPath("called back")
            assert hidden.paths.reachability.is_dialable is False
            assert await hub.download(hidden, DATA) == DATA
            await asyncio.sleep(0.25)  # longer than an unused connection may be idle
            assert await hub.download(hidden, DATA) == DATA
            assert hidden.transport.admitted_count == 1

    run(scenario())


@pytest.mark.slow
def test_download_connection_closes_after_the_last_link(monkeypatch):
    # The short idle time applies only while the test waits for it. Otherwise, it could close a new connection.
    monkeypatch.setattr(admission, "extra_time_s", lambda: TransportLimits().idle_s)

    async def scenario():
        async with members() as start:
            owner, former = await start(limits=TransportLimits(idle_s=0.05)), await start()
            link = await former.link_to(owner)
            assert await former.download(owner, b"model") == b"model"
            await link.close("link unneeded")
            with monkeypatch.context() as waiting:
                waiting.setattr(admission, "extra_time_s", lambda: 0.0)
                await until(lambda: not owner.transport._acceptor.connections)
            assert await former.download(owner, b"model") == b"model"

    run(scenario())


@pytest.mark.slow
def test_hidden_peers_exchange_messages_and_bodies_through_a_member():
    async def scenario():
        async with members() as start:
            hub, north, south = await star(start)
            link = await north.link_to(south)
            await link.send(b"hello")
            assert await south.messages.get() == b"hello"
            assert north.paths.path_to(south.id) == south.paths.path_to(north.id) == LinkPath("forwarded", hub.id)
            assert await north.download(south, DATA) == await south.download(north, DATA) == DATA
            assert south.requests == [("t", north.id)]
            assert hub.messages.empty()
            assert hub.paths.forwarder.forwarded_bytes > 2 * len(DATA)

    run(scenario())


@pytest.mark.slow
def test_member_forwards_between_peers_that_it_has_dialed():
    async def scenario():
        async with members() as start:
            middle, left, right = await start(), await start(), await start()
            await middle.link_to(left)
            await middle.link_to(right)
            link = await connect_to_peer(left.transport, right.id, [CLOSED_ADDRESS])
            await link.send(b"hello")
            assert await right.messages.get() == b"hello"

    run(scenario())


@pytest.mark.slow
def test_forwarder_sees_only_ciphertext_and_altered_bytes_are_detected(monkeypatch):
    async def scenario():
        async with members() as start:
            _, north, south = await star(start)
            await north.link_to(south)
            loop, seen = asyncio.get_running_loop(), bytearray()
            send = loop.sock_sendall

            async def alter(sock, data):
                seen.extend(data)
                is_due = len(seen) - len(data) < MIB <= len(seen)
                await send(sock, data[:-30] + bytes(byte ^ 1 for byte in data[-30:]) if is_due else data)

            monkeypatch.setattr(loop, "sock_sendall", alter)
            with pytest.raises(FetchError, match="altered") as failure:
                await north.download(south, DATA)
            assert failure.value.reason == "broken off"
            assert len(seen) >= MIB
            assert DATA[1000:1032] not in seen

    run(scenario())


@pytest.mark.slow
def test_forwarder_cannot_answer_in_place_of_the_requested_peer():
    async def scenario():
        async with members() as start:
            hub, north, south = await star(start)
            other = await start(is_hidden=True)
            await other.link_to(hub)
            await north.link_to(south)
            hub.paths._links[south.id].append(hub.paths._links[other.id][0])
            with pytest.raises(FetchError) as failure:
                await north.download(south, DATA)
            hub.paths._links[south.id].pop()
            assert (failure.value.reason, other.requests) == ("wrong peer", [])

    run(scenario())


@pytest.mark.slow
def test_second_member_takes_over_when_the_forwarder_stops():
    async def scenario():
        async with members() as start:
            first, north, south = await star(start)
            link = await north.link_to(south)
            second = await start()
            await north.link_to(second)
            await south.link_to(second)
            await first.stop()
            await link.closed.wait()
            assert await north.download(south, DATA) == DATA
            await north.link_to(south)
            assert north.paths.path_to(south.id) == LinkPath("forwarded", second.id)
            assert north.paths.lost_entry_addresses() == [first.address]

    run(scenario())


@pytest.mark.slow
def test_lost_forwarder_is_not_mistaken_for_an_exited_peer():
    async def scenario():
        async with members() as start:
            hub, north, south = await star(start)
            link = await north.link_to(south)
            await hub.stop()
            await link.closed.wait()
            with pytest.raises(Unreachable) as failure:
                await connect_to_peer(north.transport, south.id, [CLOSED_ADDRESS])
            assert not failure.value.refused

    run(scenario())


@pytest.mark.slow
def test_member_that_refuses_to_forward_is_not_used_but_still_gets_called_back():
    async def scenario():
        async with members() as start:
            hub, north, south = await star(start, forwards=False)
            assert not north.paths.has_forwarders
            (link,) = north.paths._links[hub.id]
            link.greeting = msgspec.structs.replace(link.greeting, forwards=True)
            with pytest.raises(OSError, match="does not forward"):
                await north.paths.open_stream(south.id)
            assert await hub.download(north, DATA) == DATA

    run(scenario())


@pytest.mark.slow
def test_ban_ends_forwarded_streams_and_refuses_new_ones(monkeypatch):
    monkeypatch.setattr("p2pfl.network.paths.forwarder._BAN_CHECK_INTERVAL_S", 0.01)

    async def scenario():
        async with members() as start:
            hub, north, south = await star(start)
            link = await north.link_to(south)
            hub.transport.credentials.set_key_ring(replace(KeyRing(NETWORK), banned=frozenset({north.id})))
            with pytest.raises(OSError, match="banned"):
                await north.paths.open_stream(south.id)
            await link.closed.wait()
            with pytest.raises(Unreachable) as failure:
                await north.paths.connect_to_forwarder(hub.address)
            assert failure.value.reason == "banned there"

    run(scenario())


@pytest.mark.slow
def test_streams_are_capped_per_member_and_released():
    async def scenario():
        async with members() as start:
            hub, north, south = await star(start, limits=TransportLimits(max_forwarded_streams_per_peer=1))
            with await north.paths.open_stream(south.id):
                with pytest.raises(OSError, match="too many streams"):
                    await north.paths.open_stream(south.id)
                (await south.paths.open_stream(north.id)).close()
            await until(lambda: hub.paths.forwarder.stream_count == 0)

    run(scenario())


@pytest.mark.slow
def test_peers_of_another_mode_find_and_reach_each_other_through_a_member():
    async def scenario():
        async with members() as start:
            hub, trainer = await start(), await start(is_hidden=True)
            await trainer.link_to(hub)
            north, south = [await start(is_hidden=True, tls=grid_credentials(number)) for number in (8, 9)]
            for node in (north, south):
                with pytest.raises(Unreachable) as failure:
                    await node.transport.connect(hub.address)
                assert failure.value.reason == "other mode"
            assert list(south.found) == [north.id]
            await south.link_to(north)
            assert await north.download(south, DATA) == DATA
            with pytest.raises(OSError, match="no connection to that peer"):
                await north.paths.open_stream(trainer.id)

    run(scenario())


def test_strangers_get_no_forwarder_link_and_the_forwarding_key_opens_no_other_route():
    async def scenario():
        async with members() as start:
            hub = await start()
            stranger = await start(tls=credentials(7, KeyRing(NetworkKey("oak", b"x" * 32))))
            with pytest.raises(Unreachable) as failure:
                await stranger.paths.connect_to_forwarder(hub.address)
            assert failure.value.reason == "other key"
            limited = await start(tls=credentials(8).forwarding)
            with pytest.raises(Unreachable, match="404"):
                await limited.transport.connect(hub.address)
            with pytest.raises(OSError, match="not accepted"):
                await open_with_ticket(hub.address, new_ticket())
            assert hub.rejections[-1].reason == "unknown ticket"

    run(scenario())


@pytest.mark.slow
def test_connections_are_limited_per_identity_and_not_per_address():
    async def scenario():
        async with members() as start:
            limits = TransportLimits(max_connections_per_host=1, max_connections_per_peer=1)
            hub, north, _ = await star(start, limits=limits)
            with pytest.raises(Unreachable):
                await north.transport.connect(hub.address)
            assert {(each.reason, each.peer) for each in hub.rejections} == {("too many connections", north.id)}

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize(
    "text", ["", "{", '{"type":"Later"}', '{"type":"CallBack","ticket":"x"}', "[" * 5000], ids=range(5)
)
def test_invalid_and_unknown_signals_are_ignored(text):
    async def scenario():
        async with members() as start:
            hub, other = await start(), await start()
            link = await other.link_to(hub)
            await link.send(text)
            await link.send(b"next")
            assert await hub.messages.get() == b"next"

    run(scenario())


@pytest.mark.slow
def test_indirect_address_of_an_unknown_peer_is_unreachable():
    async def scenario():
        async with members() as start:
            _, north, _ = await star(start)
            with pytest.raises(Unreachable, match="no connection to that peer"):
                await north.transport.connect(indirect_address("a" * 52))

    run(scenario())


@pytest.mark.slow
def test_tickets_are_accepted_on_event_loops_that_cannot_watch_sockets(monkeypatch):
    """The default event loop of Windows has no `add_reader`."""

    async def unsupported(sock):
        return False

    monkeypatch.setattr("p2pfl.network.http.admission._wait_readable", unsupported)

    async def scenario():
        async with members() as start:
            hub, hidden = await start(), await start(is_hidden=True)
            await hidden.link_to(hub)
            assert await hub.download(hidden, DATA) == DATA

    run(scenario())


@pytest.mark.slow
def test_download_is_called_back_if_a_probed_address_stops_working():
    async def scenario():
        async with members() as start:
            hub, other = await start(), await start()
            await other.link_to(hub)
            for listener in list(other.transport._acceptor._accept_tasks):
                await other.transport._acceptor.remove_listener(listener)
                listener.close()
            assert await hub.download(other, DATA) == DATA
            assert hub.paths.path_to(other.id) == other.paths.path_to(hub.id) == LinkPath("called back")

    run(scenario())


@pytest.mark.slow
def test_idle_connections_through_a_lost_forwarder_are_not_reused(monkeypatch):
    monkeypatch.setattr("p2pfl.network.paths.finder._ORPHAN_GRACE_S", 0.0)

    async def scenario():
        async with members() as start:
            hub, north, south = await star(start)
            await north.link_to(south)
            await north.download(south, DATA)
            assert hub.paths.forwarder.stream_count == 2
            await north.paths._links[hub.id][0].websocket.close("deaf")
            await until(lambda: hub.paths.forwarder.stream_count == 0)

    run(scenario())


def test_guest_ticket_passes_to_a_newer_link_and_is_not_kept_for_a_closed_one():
    async def scenario():
        async with members() as start:
            hub, north, south = await star(start)
            (old,), (new,), ticket = hub.paths._links[north.id], hub.paths._links[south.id], new_ticket()
            for link in (old, new):
                link.accept_ticket(ticket, lambda sock: sock.close())
            await old.websocket.close("left")
            (await open_with_ticket(hub.address, ticket)).close()
            await new.websocket.close("left")
            new.accept_ticket(ticket, print)
            assert not hub.paths.tickets.standing

    run(scenario())
