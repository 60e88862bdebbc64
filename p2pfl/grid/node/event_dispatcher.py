"""Dispatches a grid node's events to its sinks and lets coroutines wait for a condition."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from weakref import WeakSet

import msgspec

from p2pfl.events import Refusal, RunEvent, Sink


class NodeEventDispatcher:
    """A dispatcher that timestamps each event, in seconds since its creation, and passes it to all sinks.

    Attributes:
        refusals: The number of rejected messages and connections, by reason code.
    """

    def __init__(self, sinks: tuple[Sink, ...]) -> None:
        self.refusals: Counter[str] = Counter()
        self._sinks = sinks
        self._start_time = time.monotonic()
        self._waiters: WeakSet[asyncio.Event] = WeakSet()  # an entry ends with its `wait_until`

    def report(self, event: RunEvent) -> None:
        """Pass an event to all sinks and wake the coroutines that are blocked in `wait_until`."""
        event = msgspec.structs.replace(event, time_s=time.monotonic() - self._start_time)
        if isinstance(event, Refusal):
            self.refusals[event.reason] += event.times
        for sink in self._sinks:
            sink(event)
        self.wake_waiters()

    def wake_waiters(self) -> None:
        """Wake the coroutines that are blocked in `wait_until`, so that they recheck their conditions."""
        for waiter in self._waiters:
            waiter.set()

    async def wait_until(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        """Wait until `condition` is true, rechecking it after each event. Return False on timeout."""
        waiter = asyncio.Event()
        self._waiters.add(waiter)
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not condition():
                    waiter.clear()
                    await waiter.wait()
        return condition()
