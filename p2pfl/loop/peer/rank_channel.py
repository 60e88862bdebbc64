"""Connects the processes of a site that trains with `DistributedDataParallel`.

The channel is a gloo group of its own. Unlike the script's group, it may wait for other sites for hours, and a rank
that fails can close it, which ends the waits of the other ranks.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any

import torch
from torch import Tensor, distributed, nn
from torch.nn.parallel import DistributedDataParallel

from p2pfl.errors import NetworkError, UsageError
from p2pfl.loop.instances import find_instance

_ENTRY_WAIT_S = 60.0  # of rank 0 for the others
_LEADER_ENTRY_WAIT_S = 1800.0  # rank 0 often works alone before the training; PyTorch's default timeout
_NO_TIMEOUT = timedelta(days=20)  # the waits of rank 0 have their own deadlines
_POLL_S = 0.2
_FAILURE_KEY = "failure"


def find_process_group(model: nn.Module) -> Any:
    """Return the group of the processes that train a model together, or None if this process trains it alone."""
    if not (distributed.is_available() and distributed.is_initialized()) or distributed.get_world_size() == 1:
        return None
    parameters = set(model.parameters())
    wrapper = find_instance(DistributedDataParallel, lambda found: not parameters.isdisjoint(found.parameters()))
    return None if wrapper is None or wrapper.process_group.size() == 1 else wrapper.process_group


class RankChannel:
    """Broadcasts from rank 0. All ranks must make the same calls, and raise `NetworkError` if one has failed."""

    def __init__(self, group: Any) -> None:
        self._rank: int = group.rank()
        self._size: int = group.size()
        self._store = _with_prefix("p2pfl", group.get_group_store())
        self._gloo: Any = None
        self._ignores_interrupt = False

    def open(self) -> None:
        """Connect the ranks, or raise `UsageError` if some do not enter the block."""
        block = self._store.add(f"blocks of {self._rank}", 1)
        self._store = _with_prefix(str(block), self._store)
        self._store.add("entered", 1)
        wait_s = _LEADER_ENTRY_WAIT_S if self._rank else _ENTRY_WAIT_S
        deadline = time.monotonic() + wait_s
        while (entered := self._store.add("entered", 0)) < self._size and not self._read_failure():
            if time.monotonic() > deadline:
                raise UsageError(
                    f"the model uses DistributedDataParallel, but only {entered} of {self._size} ranks have entered "
                    f"the block within {wait_s:g} s. Call p2pfl.gossip on every rank. If the others need longer, "
                    "call torch.distributed.barrier() first."
                )
            time.sleep(_POLL_S)  # a blocking wait would ignore Ctrl-C
        if failure := self._read_failure():
            raise NetworkError(failure)
        self._gloo = distributed.ProcessGroupGloo(self._store, self._rank, self._size, _NO_TIMEOUT)

    def are_equal(self, *values: int) -> bool:
        """Wait for all ranks, and return whether they have passed the same values."""
        own = torch.tensor(values, device="cpu")
        extremes = torch.stack([own, -own])
        self._run(lambda gloo: gloo.allreduce(extremes, distributed.ReduceOp.MAX))
        return torch.equal(extremes[0], -extremes[1])

    def broadcast(self, tensor: Tensor) -> None:
        """Overwrite a contiguous CPU tensor with that of rank 0."""
        self._run(lambda gloo: gloo.broadcast(tensor.view(-1).view(torch.uint8), 0))

    def broadcast_bytes(self, data: bytes = b"") -> bytes:
        """Return the data of rank 0."""
        size = torch.tensor([len(data)], device="cpu")
        self.broadcast(size)
        buffer = bytearray(data.ljust(int(size)))
        self.broadcast(torch.frombuffer(buffer, dtype=torch.uint8))
        return bytes(buffer)

    @contextmanager
    def ignoring_first_interrupt(self) -> Iterator[None]:
        """Continue to wait after one Ctrl-C inside a `with` block."""
        self._ignores_interrupt = True
        try:
            yield
        finally:
            self._ignores_interrupt = False

    def close(self, cause: str = "") -> None:
        """Close the connections. The other ranks report the first `cause` that any rank has given."""
        if cause:
            with suppress(RuntimeError):  # the store has ended with rank 0
                text = f"rank {self._rank} of this site has stopped: {cause}. See its output."
                self._store.compare_set(_FAILURE_KEY, "", text)
        self._gloo = None

    def _run(self, start: Callable[[Any], Any]) -> None:
        """Run a collective in a thread, because PyTorch ignores Ctrl-C while it waits for one."""
        has_succeeded = threading.Event()
        has_ended = threading.Event()

        def run(gloo: Any) -> None:
            with suppress(RuntimeError):
                start(gloo).wait()
                has_succeeded.set()
            has_ended.set()

        if self._gloo is not None:
            thread = threading.Thread(target=run, args=(self._gloo,), name="p2pfl-ranks", daemon=True)
            thread.start()
            self._wait(has_ended)
            thread.join(_POLL_S)  # PyTorch aborts if the thread frees a tensor while the interpreter exits
        if not has_succeeded.is_set():
            raise NetworkError(self._read_failure() or "another rank of this site has left the block. See its output.")

    def _wait(self, has_ended: threading.Event) -> None:
        while True:
            try:
                if has_ended.wait(_POLL_S) or self._read_failure():
                    return
            except KeyboardInterrupt:
                if not self._ignores_interrupt:
                    raise
                self._ignores_interrupt = False

    def _read_failure(self) -> str:
        with suppress(RuntimeError):  # the store has ended with rank 0
            if self._store.check([_FAILURE_KEY]):
                return str(self._store.get(_FAILURE_KEY), "utf-8")
        return ""


def _with_prefix(prefix: str, store: Any) -> Any:
    return distributed.PrefixStore(prefix, store)  # type: ignore[attr-defined]  # documented, but not in the stubs
