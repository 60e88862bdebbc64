"""Tests that control connections limit the resources that a misbehaving remote peer can consume."""

import asyncio
from dataclasses import dataclass, field

import pytest

from p2pfl.errors import LinkClosed
from p2pfl.events import Refusal
from p2pfl.live.driver.control_links import ControlLinkLimits, ControlLinks, TrafficCounters
from p2pfl.network.memory import MemoryNetwork
from p2pfl.protocol.messages import MAX_MESSAGE_BYTES, Extension, Hello, MemberRecord, Ping, encode
from p2pfl.protocol.participant import Event, LinkLost, LinkOpened, MessageReceived
from tests.support.messages import mentions
from tests.support.transports import run


@dataclass
class FakeLink:
    """A link whose remote peer is the test, which fills `inbox` and controls whether sends succeed."""

    remote: str = "10.0.0.9"
    authenticated_peer: str = "a" * 52
    inbox: asyncio.Queue[bytes] = field(default_factory=asyncio.Queue)
    never_reads: bool = False
    lost: bool = False  # sending fails, but earlier incoming messages are still unread
    sent: list[bytes] = field(default_factory=list)
    closed: str = ""

    async def send(self, data: bytes) -> None:
        if self.lost:
            raise LinkClosed("reset by the other end")
        if self.never_reads:
            await asyncio.Event().wait()  # simulates a permanently full socket buffer
        self.sent.append(data)

    async def receive(self) -> bytes:
        data = await self.inbox.get()
        if not data:
            raise LinkClosed("closed by the other end: banned" if self.lost else "closed by the other end")
        return data

    async def close(self, reason: str) -> None:
        self.closed = reason


@dataclass
class Harness:
    """A `ControlLinks` instance with its recorded events and refusals."""

    limits: ControlLinkLimits
    events: list[Event] = field(default_factory=list)
    refusals: list[Refusal] = field(default_factory=list)

    def __post_init__(self) -> None:
        transport = MemoryNetwork().create_transport()
        self.links = ControlLinks(
            "me", transport, self.events.append, TrafficCounters(), self.refusals.append, self.limits
        )

    async def accept(self, link: FakeLink) -> None:
        async with asyncio.timeout(10):
            await self.links.accept(link)


def test_link_that_never_reads_is_closed_at_queue_limit() -> None:
    async def scenario() -> None:
        harness, link = Harness(ControlLinkLimits(max_queued_bytes=1 << 20)), FakeLink(never_reads=True)
        task = asyncio.create_task(harness.accept(link))
        await asyncio.sleep(0)
        message = Extension("x", bytes(1 << 17))
        for _ in range(100):
            harness.links.send(1, message)
        (connection,) = harness.links._connections.values()
        assert connection.outbox.qsize() * len(encode(message)) <= 1 << 20
        await task
        assert link.closed == "does not read"
        (refusal,) = harness.refusals
        assert (refusal.what, refusal.reason, refusal.other) == ("connection", "does not read", "a" * 52)
        assert (refusal.remote, refusal.connection) == ("10.0.0.9", 1)
        assert harness.events == [LinkOpened(1, None, "a" * 52), LinkLost(1, "does not read")]

    run(scenario())


def test_close_reason_is_received_even_if_send_fails_first() -> None:
    async def scenario() -> None:
        harness, link = Harness(ControlLinkLimits()), FakeLink(lost=True)
        task = asyncio.create_task(harness.accept(link))
        await asyncio.sleep(0)
        harness.links.send(1, Ping(1))
        asyncio.get_running_loop().call_later(0.05, link.inbox.put_nowait, b"")
        await task
        assert len(harness.events) == 2
        opened, lost = harness.events
        assert opened == LinkOpened(1, None, "a" * 52)
        assert lost == LinkLost(1, lost.why)
        assert mentions(lost.why, "other end", "banned")
        assert [refusal.reason for refusal in harness.refusals] == ["banned there"]

    run(scenario())


def test_connections_of_one_peer_share_rate_limit() -> None:
    async def scenario() -> None:
        harness = Harness(ControlLinkLimits(messages_per_s=1.0, burst=50.0))
        links = [FakeLink(), FakeLink(), FakeLink(authenticated_peer="b" * 52)]
        for link in links:
            for number in range(30):
                link.inbox.put_nowait(encode(Ping(number)))
            link.inbox.put_nowait(b"")
            await harness.accept(link)
        assert all(
            map(
                mentions, [link.closed for link in links], ("other end", "too many messages", "other end"), strict=False
            )
        )
        received_counts = [
            sum(isinstance(e, MessageReceived) and e.link == number for e in harness.events) for number in (1, 2, 3)
        ]
        assert received_counts == [30, 20, 30]

    run(scenario())


