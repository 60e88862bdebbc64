"""Tests that peers and all simulation engines train, save and evaluate any model as a plain PyTorch loop does."""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import p2pfl
from p2pfl.events import Listening
from p2pfl.live.peer import no_discovery
from tests.support import plain_loop
from tests.support.conformance_cases import CASES, arguments, as_given
from tests.support.fake_ray import SerializingRay
from tests.support.plain_loop import ROUNDS, TRAIN_SAMPLES, Case

TOLERANCE = 1e-6
MIN_CHANGE = 1e-2  # training must move some weight this far, or the comparison would show nothing
ENGINES = {
    "matrix": {"engine": "matrix"},
    "event": {"engine": "event", "batched": False},
    "batched_event": {"engine": "event", "batched": True},
    "ray": {"engine": "ray"},
}

Parts = tuple[tuple[int, ...], ...]


@dataclass(frozen=True)
class Outcome:
    """One peer's final module, saved file and reported metrics."""

    model: nn.Module
    file: Path
    metrics: dict[str, Any]


@pytest.fixture(autouse=True)
def in_process_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pfl.simulation.ray.engine.connect_to_cluster", lambda *_: nullcontext(SerializingRay(2)))


def peer_arguments(case: Case, parts: Parts, seat: int, folder: Path) -> dict[str, Any]:
    train = as_given(case, case.data(TRAIN_SAMPLES), parts[seat])
    return {"name": str(seat), "model": case.build(), "train": train, "out": folder, "device": "cpu", **arguments(case)}


def run_local_network(case: Case, parts: Parts, folder: Path) -> list[p2pfl.Result]:
    network = p2pfl.LocalNetwork()
    for seat in range(len(parts)):
        network.add(**peer_arguments(case, parts, seat, folder))
    return list(network.run().values())


def run_loopback_peers(case: Case, parts: Parts, folder: Path) -> list[p2pfl.Result]:
    def introduce(event: object) -> None:
        if isinstance(event, Listening):
            addresses.put_nowait(event.addresses[0])

    async def run() -> list[p2pfl.Result]:
        known: tuple[str, ...] = ()
        async with asyncio.TaskGroup() as group:
            tasks = []
            for peer_options in options:
                peer = p2pfl.Peer(**peer_options, **connection, peers=known, sinks=(introduce,))
                tasks.append(group.create_task(peer.run()))
                known += (await addresses.get(),)
        return [task.result() for task in tasks]

    addresses: asyncio.Queue[str] = asyncio.Queue()
    options = [peer_arguments(case, parts, seat, folder) for seat in range(len(parts))]
    connection = {"insecure": True, "interface": "127.0.0.1", "port": 0, "discovery": no_discovery}
    connection |= {"min_peers": len(parts), "min_deadline_s": 60.0, "max_wait_s": 60.0}
    return asyncio.run(run())


def check_peers(run: Callable[..., list[p2pfl.Result]], name: str, peers: int, folder: Path) -> None:
    parts = tuple(tuple(range(seat, TRAIN_SAMPLES, peers)) for seat in range(peers))
    outcomes = [
        Outcome(result.model, result.file, {"loss": result.loss, "accuracy": result.accuracy, **result.metrics})
        for result in run(CASES[name], parts, folder)
    ]
    assert_conforms(name, outcomes, plain_states(name, parts, CASES[name].form != "tensors"), optional={"mae"})


