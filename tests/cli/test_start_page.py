"""Tests that the web page of `p2pfl start` follows the run to its end without delaying shutdown."""

import os
import signal
import subprocess
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from p2pfl.storage.open_pages import list_open_pages
from tests.support import forked
from tests.support.page_client import EventStreamClient
from tests.support.slack import SLACK


@pytest.mark.exhaustive
def test_open_page_receives_final_state_without_blocking_exit(tmp_path: Path) -> None:
    arguments = ("--insecure", "--network", "n-page", "--min-peers", "1", "--steps", "1", "--device", "cpu")
    program = [forked.python(), "-m", "p2pfl.cli.app", "start", *arguments, "--part", "1/40", "--rounds", "0"]
    with subprocess.Popen(program, cwd=tmp_path, stdout=subprocess.PIPE, env={**os.environ}) as process:
        try:
            while not (pages := list_open_pages()) and process.poll() is None:
                time.sleep(0.05)  # polling interval
            with closing(EventStreamClient(pages[0].address, "runs/peer")) as run:
                run_state: dict[str, Any] = {}
                for kind, data in run:
                    run_state |= data.get("run", {}) if kind == "data" else {}
                    if run_state.get("round", 0) >= 2 and run_state["state"] == "running":
                        process.send_signal(signal.SIGTERM)
                        run_state["state"] = "stop requested"
                    if kind == "end":
                        break
            assert run_state["state"] == "stopped"
            assert run_state["next"][0].startswith("p2pfl start --resume --out ")
            process.communicate(timeout=60 * SLACK)
            assert process.returncode == 0
        finally:
            process.kill()
