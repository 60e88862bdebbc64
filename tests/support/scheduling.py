"""Distributes tests over workers, so that timing-sensitive tests never run alongside compute-heavy ones.

A run has three phases: compute-heavy tests, tests with real-time deadlines, and tests marked `alone`.
"""

import ctypes
import os
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack
from enum import IntEnum
from functools import cache
from pathlib import Path
from types import ModuleType

import pytest

from tests.support import tiers

_CLONE_NEWNET = 0x40000000
_EXTRA_WORKERS = 2  # added for the system tier, whose tests spend most of their time waiting
_REAL_TIME_FOLDERS = {"loop", "network", "relay"}
_REAL_TIME_HELPERS = {
    "tests.support.live",
    "tests.support.nodes",
    "tests.support.raw_connections",
    "tests.support.transports",
}
_RETRY_INTERVAL_S = 0.05


class Phase(IntEnum):
    COMPUTE = 0
    REAL_TIME = 1
    ALONE = 2


def get_phase(item: pytest.Item) -> Phase:
    if item.get_closest_marker("alone"):
        return Phase.ALONE
    if item.get_closest_marker("computes"):
        return Phase.COMPUTE
    has_deadlines = _has_deadlines(item.module) or item.path.parent.name in _REAL_TIME_FOLDERS
    return Phase.REAL_TIME if has_deadlines or tiers.needs_system(item) else Phase.COMPUTE


@cache
def _has_deadlines(module: ModuleType) -> bool:
    """Return whether a test module imports `SLACK`, or imports from a helper that has real-time deadlines."""
    origins = {getattr(value, "__module__", None) for value in vars(module).values() if callable(value)}
    return hasattr(module, "SLACK") or not _REAL_TIME_HELPERS.isdisjoint(origins)


def worker_count(config: pytest.Config) -> int:
    """Return the number of xdist workers, or 0 if the command line names files, which run in the main process."""
    if tiers.has_file_arguments(config):
        return 0
    cores = len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1
    return cores + (_EXTRA_WORKERS if tiers.requested_tiers(config) == {"system"} else 0)


def rotate_collection_order(config: pytest.Config) -> None:
    """Rotate the order in which this worker collects folders, so that workers split the compilation of test files."""
    if config.args_source is pytest.Config.ArgsSource.TESTPATHS:
        tests = Path(config.args[0])
        folders = [str(path) for path in (*sorted(tests.glob("[a-z]*/")), *sorted(tests.glob("test_*.py")))]
        number = int(os.environ["PYTEST_XDIST_WORKER"].removeprefix("gw"))
        first = number * len(folders) // int(os.environ["PYTEST_XDIST_WORKER_COUNT"])
        config.args = [*folders[first:], *folders[:first]]


def sort_and_group(items: list[pytest.Item]) -> None:
    """Sort the tests by phase and then by longest wait, and assign them to groups that each run on one worker."""
    items.sort(key=lambda item: (get_phase(item), -_expected_wait_s(item), item.path))
    for number, item in enumerate(items):
        phase = get_phase(item)
        if phase is Phase.ALONE:
            group = "alone"
        elif tiers.needs_system(item) and not _shares_fixture(item):
            group = str(number)
        else:
            group = f"{phase.value}-{item.path.parent.name}-{item.path.stem}"
        item.add_marker(pytest.mark.xdist_group(group))


def _expected_wait_s(item: pytest.Item) -> float:
    marker = item.get_closest_marker("waits")
    return float(marker.args[0]) if marker else 10.0 * tiers.needs_system(item)


def _shares_fixture(item: pytest.Item) -> bool:
    """Return whether a test uses a class-scoped or module-scoped fixture."""
    fixtures = item._fixtureinfo.name2fixturedefs.values()  # pytest has no public API for this
    return any(definition.scope in ("class", "module") for definitions in fixtures for definition in definitions)


def isolate_network() -> None:
    """Move this worker into its own network namespace if permitted, to hide its peers from other workers."""
    if sys.platform != "linux" or os.geteuid() != 0 or shutil.which("ip") is None:
        return
    if ctypes.CDLL(None).unshare(_CLONE_NEWNET) == 0:
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


class PhaseLock:
    """An inter-process lock that lets a worker enter a test phase only while no worker is in a different phase.

    Each phase has a lock file, on which its workers hold a shared lock. A worker keeps the lock between consecutive
    tests of the same phase.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._locks = ExitStack()
        self.phase: Phase | None = None

    def enter(self, phase: Phase) -> None:
        """Block until this worker can enter the phase."""
        while not self.try_enter(phase):
            time.sleep(_RETRY_INTERVAL_S)

    def try_enter(self, phase: Phase) -> bool:
        """Try to enter a phase without waiting, and return whether this worker is now in it."""
        import fcntl

        if phase is self.phase:
            return True
        self.leave()
        with ExitStack() as probes:
            fcntl.flock(probes.enter_context((self._folder / "gate").open("a")), fcntl.LOCK_EX)
            for other in Phase:
                if other is not phase or phase is Phase.ALONE:
                    try:
                        file = probes.enter_context((self._folder / other.name).open("a"))
                        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    except BlockingIOError:
                        return False
                    fcntl.flock(file, fcntl.LOCK_UN)
            lock_file = self._locks.enter_context((self._folder / phase.name).open("a"))
            fcntl.flock(lock_file, fcntl.LOCK_SH)
            # Unlock explicitly. If the file were only closed, forked children would still hold the lock.
            self._locks.callback(fcntl.flock, lock_file, fcntl.LOCK_UN)
        self.phase = phase
        return True

    def leave(self) -> None:
        """Release the lock of the current phase, so that other phases can start."""
        self._locks.close()
        self.phase = None
