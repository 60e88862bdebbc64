"""Benchmarks simulations: the matrix engine against plain training loops, its scaling, and the event engine."""

import json
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import nn

from p2pfl.bench.harness.children import peak_mb, reset_peak_memory, resident_mb
from p2pfl.bench.harness.repetitions import measure_interleaved
from p2pfl.bench.plain_loops import OptimizedLoop, PlainLoop
from p2pfl.data.examples import assemble
from p2pfl.data.sources.load import load_data
from p2pfl.errors import P2pflError
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.learning.models.named import build_model
from p2pfl.recipe.recipe import Recipe
from p2pfl.runtime.processes import run_program
from p2pfl.runtime.resources import available_cores
from p2pfl.runtime.worker_pool import single_threaded
from p2pfl.simulation.matrix.engine import MatrixEngine
from p2pfl.simulation.setup.engine_interface import Engine, InitialState, RoundReport, StateTensors
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.training.trainers import fastest_training_path

if TYPE_CHECKING:
    from p2pfl.data.examples import Data

_WARM_UP_ROUNDS = 1  # initial rounds that are not measured, because they include page faults
_POLL_S = 0.02
_MB = 1e6
_VOCABULARY_SIZE, _TEXT_LENGTH = 1000, 16  # vocabulary size, and number of words per text
LARGER_MODELS = {  # models without a hand-written fast path, keyed by result name
    "small_cnn_256": "cnn:channels=4,hidden=32",
    "cnn_256": "cnn",
    "gru_256": f"gru:hidden=32,words={_VOCABULARY_SIZE}",
    "transformer_256": f"transformer:hidden=32,layers=1,words={_VOCABULARY_SIZE}",
}
_LOOP_TITLES = {  # row labels for the comparison with plain training loops
    "steps_per_s": "SGD steps per second, matrix engine ({path} path)",
    "loop_steps_per_s": "SGD steps per second, plain single-threaded loop with torch.optim.SGD",
    "ratio": "ratio of the engine's speed to the plain loop's",
    "bare_loop_steps_per_s": "SGD steps per second, hand-optimized loop",
    "bare_ratio": "ratio of the engine's speed to the hand-optimized loop's",
    "vmap_steps_per_s": "SGD steps per second, generic torch.func path",
    "vmap_ratio": "ratio of the torch.func path's speed to the plain loop's",
}
_MAX_ROUNDS = {"cnn_256": 4}  # fewer rounds are enough for the slowest model
_MAX_LARGER_TURNS = 3  # maximum number of repetitions for the larger models


@dataclass(frozen=True)
class BenchmarkSizes:
    """The problem sizes of the simulation benchmark. Result names such as "mlp_256" always refer to the defaults."""

    peers: int = 256
    many_peers: int = 4096
    samples: int = 600
    rounds: int = 5
    many_rounds: int = 3
    turns: int = 5
    larger_samples: int = 96  # samples per peer for the larger models, which run enough rounds to be traced
    larger_rounds: int = 14
    event_peers: int = 1000
    event_rounds: int = 100


QUICK = BenchmarkSizes(
    peers=8,
    many_peers=16,
    samples=64,
    rounds=2,
    many_rounds=2,
    turns=1,
    larger_samples=32,
    larger_rounds=2,
    event_peers=16,
    event_rounds=3,
)


def measure(sizes: BenchmarkSizes) -> dict[str, Any]:
    """Run all measurements of `p2pfl bench simulate` and return the medians over interleaved repetitions."""
    data = load_data("mnist10k")
    with single_threaded():
        return {
            "workers": available_cores(),
            "mlp_256": _compare_with_loops(_build_problem(data, "mlp:hidden=100", sizes.peers, sizes), sizes),
            "logistic_256": _compare_with_loops(_build_problem(data, "logistic", sizes.peers, sizes), sizes),
            **{name: _measure_larger_model(data, name, sizes) for name in LARGER_MODELS},
            "growth": _measure_scaling(data, sizes),
            "event_1000": _measure_in_subprocess("event", sizes.event_peers, sizes.event_rounds),
        }


def result_rows(results: Mapping[str, Any], sizes: BenchmarkSizes) -> Iterator[tuple[str, str, float]]:
    """Yield the JSON key, title and value of each row of the `p2pfl bench simulate` table."""
    generic_titles = {key: title for key, title in _LOOP_TITLES.items() if not key.startswith("vmap")}
    titles = {
        "mlp_256": _LOOP_TITLES,
        "logistic_256": _LOOP_TITLES,
        **dict.fromkeys(LARGER_MODELS, generic_titles),
        "growth": {
            "s_per_peer_256": f"round time per peer with {sizes.peers} peers (s)",
            "s_per_peer_4096": f"round time per peer with {sizes.many_peers} peers (s)",
            "ratio": f"ratio of the time per peer, {sizes.many_peers} to {sizes.peers} peers",
            "peak_mb": f"peak memory of all processes with {sizes.many_peers} peers, excluding imports (MB)",
            "budget_mb": "memory budget, 4 times all parameters plus the data (MB)",
        },
        "event_1000": {
            "wall_s": f"event engine: time for {sizes.event_rounds} rounds with {sizes.event_peers} peers (s)",
            "peak_mb": "event engine: peak memory, including imports (MB)",
        },
    }
    models = {"mlp_256": "MLP 784-100-10", "logistic_256": "logistic regression", "growth": "logistic regression"}
    models |= LARGER_MODELS
    for group, keys in titles.items():
        path = results[group].get("path")
        for key, title in keys.items():
            if group in models and not key.endswith("ratio"):
                title = f"{models[group]}: {title.format(path=path)}"
            yield key, title, results[group][key]


