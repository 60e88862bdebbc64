"""Tests for shutting down the driver when training hangs or the run is canceled repeatedly."""

import asyncio
import gc
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import pytest
import torch

from p2pfl.averaging.method import make_method
from p2pfl.averaging.peer_averaging import PeerAverager
from p2pfl.events import RunEvent, Warned
from p2pfl.graphs.builders import ring
from p2pfl.live.driver import computation
from p2pfl.live.driver.computation import WorkerHooks
from p2pfl.live.driver.driver import PeerDriver
from p2pfl.network.memory import MemoryNetwork
from p2pfl.protocol.messages import ModelOffer
from p2pfl.protocol.participant import (
    CancelFetch,
    Effect,
    Event,
    Fetch,
    Mix,
    Prepare,
    SaveCheckpoint,
    Stop,
    Terminated,
    Tick,
    Trained,
    TrainRound,
)
from p2pfl.protocol.prepared import Prepared, ProtocolRules
from p2pfl.runtime.worker_thread import DaemonExecutor
from p2pfl.types import PeerId
from p2pfl.vectors.state import State
from tests.support.messages import mentions
from tests.support.nodes import THREE_PARAMETERS, PeerGroup, ToyLearner, run_scenario
from tests.support.transports import run


@pytest.mark.slow
def test_shutdown_abandons_hung_training_with_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(computation, "SHUTDOWN_TIMEOUT_S", 0.1)
    started, release, ended = threading.Event(), threading.Event(), threading.Event()
    worker: list[threading.Thread] = []

    def hang(round: int, stopped: Callable[[], bool]) -> None:
        worker.append(threading.current_thread())
        started.set()
        release.wait(60)
        ended.set()

    async def scenario() -> None:
        group = PeerGroup(min_peers=2, rounds=0)
        for name in "ab":
            await group.start(name, ToyLearner(1.0, fault=hang if name == "a" else None))
        hung = group.all["a"]
        assert await asyncio.to_thread(started.wait, 60)
        hung.peer.stop()
        assert (await hung.result()).round == 0
        assert not ended.is_set()
        [warning] = [event.text for event in hung.watch.all(Warned) if "did not finish" in event.text]
        assert mentions(warning, "training", "0.1 s")
        group.all["b"].peer.stop()
        await group.all["b"].result()
        release.set()
        await asyncio.to_thread(worker[0].join, 60)

    try:
        run_scenario(scenario())
    finally:
        release.set()
    assert ended.wait(60)


class CheckpointingProtocol:
    """A protocol stub that requests a checkpoint on every event and terminates when it is stopped."""

    def __init__(self) -> None:
        self._round = 0

    def handle(self, event: Event, now: float) -> Sequence[Effect]:
        if isinstance(event, Stop):
            return [Terminated(0)]
        self._round += 1
        return [SaveCheckpoint(self._round, torch.zeros(3))]

    def next_deadline(self) -> float | None:
        return None


class BlockingCheckpoints:
    """A checkpoint source that records rounds in a list. Each write blocks until `release` is set."""

    def __init__(self) -> None:
        self.rounds: list[int] = []
        self.started, self.release = threading.Event(), threading.Event()

    def take(
        self, round: int, vector: torch.Tensor, state: State | None, algorithm: State | None, model_round: int
    ) -> Callable[[], object]:
        def write() -> None:
            self.started.set()
            self.release.wait(60)
            self.rounds.append(round)

        return write


def test_last_checkpoint_is_written_despite_repeated_cancellation() -> None:
    checkpoints = BlockingCheckpoints()

    def unused(*_: object) -> None:
        raise AssertionError

    async def scenario() -> None:
        ready: asyncio.Event = asyncio.Event()

        async def on_start(driver: PeerDriver) -> None:
            ready.set()
            await asyncio.Event().wait()

        events: list[RunEvent] = []
        driver = PeerDriver(
            PeerId("me" * 5),
            CheckpointingProtocol(),
            MemoryNetwork().create_transport(),
            WorkerHooks(unused),  # type: ignore[arg-type]
            sink=events.append,
            status=lambda: b"",
            checkpoints=checkpoints,
        )
        task = asyncio.create_task(driver.run(on_start))
        await ready.wait()
        driver.handle(Tick())
        assert await asyncio.to_thread(checkpoints.started.wait, 60)
        driver.handle(Tick())
        for _ in range(50):
            task.cancel()
            await asyncio.sleep(0)
        was_done = task.done()
        checkpoints.release.set()
        assert not was_done
        with suppress(asyncio.CancelledError):
            await task
        assert task.cancelled()
        assert checkpoints.rounds == [1, 2]

    run(scenario())


