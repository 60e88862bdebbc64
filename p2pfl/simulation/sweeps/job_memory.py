"""Estimates the memory that the largest run of a sweep needs, which limits the number of parallel runs."""

import io
import logging
import os
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from multiprocessing.connection import Connection

import torch

from p2pfl.runtime.processes import Supervisor, can_fork, start_child
from p2pfl.runtime.resources import private_memory_bytes, used_cpu_s
from p2pfl.runtime.signals import block_sigterm, defer_sigterm
from p2pfl.simulation.setup.memory import estimate_run_bytes
from p2pfl.simulation.sweeps.jobs import SweepJob, resolve_job

_POLL_INTERVAL_S = 0.1  # polling interval for stop requests
_MAX_IDLE_S = 10.0  # time without any computation, after which the fork counts as deadlocked
_SIZE_INPUTS = ("model", "data", "train", "clients", "dtype", "image_size")  # besides the number of peers


def estimate_job_bytes(jobs: Sequence[SweepJob], stopped: Callable[[], bool]) -> int:
    """Return the memory for the data and the models of the largest job, or 0 on systems that cannot fork.

    The size of a model is known only after it is built for its data. A fork does that, so that the user's code can
    neither change nor crash this process. A thread pool that the code has already used, such as that of Polars, has no
    threads in a fork and never answers. The jobs from there on are not counted.
    """
    if not can_fork():
        return 0
    largest = 0
    last_cpu_s = 0.0
    with Supervisor(grace_s=0.0) as supervisor:
        with block_sigterm():
            probe = supervisor.add(start_child(_send_estimates, _select_largest_jobs(jobs), method="fork"))
        deadline = time.monotonic() + _MAX_IDLE_S
        while not stopped() and time.monotonic() < deadline:
            for _, message in supervisor.poll(_POLL_INTERVAL_S):
                if message is None:
                    return largest
                largest = max(largest, int(message))
            cpu_s = used_cpu_s(probe.process.pid)
            if cpu_s != last_cpu_s:
                last_cpu_s = cpu_s
                deadline = time.monotonic() + _MAX_IDLE_S
    return largest


def _select_largest_jobs(jobs: Sequence[SweepJob]) -> list[SweepJob]:
    """Return a job with the most peers for each combination of a model and data."""
    largest = {}
    for job in sorted(jobs, key=_count_models):
        inputs = tuple((job.settings.get(name), id(job.objects.get(name))) for name in _SIZE_INPUTS)
        largest[inputs] = job
    return list(largest.values())


def _count_models(job: SweepJob) -> int:
    return 1 if job.settings.get("algorithm") == "pooled" else int(job.settings.get("peers", 1))


def _send_estimates(pipe: Connection, jobs: Sequence[SweepJob]) -> None:
    defer_sigterm()
    torch.set_num_threads(1)
    logging.disable()
    nowhere = os.open(os.devnull, os.O_WRONLY)  # the runs themselves show what the user's code prints
    os.dup2(nowhere, 1)
    os.dup2(nowhere, 2)
    sys.stdout = sys.stderr = io.StringIO()  # another thread may have held the streams' locks during the fork
    before = private_memory_bytes()
    for job in jobs:
        with suppress(Exception, SystemExit):  # the run reports the error
            pipe.send_bytes(str(_estimate_bytes(job, before)).encode())


def _estimate_bytes(job: SweepJob, before: int) -> int:
    problem = resolve_job(job)
    layout = problem.recipe.model_layout(problem.build())
    loaded_bytes = max(0, private_memory_bytes() - before)
    return loaded_bytes + estimate_run_bytes(problem, layout)