def _measure_larger_model(data: "Data", name: str, sizes: BenchmarkSizes) -> dict[str, Any]:
    """Benchmark one of the `LARGER_MODELS` models against plain training loops, on image or text data."""
    rounds = min(sizes.larger_rounds, _MAX_ROUNDS.get(name, sizes.larger_rounds))
    sizes = replace(sizes, samples=sizes.larger_samples, rounds=rounds, turns=min(sizes.turns, _MAX_LARGER_TURNS))
    return _compare_with_loops(
        _build_problem(data if "cnn" in name else _random_texts(), LARGER_MODELS[name], sizes.peers, sizes), sizes
    )


def _random_texts() -> "Data":
    """Return a dataset of random word IDs and class labels. The content does not affect the training speed."""
    rng = np.random.default_rng(0)
    texts = rng.integers(0, _VOCABULARY_SIZE, (1000, _TEXT_LENGTH)).astype(np.float32), rng.integers(0, 10, 1000)
    return assemble("texts", texts, texts)


def _build_problem(data: "Data", model: str, peers: int, sizes: BenchmarkSizes) -> Problem:
    """Build a simulation problem with a ring of peers, samples drawn with replacement, and no evaluation."""
    rng = np.random.default_rng(0)
    parts = tuple(np.sort(rng.integers(0, len(data.train), sizes.samples)) for _ in range(peers))
    ring = Topology("ring", peers, tuple((i, (i + 1) % peers) for i in range(peers)))
    recipe = Recipe(
        peers=peers,
        model=model,
        rounds=sizes.rounds if peers == sizes.peers else sizes.many_rounds,
        samples=sizes.samples,
        batch_size=32,
        workers=available_cores(),
    )

    def build() -> nn.Module:
        return build_model(model, data.input_shape, data.outputs)

    return Problem(recipe, data, parts, None, Schedule.from_topology(ring), build, None, tuple(map(str, range(peers))))


# Training speed


def _compare_with_loops(problem: Problem, sizes: BenchmarkSizes) -> dict[str, Any]:
    plain, optimized = PlainLoop(problem), OptimizedLoop(problem)
    variants: dict[str, Callable[[], float]] = {
        "steps_per_s": lambda: _steps_per_s(MatrixEngine(), problem),
        "loop_steps_per_s": plain.steps_per_s,
        "bare_loop_steps_per_s": optimized.steps_per_s,
    }
    path, _ = fastest_training_path(problem, torch.float32, torch.device("cpu"))
    if path != "vectorized":
        variants["vmap_steps_per_s"] = lambda: _steps_per_s(MatrixEngine("vectorized"), problem)
    rates = measure_interleaved(variants, sizes.turns)
    return {
        "path": path,
        **rates.medians(),
        **rates.compare("steps_per_s", "loop_steps_per_s"),
        **rates.compare("steps_per_s", "bare_loop_steps_per_s", "bare_ratio"),
        **(rates.compare("vmap_steps_per_s", "loop_steps_per_s", "vmap_ratio") if path != "vectorized" else {}),
    }


def _steps_per_s(engine: Engine, problem: Problem) -> float:
    """Run the simulation and return its SGD steps per second, including the time for averaging and reporting."""
    reports = _run_engine(engine, problem)[_WARM_UP_ROUNDS:]
    return float(sum(report.steps.sum() for report in reports) / sum(report.wall_s for report in reports))


def _run_engine(engine: Engine, problem: Problem) -> list[RoundReport]:
    collector = _ReportCollector()
    engine.run(problem, collector, InitialState(0))
    return collector.reports


class _ReportCollector:
    """A minimal recorder that collects the round reports of a simulation and ignores checkpoints and warnings."""

    stopped = False

    def __init__(self) -> None:
        self.reports: list[RoundReport] = []

    def report(self, report: RoundReport) -> None:
        self.reports.append(report)

    def keep(self, round: int, vectors: Callable[[], torch.Tensor], memory: Callable[[], StateTensors] = dict) -> None:
        return

    def warn(self, text: str) -> None:
        return


# Scaling and memory use


