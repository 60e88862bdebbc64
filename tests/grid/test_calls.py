"""Tests for calls between grid nodes: responses, refusals, large messages, timeouts and disconnects."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from p2pfl.errors import Denied, NetworkError, UsageError
from p2pfl.events import CallAnswered, PeerGone
from p2pfl.grid.node.node import GridNode
from p2pfl.grid.node.requests import MAX_INLINE_BYTES, Request
from p2pfl.types import PeerId
from tests.support.doubling_service import Double, double
from tests.support.grid_lan import GridLan
from tests.support.messages import naming
from tests.support.transports import run


class Reversed(Request[bytes], frozen=True):
    max_bytes = max_response_bytes = 1 << 20
    data: bytes


async def reverse(_: PeerId, request: Reversed) -> bytes:
    return request.data[::-1]


@asynccontextmanager
async def two_nodes() -> AsyncIterator[tuple[GridNode, GridNode, GridLan]]:
    """Start the nodes alice and bob, where bob handles `Double` and `Reversed` requests."""
    lan = GridLan()
    async with lan.node("alice") as alice, lan.node("bob") as bob:
        bob.register_handler(Double, double)
        bob.register_handler(Reversed, reverse)
        await alice.ask(bob.id, Double(1))
        yield alice, bob, lan


def test_concurrent_calls_receive_matching_responses() -> None:
    async def scenario() -> None:
        async with two_nodes() as (alice, bob, _):
            answers = await asyncio.gather(*(alice.ask(bob.id, Double(number)) for number in range(100)))
            assert answers == [2 * number for number in range(100)]
            assert [member.name for member in alice.peers] == ["bob"]

    run(scenario())


def test_refusal_carries_reason_and_detail() -> None:
    async def scenario() -> None:
        async def deny(_: PeerId, request: Double) -> int:
            raise Denied("not approved", f"{request.number} is too much")

        async with two_nodes() as (alice, bob, lan):
            bob.register_handler(Double, deny)
            with pytest.raises(Denied, match="not approved: 7 is too much") as denied:
                await alice.ask(bob.id, Double(7))
            assert (denied.value.reason, denied.value.detail) == ("not approved", "7 is too much")
            with pytest.raises(Denied, match="unknown request: Double"):
                await bob.ask(alice.id, Double(7))
            answered = [event for event in lan.events["bob"] if isinstance(event, CallAnswered)]
            assert [(call.name, call.request, call.refused) for call in answered[1:]] == [
                ("alice", "Double", "not approved")
            ]

    run(scenario())


def test_handler_exception_fails_one_call_without_leaking_message(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        async def broken(_: PeerId, request: Double) -> int:
            raise RuntimeError("/home/bob/patients.csv")

        async with two_nodes() as (alice, bob, _):
            bob.register_handler(Double, broken)
            with pytest.raises(Denied, match=r"^not understood: RuntimeError$"):
                await alice.ask(bob.id, Double(7))
            assert await alice.ask(bob.id, Reversed(b"ab")) == b"ba"

    run(scenario())
    assert "patients.csv" in caplog.text  # the message appears only in bob's log


def test_large_messages_are_transferred_up_to_size_limit() -> None:
    async def scenario() -> None:
        async with two_nodes() as (alice, bob, _):
            data = bytes(range(256)) * 1024
            assert len(data) > MAX_INLINE_BYTES
            assert await alice.ask(bob.id, Reversed(data)) == data[::-1]
            with pytest.raises(UsageError, match="limit is 1,048,576"):
                await alice.ask(bob.id, Reversed(bytes(1 << 20)))

    run(scenario())


@pytest.mark.slow
def test_timed_out_call_is_cancelled_at_both_ends() -> None:
    async def scenario() -> None:
        cancelled = asyncio.Event()

        async def hang(_: PeerId, request: Double) -> int:
            try:
                await asyncio.Event().wait()
            finally:
                cancelled.set()
            return 0

        async with two_nodes() as (alice, bob, _):
            bob.register_handler(Double, hang)
            with pytest.raises(NetworkError, match=naming("bob", "not respond", "0.05 s")):
                await alice.ask(bob.id, Double(1), timeout_s=0.05)
            await cancelled.wait()
            with pytest.raises(NetworkError, match=naming("nobodyin", "reached", "0.05 s")):
                await alice.ask("nobodyinparticular", Double(1), timeout_s=0.05)

    run(scenario())


def test_pending_call_fails_when_node_leaves() -> None:
    async def scenario() -> None:
        received = asyncio.Event()

        async def hang(_: PeerId, request: Double) -> int:
            received.set()
            await asyncio.Event().wait()
            return 0

        lan = GridLan()
        async with lan.node("alice") as alice:
            async with lan.node("bob") as bob:
                bob.register_handler(Double, hang)
                pending_call = asyncio.create_task(alice.ask(bob.id, Double(1)))
                await received.wait()
            with pytest.raises(NetworkError, match=naming("bob", "disconnected")):
                await pending_call
            assert alice.peers == ()
            assert [event.reason for event in lan.events["alice"] if isinstance(event, PeerGone)] == ["left"]

    run(scenario())


def test_observer_is_not_listed_as_peer() -> None:
    async def scenario() -> None:
        async with two_nodes() as (_, bob, lan), lan.node("carol", observer=True) as carol:
            assert await carol.ask(bob.id, Double(4)) == 8
            assert [member.name for member in bob.peers] == ["alice"]
            assert sorted(member.name for member in carol.peers) == ["alice", "bob"]

    run(scenario())
