"""Runs tasks, such as those of a simulation, in worker processes that share memory.

Forked workers inherit the problem, including custom modules and losses, without any serialization or re-import. Where
forking is not possible, the caller starts new interpreters that run `serve_tasks` (see `simulation.workers`).
"""

from __future__ import annotations

import atexit
import logging
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from types import TracebackType
from typing import Self, TypeAlias

import msgspec

from p2pfl import errors
from p2pfl.lazy_torch import torch
from p2pfl.runtime.processes import (
    ChildProcess,
    Supervisor,
    can_fork,
    describe_exception,
    describe_exit,
    read_messages,
    start_child,
)
from p2pfl.runtime.resources import FORK_BYTES, available_cores, workers_fitting_memory
from p2pfl.runtime.signals import block_sigterm, defer_sigterm
from p2pfl.runtime.thread_limits import limit_threads

Task: TypeAlias = tuple[str, tuple[int, ...]]  # a method name and its arguments
TaskResult: TypeAlias = tuple[float, ...]
TaskMethods: TypeAlias = Mapping[str, Callable[..., TaskResult]]

_EXIT_GRACE_S = 2.0  # time allowed for a worker to exit on its own


class _WorkerReply(msgspec.Struct, array_like=True):
    """The result or error that a worker process returns for a task."""

    answer: tuple[float, ...] = ()
    error: str = ""
    kind: str = ""


_task_decoder: msgspec.msgpack.Decoder[Task] = msgspec.msgpack.Decoder(Task)
_reply_decoder: msgspec.msgpack.Decoder[_WorkerReply] = msgspec.msgpack.Decoder(_WorkerReply)


@contextmanager
def single_threaded() -> Iterator[None]:
    """Limit PyTorch to one thread in the `with` block, for bitwise reproducibility and to avoid CPU contention."""
    previous_count = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(previous_count)


def run_on_all_cores(jobs: Sequence[Callable[[], bytes]]) -> list[bytes]:
    """Run independent jobs in forked processes if possible, and return their results in order.

    A job that raises or warns there is repeated in this process, where the caller sees the problem.
    """
    if not can_fork():
        return [job() for job in jobs]
    count = min(available_cores(), len(jobs), workers_fitting_memory(FORK_BYTES))
    with Supervisor(grace_s=0.0) as supervisor:
        for first in range(count):
            supervisor.add(start_child(_send_results, jobs[first::count], method="fork"))
        results = [supervisor.children[index % count].receive() for index in range(len(jobs))]
    return [result or job() for result, job in zip(results, jobs, strict=True)]


def _send_results(pipe: Connection, jobs: Sequence[Callable[[], bytes]]) -> None:
    """Run all jobs and then send their results, which are empty for a job that has failed or warned."""
    logging.disable()  # a thread of the parent may have held the terminal's lock during the fork
    results = [b""] * len(jobs)
    for index, job in enumerate(jobs):
        with suppress(Exception), warnings.catch_warnings(record=True) as shown:
            result = job()
            if not shown:
                results[index] = result
    with suppress(OSError):  # the parent has exited
        for result in results:
            pipe.send_bytes(result)


class WorkerPool:
    """A pool of worker processes, which runs tasks in the current process if it has no workers.

    Use the pool as a context manager to stop the workers on exit.
    """

    def __init__(self, methods: TaskMethods, processes: Sequence[ChildProcess] = ()) -> None:
        """Take over processes that run `serve_tasks`.

        Args:
            methods: The functions that tasks can call, by name. They take integer arguments. Other processes see their
                changes only in tensors from `runtime.shared_memory`.
        """
        self._methods = methods
        self._supervisor = Supervisor(_EXIT_GRACE_S)
        for process in processes:
            self._supervisor.add(process)

    @classmethod
    def forked(cls, methods: TaskMethods, count: int) -> Self:
        """Create a pool of `count` forks of this process."""
        with block_sigterm():
            return cls(methods, [start_child(serve_tasks, methods, method="fork") for _ in range(count)])

    def __enter__(self) -> Self:
        # If a daemon thread still uses the pool at exit, `multiprocessing` would send SIGTERM and wait in vain.
        atexit.register(self._supervisor.kill)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        atexit.unregister(self._supervisor.kill)
        self._supervisor.__exit__(kind, error, trace)

    @property
    def count(self) -> int:
        """The number of processes that run tasks, which is 1 if tasks run in the current process."""
        return max(1, len(self._supervisor.children))

    def run_tasks(self, tasks: Sequence[Task], *, pinned: bool = False) -> list[TaskResult]:
        """Run each task on a free worker process, and return the results in the order of the tasks.

        Args:
            pinned: Whether to assign the same tasks to the same workers on every call, for tasks that keep state
                between calls.

        Raises:
            P2pflError: A method raised this error.
            TrainingError: A worker died, or a method raised any other exception.
        """
        workers = self._supervisor.children
        if not workers:
            return [self._methods[name](*arguments) for name, arguments in tasks]
        count = len(workers)
        indexed_tasks = list(enumerate(tasks))
        queues = [indexed_tasks[k::count] for k in range(count)] if pinned else [indexed_tasks] * count
        waiting = dict(zip(workers, queues, strict=True))
        in_progress: dict[ChildProcess, int] = {}
        results: list[TaskResult] = [()] * len(tasks)

        def feed(worker: ChildProcess) -> None:
            if waiting[worker]:
                in_progress[worker], task = waiting[worker].pop(0)
                worker.send(msgspec.msgpack.encode(task))

        for worker in workers:
            feed(worker)
        while in_progress:
            for worker, message in self._supervisor.poll(among=in_progress):
                results[in_progress.pop(worker)] = _decode_result(worker, message)
                feed(worker)
        return results


def _decode_result(worker: ChildProcess, message: bytes | None) -> TaskResult:
    if message is None:
        exit_status = describe_exit(worker.wait())
        raise errors.TrainingError(
            f"a worker process of the simulation exited with {exit_status}. If it ran out of memory, simulate fewer "
            "peers or set workers = 1."
        )
    reply = _reply_decoder.decode(message)
    if reply.error:
        raise getattr(errors, reply.kind, errors.TrainingError)(reply.error)
    return reply.answer


def serve_tasks(pipe: Connection, methods: TaskMethods) -> None:
    """Run the main loop of a worker process, which executes tasks from the pipe until the pipe closes."""
    defer_sigterm()  # the parent needs this worker to finish the round
    with limit_threads(1), suppress(OSError):  # the parent has exited
        for name, arguments in map(_task_decoder.decode, read_messages(pipe)):
            pipe.send_bytes(msgspec.msgpack.encode(_run_task(methods[name], arguments)))


def _run_task(method: Callable[..., TaskResult], arguments: tuple[int, ...]) -> _WorkerReply:
    try:
        return _WorkerReply(method(*arguments))
    except errors.P2pflError as error:
        return _WorkerReply(error=str(error), kind=type(error).__name__)
    except Exception as error:  # a custom module may raise any exception
        return _WorkerReply(error=describe_exception(error))
