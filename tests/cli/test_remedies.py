"""Tests that a refusal of suspect data prints a command for each reading, which trains when it is pasted."""

import shlex
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from p2pfl.cli.output.remedies import remedy_commands
from p2pfl.errors import DataError

FAULTS = {
    "unit": lambda table: table.assign(weight=table["weight"] * 2.2046),
    "class": lambda table: table.assign(ill=table["ill"].replace("yes", "sick")),
    "code": lambda table: table.assign(weight=table["weight"].mask(table.index < 9, 222)),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_each_printed_command_trains(run, fault):
    Path("sites").mkdir()
    for seed, name in enumerate("abc"):
        weight = np.random.default_rng(seed).normal(80, 10, 200).round(1)
        table = pd.DataFrame({"weight": weight, "ill": np.where(weight > 80, "yes", "no")})
        (FAULTS[fault](table) if name == "c" else table).to_csv(f"sites/{name}.csv", index=False)
    status, _, error = run("simulate", "--clients", "sites", "--target", "ill", "--rounds", "1")
    commands = [shlex.split(line) for line in error.splitlines() if line.startswith("  p2pfl simulate")]
    assert (status, len(commands)) == (2, 2)
    assert [run(*command[1:])[0] for command in commands] == [0, 0]


@pytest.mark.parametrize("joining", [["--join", "7-maple-violin"], ["--join=7-maple-violin"]])
def test_command_omits_the_used_invitation(joining):
    error = DataError("suspect").resolved_by({"to keep the values": "--factor x=1"})
    lines = remedy_commands(error, ["start", *joining, "--data", "a.csv"])
    assert lines == ["To keep the values, run:", "  p2pfl start --data a.csv --factor x=1"]
