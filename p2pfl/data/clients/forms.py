"""Defines `Client`, and recognizes the forms in which users pass a collection of clients."""

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from os import PathLike
from pathlib import Path
from typing import Any

import numpy as np
import torch

from p2pfl.data.examples import Data
from p2pfl.data.partition import Indices
from p2pfl.data.sources.frames import frame_as_file, is_frame
from p2pfl.errors import DataError
from p2pfl.lazy_torch import on_cpu
from p2pfl.printable import printable
from p2pfl.runtime.input_paths import input_path
from p2pfl.storage.run_layout import MEAN_MODEL

_RESERVED_NAMES = ("", "*", MEAN_MODEL)


@dataclass(frozen=True)
class Client:
    """A simulated peer with its own data.

    Attributes:
        name: The name of the peer in results, plots, link files and topology files.
        train: The training data: a Dataset, a DataLoader, an (inputs, targets) pair, the path of a file or folder, a
            pandas DataFrame with the target column, or indices into the training set of the run.
        test: The client's own test data in the same form, or None. Indices that could select from both the
            training set and the test set must be passed as a Subset of one of them.
    """

    name: str
    train: Any
    test: Any = None


@dataclass(frozen=True)
class ClientData:
    """The data of all clients as one dataset.

    Attributes:
        data: The dataset. Its test set includes the clients' own test samples.
        parts: The indices of each client's samples in `data.train`.
        test_parts: The indices of each client's own samples in `data.test`, or empty if no client has any.
        common_test: The indices in `data.test` on which all peers are evaluated, or None for all.
        files: The datasets whose training samples form `data.train` in this order, if the clients are files.
        is_filled: Whether the split would have left peers empty, and gave them a few samples of the others.
        source_paths: The files and folders that the clients' own Datasets were loaded from.
    """

    data: Data
    names: tuple[str, ...]
    parts: tuple[Indices, ...]
    test_parts: tuple[Indices, ...] = ()
    common_test: Indices | None = None
    files: tuple[Data, ...] = ()
    is_filled: bool = False
    source_paths: frozenset[str] = frozenset()


def to_clients(given: Any) -> list[Client]:
    """Return a list or dict of clients as `Client` objects. A `Client` among them keeps its own name.

    Raises:
        DataError: `given` is not a collection of clients, or a name is unusable.
    """
    is_hugging_face_dataset = hasattr(given, "column_names")
    is_dataset = isinstance(given, torch.utils.data.Dataset) or is_hugging_face_dataset
    if is_dataset or is_frame(given) or not isinstance(given, Iterable):
        raise DataError(
            f"clients is a single {type(given).__name__}. Pass a list or dict with the data or the sample indices of "
            "each client, a key such as 'writer_id', or a partitioning function."
        )
    clients = [_to_client(name, entry) for name, entry in _named_entries(given)]
    names = check_names(client.name for client in clients)
    return [
        Client(name, frame_as_file(client.train), frame_as_file(client.test))
        for client, name in zip(clients, names, strict=True)
    ]


def check_names(names: Iterable[object]) -> tuple[str, ...]:
    """Return the clients' names as printable text, or raise `DataError` if there are none or one is unusable."""
    texts = tuple(printable(str(name)).strip() for name in names)
    if not texts:
        raise DataError("there are no clients. Pass at least one.")
    advice = "Give each client another, distinct name."
    for name, count in Counter(texts).items():
        if count > 1:
            raise DataError(f"{count} clients have the name {name!r}. {advice}")
        if name in _RESERVED_NAMES:
            raise DataError(f"a client cannot have the name {name!r}. {advice}")
    return texts


def is_path(value: object) -> bool:
    return isinstance(value, str | PathLike)


def is_flat(values: Any) -> bool:
    """Return whether a value is a one-dimensional array, or a collection of plain numbers or strings."""
    if isinstance(values, list | tuple | set | frozenset | range):
        return all(isinstance(value, str | int | float) or getattr(value, "ndim", None) == 0 for value in values)
    return getattr(values, "ndim", None) == 1


def _named_entries(given: Iterable[Any]) -> list[tuple[Any, Any]]:
    """Pair each client's entry with a name: its key in a dict, its file name in a list of paths, or its index."""
    if isinstance(given, Mapping):
        return list(given.items())
    entries = list(given)
    if all(map(is_path, entries)):
        return list(zip(file_names(entries), entries, strict=True))
    return list(enumerate(entries))


def _to_client(name: object, entry: Any) -> Client:
    """Convert an entry: a `Client`, a dict with "train" and "test", a (train, test) pair, or only training data.

    Raises:
        DataError: A dict with "train" has a further key other than "test".
    """
    if isinstance(entry, Client):
        return entry
    if isinstance(entry, Mapping):
        splits = {str(key).lower(): entry[key] for key in entry}
        if "train" in splits:
            unknown = sorted(splits.keys() - {"train", "test"})
            if unknown:
                raise DataError(f"a client has the entry {unknown[0]!r}. Use only 'train' and 'test'.")
            return Client(str(name), splits["train"], splits.get("test"))
    if _is_train_test_pair(entry):
        train, test = entry
        return Client(str(name), train, test)
    return Client(str(name), entry)


def _is_train_test_pair(entry: Any) -> bool:
    """Return whether a client's entry is (train, test), as opposed to (inputs, targets), two indices or two samples."""
    if not isinstance(entry, tuple | list) or len(entry) != 2:
        return False
    first, second = entry
    if is_flat(entry) and not all(map(is_path, entry)):  # two indices
        return False
    if is_frame(first) and is_frame(second):
        return set(first.columns) == set(second.columns) and first.shape[1] > 1
    if hasattr(first, "ndim") and hasattr(second, "ndim"):
        # Two arrays are inputs and targets, unless both can select samples.
        return all(map(is_flat, entry)) and all(map(_is_mask_or_distinct_indices, entry))
    is_list_of_samples = _is_sample(first) and isinstance(entry, list)
    return not is_list_of_samples


def _is_sample(value: Any) -> bool:
    """Return whether a value has the form of one sample: a dict, or a tuple that ends with a scalar target."""
    if isinstance(value, Mapping):
        return True
    return isinstance(value, tuple) and np.ndim(value[-1]) == 0


def _is_mask_or_distinct_indices(array: Any) -> bool:
    """Return whether an array or a tensor contains booleans, or whole numbers of which none is repeated."""
    values = np.asarray(on_cpu(array))
    if values.dtype.type is np.bool_:
        return True
    is_numeric = values.dtype.kind in "iuf"  # signed, unsigned or floating-point
    are_whole_numbers = is_numeric and bool((values % 1 == 0).all())
    return are_whole_numbers and len(np.unique(values)) == len(values)


def file_names(paths: Sequence[Any]) -> list[str]:
    """Return the files' names without suffixes or, if two of those are equal, the names of their parent folders."""
    names = [name_without_suffix(input_path(path)) for path in paths]
    if len(set(names)) == len(names):
        return names
    return [Path(path).absolute().parent.name for path in paths]


def name_without_suffix(path: Path) -> str:
    """Return "a" for the files a.csv and a.csv.gz. A folder keeps its whole name, and a9a.01 keeps its number."""
    if path.is_dir():
        return path.name
    file = Path(re.sub(r"\.(gz|bz2|xz)$", "", path.name))
    return file.name if file.suffix[1:].isdecimal() else file.stem
