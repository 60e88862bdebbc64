"""Runs the jobs of a sweep in local worker processes, as many as the cores, the memory and the GPUs allow.

The parent sends a job as JSON, or an empty message to stop the running job. The child replies with a result row as
JSON. A child that receives SIGTERM stops its job too, and the parent then stops the whole sweep.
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
    Supervisor,
    can_train_in_fork,
    listen_to_parent,
    start_child,
    start_interpreter,
)
from p2pfl.runtime.resources import INTERPRETER_BYTES, available_cores, workers_fitting_memory
from p2pfl.runtime.shared_memory import SharedArena
from p2pfl.runtime.signals import block_sigterm, defer_sigterm, has_deferred_sigterm
from p2pfl.simulation.matrix.worker_plan import estimate_round_s
from p2pfl.simulation.sweeps.gpu_slots import Slot, plan_slots
from p2pfl.simulation.sweeps.job_memory import estimate_job_bytes
from p2pfl.simulation.sweeps.jobs import Row, SweepJob, custom_functions, resolve_job, run_job, uses_in_memory_objects
from p2pfl.simulation.workers.spawning import (
    SPAWN_S,
    WorkerProgram,
    WorkerSpawner,
    WorkersUnavailable,
)
from p2pfl.telemetry.streams import escape_streams

_POLL_INTERVAL_S = 0.1  # polling interval for stop requests
ORPHAN_GRACE_S = 60.0  # time allowed to finish the current round after the parent exits
_SIGNAL_DELAY_S = 1.0  # a scheduler signals the processes of a job one after another, within this time


def run_in_processes(
    jobs: Sequence[SweepJob], workers: int, stopped: Callable[[], bool], warn: Callable[[str], None]
) -> Generator[Row]:
    """Run sweep jobs in up to `workers` processes (0 for as many as fit), and yield each row as its job ends.

    With one worker or one job, the work is done in this process. The same applies, after a warning, if the jobs' Python
    objects cannot be sent to workers. Once `stopped` returns True, no new job starts and running jobs stop after their
    current round. Closing the generator stops them immediately.

    A job that fails while the sweep is stopping has no row. The signal may have caused the error, and the next sweep
    repeats the job in any case.
    """
    is_worker_terminated = False

    def should_stop() -> bool:
        return is_worker_terminated or stopped()

    with closing(_run_all(jobs, workers, should_stop, warn)) as rows:
        for row in rows:
            is_worker_terminated |= row.pop("is_terminated", False)
            if row["summary"] is not None or not should_stop():
                yield row
    if is_worker_terminated and not stopped():
        warn("the sweep has stopped, because one of its workers received SIGTERM. Start it again to resume.")


def _plan_workers(jobs: Sequence[SweepJob], requested: int, stopped: Callable[[], bool]) -> list[Slot]:
    count = min(requested or available_cores(), len(jobs), MAX_WORKERS)
    if requested or count <= 1:
        return plan_slots(jobs, count, is_requested=bool(requested))
    job_bytes = estimate_job_bytes(jobs, stopped)
    count = min(count, workers_fitting_memory(INTERPRETER_BYTES + job_bytes))
    return plan_slots(jobs, count, is_requested=False, job_bytes=job_bytes)


def _run_all(
    jobs: Sequence[SweepJob], workers: int, stopped: Callable[[], bool], warn: Callable[[str], None]
) -> Generator[Row]:
    slots = _plan_workers(jobs, workers, stopped)
    if len(slots) <= 1:
        yield from _run_here(jobs, stopped)
    elif not any(map(uses_in_memory_objects, jobs)):
        yield from _run_in_workers(jobs, slots, stopped, _start_job_in_interpreter)
    elif can_train_in_fork():
        yield from _run_in_workers(jobs, slots, stopped, _start_job_in_fork, reuses_workers=False)
    elif workers:
        yield from _run_in_spawned_workers(jobs, slots, stopped, warn)
    else:
        yield from _run_here_then_spawn(jobs, slots, stopped, warn)


def _run_here(jobs: Iterable[SweepJob], stopped: Callable[[], bool]) -> Generator[Row]:
    for job in jobs:
        if stopped():
            return
        yield run_job(job, stopped)


def _run_here_then_spawn(
    jobs: Sequence[SweepJob], slots: Sequence[Slot], stopped: Callable[[], bool], warn: Callable[[str], None]
) -> Generator[Row]:
    """Run short jobs in this process for as long as workers would need to start, and only the rest in workers."""
    pending = list(jobs)
    selects_gpus = any(slot.environment for slot in slots)  # a run here would keep the first GPU open
    deadline = time.monotonic() + (0 if selects_gpus else SPAWN_S)
    while pending and not stopped() and time.monotonic() < deadline and _estimate_job_s(pending[0]) < SPAWN_S:
        yield run_job(pending.pop(0), stopped)
    slots = _plan_workers(pending, 0, stopped)
    if len(slots) <= 1 or stopped():
        yield from _run_here(pending, stopped)
    else:
        yield from _run_in_spawned_workers(pending, slots, stopped, warn)


def _estimate_job_s(job: SweepJob) -> float:
    with preserve_rng_state(torch.device("cpu")), suppress_warnings(".*"):
        try:
            problem = resolve_job(job)
            layout = problem.recipe.model_layout(problem.build())
        except Exception:  # the run fails at once, and reports the error
            return 0.0
        return problem.recipe.rounds * estimate_round_s(problem, "learners", layout)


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
    jobs: Sequence[SweepJob], slots: Sequence[Slot], stopped: Callable[[], bool], warn: Callable[[str], None]
) -> Generator[Row]:
    """Run jobs that need Python objects without `fork`. The workers get all objects once, and jobs refer to them."""
    objects = {id(value): value for job in jobs for value in job.objects.values()}
    functions = {name: function for job in jobs for name, function in custom_functions(job).items()}
    trials = [partial(resolve_job, job) for job in _jobs_with_distinct_code(jobs)]
    program = WorkerProgram(_serve_with_objects, objects, trials)
    unfinished = {job.folder: job for job in jobs}
    try:
        with closing(WorkerSpawner(program, functions, SharedArena())) as spawner:

            def start_job(job: SweepJob, slot: Slot) -> ChildProcess:
                return _send_job(spawner.start([slot.environment])[0], job)

            started = spawner.start([slot.environment for slot in slots])
            with closing(_run_in_workers(jobs, slots, stopped, start_job, started=started)) as rows:
                for row in rows:
                    del unfinished[row["folder"]]
                    yield row
    except WorkersUnavailable as warning:
        warn(str(warning))
    yield from _run_here(unfinished.values(), stopped)


def _run_in_workers(
    jobs: Sequence[SweepJob],
    slots: Sequence[Slot],
    stopped: Callable[[], bool],
    start_job: Callable[[SweepJob, Slot], ChildProcess],
    *,
    started: Sequence[ChildProcess] = (),
    reuses_workers: bool = True,
) -> Generator[Row]:
    """Keep a worker busy in each slot until all jobs have ended.

    Args:
        start_job: A function that starts a new worker on a job.
        started: The slots' workers, if they already wait for a job.
        reuses_workers: Whether a worker takes another job after its first.
    """
    pending = list(jobs)
    running: dict[ChildProcess, tuple[int, SweepJob]] = {}  # the index of each busy worker's slot, and its job
    is_stopping = False
    with Supervisor(grace_s=None) as supervisor:
        idle = {index: supervisor.add(child) for index, child in enumerate(started)}  # by the index of the slot
        while pending or running:
            if not is_stopping and stopped():
                is_stopping = True
                pending.clear()
                for child in running:
                    child.send(b"")
            busy = {index for index, _ in running.values()}
            for index, slot in enumerate(slots):
                job = None if index in busy else _take_job(pending, slot)
                if job is None:
                    continue
                child = _send_job(idle.pop(index), job) if index in idle else supervisor.add(start_job(job, slot))
                running[child] = index, job
            for child, reply in supervisor.poll(_POLL_INTERVAL_S, among=running):
                index, job = running.pop(child)
                if reply is None:
                    yield _crash_row(child, job, stopped)
                    continue
                if reuses_workers:
                    idle[index] = child
                else:
                    supervisor.stop(child)
                yield msgspec.json.decode(reply, type=Row)


def _crash_row(worker: ChildProcess, job: SweepJob, stopped: Callable[[], bool]) -> Row:
    """Return the row of a job whose worker has exited without a reply."""
    status = worker.wait()
    if status is not None and status < 0:  # this process may be the next to get a signal
        _wait_for_stop(stopped)
    return {"folder": job.folder, "error": f"the run's worker process exited with status {status}", "summary": None}


def _take_job(pending: list[SweepJob], slot: Slot) -> SweepJob | None:
    """Remove and return the first job that may run in a slot, if there is one."""
    for position, job in enumerate(pending):
        if job.folder in slot.folders:
            return pending.pop(position)
    return None


def _wait_for_stop(stopped: Callable[[], bool]) -> None:
    deadline = time.monotonic() + _SIGNAL_DELAY_S
    while not stopped() and time.monotonic() < deadline:
        time.sleep(_POLL_INTERVAL_S)  # `stopped` can only be polled


def _start_job_in_fork(job: SweepJob, slot: Slot) -> ChildProcess:
    """Fork a worker. The slot has no variables, because a machine with CUDA GPUs does not train in forks."""
    with block_sigterm():
        return start_child(_serve_jobs, job, method="fork")


def _start_job_in_interpreter(job: SweepJob, slot: Slot) -> ChildProcess:
    with block_sigterm():
        return _send_job(start_interpreter(_worker_main, environment={"OMP_NUM_THREADS": "1", **slot.environment}), job)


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
    defer_sigterm()

    def should_stop() -> bool:
        return stop.is_set() or has_deferred_sigterm()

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
    listen_to_parent(pipe, on_message, on_end, ORPHAN_GRACE_S)
    while (job := jobs.get()) is not None:
        row: Row = {"folder": job.folder, "error": None, "summary": None}
        if not should_stop():
            row = run_job(prepare(job), should_stop)
        row["is_terminated"] = has_deferred_sigterm()
        with suppress(OSError):  # the parent has exited, for example after a second Ctrl-C
            pipe.send_bytes(msgspec.json.encode(row))
