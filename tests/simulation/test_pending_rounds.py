"""Tests that rounds that are recorded together give the same results as rounds that are recorded one by one."""

import shutil
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.simulation.matrix import pending_rounds
from p2pfl.simulation.results import record
from p2pfl.simulation.results.progress import DisplayCallback, SimulationProgress
from p2pfl.simulation.results.simulated_run import SimulatedRun

TIMES = ["wall_time_s", "train_s", "mix_s"]
CASES = [
    {},
    {"evaluate_every": 1},
    {"evaluate_every": 1, "model": "logistic", "optimizer": "sgd:weight_decay=0.1"},
    {"evaluate_every": 1, "algorithm": "choco", "compressor": "top-k", "workers": 2},
    {"evaluate_every": 2, "share": "0.*", "diagnostics": False},
    {"algorithm": "choco", "compressor": "top-k"},
    {"algorithm": "gradient-tracking", "dtype": "float64"},
    {"algorithm": "fedavg", "topology": "complete"},
    {"algorithm": "alone"},
    {"compressor": "quantize", "optimizer": "adam"},
    {"participation": 0.5},
    {"overlap": True},
    {"share": "0.*"},
    {"keep": "7,best", "validation": 0.2},
    {"robust": "median", "topology": "complete", "attack": "sign-flip", "attackers": 0.2},
    {"workers": 2},
]


@pytest.fixture(autouse=True)
def spans_of_six_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pending_rounds, "_MAX_DELAY_S", np.inf)
    monkeypatch.setattr(pending_rounds, "_MAX_ROUNDS", 6)


def build_model() -> nn.Module:
    return nn.Sequential(nn.Linear(11, 7), nn.Tanh(), nn.Linear(7, 2))


def run(out: Path, **settings: Any) -> SimulatedRun:
    inputs = np.random.default_rng(0).normal(size=(200, 11)).astype(np.float32)
    data = inputs, (inputs[:, 0] > 0).astype(np.int64)
    defaults = {"peers": 9, "topology": "ring", "steps": 1, "batch_size": 2, "rounds": 25, "evaluate_every": 10}
    return p2pfl.simulate(train=data, test=data, out=out, **{"model": build_model} | defaults | settings)


def read_cells(path: Path) -> list[dict[str, Any]]:
    """Return the text of each cell, and for a measured time only whether it is there."""
    table = pd.read_csv(path, dtype=str, keep_default_na=False)
    return table.assign(**{name: table[name] != "" for name in TIMES if name in table}).to_dict("records")


def assert_same_tables(first: Path, second: Path) -> None:
    for name in ("metrics.csv", "rounds.csv", "edges.csv"):
        assert read_cells(first / name) == read_cells(second / name)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("settings", CASES, ids=str)
def test_results_equal_those_of_single_rounds(tmp_path: Path, settings: dict[str, Any]) -> None:
    together = run(tmp_path / "a", **settings)
    single = run(tmp_path / "b", progress=lambda _: None, **settings)
    assert len(together.record.metrics) < len(single.record.metrics) == 25
    assert_same_tables(tmp_path / "a", tmp_path / "b")
    files = [{path.relative_to(tmp_path / name) for path in (tmp_path / name).rglob("*")} for name in "ab"]
    assert files[0] == files[1]
    assert torch.equal(together.vectors, single.vectors)
    for name in ("metrics", "rounds", "edges"):
        frames = [getattr(result, name).drop(columns=TIMES, errors="ignore") for result in (together, single)]
        pd.testing.assert_frame_equal(*frames, check_exact=True)


@pytest.mark.slow
def test_edges_and_traffic_follow_periodic_schedule(tmp_path: Path) -> None:
    run(tmp_path, peers=8, topology="one-peer-exponential", rounds=9)
    edges = pd.read_csv(tmp_path / "edges.csv")
    assert len(edges) == 8 * 9
    assert ((edges["to"] - edges["from"]) % 8 == 2 ** (edges["round"] % 3)).all()
    assert edges["bytes"].sum() == pd.read_csv(tmp_path / "rounds.csv")["bytes_sent"].sum()


@pytest.mark.exhaustive
@pytest.mark.parametrize("peers", [5, 9, 40])
@pytest.mark.parametrize("topology", ["ring", "complete"])
def test_backend_for_small_models_equals_workers(tmp_path: Path, peers: int, topology: str) -> None:
    runs = [run(tmp_path / str(workers), workers=workers, peers=peers, topology=topology) for workers in (1, 2)]
    assert torch.equal(runs[0].vectors, runs[1].vectors)
    assert_same_tables(tmp_path / "1", tmp_path / "2")


@pytest.mark.slow
def test_stop_takes_effect_in_its_round_and_display_receives_every_round(tmp_path: Path) -> None:
    polls = count(1)
    shown: list[SimulationProgress] = []
    result = run(tmp_path, evaluate_every=2, stopped=lambda: next(polls) >= 14, progress=DisplayCallback(shown.append))
    assert [progress.round for progress in shown] == list(range(1, 15))
    assert [progress.loss for progress in shown] == result.rounds["train_loss"].tolist()
    assert [progress.accuracy for progress in shown[1:]] == result.rounds["test_accuracy"].ffill()[1:].tolist()


@pytest.mark.slow
def test_interrupt_keeps_finished_rounds(tmp_path: Path) -> None:
    polls = count(1)

    def interrupt() -> bool:
        if next(polls) == 15:
            raise KeyboardInterrupt
        return False

    with pytest.raises(KeyboardInterrupt):
        run(tmp_path, stopped=interrupt)
    assert pd.read_csv(tmp_path / "rounds.csv")["round"].tolist() == list(range(14))


@pytest.mark.exhaustive
def test_killed_run_resumes_from_checkpoint_within_span(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    polls = count(1)

    def copy_as_if_killed() -> bool:
        round = next(polls)
        monkeypatch.setattr(record, "_MIN_CHECKPOINT_INTERVAL_S", 0.0 if round == 14 else np.inf)
        if round == 16:
            shutil.copytree(tmp_path / "a", tmp_path / "b", ignore=shutil.ignore_patterns("*.lock"))
        return False

    whole = run(tmp_path / "a", stopped=copy_as_if_killed, **CASES[1])
    resumed = run(tmp_path / "b", resume=True, **CASES[1])
    assert resumed.record.first_round == 14
    assert torch.equal(whole.vectors, resumed.vectors)
    assert_same_tables(tmp_path / "a", tmp_path / "b")
