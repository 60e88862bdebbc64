"""Runs peers with a three-parameter learner over loopback HTTP, for tests of the asyncio driver."""

import asyncio
import threading
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from typing import Any, TypeAlias

import torch

from p2pfl.events import Listening, RunEvent
from p2pfl.learning.learner import Evaluation, Learner, Training
from p2pfl.live.peer import Peer, Result, no_discovery
from p2pfl.network.http.transport import HttpTransport
from p2pfl.network.transport import Transport
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.types import Setting
from p2pfl.vectors.layout import ModelLayout, Vector
from tests.support.slack import SLACK
from tests.support.transports import run

TrainingHook: TypeAlias = Callable[[int, Callable[[], bool]], None]  # called as (round, stopped) during training
THREE_PARAMETERS = ModelLayout((("a", (2,)), ("b", (1,))))
NO_DATA = (torch.empty(0), torch.empty(0))  # placeholder for peers whose learner needs no dataset
LONG_DEADLINE: dict[str, Setting] = {"min_deadline_s": 60.0}


class ToyLearner:
    """A learner with a small parameter vector that moves halfway to a fixed target in each round."""

    def __init__(
        self, target: float, layout: ModelLayout = THREE_PARAMETERS, fault: TrainingHook | None = None
    ) -> None:
        self.layout = layout
        self.data = ""
        self.history: list[bytes] = []  # the model's bytes after each round
        self._vector = torch.zeros(layout.size)
        self._target = target
        self._fault = fault

    def parameters(self, out: Vector) -> None:
        out.copy_(self._vector)

    def load(self, vector: Vector) -> None:
        self._vector = vector.clone()

    def train(self, round: int, budget_s: float | None, stopped: Callable[[], bool]) -> Training:
        if self._fault is not None:
            self._fault(round, stopped)
        self._vector += 0.5 * (self._target - self._vector)
        return Training(1, 1, 0.0, 0.0)

    def evaluate(self) -> Evaluation:
        self.history.append(self._vector.numpy().tobytes())
        return Evaluation()


@dataclass
class EventWaiter:
    """An event sink that records events and lets a test wait for them."""

    events: list[RunEvent] = field(default_factory=list)
    _waiting: list[tuple[Callable[[RunEvent], bool], asyncio.Future[Any]]] = field(default_factory=list)

    def __call__(self, event: RunEvent) -> None:
        self.events.append(event)
        for matches, future in self._waiting:
            if not future.done() and matches(event):
                future.set_result(event)

    def all[E: RunEvent](self, kind: type[E]) -> list[E]:
        return [event for event in self.events if isinstance(event, kind)]

    async def wait_for[E: RunEvent](self, kind: type[E], count: int = 1, **fields: object) -> E:
        """Wait for the `count`-th event that has the given type and field values, and return it."""

        def matches(event: RunEvent) -> bool:
            return isinstance(event, kind) and all(getattr(event, key) == value for key, value in fields.items())

        seen = [event for event in self.all(kind) if matches(event)]
        while len(seen) < count:
            future: asyncio.Future[E] = asyncio.get_running_loop().create_future()
            self._waiting.append((matches, future))
            async with asyncio.timeout(10 * SLACK):
                seen.append(await future)
        return seen[count - 1]


@dataclass
class RunningPeer:
    """A running peer, with its recorded events, asyncio task and address."""

    peer: Peer
    watch: EventWaiter
    task: asyncio.Task[Result]
    address: str

    async def result(self) -> Result:
        async with asyncio.timeout(15 * SLACK):
            return await self.task


class PeerGroup:
    """A group of peers on loopback HTTP, in which later peers are given the address of the first."""

    def __init__(self, **settings: Setting) -> None:
        self.settings: dict[str, Any] = {"topology": "complete", "rounds": 4, "min_deadline_s": 1.0, **settings}
        self.all: dict[str, RunningPeer] = {}

    async def start(
        self,
        name: str,
        learner: Learner | Callable[[NetworkRecipe], Learner],
        transport: Transport | None = None,
        peers: tuple[str, ...] | None = None,
        **overrides: Any,
    ) -> RunningPeer:
        watch = EventWaiter()
        if peers is None:
            peers = tuple(node.address for node in list(self.all.values())[:1])
        peer = Peer(
            name,
            learner if callable(learner) else lambda _: learner,
            transport=transport or HttpTransport(("127.0.0.1",), 0),
            discovery=no_discovery,
            peers=peers,
            sinks=(watch,),
            device="cpu",
            **{**self.settings, **overrides},
        )
        peer.use_plain_defaults()
        task = asyncio.create_task(peer.run())
        listening = asyncio.create_task(watch.wait_for(Listening))
        await asyncio.wait((task, listening), return_when=asyncio.FIRST_COMPLETED)
        listening.cancel()
        if not listening.done():
            await asyncio.gather(listening, return_exceptions=True)
            task.result()
        self.all[name] = RunningPeer(peer, watch, task, listening.result().addresses[0])
        return self.all[name]

    async def results(self) -> dict[str, Result]:
        return {name: await node.result() for name, node in self.all.items()}


def run_scenario(scenario: Coroutine[Any, Any, None]) -> None:
    """Run an async test scenario, and assert that it leaks no task, socket or thread."""
    threads_before = set(threading.enumerate())
    run(scenario, timeout_s=30)
    assert set(threading.enumerate()) == threads_before
