"""Tests that cores and memory follow Slurm's variables on a node that does not enforce them."""

import pytest

from p2pfl.runtime import resources
from p2pfl.runtime.thread_limits import default_thread_limit
from tests.support.containers import HOST_BYTES, HOST_CORES, use_container, use_system_files

MB = 1 << 20
HOST_MB = HOST_BYTES // MB
USED_MB = 100


@pytest.fixture
def start_job(monkeypatch, tmp_path):
    use_system_files(monkeypatch, tmp_path, {})
    monkeypatch.setattr(resources, "private_memory_bytes", lambda: USED_MB * MB)

    def start(variables):
        for name, value in variables.items():
            monkeypatch.setenv(f"SLURM_{name}", str(value))

    return start


@pytest.mark.parametrize(
    ("variables", "cores"),
    [
        ({}, HOST_CORES),
        ({"CPUS_PER_TASK": 4}, 4),
        ({"CPUS_PER_TASK": 3, "CPUS_ON_NODE": 4, "GTIDS": "0"}, 3),
        ({"CPUS_ON_NODE": 6, "GTIDS": "0"}, 6),
        ({"CPUS_ON_NODE": 6, "GTIDS": "3,4,5"}, 2),
        ({"CPUS_ON_NODE": 1, "GTIDS": "0,1"}, 1),
        ({"CPUS_PER_TASK": 99}, HOST_CORES),
        ({"CPUS_PER_TASK": "", "CPUS_ON_NODE": "many"}, HOST_CORES),
    ],
)
def test_cores_are_those_of_the_task(start_job, variables, cores):
    start_job(variables)
    assert resources.available_cores() == cores


@pytest.mark.parametrize(
    ("variables", "limit_mb", "free_mb"),
    [
        ({"MEM_PER_NODE": 8192}, 8192, 8192 - USED_MB),
        ({"MEM_PER_NODE": 0}, HOST_MB, HOST_MB),
        ({"MEM_PER_NODE": 50}, 50, 0),
        ({"MEM_PER_CPU": 1000, "CPUS_ON_NODE": 4}, 4000, 4000 - USED_MB),
        ({"MEM_PER_CPU": 1000, "CPUS_PER_TASK": 3}, 3000, 3000 - USED_MB),
        ({"MEM_PER_CPU": 1000, "CPUS_ON_NODE": 4, "GTIDS": "0,1"}, 4000, 2000 - USED_MB),
        ({"MEM_PER_GPU": 5000, "GPUS_ON_NODE": 2}, 10_000, 10_000 - USED_MB),
    ],
)
def test_memory_is_that_of_the_job(start_job, variables, limit_mb, free_mb):
    start_job(variables)
    assert (resources.machine_memory_bytes(), resources.free_memory_bytes()) == (limit_mb * MB, free_mb * MB)


def test_threads_follow_the_lower_of_allocation_and_quota(start_job, monkeypatch, tmp_path):
    monkeypatch.delenv("OMP_NUM_THREADS")
    use_container(monkeypatch, tmp_path, cores=3)
    start_job({"CPUS_PER_TASK": 2})
    assert default_thread_limit() == 2
    start_job({"CPUS_PER_TASK": 8})
    assert default_thread_limit() == 3
