"""Reads clients from the JSON files of the LEAF benchmark, if their samples are numbers.

Source: Caldas et al., "LEAF: a benchmark for federated settings", 2018.
"""

import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt
import torch

from p2pfl.data.clients.forms import Client
from p2pfl.data.clients.pooling import pool_datasets
from p2pfl.data.examples import Data
from p2pfl.errors import DataError
from p2pfl.printable import format_names, without_period

_Samples: TypeAlias = tuple[npt.NDArray[np.float32], npt.NDArray[Any]]
_FILE_START = re.compile(rb'\s*\{\s*"(users|num_samples|hierarchies|user_data)"\s*:')


class _User(msgspec.Struct):
    x: list[Any]
    y: list[Any]


class _LeafFile(msgspec.Struct):
    user_data: dict[str, _User]


def read_leaf_clients(train_files: Sequence[Path], test_files: Sequence[Path]) -> list[Client]:
    """Return one client for each user in the training files, with that user's samples in the test files.

    Raises:
        DataError: A file has another format, or a user has only test samples.
    """
    train, test = _read_users(train_files), _read_users(test_files)
    if only_test := [name for name in test if name not in train]:
        raise DataError(
            f"these users have test samples but no training samples: {format_names(only_test)}. Split the data by "
            "sample instead of by user."
        )
    return [Client(name, samples, test.get(name)) for name, samples in train.items()]


def load_leaf_test_set(path: Path) -> Data | None:
    """Return the samples of all users in a LEAF file or folder, or None if `path` has no LEAF files.

    A folder with the subfolders train and test keeps that split. Otherwise, all samples are the test set, as with the
    option `whole` of `load_data`.

    Raises:
        DataError: A file has another format, or there are no test samples.
    """
    train_files, test_files = _find_files(path / "train"), _find_files(path / "test")
    if not train_files and not test_files:
        test_files = _find_files(path)
        if not test_files:
            return None
    train, test = _read_users(train_files), _read_users(test_files)
    if not test:
        raise DataError(f"{path} has no test samples in LEAF's format. Pass a test file, or the folder of such files.")
    if train:
        clients = [Client(name, train.get(name), test.get(name)) for name in train | test]
        return pool_datasets(clients, None, path.name).data
    data = pool_datasets([Client(name, samples) for name, samples in test.items()], None, path.name).data
    return replace(data, train=data.train.subset(torch.arange(1)), test=data.train)


def _find_files(path: Path) -> list[Path]:
    """Return the JSON files at a path, which is a file or a folder, if one of them starts like a LEAF file."""
    candidates = sorted(path.glob("[!.]*")) if path.is_dir() else [path]
    files = [file for file in candidates if file.suffix == ".json" and file.is_file()]
    return files if any(map(_starts_like_leaf, files)) else []


def _starts_like_leaf(path: Path) -> bool:
    try:
        with path.open("rb") as file:
            return bool(_FILE_START.match(file.read(256)))
    except OSError as error:
        raise DataError(f"cannot read {path}: {without_period(error)}. Check its permissions.") from error


def _read_users(files: Sequence[Path]) -> dict[str, _Samples]:
    """Return the samples of each user that has any."""
    users: dict[str, _Samples] = {}
    for path in files:
        try:
            content = msgspec.json.decode(path.read_bytes(), type=_LeafFile)
            samples = {name: _to_arrays(user) for name, user in content.user_data.items() if user.x or user.y}
        except (OSError, msgspec.DecodeError, TypeError, ValueError) as error:
            raise DataError(
                f"cannot read {path} as a LEAF file with numbers in x: {without_period(error)[:200]}. Convert the "
                "samples in Python, and pass them as clients=."
            ) from error
        if repeated := [name for name in samples if name in users]:
            raise DataError(f"{path} repeats the users {format_names(repeated)} of another file. Remove one of them.")
        users |= samples
    return users


def _to_arrays(user: _User) -> _Samples:
    targets = np.array(user.y)
    if targets.dtype.kind == "f" and (targets % 1 == 0).all():  # some generators write classes as floats
        targets = targets.astype(np.int64)
    return np.array(user.x, dtype=np.float32), targets
