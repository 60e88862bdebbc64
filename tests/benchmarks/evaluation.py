"""Measures what the default evaluation after every round costs, in CPU time per round of one step."""

import statistics
import tempfile
import time

import torch

import p2pfl

CASES = {
    "logistic, digits, 16 peers": {"data": "digits", "model": "logistic", "peers": 16, "rounds": 500},
    "logistic, MNIST, 500 peers": {"data": "mnist10k", "model": "logistic", "peers": 500, "rounds": 10},
    "quadratic, 16 peers": {"data": "quadratic", "peers": 16, "rounds": 500},
    "quadratic, 1,000 peers": {"data": "quadratic", "peers": 1000, "rounds": 50},
}
VARIANTS = {"default": {}, "no diagnostics": {"diagnostics": False}, "no evaluation": {"evaluate_every": 10**6}}


def cpu_seconds(settings: dict) -> float:
    with tempfile.TemporaryDirectory() as folder:
        start = time.process_time()
        p2pfl.simulate(settings, steps=1, workers=1, progress=False, out=folder)
        return time.process_time() - start


def round_ms(settings: dict) -> float:
    """Return the time of a round, without the set-up and the last round's measurements."""
    return 1000 * (cpu_seconds(settings) - cpu_seconds(settings | {"rounds": 1})) / (settings["rounds"] - 1)


if __name__ == "__main__":
    torch.set_num_threads(1)
    for name, case in CASES.items():
        cpu_seconds(case | {"rounds": 1})
        turns = [[round_ms(case | variant) for variant in VARIANTS.values()] for _ in range(5)]
        medians = map(statistics.median, zip(*turns, strict=True))
        print(f"{name}:", ", ".join(f"{label} {ms:.2f} ms" for label, ms in zip(VARIANTS, medians, strict=True)))
