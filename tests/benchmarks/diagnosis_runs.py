"""Draws varied simulations from a seed, for the benchmark of the diagnosis."""

import itertools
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
_REGRESSIONS = ("diabetes", "friedman")
_CLASSIFICATIONS = ("digits", "digits", "digits", "cancer", "noisy")
_DATA = (*_CLASSIFICATIONS, *_REGRESSIONS, "quadratic")
_TOPOLOGIES = ("ring", "ring", "star", "complete", "complete", "exponential", "random-matching")
_ATTACKS = ("gaussian", "gaussian", "sign-flip", "scaled-reverse", "alie", "inner-product", "dissensus", "label-flip")
_KINDS = (*("ordinary",) * 3, "schedule", "schedule", "noise floor", "noise floor", "odd graph", "attack", "privacy")
_MAX_STEPS = 8000  # of all peers together


def write_tables(folder: Path) -> None:
    for name, load in _TABLES.items():
        inputs, targets = load()
        table = pd.DataFrame(inputs).add_prefix("x")
        table["y"] = targets if name in _REGRESSIONS else [f"class {target}" for target in targets]
        table.to_csv(folder / f"{name}.csv", index=False)


def kind_of(seed: int) -> str:
    """Return what is special about a run. Any ten consecutive seeds have the same kinds."""
    return _KINDS[seed % len(_KINDS)]


def draw(seed: int, folder: Path) -> dict:
    """Return the settings of a run that takes about a second. `folder` has the files of `write_tables`."""
    rng, kind = random.Random(seed), kind_of(seed)
    data = rng.choice(
        {"noise floor": ("quadratic",), "attack": _CLASSIFICATIONS, "privacy": _DATA[:-1]}.get(kind, _DATA)
    )
    settings = {"seed": seed, "workers": 1, "peers": rng.choice((3, 4, 6, 9, 16)), "topology": rng.choice(_TOPOLOGIES)}
    settings["rounds"] = rng.choice((4, 10, 15, 25, 40, 60, 80, 100, 150))
    settings["steps"] = rng.choice((1, 5, 10, 20))
    settings |= _draw_task(rng, data, folder) | _draw_optimizer(rng, data)
    match kind:
        case "ordinary" if data != "quadratic":
            settings |= _draw_feature(rng)
        case "schedule":
            settings |= _draw_schedule(rng)
        case "noise floor":
            settings |= _draw_noise_floor(rng, settings["data"])
        case "odd graph":
            settings |= _draw_odd_graph(rng)
        case "attack":
            settings |= _draw_attack(rng)
        case "privacy":
            settings |= _draw_privacy(rng)
    settings["steps"] = max(1, min(settings["steps"], _MAX_STEPS // (settings["peers"] * settings["rounds"])))
    return settings


def _draw_task(rng: random.Random, data: str, folder: Path) -> dict:
    if data == "quadratic":
        options = f"condition={rng.choice((1, 1, 5, 20))},heterogeneity={rng.choice((0.3, 1, 1))}"
        return {"data": f"quadratic:{options},noise={rng.choice((0, 1))}", "batch_size": rng.choice((4, 25))}
    task = {"data": data, "model": rng.choice(("logistic", "mlp:hidden=32", "mlp:hidden=32-16")), "diagnostics": False}
    if data in _TABLES:
        task |= {"data": str(folder / f"{data}.csv"), "target": "y"}
    if data not in _REGRESSIONS:
        task["alpha"] = rng.choice((0, 0, 1, 0.3, 0.3 if data in _TABLES else 0.1))
    return task


def _draw_optimizer(rng: random.Random, data: str) -> dict:
    optimizers = (("sgd", 0.1), ("sgd", 0.1), ("sgd:momentum=0.9", 0.03), ("adam", 0.005))
    optimizer, usual_lr = rng.choice(optimizers[:-1] if data == "quadratic" else optimizers)
    is_far_off = rng.random() < 0.2
    exponent = rng.choice((-4, -3, -2, 1.5, 2.5)) if is_far_off else rng.uniform(-0.4, 0.8)
    return {"optimizer": optimizer, "lr": float(f"{usual_lr * 10**exponent:.1g}")}


def _draw_feature(rng: random.Random) -> dict:
    features = [
        {"evaluate_every": 3},
        {"compressor": "quantize:bits=8"},
        {"participation": 0.5},
        {"common_model": True},
        {"bandwidth": rng.choice(("0.02", "0.2")), "peers": 4, "rounds": 15},
        {"loss_rate": 0.2, "peers": 4, "rounds": 25},
        {"stop_after": 10},
        {"batch_size": 4},
    ]
    return rng.choice(features) if rng.random() < 0.5 else {}


def _draw_schedule(rng: random.Random) -> dict:
    rounds = rng.choice((25, 40, 60, 100, 120))
    schedules = (
        "steps",
        f"steps:every={rounds // 4}",
        f"steps:every={rounds // 3},factor=0.5",
        f"steps:every={round(rounds * rng.choice((0.7, 1.0, 1.3)))}",
        "cosine",
        "cosine:warmup=5",
        "inverse-sqrt",
        f"inverse:after={rng.choice((1, 10))}",
    )
    return {"rounds": rounds, "lr_schedule": rng.choice(schedules)}


def _draw_noise_floor(rng: random.Random, data: str) -> dict:
    return {
        "data": data.replace("noise=0", "noise=2"),
        "optimizer": "sgd",
        "lr": rng.choice((0.02, 0.05, 0.1, 0.1, 0.3)),
        "batch_size": rng.choice((1, 1, 4)),
        "steps": rng.choice((1, 1, 2, 5)),
        "rounds": rng.choice((40, 100, 200, 300)),
    }


def _draw_odd_graph(rng: random.Random) -> dict:
    peers = rng.choice((6, 8, 12))
    groups = (range(peers // 2), range(peers // 2, peers))
    cliques = "/".join(f"{a}-{b}" for group in groups for a, b in itertools.combinations(group, 2))
    pairs = "/".join(f"{peer}-{peer + 1}" for peer in range(0, peers, 2))
    directed_ring = "/".join(f"{peer}-{(peer + 1) % peers}" for peer in range(peers)) + ",directed=true"
    by_edges = [f"graph:edges={edges}" for edges in (cliques, pairs, directed_ring)]
    return {"peers": peers, "topology": rng.choice((*by_edges, "chain", "barbell", "tree", "one-peer-exponential"))}


def _draw_attack(rng: random.Random) -> dict:
    robust = rng.choice(("mean", "mean", "mean", "trimmed-mean"))
    topology = rng.choice(("complete", "random-regular:k=4", "ring" if robust == "mean" else "complete"))
    settings = {"attack": rng.choice(_ATTACKS), "robust": robust, "topology": topology, "peers": rng.choice((6, 10))}
    return settings | {"rounds": rng.choice((15, 25, 40, 60, 100))}


def _draw_privacy(rng: random.Random) -> dict:
    settings = {"noise": rng.choice((0.7, 1.0, 2.0, 5.0)), "batch_size": rng.choice((16, 32)), "alpha": 0}
    return settings | {"peers": rng.choice((3, 4)), "steps": rng.choice((1, 3)), "rounds": rng.choice((15, 40, 60))}
