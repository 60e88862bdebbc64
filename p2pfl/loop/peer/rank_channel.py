"""Connects the processes of a site that trains with `DistributedDataParallel`.

The channel is a gloo group of its own. Unlike the script's group, it may wait for other sites for hours, and a rank
that fails can close it, which ends the waits of the other ranks.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from math import inf
from typing import Any

import msgspec
import torch
from torch import Tensor, distributed, nn
from torch.nn.parallel import DistributedDataParallel

from p2pfl.errors import NetworkError, UsageError
from p2pfl.loop.instances import find_instance
from p2pfl.loop.peer.rank_address import INTERFACE_VARIABLE, RankLocation, choose_address, locate_rank

_ENTRY_WAIT_S = 60.0  # of rank 0 for the others
_LEADER_ENTRY_WAIT_S = 1800.0  # rank 0 often works alone before the training; PyTorch's default timeout
_CONNECT_WAIT_S = 60.0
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
        """Connect the ranks.

        Raises:
            UsageError: If some ranks do not enter the block.
            NetworkError: If the ranks cannot reach each other.
        """
        block = self._store.add(f"blocks of {self._rank}", 1)
        self._store = _with_prefix(str(block), self._store)
        self._store.set(f"location of {self._rank}", msgspec.json.encode(locate_rank(self._store)))
        self._wait_for_entry()
        entries = [self._store.get(f"location of {rank}") for rank in range(self._size)]
        locations = [msgspec.json.decode(entry, type=RankLocation) for entry in entries]
        self._connect(choose_address(locations[self._rank], locations))

    def _wait_for_entry(self) -> None:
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

    def _connect(self, address: str) -> None:
        groups = []
        store = self._store.clone()  # a client serves one thread at a time, and Gloo may wait in it

        def connect() -> None:
            groups.append(_create_gloo(store, self._rank, self._size, address))

        if not self._run_in_thread(connect, time.monotonic() + _CONNECT_WAIT_S):
            raise NetworkError(
                "the ranks of this site cannot connect to each other for p2pfl. On every machine, set "
                f"{INTERFACE_VARIABLE} to the interface that leads to the others, as in {INTERFACE_VARIABLE}=eth0, and "
                "let the firewall accept their connections."
            )
        self._gloo = groups[0]

    def are_equal(self, *values: int) -> bool:
        """Wait for all ranks, and return whether they have passed the same values."""
        own = torch.tensor(values, device="cpu")
        extremes = torch.stack([own, -own])
        self._run(lambda gloo: gloo.allreduce(extremes, distributed.ReduceOp.MAX))
        return torch.equal(extremes[0], -extremes[1])

    def add_up(self, tensor: Tensor) -> None:
        """Overwrite a contiguous CPU tensor with the sum over all ranks."""
        self._run(lambda gloo: gloo.allreduce(tensor, distributed.ReduceOp.SUM))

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
        def run() -> None:
            gloo = self._gloo  # only this thread holds it, because a traceback would keep its connections open
            if gloo is None:
                raise RuntimeError("the channel is closed")
            start(gloo).wait()

        if not self._run_in_thread(run):
            raise NetworkError(self._read_failure() or "another rank of this site has left the block. See its output.")

    def _run_in_thread(self, work: Callable[[], object], deadline: float = inf) -> bool:
        """Return whether a call of Gloo has succeeded. It runs in a thread, because PyTorch ignores Ctrl-C in it."""
        has_succeeded = threading.Event()
        has_ended = threading.Event()

        def run() -> None:
            with suppress(RuntimeError):
                work()
                has_succeeded.set()
            has_ended.set()

        thread = threading.Thread(target=run, name="p2pfl-ranks", daemon=True)
        thread.start()
        self._wait(has_ended, deadline)
        thread.join(_POLL_S)  # PyTorch aborts if the thread frees a tensor while the interpreter exits
        return has_succeeded.is_set()

    def _wait(self, has_ended: threading.Event, deadline: float) -> None:
        while time.monotonic() < deadline:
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


def _create_gloo(store: Any, rank: int, size: int, address: str) -> Any:
    gloo: Any = distributed.ProcessGroupGloo
    if not address:
        return gloo(store, rank, size, _NO_TIMEOUT)
    options = gloo._Options()
    options._devices = [gloo.create_device(hostname=address)]
    options._timeout = _NO_TIMEOUT
    return gloo(store, rank, size, options)


def _with_prefix(prefix: str, store: Any) -> Any:
    return distributed.PrefixStore(prefix, store)  # type: ignore[attr-defined]  # documented, but not in the stubs