def _measure_scaling(data: "Data", sizes: BenchmarkSizes) -> dict[str, Any]:
    """Compare the round time per peer of a small and a large network, and measure the large one's peak memory."""
    small_problem = _build_problem(data, "logistic", sizes.peers, sizes)
    large_problem = _build_problem(data, "logistic", sizes.many_peers, sizes)
    variants = {
        "s_per_peer_256": lambda: _round_time_per_peer(small_problem),
        "s_per_peer_4096": lambda: _round_time_per_peer(large_problem),
    }
    timings = measure_interleaved(variants, sizes.turns)

    # The memory budget allows four copies of every peer's float32 parameters, the data, and its partition.
    model_bytes = sum(parameter.numel() * 4 for parameter in large_problem.build().parameters())
    parameter_bytes = model_bytes * large_problem.peers
    datasets = (data.train, data.test)
    data_bytes = sum(tensor.nbytes for part in datasets for tensor in (part.inputs, part.targets))
    return {
        **timings.medians(),
        **timings.compare("s_per_peer_4096", "s_per_peer_256"),
        "peak_mb": _measure_in_subprocess("memory", large_problem.peers, sizes.samples)["peak_mb"],
        "budget_mb": (4 * parameter_bytes + data_bytes + sum(part.nbytes for part in large_problem.parts)) / _MB,
    }


def _round_time_per_peer(problem: Problem) -> float:
    return (
        statistics.median(report.wall_s for report in _run_engine(MatrixEngine(), problem)[_WARM_UP_ROUNDS:])
        / problem.peers
    )


def _run_memory_workload(peers: int, samples: int) -> dict[str, Any]:
    """Run a simulation in a child process whose memory use is sampled by the parent process."""
    # Run a small simulation first, so that one-time imports and setup are not counted.
    small = BenchmarkSizes(peers=4, many_peers=4, samples=40, rounds=1, many_rounds=1)
    _run_engine(MatrixEngine(), _build_problem(load_data("mnist10k"), "logistic", 4, small))
    print(json.dumps({"ready": True}), flush=True)
    sys.stdin.readline()
    data = load_data("mnist10k")
    _run_engine(
        MatrixEngine(),
        _build_problem(data, "logistic", peers, BenchmarkSizes(samples=samples, many_rounds=2, rounds=2)),
    )
    return {}


def _measure_event_engine(peers: int, rounds: int) -> dict[str, Any]:
    """Measure the run time and peak memory of the event engine in a child process.

    The peers train on scikit-learn's digits dataset, with one step of 16 samples per round.
    """
    from p2pfl.simulation.event.engine import EventEngine
    from p2pfl.simulation.setup.resolve import resolve

    recipe = Recipe(
        peers=peers,
        rounds=rounds,
        data="digits",
        samples=32,
        model="mlp:hidden=32",
        batch_size=16,
        steps=1,
        topology="ring",
        engine="event",
        evaluate_every=rounds,
    )
    problem = resolve(recipe)
    reset_peak_memory()
    start_time = time.perf_counter()
    reports = _run_engine(EventEngine(), problem)
    wall_s = time.perf_counter() - start_time
    return {"wall_s": wall_s, "peak_mb": peak_mb() * 1.048576, "rounds": len(reports)}


def child_main(name: str, *arguments: str) -> None:
    """Run the "memory" or "event" measurement in this child process and print its result as JSON."""
    torch.set_num_threads(1)
    print(
        json.dumps({"memory": _run_memory_workload, "event": _measure_event_engine}[name](*map(int, arguments))),
        flush=True,
    )


def _measure_in_subprocess(name: str, *arguments: int) -> dict[str, Any]:
    """Run a measurement in a new process, which may fork workers, and return its result.

    If the process reports that it is ready, the combined memory of the process and its workers is sampled from then on.
    The "peak_mb" entry is then the largest increase, with shared pages counted once.
    """
    program = (
        f"from p2pfl.bench.simulate import child_main; child_main({name!r}, *{[str(value) for value in arguments]!r})"
    )
    command = [sys.executable, "-c", program]
    with run_program(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdin is not None
        results = json.loads(process.stdout.readline() or "{}")
        if results.pop("ready", False):
            baseline_mb = max_mb = _process_tree_mb(process.pid)
            process.stdin.write("\n")
            process.stdin.flush()
            while process.poll() is None:
                max_mb = max(max_mb, _process_tree_mb(process.pid))
                time.sleep(_POLL_S)  # poll, because the OS has no peak counter for a group of processes
            results = json.loads(process.stdout.readline() or "null")
            if results is not None:
                results["peak_mb"] = max_mb - baseline_mb
        process.communicate()
    if process.returncode or results is None:
        raise P2pflError("a benchmark process exited unexpectedly. See its error message above.")
    return dict(results)


def _process_tree_mb(pid: int) -> float:
    """Return the combined memory of a process and its children in MB, counting shared pages once.

    File-backed pages such as libraries are excluded, because their proportional size depends on other processes. If the
    system does not provide these statistics, the resident memory of the calling process is returned instead.
    """
    root = Path(f"/proc/{pid}")
    if not Path("/proc/self/smaps_rollup").exists():
        return resident_mb()
    try:
        children = [int(text) for text in (root / f"task/{pid}/children").read_text().split()]
        rollup = (root / "smaps_rollup").read_text()
        pss_lines = [line.split() for line in rollup.splitlines() if line.startswith(("Pss_Anon:", "Pss_Shmem:"))]
    except OSError:  # the process has exited
        return 0.0
    return sum(int(fields[1]) for fields in pss_lines) * 1024 / _MB + sum(map(_process_tree_mb, children))
