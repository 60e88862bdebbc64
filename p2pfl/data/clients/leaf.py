"""Reads clients from the JSON files of the LEAF benchmark, if their samples are numbers.

Source: Caldas et al., "LEAF: a benchmark for federated settings", 2018.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt

from p2pfl.data.clients.forms import Client
from p2pfl.errors import DataError
from p2pfl.printable import format_names, without_period

_Samples: TypeAlias = tuple[npt.NDArray[np.float32], npt.NDArray[Any]]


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
