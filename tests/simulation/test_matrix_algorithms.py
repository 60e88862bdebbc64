"""Tests for synchronous algorithms on the matrix engine: published equations, worker counts and resuming."""

from collections.abc import Callable, Mapping
from itertools import count
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np
import pytest
import torch

import p2pfl
from p2pfl.averaging import algorithm_steps
from p2pfl.averaging.compression import registry
from p2pfl.averaging.compression.compressor import Compressor, Memory
from p2pfl.averaging.shares.share import share_layout
from p2pfl.errors import ModelError, RecipeError
from p2pfl.graphs.mixing import mixing_matrix
from p2pfl.seeds import derive_seed
from p2pfl.simulation.event.engine import EventEngine
from p2pfl.simulation.matrix.engine import MatrixEngine
from p2pfl.simulation.setup.engine_interface import InitialState
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.state.resuming import algorithm_state
from p2pfl.vectors.layout import ModelLayout, module_layout
from tests.support import golden_algorithms as golden
from tests.support.golden_algorithms import Array, Gradient
from tests.support.matrix_runs import MatrixRecorder
from tests.support.matrix_runs import problem as uneven
from tests.support.messages import naming
from tests.support.quadratic_runs import DIM, LR, PEERS, ROUNDS, local_optima, model_history, problem, run
from tests.support.spawned_workers import use_snapshots_in_forks

Equations: TypeAlias = Callable[[Gradient, Array, Array, Problem], Array]  # gradient, initial models, weights, problem


def coarse(layout: ModelLayout) -> Compressor:
    """Return a compressor that rounds to hundredths and prepends one byte derived from its key."""

    def encode(values: torch.Tensor, memory: Memory, key: int, common: int) -> tuple[torch.Tensor, Memory]:
        return torch.cat([torch.tensor([key % 251], dtype=torch.uint8), rounded(values).view(torch.uint8)]), memory

    def decode(body: torch.Tensor, out: torch.Tensor | None = None) -> torch.Tensor:
        values = body[1:].clone().view(layout.torch_dtype)
        return values if out is None else out.copy_(values)

    return Compressor("coarse", encode, decode, layout.vector_bytes + 1)


def rounded(values: torch.Tensor) -> torch.Tensor:
    return (values * 100).round() / 100


def halves(layout: ModelLayout) -> Compressor:
    """Return a compressor that alternates between even and odd elements. Odd shares have a longer header."""

    def encode(values: torch.Tensor, memory: Memory, key: int, common: int) -> tuple[torch.Tensor, Memory]:
        turn = int(memory.get("turn", torch.zeros(1)))
        sent = values[turn::2].contiguous().view(torch.uint8)
        head = torch.tensor([turn] * (1 + turn), dtype=torch.uint8)
        return torch.cat([head, sent]), {"turn": torch.full((1,), 1 - turn, dtype=values.dtype)}

    def decode(body: torch.Tensor, out: torch.Tensor | None = None) -> torch.Tensor:
        turn = int(body[0])
        values = torch.empty(layout.size, dtype=layout.torch_dtype) if out is None else out
        values.fill_(torch.nan)[turn::2] = body[1 + turn :].clone().view(layout.torch_dtype)
        return values

    return Compressor("halves", encode, decode, layout.vector_bytes + 2, sparse=True)


@pytest.fixture(autouse=True)
def _compressors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "COMPRESSORS", {**registry.COMPRESSORS, "coarse": coarse, "halves": halves})


def push_sum_weights(case: Problem) -> Array:
    """Return push-sum weights, in which each peer splits its mass evenly between itself and its receivers."""
    adjacency = np.eye(PEERS)
    for sender, receiver in case.schedule.at(0).arcs:
        adjacency[receiver, sender] = 1
    return adjacency / adjacency.sum(axis=0)


def tree_edges(case: Problem) -> list[tuple[int, int]]:
    return list(case.schedule.at(0).edges)


def keep_half(rows: Array, state: dict[str, int]) -> Array:
    """Apply the `halves` compressor to the rows of all peers."""
    turn = state["turn"] = 1 - state.get("turn", 1)
    sparse = np.zeros_like(rows)
    sparse[:, turn::2] = rows[:, turn::2]
    return sparse


