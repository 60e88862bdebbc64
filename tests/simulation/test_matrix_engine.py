"""Tests that the matrix engine matches per-peer learners and the mixing kernel, on every path and worker count."""

import multiprocessing
import subprocess
import sys
import threading
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.data.examples import Data, Examples
from p2pfl.errors import P2pflError, TrainingError
from p2pfl.graphs.mixing import mixing_weights
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.learning.learner import DEFAULT_RNG_LOCK, Loss
from p2pfl.runtime.worker_pool import WorkerPool
from p2pfl.simulation.matrix.engine import MatrixEngine
from p2pfl.simulation.setup.engine_interface import InitialState, RoundReport
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.training.trainers import fastest_training_path
from p2pfl.vectors.layout import module_layout
from tests.support import forked
from tests.support.matrix_runs import (
    PATHS,
    Peeking,
    Tied,
    classification_data,
    max_difference,
    mlp,
    partly_frozen_mlp,
    problem,
    regression_data,
    run,
    run_reference,
)
from tests.support.messages import mentions, naming
from tests.support.platforms import IS_WINDOWS


@pytest.mark.exhaustive
@pytest.mark.parametrize("path", PATHS)
def test_twenty_rounds_match_reference_in_float64(path: str) -> None:
    case = problem(rounds=20)
    expected, reference_recorder = run_reference(case)
    final, recorder = run(case, path)
    assert final.facts["path"] == path
    assert max_difference(expected, initial_vector(case)) > 0.1  # training changed the models
    assert max_difference(final.vectors, expected) < 1e-10
    for actual_report, expected_report in zip(recorder.reports, reference_recorder.reports, strict=True):
        assert (actual_report.steps == expected_report.steps).all()
        np.testing.assert_allclose(actual_report.train_loss, expected_report.train_loss, rtol=1e-9)
        assert actual_report.test_loss is not None
        assert expected_report.test_loss is not None
        np.testing.assert_allclose(actual_report.test_loss, expected_report.test_loss, rtol=1e-9)
        # both are set
        np.testing.assert_array_equal(actual_report.test_accuracy, expected_report.test_accuracy)  # type: ignore[arg-type]
        assert actual_report.consensus_distance == pytest.approx(expected_report.consensus_distance, rel=1e-8)
        assert actual_report.norm == pytest.approx(expected_report.norm, rel=1e-10)
        np.testing.assert_array_equal(actual_report.bytes_sent, expected_report.bytes_sent)
        np.testing.assert_array_equal(actual_report.bytes_received, expected_report.bytes_received)
        assert sorted(map(tuple, actual_report.arcs)) == sorted(map(tuple, expected_report.arcs))


def initial_vector(case: Problem) -> torch.Tensor:
    return torch.cat([p.detach().reshape(-1) for p in case.build().parameters()])


@pytest.mark.parametrize("path", PATHS)
def test_one_round_matches_reference_in_float32(path: str) -> None:
    case = problem(rounds=1, dtype="float32")
    final, _ = run(case, path)
    assert final.vectors.dtype == torch.float32
    assert max_difference(final.vectors, run_reference(case)[0]) < 1e-6


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("model", "data", "settings"),
    [
        (lambda: nn.Sequential(nn.Flatten(), nn.Linear(12, 3)), None, {}),
        (lambda: nn.Sequential(nn.Flatten(), nn.Linear(12, 3, bias=False)), None, {"epochs": 2}),
        (
            lambda: nn.Sequential(
                nn.Flatten(), nn.Linear(12, 8, bias=False), nn.Tanh(), nn.Sequential(nn.Linear(8, 8), nn.Sigmoid()),
                nn.Linear(8, 9), nn.Linear(9, 3, bias=False),
            ),
            None,
            {"steps": 7},
        ),
        (lambda: nn.Sequential(nn.Linear(5, 6), nn.ReLU(), nn.Linear(6, 2)), regression_data(), {"lr": 0.02}),
        (lambda: nn.Sequential(nn.Linear(5, 1)), regression_data(1), {"steps": 1, "batch_size": 64}),
    ],
    ids=["logistic", "no-bias-two-epochs", "deep-seven-steps", "regression", "one-step-of-all"],
)  # fmt: skip
def test_stacked_path_supports_mlp_variants_and_matches_reference(
    model: Callable[[], nn.Module], data: Data | None, settings: dict[str, Any]
) -> None:
    case = problem(model, data, rounds=5, **settings)
    assert fastest_training_path(case, torch.float64, torch.device("cpu"))[0] == "stacked"
    final, recorder = run(case)
    assert recorder.warnings == []
    expected, reference_recorder = run_reference(case)
    assert max_difference(final.vectors, expected) < 1e-11
    np.testing.assert_allclose(recorder.reports[-1].train_loss, reference_recorder.reports[-1].train_loss, rtol=1e-9)


