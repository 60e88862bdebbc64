"""Provides client-side proxies for workers, which queue operations and send them asynchronously in batches.

For simulated or mock data only: a worker returns any value on request.
"""

import math
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from types import TracebackType
from typing import Protocol, Self, TypeAlias

import torch

from p2pfl.errors import P2pflError, TrainingError, UsageError
from p2pfl.grid.remote.channels import DelayedChannel, LocalChannel, SocketChannel, WorkerChannel
from p2pfl.grid.remote.messages import (
    Buffer,
    OperationTemplate,
    TensorValue,
    decode_response,
    decode_tensor,
    encode,
    encode_tensor,
)
from p2pfl.grid.remote.prepared_operations import TensorType
from p2pfl.grid.remote.processes import WorkerProcesses
from p2pfl.grid.remote.store import TensorStore

_CALLS_PER_MESSAGE = 12  # operations per message; fewer means more messages, and more leaves the worker idle for longer


class ScalarHandle(Protocol):
    """A reference to a scalar on a worker, such as a loss. See `placement.TensorHandle`."""

    id: int
    kind: TensorType
    known: torch.Tensor | None


class RemoteWorker:
    """A proxy for a simulated worker, which stores tensors and runs operations on them. Not thread-safe."""

    def __init__(self, name: str, channel: WorkerChannel) -> None:
        """Create a proxy for the worker behind `channel`. User code should call `p2pfl.workers` instead."""
        self.name = name
        self.freed_ids: deque[int] = deque()  # IDs to delete, appended by the garbage collector from any thread
        self._channel = channel
        self._registered_templates: dict[int, OperationTemplate] = {}
        self._pending_values: list[TensorValue] = []
        self._pending_templates: list[OperationTemplate] = []
        self._pending_calls: list[tuple[int, tuple[int, ...], tuple[int, ...], tuple[float, ...]]] = []

    def __repr__(self) -> str:
        return f"<worker {self.name}>"

    @property
    def workers(self) -> tuple["RemoteWorker", ...]:
        """A tuple that contains only this worker, so that a worker can be used like a worker group."""
        return (self,)

    def queue_call(
        self,
        template: OperationTemplate,
        inputs: tuple[int, ...],
        outputs: tuple[int, ...],
        numbers: tuple[float, ...] = (),
    ) -> None:
        """Queue an operation for the worker, and send the queue once it holds a full batch."""
        if self._registered_templates.get(template.number) is not template:
            if template.number in self._registered_templates:  # the ID previously referred to a different template
                self.flush()
            self._registered_templates[template.number] = template
            self._pending_templates.append(template)
        self._pending_calls.append((template.number, inputs, outputs, numbers))
        if len(self._pending_calls) >= _CALLS_PER_MESSAGE:
            self.flush()

    def send_tensors(self, ids: Sequence[int], tensors: Sequence[torch.Tensor]) -> None:
        """Send tensors to the worker, which stores them under the given new IDs."""
        self._pending_values = [encode_tensor(id, tensor) for id, tensor in zip(ids, tensors, strict=True)]
        self.flush()

    def flush(self) -> None:
        """Send all queued operations to the worker."""
        self._channel.send(self._build_message(()))

    def request_tensors(self, ids: tuple[int, ...]) -> Callable[[], Buffer]:
        """Request tensors by ID and return a function that blocks until the response arrives."""
        return self._channel.request(self._build_message(ids))

    def _build_message(self, requested_ids: tuple[int, ...]) -> bytes:
        # Collect the freed IDs before the calls, so that no later call needs them.
        freed = [self.freed_ids.popleft() for _ in range(len(self.freed_ids))]
        message = encode((self._pending_values, self._pending_templates, self._pending_calls, requested_ids, freed))
        self._pending_values = []
        self._pending_templates = []
        self._pending_calls = []
        return message


@dataclass(frozen=True)
class RemoteWorkerGroup:
    """A group of workers that all run the same operations, each on its own data.

    Attributes:
        recent_scalars: Weak references to recently computed scalars, such as the loss, that are likely to be fetched.
    """

    workers: tuple[RemoteWorker, ...]
    recent_scalars: "deque[weakref.ref[ScalarHandle]]" = field(
        default_factory=lambda: deque(maxlen=8), compare=False, repr=False
    )

    @property
    def name(self) -> str:
        """The names of the group's workers, joined by "and"."""
        return " and ".join(worker.name for worker in self.workers)


Location: TypeAlias = RemoteWorker | RemoteWorkerGroup


def fetch_tensors(workers: Sequence[RemoteWorker], ids: tuple[int, ...]) -> list[list[torch.Tensor]]:
    """Fetch tensors by ID from several workers concurrently, and return one list of tensors per worker.

    Raises:
        TrainingError: An operation failed on a worker. The message names the operation.
        LinkClosed: A worker has exited.
    """
    waits = [worker.request_tensors(ids) for worker in workers]
    results: list[list[torch.Tensor]] = []
    errors: list[P2pflError] = []
    for wait in waits:  # read every response, even after an error
        try:
            response = decode_response(wait())
        except P2pflError as error:
            errors.append(error)
            continue
        if response.failure:
            errors.append(TrainingError(response.failure))
        results.append([decode_tensor(value) for value in response.values])
    if errors:
        raise errors[0]
    return results


class RemoteWorkers(tuple[RemoteWorker, ...]):
    """A tuple of workers, whose processes stop on `close`, at the end of a `with` block, or at program exit."""

    _children: WorkerProcesses | None
    _channels: list[WorkerChannel]

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Shut down the workers and delete their tensors."""
        for channel in self._channels:
            channel.close()
        if self._children is not None:
            self._children.close()


def workers(*names: str, processes: bool = False, latency_s: float = 0.0, max_gb: float = 4.0) -> RemoteWorkers:
    """Create workers for simulated or mock data, as in `alice, bob = p2pfl.workers("alice", "bob")`.

    Workers return any of their data on request, so never give them private data. Use `p2pfl propose` to train on
    private data.

    Args:
        names: A unique name for each worker.
        processes: If True, run the workers in parallel, each in a separate process that exits with this one.
        latency_s: The simulated one-way delay of each message, for estimating the cost of a training loop on a network.
        max_gb: The maximum total size of the tensors on each worker, in gigabytes.

    Raises:
        UsageError: No name is provided, or a name occurs twice.
    """
    if not names or len(set(names)) < len(names):
        raise UsageError(
            "worker names are missing or not unique. Pass one unique name per worker, as in p2pfl.workers('alice', "
            "'bob')."
        )
    if not 0 <= latency_s < math.inf or max_gb <= 0:
        raise UsageError(
            "latency_s must be finite and at least 0, and max_gb must be greater than 0, but got "
            f"latency_s={latency_s} and max_gb={max_gb}"
        )
    max_bytes = int(max_gb * 1e9)
    children = WorkerProcesses(names, max(1, torch.get_num_threads() // len(names)), max_bytes) if processes else None
    channels: list[WorkerChannel]
    if children is None:
        channels = [LocalChannel(TensorStore(name, max_bytes=max_bytes)) for name in names]
    else:
        channels = [
            SocketChannel(connection, name, children)
            for name, connection in zip(names, children.connections, strict=True)
        ]
    if latency_s:
        channels = [DelayedChannel(channel, latency_s) for channel in channels]
    new_workers = RemoteWorkers(RemoteWorker(name, channel) for name, channel in zip(names, channels, strict=True))
    new_workers._channels, new_workers._children = channels, children
    return new_workers
