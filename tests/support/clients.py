"""Data whose rows carry their own number, so that a test can tell which rows a simulated peer has trained on."""

from pathlib import Path

import numpy as np
import torch

ROWS = 60
PARTS = {"north": [*range(10)], "east": [*range(10, 50, 2)], "south": [*range(11, 50, 2), 55]}
TESTS = {"north": [50, 51], "east": [52, 53, 54], "south": [56]}
X, Y = torch.eye(ROWS), torch.arange(ROWS) % 3
SITES = {"ashby": 40, "brill": 30, "corfe": 120, "dent": 30}


def trained_rows(run):
    """Return the rows that have changed each peer's linear model. Row i of `X` changes only column i of the weights."""
    start = run.problem.build().weight
    return {name: (run.model(name).weight != start).any(0).nonzero()[:, 0].tolist() for name in run.peers}


def site_rows(site, noise=False):
    """Return the rows of a site as (a, b, outcome). With `noise`, only the site says anything about the outcome."""
    rng = np.random.default_rng(SITES[site] + len(site) + ord(site[0]))
    values = rng.normal(size=(SITES[site], 2)).round(3)
    outcomes = [site < "c" if noise else a > 0 for a in values[:, 0]]
    return [(a, b, "yes" if outcome else "no") for (a, b), outcome in zip(values.tolist(), outcomes, strict=True)]


def write_sites_table(path: Path, noise=False) -> str:
    lines = [f"{site},{a},{b},{outcome}" for site in SITES for a, b, outcome in site_rows(site, noise)]
    path.write_text("\n".join(["site,a,b,outcome", *lines]))
    return str(path)


def write_site_files(folder: Path, noise=False) -> Path:
    folder.mkdir()
    for site in SITES:
        rows = [f"{a},{b},{outcome}" for a, b, outcome in site_rows(site, noise)]
        (folder / f"{site}.csv").write_text("\n".join(["a,b,outcome", *rows]))
    return folder
