"""Tests for choosing the address from which a peer's bodies are downloaded."""

import asyncio
import socket

import pytest

from p2pfl.errors import FetchError
from p2pfl.network.http.connection_loss import enable_keepalive
from p2pfl.network.memory import MemoryTransport
from p2pfl.network.paths.body_fetcher import BodyFetcher

OLD, NEW, IPV6 = "10.0.0.2:7470", "10.0.0.77:7470", "[fd00::2]:7470"


class StubTransport(MemoryTransport):
    """A transport that serves a body at every address, except those that are mapped to a failure reason."""

    def __init__(self, **failures: str) -> None:
        self.failures = failures
        self.tried: list[str] = []

    async def fetch(self, address: str, token: str, peer: str, into: memoryview, owner: str = "") -> None:
        self.tried.append(address)
        if address in self.failures:
            raise FetchError(self.failures[address])
        into[:] = b"body"


def fetch(fetcher: BodyFetcher, *announced: str) -> bytes:
    into = bytearray(4)
    asyncio.run(fetcher.fetch("bob", announced, "token", memoryview(into)))
    return bytes(into)


def test_control_address_is_tried_first_then_last_working_one() -> None:
    transport, connected = StubTransport(**{OLD: "unreachable"}), {"bob": OLD}
    fetcher = BodyFetcher("me", transport, connected.get)
    assert fetch(fetcher, NEW) == b"body"  # as behind NAT, the peer does not serve at its source address
    assert fetch(fetcher, NEW) == b"body"
    assert transport.tried == [OLD, NEW, NEW]


@pytest.mark.fault(51)
def test_changed_control_address_is_tried_first() -> None:
    transport, connected = StubTransport(), {"bob": OLD}
    fetcher = BodyFetcher("me", transport, connected.get)
    fetch(fetcher, OLD)
    connected["bob"] = NEW
    fetch(fetcher, OLD)
    del connected["bob"]
    assert fetcher.ordered_addresses("bob", [OLD]) == [NEW, OLD]
    assert transport.tried == [OLD, NEW]


@pytest.mark.fault(51)
def test_interrupted_transfer_continues_at_next_address() -> None:
    transport = StubTransport(**{OLD: "broken off"})
    assert fetch(BodyFetcher("me", transport, {}.get), OLD, IPV6) == b"body"
    assert transport.tried == [OLD, IPV6]


@pytest.mark.parametrize(("second_reason", "attempts"), [("unreachable", 2), ("broken off", 2), ("gone", 2)])
def test_interruption_is_reported_unless_next_error_is_final(second_reason: str, attempts: int) -> None:
    transport = StubTransport(**{OLD: "broken off", IPV6: second_reason})
    with pytest.raises(FetchError) as failure:
        fetch(BodyFetcher("me", transport, {}.get), OLD, IPV6)
    assert failure.value.reason == ("gone" if second_reason == "gone" else "broken off")
    assert len(transport.tried) == attempts


def test_rejection_by_owner_is_not_retried_at_other_addresses() -> None:
    transport = StubTransport(**{OLD: "gone"})
    with pytest.raises(FetchError, match="gone"):
        fetch(BodyFetcher("me", transport, {}.get), OLD, IPV6)
    assert transport.tried == [OLD]


def test_failed_address_loses_priority() -> None:
    transport = StubTransport()
    fetcher = BodyFetcher("me", transport, {}.get)
    fetch(fetcher, OLD, IPV6)
    transport.failures[OLD] = transport.failures[IPV6] = "unreachable"
    with pytest.raises(FetchError):
        fetch(fetcher, IPV6, OLD)
    assert fetcher.ordered_addresses("bob", [IPV6, OLD]) == [IPV6, OLD]


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="this system has no TCP_USER_TIMEOUT option")
def test_keepalive_sets_five_second_timeout_for_dead_connections() -> None:
    async def scenario() -> list[int]:
        server = await asyncio.start_server(lambda reader, writer: writer.close(), "127.0.0.1", 0)
        async with server:
            _, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
            enable_keepalive(writer.transport)
            sock = writer.get_extra_info("socket")
            options = [
                sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE),
                sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE),
                sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT),
            ]
            writer.close()
            await writer.wait_closed()
            return options

    assert asyncio.run(scenario()) == [1, 2, 5000]
