"""Measures the peak memory of `simulate` on a lazy Dataset that is too large to copy into memory.

python tests/benchmarks/lazy_dataset.py [--gigabytes 8] [--model module|logistic]
"""

import argparse
import resource
import subprocess
import sys
import time

import torch
from torch import nn
from torch.utils.data import Dataset

import p2pfl

SHAPE = (3, 128, 128)
SAMPLE_BYTES = 4 * 3 * 128 * 128
TARGET_GB = 2


class Images(Dataset):
    """Images that are generated whenever they are read. The brightest channel is the class."""

    def __init__(self, count: int) -> None:
        self.count = count

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        image = torch.full(SHAPE, index % 7 / 70)
        image[index % 3] += 0.1
        return image, index % 3


def measure(model: str, gigabytes: float) -> None:
    """Train four peers for one epoch, and print the peak memory of this process plus that of its largest worker."""
    train, start = Images(round(gigabytes * 1e9 / SAMPLE_BYTES)), time.perf_counter()
    torch.manual_seed(0)
    module = nn.Sequential(nn.AvgPool2d(16), nn.Flatten(), nn.Linear(192, 3))
    settings = {"model": module, "lr": 0.1} if model == "module" else {"model": model, "lr": 0.001}
    run = p2pfl.simulate(train=train, test=Images(300), peers=4, rounds=1, **settings)
    peak = sum(resource.getrusage(who).ru_maxrss for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    peak_gb = peak / (1e9 if sys.platform == "darwin" else 1e9 / 1024)
    print(
        f"{model}: {gigabytes:g} GB in {len(train)} samples, peak memory {peak_gb:.2f} GB (target: under {TARGET_GB} "
        f"GB), accuracy {run.metrics['test_accuracy'].mean():.2f}, {time.perf_counter() - start:.0f} s"
    )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gigabytes", type=float, default=8, help="the size that the dataset would have in memory")
    parser.add_argument("--model", help="'module' or a built-in model (default: one of each, in separate processes)")
    options = parser.parse_args()
    if options.model:
        measure(options.model, options.gigabytes)
    else:
        for name in ("module", "logistic"):
            subprocess.run([sys.executable, *sys.argv, "--model", name], check=True)
