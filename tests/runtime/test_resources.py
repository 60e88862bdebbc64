"""Tests that cores, threads and memory follow the limits of cgroups, in the formats of the kernel's documentation."""

import os
from pathlib import Path

import pytest
import torch
from threadpoolctl import threadpool_info, threadpool_limits

from p2pfl.runtime.resources import available_cores, free_memory_bytes, machine_memory_bytes, workers_fitting_memory
from p2pfl.runtime.thread_limits import (
    default_thread_limit,
    limit_threads,
    threads_for_new_libraries,
    user_environment,
)
from tests.support import sources
from tests.support.containers import HOST_BYTES, HOST_CORES, use_container, use_system_files

MB = 1 << 20
GROUPS = "sys/fs/cgroup"
V1_UNLIMITED = 9223372036854771712
V2_JOB = {
    "proc/self/cgroup": "0::/slurm/job_7/step_0",
    "proc/self/mountinfo": "30 24 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate",
}
V1_CONTAINER = {  # the mounts start at the container's group, and the process is in a group below that
    "proc/self/cgroup": "5:memory:/docker/ab/inner\n4:cpu,cpuacct:/docker/ab/inner\n3:cpuset:/other\n0::/",
    "proc/self/mountinfo": (
        "41 40 0:31 /docker/ab /groups/cpu,cpuacct ro master:9 - cgroup cgroup rw,cpu,cpuacct\n"
        "42 40 0:32 /docker/ab /groups/memory ro - cgroup cgroup rw,memory"
    ),
}


def v1_quota(folder: str, quota: int) -> dict[str, int]:
    return {f"{folder}/cpu.cfs_quota_us": quota, f"{folder}/cpu.cfs_period_us": 50_000}


@pytest.mark.parametrize(
    ("files", "cores"),
    [
        ({}, HOST_CORES),
        ({f"{GROUPS}/cpu.max": "max 100000"}, HOST_CORES),
        ({f"{GROUPS}/cpu.max": "200000 100000"}, 2),
        ({f"{GROUPS}/cpu.max": "150000 100000"}, 2),
        ({f"{GROUPS}/cpu.max": "10000 100000"}, 1),
        ({f"{GROUPS}/cpu.max": "6400000 100000"}, HOST_CORES),
        ({f"{GROUPS}/cpu.max": "1 0", "proc/self/cgroup": "?", "proc/self/mountinfo": "? - cgroup"}, HOST_CORES),
        (v1_quota(f"{GROUPS}/cpu", -1), HOST_CORES),
        (v1_quota(f"{GROUPS}/cpu", 150_000), 3),
        (V2_JOB | {f"{GROUPS}/slurm/job_7/cpu.max": "3 1", f"{GROUPS}/slurm/job_7/step_0/cpu.max": "5 1"}, 3),
        (V2_JOB | {f"{GROUPS}/slurm/job_7/cpu.max": "5 1", f"{GROUPS}/slurm/job_7/step_0/cpu.max": "4 1"}, 4),
        (V2_JOB | {f"{GROUPS}/slurm/job_8/cpu.max": "1 1"}, HOST_CORES),
        (V1_CONTAINER | v1_quota("groups/cpu,cpuacct", 200_000), 4),
        (V1_CONTAINER | v1_quota("groups/cpu,cpuacct", 200_000) | v1_quota("groups/cpu,cpuacct/inner", 100_000), 2),
    ],
)
def test_cores_follow_the_lowest_quota(monkeypatch, tmp_path, files, cores):
    use_system_files(monkeypatch, tmp_path, files)
    assert available_cores() == cores


def test_affinity_applies_below_the_quota(monkeypatch, tmp_path):
    use_container(monkeypatch, tmp_path, cores=4)
    monkeypatch.setattr(os, "process_cpu_count", lambda: 3)
    assert available_cores() == 3


@pytest.mark.parametrize(
    "files",
    [
        V2_JOB
        | {
            f"{GROUPS}/slurm/job_7/step_0/memory.max": "max",
            f"{GROUPS}/slurm/job_7/memory.max": 900 * MB,
            f"{GROUPS}/slurm/job_7/memory.current": 800 * MB,
            f"{GROUPS}/slurm/job_7/memory.stat": f"file {600 * MB}\ninactive_file {400 * MB}\nactive_file {100 * MB}",
        },
        V1_CONTAINER
        | {
            "groups/memory/inner/memory.limit_in_bytes": V1_UNLIMITED,
            "groups/memory/memory.limit_in_bytes": 900 * MB,
            "groups/memory/memory.usage_in_bytes": 800 * MB,
            "groups/memory/memory.stat": f"inactive_file 0\ntotal_inactive_file {500 * MB}\ntotal_active_file 0",
        },
    ],
    ids=["v2", "v1"],
)
def test_cached_files_count_as_free_memory(monkeypatch, tmp_path, files):
    use_system_files(monkeypatch, tmp_path, files)
    assert (machine_memory_bytes(), free_memory_bytes()) == (900 * MB, 600 * MB)
    assert [workers_fitting_memory(200 * MB, reserved * MB) for reserved in (0, 1, 5000)] == [3, 2, 1]


def test_soft_limit_reduces_only_the_free_memory(monkeypatch, tmp_path):
    use_system_files(monkeypatch, tmp_path, V2_JOB | {f"{GROUPS}/slurm/memory.high": 100 * MB})
    assert free_memory_bytes() == 100 * MB < machine_memory_bytes()


def test_free_memory_without_a_limit_is_that_of_the_machine(monkeypatch, tmp_path):
    use_system_files(monkeypatch, tmp_path, V2_JOB)
    assert free_memory_bytes() == HOST_BYTES


def count_threads() -> set[int]:
    blas = [library["num_threads"] for library in threadpool_info() if library["user_api"] == "blas"]
    return {torch.get_num_threads(), *blas}


@pytest.mark.slow
@pytest.mark.parametrize(("variable", "expected"), [("", 1), ("2", 2)])
def test_loaded_libraries_follow_the_quota_unless_the_user_sets_threads(monkeypatch, tmp_path, variable, expected):
    import scipy.linalg  # noqa: F401  # has its own BLAS library

    use_container(monkeypatch, tmp_path, cores=1)
    monkeypatch.setenv("OMP_NUM_THREADS", variable)
    previous = torch.get_num_threads()
    try:
        torch.set_num_threads(2)
        with threadpool_limits(2, "blas"):
            with limit_threads():
                assert count_threads() == {expected}
            assert count_threads() == {2}
    finally:
        torch.set_num_threads(previous)


def test_commands_pass_the_quota_to_libraries_that_load_later(monkeypatch, tmp_path):
    use_container(monkeypatch, tmp_path, cores=3)
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    with threads_for_new_libraries(default_thread_limit()):
        assert os.environ["OMP_NUM_THREADS"] == "3"
        assert "OMP_NUM_THREADS" not in user_environment()
    assert "OMP_NUM_THREADS" not in os.environ


def test_only_one_module_asks_the_system_for_cores_and_memory():
    words = ("cpu_count", "sched_getaffinity", "PHYS_PAGES", "virtual_memory", "meminfo", "fs/cgroup", "RLIMIT_AS")
    asking = []
    for path in sources.PACKAGE.rglob("*.py"):
        text = path.read_text(encoding="utf-8")
        if any(word in text for word in words):
            asking.append(path.relative_to(sources.PACKAGE))
    assert asking == [Path("runtime/resources.py")]
