"""Decides which runs of a sweep share a GPU. Every process that opens a CUDA GPU takes hundreds of MB of its memory."""

import os
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import cycle

import torch

from p2pfl.errors import P2pflError, suppress_warnings
from p2pfl.learning.devices import count_gpus, find_device, has_slow_calls
from p2pfl.recipe.from_settings import build_run_recipe
from p2pfl.recipe.user_code.loading import register_custom_functions
from p2pfl.simulation.sweeps.jobs import SweepJob, resolve_job

_CUDA_VARIABLE = "CUDA_VISIBLE_DEVICES"
VISIBLE_GPU_VARIABLES = ("HIP_VISIBLE_DEVICES", _CUDA_VARIABLE)  # only AMD's GPUs use the first, and prefer it
_MAX_RUNS_PER_GPU = 4
_RUN_BYTES = 6 << 30  # for a process, the libraries' workspaces and the activations
_JOB_COPIES = 4  # because mixing and verification need further copies of the models
_STEP_SIZE_SETTINGS = ("model", "data", "image_size", "peers", "batch_size", "dtype")


@dataclass(frozen=True)
class Slot:
    """A place for one run at a time.

    Attributes:
        folders: The folders of the jobs that may run here.
        environment: The variables that show the slot's worker only its own GPU, if there are several.
    """

    folders: frozenset[str]
    environment: Mapping[str, str] = field(default_factory=dict)


def requested_devices(jobs: Sequence[SweepJob]) -> dict[str, str]:
    """Return the device that each job asks for, by the job's folder."""
    return _with_gpu_indices({job.folder: _requested_device(job) for job in jobs})


def local_devices(jobs: Sequence[SweepJob]) -> dict[str, str]:
    """Return the device that each job will use on this machine, by the job's folder."""
    devices = {}
    chosen_by_size: dict[tuple[object, ...], str] = {}
    for job in jobs:
        requested = _requested_device(job)
        try:
            device = find_device(requested)
        except P2pflError:  # the run reports the error
            device = "cpu"
        if requested == "auto" and has_slow_calls(torch.device(device)) and not (job.objects or job.functions):
            size = tuple(job.settings.get(name) for name in _STEP_SIZE_SETTINGS)
            if size not in chosen_by_size:
                chosen_by_size[size] = _device_for_model(job)
            device = chosen_by_size[size]
        devices[job.folder] = device
    return _with_gpu_indices(devices)


def _with_gpu_indices(devices: dict[str, str]) -> dict[str, str]:
    """If any job names a GPU's index, put the jobs without an index on the first GPU, so that they avoid the others."""
    indexed = [device for device in devices.values() if ":" in device]
    if not indexed:
        return devices
    first_gpu = f"{indexed[0].partition(':')[0]}:0"
    return {folder: device if device == "cpu" or ":" in device else first_gpu for folder, device in devices.items()}


def _requested_device(job: SweepJob) -> str:
    """Return a job's `device` setting, or "cpu" if its other settings select an engine that uses no GPU."""
    device = str(job.settings.get("device", "cpu"))
    if device.partition(":")[0] == "cpu":
        return "cpu"
    try:
        recipe = build_run_recipe(register_custom_functions(job.settings))
    except P2pflError:  # the run fails at once, and reports the error
        return "cpu"
    return device if "engine" in job.objects or recipe.engine in ("auto", "matrix", "event") else "cpu"


def plan_slots(jobs: Sequence[SweepJob], count: int, is_requested: bool, job_bytes: int = 0) -> list[Slot]:
    """Return a few slots for each GPU that the jobs use, and the rest of `count` slots for the jobs on the CPU.

    If the user has requested the count, there are exactly that many slots, which take the GPUs in turns.

    Args:
        job_bytes: The memory for the data and the models of the largest job, or 0 if it is unknown.
    """
    if count <= 1:
        return [Slot(frozenset(job.folder for job in jobs))]
    folders = defaultdict(list)
    for folder, device in local_devices(jobs).items():
        folders[device].append(folder)
    if is_requested:
        all_folders = frozenset(job.folder for job in jobs)
        gpus = folders.keys() - {"cpu"}
        environments = cycle(_gpu_environments(gpus.pop()) if len(gpus) == 1 else [{}])
        return [Slot(all_folders, next(environments)) for _ in range(count)]
    on_cpu = folders.pop("cpu", [])
    slots = []
    for device, on_gpu in folders.items():
        gpu_environments = _gpu_environments(device) * _runs_per_gpu(device, job_bytes)
        slots += [Slot(frozenset(on_gpu), each) for each in gpu_environments[: min(count, len(on_gpu))]]
    return slots + [Slot(frozenset(on_cpu))] * min(len(on_cpu), max(1, count - len(slots)))


def _runs_per_gpu(device: str, job_bytes: int) -> int:
    """Return how many runs share each GPU that a device name may mean. A small run mostly waits for its own process."""
    kind, _, index = device.partition(":")
    if kind != "cuda" or not job_bytes:
        return 1
    try:  # unlike the free memory, this does not open the GPU
        indices = [int(index)] if index else range(count_gpus(kind))
        memory_bytes = min(torch.cuda.get_device_properties(each).total_memory for each in indices)
    except RuntimeError, AssertionError:  # the run reports a GPU that cannot be used
        return 1
    return int(max(1, min(_MAX_RUNS_PER_GPU, memory_bytes // (_RUN_BYTES + _JOB_COPIES * job_bytes))))


def _device_for_model(job: SweepJob) -> str:
    """Return the device that `auto` chooses for a job's built-in model, which is the CPU for a small one."""
    try:
        with suppress_warnings():
            return resolve_job(job).choose_device().type
    except P2pflError:  # the run reports the error
        return "cpu"


def _gpu_environments(device: str) -> list[dict[str, str]]:
    """Return the variables that select each of the GPUs that a device name may mean."""
    count = count_gpus(device)  # 0 for a name with an index
    if count <= 1:
        return [{}]
    for variable in VISIBLE_GPU_VARIABLES if torch.version.hip else [_CUDA_VARIABLE]:
        if visible := os.environ.get(variable):  # a scheduler may have granted only some GPUs
            return [{variable: name.strip()} for name in visible.split(",")[:count]]
    return [{_CUDA_VARIABLE: str(index)} for index in range(count)]
