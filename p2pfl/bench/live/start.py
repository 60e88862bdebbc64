"""Measures the time from `p2pfl start` to the first round, compared with the time to import torch."""

import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from p2pfl.errors import P2pflError
from p2pfl.events import RoundFinished, StateChanged, from_json
from p2pfl.runtime.processes import run_program
from p2pfl.storage.run_layout import EVENTS_FILE

_TIMEOUT_S = 120.0
_POLL_S = 0.01
_COMMAND = "from p2pfl.cli.app import main; main()"  # equivalent to the `p2pfl` console script
TITLES = {  # row labels of the `p2pfl bench start` table
    "start_s": "time from launch to the first round (s)",
    "import_s": "time to import torch in the same number of processes (s)",
    "over_import_s": "startup overhead beyond importing torch (s)",
    "first_round_s": "median duration of the first round (s)",
}


def measure(peers: int = 2) -> dict[str, Any]:
    """Measure the startup time of peers launched with `p2pfl start` on loopback, using a temporary key folder.

    In the result, "start_s" is the time from launch until the last peer is training. "import_s" is the time to import
    torch in the same number of concurrent processes. "first_round_s" is the median duration of the peers' first round.
    """
    start_time = time.perf_counter()
    with ExitStack() as stack:
        imports = [stack.enter_context(run_program([sys.executable, "-c", "import torch"])) for _ in range(peers)]
        for process in imports:
            process.wait()
    import_s = time.perf_counter() - start_time
    with tempfile.TemporaryDirectory() as folder:
        start_s, rounds_s = _launch_peers(peers, Path(folder))
    return {
        "peers": peers,
        "start_s": start_s,
        "import_s": import_s,
        "over_import_s": start_s - import_s,
        "first_round_s": statistics.median(rounds_s),
    }


def _launch_peers(peers: int, folder: Path) -> tuple[float, list[float]]:
    """Launch the peers and return the time until all are training and each peer's first round time, in seconds."""
    environment = {**os.environ, "P2PFL_HOME": str(folder / "home")}
    network = f"bench-{os.getpid()}"
    command = [sys.executable, "-c", _COMMAND]
    subprocess.run([*command, "network", "create", network], env=environment, capture_output=True, check=True)
    command += ["start", "--interface", "127.0.0.1", "--no-page", "--min-peers", str(peers), "--rounds", "1"]
    command += ["--topology", "ring", "--no-rollback", "--no-common-model"]
    processes: list[subprocess.Popen[str]] = []
    start_time = time.perf_counter()
    with ExitStack() as stack:
        for index in range(peers):
            peer_flags = [
                "--name",
                f"peer-{index}",
                "--part",
                f"{index + 1}/{peers}",
                "--out",
                str(folder / str(index)),
            ]
            peer = run_program(
                [*command, *peer_flags],
                env=environment,
                cwd=folder,
                encoding="utf-8",
                errors="replace",
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
            )
            processes.append(stack.enter_context(peer))
        files = [folder / str(index) / EVENTS_FILE for index in range(peers)]
        _wait_until_training(processes, files, start_time)
        start_s = time.perf_counter() - start_time
        for process in processes:
            process.communicate(timeout=_TIMEOUT_S)
        return start_s, [_first_round_s(file) for file in files]


def _wait_until_training(
    processes: "Sequence[subprocess.Popen[str]]", files: Sequence[Path], start_time: float
) -> None:
    """Wait until every peer is training, or raise `P2pflError` if a peer fails or the wait times out."""
    while not all(file.exists() and '"state":"training"' in file.read_text(encoding="utf-8") for file in files):
        for peer in processes:
            if peer.poll():
                raise P2pflError(f"a peer exited before training started: {peer.communicate()[1].strip()}")
        if time.perf_counter() - start_time > _TIMEOUT_S:
            raise P2pflError(f"the peers did not start training within {_TIMEOUT_S:g} s")
        time.sleep(_POLL_S)  # poll the peers' event files


def _first_round_s(file: Path) -> float:
    """Return the duration of a peer's first round in seconds, read from its event file."""
    events = [from_json(line) for line in file.read_bytes().splitlines()]
    start_time = next(event.time_s for event in events if isinstance(event, StateChanged) and event.state == "training")
    return next(event.time_s for event in events if isinstance(event, RoundFinished)) - start_time
