"""Builds small training problems, and runs them on the event engine or on live peers."""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import nn

from p2pfl.data.partition import split_iid
from p2pfl.data.sources.load import to_data
from p2pfl.live.local import LocalNetwork
from p2pfl.live.peer import Peer, Result
from p2pfl.network.discovery.candidates import MemoryDiscovery, MemoryLan
from p2pfl.network.http.transport import HttpTransport
from p2pfl.recipe.from_settings import build_run_recipe
from p2pfl.simulation.event.engine import EventEngine
from p2pfl.simulation.setup.engine_interface import FinalState, InitialState, RoundReport, StateTensors
from p2pfl.simulation.setup.problem import Problem


def make_dataset(n: int = 96) -> Any:
    generator = torch.Generator().manual_seed(3)
    x = torch.randn(n, 4, generator=generator)
    return to_data((x, (x @ torch.tensor([1.0, -2.0, 0.5, 1.0]) > 0).long()), (x[:32], (x[:32].sum(1) > 0).long()))


def module(dropout: float = 0.0) -> nn.Module:
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(7)
        return nn.Sequential(nn.Linear(4, 6), nn.ReLU(), nn.Dropout(dropout), nn.Linear(6, 2))


def problem(build: Callable[[], nn.Module] = module, **settings: Any) -> Problem:
    merged: dict[str, Any] = {"peers": 6, "rounds": 4, "batch_size": 5, "batched": False, "lr": 0.1, **settings}
    recipe = build_run_recipe(merged)
    data = make_dataset(16 * recipe.peers)
    parts = split_iid(len(data.train), recipe.peers, 1)
    names = tuple(map(str, range(recipe.peers)))
    schedule = recipe.schedule(recipe.peers)
    return Problem(recipe, data, parts, data.test, schedule, build, None, names)


class EventRecorder:
    """A simulation recorder that stores all reports, models, algorithm states and warnings in memory."""

    def __init__(self, stop_after: int | None = None) -> None:
        self.reports: list[RoundReport] = []
        self.vectors: dict[int, torch.Tensor] = {}
        self.memory: dict[int, StateTensors] = {}
        self.warnings: list[str] = []
        self._stop_after = stop_after

    def report(self, report: RoundReport) -> None:
        self.reports.append(report)

    def keep(self, round: int, vectors: Callable[[], torch.Tensor], memory: Callable[[], StateTensors] = dict) -> None:
        self.vectors[round] = vectors().clone()
        self.memory[round] = memory()

    def warn(self, text: str) -> None:
        self.warnings.append(text)

    @property
    def stopped(self) -> bool:
        return self._stop_after is not None and len(self.reports) >= self._stop_after


def run(problem: Problem, initial_state: InitialState | None = None, **engine: Any) -> tuple[FinalState, EventRecorder]:
    recorder = EventRecorder()
    return EventEngine(**engine).run(problem, recorder, initial_state or InitialState(0)), recorder


def run_live(problem: Problem) -> torch.Tensor:
    """Train a problem with live peers in a `LocalNetwork`, and return their stacked final models."""
    recipe = problem.recipe
    keys = ("topology", "mixing", "rounds", "seed", "epochs", "steps", "lr", "batch_size", "secure")
    keys += ("algorithm", "compressor", "robust", "prox", "weighting", "share", "buffers", "tune", "overlap")
    keys += ("optimizer", "lr_schedule", "common_model")
    settings = {key: getattr(recipe, key) for key in keys if key != "steps" or recipe.steps}
    if recipe.steps:
        del settings["epochs"]
    network = LocalNetwork(**settings)
    for peer in range(problem.peers):
        part = problem.examples(peer)
        network.add(
            f"n{peer}", problem.build(), (part.inputs, part.targets), problem.test, seat=str(peer), device="cpu"
        )
    results = network.run()
    return stack_models(results[f"n{peer}"] for peer in range(problem.peers))


def stack_models(results: Iterable[Result]) -> torch.Tensor:
    return torch.stack([result.vector for result in results if result.vector is not None])


def dropout_module() -> nn.Module:
    return module(0.3)


def run_over_http(case: Problem, **settings: Any) -> torch.Tensor:
    """Train a problem with live peers that communicate over HTTP, and return their stacked final models."""

    async def run() -> torch.Tensor:
        lan = MemoryLan()
        peers = []
        for index in range(case.peers):
            part = case.examples(index)
            peers.append(
                Peer(
                    f"n{index}",
                    case.build(),
                    (part.inputs, part.targets),
                    case.test,
                    seat=str(index),
                    device="cpu",
                    network="n",
                    transport=HttpTransport(("127.0.0.1",), 0),
                    discovery=lambda found, _: MemoryDiscovery(lan, "n", found),
                    topology=case.recipe.topology,
                    rounds=case.recipe.rounds,
                    batch_size=5,
                    min_peers=case.peers,
                    min_deadline_s=60.0,
                    **settings,
                )
            )
            peers[-1].use_plain_defaults()
        async with asyncio.timeout(60), asyncio.TaskGroup() as group:
            tasks = [group.create_task(peer.run()) for peer in peers]
        return stack_models(task.result() for task in tasks)

    return asyncio.run(run())
