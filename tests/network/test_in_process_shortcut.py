"""Tests for connecting peers in the same process without sockets."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from p2pfl.errors import FetchError, Unreachable
from p2pfl.network.http.in_process_shortcut import InProcessHttpTransport, InProcessRegistry
from p2pfl.network.http.tls import TlsCredentials
from p2pfl.network.transport import TransportHandlers, body_from_blocks
from p2pfl.trust.identity import Identity
from p2pfl.trust.network_key import KeyRing, NetworkKey

OAK, ELM = (NetworkKey(name, name.encode().ljust(32)) for name in ("oak", "elm"))


def make_transport(number, registry, ring=None, **options):
    credentials = TlsCredentials(Identity(bytes([number]) * 32), ring or KeyRing(OAK))
    return InProcessHttpTransport(registry, ("127.0.0.1",), 0, credentials=credentials, **options)


def run_while_serving(scenario, *transports):
    """Run `scenario(transports, links)` while all transports serve the same body.

    `links` has one queue per transport, which receives the links that the transport accepts.
    """

    async def run():
        links = [asyncio.Queue() for _ in transports]

        async def accept(queue, link):
            await queue.put(link)
            await asyncio.Event().wait()

        async with AsyncExitStack() as stack:
            for transport, queue in zip(transports, links, strict=True):
                service = TransportHandlers(
                    lambda link, queue=queue: accept(queue, link),
                    lambda token, peer: body_from_blocks(memoryview(b"model")),
                    lambda *what: None,
                    lambda: b"{}",
                )
                await stack.enter_async_context(transport.serve(service))
            await scenario(transports, links)

    asyncio.run(asyncio.wait_for(run(), 30))


@pytest.mark.slow
@pytest.mark.parametrize(("same_process", "admitted"), [(True, 0), (False, 2)])
def test_sockets_are_used_only_between_processes(same_process, admitted):
    registry = InProcessRegistry()
    first, second = make_transport(1, registry), make_transport(2, registry if same_process else InProcessRegistry())

    async def scenario(_, links):
        link = await first.connect(second.addresses[0])
        accepted = await links[1].get()
        assert (link.authenticated_peer, accepted.authenticated_peer) == (
            second.credentials.peer,
            first.credentials.peer,
        )
        into = bytearray(5)
        await first.fetch(
            second.addresses[0], "token", first.credentials.peer, memoryview(into), second.credentials.peer
        )
        assert into == b"model"
        assert second.admitted_count == admitted
        await asyncio.gather(link.close("done"), accepted.close("done"))

    run_while_serving(scenario, first, second)


@pytest.mark.parametrize("cause", ["banned", "another network"])
def test_banned_or_foreign_peer_is_also_rejected_in_process(cause):
    registry, stranger = InProcessRegistry(), Identity(bytes([2]) * 32).peer
    first = make_transport(1, registry, KeyRing(OAK, banned=frozenset({stranger})))
    second = make_transport(2, registry, KeyRing(ELM) if cause == "another network" else None)

    async def scenario(_, links):
        with pytest.raises(Unreachable):
            await second.connect(first.addresses[0])

    run_while_serving(scenario, first, second)


def test_fetch_from_wrong_peer_fails():
    registry = InProcessRegistry()
    first, second, third = (make_transport(number, registry) for number in (1, 2, 3))

    async def scenario(_, links):
        with pytest.raises(FetchError, match="answered"):
            await first.fetch(second.addresses[0], "token", "", memoryview(bytearray(5)), third.credentials.peer)

    run_while_serving(scenario, first, second, third)


def test_peers_start_without_any_interface_address():
    registry = InProcessRegistry()
    first, second = (make_transport(number, registry, advertised=lambda: ()) for number in (1, 2))

    async def scenario(transports, links):
        assert [transport.addresses for transport in transports] == [(), ()]
        assert len(registry.transports) == 2

    run_while_serving(scenario, first, second)
    assert registry.transports == {}
