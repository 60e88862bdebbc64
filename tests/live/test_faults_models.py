"""Tests for faulty model offers between real peers, where a Byzantine peer is an honest one with altered messages.

Share contents are tested in `test_rejected_shares` (faults 41, 42, 43), signatures in `test_offer_signing` (35, 36),
and slow or late peers in `test_processes_live` (19, 45, 46).
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import TypeAlias

import msgspec
import pytest

from p2pfl.events import Refusal, RoundFinished, ShareRejected, Warned
from p2pfl.network.http.transport import HttpTransport
from p2pfl.network.transport import Link, TransportHandlers
from p2pfl.protocol.messages import PROTOCOL_VERSIONS, Hello, Message, ModelOffer, decode, encode
from tests.support.messages import mentions, naming
from tests.support.nodes import LONG_DEADLINE, EventWaiter, PeerGroup, ToyLearner, run_scenario

Alteration: TypeAlias = Callable[[Message], list[Message]]  # returns the messages to send instead of the original
ROUNDS = 4


class AlteringLink:
    """A link that alters outgoing messages."""

    def __init__(self, link: Link, alter: Alteration) -> None:
        self._link, self._alter = link, alter
        self.remote, self.authenticated_peer = link.remote, link.authenticated_peer
        self.receive, self.close = link.receive, link.close

    async def send(self, data: bytes) -> None:
        for message in self._alter(decode(data)):
            await self._link.send(encode(message))


class ByzantineTransport(HttpTransport):
    """A real transport that alters its outgoing control messages."""

    def __init__(self, alter: Alteration) -> None:
        super().__init__(("127.0.0.1",), 0)
        self._alter = alter

    @asynccontextmanager
    async def serve(self, service: TransportHandlers) -> AsyncIterator[None]:
        async def accept(link: Link) -> None:
            await service.accept(AlteringLink(link, self._alter))

        async with super().serve(replace(service, accept=accept)):
            yield

    async def connect(self, address: str) -> Link:
        return AlteringLink(await super().connect(address), self._alter)


def run_with(alter: Alteration, rounds: int = ROUNDS) -> tuple[dict[str, list[bytes]], list[EventWaiter]]:
    """Run three peers with altered messages from c, and return the per-round models and the events of a and b."""
    learners = {name: ToyLearner(target) for name, target in zip("abc", (1.0, 2.0, 6.0), strict=True)}
    waiters: list[EventWaiter] = []

    async def scenario() -> None:
        group = PeerGroup(min_peers=3, rounds=rounds, **{**LONG_DEADLINE, "min_deadline_s": 1.0})
        for name in "abc":
            await group.start(name, learners[name], ByzantineTransport(alter) if name == "c" else None)
        await asyncio.gather(*(group.all[name].result() for name in "ab"))
        group.all["c"].peer.stop()
        await group.all["c"].result()
        waiters.extend(group.all[name].watch for name in "ab")

    run_scenario(scenario())
    return {name: learners[name].history for name in "ab"}, waiters


def honest(message: Message) -> list[Message]:
    """Leave the message unchanged."""
    return [message]


def rejection_reasons(waiter: EventWaiter) -> list[str]:
    """Return the reasons of all offer-related rejections."""
    rejections = [*waiter.all(ShareRejected), *waiter.all(Refusal)]
    return [event.reason for event in rejections if event.reason not in ("missing", "late", "second connection")]


@pytest.mark.system
@pytest.mark.fault(35)
@pytest.mark.parametrize("field", ["payload", "round", "degree", "train_s", "signature", "sequence", "incarnation"])
def test_tampered_offer_is_rejected_and_other_peers_continue(field: str) -> None:
    offers: list[ModelOffer] = []

    def alter(message: Message) -> list[Message]:
        if not isinstance(message, ModelOffer) or message.round < 1:
            return [message]
        value = getattr(message, field)
        value = bytes([value[0] ^ 1]) + value[1:] if isinstance(value, bytes) else value + 1
        offers.append(message)
        return [msgspec.structs.replace(message, **{field: value})]

    _, waiters = run_with(alter)
    assert len(offers) >= 2 * (ROUNDS - 1)
    for waiter in waiters:
        assert rejection_reasons(waiter).count("bad signature") >= ROUNDS - 1
        assert set(rejection_reasons(waiter)) == {"bad signature"}
        finished = waiter.all(RoundFinished)
        assert [event.round for event in finished] == list(range(ROUNDS))
        assert [event.missing for event in finished] == [0] + [1] * (ROUNDS - 1)


@pytest.mark.system
@pytest.mark.fault(36)
def test_repeated_offer_counts_once_and_replay_is_rejected() -> None:
    offers: list[ModelOffer] = []

    def alter(message: Message) -> list[Message]:
        if not isinstance(message, ModelOffer):
            return [message]
        offers.append(message)
        return [message, message]

    models, waiters = run_with(alter)
    assert len(offers) >= 2 * ROUNDS
    for waiter in waiters:
        # There can be more if an offer was resent on a second connection.
        assert rejection_reasons(waiter).count("replayed") >= ROUNDS
        assert set(rejection_reasons(waiter)) == {"replayed"}
        assert [event.missing for event in waiter.all(RoundFinished)] == [0] * ROUNDS
    assert models == run_with(honest)[0]


@pytest.mark.system
@pytest.mark.fault(36)
def test_old_offer_instead_of_new_one_is_rejected() -> None:
    first: dict[str, ModelOffer] = {}
    offers: list[ModelOffer] = []

    def alter(message: Message) -> list[Message]:
        if not isinstance(message, ModelOffer):
            return [message]
        old = first.setdefault(message.receiver, message)
        if old is not message:
            offers.append(old)
        return [old]

    _, waiters = run_with(alter)
    assert len(offers) >= 2 * (ROUNDS - 1)
    for waiter in waiters:
        assert set(rejection_reasons(waiter)) == {"replayed"}
        assert [event.missing for event in waiter.all(RoundFinished)] == [0] + [1] * (ROUNDS - 1)


@pytest.mark.system
@pytest.mark.fault(36)
def test_offer_for_another_receiver_is_rejected() -> None:
    last: dict[str, ModelOffer] = {}
    offers: list[ModelOffer] = []

    def alter(message: Message) -> list[Message]:
        if not isinstance(message, ModelOffer):
            return [message]
        last[message.receiver] = message
        others = [offer for receiver, offer in last.items() if receiver != message.receiver]
        offers.extend(others)
        return [*others, message]

    models, waiters = run_with(alter)
    assert offers
    reasons = [reason for waiter in waiters for reason in rejection_reasons(waiter)]
    assert len(reasons) >= ROUNDS
    assert set(reasons) == {"other receiver"}
    assert models == run_with(honest)[0]


@pytest.mark.system
@pytest.mark.fault(36)
def test_body_is_served_only_to_intended_receiver() -> None:
    """Peer c can download its bodies, but gets nothing when it requests them under another peer's id."""
    tokens: list[str] = []

    class ImpersonatingTransport(HttpTransport):
        """A transport that requests every body a second time under another peer's id."""

        async def fetch(self, address: str, token: str, peer: str, into: memoryview, owner: str = "") -> None:
            await super().fetch(address, token, peer, into, owner)
            tokens.append(token)
            scratch = memoryview(bytearray(len(into)))
            with pytest.raises(Exception, match="gone"):
                await super().fetch(address, token, "z" * 52, scratch, owner)
            assert bytes(scratch) == bytes(len(into))

    async def scenario() -> None:
        group = PeerGroup(min_peers=3, rounds=2, **LONG_DEADLINE)
        for name in "abc":
            await group.start(name, ToyLearner(1.0), ImpersonatingTransport(("127.0.0.1",), 0) if name == "c" else None)
        await group.results()
        for name in "ab":
            refusals = [event for event in group.all[name].watch.all(Refusal) if event.reason == "not for you"]
            assert [(event.what, event.other) for event in refusals] == [("body", "z" * 52)] * 2
        assert len(tokens) == 4

    run_scenario(scenario())


