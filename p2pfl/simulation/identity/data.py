"""Hashes the samples that the user's functions and Datasets return, wherever they come from."""

import copy
import gc
import warnings
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from itertools import islice
from os import PathLike, fspath
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset, Subset, TensorDataset

from p2pfl.data.clients.forms import Client
from p2pfl.data.examples import Data, Examples
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.recipe.user_code.fresh_state import isolated, without_traces
from p2pfl.runtime.opened_files import FileState, OpenedFiles, watch_calls
from p2pfl.runtime.random_state import fork_global_rngs
from p2pfl.simulation.identity.code import ObjectHasher, Unidentifiable
from p2pfl.simulation.identity.files import MAX_READ_BYTES, FileHasher, hash_parts

_MAX_SAMPLES = 100_000  # of all Datasets of one source
_MAX_STREAM_ITEMS = 4096  # a stream may be endless
_WATCHED_SAMPLES = 64  # of one Dataset, because `watch_calls` is slow


@dataclass(frozen=True)
class DataSource:
    """A function or an object that provides samples.

    Attributes:
        name: A name that is unique within a sweep, and the same in the next one.
        origin: The user's function that `load` calls, or the object that it returns.
        has_clients: Whether `load` returns clients, which may be paths.
    """

    name: str
    load: Callable[[], object]
    origin: object
    has_clients: bool = False


@dataclass(frozen=True)
class DataReading:
    """The result of reading the user's data once.

    Attributes:
        digest: The hash of the samples, or "" if reading them failed.
        files: The files that were opened.
        is_complete: Whether all samples were read.
    """

    digest: str
    files: Mapping[Path, FileState]
    is_complete: bool


def read_data(source: DataSource) -> DataReading:
    """Load a source, hash its samples, and record the files that it opens. The digest is "" if that fails.

    The global generators are seeded, so that augmentation repeats.
    """
    opened = OpenedFiles(MAX_READ_BYTES)
    hasher = _SampleHasher()
    try:
        with (
            isolated(source.origin),
            without_traces(),
            opened.record(),
            fork_global_rngs(seed=0),
            warnings.catch_warnings(action="ignore"),
        ):
            with watch_calls():
                data = source.load()
            digest = hasher.hash(data)
        if source.has_clients:
            digest = hash_parts([digest, *map(FileHasher().hash_named, _client_paths(data))])
    except Exception, SystemExit:  # the run reports the errors of the user's code
        digest = ""
    return DataReading(digest, opened.states, hasher.is_complete)


def _client_paths(clients: Any) -> Iterator[str]:
    """Yield the files and folders from which p2pfl reads the data of clients."""
    for client in _entries(clients):
        parts = [client]
        if isinstance(client, Client):
            parts = [client.train, client.test]
        elif len(pair := _entries(client)) in (1, 2):  # a training file and a test file
            parts = pair
        yield from (fspath(part) for part in parts if isinstance(part, str | PathLike))


def _entries(collection: Any) -> list[Any]:
    if isinstance(collection, Mapping):
        return list(collection.values())
    return list(collection) if isinstance(collection, list | tuple) else []


