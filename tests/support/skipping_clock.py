"""Runs coroutines on an event loop with a simulated clock that skips all waiting."""

import asyncio
import selectors
from collections.abc import Coroutine
from typing import Any


class _SkippingSelector(selectors.SelectSelector):
    """A selector that never blocks, and advances a simulated clock by each requested timeout instead."""

    elapsed_s = 0.0

    def select(self, timeout: float | None = None) -> list[Any]:
        if timeout:
            self.elapsed_s += timeout
        return super().select(0)


def run_with_simulated_clock[T](coroutine: Coroutine[Any, Any, T]) -> T:
    selector = _SkippingSelector()
    loop = asyncio.SelectorEventLoop(selector)
    loop.time = lambda: selector.elapsed_s  # type: ignore[method-assign]  # replaces the loop's clock
    try:
        return loop.run_until_complete(coroutine)
    finally:
        loop.close()