def custom_loss(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(output, target, label_smoothing=0.1)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("model", "loss", "facts"),
    [
        (lambda: nn.Sequential(nn.Conv2d(1, 4, 2), nn.ReLU(), nn.Flatten(), nn.Linear(24, 3)), None, ("Conv2d",)),
        (partly_frozen_mlp, None, ("frozen parameters",)),
        (Tied, None, ("Tied",)),
        (mlp, custom_loss, ("custom loss",)),
        (lambda: nn.Sequential(nn.Flatten(), nn.Linear(12, 4), nn.LayerNorm(4), nn.Linear(4, 3)), None, ("LayerNorm",)),
    ],
)
def test_other_models_use_vectorized_path_and_match_reference(
    model: Callable[[], nn.Module], loss: Loss | None, facts: tuple[str, ...]
) -> None:
    case = problem(model, loss=loss, rounds=6, share="*")  # the vectors also include frozen parameters
    final, recorder = run(case)
    assert (final.facts["path"], recorder.warnings) == ("vectorized", [])
    assert mentions(final.facts["why"], *facts)
    assert max_difference(final.vectors, run_reference(case)[0]) < 1e-10


@pytest.mark.slow
def test_frozen_parameters_do_not_change() -> None:
    case = problem(partly_frozen_mlp, rounds=3, share="*", schedule=Schedule.from_topology(Topology("none", 6, ())))
    first = module_layout(case.build()).tensors[0]
    size = int(np.prod(first[1]))
    final, _ = run(case)
    assert (final.vectors[:, :size] == initial_vector(case)[:size]).all()
    assert (final.vectors[:, size:] != initial_vector(case)[size:]).any()


class Counting(nn.Module):
    """A model that counts its calls in an integer buffer, which is not shared."""

    calls: torch.Tensor

    def __init__(self) -> None:
        super().__init__()
        self.last = nn.Linear(12, 3)
        self.register_buffer("calls", torch.zeros((), dtype=torch.int64))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if self.training:
            self.calls += 1
        return self.last(x.flatten(1)) * (1 + self.calls % 2)  # type: ignore[no-any-return]  # module calls are untyped


