"""Tests that a malicious grid member is counted and disconnected without affecting other members."""

import asyncio
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import msgspec
import pytest

from p2pfl.errors import Denied, LinkClosed
from p2pfl.grid.node.node import GridNode
from p2pfl.grid.node.requests import MAX_INLINE_BYTES, AnswerFrame, RefusalFrame, RequestFrame, decode_frame, encode
from p2pfl.network.transport import Link
from p2pfl.protocol.membership.records import sign_record
from p2pfl.protocol.messages import PROTOCOL_VERSIONS, Extension, Hello, MemberRecord
from p2pfl.protocol.messages import decode as decode_message
from p2pfl.protocol.messages import encode as encode_message
from p2pfl.trust.identity import Identity
from tests.support.doubling_service import Double, double
from tests.support.grid_lan import GridLan
from tests.support.transports import run


class Mallory:
    """A malicious member that sends arbitrary frames."""

    def __init__(self, link: Link) -> None:
        self.identity = Identity(secrets.token_bytes(32))
        self._link = link

    async def greet(self) -> None:
        me = sign_record(
            MemberRecord(peer=self.identity.peer, seat=self.identity.peer, name="mallory"),
            "clinics.grid",
            self.identity,
        )
        hello = Hello(versions=PROTOCOL_VERSIONS, network="clinics.grid", instance="one", me=me, max_body=0, asked={})
        await self._link.send(encode_message(hello))

    async def call(self, frame: bytes) -> None:
        await self._link.send(encode_message(Extension("call", frame)))

    async def answer(self) -> AnswerFrame | RefusalFrame:
        """Return the next response to one of this member's calls."""
        while True:
            received = decode_message(await self._link.receive())
            if isinstance(received, Extension) and isinstance(
                frame := decode_frame(received.body), AnswerFrame | RefusalFrame
            ):
                return frame

    async def wait_for_disconnect(self) -> None:
        """Wait until the remote end closes the connection."""
        with suppress(LinkClosed):
            while True:
                await self._link.receive()


@asynccontextmanager
async def network_with_attacker() -> AsyncIterator[tuple[GridNode, GridNode, Mallory]]:
    """Start alice, who handles `Double`, bob and mallory. On exit, check that alice still responds to bob."""
    lan = GridLan()
    async with lan.node("alice") as alice, lan.node("bob") as bob, lan.transport() as transport:
        alice.register_handler(Double, double)
        mallory = Mallory(await transport.connect(alice.addresses[0]))
        await mallory.greet()
        await lan.wait_until(lambda: len(alice.peers) == 2)
        yield alice, bob, mallory
        assert await bob.ask(alice.id, Double(4)) == 8


@pytest.mark.slow
@pytest.mark.parametrize(
    ("frame", "reason"),
    [
        (b"", "malformed message"),
        (b"\xc1" * 100, "malformed message"),
        (b"\x91" * 5000, "malformed message"),  # deeply nested lists
        (msgspec.msgpack.encode({"type": 9, "number": 1}), "malformed message"),
        (encode(RequestFrame(1, "Double", 6, b"\x81\xa6numb")), "malformed message"),
        (encode(RequestFrame(1, "Double", 1 << 40, token="one")), "message too long"),
        (encode(RequestFrame(1, "Double", MAX_INLINE_BYTES, b"short")), "message too long"),
    ],
    ids=[
        "empty",
        "invalid msgpack",
        "nested lists",
        "unknown frame type",
        "truncated request",
        "oversized",
        "length mismatch",
    ],
)
def test_malformed_frame_or_wrong_length_closes_connection(frame: bytes, reason: str) -> None:
    async def scenario() -> None:
        async with network_with_attacker() as (alice, _, mallory):
            await mallory.call(frame)
            await mallory.wait_for_disconnect()
            assert alice.refusals[reason] == 1

    run(scenario())


def test_large_request_with_unavailable_body_is_rejected() -> None:
    async def scenario() -> None:
        async with network_with_attacker() as (_, _, mallory):
            await mallory.call(encode(RequestFrame(7, "Double", 1000, token="nothing")))
            answer = await mallory.answer()
            assert isinstance(answer, RefusalFrame)
            assert (answer.number, answer.reason) == (7, "unreachable")

    run(scenario())


def test_unsolicited_response_is_ignored() -> None:
    async def scenario() -> None:
        async with network_with_attacker() as (alice, _, mallory):
            await mallory.call(encode(AnswerFrame(999, 1, b"\x01")))
            await mallory.call(encode(RequestFrame(2, "Double", 9, encode(Double(3)))))
            answer = await mallory.answer()
            assert isinstance(answer, AnswerFrame)
            assert answer.body == encode(6)
            assert not alice.refusals["malformed message"]

    run(scenario())


def test_calls_beyond_per_peer_limit_are_rejected() -> None:
    async def scenario() -> None:
        async def hang(_: str, request: Double) -> int:
            await asyncio.Event().wait()
            return 0

        async with network_with_attacker() as (alice, bob, mallory):
            alice.register_handler(Double, hang)
            for number in range(300):
                await mallory.call(encode(RequestFrame(number, "Double", 9, encode(Double(3)))))
            answers = [await mallory.answer() for _ in range(44)]
            assert {answer.reason for answer in answers if isinstance(answer, RefusalFrame)} == {"too many calls"}
            alice.register_handler(Double, double)
            with pytest.raises(Denied, match="unknown request"):
                await alice.ask(bob.id, Double(1))

    run(scenario())
