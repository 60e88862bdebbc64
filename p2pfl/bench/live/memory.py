"""Measures the memory use of an idle or training peer, compared with a process that only imports torch."""

import asyncio
import os
import secrets
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from p2pfl.errors import P2pflError
from p2pfl.runtime.processes import run_program

_IMPORT_SCRIPT = """
import sys, torch
from p2pfl.bench.harness.children import resident_mb
print(resident_mb(), flush=True)
sys.stdin.read()
"""

_IDLE_SCRIPT = """
import asyncio, sys, threading
from p2pfl.bench.harness.children import resident_mb
from p2pfl.learning.training.learner_builder import LearnerBuilder
from p2pfl.live.peer import Peer
from p2pfl.storage.keys.network_keys import create_network

create_network("bench-memory")
learning = LearnerBuilder(part=(1, 5))
peer = Peer("idle", learning, network="bench-memory", interface="127.0.0.1", port=0)
peer.use_plain_defaults()
peer.request_settings(min_peers=2)

async def main():
    running = asyncio.create_task(peer.run())
    while not peer.ready and not running.done():
        await asyncio.sleep(0.05)
    if running.done():
        await running  # raises the startup error
    await asyncio.sleep(2.0)  # let startup activity finish, so that the peer is idle
    print(resident_mb(), flush=True)
    await asyncio.to_thread(sys.stdin.read)
    peer.stop()
    await running

asyncio.run(main())
"""

_TRAINING_SCRIPT = """
import sys
from p2pfl.bench.live.memory import run_training_peer
index, turn, model_mb, secret = sys.argv[1:]
print(run_training_peer(int(index), int(turn), int(model_mb), bytes.fromhex(secret)), flush=True)
"""

_ROUNDS = 4  # a peer reaches its peak memory use by the third round
_PORT_RANGES = 500  # number of port ranges, so that concurrent benchmarks use different ports
TITLES = {  # row labels of the `p2pfl bench memory` table
    "idle_mb": "memory of an idle peer (MB)",
    "import_mb": "memory of a process that only imports torch (MB)",
    "idle_over_import_mb": "memory overhead of the peer (MB)",
}
TRAINING_TITLES = {  # row labels of the `p2pfl bench memory --model-mb` table
    "model_mb": "model size (MB)",
    "import_mb": "memory of a process that only imports torch (MB)",
    "peak_mb": "peak memory of a training peer (MB)",
    "peak_over_import_mb": "memory overhead of the peer (MB)",
    "ratio": "ratio of overhead to model size (target: at most 4.5 for 200 MB)",
}


def measure() -> dict[str, Any]:
    """Measure the resident memory (MB) of an idle peer and of a concurrent process that only imports torch."""
    with _run_scripts((_IMPORT_SCRIPT,), (_IDLE_SCRIPT,)) as programs:
        import_mb, idle = map(_read_measurement, programs)
    return {"import_mb": import_mb, "idle_mb": idle, "idle_over_import_mb": idle - import_mb}


def measure_training(model_mb: int) -> dict[str, Any]:
    """Measure the peak memory of two peers that train a model of `model_mb` MB and exchange it over TLS.

    Sizes are in MB of 10⁶ bytes. The "ratio" entry is the higher of the two peaks, minus the memory of a process that
    only imports torch, divided by the model size.
    """
    secret, turn = secrets.token_hex(32), 1 + os.getpid() % _PORT_RANGES
    peers = [(_TRAINING_SCRIPT, str(index), str(turn), str(model_mb), secret) for index in range(2)]
    with _run_scripts((_IMPORT_SCRIPT,), *peers) as programs:
        import_mb, *peaks = (_read_measurement(program) * 2**20 / 1e6 for program in programs)
    actual_model_mb = _layer_width(model_mb) ** 2 * 4 / 1e6
    overhead_mb = max(peaks) - import_mb
    return {
        "model_mb": actual_model_mb,
        "import_mb": import_mb,
        "peak_mb": max(peaks),
        "peak_over_import_mb": overhead_mb,
        "ratio": overhead_mb / actual_model_mb,
    }


def run_training_peer(index: int, turn: int, model_mb: int, secret: bytes) -> float:
    """Run one of two training peers with checkpoints and encryption enabled, and return its peak memory in MB."""
    import torch
    from torch import nn

    from p2pfl.bench.harness.children import peak_mb
    from p2pfl.bench.harness.peers import build_peer
    from p2pfl.live.driver.driver import use_single_thread

    use_single_thread()
    width = _layer_width(model_mb)
    torch.manual_seed(0)  # both peers start from the same weights, as they do with a built-in model
    model, data = nn.Linear(width, width, bias=False), (torch.randn(8, width), torch.randn(8, width))
    out = Path(os.environ["P2PFL_HOME"]) / f"run-{index}"
    peer = build_peer(index, 2, turn, model, data, secret=secret, out=out)
    peer.request_settings(rounds=_ROUNDS, batch_size=8, min_peers=2, lr=1e-6, max_wait_s=60.0)
    result = asyncio.run(peer.run())
    if result.isolated:
        raise P2pflError("the benchmark failed because the two peers did not exchange their models")
    return peak_mb()


def _layer_width(model_mb: int) -> int:
    """Return the width of a square float32 linear layer whose weights take `model_mb` MB."""
    return int((model_mb * 250_000) ** 0.5)


@contextmanager
def _run_scripts(*scripts: tuple[str, ...]) -> Iterator[list["subprocess.Popen[str]"]]:
    """Run Python scripts as subprocesses with a temporary P2PFL_HOME, and wait for them when the context exits."""
    with tempfile.TemporaryDirectory() as home, ExitStack() as stack:
        start = partial(
            run_program,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env={**os.environ, "P2PFL_HOME": home},
            process_group=0,  # so that only this process receives Ctrl-C
        )
        processes = [stack.enter_context(start([sys.executable, "-c", *script])) for script in scripts]
        yield processes
        for process in processes:
            process.communicate()


def _read_measurement(process: "subprocess.Popen[str]") -> float:
    assert process.stdout is not None
    line = process.stdout.readline()
    if not line:
        raise P2pflError("a benchmark process exited unexpectedly. See its error message above.")
    return float(line)
