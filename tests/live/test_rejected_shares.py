"""Tests for which model shares a peer rejects or averages after downloading them over HTTP."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import cache
from math import inf, nan
from typing import TypeAlias

import pytest

from p2pfl.events import PeerJoined, Refusal, RoundFinished, ShareRejected, ShareSent, StateChanged, Warned
from p2pfl.learning.learner import Training
from p2pfl.network.http.transport import HttpTransport
from p2pfl.network.transport import Body, TransportHandlers, body_from_blocks
from p2pfl.vectors.layout import ModelLayout, Vector
from tests.support.nodes import LONG_DEADLINE, THREE_PARAMETERS, PeerGroup, ToyLearner, run_scenario

# takes the round and the body; returning None withholds the body
Alter: TypeAlias = Callable[[int, bytes], bytes | None]


class ByzantineLearner(ToyLearner):
    """A learner that falsifies its parameters from the second round on. Its peer signs them like any other model."""

    def __init__(
        self, target: float, falsify: Callable[[Vector], None], layout: ModelLayout = THREE_PARAMETERS
    ) -> None:
        super().__init__(target, layout)
        self._falsify = falsify
        self._rounds = 0

    def train(self, round: int, budget_s: float | None, stopped: Callable[[], bool]) -> Training:
        self._rounds = round
        return super().train(round, budget_s, stopped)

    def parameters(self, out: Vector) -> None:
        super().parameters(out)
        if self._rounds >= 1:
            self._falsify(out)


class TamperingTransport(HttpTransport):
    """A transport that alters the bodies it serves."""

    def __init__(self, alter: Alter) -> None:
        super().__init__(("127.0.0.1",), 0)
        self._alter = alter
        self.altered_rounds: list[int] = []  # the round of each download that was altered

    @asynccontextmanager
    async def serve(self, service: TransportHandlers) -> AsyncIterator[None]:
        def body(token: str, peer: str) -> Body | None:
            honest = service.get_body(token, peer)
            if honest is None:
                return None
            data, round = b"".join(honest.pieces()), int(token.partition(".")[0])
            altered = self._alter(round, data)
            if altered != data:
                self.altered_rounds.append(round)
            return None if altered is None else body_from_blocks(memoryview(altered))

        async with super().serve(replace(service, get_body=body)):
            yield


# Rejected model shares


def run_with_tampering(
    alter: Alter, size: int, rounds: int
) -> tuple[dict[str, list[bytes]], dict[str, dict[str, int]], int]:
    """Run three peers, with c altering the bodies it serves.

    Returns:
        The models of a and b after each round, their failure counts, and the number of altered downloads.
    """
    layout = THREE_PARAMETERS if size == 3 else ModelLayout((("w", (size,)),))
    learners = {name: ToyLearner(target, layout) for name, target in zip("abc", (1.0, 2.0, 6.0), strict=True)}
    tampering = TamperingTransport(alter)
    failures: dict[str, dict[str, int]] = {}

    async def scenario() -> None:
        group = PeerGroup(min_peers=3, rounds=rounds, **LONG_DEADLINE)
        for name in "abc":
            await group.start(name, learners[name], tampering if name == "c" else None)
        failures.update({name: dict(result.failures) for name, result in (await group.results()).items()})

    run_scenario(scenario())
    assert failures.pop("c") == {}  # c received only valid shares
    return {name: learners[name].history for name in "ab"}, failures, len(tampering.altered_rounds)


@cache
def models_with_missing_shares(size: int, first: int, rounds: int) -> dict[str, list[bytes]]:
    """Return the models of a and b after each round if c withholds its shares from round `first` on."""
    models, failures, withdrawn = run_with_tampering(lambda round, data: None if round >= first else data, size, rounds)
    assert failures == {name: {"gone": rounds - first} for name in "ab"}
    assert withdrawn == 2 * (rounds - first)
    return models


def assert_treated_as_missing(alter: Alter, reason: str, size: int, rounds: int) -> None:
    """Assert that the shares that c alters in the last two rounds are rejected and treated like missing ones."""
    models, failures, num_altered = run_with_tampering(alter, size, rounds)
    assert num_altered == 4
    assert failures == {name: {reason: 2} for name in "ab"}
    assert models == models_with_missing_shares(size, rounds - 2, rounds)


def run_with_byzantine_learner(
    falsify: Callable[[Vector], None],
) -> tuple[dict[str, list[bytes]], dict[str, dict[str, int]], int]:
    """Like `run_with_tampering`, but for three rounds, with c signing falsified parameters in the last two."""
    learners = {"a": ToyLearner(1.0), "b": ToyLearner(2.0), "c": ByzantineLearner(6.0, falsify)}
    failures: dict[str, dict[str, int]] = {}
    falsified_rounds: list[int] = []

    async def scenario() -> None:
        group = PeerGroup(min_peers=3, rounds=3, **LONG_DEADLINE)
        for name, learner in learners.items():
            await group.start(name, learner)
        failures.update({name: dict(result.failures) for name, result in (await group.results()).items()})
        falsified_rounds.extend(sent.round for sent in group.all["c"].watch.all(ShareSent) if sent.round >= 1)

    run_scenario(scenario())
    assert failures.pop("c") == {}  # c received only valid shares
    return {name: learners[name].history for name in "ab"}, failures, len(falsified_rounds)


def set_one_weight(value: float) -> Callable[[Vector], None]:
    def falsify(vector: Vector) -> None:
        vector[1] = value

    return falsify


@pytest.mark.slow
def test_failed_dial_is_not_counted_as_share_failure() -> None:
    async def scenario() -> None:
        closing_server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
        port = closing_server.sockets[0].getsockname()[1]
        group = PeerGroup(min_peers=2, rounds=3, **LONG_DEADLINE)
        first = await group.start("a", ToyLearner(1.0))
        second = await group.start("b", ToyLearner(2.0), peers=(first.address, f"127.0.0.1:{port}"))
        results = await group.results()
        closing_server.close()
        await closing_server.wait_closed()
        assert "dial" in {refusal.what for refusal in second.watch.all(Refusal)}
        assert {name: dict(result.failures) for name, result in results.items()} == {"a": {}, "b": {}}

    run_scenario(scenario())


@pytest.mark.system
@pytest.mark.fault(41)
@pytest.mark.parametrize(
    ("value", "reason"),
    [(nan, "not finite"), (inf, "not finite"), (-inf, "not finite"), (1e38, "absurd norm"), (-3e19, "absurd norm")],
)
def test_non_finite_or_huge_share_is_treated_as_missing(value: float, reason: str) -> None:
    """The share is rejected even though its signature is valid."""
    models, failures, num_altered = run_with_byzantine_learner(set_one_weight(value))
    assert num_altered == 4
    assert failures == {name: {reason: 2} for name in "ab"}
    assert models == models_with_missing_shares(3, 1, 3)


@pytest.mark.system
@pytest.mark.fault(41)
@pytest.mark.parametrize("falsify", [set_one_weight(5.0), Vector.zero_, Vector.neg_])
def test_falsified_share_with_plausible_norm_is_averaged(falsify: Callable[[Vector], None]) -> None:
    """Only the magnitude is checked. Defending against zeroed or negated models is left to robust aggregation rules."""
    models, failures, num_altered = run_with_byzantine_learner(falsify)
    assert num_altered == 4
    assert failures == {name: {} for name in "ab"}
    assert models != models_with_missing_shares(3, 1, 3)


@pytest.mark.system
@pytest.mark.fault(35)
def test_share_with_flipped_bit_is_treated_as_missing() -> None:
    def alter(round: int, data: bytes) -> bytes:
        return data if round < 1 else data[:-1] + bytes([data[-1] ^ 1])

    assert_treated_as_missing(alter, "wrong payload", 3, rounds=3)


@pytest.mark.slow
@pytest.mark.fault(36)
def test_replayed_share_is_treated_as_missing() -> None:
    first: list[bytes] = []

    def alter(round: int, data: bytes) -> bytes:
        if round == 0:
            first.append(data)
        return first[0]

    assert_treated_as_missing(alter, "wrong payload", 3, rounds=3)


def replace_header(header: bytes) -> Alter:
    """Return a function that overwrites the start of a body with another header, without changing the body's length."""

    def alter(round: int, data: bytes) -> bytes:
        body = len(header).to_bytes(8, "little") + header
        return body + data[len(body) :] if len(body) <= len(data) else data

    return alter


