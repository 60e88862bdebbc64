"""Measures the designed topology against `complete` and `random-regular`, and the time that designing it takes.

python -m tests.benchmarks.designed_topology FOLDER
"""

import sys
import time

import numpy as np

import p2pfl
from p2pfl.analysis.loading.find import find_runs
from p2pfl.analysis.statistics import paired
from p2pfl.analysis.study import study
from p2pfl.schedules import stl_fw

DESIGNED = "stl-fw:k=10"
SETTINGS = {"data": "mnist10k", "model": "mlp:hidden=32", "peers": 100, "validation": 0.1}
BUDGETS = {"epoch": {"rounds": 100}, "step": {"rounds": 300, "steps": 1}}  # an epoch has three steps
GRID = {"topology": [DESIGNED, "complete", "random-regular:k=10"], "lr": [0.2, 0.4, 0.8, 1.6], "seed": [*range(5)]}


def two_classes(labels, peers, seed):
    """Give every peer exactly two classes, and divide each class equally among its peers."""
    rng, classes = np.random.default_rng(seed), labels.max() + 1
    first = second = np.arange(peers) % classes
    while (first == second).any():
        clash = np.flatnonzero(first == second)[0]
        second, other = second.copy(), rng.integers(peers)
        second[[clash, other]] = second[[other, clash]]
    parts = [[] for _ in range(peers)]
    for label in range(classes):
        holders = np.flatnonzero((first == label) | (second == label))
        for holder, rows in zip(
            holders, np.array_split(rng.permutation(np.flatnonzero(labels == label)), len(holders)), strict=True
        ):
            parts[holder] += rows.tolist()
    return parts


def main(folder):
    labels = np.arange(100_000) % 10
    counts = [np.bincount(labels[part], minlength=10) for part in two_classes(labels, 1000, 0)]
    start = time.perf_counter()
    stl_fw(counts, k=10)
    print(f"designing a graph for 1,000 peers: {time.perf_counter() - start:.1f} s", flush=True)
    for name, budget in BUDGETS.items():
        compare(f"{folder}/{name}", SETTINGS | budget)


def compare(folder, settings):
    print(settings, flush=True)
    p2pfl.sweep(settings, GRID, clients=two_classes, evaluate_every=settings["rounds"], out=folder)
    groups = {group.label: group for group in study(find_runs([folder]), best="lr").groups}
    for label, group in groups.items():
        accuracies = group.ended_with("accuracy")
        print(f"{label}: {np.mean([*accuracies.values()]):.2%} at lr {group.at}")
        if label != DESIGNED:
            print(f"  {DESIGNED} minus {label}: {paired(groups[DESIGNED].ended_with('accuracy'), accuracies)}")


if __name__ == "__main__":
    main(sys.argv[1])