class _SampleHasher:
    """A hasher for data in any form that `simulate` accepts."""

    def __init__(self) -> None:
        self.is_complete = True
        self._read_bytes = 0
        self._read_samples = 0
        self._files = FileHasher()
        self._deepcopy_memo: dict[int, Any] = {}  # the copy of each object, by the original's id
        self._visited: dict[int, object] = {}  # holding each object prevents the reuse of its id
        self._dataset_hashes: dict[int, str] = {}  # by the id of the Dataset
        self._hashed_datasets: list[object] = []  # held for the same reason as `_visited`

    def hash(self, value: Any) -> str:
        """Return the hash of a sample, a Dataset or a container of them. Clear `is_complete` if a part is not read."""
        if isinstance(value, str | bytes | int | float | range | None):
            return repr(value)
        if isinstance(value, Mapping):
            return hash_parts((key, self.hash(item)) for key, item in value.items())
        items = _container_items(value)
        if items is not None:
            return hash_parts(map(self.hash, items))
        if _is_dataset(value):
            if id(value) not in self._dataset_hashes:  # the clients may be subsets of one Dataset
                self._dataset_hashes[id(value)] = hash_parts(self._describe_dataset(value))
                self._hashed_datasets.append(value)  # keeps it alive, so that its id is not reused
            return self._dataset_hashes[id(value)]
        if hasattr(value, "__array_interface__") and not isinstance(value, np.ndarray):  # such as an image
            value = np.asarray(value)
        self._read_bytes += getattr(value, "nbytes", 0)
        try:
            return ObjectHasher(self._files)(value)
        except Unidentifiable:
            self.is_complete = False
            return type(value).__name__

    @property
    def _is_budget_spent(self) -> bool:
        """Whether the limit on the number of samples or bytes to read has been reached."""
        return self._read_samples >= _MAX_SAMPLES or self._read_bytes > MAX_READ_BYTES

    def _describe_dataset(self, original: Any) -> Iterator[object]:
        """Yield the length of a Dataset, unless it is a stream, and then the hashes of its samples.

        `is_complete` is cleared if samples are left out: beyond the budget, or in a stream that cannot be copied.
        """
        is_stream = isinstance(original, IterableDataset)
        if self._is_budget_spent:
            self.is_complete = False
            yield None if is_stream else len(original)
            return
        dataset = self._copy(original)
        has_copy_failed = dataset is original
        if is_stream and has_copy_failed:  # the run would lose the samples that are read here
            self.is_complete = False
            return
        if is_stream:
            digests = self._hash_samples(iter(dataset), _MAX_STREAM_ITEMS)
        else:
            yield len(dataset)
            digests = self._hash_samples((dataset[index] for index in range(len(dataset))), _MAX_SAMPLES)
        with watch_calls():  # also records the files that compiled libraries read, but is too slow for all samples
            first = list(islice(digests, _WATCHED_SAMPLES))
        yield from first
        yield from digests

    def _hash_samples(self, samples: Iterator[object], limit: int) -> Iterator[str]:
        """Yield the hash of each sample. Stop and clear `is_complete` if there are more than `limit` or the budget."""
        for count, sample in enumerate(samples):
            if count >= limit or self._is_budget_spent:
                self.is_complete = False
                return
            self._read_samples += 1
            yield self.hash(sample)

    def _copy(self, dataset: Any) -> Any:
        """Return a copy of a Dataset that shares its arrays, or the Dataset itself if it cannot be copied.

        Reading the original could advance its generator or fill its cache.
        """
        self._share_arrays(dataset)
        known_count = len(self._deepcopy_memo)
        try:
            return copy.deepcopy(dataset, self._deepcopy_memo)
        except Exception:  # copying runs the user's code, and fails for an open file
            while len(self._deepcopy_memo) > known_count:  # discard the unfinished copies
                self._deepcopy_memo.popitem()
            return dataset

    def _share_arrays(self, dataset: Any) -> None:
        """Register every array and tensor that a Dataset refers to as its own copy, so that `deepcopy` skips it."""
        pending = [dataset]
        while pending:
            item = pending.pop()
            if isinstance(item, np.ndarray | torch.Tensor):
                self._deepcopy_memo[id(item)] = item
            elif id(item) not in self._visited and not isinstance(item, type | ModuleType | FunctionType | str):
                self._visited[id(item)] = item
                pending += gc.get_referents(item)  # its attributes and elements


def _container_items(value: Any) -> list[Any] | None:
    """Return the contents of a container of samples, or None for any other value."""
    if isinstance(value, tuple | list):
        return list(value)
    if isinstance(value, Client):
        return [value.name, value.train, value.test]
    if isinstance(value, Data):
        return [value.train, value.test, value.labels, value.holders]
    if isinstance(value, LazyExamples):
        return [value.samples, value.indices, value.targets]
    if isinstance(value, Examples):
        return [value.fingerprint(), value.held_by]
    if isinstance(value, DataLoader):
        return [value.dataset, getattr(value.sampler, "indices", None)]
    if type(value) is Subset:
        return [value.dataset, value.indices]
    if type(value) is TensorDataset:
        return list(value.tensors)
    return None


def _is_dataset(value: object) -> bool:
    """Return whether a value is a PyTorch or Hugging Face dataset, or a sequence that is no array and no dict."""
    if isinstance(value, IterableDataset | torch.utils.data.Dataset) or hasattr(value, "column_names"):
        return True
    is_array_or_dict = hasattr(value, "shape") or hasattr(value, "keys")
    return hasattr(value, "__getitem__") and hasattr(value, "__len__") and not is_array_or_dict
