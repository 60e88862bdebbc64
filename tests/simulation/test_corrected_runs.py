"""Tests that a sweep repeats the runs that an earlier release computed wrongly, and only those."""

import json

import pandas as pd
import pytest
import torch

import p2pfl
from p2pfl.migrations.simulations import PacingFeatures
from tests.support.messages import mentions

TINY = {"data": "quadratic:dim=2", "peers": 4, "rounds": 1, "steps": 1}


def decayed(parameters, lr):
    return torch.optim.SGD(parameters, lr=lr, weight_decay=0.5)


def plain(parameters, lr):
    return torch.optim.SGD(parameters, lr=lr)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("settings", "fault", "rows"),
    [
        ({"prox": 0.5, "optimizer": "sgd:momentum=0.9"}, "prox", 1),
        ({"prox": 0.5, "algorithm": "momentum-tracking"}, "prox", 1),
        ({"algorithm": "fedavg", "compressor": "top-k"}, "fedavg", 1),
        ({"algorithm": "chebyshev", "buffers": "mix"}, "chebyshev", 1),
        ({"participation": 0.5, "noise": 2.0, "dp_unit": "peer"}, "epsilon", 1),
        ({"optimizer": decayed}, "weight decay", 2),
        ({"optimizer": plain}, "", 2),
        ({"prox": 0.5}, "", 2),
        ({"algorithm": "chebyshev"}, "", 2),
    ],
)
def test_wrong_run_of_an_earlier_release_is_repeated_once(settings, fault, rows, tmp_path):
    said = []

    def reused(seeds):
        steps = []
        grid = {"seed": seeds}
        frame = p2pfl.sweep(TINY | settings, grid, out=tmp_path, workers=1, progress=steps.append, say=said.append)
        assert frame["error"].dropna().tolist() == []
        return steps[-1].repeated

    reused([0, 1])
    for file in tmp_path.rglob("summary.json"):
        summary = json.loads(file.read_bytes())
        del summary["revision"]
        file.write_text(json.dumps(summary), encoding="utf-8")
    assert reused([0]) == (0 if fault else 1)
    assert len(pd.read_csv(tmp_path / "results.csv")) == rows
    if fault:
        assert any(mentions(text, "earlier release", fault) for text in said)
    assert reused([0, 1]) == (1 if fault else 2)
    assert reused([0, 1]) == 2


SLOW = {"common_model": True, "step_s": "lognormal:median=1,sigma=2", "rounds": 4, "steps": 5, "peers": 8}
UNEQUAL = {
    "common_model": True,
    "weighting": "examples",
    "data": "digits",
    "model": "logistic",
    "split": "dirichlet:alpha=1",
}


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("settings", "is_wrong"),
    [
        (SLOW, True),
        (SLOW | {"step_s": "0.01", "latency": "lognormal:median=1,sigma=2"}, True),
        (SLOW | {"step_s": "1"}, False),
        (SLOW | {"common_model": False}, False),
        (SLOW | {"patience": 2.0}, False),
        (UNEQUAL, True),
        (UNEQUAL | {"topology": "complete", "exact_average": True}, False),
        ({"common_model": True, "weighting": "examples"}, False),
        ({"prox": 0.5, "optimizer": "sgd:momentum=0.9"}, False),
    ],
)
def test_common_model_of_revision_1_is_repeated_only_if_it_has_changed(settings, is_wrong, tmp_path, monkeypatch):
    def is_reused():
        steps = []
        frame = p2pfl.sweep(TINY | settings, {"seed": [0]}, out=tmp_path, workers=1, progress=steps.append, say=print)
        assert frame["error"].dropna().tolist() == []
        return steps[-1].repeated == 1

    with monkeypatch.context() as release:
        release.setattr(
            "p2pfl.simulation.event.engine.PacingFeatures", lambda: PacingFeatures(waits_for_progress=False)
        )
        is_reused()
    (file,) = tmp_path.glob("*/summary.json")
    file.write_text(json.dumps(json.loads(file.read_bytes()) | {"revision": 1}), encoding="utf-8")
    assert [is_reused(), is_reused()] == [not is_wrong, True]
