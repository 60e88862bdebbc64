"""Runs benchmark code in synchronized child processes, forked from a server that has already imported torch."""

import sys
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import psutil

from p2pfl.errors import P2pflError
from p2pfl.runtime.processes import (
    CONTEXT,
    ChildProcess,
    ensure_fork_server,
    start_child,
    stop_children,
    wait_for_children,
)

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
    children = [start_child(_child_main, function, index, barrier, *arguments) for index in range(count)]
    results: dict[ChildProcess, dict[str, Any]] = {}
    try:
        while len(results) < count:
            for child in wait_for_children(child for child in children if child not in results):
                results[child] = child.pipe.recv()  # safe to unpickle: sent by this package's code
    except EOFError as error:
        raise P2pflError("a benchmark process exited unexpectedly. See its error message above.") from error
    finally:
        stop_children(children, None if len(results) == count else 0.0)
    return [results[child] for child in children]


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
