"""Runs a grid node in a background thread, for use from synchronous code."""

import asyncio
import atexit
from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from types import TracebackType
from typing import Any, Self

from p2pfl.errors import NetworkError
from p2pfl.grid.node.node import GridNode
from p2pfl.grid.node.serving import Service, serve
from p2pfl.runtime.run_sync import LoopThread


class Session:
    """A grid node that runs in a background thread until `close` is called.

    Attributes:
        node: The node, which runs on the event loop of the background thread. Call its methods through `run_coroutine`.
    """

    def __init__(self, node: GridNode, services: Iterable[Service] = ()) -> None:
        """Start the background thread and connect to the network. Raises the same errors as `GridNode`.

        Args:
            services: The services that the node offers to other nodes, if it belongs to a data owner.
        """
        self.node = node
        self._thread = LoopThread("p2pfl-network", partial(serve, node, tuple(services)))
        atexit.register(self.close)

    @property
    def failure(self) -> BaseException | None:
        """The error that stopped the node, or None if the node is running or was closed normally."""
        return self._thread.failure

    def run_coroutine[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine on the node's event loop and block until it returns its result.

        `work` creates the coroutine, as in `session.run_coroutine(lambda: session.node.ask(…))`.
        """
        if self.failure is not None:
            raise self.failure
        if not self._thread.is_alive:
            raise NetworkError(
                f"the connection to network {self.node.network!r} was closed. Call p2pfl.connect to reconnect."
            )
        try:
            return self._thread.run(work)
        except asyncio.CancelledError:
            raise self.failure or NetworkError(
                f"the connection to network {self.node.network!r} was closed during the call"
            ) from None

    def close(self) -> None:
        """Leave the network and stop the background thread. Further calls have no effect."""
        atexit.unregister(self.close)
        self._thread.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<network {self.node.network!r}, as {self.node.name}>"