def choco(g: Gradient, x: Array, w: Array, case: Problem) -> Array:
    state: dict[str, int] = {}
    return golden.choco_sgd(g, x, w, LR, case.recipe.rounds, 0.3, lambda rows: keep_half(rows, state))


def sparse_gossip(g: Gradient, x: Array, w: Array, case: Problem) -> Array:
    """Compute gossip with the `halves` compressor, where a receiver uses its own value for each missing element."""
    history, state = [x], dict[str, int]()
    off_diagonal = w - np.diag(np.diag(w))
    for _ in range(case.recipe.rounds):
        x = x - LR * g(x)
        sent = keep_half(np.ones_like(x), state)
        x = off_diagonal @ (sent * x) + (1 - off_diagonal @ sent) * x
        history.append(x)
    return np.array(history)


def error_corrected_gossip(g: Gradient, x: Array, w: Array, case: Problem) -> Array:
    """Compute gossip with rounded models, where each peer adds its rounding error back."""
    history = [x]
    for _ in range(case.recipe.rounds):
        x = x - LR * g(x)
        sent = rounded(torch.from_numpy(x)).numpy()
        x = w @ sent + x - sent
        history.append(x)
    return np.array(history)


RUNS: Mapping[str, tuple[dict[str, Any], Equations]] = {
    "gossip": ({"compressor": "coarse"}, error_corrected_gossip),
    "gradient-tracking": (
        {"topology": "one-peer-exponential"},
        lambda g, x, w, p: golden.k_gt(g, x, w, LR, ROUNDS, 1),
    ),
    "gradient-tracking, 3 steps": ({"steps": 3}, lambda g, x, w, p: golden.k_gt(g, x, w, LR, ROUNDS, 3)),
    "d2": ({}, lambda g, x, w, p: golden.d2(g, x, w, LR, ROUNDS)),
    "exact-diffusion": ({"topology": "star"}, lambda g, x, w, p: golden.exact_diffusion(g, x, w, LR, ROUNDS)),
    "quasi-global-momentum:beta=.8,mu=.7": (
        {"steps": 2},
        lambda g, x, w, p: golden.qg_dsgdm(g, x, w, LR, ROUNDS, 0.8, 0.7, 2),
    ),
    "momentum-tracking:beta=.5": ({}, lambda g, x, w, p: golden.momentum_tracking(g, x, w, LR, ROUNDS, 0.5)),
    "relay": ({"topology": "tree"}, lambda g, x, w, p: golden.relay_sgd(g, x, tree_edges(p), LR, ROUNDS)),
    "push-sum": (
        {"topology": "graph:edges=0-1/1-2/2-3/3-4/4-5/5-6/6-0/0-3/0-5,directed=true"},
        lambda g, x, w, p: golden.sgp(g, x, push_sum_weights(p), LR, ROUNDS),
    ),
    "chebyshev:mixes=4": ({}, lambda g, x, w, p: golden.d_psgd_fast_mix(g, x, w, LR, ROUNDS // 4, 4)),
    "choco": ({"compressor": "halves"}, choco),
    "gossip, halves": ({"compressor": "halves"}, sparse_gossip),
}
ROBUST_RUNS: Mapping[str, dict[str, Any]] = {
    "gossip, nearest": {"robust": "nnm+krum", "topology": "complete", "peers": 40, "data": "quadratic:dim=9"},
    "gossip, losses": {"robust": "ubar", "topology": "torus:rows=3,cols=4", "peers": 12},
}


def named_problem(name: str, **settings: Any) -> Problem:
    defaults = ROBUST_RUNS[name] if name in ROBUST_RUNS else RUNS[name][0]
    return problem(name.partition(", ")[0], **{**defaults, **settings})


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", RUNS)
def test_two_hundred_rounds_match_published_equations(name: str) -> None:
    case = named_problem(name)
    final, recorder = run(case)
    history, b = model_history(final, recorder), local_optima(case)
    schedule = case.schedule
    weights = np.zeros((1, 0, 0))
    if name != "push-sum":
        weights = np.stack([mixing_matrix(schedule.at(round)) for round in range(schedule.period or 1)])
    w = weights[0] if schedule.static else weights
    expected = RUNS[name][1](lambda x: x - b, history[0], w, case)
    stride = ROUNDS // (len(expected) - 1)
    assert np.abs(history[-1] - history[0]).max() > 0.1
    assert np.abs(history[::stride] - expected).max() < 1e-10


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", [*RUNS, *ROBUST_RUNS])
@pytest.mark.parametrize("has_fork", [True, False])
@pytest.mark.usefixtures("one_peer_per_block")
def test_results_are_independent_of_worker_count(name: str, has_fork: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not has_fork:
        use_snapshots_in_forks(monkeypatch)
    (one, one_recorder), (two, two_recorder) = (
        run(named_problem(name, rounds=6, workers=workers, dtype="float32")) for workers in (1, 2)
    )
    assert (one.facts["workers"], two.facts["workers"]) == (1, 2)
    assert torch.equal(one.vectors, two.vectors)
    assert one.memory.keys() == two.memory.keys()
    assert all(torch.equal(one.memory[key], two.memory[key]) for key in one.memory)
    for a, b in zip(one_recorder.reports, two_recorder.reports, strict=True):
        for metric in ("neighbor_distance", "train_loss", "bytes_sent", "bytes_received", "share_bytes"):
            np.testing.assert_array_equal(getattr(a, metric), getattr(b, metric))


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", RUNS)
def test_resume_matches_uninterrupted_run(name: str) -> None:
    case = named_problem(name, rounds=7, dtype="float32")
    uninterrupted, recorder = run(case)
    resumed, _ = run(case, InitialState(3, recorder.vectors[3], recorder.memory[3]))
    assert torch.equal(resumed.vectors, uninterrupted.vectors)
    assert all(torch.equal(resumed.memory[key], uninterrupted.memory[key]) for key in uninterrupted.memory)
    assert resumed.memory.keys() == uninterrupted.memory.keys()


@pytest.mark.slow
@pytest.mark.sampled(4)
@pytest.mark.parametrize("name", [*RUNS, "gossip, prox"])
def test_chunk_size_does_not_change_results(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Models are processed in chunks, but test models would fit in a single chunk of the default size."""
    case = problem("gossip", prox=0.5, rounds=6) if name not in RUNS else named_problem(name, rounds=6)
    unchunked, _ = run(case)
    monkeypatch.setattr(algorithm_steps, "_CHUNK_SIZE", 3)
    assert torch.equal(run(case)[0].vectors, unchunked.vectors)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "method",
    [{"algorithm": "momentum-tracking"}, {"algorithm": "choco", "compressor": "halves"}],
    ids=["memory", "known"],
)
def test_resume_from_files_matches_uninterrupted_run(method: dict[str, Any], tmp_path: Path) -> None:
    settings = {"peers": 5, "rounds": 6, "workers": 1, "data": f"quadratic:dim={DIM}", **method}
    uninterrupted = p2pfl.simulate(**settings)
    calls = count(1)
    stopped = p2pfl.simulate(**settings, out=tmp_path, stopped=lambda: next(calls) == 3)
    assert stopped.summary["rounds"] == 3
    assert torch.equal(p2pfl.simulate(out=tmp_path, resume=True).vectors, uninterrupted.vectors)


@pytest.mark.slow
def test_checkpoint_of_different_algorithm_is_rejected() -> None:
    _, recorder = run(problem("gradient-tracking", rounds=2))
    with pytest.raises(ModelError, match="state of a different algorithm"):
        run(problem("d2", rounds=2), InitialState(1, recorder.vectors[1], recorder.memory[1]))


METHODS: tuple[dict[str, Any], ...] = (
    {"algorithm": "gossip", "prox": 0.5, "steps": 3},
    {"algorithm": "gossip", "compressor": "change-ranked:fraction=.4"},
    {"algorithm": "gossip", "compressor": "random-k:fraction=.5"},
    {"algorithm": "gradient-tracking", "compressor": "quantize:bits=8", "steps": 2},
    {"algorithm": "d2"},
    {"algorithm": "exact-diffusion", "topology": "torus:rows=2,cols=4", "peers": 8, "prox": 0.1},
    {"algorithm": "quasi-global-momentum", "topology": "one-peer-exponential"},
    {"algorithm": "momentum-tracking", "steps": 2},
    {"algorithm": "relay", "topology": "tree"},
    {"algorithm": "push-sum", "topology": "graph:edges=0-1/1-2/2-3/3-4/4-5/5-6/6-0/0-3/0-5,directed=true"},
    {"algorithm": "chebyshev:mixes=3"},
    {"algorithm": "choco", "compressor": "top-k:fraction=.4"},
    {"algorithm": "choco", "compressor": "low-rank:rank=1"},
    {"algorithm": "moshpit", "topology": "moshpit:dims=2"},
    {"robust": "nnm+trimmed-mean", "topology": "complete", "peers": 20, "algorithm": "gossip"},
    {"robust": "clip:radius=.1", "topology": "torus:rows=3,cols=4", "peers": 12, "algorithm": "quasi-global-momentum"},
    {"robust": "median", "topology": "complete", "algorithm": "gossip", "compressor": "change-ranked:fraction=.4"},
)


@pytest.mark.exhaustive
@pytest.mark.parametrize("method", METHODS, ids=lambda method: " ".join(map(str, method.values())))
def test_event_engine_agrees_and_its_checkpoint_resumes(method: dict[str, Any]) -> None:
    case = problem(**{"rounds": 12, **method})
    (matrix_final, matrix_recorder), event_recorder = run(case), MatrixRecorder()
    event_final = EventEngine().run(case, event_recorder, InitialState(0))
    assert float((matrix_final.vectors - event_final.vectors).abs().max()) < 1e-10
    for a, b in zip(matrix_recorder.reports, event_recorder.reports, strict=True):
        np.testing.assert_allclose(a.neighbor_distance, b.neighbor_distance, rtol=1e-6, atol=1e-12)
        np.testing.assert_array_equal(a.bytes_sent, b.bytes_sent)
        np.testing.assert_array_equal(a.bytes_received, b.bytes_received)
        np.testing.assert_array_equal(a.steps, b.steps)
    assert algorithm_state(event_recorder.memory[7]).keys() == matrix_recorder.memory[7].keys()
    resumed, _ = run(case, InitialState(7, event_recorder.vectors[7], event_recorder.memory[7]))
    assert float((resumed.vectors - matrix_final.vectors).abs().max()) < 1e-10


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("algorithm", ["momentum-tracking", "quasi-global-momentum"])
@pytest.mark.parametrize("path", ["stacked", "vectorized"])
def test_every_training_path_matches_learners(path: str, algorithm: str) -> None:
    """The peers have different numbers of samples, so the peers of a block are not adjacent in the array."""
    case = uneven(algorithm=algorithm, rounds=5, lr=0.02)
    actual, expected = (
        MatrixEngine(path_name).run(case, MatrixRecorder(), InitialState(0)) for path_name in (path, "learners")
    )
    assert float((actual.vectors - expected.vectors).abs().max()) < 1e-11
    assert actual.memory.keys() == expected.memory.keys()
    for name, rows in actual.memory.items():
        assert float((rows - expected.memory[name]).abs().max()) < 1e-11


# Reports


@pytest.mark.slow
def test_multi_part_share_is_sent_as_one_payload() -> None:
    case = problem("gradient-tracking", rounds=1)
    layout = module_layout(case.build())
    _, recorder = run(case)
    size = share_layout(layout, case.recipe.method.algorithm).framed_bytes
    assert size > layout.framed_bytes + layout.vector_bytes
    assert recorder.reports[0].share_bytes == size
    assert recorder.reports[0].bytes_sent.tolist() == [2 * size] * PEERS


@pytest.mark.slow
def test_compressed_share_size_is_counted_per_sender(tmp_path: Path) -> None:
    def uneven(layout: ModelLayout) -> Compressor:
        base = coarse(layout)

        def encode(values: torch.Tensor, memory: Memory, key: int, common: int) -> tuple[torch.Tensor, Memory]:
            body, memory = base.encode(values, memory, key, common)
            return torch.cat([body, body[:1].repeat(key % 5)]), memory

        def decode(body: torch.Tensor, out: torch.Tensor | None = None) -> torch.Tensor:
            return base.decode(body[: layout.vector_bytes + 1], out)

        return Compressor("uneven", encode, decode, 1 << 20)

    registry.COMPRESSORS["uneven"] = uneven  # type: ignore[index]  # the fixture's copy
    run = p2pfl.simulate(
        algorithm="gossip", compressor="uneven", peers=4, rounds=2, workers=1, topology="star", out=tmp_path,
        data=f"quadratic:dim={DIM}", seed=3,
    )  # fmt: skip
    extra = {
        (peer, round): derive_seed(3, "compression", str(peer), round) % 5 for peer in range(4) for round in (0, 1)
    }
    assert len(set(extra.values())) > 1
    sizes = {(int(row["from"]), int(row["round"])): int(row["bytes"]) for _, row in run.edges.iterrows()}
    assert sizes == {sender_and_round: 4 * DIM + 1 + padding for sender_and_round, padding in extra.items()}
    assert p2pfl.load_run(tmp_path).edges["bytes"].tolist() == run.edges["bytes"].tolist()
    received = run.edges.groupby("to")["bytes"].sum()
    assert run.metrics.groupby("peer")["bytes_received"].sum().to_dict() == received.to_dict()
    assert run.summary["bytes_sent"] == run.summary["bytes_received"] == run.edges["bytes"].sum()


def test_mixing_only_rounds_report_no_steps_or_loss() -> None:
    _, recorder = run(problem("chebyshev:mixes=3", rounds=5))
    assert [report.steps.tolist() == [1] * PEERS for report in recorder.reports] == [True, False, False, True, False]
    assert [bool(np.isnan(report.train_loss).all()) for report in recorder.reports] == [False, True, True, False, True]


@pytest.mark.exhaustive
def test_push_sum_conserves_mass() -> None:
    case = named_problem("push-sum", rounds=40, lr=1e-9)
    final, recorder = run(case)
    assert float(final.memory["memory/mass"].sum()) == pytest.approx(PEERS, rel=1e-14)
    assert len(set(final.memory["memory/mass"].flatten().tolist())) > 1
    assert "memory/sum" in recorder.memory[0]


# Proximal term, incompatible topologies and baselines


@pytest.mark.slow
def test_proximal_term_pulls_toward_start_of_round() -> None:
    case = problem("gossip", prox=2.0, rounds=1, topology="graph:edges=-", steps=3)
    final, recorder = run(case)
    x = first = recorder.vectors[0].numpy()
    for _ in range(3):
        x = (x - LR * (x - local_optima(case)) + LR * 2.0 * first) / (1 + LR * 2.0)
    assert np.abs(final.vectors.numpy() - x).max() < 1e-14


@pytest.mark.parametrize(
    ("algorithm", "topology", "facts"),
    [
        ("d2", "torus:rows=2,cols=4", ("algorithm exact-diffusion", "--mixing lazy")),
        ("relay", "ring", ("chain", "star", "tree")),
        ("choco", "one-peer-exponential", ("ring, torus",)),
    ],
)
def test_algorithm_incompatible_with_topology_is_rejected_early(
    algorithm: str, topology: str, facts: tuple[str, ...]
) -> None:
    compressor = "coarse" if algorithm == "choco" else "none"
    with pytest.raises(RecipeError, match=naming(*facts)):
        problem(algorithm, topology, peers=8, compressor=compressor)


@pytest.mark.exhaustive
def test_baselines_disable_compression_and_proximal_term() -> None:
    run = p2pfl.simulate(
        compressor="coarse", prox=0.5, peers=4, rounds=3, workers=1, data=f"quadratic:dim={DIM}", references=["fedavg"]
    )
    recipe = run.references["fedavg"].recipe
    assert (recipe.compressor, recipe.prox, run.recipe.compressor) == ("none", 0.0, "coarse")
    plain = p2pfl.simulate(algorithm="fedavg", peers=4, rounds=3, workers=1, data=f"quadratic:dim={DIM}")
    assert torch.equal(run.references["fedavg"].vectors, plain.vectors)
