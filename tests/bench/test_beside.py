"""Tests for benchmarking other packages against p2pfl: script inputs, reported results and errors."""

import json
import sys
from pathlib import Path

import pytest

from p2pfl.bench.beside import comparison
from p2pfl.bench.beside.comparison import PACKAGES, Workload, measure
from p2pfl.errors import P2pflError, UsageError
from tests.support import programs
from tests.support.messages import naming

OTHER_SCRIPT = """
import json, sys
import numpy as np

work = np.load(sys.argv[1])
assert work["inputs"].dtype == np.float32 and work["inputs"].max() == 1.0
assert work["inputs"].shape == (8000, 784) and work["targets"].shape == (8000,)
assert work["test_inputs"].shape == (2000, 784) and set(work["test_targets"]) == set(range(10))
peers, samples = work["parts"].shape
steps = peers * -(-samples // int(work["batch_size"])) * (int(work["rounds"]) - 1)
print("what a package says meanwhile")
print(json.dumps({"package": "other", "version": "7", "steps": steps, "seconds": 1000.0, "accuracy": 0.5}))
print("and at its end")
"""
SMALL_WORKLOAD = Workload(peers=3, samples=40, rounds=2, hidden=4)


def write_script(folder: Path, text: str) -> str:
    """Write a custom benchmark script and return its path."""
    path = folder / "other.py"
    path.write_text(text, encoding="utf-8")
    return str(path)


@pytest.mark.exhaustive
def test_packages_alternate_on_same_workload_with_ratio_per_turn(tmp_path: Path) -> None:
    progress: list[str] = []
    other = write_script(tmp_path, OTHER_SCRIPT)
    results = measure([other], "", SMALL_WORKLOAD, 2, progress.append)
    ours, theirs = results["packages"]
    assert (ours["package"], ours["ratio"]) == ("p2pfl", 1.0)
    assert (theirs["package"], theirs["version"], theirs["accuracy"]) == ("other", "7", 0.5)
    assert theirs["steps_per_s"] == 3 * 2 * 1 / 1000  # peers x steps per epoch x rounds after the first
    assert len(theirs["ratio_by_turn"]) == 2
    assert min(theirs["ratio_by_turn"]) > 1
    assert progress == [
        "repetition 1 of 2: running p2pfl",
        f"repetition 1 of 2: running {other}",
        "repetition 2 of 2: running p2pfl",
        f"repetition 2 of 2: running {other}",
    ]


@pytest.mark.exhaustive
def test_command_prints_one_row_per_package(tmp_path: Path) -> None:
    other = write_script(tmp_path, OTHER_SCRIPT)
    command = ("-m", "p2pfl.cli.app", "bench", "simulate", "--quick", "--beside", other)
    process = programs.python(*command, within_s=120)
    assert process.returncode == 0, process.stderr
    assert [line.split()[0] for line in process.stdout.splitlines() if "%" in line] == ["p2pfl", "other"]
    results = json.loads(programs.python(*command, "--json", within_s=120).stdout)
    assert (results["peers"], results["turns"]) == (8, 1)
    assert [row["package"] for row in results["packages"]] == ["p2pfl", "other"]


@pytest.mark.slow
def test_missing_package_error_gives_install_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    absent = write_script(tmp_path, "import a_package_that_nobody_has")
    monkeypatch.setitem(PACKAGES, "absent", comparison.ComparedPackage(absent, "'absent[all]' torch"))
    with pytest.raises(
        UsageError, match=r"No module named 'a_package.*pip install 'absent\[all\]' torch, then add --b"
    ):
        measure(["absent"], "", SMALL_WORKLOAD, 1)


@pytest.mark.exhaustive
def test_virtual_environment_folder_selects_interpreter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    python = tmp_path / "others" / "bin" / "python"
    python.parent.mkdir(parents=True)
    python.write_text(f'#!/bin/sh\nIN_IT=1 exec "{sys.executable}" "$@"\n')
    python.chmod(0o755)
    monkeypatch.chdir(tmp_path)
    other = write_script(tmp_path, f"import os\nos.environ['IN_IT']\n{OTHER_SCRIPT}")
    assert measure([other], "others", SMALL_WORKLOAD, 1)["packages"][1]["version"] == "7"


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("text", "facts"),
    [
        ("raise SystemExit('the disk is full')", ("status 1", "no result", "the disk is full")),
        (
            "import nobody_has_this",
            ("status 1", "no result", "ModuleNotFoundError", "'nobody_has_this'"),
        ),
        (OTHER_SCRIPT.replace("1000.0", "0.0"), ("status 0", "invalid result", "> 0.0", "seconds")),
    ],
)
def test_failing_script_error_includes_last_output_lines(tmp_path: Path, text: str, facts: tuple[str, ...]) -> None:
    with pytest.raises(P2pflError, match=naming(*facts)):
        measure([write_script(tmp_path, text)], "", SMALL_WORKLOAD, 1)


@pytest.mark.parametrize(
    ("beside", "python", "facts"),
    [
        ("flowr", "", ("'flowr'", "'flower'")),
        ("mine.py", "", ("does not exist", "mine.py")),
        ("flower", "no/such/python", ("Python", "no/such/python", "flower")),
    ],
)
def test_unknown_package_script_or_interpreter_is_rejected(beside: str, python: str, facts: tuple[str, ...]) -> None:
    with pytest.raises(UsageError, match=naming(*facts)):
        measure([beside], python, SMALL_WORKLOAD, 1)


def test_every_package_has_benchmark_script() -> None:
    folder = Path(comparison.__file__).parent
    assert [name for name, package in PACKAGES.items() if not (folder / package.script).is_file()] == []
