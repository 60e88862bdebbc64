"""Defines `Client`, and recognizes the forms in which users pass a collection of clients."""

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from os import PathLike
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from p2pfl.data.examples import Data
from p2pfl.data.partition import Indices
from p2pfl.errors import DataError
from p2pfl.lazy_torch import on_cpu
from p2pfl.printable import format_names, printable
from p2pfl.storage.run_layout import MEAN_MODEL
from p2pfl.types import seat_order

_HELD_OUT_NAME = re.compile(  # as the last word, so that "test_rig_2.csv" is a client
    r"(?<![a-z])(test(ing|[-_ ]?set|[-_ ]?data)?|validation|h[eo]ld[-_ ]?out|(?-i:val)|valid|eval)(\.|$)", re.IGNORECASE
)


@dataclass(frozen=True)
class Client:
    """A simulated peer with its own data.

    Attributes:
        name: The name of the peer in results, plots, link files and topology files.
        train: The training data: a Dataset, a DataLoader, an (inputs, targets) pair, the path of a file or folder, or
            indices into the training set of the run.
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
    """

    data: Data
    names: tuple[str, ...]
    parts: tuple[Indices, ...]
    test_parts: tuple[Indices, ...] = ()
    common_test: Indices | None = None
    files: tuple[Data, ...] = ()


def to_clients(given: Any) -> list[Client]:
    """Return a list or dict of clients as `Client` objects. Unnamed files get their names, and others their index.

    Raises:
        DataError: `given` is not a collection of clients, or a name is unusable.
    """
    is_dataset = isinstance(given, torch.utils.data.Dataset) or hasattr(given, "column_names")
    if is_dataset or not isinstance(given, Iterable):
        raise DataError(
            f"clients is a single {type(given).__name__}. Pass a list or dict with the data or the sample indices of "
            "each client, a key such as 'writer_id', or a partitioning function."
        )
    if not isinstance(given, Mapping):
        items = list(given)
        names = _file_names(items) if all(map(is_path, items)) else range(len(items))
        pairs = list(zip(names, items, strict=True))
    else:
        pairs = list(given.items())
    clients = [item if isinstance(item, Client) else Client(str(name), *_train_and_test(item)) for name, item in pairs]
    return [replace(each, name=name) for each, name in zip(clients, check_names(c.name for c in clients), strict=True)]


def check_names(names: Iterable[object]) -> tuple[str, ...]:
    """Return the clients' names as printable text, or raise `DataError` if there are none or one is unusable."""
    texts = tuple(printable(str(name)).strip() for name in names)
    if not texts:
        raise DataError("there are no clients. Pass at least one.")
    for name, count in Counter(texts).items():
        if count > 1 or name in ("", "*", MEAN_MODEL):
            problem = f"{count} clients have the name" if count > 1 else "a client cannot have the name"
            raise DataError(f"{problem} {name!r}. Give each client another, distinct name.")
    return texts


def list_client_files(entries: Sequence[str]) -> list[Path]:
    """Return one path per client. A single folder stands for the files and folders in it.

    Raises:
        DataError: Some of the folder's entries are named like test data.
    """
    paths = [Path(entry).expanduser() for entry in entries]
    if len(paths) > 1 or not paths[0].is_dir():
        return paths
    is_data = (path for path in paths[0].iterdir() if not path.name.lower().startswith((".", "~$", "__", "readme")))
    files = sorted(is_data, key=lambda path: seat_order(path.stem))
    held_out = [path.name for path in files if _HELD_OUT_NAME.search(path.name)]
    if 0 < len(held_out) < len(files):
        raise DataError(
            f"every entry of {paths[0]} becomes a client, so the run would train on {format_names(held_out)}. Move "
            "test data out of the folder, or list the clients that should train, as in --clients a.csv b.csv."
        )
    return files


def is_path(value: object) -> bool:
    return isinstance(value, str | PathLike)


def is_flat(values: Any) -> bool:
    """Return whether a value is a one-dimensional array, or a collection of plain numbers or strings."""
    if isinstance(values, list | tuple | set | frozenset | range):
        return all(isinstance(value, str | int | float) or getattr(value, "ndim", None) == 0 for value in values)
    return getattr(values, "ndim", None) == 1


def _train_and_test(item: Any) -> tuple[Any, Any]:
    """Split a client's entry into its training data and its test data, which may be None."""
    if isinstance(item, Mapping) and "train" in (entries := {str(key).lower(): item[key] for key in item}):
        if unknown := sorted(entries.keys() - {"train", "test"}):
            raise DataError(f"a client has the entry {unknown[0]!r}. Use only 'train' and 'test'.")
        return entries["train"], entries.get("test")
    if not isinstance(item, tuple | list) or len(item) != 2 or (is_flat(item) and not all(map(is_path, item))):
        return item, None
    first, second = item
    if hasattr(first, "ndim") and hasattr(second, "ndim"):  # inputs and targets, unless both are distinct indices
        are_indices = all(map(is_flat, item)) and all(_are_distinct_indices(np.asarray(on_cpu(part))) for part in item)
        return (first, second) if are_indices else (item, None)
    are_samples = isinstance(first, Mapping) or (isinstance(first, tuple) and np.ndim(first[-1]) == 0)
    return (item, None) if isinstance(item, list) and are_samples else (first, second)


def _are_distinct_indices(values: npt.NDArray[Any]) -> bool:
    is_whole = values.dtype.kind in "iuf" and not (values % 1).any()
    return values.dtype.kind == "b" or (is_whole and len(np.unique(values)) == len(values))


def _file_names(paths: Sequence[Any]) -> list[str]:
    """Return the files' names without suffixes, or the names of their folders if the former are not distinct."""
    stems = [path.name if path.is_dir() else Path(path.name.removesuffix(".gz")).stem for path in map(Path, paths)]
    return stems if len(set(stems)) == len(stems) else [Path(path).absolute().parent.name for path in paths]