class Assigning(Counting):
    """A variant that assigns a new tensor to the buffer on every call."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if self.training:
            self.calls = self.calls + 1
        return self.last(x.flatten(1))  # type: ignore[no-any-return]  # module calls are untyped


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("model", "facts"),
    [
        (lambda: nn.Sequential(nn.Flatten(), nn.Linear(12, 9), nn.Dropout(0.5), nn.Linear(9, 3)), ("random",)),
        (Counting, ("modifies", "model.calls")),
        (Assigning, ("modifies", "model.calls")),
        (Peeking, ("vmap",)),
    ],
)
@pytest.mark.parametrize("workers", [1, 2])
def test_unvectorizable_model_falls_back_to_learners_with_warning(
    model: Callable[[], nn.Module], facts: tuple[str, ...], workers: int
) -> None:
    case = problem(model, rounds=4, workers=workers)
    final, recorder = run(case)
    assert final.facts["path"] == "learners"
    assert len(recorder.warnings) == 1
    assert mentions(recorder.warnings[0], "one at a time", "slower")
    assert mentions(recorder.warnings[0], *facts)
    assert max_difference(final.vectors, run_reference(case)[0]) < 1e-11


@pytest.mark.slow
def test_model_with_hooks_does_not_use_stacked_path() -> None:
    def hooked() -> nn.Module:
        model = mlp()
        model.register_forward_hook(lambda module, inputs, output: 2 * output)
        return model

    case = problem(hooked, rounds=2)
    final, _ = run(case)
    assert final.facts["path"] == "vectorized"
    assert mentions(final.facts["why"], "hooks")
    assert max_difference(final.vectors, run_reference(case)[0]) < 1e-11


@pytest.mark.exhaustive
@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.usefixtures("one_peer_per_block")
def test_results_are_independent_of_worker_count(path: str, dtype: str) -> None:
    one, one_recorder = run(problem(rounds=3, dtype=dtype), path)
    three, three_recorder = run(problem(rounds=3, dtype=dtype, workers=3), path)
    assert (one.facts["workers"], three.facts["workers"]) == (1, 3)
    assert torch.equal(one.vectors, three.vectors)
    for a, b in zip(one_recorder.reports, three_recorder.reports, strict=True):
        for name in ("train_loss", "neighbor_distance", "test_loss", "test_accuracy"):
            np.testing.assert_array_equal(getattr(a, name), getattr(b, name))
        assert (a.mean_loss, a.mean_accuracy) == (b.mean_loss, b.mean_accuracy)
        assert a.consensus_distance == pytest.approx(b.consensus_distance)


@pytest.mark.exhaustive
@pytest.mark.parametrize("graph", [nx.complete_graph(25), nx.complete_graph(12), nx.cycle_graph(12)])
@pytest.mark.usefixtures("one_peer_per_block")
def test_dense_mixing_is_independent_of_worker_count(graph: "nx.Graph[int]") -> None:
    schedule = Schedule.from_topology(Topology.from_networkx(graph, "dense"))
    sizes = tuple(4 + node % 3 for node in graph)
    (one, one_recorder), *others = (
        run(problem(sizes=sizes, schedule=schedule, rounds=2, dtype="float32", workers=workers))
        for workers in (1, 2, 3)
    )
    for final, recorder in others:
        assert torch.equal(one.vectors, final.vectors)
        for a, b in zip(one_recorder.reports, recorder.reports, strict=True):
            np.testing.assert_array_equal(a.neighbor_distance, b.neighbor_distance)


@pytest.mark.slow
@pytest.mark.parametrize(("path", "workers"), [("stacked", 1), ("learners", 1), ("stacked", 2)])
def test_default_rng_lock_is_free_between_rounds(path: str, workers: int) -> None:
    acquired: list[bool] = []

    def try_lock() -> None:
        acquired.append(DEFAULT_RNG_LOCK.acquire(blocking=False))
        if acquired[-1]:
            DEFAULT_RNG_LOCK.release()

    def at_report(report: RoundReport) -> None:
        thread = threading.Thread(target=try_lock)
        thread.start()
        thread.join()

    run(problem(rounds=2, workers=workers), path, at_report=at_report)
    assert acquired == [True, True]


@pytest.mark.exhaustive
def test_noncontiguous_inputs_give_identical_results() -> None:
    data = classification_data()
    transposed = replace(data, train=Examples(data.train.inputs.transpose(2, 3), data.train.targets))
    assert not transposed.train.inputs.is_contiguous()
    contiguous = replace(data, train=Examples(transposed.train.inputs.contiguous(), data.train.targets))
    for path in PATHS:
        actual, expected = (
            run(problem(data=dataset, rounds=1, dtype="float32"), path)[0].vectors
            for dataset in (transposed, contiguous)
        )
        assert torch.equal(actual, expected)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("path", PATHS)
def test_resume_matches_uninterrupted_run(path: str) -> None:
    case = problem(rounds=6, dtype="float32")
    uninterrupted, recorder = run(case, path)
    assert sorted(recorder.vectors) == [0, 1, 2, 3, 4, 5]
    resumed, resumed_recorder = run(case, path, InitialState(3, recorder.vectors[3]))
    assert torch.equal(resumed.vectors, uninterrupted.vectors)
    assert [report.round for report in resumed_recorder.reports] == [3, 4, 5]


@pytest.mark.slow
def test_stopped_run_finishes_current_round() -> None:
    case = problem(rounds=6, evaluate_every=6)
    final, recorder = run(case, stop_after=2)  # stops in the third round
    assert (final.round, len(recorder.reports)) == (3, 3)
    assert torch.equal(final.vectors, run(case)[1].vectors[3])
    assert [report.evaluated for report in recorder.reports] == [False, False, True]  # the final round is evaluated


def test_report_metrics_match_formulas() -> None:
    case = problem(rounds=1, schedule=Schedule.from_topology(Topology.from_networkx(nx.star_graph(5), "star")))
    final, recorder = run(case)
    (report,) = recorder.reports
    x = final.vectors.numpy()
    mean = x.mean(axis=0)
    assert report.consensus_distance == pytest.approx(((x - mean) ** 2).sum(axis=1).mean(), rel=1e-12)
    assert report.norm == pytest.approx(np.linalg.norm(mean), rel=1e-12)
    size = module_layout(case.build()).framed_bytes
    assert report.share_bytes == size
    assert report.neighbors.tolist() == [5, 1, 1, 1, 1, 1]
    assert report.bytes_sent.tolist() == [5 * size, size, size, size, size, size]
    assert report.present.all()
    trained, _ = run(problem(rounds=1, algorithm="alone"))  # the same models before mixing
    y = trained.vectors.numpy()
    distances = ((y[1:] - y[0]) ** 2).sum(axis=1)
    np.testing.assert_allclose(report.neighbor_distance, [distances.mean(), *distances], rtol=1e-10)


def test_evaluation_runs_at_interval_and_in_last_round() -> None:
    _, recorder = run(problem(rounds=5, evaluate_every=2))
    assert [report.evaluated for report in recorder.reports] == [False, True, False, True, True]
    assert recorder.reports[0].test_accuracy is None
    assert recorder.reports[0].mean_loss is None


def test_averaged_model_is_evaluated() -> None:
    case = problem(rounds=2)
    final, recorder = run(case)
    module = case.build()
    nn.utils.vector_to_parameters(final.vectors.mean(dim=0), module.parameters())
    assert case.test is not None
    inputs, targets = case.test.batch(torch.arange(20))
    with torch.no_grad():
        output = module(inputs.double())
    assert recorder.reports[-1].mean_loss == pytest.approx(
        float(nn.functional.cross_entropy(output, targets)), rel=1e-12
    )
    assert recorder.reports[-1].mean_accuracy == float((output.argmax(1) == targets).double().mean())


@pytest.mark.system
@pytest.mark.parametrize("workers", [1, 2])
def test_local_only_shares_nothing_and_fedavg_gives_exact_average(workers: int) -> None:
    local_only, local_recorder = run(problem(rounds=1, algorithm="alone", workers=workers))
    fedavg, fedavg_recorder = run(problem(rounds=1, algorithm="fedavg", fair_baselines=False, workers=workers))
    assert max_difference(fedavg.vectors, local_only.vectors.mean(dim=0).expand_as(fedavg.vectors)) < 1e-15
    assert fedavg_recorder.reports[0].consensus_distance < 1e-30
    for report, num_neighbors in (
        (local_recorder.reports[0], 0),
        (fedavg_recorder.reports[0], len(fedavg.vectors) - 1),
    ):
        assert (report.neighbors == num_neighbors).all()
        assert (report.bytes_sent == num_neighbors * report.share_bytes).all()
        assert len(report.arcs) == 0
        assert np.isnan(report.neighbor_distance).all()
    case = problem(rounds=4, algorithm="alone")
    assert max_difference(run(case)[0].vectors, run_reference(case)[0]) < 1e-12


@pytest.mark.slow
def test_single_peer_matches_reference() -> None:
    case = problem(rounds=3, sizes=(30,), algorithm="pooled")
    assert max_difference(run(case)[0].vectors, run_reference(case)[0]) < 1e-12


@pytest.mark.exhaustive
@pytest.mark.parametrize("workers", [1, 2])
def test_time_varying_schedule_mixes_with_each_rounds_topology(workers: int) -> None:
    pairs = [Topology("even", 6, ((0, 1), (2, 3), (4, 5))), Topology("odd", 6, ((1, 2), (3, 4), (0, 5)))]
    aperiodic = [Topology("some", 6, ((0, round + 1),)) for round in range(5)]
    for schedule in (Schedule("pairs", 6, 2, pairs.__getitem__), Schedule("drawn", 6, None, aperiodic.__getitem__)):
        case = problem(rounds=5, schedule=schedule, workers=workers)
        final, recorder = run(case)
        assert max_difference(final.vectors, run_reference(case)[0]) < 1e-12
        for round, report in enumerate(recorder.reports):
            assert report.arcs.tolist() == [list(arc) for arc in schedule.at(round).arcs]


@pytest.mark.slow
def test_mixing_weights_match_live_peers() -> None:
    topology = Topology.from_networkx(nx.path_graph(6), "path")
    case = problem(rounds=1, schedule=Schedule.from_topology(topology))
    y = run(problem(rounds=1, algorithm="alone"))[0].vectors
    expected = [sum(w * y[j] for j, w in mixing_weights(topology, i).items()) for i in range(6)]
    # no sum is empty
    assert max_difference(run(case)[0].vectors, torch.stack(expected)) < 1e-15  # type: ignore[arg-type]


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("path", PATHS)
def test_nonfinite_loss_raises_training_error(path: str, workers: int) -> None:
    case = problem(lambda: nn.Sequential(nn.Linear(5, 2)), regression_data(), lr=1e12, workers=workers)
    with pytest.raises(TrainingError, match=naming("training loss", "--lr") + r"(?=.*\b(nan|inf)\b)(?=.*round \d)"):
        run(case, path)
    assert multiprocessing.active_children() == []


@pytest.fixture
def workers(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Return a list that collects the processes of all worker pools, whether they are forked or spawned."""
    started = []
    initialize = WorkerPool.__init__

    def record(pool, methods, processes=()):
        started.extend(child.process for child in processes)
        initialize(pool, methods, processes)

    monkeypatch.setattr(WorkerPool, "__init__", record)
    return started


