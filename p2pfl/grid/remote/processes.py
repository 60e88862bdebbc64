"""Runs each worker in a separate process. PyTorch is imported once, before the processes are forked.

On macOS and Windows, each worker starts a new interpreter instead, because Apple's libraries are not fork-safe and
Windows has no fork.

Each worker holds one end of a connected pair of loopback sockets, so no port is open to other programs. If the parent
exits for any reason, the sockets close and the worker exits.
"""

import os
import socket
import sys
import weakref
from collections.abc import Sequence
from contextlib import suppress
from multiprocessing.connection import Connection

from p2pfl.runtime.pipes import loopback_pair
from p2pfl.runtime.processes import (
    ChildProcess,
    adopt_socket,
    start_child,
    start_interpreter,
    stop_children,
)


class WorkerProcesses:
    """The child processes of a set of workers. They terminate on `close` or when the parent process exits."""

    def __init__(self, names: Sequence[str], threads: int, max_bytes: int, platform: str = sys.platform) -> None:
        """Start one worker process per name, each with `threads` compute threads."""
        pairs = [loopback_pair() for _ in names]
        self.connections = [parent_end for parent_end, _ in pairs]
        child_ends = [child_end for _, child_end in pairs]
        workers = {
            child_end.fileno(): f"{child_end.fileno()}={name}"
            for child_end, name in zip(child_ends, names, strict=True)
        }
        groups = [[descriptor] for descriptor in workers] if platform in ("darwin", "win32") else [list(workers)]
        # A process must be single-threaded when it forks.
        environment = {"OPENBLAS_NUM_THREADS": os.environ.get("OPENBLAS_NUM_THREADS", "1")}
        processes = [
            start_interpreter(
                _main,
                str(threads),
                str(max_bytes),
                *(workers[descriptor] for descriptor in group),
                environment=environment,
                descriptors=group,
            )
            for group in groups
        ]
        for child_end in child_ends:
            child_end.close()
        self.close = weakref.finalize(self, _stop_workers, processes, self.connections)  # also runs at exit


def _stop_workers(processes: Sequence[ChildProcess], connections: Sequence[socket.socket]) -> None:
    """Close the sockets so that the worker processes exit, and kill any process that does not exit in time."""
    for connection in connections:
        connection.close()
    stop_children(processes)


def _run_worker(connection: socket.socket, name: str, threads: int, max_bytes: int) -> None:
    import torch

    from p2pfl.grid.remote.channels import MessageReader, write_message
    from p2pfl.grid.remote.store import TensorStore
    from p2pfl.seeds import derive_seed

    torch.set_num_threads(threads)
    torch.manual_seed(derive_seed(0, "worker", name))  # otherwise all workers would draw the same dropout masks
    store = TensorStore(name, max_bytes=max_bytes)
    requests = MessageReader(connection)
    max_message_bytes = 2 * max_bytes + (1 << 20)  # above the store's limit, so that the store reports the error
    while (message := requests.read_message(max_message_bytes)) is not None:
        response = store.handle_request(message)
        if response:
            write_message(connection, response)


def _main(pipe: Connection, threads: str, max_bytes: str, *workers: str) -> None:
    import torch

    import p2pfl.grid.remote.store  # noqa: F401

    torch.empty(1, device="meta").neg()  # triggers lazy imports as large as torch itself, so do it before forking
    connections = {
        name: socket.socket(fileno=adopt_socket(int(descriptor)))
        for descriptor, _, name in (spec.partition("=") for spec in workers)
    }

    def serve(pipe: Connection, name: str) -> None:
        for other in connections.keys() - {name}:
            connections[other].close()
        with suppress(ConnectionError):  # the parent has exited
            _run_worker(connections[name], name, int(threads), int(max_bytes))
        os._exit(0)  # a normal PyTorch shutdown takes a second or more

    if len(connections) == 1:
        serve(pipe, *connections)
    children = [start_child(serve, name, method="fork") for name in connections]
    for connection in connections.values():
        connection.close()
    stop_children(children, None)
