"""Tests how a sweep spreads its runs over GPUs, and that its table shows which device has trained each run."""

import os
import sys
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

import p2pfl
from p2pfl.learning import devices
from p2pfl.simulation.sweeps import on_ray, processes
from p2pfl.simulation.sweeps.gpu_slots import VISIBLE_GPU_VARIABLES, plan_slots
from p2pfl.simulation.sweeps.jobs import SweepJob
from p2pfl.telemetry.run_folder.training_devices import describe_mixed_devices
from tests.support import programs
from tests.support.emulated_gpu import on_gpu
from tests.support.messages import mentions
from tests.support.platforms import needs_fork
from tests.support.ray_nodes import ForkingRay

SMALL: dict[str, Any] = {"data": "digits", "model": "logistic", "peers": 3, "rounds": 1, "steps": 1}


@pytest.fixture
def two_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(devices, "_gpu_counts", lambda: {"cuda": 2})
    for variable in VISIBLE_GPU_VARIABLES:
        monkeypatch.delenv(variable, raising=False)


def jobs_with(name: str, **settings: Any) -> list[SweepJob]:
    return [SweepJob({**SMALL, **settings, "seed": seed}, f"{name}/{seed}") for seed in range(8)]


def describe_slots(jobs: list[SweepJob], count: int, is_requested: bool = False) -> list[str]:
    """Return for each slot the names of its jobs, followed by its GPU."""
    return [
        " ".join([*sorted({Path(folder).parts[0] for folder in slot.folders}), *slot.environment.values()])
        for slot in plan_slots(jobs, count, is_requested)
    ]


@pytest.mark.usefixtures("two_gpus")
@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ({"device": "auto"}, {"device": "cuda"}, ["a b 0", "a b 1"]),
        ({"device": "cuda:0"}, {"device": "cuda:1"}, ["a", "b"]),
        ({"device": "cuda"}, {"device": "cuda:1"}, ["a", "b"]),
        ({"device": "auto"}, {"device": "cuda:0"}, ["a b"]),
        ({"device": "cuda"}, {}, ["a 0", "a 1", "b", "b", "b"]),
        ({"device": "auto", "loss_rate": 0.1}, {"device": "auto", "epsilon": 1.0}, ["a b 0", "a b 1"]),
    ],
)
def test_each_gpu_gets_one_run_and_the_other_cores_get_cpu_runs(first, second, expected):
    assert describe_slots([*jobs_with("a", **first), *jobs_with("b", **second)], count=5) == expected


@pytest.mark.usefixtures("two_gpus")
@pytest.mark.parametrize(("gpu_gb", "job_gb", "runs"), [(8, 0.1, 1), (24, 0.1, 3), (80, 0.1, 4), (80, 10, 1)])
def test_runs_share_a_gpu_that_has_memory_for_them(gpu_gb, job_gb, runs, monkeypatch):
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(total_memory=gpu_gb << 30))
    slots = plan_slots(jobs_with("a", device="cuda"), 16, is_requested=False, job_bytes=int(job_gb * 2**30))
    assert [slot.environment["CUDA_VISIBLE_DEVICES"] for slot in slots] == ["0", "1"] * runs


@pytest.mark.usefixtures("two_gpus")
def test_requested_runs_take_turns_on_the_granted_gpus(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "5,GPU-8f6e")
    assert describe_slots(jobs_with("a", device="cuda"), 3, is_requested=True) == ["a 5", "a GPU-8f6e", "a 5"]


@pytest.mark.usefixtures("two_gpus")
@pytest.mark.parametrize(("hip", "variable"), [(None, "CUDA_VISIBLE_DEVICES"), ("7.0", "HIP_VISIBLE_DEVICES")])
def test_workers_get_the_variable_that_pytorch_reads(hip, variable, monkeypatch):
    monkeypatch.setattr(torch.version, "hip", hip)
    for name in VISIBLE_GPU_VARIABLES:
        monkeypatch.setenv(name, "2,3")
    slots = plan_slots(jobs_with("a", device="cuda"), 4, is_requested=False)
    assert [slot.environment for slot in slots] == [{variable: "2"}, {variable: "3"}]


class PausedRay(ForkingRay):
    """A cluster that runs no task, and interrupts the sweep when it first waits."""

    def wait(self, references, num_returns, timeout):
        raise InterruptedError([reference.task for reference in references])


def first_ray_tasks(jobs, address, monkeypatch, tmp_path) -> list[tuple[str, float]]:
    """Return the names and the reserved GPUs of the jobs that a sweep starts together on 4 cores and 2 GPUs."""
    ray = PausedRay(tmp_path, tmp_path)
    ray.resources = {"CPU": 4, "GPU": 2}
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(on_ray, "connect_to_cluster", lambda *arguments: nullcontext(ray))
    monkeypatch.setattr(on_ray._Scheduler, "close", lambda self: None)
    with pytest.raises(InterruptedError) as interrupt:
        next(on_ray.run_on_ray(jobs, tmp_path, 0, address, lambda: False, None))
    tasks = interrupt.value.args[0]
    return [(Path(task.job.folder).parent.name, options.get("num_gpus", 0)) for _, (task, *_), options in tasks]


