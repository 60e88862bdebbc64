"""Tests that interrupted work in scripts and notebooks finishes its cleanup, and that peers save their models."""

import asyncio
import math
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from torch import nn

from p2pfl.errors import TrainingError
from p2pfl.events import RoundFinished, RunEvent
from p2pfl.live.local import LocalNetwork
from p2pfl.live.result import Result
from p2pfl.runtime.run_sync import run_sync
from p2pfl.storage.models.model_files import read_model_metadata
from tests.support.platforms import IS_WINDOWS

SAMPLES = (torch.eye(4, 2), torch.zeros(4, dtype=torch.int64))


def interrupt() -> None:
    if IS_WINDOWS:
        signal.raise_signal(signal.SIGINT)  # like Ctrl-C, which Windows delivers in another thread
        return
    main = threading.main_thread().ident
    assert main is not None
    signal.pthread_kill(main, signal.SIGINT)


def in_script(cell: Callable[[], None]) -> None:
    cell()


def in_notebook(cell: Callable[[], None]) -> None:
    async def kernel() -> None:  # a notebook kernel runs cells inside its event loop and interrupts them
        signal.signal(signal.SIGINT, signal.default_int_handler)
        cell()

    asyncio.run(kernel())


@pytest.mark.parametrize("run", [in_script, in_notebook])
def test_interrupt_waits_for_cleanup(run: Callable[[Callable[[], None]], None]) -> None:
    done = []

    async def work() -> None:
        interrupt()
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.01)  # simulates saving
            done.append("saved")

    def cell() -> None:
        with pytest.raises(KeyboardInterrupt):
            run_sync(work)
        assert done == ["saved"]

    run(cell)
    assert done == ["saved"]


@pytest.mark.parametrize("run", [in_script, in_notebook])
def test_second_interrupt_does_not_wait_for_cleanup(run: Callable[[Callable[[], None]], None]) -> None:
    async def work() -> None:
        interrupt()
        try:
            await asyncio.Event().wait()
        finally:
            interrupt()
            await asyncio.sleep(60)

    def cell() -> None:
        with pytest.raises(KeyboardInterrupt):
            run_sync(work)

    start_time = time.monotonic()
    run(cell)
    assert time.monotonic() - start_time < 30


@pytest.mark.slow
def test_canceled_peer_saves_model_of_last_round(tmp_path: Path) -> None:
    async def work() -> None:
        def sink(event: RunEvent) -> None:
            if isinstance(event, RoundFinished) and event.round == 2:
                task.cancel()

        network = LocalNetwork(steps=1, rounds=0, sinks=(sink,))
        network.add("ann", nn.Linear(2, 2), SAMPLES, SAMPLES, out=tmp_path, device="cpu")
        task = asyncio.create_task(network.run_async())
        with pytest.raises(asyncio.CancelledError):
            await task

    run_sync(work)
    assert read_model_metadata(tmp_path / "models" / "ann.safetensors").round >= 3


@pytest.mark.slow
def test_training_error_keeps_model_of_last_successful_round(tmp_path: Path) -> None:
    results: list[Result] = []
    rounds: list[RoundFinished] = []

    def loss(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return nn.functional.cross_entropy(outputs, targets) * (math.nan if len(rounds) == 3 else 1.0)

    def sink(event: RunEvent) -> None:
        if isinstance(event, RoundFinished):
            rounds.append(event)

    network = LocalNetwork(steps=1, min_peers=1)
    ann = network.add("ann", nn.Linear(2, 2), SAMPLES, loss=loss, out=tmp_path, device="cpu", sinks=(sink,))
    with pytest.raises(TrainingError):
        run_sync(lambda: ann.run(10, on_result=results.append))
    assert [(result.round, "round 4" in result.error) for result in results] == [(3, True)]
    model = tmp_path / "models" / "ann.safetensors"
    assert results[0].file == model
    assert read_model_metadata(model).round == 3
    assert results[0].vector is not None
    assert results[0].vector.isfinite().all()
