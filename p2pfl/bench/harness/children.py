"""Runs benchmark code in synchronized child processes, forked from a server that has already imported torch."""

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import psutil

from p2pfl.errors import P2pflError
from p2pfl.runtime.processes import (
    CONTEXT,
    ChildProcess,
    Supervisor,
    ensure_fork_server,
    run_program,
    start_child,
    wait_for_children,
)
from p2pfl.runtime.resources import available_cores

_MB = 1 << 20
_PRELOADED = ["p2pfl.live.peer", "p2pfl.learning.training.learner_builder", "p2pfl.bench.harness.children"]


def run_children(function: Callable[..., None], count: int, *arguments: object) -> list[dict[str, Any]]:
    """Call `function(index, barrier, pipe, *arguments)` in `count` child processes and return their results.

    `function` must be defined at module level and must send one dictionary through its pipe.

    Raises:
        P2pflError: If a child process exits without sending a result.
    """
    ensure_fork_server(_PRELOADED)
    barrier = CONTEXT.Barrier(count)
    results: dict[ChildProcess, dict[str, Any]] = {}
    with Supervisor(grace_s=None) as supervisor:
        for index in range(count):
            supervisor.add(start_child(_child_main, function, index, barrier, *arguments))
        try:
            while len(results) < count:
                for child in wait_for_children(child for child in supervisor.children if child not in results):
                    results[child] = child.pipe.recv()  # safe to unpickle: sent by this package's code
        except EOFError as error:
            raise P2pflError("a benchmark process exited unexpectedly. See its error message above.") from error
        return [results[child] for child in supervisor.children]


@contextmanager
def saturate_cores(max_s: float) -> Iterator[int]:
    """Keep every core busy with a process during the `with` block, for at most `max_s`. Yield their number."""
    busy_loop = f"import time\nend = time.monotonic() + {max_s}\nwhile time.monotonic() < end: pass"
    count = available_cores()
    with ExitStack() as stack:
        for _ in range(count):
            stack.enter_context(run_program([sys.executable, "-c", busy_loop]))
        yield count


def _child_main(
    pipe: Connection, function: Callable[..., None], index: int, barrier: object, *arguments: object
) -> None:
    function(index, barrier, pipe, *arguments)


def resident_mb() -> float:
    """Return the resident memory of this process in MB."""
    return psutil.Process().memory_info().rss / _MB


def reset_peak_memory() -> None:
    """Reset the peak memory counter of this process, if the operating system supports it."""
    try:
        Path("/proc/self/clear_refs").write_text("5")
    except OSError:
        return  # the peak then covers the whole process lifetime, which is an upper bound


def peak_mb() -> float:
    """Return the peak resident memory of this process since the last call of `reset_peak_memory`, in MB."""
    if sys.platform == "win32":
        return psutil.Process().memory_info().peak_wset / _MB
    else:  # noqa: RET505  # mypy checks only the branch of its platform
        import resource

        with suppress(OSError):  # only Linux has a peak that can be reset
            for line in Path("/proc/self/status").read_text(encoding="utf-8").splitlines():
                if line.startswith("VmHWM"):
                    return int(line.split()[1]) * 1024 / _MB
        unit_bytes = 1 if sys.platform == "darwin" else 1024
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit_bytes / _MB
