"""Runs coroutines from synchronous code, such as scripts and notebooks.

Ctrl-C cancels the coroutine and waits for its cleanup, during which peers save their models. A second Ctrl-C stops
waiting.
"""

import asyncio
import signal
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import wraps
from typing import Any, TypeAlias

from p2pfl.runtime.forked_sockets import new_event_loop

_Main: TypeAlias = Callable[[asyncio.Event, Callable[[], None]], Coroutine[Any, Any, None]]
_POLL_INTERVAL_S = 1.0  # interval for checking that the loop still runs (on Windows, Ctrl-C is noticed only then)
_CLEANUP_TIMEOUT_S = 0.5  # time allowed for abandoned tasks to close their connections


def run_sync[T](work: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Run a coroutine to completion, using a separate thread if an event loop is already running, as in notebooks."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return _run_in_current_thread(work)
    thread = LoopThread("p2pfl")
    interrupted = True
    try:
        result = thread.run(work)
        interrupted = False
        return result
    except Exception:
        interrupted = False
        raise
    finally:
        thread.close(_CLEANUP_TIMEOUT_S if interrupted else None)


async def _wait_until_stopped(stopped: asyncio.Event, ready: Callable[[], None]) -> None:
    ready()
    await stopped.wait()


class LoopThread:
    """An asyncio event loop that runs in a daemon thread until `close` is called or its main coroutine returns.

    Attributes:
        failure: The exception raised by the main coroutine, or None.
    """

    loop: asyncio.AbstractEventLoop

    def __init__(self, name: str, main: _Main = _wait_until_stopped) -> None:
        """Start the coroutine `main(stopped, ready)` in a new thread, and block until it calls `ready`.

        An exception that `main` raises before then is re-raised here. `main` must return once the `stopped` event is
        set.
        """
        self.failure: BaseException | None = None
        self._stopped, ready = asyncio.Event(), threading.Event()

        async def serve() -> None:
            self.loop = asyncio.get_running_loop()
            await main(self._stopped, ready.set)

        def run() -> None:
            try:
                with asyncio.Runner(loop_factory=new_event_loop) as runner:
                    runner.run(serve())
            except BaseException as error:
                self.failure = error
            finally:
                ready.set()

        self._thread = threading.Thread(target=run, name=name, daemon=True)
        self._thread.start()
        ready.wait()
        if self.failure is not None:
            raise self.failure

    @property
    def is_alive(self) -> bool:
        return self._thread.is_alive()

    def close(self, timeout_s: float | None = None) -> None:
        """Stop the event loop's main coroutine and wait for its thread to exit. Repeated calls have no effect."""
        with suppress(RuntimeError):  # the loop is already closed
            self.loop.call_soon_threadsafe(self._stopped.set)
        self._thread.join(timeout_s)

    def run[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine on the thread's event loop, and block until its result is available.

        Raises:
            asyncio.CancelledError: The event loop stopped before the coroutine finished.
        """
        tasks: list[asyncio.Task[T]] = []
        finished = threading.Event()

        def begin() -> None:
            tasks.append(self.loop.create_task(work()))
            tasks[0].add_done_callback(lambda _: finished.set())

        def wait() -> None:
            while not finished.wait(_POLL_INTERVAL_S):
                if self.loop.is_closed():
                    raise asyncio.CancelledError

        def cancel() -> None:
            tasks[0].cancel()

        self.loop.call_soon_threadsafe(begin)
        try:
            wait()
        except KeyboardInterrupt:
            self.loop.call_soon_threadsafe(cancel)
            try:
                wait()
            except KeyboardInterrupt:
                self.loop.call_soon_threadsafe(cancel)
            raise
        return tasks[0].result()


def _run_in_current_thread[T](work: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Run a coroutine in the current thread like `asyncio.run`, but stop waiting for it after a second Ctrl-C."""
    runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)  # with a factory, the thread keeps its current loop
    loop, tasks = runner.get_loop(), list[asyncio.Task[T]]()
    # if True, the runner cancels the task on the first Ctrl-C
    runner_cancels = signal.getsignal(signal.SIGINT) is signal.default_int_handler

    async def whole() -> T:
        tasks.append(loop.create_task(work()))
        return await tasks[0]

    try:
        result = runner.run(whole())
    except KeyboardInterrupt:
        if tasks and not tasks[0].done() and not runner_cancels:
            with suppress(KeyboardInterrupt):
                tasks[0].cancel()
                loop.run_until_complete(asyncio.wait(tasks))
        if tasks and not tasks[0].done():
            _force_close_loop(loop)
        else:
            runner.close()
        raise
    except BaseException:
        runner.close()
        raise
    runner.close()
    return result


def _force_close_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Cancel all tasks on an event loop, wait briefly, and close the loop even if some tasks are still running."""
    loop.set_exception_handler(lambda _, context: None)  # ignore errors of abandoned tasks
    tasks = asyncio.all_tasks(loop)
    for task in tasks:
        task.cancel()
    loop.run_until_complete(asyncio.wait(tasks, timeout=_CLEANUP_TIMEOUT_S))
    loop.close()


def make_sync[**P, T](work: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, T]:
    """Wrap a coroutine function in a blocking function that takes the same arguments."""

    @wraps(work)
    def wait(*args: P.args, **kwargs: P.kwargs) -> T:
        return run_sync(lambda: work(*args, **kwargs))

    wait.__name__ = wait.__qualname__ = work.__name__.removesuffix("_async")
    return wait
