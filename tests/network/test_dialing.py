"""Tests for connecting to one of several addresses, on a simulated clock so that no test waits."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.errors import LinkClosed, Unreachable
from p2pfl.network.paths.dialing import MAX_ADDRESSES, connect_to_any
from p2pfl.network.transport import Link, TransportHandlers
from p2pfl.protocol.membership.dial_budget import DialBudget
from tests.support.messages import naming
from tests.support.skipping_clock import run_with_simulated_clock


class FakeLink:
    """A link without a remote end that records why it was closed."""

    def __init__(self, remote: str, authenticated_peer: str = "") -> None:
        self.remote, self.authenticated_peer = remote, authenticated_peer
        self.closed = ""

    async def send(self, data: bytes) -> None:
        raise LinkClosed("no remote end")

    async def receive(self) -> bytes:
        raise LinkClosed("no remote end")

    async def close(self, reason: str) -> None:
        self.closed = reason


class ScriptedTransport:
    """A transport whose addresses each respond after a delay in seconds with a peer id, `refused` or `silent`."""

    def __init__(self, **answers: tuple[float, str]) -> None:
        self._answers = answers
        self.dialed: list[tuple[str, float]] = []
        self.opened: list[FakeLink] = []

    @property
    def addresses(self) -> tuple[str, ...]:
        return ()

    @asynccontextmanager
    async def serve(self, service: TransportHandlers) -> AsyncIterator[None]:
        yield

    async def connect(self, address: str) -> Link:
        self.dialed.append((address, asyncio.get_running_loop().time()))
        after_s, answer = self._answers[address]
        await asyncio.sleep(after_s)
        if answer in ("refused", "silent"):
            raise Unreachable(answer, address=address, refused=answer == "refused")
        self.opened.append(FakeLink(address, answer))
        return self.opened[-1]

    async def fetch(self, address: str, token: str, peer: str, into: memoryview, owner: str = "") -> None:
        raise NotImplementedError


def connect(transport: ScriptedTransport, addresses: str, **settings: Any) -> str:
    """Dial the space-separated addresses, and return the one that was connected."""
    return run_with_simulated_clock(connect_to_any(transport, addresses.split(), **settings)).remote


def test_second_address_is_not_dialed_if_first_answers_quickly() -> None:
    transport = ScriptedTransport(a=(0.2, "peer"), b=(0.0, "peer"))
    assert connect(transport, "a b") == "a"
    assert transport.dialed == [("a", 0.0)]


def test_silent_address_delays_next_dial_by_stagger_interval() -> None:
    transport = ScriptedTransport(a=(60.0, "silent"), b=(0.1, "peer"))
    assert connect(transport, "a b") == "b"
    assert transport.dialed == [("a", 0.0), ("b", 0.25)]


def test_refused_address_does_not_delay_next_dial() -> None:
    transport = ScriptedTransport(a=(0.0, "refused"), b=(0.0, "refused"), c=(0.0, "peer"))
    assert connect(transport, "a b c") == "c"
    assert [dial_time for _, dial_time in transport.dialed] == [0.0, 0.0, 0.0]


def test_slow_address_wins_over_silent_addresses() -> None:
    transport = ScriptedTransport(a=(1.0, "peer"), b=(60.0, "silent"), c=(60.0, "silent"))
    assert connect(transport, "a b c") == "a"
    assert [address for address, _ in transport.dialed] == ["a", "b", "c"]


def test_simultaneous_answers_keep_first_link_and_close_other() -> None:
    transport = ScriptedTransport(a=(0.5, "peer"), b=(0.25, "peer"))
    assert connect(transport, "a b") == "a"
    assert [(link.remote, link.closed) for link in transport.opened] in (
        [("a", ""), ("b", "not needed")],
        [("b", "not needed"), ("a", "")],
        [("a", "")],
    )


@pytest.mark.parametrize(
    ("answers", "refused"),
    [
        (["refused"], True),
        (["refused", "refused"], True),
        (["refused", "silent"], False),
        (["silent"], False),
    ],
)
def test_error_is_marked_refused_only_if_every_address_refused(answers: list[str], refused: bool) -> None:
    transport = ScriptedTransport(**{name: (0.1, answer) for name, answer in zip("ab", answers, strict=False)})
    with pytest.raises(Unreachable) as failure:
        connect(transport, " ".join("ab"[: len(answers)]))
    assert failure.value.refused is refused
    assert str(failure.value) == "; ".join(f"{name}: {answer}" for name, answer in zip("ab", answers, strict=False))


def test_all_attempts_share_one_deadline() -> None:
    async def scenario() -> None:
        transport = ScriptedTransport(a=(60.0, "silent"), b=(0.0, "refused"), c=(60.0, "silent"))
        with pytest.raises(Unreachable, match=r"no answer within 2 s") as failure:
            await connect_to_any(transport, ["a", "b", "c"], timeout_s=2.0)
        assert not failure.value.refused
        assert asyncio.get_running_loop().time() == pytest.approx(2.0)
        assert len(asyncio.all_tasks()) == 1

    run_with_simulated_clock(scenario())


def test_address_with_unexpected_peer_is_skipped() -> None:
    transport = ScriptedTransport(a=(0.0, "mallory"), b=(0.0, "bob"))
    assert connect(transport, "a b", expected_peer="bob") == "b"
    assert [(link.remote, link.closed) for link in transport.opened] == [("a", "wrong peer id"), ("b", "")]
    with pytest.raises(Unreachable, match=naming("a:", "different peer")) as failure:
        connect(ScriptedTransport(a=(0.0, "mallory")), "a", expected_peer="bob")
    assert not failure.value.refused


def test_number_of_dialed_addresses_is_capped() -> None:
    names = [f"a{i}" for i in range(1000)]
    transport = ScriptedTransport(**dict.fromkeys(names, (0.0, "refused")))
    with pytest.raises(Unreachable):
        connect(transport, " ".join(names))
    assert [address for address, _ in transport.dialed] == names[:MAX_ADDRESSES]


def test_empty_address_list_fails_and_duplicates_are_dialed_once() -> None:
    with pytest.raises(Unreachable, match="no address is known"):
        connect(ScriptedTransport(), "")
    transport = ScriptedTransport(a=(0.0, "refused"))
    with pytest.raises(Unreachable):
        connect(transport, "a a a")
    assert len(transport.dialed) == 1


def test_canceled_dial_leaves_no_pending_tasks() -> None:
    async def scenario() -> None:
        transport = ScriptedTransport(a=(60.0, "silent"), b=(60.0, "silent"))
        dial = asyncio.create_task(connect_to_any(transport, ["a", "b"]))
        await asyncio.sleep(1.0)
        dial.cancel()
        await asyncio.wait([dial])
        assert dial.cancelled()
        assert len(transport.dialed) == 2
        assert len(asyncio.all_tasks()) == 1

    run_with_simulated_clock(scenario())


# Rate limit for dialing unknown peers


def test_budget_allows_burst_and_then_limits_rate() -> None:
    budget = DialBudget(max_concurrent=16, rate_per_s=4.0, burst=4)
    assert [budget.try_acquire(100.0) for _ in range(6)] == [True, True, True, True, False, False]
    assert budget.next_available_at(100.0) == 100.25
    assert budget.try_acquire(100.2) is False
    assert budget.try_acquire(100.25) is True
    assert budget.in_progress == 5


def test_budget_at_max_concurrent_waits_for_release() -> None:
    budget = DialBudget(max_concurrent=2, rate_per_s=8.0)
    assert [budget.try_acquire(0.0) for _ in range(3)] == [True, True, False]
    assert budget.next_available_at(0.0) == float("inf")
    budget.release()
    assert budget.next_available_at(0.0) == 0.0
    assert budget.try_acquire(0.0) is True


@pytest.mark.slow
@given(st.lists(st.tuples(st.floats(0.0, 2.0), st.booleans()), max_size=60))
def test_budget_is_never_exceeded(steps: list[tuple[float, bool]]) -> None:
    budget, now, start_times = DialBudget(max_concurrent=3, rate_per_s=2.0, burst=2), 0.0, list[float]()
    for pause_s, releases in steps:
        now += pause_s
        if releases:
            budget.release()
        if budget.try_acquire(now):
            start_times.append(now)
        assert budget.in_progress <= 3
        assert budget.next_available_at(now) >= now
    for first in range(len(start_times)):
        for last in range(first, len(start_times)):
            assert last - first + 1 <= 2.0 + 2.0 * (start_times[last] - start_times[first]) + 1e-6
