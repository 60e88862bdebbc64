"""Checks the diagnosis of `p2pfl analyze` by continuing each run, and by running the command that it suggests.

    python -m tests.benchmarks.diagnosis 1000 1100

Seeds below 1000 were used to choose the thresholds. The judge shares no code with the diagnosis.
"""

import argparse
import contextlib
import io
import json
import math
import shlex
import tempfile
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pandas as pd
from typer.testing import CliRunner

import p2pfl
from p2pfl.cli.app import app
from tests.benchmarks.diagnosis_runs import draw, write_tables

ACCURACY_STEP = 0.01
LOSS_STEP = 0.05


@dataclass
class Run:
    """The files of a simulation."""

    folder: Path

    def __post_init__(self):
        self.summary = json.loads((self.folder / "summary.json").read_text())
        self.table = pd.read_csv(self.folder / "rounds.csv")
        self.has_failed = bool(self.summary["error"])
        self.keeps_best = bool((self.summary["best"] or {}).get("final"))
        self.is_quadratic = self.summary["data"].startswith("quadratic")
        self.losses = self.table["suboptimality" if self.is_quadratic else "test_loss"].dropna()
        self.accuracies = self.table["test_accuracy"].dropna()

    def saved(self, name: str) -> float:
        """Return a score of the saved models, or NaN."""
        if name == "excess loss":
            return self.summary["mean_model"]["suboptimality"]
        if name == "training loss":
            return level(self.table["train_loss"].dropna())
        return (self.summary[name.removeprefix("test ")] or {"mean": math.nan})["mean"]


def level(values: pd.Series) -> float:
    return values.iloc[-max(1, round(len(values) / 5)) :].mean()


def later_levels(values: pd.Series, rounds: int) -> np.ndarray:
    """Return the means of four consecutive parts of the values after a number of rounds."""
    later = values[values.index >= rounds].to_numpy()
    return np.array([part.mean() for part in np.array_split(later, min(4, len(later)))] if len(later) else [math.nan])


def true_states(run: Run, longer: Run, least_gain: float) -> set[str]:
    """Return the states that a run three times as long confirms. Gains are counted in points or in 5 % of the loss."""
    if run.has_failed:
        return {"diverged"}
    if longer.has_failed or level(longer.table["train_loss"]) > 2 * longer.table["train_loss"].iloc[0]:
        return {"diverged"}
    rounds = run.summary["rounds"]
    loss_step = LOSS_STEP * max(level(run.losses), 0.02 * run.losses.iloc[0])
    if run.keeps_best:
        accuracy_gain = (longer.saved("accuracy") - run.saved("accuracy")) / ACCURACY_STEP
        loss_gain = (run.saved("loss") - longer.saved("loss")) / loss_step
    else:
        accuracy_gain = (later_levels(longer.accuracies, rounds).max() - level(run.accuracies)) / ACCURACY_STEP
        loss_gain = (level(run.losses) - later_levels(longer.losses, rounds).min()) / loss_step
    gain = np.nanmax([accuracy_gain, loss_gain])
    scores = run.accuracies / ACCURACY_STEP if len(run.accuracies) else -run.losses / loss_step
    was_better = scores.rolling(max(1, round(len(scores) / 5))).mean().max() - level(scores) > 2 and not run.keeps_best
    has_learned = beats_constant_prediction(longer)
    states = set()
    if gain >= least_gain:
        states.add("still improving")
    if not has_learned:
        states.add("not learning")
    if gain < 1 and has_learned and not was_better:
        states.add("converged")
    fits_more = level(longer.table["train_loss"]) < level(run.table["train_loss"])
    has_worse_loss = level(longer.losses) > max(level(run.losses), (1 + LOSS_STEP) * run.losses.min())
    if fits_more and has_worse_loss and not accuracy_gain >= 1:
        states.add("overfitting")
    return states