def advertise_versions(lowest: int, highest: int) -> Alteration:
    """Return an alteration that advertises the given range of protocol versions."""

    def alter(message: Message) -> list[Message]:
        return [msgspec.structs.replace(message, versions=(lowest, highest)) if isinstance(message, Hello) else message]

    return alter


@pytest.mark.slow
@pytest.mark.fault(44)
def test_overlapping_version_ranges_are_compatible() -> None:
    _, waiters = run_with(advertise_versions(PROTOCOL_VERSIONS[1], PROTOCOL_VERSIONS[1] + 3), 2)
    for waiter in waiters:
        assert [event.missing for event in waiter.all(RoundFinished)] == [0, 0]
        assert rejection_reasons(waiter) == []


@pytest.mark.system
@pytest.mark.fault(44)
def test_disjoint_version_ranges_are_reported_at_both_ends() -> None:
    from p2pfl.errors import NetworkError

    async def scenario() -> None:
        # not 5 s, when a heartbeat would coincide with the shutdown
        group = PeerGroup(min_peers=2, rounds=2, wait_s=4.0)
        old = await group.start("a", ToyLearner(1.0))
        new = await group.start(
            "b",
            ToyLearner(1.0),
            ByzantineTransport(advertise_versions(PROTOCOL_VERSIONS[1] + 1, PROTOCOL_VERSIONS[1] + 2)),
        )
        local_version, remote_version = PROTOCOL_VERSIONS[1], PROTOCOL_VERSIONS[1] + 1
        facts = (
            "b",
            f"version {remote_version} to {remote_version + 1}",
            f"version {local_version}",
            "update",
            "this machine",
        )
        with pytest.raises(NetworkError, match=naming("no peer", "4 s", *facts)):
            await old.result()
        assert any(mentions(warned.text, *facts) for warned in old.watch.all(Warned))
        # This peer runs the current core and only advertises other versions, so it learns of the mismatch from the
        # rejection.
        with pytest.raises(NetworkError, match=naming("no peer", "4 s", "incompatible protocol version")):
            await new.result()
        refusal = await old.watch.wait_for(Refusal, reason="no common version")
        assert refusal.what == "hello"
        assert mentions(
            refusal.detail, f"{local_version} to {local_version}", f"{remote_version} to {remote_version + 1}"
        )
        assert 1 < len(old.watch.all(Refusal)) < 20  # the connection is retried a limited number of times

    run_scenario(scenario())