@pytest.mark.slow
def test_killed_worker_raises_training_error(workers: list[Any]) -> None:
    def kill(report: RoundReport) -> None:
        workers[0].kill()

    with pytest.raises(TrainingError, match=naming("worker", "status 1" if IS_WINDOWS else "signal 9", "workers = 1")):
        run(problem(workers=2, rounds=1000), at_report=kill)
    assert None not in [worker.exitcode for worker in workers]


@pytest.mark.slow
def test_custom_model_error_reports_source_location() -> None:
    class FailsLater(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.last = nn.Linear(12, 3)
            self.calls = 0

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            self.calls += 1
            if self.calls > 20:
                raise KeyError("too often")
            return self.last(x.flatten(1))  # type: ignore[no-any-return]  # module calls are untyped

    with pytest.raises(P2pflError, match=r"KeyError: 'too often' \(.*test_matrix_engine.py, line \d+\)"):
        run(problem(FailsLater, workers=2), "learners")


@pytest.mark.slow
def test_keyboard_interrupt_terminates_workers(workers: list[Any]) -> None:
    def interrupt(report: RoundReport) -> None:
        assert [worker.exitcode for worker in workers] == [None, None]
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run(problem(workers=2), at_report=interrupt)
    assert None not in [worker.exitcode for worker in workers]


PRINT_WORKERS_SCRIPT = """
import os, sys
sys.path[:0] = {path!r}
from tests.support.matrix_runs import problem, run
import multiprocessing

def print_pids(report):
    if report.round == 0:
        print(*[child.pid for child in multiprocessing.active_children()], flush=True)
        sys.stdin.read()

run(problem(workers=2), at_report=print_pids)
"""


@pytest.mark.exhaustive
@pytest.mark.skipif(sys.platform != "linux", reason="requires /proc")
def test_workers_exit_when_parent_is_killed() -> None:
    program = PRINT_WORKERS_SCRIPT.format(path=sys.path)
    pipes: dict[str, Any] = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([forked.python(), "-c", program], text=True, **pipes) as parent:
        assert parent.stdout is not None
        assert parent.stderr is not None
        line = parent.stdout.readline()
        if not line:
            pytest.fail(parent.stderr.read())
        assert len(line.split()) == 2
        parent.kill()
        # The workers inherit the write ends of these pipes, so the reads return only when the last worker exits.
        assert parent.stdout.read() == ""
        assert parent.stderr.read() == ""


def test_unsupported_settings_are_rejected_with_reason() -> None:
    engine = MatrixEngine()
    assert engine.objection(problem()) == ""
    assert mentions(engine.objection(problem(loss_rate=0.1)), "loss_rate", "0.1", "event engine")
    assert mentions(engine.objection(problem(churn="leave@7=2")), "churn", "leave@7=2", "event engine")
    assert "peer 1 has no training samples" in engine.objection(problem(sizes=(3, 0, 3)))
    assert "device 'tpu' is not available" in engine.objection(problem(device="tpu"))


@pytest.mark.slow
def test_small_problem_runs_without_worker_processes() -> None:
    assert run(problem(rounds=2, workers=0))[0].facts["workers"] == 1


@pytest.mark.skipif(not torch.cuda.is_available(), reason="this machine has no CUDA device")
@pytest.mark.parametrize("path", PATHS)
def test_gpu_matches_reference(path: str) -> None:
    case = problem(rounds=5, device="cuda")
    assert max_difference(run(case, path)[0].vectors, run_reference(problem(rounds=5))[0]) < 1e-9


def test_fastest_training_path_explains_why_stacked_is_unavailable() -> None:
    cpu = torch.device("cpu")
    assert fastest_training_path(problem(), torch.float64, cpu) == ("stacked", "")
    path, reason = fastest_training_path(problem(Tied), torch.float64, cpu)
    assert path == "vectorized"
    assert mentions(reason, "type Tied")