HEADER = THREE_PARAMETERS.header[8:]
HUGE_HEADER = b"{%s}" % b",".join(
    b'"t%05d":{"dtype":"F32","shape":[0],"data_offsets":[0,0]}' % i for i in range(100_000)
)
MALFORMED_HEADERS: dict[str, tuple[Alter, int]] = {
    "truncated": (
        lambda round, data: THREE_PARAMETERS.header[:-16] + data[len(THREE_PARAMETERS.header) :] + bytes(16),
        3,
    ),
    "length 2^63": (lambda round, data: (1 << 63).to_bytes(8, "little") + data[8:], 3),
    "length 0": (lambda round, data: bytes(8) + data[8:], 3),
    "longer than the body": (lambda round, data: len(data).to_bytes(8, "little") + data[8:], 3),
    "overlapping offsets": (replace_header(HEADER.replace(b"[8,12]", b"[4,8] ")), 3),
    "duplicate keys": (replace_header(HEADER.replace(b'"b"', b'"a"')), 3),
    "wrong dtype": (replace_header(HEADER.replace(b"F32", b"I32")), 3),
    "100,000 tensors": (replace_header(HUGE_HEADER), 2_000_000),
    "no header": (lambda round, data: b"\xff" * len(data), 3),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize(("alter", "size"), MALFORMED_HEADERS.values(), ids=MALFORMED_HEADERS)
def test_share_with_malformed_header_is_treated_as_missing(alter: Alter, size: int) -> None:
    """Covers fault 43 in tests/README.md."""
    assert_treated_as_missing(alter, "malformed header", size, rounds=2)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("alter", [lambda _, data: data[:-4], lambda _, data: data + b"tail", lambda *_: b""])
def test_share_with_wrong_length_is_treated_as_missing(alter: Alter) -> None:
    """Covers fault 43 in tests/README.md for truncated bodies and trailing bytes."""
    assert_treated_as_missing(alter, "wrong size", 3, rounds=2)


@pytest.mark.system
@pytest.mark.fault(42)
def test_peer_with_different_layout_becomes_observer_with_warning() -> None:
    """The other peers get the same results as they do without the observer."""

    def train_a_and_b(third: bool) -> dict[str, list[bytes]]:
        learners = {"a": ToyLearner(1.0), "b": ToyLearner(2.0)}

        async def scenario() -> None:
            group = PeerGroup(min_peers=2, rounds=3, **LONG_DEADLINE)
            first = await group.start("a", learners["a"])
            if third:
                observer = await group.start("c", ToyLearner(9.0, ModelLayout((("a", (2,)), ("c", (4,))))))
                await first.watch.wait_for(PeerJoined, name="c")
            await group.start("b", learners["b"])
            results = await group.results()
            assert [results[name].round for name in "ab"] == [3, 3]
            assert [results[name].failures for name in "ab"] == [{}, {}]
            assert [results[name].members for name in "ab"] == [("a", "b")] * 2
            if third:
                assert observer.watch.all(RoundFinished) == []
                assert "observer" in [event.state for event in observer.watch.all(StateChanged)]
                (warning,) = [event.text for event in observer.watch.all(Warned) if "differs" in event.text]
                assert "b [1] float32" in warning
                assert "c [4] float32" in warning
                assert all(
                    "c" not in event.other
                    for peer_name in "ab"
                    for event in group.all[peer_name].watch.all(ShareRejected)
                )

        run_scenario(scenario())
        return {name: learner.history for name, learner in learners.items()}

    assert train_a_and_b(third=True) == train_a_and_b(third=False)
