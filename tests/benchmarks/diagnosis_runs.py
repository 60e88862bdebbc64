"""Draws varied simulations from a seed, for the benchmark of the diagnosis."""

import math
import random
from pathlib import Path

import pandas as pd
from sklearn import datasets

_TABLES = {
    "cancer": lambda: datasets.load_breast_cancer(return_X_y=True),
    "diabetes": lambda: datasets.load_diabetes(return_X_y=True),
    "friedman": lambda: datasets.make_friedman1(2000, noise=1.0, random_state=0),
    "noisy": lambda: datasets.make_classification(1500, 30, n_informative=8, n_classes=3, flip_y=0.15, random_state=0),
}
_TOPOLOGIES = ("ring", "ring", "star", "complete", "complete", "exponential", "random-matching")
_REGRESSIONS = ("diabetes", "friedman")
_DATA = ("digits", "digits", "digits", "mnist10k", "mnist10k", "quadratic", *_TABLES)


def write_tables(folder: Path) -> None:
    for name, load in _TABLES.items():
        inputs, targets = load()
        table = pd.DataFrame(inputs).add_prefix("x")
        table["y"] = targets if name in _REGRESSIONS else [f"class {target}" for target in targets]
        table.to_csv(folder / f"{name}.csv", index=False)


def draw(seed: int, folder: Path) -> dict:
    """Return the settings of a run that takes a few seconds. `folder` has the files of `write_tables`."""
    rng = random.Random(seed)
    data = rng.choice(_DATA)
    settings = {"seed": seed, "workers": 1, "peers": rng.choice((3, 4, 6, 9, 16))}
    settings["topology"] = rng.choice(_TOPOLOGIES)
    settings["rounds"] = rng.choice((4, 10, 15, 25, 40, 60, 80, 100, 150))
    settings["steps"] = rng.choice((1, 5, 10, 20, 30))
    settings |= _draw_task(rng, data, folder)
    settings |= _draw_optimizer(rng)
    settings |= _draw_feature(rng, data)
    step_budget = 2500 if data == "mnist10k" else 10_000  # over all peers
    settings["rounds"] = max(3, min(settings["rounds"], step_budget // (settings["peers"] * settings["steps"])))
    return settings


def _draw_task(rng: random.Random, data: str, folder: Path) -> dict:
    if data == "quadratic":
        return {"data": f"quadratic:condition={rng.choice((2, 20))},noise={rng.choice((0, 1))}"}
    task = {"data": data, "model": rng.choice(("logistic", "mlp:hidden=32", "mlp:hidden=64-32")), "diagnostics": False}
    if data in _TABLES:
        task |= {"data": str(folder / f"{data}.csv"), "target": "y"}
    if data not in _REGRESSIONS:
        task["alpha"] = rng.choice((0, 0, 1, 0.3, 0.3 if data in _TABLES else 0.1))
    return task


def _draw_optimizer(rng: random.Random) -> dict:
    optimizer, usual_lr = rng.choice((("sgd", 0.1), ("sgd", 0.1), ("sgd:momentum=0.9", 0.03), ("adam", 0.005)))
    is_far_off = rng.random() < 0.25
    exponent = rng.choice((-3, -2, 1.5, 2.5)) if is_far_off else rng.uniform(-0.4, 0.8)
    schedule = rng.choice(("constant",) * 6 + ("cosine", "inverse-sqrt"))
    return {"optimizer": optimizer, "lr": float(f"{usual_lr * math.pow(10, exponent):.1g}"), "lr_schedule": schedule}


def _draw_feature(rng: random.Random, data: str) -> dict:
    features = [
        {"evaluate_every": 3},
        {"compressor": "quantize:bits=8"},
        {"participation": 0.5},
        {"common_model": True},
        {"bandwidth": rng.choice(("0.02", "0.2")), "peers": 4},
        {"loss_rate": 0.2, "peers": 4},
    ]
    if data != "quadratic":
        features += [{"stop_after": 10}, {"batch_size": 4}]
    return rng.choice(features) if rng.random() < 0.4 else {}