def beats_constant_prediction(run: Run) -> bool:
    if run.is_quadratic:
        return True
    counts = pd.read_csv(run.folder / "partition.csv").groupby("label")["count"].sum()
    if not len(run.accuracies):
        return run.saved("loss") < (1 - LOSS_STEP) * run.summary["trivial_loss"]
    fractions = counts[counts > 0] / counts.sum()
    entropy = -(fractions * np.log(fractions)).sum()
    return run.saved("accuracy") > run.summary["trivial"] + 0.03 or run.saved("loss") < (1 - LOSS_STEP) * entropy


def simulate(settings: dict, folder: Path) -> Run:
    if not (folder / "summary.json").exists():
        with contextlib.suppress(p2pfl.errors.TrainingError):
            p2pfl.simulate(settings, out=folder, save_models=False, say=lambda text: None)
    return Run(folder)


def promised_gain(run: Run, limit, folder: Path) -> float | None:
    """Run the suggested command, and return its gain in points or in 5 % of a loss or time. None means no run."""
    if not (folder / "summary.json").exists():
        with contextlib.redirect_stderr(io.StringIO()):
            CliRunner().invoke(app, [*shlex.split(limit.command)[1:], "--out", str(folder)])
    if not (folder / "summary.json").exists():
        return None
    changed = Run(folder)
    if changed.has_failed or "stay finite" in limit.expectation:
        return -math.inf if changed.has_failed else math.inf
    if limit.promise == "time":
        return (1 - changed.summary["simulated_s"] / run.summary["simulated_s"]) / LOSS_STEP
    names = ("test accuracy", "test loss", "training loss", "excess loss")
    name = next(name for name in names if name in limit.expectation)
    if name == "test accuracy":
        return (changed.saved(name) - run.saved(name)) / ACCURACY_STEP
    return (1 - changed.saved(name) / run.saved(name)) / LOSS_STEP


def check(seed: int, folder: Path) -> dict:
    settings = draw(seed, folder)
    run = simulate(settings, folder / f"{seed}-short")
    longer_settings = settings | {"rounds": 3 * max(1, run.summary["rounds"])}
    if "stop_after" in settings:
        longer_settings["stop_after"] = longer_settings["rounds"]
    longer = run if run.has_failed else simulate(longer_settings, folder / f"{seed}-long")
    diagnosis = p2pfl.diagnose(p2pfl.load_run(run.folder))
    row = {"seed": seed, "state": diagnosis.state, "limit": None, "gain": None}
    row["right"] = diagnosis.state in true_states(run, longer, least_gain=0.5)
    row["strictly right"] = diagnosis.state in true_states(run, longer, least_gain=1.0)
    row["would improve"] = "still improving" in true_states(run, longer, least_gain=0.5)
    if (limit := diagnosis.limit) is not None:
        change = "-".join(f"{name}={value}" for name, value in limit.settings.items())
        row["limit"] = f"{limit.cause} ({', '.join(limit.settings)})"
        row["gain"] = promised_gain(run, limit, folder / f"{seed}-{change.replace(':', '-')}")
    return row


def report(rows: pd.DataFrame) -> None:
    print(rows.groupby("state")[["right", "strictly right"]].agg(["sum", "count"]))
    print(f"\n{rows['right'].sum()} of {len(rows)} states are right, and {rows['strictly right'].sum()} strictly.")
    print(f"Always answering 'still improving' would be right {rows['would improve'].sum()} times.\n")
    tested = rows.dropna(subset="limit")
    gains = tested["gain"].astype(float)
    counts = pd.DataFrame({"commands": 1, "improved": gains > 0, "clearly": gains >= 0.5, "failed": gains.isna()})
    print(counts.groupby(tested["limit"]).sum(), counts.sum().to_dict(), sep="\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("first", type=int)
    parser.add_argument("stop", type=int)
    parser.add_argument("--keep", type=Path, help="a folder in which the runs are kept, and found again")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        folder = (arguments.keep or Path(temporary)).resolve()
        folder.mkdir(exist_ok=True)
        write_tables(folder)
        rows = []
        for seed in range(arguments.first, arguments.stop):
            rows.append(check(seed, folder))
            print(rows[-1], flush=True)
    report(pd.DataFrame(rows))


if __name__ == "__main__":
    main()
