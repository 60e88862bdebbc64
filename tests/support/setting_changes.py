"""Lists a changed value for every setting, and the kind of run in which it takes effect."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

TABLE = {"data": "rows.csv", "target": "y", "model": "mlp:hidden=3", "peers": 5, "rounds": 3, "batch_size": 8}
LIVE_ONLY = ("min_peers", "healing", "classes")
WITHOUT_RESULT = ("device",)  # without a GPU, another value is refused or falls back to the CPU
ALL = ("matrix", "event", "alone")


@dataclass(frozen=True)
class Change:
    """A value other than the default.

    Attributes:
        needs: Further settings with which the value changes a run, if it changes none of the ordinary ones.
        dormant_in: The ordinary runs that stay the same without a warning, because the setting is in force but what
            it reacts to does not happen. Say what that is.
    """

    value: Any
    needs: dict[str, Any] = field(default_factory=dict)
    dormant_in: tuple[str, ...] = ()


PRIVATE = {"noise": 1.0, "dp_unit": "peer"}
COMPLETE = {"topology": "complete"}
LOSSY = {"loss_rate": 0.3, "min_deadline_s": 0.001}
STRAGGLERS = {"step_s": "lognormal:median=1,sigma=2"}

CHANGES = {
    "topology": Change("star"),
    "mixing": Change("lazy"),
    "algorithm": Change("d2"),
    "compressor": Change("quantize:bits=4"),
    "robust": Change("median", COMPLETE),
    "overlap": Change(True),
    "weighting": Change("examples"),
    "exact_average": Change(True, {"weighting": "examples", "split": "quantity", **COMPLETE}),
    "share": Change("*.bias"),
    "buffers": Change("local", {"model": "mine.py:normalized", "buffers": "mix"}),
    "prox": Change(0.5),
    "tune": Change(2),
    "personalize": Change(True),
    "rounds": Change(2),
    "stop_after": Change(1),
    "common_model": Change(True),
    "rollback": Change(True, {"lr": 300.0}, ALL),  # divergence
    "seed": Change(1),
    "data_seed": Change(1),
    "init_seed": Change(1),
    "topology_seed": Change(1, {"topology": "random-matching"}),
    "model": Change("logistic"),
    "epochs": Change(2),
    "steps": Change(1),
    "lr": Change(0.2),
    "optimizer": Change("adam"),
    "reset_optimizer": Change(True, {"optimizer": "adam"}),
    "max_grad_norm": Change(0.01),
    "lr_schedule": Change("cosine"),
    "loss": Change("cross-entropy:smoothing=.1"),
    "class_weight": Change("yes=3"),
    "batch_size": Change(4),
    "drop_last": Change(True, dormant_in=("alone",)),  # a round that reaches the end of an epoch
    "alpha": Change(5.0),
    "min_peers": Change(3),
    "classes": Change("no,yes,maybe"),
    "patience": Change(20.0, LOSSY, ("event",)),  # a late neighbor, as for the next three
    "min_deadline_s": Change(5.0, LOSSY, ("event",)),
    "max_wait_s": Change(0.5, STRAGGLERS, ("event",)),
    "wait_for_all": Change(True, STRAGGLERS, ("event",)),
    "healing": Change("average"),
    "secure": Change(True, COMPLETE),
    "recover": Change(True, {"secure": True, **COMPLETE, **LOSSY}),
    "epsilon": Change(5.0, {"dp_unit": "peer"}),
    "noise": Change(1.0, {"dp_unit": "peer"}),
    "delta": Change(1e-3, {"epsilon": 5.0, "dp_unit": "peer"}),
    "clip": Change(0.01, PRIVATE),
    "dp_unit": Change("peer", {"noise": 1.0}),
    "peers": Change(4),
    "data": Change("other.csv"),
    "target": Change("kind"),
    "task": Change("regression", {"target": "site"}),
    "missing": Change("mean", {"data": "gaps.csv", "missing": "drop"}, ALL),  # an empty cell
    "ignore": Change("a"),
    "group": Change("visit"),
    "time": Change("a"),
    "sheet": Change("2", {"data": "book.xlsx"}),
    "header_row": Change(12, {"data": "two_headers.csv", "header_row": 1}),
    "missing_code": Change("a=7", {"missing": "drop"}),
    "rename": Change("b=y,y=b"),
    "recode": Change("kind:u=v"),
    "factor": Change("a=-1"),
    "if_present": Change(True, {"ignore": "absent"}, ALL),  # an absent column
    "auto_encoding": Change(True, {"data": "gaps.csv", "missing": "mean"}, ALL),  # dates, codes or empty cells
    "encoding_version": Change(2, {"data": "gaps.csv", "missing": "mean"}, ALL),
    "reading_version": Change(4, {"data": "coded.csv"}, ALL),  # an outlying code
    "image_size": Change("4", {"data": "images", "target": ""}),
    "preparation": Change("columns.toml"),
    "fold": Change("1/3"),
    "validation": Change(0.2),
    "clients": Change("site"),
    "participation": Change(0.5),
    "fair_baselines": Change(False, {"references": ["pooled"], "steps": 2}, dormant_in=ALL),  # there is no baseline
    "split": Change("shards"),
    "samples": Change(10),
    "engine": Change("event"),
    "dtype": Change("float64"),
    "device": Change("cuda"),
    "mixed_precision": Change("bfloat16"),
    "workers": Change(2, dormant_in=("event",)),  # expensive diagnostics, which use that many threads
    "evaluate_every": Change(2),
    "diagnostics": Change(False),
    "test_samples": Change(5),
    "step_s": Change("0.5"),
    "latency": Change("0.5"),
    "bandwidth": Change("0.001"),
    "upload_limit": Change("0.001"),
    "download_limit": Change("0.001"),
    "network_file": Change("network.toml"),
    "server_limit": Change("0.001", {"algorithm": "fedavg"}),
    "duration_s": Change(0.5),
    "loss_rate": Change(0.5),
    "churn": Change("crash@0.03=1"),
    "attack": Change("sign-flip"),
    "attackers": Change(2.0, {"attack": "sign-flip"}),
    "metrics": Change("mine.py:norm"),
    "keep": Change("1"),
    "batched": Change(False),
}

_FUNCTIONS = """
from torch import nn


