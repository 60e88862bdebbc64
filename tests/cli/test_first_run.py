"""Tests that a healthy `p2pfl start` prints little, and that the commands that p2pfl prints work when pasted."""

import re
import shlex
import textwrap

import numpy as np
import pandas as pd
import pytest
from PIL import Image

from p2pfl.cli.commands import RootGroup
from tests.support.commands import run_command
from tests.support.live import TIMEOUT_S

MODEL = """from torch import nn

def build(input_shape, outputs):
    return nn.Sequential(nn.Linear(input_shape[0], 8), nn.BatchNorm1d(8), nn.Linear(8, outputs))
"""
PROGRESS = re.compile(r"round \d+/|found \w+$|training on this peer's data only")


def write_table(folder, seed):
    random = np.random.default_rng(seed)
    table = pd.DataFrame(random.normal(size=(200, 3)).round(3), columns=["age", "bmi", "pulse"])
    table["ill"] = np.where(table["age"] + random.normal(size=200) > 0, "yes", "no")
    table.to_csv(file := folder / f"rows {seed}.csv", index=False)
    return file


def write_images(folder, seed):
    random = np.random.default_rng(seed)
    for number in range(40):
        (labeled := folder / f"images {seed}" / ("dark", "light")[number % 2]).mkdir(parents=True, exist_ok=True)
        pixels = random.integers(0, 128, (8, 8)) + 127 * (number % 2)
        Image.fromarray(pixels.astype(np.uint8)).save(labeled / f"{number}.png")
    return folder / f"images {seed}"


def write_texts(folder, seed):
    moods = ["good", "bad"] * 40
    reviews = [f"visit {seed} {number} was really {mood} to me" for number, mood in enumerate(moods)]
    pd.DataFrame({"review": reviews, "mood": moods}).to_csv(file := folder / f"texts {seed}.csv", index=False)
    return file


KINDS = {  # how to write a site's data, the suffix of --data, and the other flags
    "table": (write_table, "", "--target ill --model auto"),
    "images": (write_images, "", "--model logistic"),
    "texts": (write_texts, ":text=review", "--target mood --model auto"),
    "own model": (write_table, "", "--target ill --model model.py"),
}


def printed_command(process, label, replacements):
    """Return the arguments of the command in the line with a label, with the placeholders filled in."""
    line = next(line for line in process.out if label in line)
    words = shlex.split(line.partition(":  p2pfl ")[2])
    for placeholder, value in replacements.items():
        words = [word.replace(placeholder, str(value)) for word in words]
    return words


@pytest.mark.exhaustive
@pytest.mark.computes
@pytest.mark.parametrize("kind", KINDS)
def test_printed_commands_work_and_the_output_is_short(live, tmp_path, kind):
    write, suffix, flags = KINDS[kind]
    (model := tmp_path / "model.py").write_text(MODEL)
    flags = flags.replace("model.py", str(model))
    first, second = write(tmp_path, 1), write(tmp_path, 2)
    alice = live.start("alice", "--data", f"{first}{suffix}", *flags.split(), "--rounds", "3", "--alone", "no")
    live.wait_until("alice waits", lambda: alice.output_contains("on the next machine"))
    join = printed_command(alice, "on the next machine", {"ITS-OWN-DATA": second, "model.py": model})
    bob = live.start("bob", *join[1:])
    for peer in (alice, bob):
        assert peer.wait_for_exit(2 * TIMEOUT_S) == 0, peer.output_tail()

    lines = [line for line in [*bob.out, *bob.err] if not PROGRESS.match(line)]
    shortened = [line.replace(str(tmp_path), "") for line in lines]
    if "auto" in flags:  # otherwise, the output also lists the settings and advises `auto`
        assert sum(len(textwrap.wrap(line, 100)) for line in shortened) <= 20, "\n".join(shortened)
    inputs = {"NEW.csv": second, "NEW.png": second / "dark" / "0.png"}
    for label in ("to make predictions", "to compare with training alone"):
        process = live.command("pasted", *printed_command(alice, label, inputs))
        assert process.wait_for_exit(TIMEOUT_S) == 0, process.output_tail()


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("command", ["simulate --rounds 2", "sweep --rounds 2 --grid lr=0.01,0.1 --at-once 1"])
def test_commands_printed_by_experiments_work(monkeypatch, capsys, tmp_path, kind, command):
    monkeypatch.chdir(tmp_path)
    write, suffix, flags = KINDS[kind]
    (tmp_path / "model.py").write_text(MODEL)
    data = ("--data", f"{write(tmp_path, 1)}{suffix}", *flags.split())
    pending, pasted = [[*command.split(), *data, "--peers", "2", "--out", "my runs"]], []
    while pending and len(pasted) < 4:  # an analysis suggests a simulation, which suggests an analysis
        name, *arguments = words = pending.pop(0)
        if name == "page":  # it serves until it is interrupted, so only its arguments are checked
            RootGroup().commands[name].make_context(name, arguments)
            continue
        status, out, err = run_command(monkeypatch, capsys, *words)
        assert status == 0, (words, err)
        pasted.append(name)
        pending += map(shlex.split, re.findall(r"(?:^ +|: +)p2pfl (.+)$", out, re.MULTILINE))
    assert pasted[1] == "analyze"
