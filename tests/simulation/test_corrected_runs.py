"""Tests that a sweep repeats the runs that an earlier release computed wrongly, and only those."""

import json

import pandas as pd
import pytest
import torch

import p2pfl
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
    for file in tmp_path.glob("*/summary.json"):
        summary = json.loads(file.read_bytes())
        del summary["revision"]
        file.write_text(json.dumps(summary), encoding="utf-8")
    assert reused([0]) == (0 if fault else 1)
    assert len(pd.read_csv(tmp_path / "results.csv")) == rows
    if fault:
        assert any(mentions(text, "earlier release", fault) for text in said)
    assert reused([0, 1]) == (1 if fault else 2)
    assert reused([0, 1]) == 2