class SingleMixProtocol:
    """A protocol stub that mixes a neighbor's share with a returned part of its own share, and then terminates."""

    def __init__(self, mix: Mix) -> None:
        self._mix = mix

    def handle(self, event: Event, now: float) -> Sequence[Effect]:
        match event:
            case Tick():
                return [Prepare({})]
            case Prepared():
                return [TrainRound(0, torch.zeros(3), None)]
            case Trained():
                return [self._mix]
        return [Terminated(0)]

    def next_deadline(self) -> float | None:
        return None


def test_mixing_overwrites_received_share_but_never_local_shares() -> None:
    """Other peers may still be downloading the local shares."""
    local, received, returned = torch.ones(4), torch.full((4,), 2.0), torch.full((4,), 4.0)
    mix = Mix(0, local, 0.5, ((0.5, received), (0.5, returned)), (PeerId("other" * 2),))
    averager, learner = PeerAverager(make_method("push-sum"), THREE_PARAMETERS), ToyLearner(1.0)
    prepared = Prepared(
        {},
        "",
        ProtocolRules(lambda nodes, round: ring(nodes), 1, 1),
        "",
        (),
        1,
        "",
        torch.zeros(3),
        "",
        averaging=averager,
    )

    async def on_start(driver: PeerDriver) -> None:
        driver.handle(Tick())

    async def scenario() -> None:
        driver = PeerDriver(
            PeerId("me" * 5),
            SingleMixProtocol(mix),
            MemoryNetwork().create_transport(),
            WorkerHooks(lambda settings: (prepared, learner)),
            sink=lambda event: None,
            status=lambda: b"",
        )
        await driver.run(on_start)

    run(scenario())
    assert local.tolist() == [1.0] * 4
    assert received.tolist() == [1.0, 1.0, 1.0, 3.5]  # this buffer was reused for the result
    assert returned.tolist() == [4.0] * 4


class CanceledFetchProtocol:
    """A protocol stub that starts a download and cancels it in the same step."""

    def handle(self, event: Event, now: float) -> Sequence[Effect]:
        if isinstance(event, Stop):
            return [Terminated(0)]
        peer = PeerId("other" * 2)
        return [
            Fetch(peer, ("127.0.0.1:9",), ModelOffer("share", 0, "0.x", 12, "layout", "recipe")),
            CancelFetch(peer, "0.x"),
        ]

    def next_deadline(self) -> float | None:
        return None


@pytest.mark.exhaustive
def test_download_canceled_before_start_emits_no_warning(recwarn: pytest.WarningsRecorder) -> None:
    async def on_start(driver: PeerDriver) -> None:
        driver.handle(Tick())
        driver.handle(Stop())

    async def scenario() -> None:
        unused: Any = None
        driver = PeerDriver(
            PeerId("me" * 5),
            CanceledFetchProtocol(),
            MemoryNetwork().create_transport(),
            WorkerHooks(unused),
            sink=lambda event: None,
            status=lambda: b"",
        )
        await driver.run(on_start)

    run(scenario())
    gc.collect()
    leaks = (ResourceWarning, RuntimeWarning)  # such as a coroutine that was never awaited
    assert [str(warning.message) for warning in recwarn if warning.category in leaks] == []


def test_executor_runs_tasks_in_order_and_propagates_errors() -> None:
    worker, done = DaemonExecutor("test"), []
    first = worker.submit(done.append, 1)
    failing = worker.submit(int, "no number")
    last = worker.submit(lambda: len(done))
    assert last.result(60) == 1
    assert first.result(60) is None
    with pytest.raises(ValueError, match="no number"):
        failing.result(60)
    worker.shutdown()
    assert done == [1]


def test_idle_executor_shuts_down_immediately() -> None:
    DaemonExecutor("test").shutdown()
