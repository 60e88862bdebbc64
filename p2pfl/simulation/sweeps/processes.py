"""Runs the jobs of a sweep in local worker processes, with one process per core and one job per process.

The parent sends a job as JSON, or an empty message to stop the running job. The child replies with a result row as
JSON.
"""

import os
import sys
import threading
from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from multiprocessing.connection import Connection
from queue import SimpleQueue

import msgspec

from p2pfl.runtime.processes import (
    ChildProcess,
    can_train_in_fork,
    listen_to_parent,
    start_child,
    start_interpreter,
    stop_children,
    wait_for_children,
)
from p2pfl.simulation.sweeps.jobs import Row, SweepJob, run_job, uses_in_memory_objects
from p2pfl.telemetry.streams import escape_streams

_POLL_INTERVAL_S = 0.1  # polling interval for stop requests
_GRACE_S = 60.0  # time allowed to finish the current round after the parent exits


def run_in_processes(
    jobs: Sequence[SweepJob], max_workers: int, stopped: Callable[[], bool]
) -> Generator[Row, None, None]:
    """Run sweep jobs in up to `max_workers` worker processes, and yield each result row as its job finishes.

    With one worker or one job, the work is done in this process. Jobs that need in-memory Python objects each run in a
    new fork, or in this process if forking is not possible. Once `stopped` returns True, no new job starts and running
    jobs stop after their current round. Closing the generator stops them immediately.
    """
    needs_objects = any(map(uses_in_memory_objects, jobs))
    if max_workers == 1 or len(jobs) <= 1 or (needs_objects and not can_train_in_fork()):
        for job in jobs:
            if stopped():
                return
            yield run_job(job, stopped)
        return
    pending, stopping = list(jobs), False
    running: dict[ChildProcess, SweepJob] = {}
    idle: list[ChildProcess] = []
    try:
        while pending or running:
            if not stopping and stopped():
                stopping = True
                pending.clear()
                for child in running:
                    child.send(b"")
            while pending and len(running) < max_workers:
                job = pending.pop(0)
                if needs_objects:
                    child = start_child(_serve_jobs, job, method="fork")
                else:
                    child = (
                        idle.pop() if idle else start_interpreter(_worker_main, environment={"OMP_NUM_THREADS": "1"})
                    )
                    child.send(msgspec.json.encode(job))
                running[child] = job
            for child in wait_for_children(running, _POLL_INTERVAL_S):
                reply = child.receive()
                if reply is None or needs_objects:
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


def _worker_main(pipe: Connection) -> None:
    escape_streams()
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # keep prints from user code out of the sweep's stdout
    _serve_jobs(pipe)


def _serve_jobs(pipe: Connection, first_job: SweepJob | None = None) -> None:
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
        row = run_job(job, stop.is_set)
        with suppress(OSError):  # the parent has exited, for example after a second Ctrl-C
            pipe.send_bytes(msgspec.json.encode(row))