def normalized(shape, outputs):
    return nn.Sequential(nn.BatchNorm1d(shape[0]), nn.Linear(shape[0], outputs))


def norm(model):
    return float(next(model.parameters()).norm())
"""


def write_files(folder: Path) -> Path:
    """Write the files that the changes name, and return the folder."""
    import pandas as pd

    rng = np.random.default_rng(0)
    rows = pd.DataFrame({"a": rng.integers(0, 40, 123), "b": rng.normal(size=123).round(3)})
    rows = rows.assign(site=rng.integers(0, 5, 123), visit=rng.integers(0, 30, 123), kind=rng.choice([*"uvw"], 123))
    rows["y"] = np.where(rows["b"] + rng.normal(size=123) > 0, "yes", "no")
    rows.to_csv(folder / "rows.csv", index=False)
    rows[:100].to_csv(folder / "other.csv", index=False)
    rows.assign(b=rows["b"].mask(rows["a"] < 4)).to_csv(folder / "gaps.csv", index=False)
    rows.assign(b=rows["b"].mask(rows["a"] < 4, -999)).to_csv(folder / "coded.csv", index=False)
    with pd.ExcelWriter(folder / "book.xlsx") as book:
        rows.to_excel(book, sheet_name="first", index=False)
        rows[:100].to_excel(book, sheet_name="second", index=False)
    for index in range(30):
        (folder / "images" / "ab"[index % 2]).mkdir(parents=True, exist_ok=True)
        pixels = rng.integers(0, 255, (8, 8), dtype=np.uint8)
        Image.fromarray(pixels).save(folder / "images" / "ab"[index % 2] / f"{index}.png")
    texts = {
        "two_headers.csv": rows[:10].to_csv(index=False) + rows[10:].to_csv(index=False),
        "columns.toml": 'kind = "table"\ncolumns = [{ name = "a", factor = -1.0 }]\n',
        "network.toml": "latency_s = 0.5\n",
        "mine.py": _FUNCTIONS,
    }
    for name, text in texts.items():
        (folder / name).write_text(text, encoding="utf-8")
    return folder
