"""Runs the jobs of a sweep in local worker processes, with one process per core and one job per process.

The parent sends a job as JSON, or an empty message to stop the running job. The child replies with a result row as
JSON.
"""

import os
import sys
import threading
import time
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from multiprocessing.connection import Connection
from queue import SimpleQueue

import msgspec
import torch

from p2pfl.errors import suppress_warnings
from p2pfl.learning.modules import preserve_rng_state
from p2pfl.runtime.processes import (
    MAX_WORKERS,
    ChildProcess,
    can_train_in_fork,
    listen_to_parent,
    start_child,
    start_interpreter,
    stop_children,
    wait_for_children,
)
from p2pfl.runtime.shared_memory import SharedArena
from p2pfl.runtime.worker_pool import available_cores
from p2pfl.simulation.matrix.worker_plan import estimate_round_s
from p2pfl.simulation.sweeps.jobs import Row, SweepJob, custom_functions, resolve_job, run_job, uses_in_memory_objects
from p2pfl.simulation.workers.spawning import (
    SPAWN_S,
    WorkerProgram,
    WorkerSpawner,
    WorkersUnavailable,
    workers_fitting_memory,
)
from p2pfl.telemetry.streams import escape_streams

_POLL_INTERVAL_S = 0.1  # polling interval for stop requests
_GRACE_S = 60.0  # time allowed to finish the current round after the parent exits


def run_in_processes(
    jobs: Sequence[SweepJob], workers: int, stopped: Callable[[], bool], warn: Callable[[str], None]
) -> Generator[Row, None, None]:
    """Run sweep jobs in up to `workers` processes (0 for one per core), and yield each row as its job finishes.

    With one worker or one job, the work is done in this process. The same applies, after a warning, if the jobs' Python
    objects cannot be sent to workers. Once `stopped` returns True, no new job starts and running jobs stop after their
    current round. Closing the generator stops them immediately.
    """
    count = min(workers or available_cores(), len(jobs), MAX_WORKERS)
    if count <= 1:
        yield from _run_here(jobs, stopped)
    elif not any(map(uses_in_memory_objects, jobs)):
        yield from _run_in_workers(jobs, count, stopped, _start_job_in_interpreter)
    elif can_train_in_fork():
        fork_job = partial(start_child, _serve_jobs, method="fork")
        yield from _run_in_workers(jobs, count, stopped, fork_job, reuses_workers=False)
    elif workers:
        yield from _run_in_spawned_workers(jobs, count, stopped, warn)
    else:
        yield from _run_here_then_spawn(jobs, min(count, workers_fitting_memory()), stopped, warn)


def _run_here(jobs: Iterable[SweepJob], stopped: Callable[[], bool]) -> Generator[Row, None, None]:
    for job in jobs:
        if stopped():
            return
        yield run_job(job, stopped)


def _run_here_then_spawn(
    jobs: Sequence[SweepJob], count: int, stopped: Callable[[], bool], warn: Callable[[str], None]
) -> Generator[Row, None, None]:
    """Run short jobs in this process for as long as workers would need to start, and only the rest in workers."""
    pending = list(jobs)
    deadline = time.monotonic() + SPAWN_S
    while pending and not stopped() and time.monotonic() < deadline and _estimate_job_s(pending[0]) < SPAWN_S:
        yield run_job(pending.pop(0), stopped)
    count = min(count, len(pending))
    if count <= 1 or stopped() or any(map(_may_use_gpu, pending)):  # several workers could fill the GPU's memory
        yield from _run_here(pending, stopped)
    else:
        yield from _run_in_spawned_workers(pending, count, stopped, warn)


def _estimate_job_s(job: SweepJob) -> float:
    with preserve_rng_state(torch.device("cpu")), suppress_warnings(".*"):
        try:
            problem = resolve_job(job)
            layout = problem.recipe.model_layout(problem.build())
        except Exception:  # the run fails at once, and reports the error
            return 0.0
        return problem.recipe.rounds * estimate_round_s(problem, "learners", layout)


def _may_use_gpu(job: SweepJob) -> bool:
    return job.settings.get("device", "cpu") != "cpu" and torch.accelerator.is_available()


def _jobs_with_distinct_code(jobs: Sequence[SweepJob]) -> list[SweepJob]:
    """Return the jobs that are the first to use one of the user's models, functions or types of dataset."""
    seen: set[int] = set()
    selected = []
    for job in jobs:
        values = [*job.objects.values(), *custom_functions(job).values()]
        code = {id(value if callable(value) else type(value)) for value in values}
        if not code <= seen:
            seen |= code
            selected.append(job)
    return selected


