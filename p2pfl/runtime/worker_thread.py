"""Runs blocking functions in daemon threads, so that a hanging function cannot prevent the process from exiting."""

import asyncio
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from queue import SimpleQueue

# In a process with many peers, every system call of a thread would wait 5 ms for the GIL, which is Python's default.
_MANY_THREADS, _SWITCH_INTERVAL_S = 12, 0.0005
_saved_intervals: list[float] = []
_interval_lock = threading.Lock()

_compute_lock: AbstractContextManager[object] = nullcontext()  # held by the worker that is currently computing


def serialize_computation() -> None:
    """Allow only one worker thread in this process to compute at a time from now on.

    When many threads compute concurrently, each holds the GIL for several milliseconds at a time. The event loop needs
    the GIL for every message and would respond so late that other peers declare this process's peers dead.
    """
    global _compute_lock
    _compute_lock = threading.Lock()


@contextmanager
def _short_switch_interval() -> Iterator[None]:
    """Shorten the interpreter's switch interval until the last thread leaves this block."""
    with _interval_lock:
        _saved_intervals.append(sys.getswitchinterval())
        sys.setswitchinterval(min(sys.getswitchinterval(), _SWITCH_INTERVAL_S))
    try:
        yield
    finally:
        with _interval_lock:
            sys.setswitchinterval(_saved_intervals.pop())


class DaemonExecutor(Executor):
    """An executor that runs tasks in submission order in a single daemon thread.

    The standard library's executors are unsuitable, because the interpreter waits for them indefinitely at exit.
    """

    def __init__(self, name: str, *, uses_compute_lock: bool = True) -> None:
        """Create the executor. Its thread starts when the first task is submitted.

        If `uses_compute_lock` is False, the executor is exempt from the limit set by `serialize_computation`.
        """
        self._uses_compute_lock = uses_compute_lock
        self._queue: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._is_started = False
        self.last_task: Future[None] | None = None  # completes with the last submitted task, but holds no result

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Schedule a function to run after all previously submitted tasks, and return a future for its result."""
        future: Future[T] = Future()
        finished: Future[None] = Future()
        finished.set_running_or_notify_cancel()  # a waiter that gives up cannot cancel this future

        def work() -> None:
            resolve: Callable[[], None] | None = None
            with _compute_lock if self._uses_compute_lock else nullcontext():
                if future.set_running_or_notify_cancel():  # skip a task that was canceled while it was waiting
                    try:
                        resolve = partial(future.set_result, fn(*args, **kwargs))
                    except BaseException as error:  # re-raised in the caller that waits for the result
                        resolve = partial(future.set_exception, error)
            if resolve is not None:
                resolve()
            finished.set_result(None)

        self._queue.put(work)
        self.last_task = finished
        if not self._is_started:
            self._is_started = True
            self._thread.start()
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Stop accepting tasks and, if `wait` is True, wait for the submitted tasks to finish."""
        self._queue.put(None)
        if wait and self._is_started:
            self._thread.join()

    def _run(self) -> None:
        is_crowded = self._uses_compute_lock and threading.active_count() > _MANY_THREADS
        with _short_switch_interval() if is_crowded else nullcontext():
            while (work := self._queue.get()) is not None:
                work()
                del work  # free the models that the task references


async def run_in_daemon_thread[T](function: Callable[[], T]) -> T:
    """Call a blocking function in a new daemon thread, and return its result or raise its exception."""
    loop, finished = asyncio.get_running_loop(), asyncio.Event()

    def wake(_: object) -> None:
        with suppress(RuntimeError):  # the loop is already closed
            loop.call_soon_threadsafe(finished.set)

    worker = DaemonExecutor("p2pfl-call", uses_compute_lock=False)
    future = worker.submit(function)
    future.add_done_callback(wake)
    worker.shutdown(wait=False)
    await finished.wait()
    try:
        return future.result()
    except SystemExit as error:  # SystemExit would stop the event loop
        raise RuntimeError("a function in a worker thread called sys.exit") from error
