"""Measures sweeps on standby machines, which are the hosts of a virtual LAN. Needs root.

python -m tests.benchmarks.lan_sweep gap      # the time per run, beside the same peers started by hand
python -m tests.benchmarks.lan_sweep peers    # 32 peers on four machines, beside their simulation
python -m tests.benchmarks.lan_sweep series   # 100 short runs on two machines
python -m tests.benchmarks.lan_sweep faults   # the time until a killed or sleeping machine is named
"""

import argparse
import signal
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from statistics import median

import pandas as pd
import psutil

from tests.support.standby_hosts import Command, HeldSweep, standby_lan

_SHORT = ("--data", "digits", "--model", "logistic", "--alpha", "0.3", "--steps", "2", "--wait-for-all")
_HOURS = 3600.0


def _seeds(count: int) -> tuple[str, str]:
    return "--grid", f"seed={' '.join(map(str, range(count)))}"


def measure_gap(folder: Path, runs: int = 5) -> None:
    """Compare the time from the end of one run of two rounds to the end of the next, which is almost all overhead."""
    with standby_lan(folder, ["laptop", "a", "b", "c"]) as (laptop, *machines):
        by_hand = []
        for seed in range(runs):
            start = time.monotonic()
            flags = (*_SHORT, "--rounds", 2, "--seed", seed, "--min-peers", 3, "--no-page", "--alone", "no")
            peers = [each.start("start", *flags, "--part", f"{i}/3") for i, each in enumerate(machines, 1)]
            for peer in peers:
                peer.finish()
            by_hand.append(time.monotonic() - start)
        for machine in machines:
            machine.stand_by()
        sweep = laptop.start("sweep", "--on", "lan", "--peers", 3, *_SHORT, "--rounds", 2, *_seeds(runs + 1))
        ends = []
        for done in range(1, runs + 2):
            sweep.wait_for(f"{done}/{runs + 1} runs")
            ends.append(time.monotonic())
        in_sweep = median(later - earlier for earlier, later in pairwise(ends))
        print(f"per run: sweep {in_sweep:.1f} s, by hand {median(by_hand):.1f} s, {in_sweep / median(by_hand):.2f}")


def measure_many_peers(folder: Path) -> None:
    with standby_lan(folder, ["laptop", "a", "b", "c", "d"]) as (laptop, *machines):
        waiting = [machine.stand_by("--max-peers", 8) for machine in machines]
        command = ("sweep", "--peers", 32, *_SHORT, "--rounds", 10, "--grid", "topology=ring,torus,complete")
        start = time.monotonic()
        print(laptop.start(*command, "--on", "lan", "--out", "live").finish(within_s=_HOURS))
        print(f"{time.monotonic() - start:.0f} s")
        laptop.start(*command, "--out", "simulated").finish()
        live, simulated = (pd.read_csv(laptop.folder / name / "results.csv") for name in ("live", "simulated"))
        scores = ["accuracy_mean", "accuracy_worst", "loss_mean"]
        print(f"largest difference from the simulation: {(live[scores] - simulated[scores]).abs().max().max():.1g}")
        print("rows of 320:", [len(pd.read_csv(laptop.folder / run / "metrics.csv")) for run in live["folder"]])
        _print_waiting(waiting)


def measure_series(folder: Path, runs: int = 100) -> None:
    with standby_lan(folder, ["laptop", "a", "b"]) as (laptop, *machines):
        waiting = [machine.stand_by() for machine in machines]
        sweep = laptop.start(
            "sweep", "--on", "lan", "--peers", 2, *_SHORT, "--rounds", 2, *_seeds(runs), "--out", "live"
        )
        sweep.wait_for(f"1/{runs} runs")
        _print_waiting(waiting)
        output = sweep.finish(within_s=_HOURS)
        results = pd.read_csv(laptop.folder / "live/results.csv")
        print(f"{results['accuracy_mean'].count()} of {runs} rows, {output.count('Repeating')} repeated")
        _print_waiting(waiting)


def measure_faults(folder: Path) -> None:
    for cause, number in (("killed", signal.SIGKILL), ("asleep", signal.SIGSTOP)):
        (folder / cause).mkdir()
        with standby_lan(folder / cause, ["laptop", "a", "b"]) as machines:
            held = HeldSweep(machines)
            held.second.signal_machine(number)
            start = time.monotonic()
            held.sweep.wait_for(f"was {cause}")
            print(f"{cause}: named after {time.monotonic() - start:.0f} s")
            for command in (held.first, held.second):
                with suppress(psutil.NoSuchProcess):
                    command.signal_machine(signal.SIGKILL)


def _print_waiting(waiting: Sequence[Command]) -> None:
    for command in waiting:
        process = psutil.Process(command.process.pid)
        megabytes = process.memory_info().rss / 1e6
        print(f"waiting process: {megabytes:.1f} MB, {process.num_fds()} files, {len(command.children)} children")


def main() -> None:
    benchmarks = {"gap": measure_gap, "peers": measure_many_peers, "series": measure_series}
    benchmarks["faults"] = measure_faults
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("benchmark", choices=benchmarks)
    with tempfile.TemporaryDirectory() as folder:
        benchmarks[parser.parse_args().benchmark](Path(folder))


if __name__ == "__main__":
    main()
