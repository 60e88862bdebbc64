"""Compares the time of a small round with a NumPy loop that records nothing.

Peers on a ring fit a least-squares model. The arguments select cases by name, and the default is all of them.
"""

import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import numpy.typing as npt
from torch import nn

import p2pfl

LR = 0.01
SHORT_ROUNDS = 500
EVALUATE_EVERY = 250


@dataclass(frozen=True)
class Case:
    peers: int
    features: int
    long_rounds: int
    samples_per_peer: int = 200
    steps: int = 1
    batch_size: int = 2
    momentum: float = 0.0

    @cached_property
    def data(self) -> tuple[npt.NDArray[np.float64], npt.NDArray[np.float64]]:
        generator = np.random.default_rng(1)
        inputs = generator.normal(scale=self.features**-0.5, size=(self.peers * self.samples_per_peer, self.features))
        return inputs, inputs @ generator.normal(size=(self.features, 1))


CASES = {
    "few-peers": Case(peers=12, features=800, long_rounds=4500),
    "many-peers": Case(peers=100, features=100, long_rounds=2500, samples_per_peer=50, batch_size=1),
    "local-steps": Case(
        peers=300, features=50, long_rounds=1000, samples_per_peer=50, steps=5, batch_size=8, momentum=0.9
    ),
}


def run_numpy(case: Case, rounds: int) -> None:
    generator = np.random.default_rng(2)
    all_inputs, all_targets = case.data
    identity = np.eye(case.peers)
    weights = (identity + np.roll(identity, 1, axis=0) + np.roll(identity, -1, axis=0)) / 3
    starts = case.samples_per_peer * np.arange(case.peers).reshape(-1, 1)
    models, velocities = np.zeros((2, case.peers, case.features))
    for _ in range(rounds):
        for _ in range(case.steps):
            batches = starts + generator.integers(case.samples_per_peer, size=(case.peers, case.batch_size))
            inputs = all_inputs[batches]
            residuals = inputs @ models[:, :, np.newaxis] - all_targets[batches]
            updates = 2 * (residuals * inputs).mean(axis=1)
            if case.momentum:
                updates = velocities = case.momentum * velocities + updates
            models -= LR * updates
        models = weights @ models


def run_p2pfl(case: Case, rounds: int) -> None:
    inputs, targets = case.data
    with tempfile.TemporaryDirectory() as folder:
        p2pfl.simulate(
            model=nn.Linear(case.features, 1, bias=False),
            train=(inputs, targets),
            test=(inputs[:20], targets[:20]),
            peers=case.peers,
            topology="ring",
            steps=case.steps,
            batch_size=case.batch_size,
            lr=LR,
            optimizer=f"sgd:momentum={case.momentum}",
            rounds=rounds,
            evaluate_every=EVALUATE_EVERY,
            out=folder,
        )


def round_ms(run: Callable[[Case, int], None], case: Case) -> float:
    """Return the time of one round, without the set-up that a short run has too."""
    seconds = []
    for rounds in (SHORT_ROUNDS, case.long_rounds):
        start = time.perf_counter()
        run(case, rounds)
        seconds.append(time.perf_counter() - start)
    return 1000 * (seconds[1] - seconds[0]) / (case.long_rounds - SHORT_ROUNDS)


if __name__ == "__main__":
    for name in sys.argv[1:] or CASES:
        case = CASES[name]
        run_p2pfl(case, SHORT_ROUNDS)
        samples = [(round_ms(run_p2pfl, case), round_ms(run_numpy, case)) for _ in range(3)]
        ours, plain = map(statistics.median, zip(*samples, strict=True))
        print(f"{name}: p2pfl {ours:.2f} ms per round, NumPy {plain:.3f} ms, ratio {ours / plain:.1f}", flush=True)