def test_flooding_link_is_closed_after_burst() -> None:
    async def scenario() -> None:
        harness, link = Harness(ControlLinkLimits(messages_per_s=1.0, burst=50.0)), FakeLink()
        for number in range(60):
            link.inbox.put_nowait(encode(Ping(number)))
        await harness.accept(link)
        assert link.closed == "too many messages"
        assert [refusal.reason for refusal in harness.refusals] == ["too many messages"]
        assert len([event for event in harness.events if isinstance(event, MessageReceived)]) == 50

    run(scenario())


def test_long_messages_count_as_several_toward_rate_limit() -> None:
    async def scenario() -> None:
        harness, link = Harness(ControlLinkLimits(messages_per_s=1.0, burst=50.0)), FakeLink()
        for _ in range(5):
            link.inbox.put_nowait(encode(Extension("x", bytes(1 << 17))))
        await harness.accept(link)
        assert link.closed == "too many messages"
        # each message counts as 33
        assert len([event for event in harness.events if isinstance(event, MessageReceived)]) == 1

    run(scenario())


@pytest.mark.parametrize(
    ("data", "reason"), [(b"\xff", "malformed message"), (bytes(MAX_MESSAGE_BYTES + 1), "message too long")]
)
def test_invalid_message_refusal_names_connection_and_peer(data: bytes, reason: str) -> None:
    async def scenario() -> None:
        harness, link = Harness(ControlLinkLimits()), FakeLink()
        link.inbox.put_nowait(data)
        await harness.accept(link)
        assert link.closed == reason
        (refusal,) = harness.refusals
        assert (refusal.what, refusal.reason, refusal.connection) == ("message", reason, 1)
        assert (refusal.other, refusal.remote) == ("a" * 52, "10.0.0.9")

    run(scenario())


def test_dial_to_unreachable_address_is_reported_as_refusal() -> None:
    async def scenario() -> None:
        harness = Harness(ControlLinkLimits())
        await harness.links.dial("memory:9", ["memory:9"])  # the local transport is not serving, as after leaving
        (refusal,) = harness.refusals
        assert (refusal.what, refusal.reason, refusal.remote) == ("dial", "unreachable", "memory:9")

    run(scenario())


def test_remote_address_follows_latest_open_connection() -> None:
    async def scenario() -> None:
        harness, bob = Harness(ControlLinkLimits()), "b" * 52
        hello = Hello((1, 1), "lan", "i", MemberRecord(bob, "1", "bob", ("10.0.0.2:7471",)), 0, {})
        links = [FakeLink(remote, bob) for remote in ("10.0.0.2", "10.0.0.77")]
        tasks = []
        for number, link in enumerate(links, 1):
            tasks.append(asyncio.create_task(harness.accept(link)))
            link.inbox.put_nowait(encode(hello))
            while MessageReceived(number, hello) not in harness.events:  # noqa: ASYNC110  # polls the list of events
                await asyncio.sleep(0)
        assert harness.links.remote_addresses == {bob: "10.0.0.77:7471"}
        for link, task, remaining in zip(reversed(links), reversed(tasks), ({bob: "10.0.0.2:7471"}, {}), strict=True):
            link.inbox.put_nowait(b"")
            await task
            assert harness.links.remote_addresses == remaining

    run(scenario())


def test_pings_overtake_a_message_that_waits_for_the_release_log_but_never_the_hello() -> None:
    async def scenario() -> None:
        harness, link, written = Harness(ControlLinkLimits()), FakeLink(), asyncio.Semaphore(0)
        harness.links._clearance = lambda message, peer: written.acquire if isinstance(message, Extension) else None
        task = asyncio.create_task(harness.accept(link))
        hello, held = Extension("hello", b""), Extension("schema", b"")

        async def send_and_settle(*messages: Extension | Ping) -> None:
            for message in (None, *messages):
                if message is not None:
                    harness.links.send(1, message)
                for _ in range(10):
                    await asyncio.sleep(0)

        await send_and_settle(hello, Ping(1))
        assert link.sent == []
        written.release()
        await send_and_settle(held, Ping(2))
        written.release()
        await send_and_settle(Ping(3))
        assert link.sent == [encode(message) for message in (hello, Ping(1), Ping(2), held, Ping(3))]
        link.inbox.put_nowait(b"")
        await task

    run(scenario())
