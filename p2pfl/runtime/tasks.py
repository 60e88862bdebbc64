"""Manages the asyncio tasks of a live peer or grid node, and provides waits that survive cancellation."""

import asyncio
from collections.abc import Callable, Coroutine, Hashable
from contextlib import suppress
from types import TracebackType
from typing import Never, Self


class NamedTaskGroup:
    """An asyncio task group whose tasks can be canceled by name. Exiting the context waits for all tasks.

    Attributes:
        is_open: Whether `start` accepts new tasks. Set it to False to let only the existing tasks run.
    """

    def __init__(self, on_error: Callable[[Exception], None] | None = None) -> None:
        """Create the task group, with an optional callback `on_error` that receives the exceptions of its tasks.

        Without the callback, an exception cancels the group and is raised from it.
        """
        self.is_open = False
        self._on_error = on_error
        self._tasks: set[asyncio.Task[None]] = set()
        self._named: dict[Hashable, asyncio.Task[None]] = {}

    async def __aenter__(self) -> Self:
        self._group = await asyncio.TaskGroup().__aenter__()
        self.is_open = True
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._group.__aexit__(kind, error, trace)

    def start(self, work: Coroutine[object, object, None], name: Hashable = None) -> None:
        """Run a coroutine as a task, or discard it if the group is closed or shutting down.

        A task that has a `name` can be canceled with `cancel`.
        """
        guarded, task = self._run_guarded(work), None
        if self.is_open:
            with suppress(RuntimeError):  # the group is shutting down
                task = self._group.create_task(guarded)
        if task is None:
            guarded.close()
            work.close()
            return
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: work.close())  # a task canceled before it starts never awaits the coroutine
        if name is not None:
            self._named[name] = task
            task.add_done_callback(lambda finished: self._forget_name(name, finished))

    def _forget_name(self, name: Hashable, task: asyncio.Task[None]) -> None:
        if self._named.get(name) is task:  # a newer task may have taken over the name
            del self._named[name]

    async def _run_guarded(self, work: Coroutine[object, object, None]) -> None:
        try:
            await work
        except Exception as error:
            if self._on_error is None:
                raise
            self._on_error(error)

    def cancel(self, name: Hashable) -> None:
        """Cancel the task with the given name, if it is running."""
        if name in self._named:
            self._named[name].cancel()

    def close(self) -> None:
        """Cancel all tasks in the group and stop accepting new tasks."""
        self.is_open = False
        for task in tuple(self._tasks):
            task.cancel()


async def await_shielded[T](task: asyncio.Future[T]) -> T:
    """Await a task without passing on a cancellation. The caller must then retrieve the task's error itself.

    Since Python 3.14, `asyncio.shield` would also log that error with a traceback.
    """
    await asyncio.wait([task])
    return task.result()


async def run_uncancelable(work: Coroutine[object, object, None]) -> None:
    """Run a coroutine to completion even if the caller is canceled, and re-raise the cancellation afterwards."""
    task, canceled = asyncio.ensure_future(work), False
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError:
            canceled = True
    task.result()
    if canceled:
        raise asyncio.CancelledError


async def run_unless[T](work: Coroutine[object, object, T], guard: Coroutine[object, object, Never]) -> T:
    """Await a coroutine. If `guard` raises an exception first, cancel the coroutine and raise that exception."""
    guard_task = asyncio.ensure_future(guard)
    try:
        async with asyncio.timeout(None) as scope:

            def interrupt(_: object) -> None:
                with suppress(RuntimeError):  # the coroutine has just ended
                    scope.reschedule(0)

            guard_task.add_done_callback(interrupt)
            return await work
    except TimeoutError:
        if scope.expired():
            guard_task.result()
        raise
    finally:
        if not guard_task.cancel() and not guard_task.cancelled():
            guard_task.exception()  # mark the exception as retrieved


async def run_with_graceful_stop[T](work: Coroutine[object, object, T], request_stop: Callable[[], None]) -> T:
    """Await a coroutine, and on cancellation call `request_stop` to stop it gracefully and wait for it to finish.

    A second cancellation cancels the coroutine itself.
    """
    task = asyncio.ensure_future(work)
    try:
        return await await_shielded(task)
    except asyncio.CancelledError:
        if not task.done():
            request_stop()
            try:
                await asyncio.wait([task])
            except asyncio.CancelledError:
                task.cancel()
                await asyncio.wait([task])
        if not task.cancelled():
            task.exception()  # mark the exception as retrieved, since the caller has canceled
        raise
