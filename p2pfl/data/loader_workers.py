"""Keeps the workers of a DataLoader with `persistent_workers` between passes, and seeds them for every pass.

PyTorch seeds persistent workers only once. A round's augmentation would then depend on all earlier rounds, and a
resumed run would differ from an uninterrupted one.
"""

import multiprocessing
import os
import random
import weakref
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import count, islice
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, get_worker_info

from p2pfl.data.examples import Batch
from p2pfl.errors import DataError


@dataclass(frozen=True)
class WorkerSetup:
    """What a set of workers reads, and how.

    Attributes:
        arguments: The DataLoader arguments that configure the workers.
        stream_batch_size: The number of items in a batch if `samples` is a stream, and otherwise None.
        after_seeding: See `LoaderSettings`.
    """

    samples: Any
    collate: Callable[[list[Any]], Batch]
    arguments: Mapping[str, Any]
    stream_batch_size: int | None
    after_seeding: Callable[[object], None] | None

    def seed_worker(self, seed: int) -> None:
        """Give this worker's global generators the states that they would have in a new worker."""
        worker = get_worker_info()
        assert worker is not None
        object.__setattr__(worker, "seed", seed + worker.id)  # streams shuffle with it; PyTorch makes it read-only
        random.seed(seed + worker.id)
        torch.manual_seed(seed + worker.id)
        high_bits, low_bits = divmod(seed, 1 << 32)
        np.random.seed(np.random.SeedSequence([worker.id, low_bits, high_bits]).generate_state(4))
        if self.after_seeding is not None:
            self.after_seeding(self)


def iterate_loader(loader: "DataLoader[Any]") -> Iterator[Batch]:
    """Return `iter(loader)`, but raise `DataError` with the remedy if workers that are not forked fail to start."""
    if not loader.num_workers or (loader.multiprocessing_context or multiprocessing).get_start_method() == "fork":
        return iter(loader)
    try:
        return _explain_early_exit(iter(loader))
    except Exception as error:  # pickling the user's dataset can raise anything
        raise _start_error(error) from error


def _explain_early_exit(batches: Iterator[Batch]) -> Iterator[Batch]:
    try:
        first = list(islice(batches, 1))
    except RuntimeError as error:
        if "exited unexpectedly" in str(error):  # PyTorch has no exception class for this
            raise _start_error(error) from error
        raise
    yield from first
    yield from batches


def _start_error(error: Exception) -> DataError:
    cause = " ".join(str(error).split()).partition(". ")[0]
    return DataError(
        f"the workers of the DataLoader failed before their first batch ({cause}). On this system, they import your "
        "script again and receive a pickled copy of the dataset. Check that the script's statements are under "
        '`if __name__ == "__main__":`, that the dataset and its functions are defined at the top level of a file, and '
        "that it holds no open file or lock. Alternatively, use num_workers=0."
    )


class PersistentWorkers:
    """The workers of a user's DataLoader. All subsets of its dataset, such as simulated peers, share them."""

    def __init__(self) -> None:
        self._groups: list[_WorkerGroup] = []
        self._idle: dict[Hashable, _WorkerGroup] = {}
        weakref.finalize(self, _stop_groups, self._groups)

    def __reduce__(self) -> tuple[type["PersistentWorkers"], tuple[()]]:
        return PersistentWorkers, ()  # a copy starts its own workers

    def read(
        self, key: Hashable, setup: WorkerSetup, positions: Sequence[list[int]], generator: torch.Generator
    ) -> Iterator[Batch]:
        """Yield the batches of one pass, which has a group of workers to itself until it ends or is discarded.

        Args:
            key: A value that is equal for interchangeable setups.
            positions: The positions of each batch's samples. Empty for a stream.
        """
        key = (os.getpid(), key)
        if (group := self._idle.pop(key, None)) is None:
            group = _WorkerGroup(setup)
            self._groups.append(group)
        with suppress(GeneratorExit):  # after an error, the group is not used again
            yield from group.read(positions, generator)
        self._idle[key] = group

    def stop(self) -> None:
        """Stop all workers. They start again if more batches are read."""
        _stop_groups(self._groups)


class _WorkerGroup:
    """The workers of one DataLoader, whose batches and seed are set for each pass."""

    def __init__(self, setup: WorkerSetup) -> None:
        self._setup = setup
        self._requests: list[tuple[int | None, list[int]]] = []
        self._stream_seed = torch.zeros((), dtype=torch.int64)
        self._generator = torch.Generator()  # seeds new workers for their `worker_init_fn`

    def read(self, positions: Sequence[list[int]], generator: torch.Generator) -> Iterator[Batch]:
        self._generator.set_state(generator.get_state())
        seed = int(self._stream_seed.random_(generator=generator))
        self._requests.clear()
        for index, samples in enumerate(positions):
            is_first_of_worker = index < self._setup.arguments["num_workers"]  # the workers take turns
            self._requests.append((seed if is_first_of_worker else None, samples))
        for index in count():
            if (batch := self._next_batch(index)) is None:
                return
            yield batch

    def _next_batch(self, index: int) -> Batch | None:
        """Return the next batch of the pass, restarting the workers if they were stopped during it."""
        key = (os.getpid(), self)
        running = _running.get(key)
        if running is None or index == 0:
            loader = self._create_loader() if running is None else running.loader
            running = _running[key] = _RunningLoader(loader, islice(iterate_loader(loader), index, None))
        try:
            return next(running.batches, None)
        except Exception:  # the traceback keeps the DataLoader, and so its workers, until the user drops the error
            iterator: Any = running.loader._iterator
            if hasattr(iterator, "_shutdown_workers"):  # only a running loader with workers has this
                iterator._shutdown_workers()
            raise

    def _create_loader(self) -> "DataLoader[Any]":
        setup = self._setup
        create = partial(DataLoader, collate_fn=setup.collate, generator=self._generator, persistent_workers=True)
        if setup.stream_batch_size is None:
            return create(_SeededBatches(setup), None, sampler=self._requests, **setup.arguments)
        self._stream_seed.share_memory_()  # type: ignore[no-untyped-call]  # untyped in torch
        return create(_SeededStream(setup, self._stream_seed), setup.stream_batch_size, **setup.arguments)


class _RunningLoader(NamedTuple):
    loader: "DataLoader[Any]"
    batches: Iterator[Batch]


# A DataLoader stops its workers when it is deleted, so these are the only lasting references. The key has the process
# ID, because a forked child must neither use nor stop its parent's workers.
_running: dict[tuple[int, _WorkerGroup], _RunningLoader] = {}


def _stop_groups(groups: Iterable[_WorkerGroup]) -> None:
    for group in groups:
        _running.pop((os.getpid(), group), None)


@dataclass(eq=False)
class _SeededBatches(Dataset[Any]):
    """A dataset whose index is an optional seed and the positions of a batch's samples."""

    setup: WorkerSetup

    def __getitem__(self, request: tuple[int | None, list[int]]) -> list[Any]:
        seed, positions = request
        if seed is not None:
            self.setup.seed_worker(seed)
        return [self.setup.samples[position] for position in positions]


@dataclass(eq=False)
class _SeededStream(IterableDataset[Any]):
    """A stream that reads the seed of each pass from shared memory."""

    setup: WorkerSetup
    seed: torch.Tensor

    def __iter__(self) -> Iterator[Any]:
        self.setup.seed_worker(int(self.seed))
        yield from self.setup.samples
