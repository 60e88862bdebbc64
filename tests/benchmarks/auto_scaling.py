"""Measures how the time and memory of `auto` grow with the rows, and what version 2 of its encoding costs without text.

python tests/benchmarks/auto_scaling.py [--rows 50000] [--rounds 5]
"""

import argparse
import logging
import multiprocessing
import resource
import tempfile
import time
import warnings
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import numpy as np
import pandas as pd

import p2pfl


def write_table(file: Path, rows: int, *, has_text: bool) -> None:
    """Write ten numbers, a category and a skewed price, and optionally a text of twelve words."""
    random = np.random.default_rng(0)
    table = pd.DataFrame(random.normal(size=(rows, 10)).round(3)).add_prefix("x")
    table["region"] = random.choice(list("abcdef"), rows)
    table["price"] = np.exp(5 + table["x0"] / 2 + random.normal(0, 0.3, rows)).round(2)
    if has_text:
        table["review"] = [" ".join(f"w{word}" for word in row) for row in random.zipf(1.3, (rows, 12)) % 20_000]
    table.to_csv(file, index=False)


def train(file: Path, rounds: int, version: int) -> tuple[float, float]:
    """Return the seconds and the peak megabytes of a run."""
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")
    simulate, start_s = p2pfl.simulate, time.process_time()
    simulate(data=str(file), target="price", model="auto", peers=3, rounds=rounds, encoding_version=version, workers=1)
    return time.process_time() - start_s, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=50_000)
    parser.add_argument("--rounds", type=int, default=5)
    given = parser.parse_args()
    comparisons = {
        "with text, ten times the rows": [(given.rows, True, 2), (10 * given.rows, True, 2)],
        "without text, version 2 over version 1": [(given.rows, False, 1), (given.rows, False, 2)],
    }
    pool = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), max_tasks_per_child=1)
    with tempfile.TemporaryDirectory() as folder, pool:
        for title, cases in comparisons.items():
            results = []
            for rows, has_text, version in cases:
                pool.submit(write_table, file := Path(folder, "rows.csv"), rows, has_text=has_text).result()
                results.append(pool.submit(train, file, given.rounds, version).result())
            (first_s, first_mb), (second_s, second_mb) = results
            print(
                f"{title}: {second_s / first_s:.2f} times the CPU time ({first_s:.0f} s, {second_s:.0f} s), "
                f"{second_mb / first_mb:.2f} times the memory ({first_mb:.0f} MB, {second_mb:.0f} MB)",
                flush=True,
            )


if __name__ == "__main__":
    main()
