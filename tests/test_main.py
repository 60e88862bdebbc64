"""Tests `python -m p2pfl`."""

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
def test_module_runs_the_command_beside_a_script_named_like_a_library(tmp_path: Path) -> None:
    (tmp_path / "typer.py").write_text("raise SystemExit('imported from the working directory')")
    command = [sys.executable, "-m", "p2pfl", "no-such-command"]
    process = subprocess.run(command, cwd=tmp_path, capture_output=True, check=False)
    assert process.returncode == 2, process.stderr
    assert b"python -m p2pfl [OPTIONS] COMMAND" in process.stderr
