"""Checks the diagnosis of `p2pfl analyze` against each run's future, and runs the command that it suggests.

    python -m tests.benchmarks.diagnosis 6000 6100

Seeds below 6000 were used to choose the rules and their thresholds.
"""

import argparse
import contextlib
import io
import math
import shlex
import shutil
import tempfile
from pathlib import Path

import numpy as np
import pandas as pd
from typer.testing import CliRunner

import p2pfl
from p2pfl.cli.app import app
from tests.benchmarks import diagnosis_judge as judge
from tests.benchmarks.diagnosis_judge import ACCURACY_STEP, LOSS_STEP, Run
from tests.benchmarks.diagnosis_runs import draw, kind_of, write_tables

UNDECIDED = "too short to tell"


def is_cached(folder: Path) -> bool:
    """Return whether a folder has a finished run. Remove an interrupted one."""
    if not (folder / "summary.json").exists():
        shutil.rmtree(folder, ignore_errors=True)
    return folder.exists()


def simulate(settings: dict, folder: Path) -> Run:
    if not is_cached(folder):
        with contextlib.suppress(p2pfl.errors.TrainingError):
            p2pfl.simulate(settings, out=folder, save_models=False, say=lambda text: None)
    return Run(folder)


def expected_excess(run: Run, rounds: int) -> pd.DataFrame:
    path = run.folder.with_name(f"{run.folder.name}-expected-{rounds}.csv")
    if not path.exists():
        with np.errstate(all="ignore"):
            judge.expected_excess(run, rounds).to_csv(path, index=False)
    return pd.read_csv(path)


def find_truth(seed: int, folder: Path) -> tuple[Run, set[str], set[str]]:
    """Return the run of a seed, its true states, and those that are strictly true."""
    settings = draw(seed, folder)
    run = simulate(settings, folder / f"{seed}-short")
    if run.has_failed:
        return run, {"diverged"}, {"diverged"}
    rounds = run.summary["rounds"]
    if run.is_quadratic:
        tables = expected_excess(run, rounds), expected_excess(run, 3 * rounds)
        return run, *(judge.true_quadratic_states(*tables, is_strict=is_strict) for is_strict in (False, True))
    extension = {name: 3 * rounds for name in ("rounds", "stop_after") if name in settings}
    longer, constant = simulate(settings | extension, folder / f"{seed}-long"), None
    if "lr_schedule" in settings:
        constant = simulate(settings | extension | {"lr_schedule": "constant"}, folder / f"{seed}-long-constant")
    return run, *(judge.true_states(run, longer, constant, is_strict=is_strict) for is_strict in (False, True))


def promised_gain(run: Run, limit, folder: Path) -> float | None:
    """Run the suggested command, and return its gain in points or in 5 % of a loss or time. None means no run."""
    if not is_cached(folder):
        with contextlib.redirect_stderr(io.StringIO()):
            CliRunner().invoke(app, [*shlex.split(limit.command)[1:], "--out", str(folder)])
    if not is_cached(folder):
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
    run, states, strict_states = find_truth(seed, folder)
    diagnosis = p2pfl.diagnose(p2pfl.load_run(run.folder))
    is_decided = diagnosis.state != UNDECIDED
    row = {"seed": seed, "kind": kind_of(seed), "state": diagnosis.state, "truth": sorted(states)}
    row |= {"wrong": is_decided and diagnosis.state not in states, "undecided": not is_decided}
    row |= {"strictly wrong": is_decided and diagnosis.state not in strict_states, "limit": None, "gain": None}
    if (limit := diagnosis.limit) is not None and limit.settings:
        change = "-".join(f"{name}={value}" for name, value in limit.settings.items())
        row["limit"] = f"{limit.cause} ({', '.join(limit.settings)})"
        row["gain"] = promised_gain(run, limit, folder / f"{seed}-{change.replace(':', '-')}")
    return row


def report(rows: pd.DataFrame) -> None:
    states = rows.assign(runs=1)[["runs", "wrong", "strictly wrong", "undecided"]]
    print(states.groupby(rows["state"]).sum(), states.groupby(rows["kind"]).sum(), states.sum().to_dict(), sep="\n\n")
    always_wrong = sum("still improving" not in truth for truth in rows["truth"])
    print(f"Always answering 'still improving' would be wrong {always_wrong} times.\n")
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