def check_engine(engine: str, name: str, peers: int, folder: Path, path: str = "") -> None:
    case, messages = CASES[name], []
    run = p2pfl.simulate(
        model=case.build(),
        train=as_given(case, case.data(TRAIN_SAMPLES)),
        peers=peers,
        dtype="float32" if "mixed_precision" in case.settings else "float64",
        out=folder,
        workers=2 if engine == "ray" else 1,
        say=messages.append,
        **ENGINES[engine],
        **arguments(case),
    )
    rows = run.metrics[run.metrics["round"] == ROUNDS - 1].dropna(axis=1).to_dict("records")
    names = {"test_loss": "loss", "test_accuracy": "accuracy"} | {
        metric: metric for metric in ("mae", "perplexity", *case.metrics)
    }
    outcomes = [
        Outcome(
            run.model(seat),
            folder / "models" / f"{seat}.safetensors",
            {metric: row[column] for column, metric in names.items() if column in row},
        )
        for seat, row in enumerate(rows)
    ]
    period = len(run.problem.data.train)  # the partition of a stream repeats
    parts = tuple(tuple(i for i in range(TRAIN_SAMPLES) if i % period in part) for part in run.problem.parts)
    assert_conforms(name, outcomes, plain_states(name, parts, case.form == "random"), optional={"mae", "perplexity"})
    if engine in ("matrix", "ray"):
        is_single_block = peers == 1 and case.path == "vectorized"  # `vmap` over one peer only adds overhead
        expected_path = path or ("learners" if is_single_block else case.path)
        assert run.summary["facts"]["path"] == expected_path, run.summary["facts"]
    if engine != "event":
        fallbacks = [message for message in messages if "one at a time" in message]
        is_unsupported = (engine, name) == ("batched_event", "batch_norm")  # only matrix and Ray batch buffers
        assert len(fallbacks) == (case.path == "learners" or is_unsupported), messages
        assert all(case.reason in message and "\n" not in message for message in fallbacks), fallbacks


@cache
def plain_states(name: str, parts: Parts, shuffles_in_loader: bool) -> list[dict[str, torch.Tensor]]:
    states = plain_loop.train(CASES[name], parts, shuffles_in_loader=shuffles_in_loader)
    model = plain_loop.initial_model(CASES[name])
    assert max((states[0][key] - start).abs().max() for key, start in model.named_parameters()) > MIN_CHANGE
    return states


def assert_conforms(name: str, outcomes: list[Outcome], states: list[Any], optional: set[str]) -> None:
    """Compare each peer's weights and metrics with the plain loop. The `optional` metrics need not be reported."""
    for outcome, expected in zip(outcomes, states, strict=True):
        saved = load_file(outcome.file)
        torch.testing.assert_close(dict(outcome.model.state_dict()), dict(expected), rtol=0, atol=TOLERANCE)
        torch.testing.assert_close(saved, dict(expected), rtol=0, atol=TOLERANCE, check_dtype=False)
        reported = {metric: value for metric, value in outcome.metrics.items() if value is not None}
        measured = plain_loop.evaluate(CASES[name], saved)
        required = {metric: value for metric, value in measured.items() if metric in reported or metric not in optional}
        assert reported == pytest.approx(required, rel=TOLERANCE)


RUNNERS = {
    "peer": partial(check_peers, run_loopback_peers),
    "local_network": partial(check_peers, run_local_network),
    **{engine: partial(check_engine, engine) for engine in ENGINES},
}


def marked(names: Iterable[str], exhaustive: set[str]) -> list[Any]:
    """Keep what is slow or needs an optional package out of the fast tier."""
    return [pytest.param(name, marks=[pytest.mark.exhaustive] * (name in exhaustive)) for name in names]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("runner", marked(RUNNERS, {"peer", "ray"}))
@pytest.mark.parametrize("name", marked(CASES, {"detection", "prompt_tuning", "workers"}))
def test_three_peers_match_averaged_plain_loops(name: str, runner: str, tmp_path: Path) -> None:
    RUNNERS[runner](name, 3, tmp_path)


@pytest.mark.exhaustive
@pytest.mark.parametrize("runner", RUNNERS)
@pytest.mark.parametrize("name", [name for name in CASES if name != "workers"])  # starting workers is slow
def test_one_peer_matches_plain_loop(name: str, runner: str, tmp_path: Path) -> None:
    RUNNERS[runner](name, 1, tmp_path)


@pytest.mark.exhaustive
@pytest.mark.parametrize("engine", ["matrix", "ray"])
@pytest.mark.parametrize("name", ["mlp", "regression", "dense_adamw", "dense_momentum", "adam_reset"])
def test_sixteen_stacked_peers_match_averaged_plain_loops(name: str, engine: str, tmp_path: Path) -> None:
    check_engine(engine, name, 16, tmp_path, path="stacked")