def _run_in_spawned_workers(
    jobs: Sequence[SweepJob], count: int, stopped: Callable[[], bool], warn: Callable[[str], None]
) -> Generator[Row, None, None]:
    """Run jobs that need Python objects without `fork`. The workers get all objects once, and jobs refer to them."""
    objects = {id(value): value for job in jobs for value in job.objects.values()}
    functions = {name: function for job in jobs for name, function in custom_functions(job).items()}
    trials = [partial(resolve_job, job) for job in _jobs_with_distinct_code(jobs)]
    program = WorkerProgram(_serve_with_objects, objects, trials)
    unfinished = {job.folder: job for job in jobs}
    try:
        with closing(WorkerSpawner(program, functions, SharedArena())) as spawner:

            def start_job(job: SweepJob) -> ChildProcess:
                return _send_job(spawner.start(1)[0], job)

            with closing(_run_in_workers(jobs, count, stopped, start_job, started=spawner.start(count))) as rows:
                for row in rows:
                    del unfinished[row["folder"]]
                    yield row
    except WorkersUnavailable as warning:
        warn(str(warning))
    yield from _run_here(unfinished.values(), stopped)


def _run_in_workers(
    jobs: Sequence[SweepJob],
    count: int,
    stopped: Callable[[], bool],
    start_job: Callable[[SweepJob], ChildProcess],
    *,
    started: Sequence[ChildProcess] = (),
    reuses_workers: bool = True,
) -> Generator[Row, None, None]:
    """Keep `count` workers busy until all jobs have ended.

    Args:
        start_job: A function that starts a new worker on a job.
        started: The workers that already wait for a job.
        reuses_workers: Whether a worker takes another job after its first.
    """
    pending = list(jobs)
    idle = list(started)
    stopping = False
    running: dict[ChildProcess, SweepJob] = {}
    try:
        while pending or running:
            if not stopping and stopped():
                stopping = True
                pending.clear()
                for child in running:
                    child.send(b"")
            while pending and len(running) < count:
                job = pending.pop(0)
                child = _send_job(idle.pop(), job) if idle else start_job(job)
                running[child] = job
            for child in wait_for_children(running, _POLL_INTERVAL_S):
                reply = child.receive()
                if reply is None or not reuses_workers:
                    stop_children([child], None)
                else:
                    idle.append(child)
                job = running.pop(child)
                if reply is None:
                    error = f"the run's worker process exited with status {child.wait()}"
                    yield {"folder": job.folder, "error": error, "summary": None}
                else:
                    yield msgspec.json.decode(reply, type=Row)
    finally:
        stop_children([*running, *idle], 0.0 if running else None)


def _start_job_in_interpreter(job: SweepJob) -> ChildProcess:
    return _send_job(start_interpreter(_worker_main, environment={"OMP_NUM_THREADS": "1"}), job)


def _send_job(worker: ChildProcess, job: SweepJob) -> ChildProcess:
    """Send a job with the IDs of its objects in their place, and return the worker."""
    ids = {name: id(value) for name, value in job.objects.items()}
    worker.send(msgspec.json.encode(msgspec.structs.replace(job, objects=ids)))
    return worker


def _serve_with_objects(pipe: Connection, load_objects: Callable[[], Mapping[int, object]]) -> None:
    def with_objects(job: SweepJob) -> SweepJob:
        objects = load_objects()  # new copies, because a run may change an object's state
        return msgspec.structs.replace(job, objects={name: objects[key] for name, key in job.objects.items()})

    _serve_jobs(pipe, prepare=with_objects)


def _worker_main(pipe: Connection) -> None:
    escape_streams()
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # keep prints from user code out of the sweep's stdout
    _serve_jobs(pipe)


def _serve_jobs(
    pipe: Connection, first_job: SweepJob | None = None, prepare: Callable[[SweepJob], SweepJob] = lambda job: job
) -> None:
    """Run the jobs that a worker process receives until the pipe to the parent closes."""
    jobs: SimpleQueue[SweepJob | None] = SimpleQueue()
    stop = threading.Event()

    def on_message(message: bytes) -> None:
        if message:
            jobs.put(msgspec.json.decode(message, type=SweepJob))
        else:
            stop.set()

    def on_end() -> None:
        stop.set()
        jobs.put(None)

    if first_job is not None:
        jobs.put(first_job)
    listen_to_parent(pipe, on_message, on_end, _GRACE_S)
    while (job := jobs.get()) is not None:
        row = run_job(prepare(job), stop.is_set)
        with suppress(OSError):  # the parent has exited, for example after a second Ctrl-C
            pipe.send_bytes(msgspec.json.encode(row))
