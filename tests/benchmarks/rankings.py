"""Checks the leaders that `p2pfl analyze` names against an evaluation of the saved models in plain PyTorch and NumPy.

python -m tests.benchmarks.rankings [FIRST LAST]

Each number from FIRST to LAST - 1 draws one tiny sweep. A leader is *clear* if its peers' models beat those of every
other group with every seed. It *contradicts* the evaluation if another group's mean is at least as good.
"""

import sys
import tempfile
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional

import p2pfl
from p2pfl import plots
from p2pfl.analysis.report.lead import Lead

PEERS, FEATURES, CLASSES, SEEDS = 6, 6, 3, [0, 1, 2, 3]
PROBLEMS = ("logistic", "mlp", "quadratic", "linear regression", "mlp regression")
GRIDS = (
    {"topology": ["ring", "star", "complete"]},
    {"algorithm": ["gossip", "gradient-tracking", "alone"]},
    {"lr": [0.01, 0.1, 0.3]},
    {"steps": [1, 8]},
    {"compressor": ["none", "top-k:fraction=.2"]},
    {"topology": ["ring", "complete"], "lr": [0.03, 0.2]},
    {"engine": ["matrix", "event"]},  # the same models, up to rounding
)
ROUNDING = 1e-6  # relative to the score

Weights = dict[str, torch.Tensor]


@dataclass(frozen=True)
class Problem:
    """The settings of a problem, and a function that scores one model such that higher is better."""

    settings: dict[str, Any]
    score: Callable[[Weights], float]


def draw_quadratic(rng: np.random.Generator, folder: Path) -> Problem:
    roots = rng.normal(size=(PEERS, FEATURES, FEATURES)) / np.sqrt(FEATURES)
    hessians, offsets = roots @ roots.mT / 2 + 0.2 * np.eye(FEATURES), rng.normal(size=(PEERS, FEATURES))
    np.savez(folder / "functions.npz", A=hessians, b=offsets)
    hessian = hessians.mean(axis=0)
    optimum = np.linalg.solve(hessian, offsets.mean(axis=0))

    def score(weights: Weights) -> float:
        (tensor,) = weights.values()
        error = tensor.double().numpy().ravel() - optimum
        return -float(error @ hessian @ error) / 2

    return Problem({"data": f"quadratic:file={folder / 'functions.npz'},noise=.5", "peers": PEERS}, score)


def draw_supervised(rng: np.random.Generator, kind: str, has_test_set: bool) -> Problem:
    """Draw clients of unequal size. Each has a narrow range of targets, so its local loss is misleading."""
    is_regression = kind.endswith("regression")
    outputs = 1 if is_regression else CLASSES
    inputs = torch.from_numpy(rng.normal(size=(600, FEATURES))).float()
    signal = inputs @ torch.from_numpy(rng.normal(size=(FEATURES, outputs))).float() / 2
    signal += 0.3 * torch.from_numpy(rng.normal(size=signal.shape)).float()
    targets = signal if is_regression else signal.argmax(dim=1)
    order = torch.argsort(targets[:300].ravel(), stable=True)
    cuts = (np.arange(1, PEERS) * 50 + rng.integers(-15, 15, PEERS - 1)).tolist()
    clients = [(inputs[rows], targets[rows]) for rows in order.tensor_split(cuts)]
    test = inputs[300:], targets[300:]
    loss = functional.mse_loss if is_regression else functional.cross_entropy

    def build() -> nn.Module:
        if kind.startswith("mlp"):
            return nn.Sequential(nn.Linear(FEATURES, 12), nn.Tanh(), nn.Linear(12, outputs))
        return nn.Linear(FEATURES, outputs)

    @torch.no_grad()
    def score(weights: Weights) -> float:
        model = build()
        model.load_state_dict(weights)
        if not has_test_set:
            return -float(np.mean([float(loss(model(x), y)) for x, y in clients]))
        if is_regression:
            return -float(loss(model(test[0]), test[1]))
        return float((model(test[0]).argmax(dim=1) == test[1]).double().mean())

    return Problem({"model": build, "clients": clients, **({"test": test} if has_test_set else {})}, score)


def score_saved_models(problem: Problem, settings: dict[str, Any], folder: Path) -> float:
    """Repeat a run to save its peers' models, which a sweep does not keep, and return their mean score."""
    p2pfl.simulate(**settings, out=folder, progress=False)
    files = [folder / "models" / f"{peer}.safetensors" for peer in range(PEERS)]
    return float(np.mean([problem.score(load_file(file)) for file in files]))


def check_sweep(number: int, folder: Path) -> Counter[str]:
    """Run one sweep, print a line for each of its panels, and count the outcomes."""
    rng = np.random.default_rng(number)
    kind, grid = PROBLEMS[number % len(PROBLEMS)], GRIDS[number % len(GRIDS)]
    has_test_set = number // len(PROBLEMS) % 2 == 0
    problem = draw_quadratic(rng, folder) if kind == "quadratic" else draw_supervised(rng, kind, has_test_set)
    settings = {"topology": "ring", "rounds": int(rng.integers(8, 25)), "steps": 3, "lr": 0.1, "batch_size": 8}
    settings = {name: value for name, value in settings.items() if name not in grid} | problem.settings
    runs = p2pfl.sweep(settings, grid | {"seed": SEEDS}, out=folder / "sweep", workers=1)
    assert runs["error"].isna().all(), runs["error"].dropna().tolist()
    rows = runs[[*grid, "seed"]].to_dict("records")
    runs["score"] = [score_saved_models(problem, settings | row, folder / str(i)) for i, row in enumerate(rows)]
    overview = plots.compare(folder / "sweep")
    study, counts = overview.study, Counter[str]()
    leads = {lead.group.within: lead for lead in overview.leads}
    for within in study.blocks:
        panel = runs[(runs[list(study.within)] == list(within)).all(axis=1)]
        scores = panel.pivot_table(index="seed", columns=study.compared, values="score").rename(columns=str)
        outcomes = judge(scores, leads.get(within), overview.answer[-1])
        print(f"{number:3} {kind:18} {study.ranking_metric:16} {study.compared:14} {', '.join(outcomes[1:])}")
        counts.update(outcomes)
    return counts


def judge(scores: pd.DataFrame, lead: Lead | None, headline: str) -> list[str]:
    """Return what holds for the lead in one panel, given the independent scores with shape [seeds, groups]."""
    best = scores.mean().idxmax()
    margins = scores.drop(columns=best).rsub(scores[best], axis=0)
    rounding = ROUNDING * abs(scores[best].mean())
    is_named = lead is not None and not lead.ties and lead.group.label == best and best in headline
    outcomes = ["panels"]
    if (margins > rounding).all(axis=None):
        outcomes += ["clear", "clear and named" if is_named else "CLEAR BUT NOT NAMED"]
    if lead is not None and lead.is_significant:
        is_confirmed = is_named and (margins.mean() > rounding).all()
        outcomes += ["significant", "confirmed" if is_confirmed else "CONTRADICTED"]
    if lead is not None and lead.ties:
        outcomes.append("tie")
    return outcomes


def main(first: int = 0, last: int = 30) -> None:
    torch.set_num_threads(1)
    counts = Counter[str]()
    for number in range(first, last):
        with tempfile.TemporaryDirectory() as folder:
            counts += check_sweep(number, Path(folder))
    print(f"{last - first} sweeps: {', '.join(f'{count} {name}' for name, count in counts.items())}")
    sys.exit(1 if any(name.isupper() for name in counts) else 0)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