def test_ray_makes_one_run_at_a_time_on_each_named_gpu(monkeypatch, tmp_path):
    names = {"a": "cuda:1", "b": "cuda:2", "c": "cuda", "d": "cpu"}
    jobs = [job for name, device in names.items() for job in jobs_with(name, device=device)]
    tasks = first_ray_tasks(jobs, "auto", monkeypatch, tmp_path)
    assert tasks == [(name, 0) for name in "abcddd"]


@pytest.mark.parametrize(("gpus", "share"), [({"cuda": 2}, 1), ({}, 0)])
def test_local_ray_reserves_only_gpus_that_the_runs_will_use(gpus, share, monkeypatch, tmp_path):
    monkeypatch.setattr(devices, "_gpu_counts", lambda: gpus)  # Ray also counts GPUs that PyTorch cannot use
    assert set(first_ray_tasks(jobs_with("a", device="auto"), None, monkeypatch, tmp_path)) == {("a", share)}


@pytest.mark.exhaustive
@on_gpu
def test_models_that_avoid_an_apple_gpu_use_all_cores() -> None:
    devices._DEVICES_WITH_SLOW_CALLS = frozenset({"gpu"})
    large = jobs_with("large", device="auto", model="mlp:hidden=4096", batch_size=512)
    assert describe_slots([*large, *jobs_with("small", device="auto")], 3) == ["large", "small", "small"]


def record_gpu(model):
    """Return the number of the GPU that the run's process may use, as a metric."""
    return float(os.environ.get("CUDA_VISIBLE_DEVICES", -1))


@pytest.mark.exhaustive
@pytest.mark.usefixtures("two_gpus")
@pytest.mark.filterwarnings("ignore:runs with this metrics are never reused")  # this module imports pytest
@pytest.mark.parametrize("metrics", [f"{__name__}:record_gpu", {"record_gpu": record_gpu}], ids=["name", "object"])
def test_each_worker_sees_only_its_own_gpu(metrics, monkeypatch, tmp_path):
    monkeypatch.setattr(processes, "available_cores", lambda: 4)
    monkeypatch.setattr(processes, "can_train_in_fork", lambda: False)
    table = p2pfl.sweep(SMALL, {"seed": [0, 1, 2, 3]}, out=tmp_path, device="auto", metrics=metrics)
    assert table["error"].isna().all()
    assert set(table["record_gpu"]) == {0, 1}


@pytest.mark.exhaustive
@needs_fork
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize(("gpus", "workers", "share"), [(2, 0, 1), (2, 4, 0.5), (0, 0, 0)])
def test_ray_reserves_a_gpu_for_each_run_that_can_use_one(gpus, workers, share, monkeypatch, tmp_path):
    ray = ForkingRay(tmp_path, tmp_path)
    ray.shares_disk = True
    ray.resources["GPU"] = gpus
    (tmp_path / "tmp").mkdir()
    monkeypatch.setitem(sys.modules, "ray", ray)
    grid = {"device": ["auto", "cpu"]}
    table = p2pfl.sweep(SMALL, grid, out=tmp_path / "runs", on="ray", address="auto", workers=workers)
    assert table["error"].isna().all()
    assert ray.reserved_gpus == [share, 0]


@pytest.mark.exhaustive
@on_gpu
def test_table_and_analysis_show_that_runs_have_used_different_devices(tmp_path: Path) -> None:
    def run(seeds: list[int]) -> tuple[list[str], str]:
        lines: list[str] = []
        table = p2pfl.sweep(SMALL, {"seed": seeds}, out=tmp_path, device="auto", workers=1, say=lines.append)
        return list(table["trained_on"]), "\n".join(lines)

    assert run([0, 1]) == (["gpu", "gpu"], "")
    devices._gpu_counts = dict  # the sweep continues on a machine without a GPU
    trained_on, output = run([0, 1, 2])
    assert trained_on == ["gpu", "gpu", "cpu"], trained_on
    assert mentions(output, "2 runs on gpu", "1 run on cpu"), output
    analysis = programs.python("-m", "p2pfl", "analyze", str(tmp_path), within_s=50).stdout
    assert mentions(" ".join(analysis.split()), "2 runs on gpu", "1 run on cpu"), analysis


def test_gpus_differ_by_product_and_not_by_index():
    def summary(device, gpu):
        return {"engine": "matrix", "facts": {"device": device, "gpu": gpu}}

    same = [summary("cuda", "L4"), summary("cuda:1", "L4"), {}]
    assert describe_mixed_devices(same) == ""
    assert mentions(describe_mixed_devices([*same, summary("cuda", "T4")]), "2 runs on cuda (L4)", "1 run on cuda (T4)")
