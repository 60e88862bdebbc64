"""Reports the CPU cores and the memory that this process may use. No other module asks the system for them.

Containers, systemd and job schedulers restrict a process through its CPU affinity and its control groups (cgroups).
A limit on any ancestor of the process's group applies too. So does Slurm's allocation, even if nothing enforces it.
`psutil` is imported on demand, because it would slow the start of every command.
"""

import math
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path, PurePosixPath

from p2pfl.runtime import slurm

INTERPRETER_BYTES = 512 << 20  # approximate memory of a new interpreter that has imported PyTorch
FORK_BYTES = 128 << 20  # approximate memory that a fork of such an interpreter does not share with its parent

_ROOT = Path("/")  # the folder that contains proc and sys
_UNIFIED = ""  # stands for the controller of cgroup v2, which has one hierarchy for all resources


def machine_cores() -> int:
    """Return the number of CPU cores of the whole machine, from which libraries derive their thread counts."""
    return os.cpu_count() or 1


def available_cores() -> int:
    """Return the number of CPU cores that this process may use. A fractional quota is rounded up."""
    counts = [os.process_cpu_count() or 1]
    for group in _find_groups(_ROOT, "cpu"):
        with suppress(ValueError):  # the files are missing, or the quota is "max"
            quota, period = map(int, _read_cpu_quota(group))
            if quota > 0 and period > 0:
                counts.append(math.ceil(quota / period))
    if granted := slurm.task_cores():
        counts.append(granted)
    return min(counts)


def machine_memory_bytes() -> int:
    """Return the most memory that this process can get: the physical memory, or a lower limit.

    Limits come from `ulimit`, cgroups and Slurm.
    """
    import psutil

    limits = [psutil.virtual_memory().total]
    if sys.platform == "linux":  # other systems do not enforce these limits
        import resource

        limits += [resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA)]
    for group in _find_groups(_ROOT, "memory"):
        limits += _read_numbers(group, "memory.max", "memory.limit_in_bytes")
    if granted := slurm.node_memory_bytes():
        limits.append(granted)
    return min(limit for limit in limits if limit > 0)


def free_memory_bytes() -> int:
    """Return the memory that new processes can still use, including the page cache that the system can reclaim."""
    import psutil

    amounts = [psutil.virtual_memory().available]
    for group in _find_groups(_ROOT, "memory"):
        # Above memory.high, a group is not killed, but slowed down until it hardly runs.
        if limits := _read_numbers(group, "memory.max", "memory.high", "memory.limit_in_bytes"):
            amounts.append(min(limits) - _used_bytes(group))
    if granted := slurm.task_memory_bytes():
        amounts.append(granted - private_memory_bytes())
    return max(0, min(amounts))


def private_memory_bytes() -> int:
    """Return the resident memory of this process. On Linux, mapped files are not counted."""
    import psutil

    memory = psutil.Process().memory_info()
    return memory.rss - getattr(memory, "shared", 0)


def used_cpu_s(pid: int | None) -> float:
    """Return the CPU time that a process has used, or 0 if it has exited."""
    import psutil

    try:
        times = psutil.Process(pid).cpu_times()
    except psutil.Error:
        return 0.0
    return times.user + times.system


def workers_fitting_memory(worker_bytes: int, reserved_bytes: int = 0) -> int:
    """Return how many workers fit in the free memory after `reserved_bytes` more are allocated, but at least 1."""
    return max(1, (free_memory_bytes() - reserved_bytes) // worker_bytes)


def _read_cpu_quota(group: Path) -> list[str]:
    """Return a group's CPU time per period, and the length of the period."""
    if unified := _read(group / "cpu.max"):
        return unified.split()
    return [_read(group / "cpu.cfs_quota_us"), _read(group / "cpu.cfs_period_us")]


def _used_bytes(group: Path) -> int:
    """Return the memory that a group and its descendants use, without the cached content of files."""
    usage = sum(_read_numbers(group, "memory.current", "memory.usage_in_bytes"))
    statistics = _read_table(group / "memory.stat")
    prefix = "total_" if "total_inactive_file" in statistics else ""  # in v1, only the totals include descendants
    cached = statistics.get(f"{prefix}inactive_file", 0) + statistics.get(f"{prefix}active_file", 0)
    return max(0, usage - cached)


@cache
def _find_groups(root: Path, controller: str) -> tuple[Path, ...]:
    """Return the folders of this process's cgroups that may limit a resource, and those of their visible ancestors."""
    memberships: dict[str, str] = {}
    for line in _read(root / "proc/self/cgroup").splitlines():  # such as "4:cpu,cpuacct:/slurm/job_7"
        controllers, _, path = line.partition(":")[2].partition(":")
        memberships |= dict.fromkeys(controllers.split(","), path)
    folders = []
    for hierarchy in (_UNIFIED, controller):
        own_group = PurePosixPath(memberships.get(hierarchy, "/"))
        for top_group, mount_point in _list_mounts(root, hierarchy):
            top_folder = root / mount_point.lstrip("/")
            folders.append(top_folder)
            if own_group.is_relative_to(top_group) and ".." not in own_group.parts:
                below_top = own_group.relative_to(top_group)
                folders += [top_folder / group for group in (below_top, *below_top.parents)]
    return tuple(folder for folder in dict.fromkeys(folders) if os.path.isdir(folder))  # noqa: PTH112  # never raises


def _list_mounts(root: Path, hierarchy: str) -> Iterator[tuple[str, str]]:
    """Yield the topmost group and the mount point of each mount of a hierarchy. A container sees only a subtree."""
    yield "/", f"/sys/fs/cgroup/{hierarchy}"  # the usual place, which some sandboxes do not list
    for line in _read(root / "proc/self/mountinfo").splitlines():
        mount, _, file_system = line.partition(" - ")
        match mount.split(), file_system.split():
            case [_, _, _, top_group, mount_point, *_], ["cgroup2", *_] if hierarchy == _UNIFIED:
                yield top_group, mount_point
            case [_, _, _, top_group, mount_point, *_], ["cgroup", *_, options] if hierarchy in options.split(","):
                yield top_group, mount_point


def _read(file: Path) -> str:
    try:
        return file.read_text(encoding="utf-8", errors="surrogateescape").strip()
    except OSError:
        return ""


def _read_numbers(group: Path, *names: str) -> list[int]:
    """Return the numbers in a group's files. A missing file and "max", which means no limit, are left out."""
    texts = [_read(group / name) for name in names]
    return [int(text) for text in texts if text.isdecimal()]


def _read_table(file: Path) -> dict[str, int]:
    """Return the numbers in a file with lines such as "inactive_file 4096"."""
    table = {}
    for line in _read(file).splitlines():
        name, _, number = line.partition(" ")
        if number.isdecimal():
            table[name] = int(number)
    return table
