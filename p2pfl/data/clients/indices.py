"""Forms clients from indices, masks or Subsets that select samples of one dataset."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch.utils.data import Subset

from p2pfl.data.clients.forms import Client, ClientData, is_flat
from p2pfl.data.examples import Data
from p2pfl.data.partition import Indices
from p2pfl.errors import DataError
from p2pfl.lazy_torch import on_cpu


def is_selection(value: Any, datasets: Sequence[object]) -> bool:
    """Return whether a value is a list of indices, a mask, or a Subset of one of the datasets."""
    return any(value.dataset is each for each in datasets) if isinstance(value, Subset) else is_flat(value)


def divide_by_indices(
    data: Data, clients: Sequence[Client], train: object, test: object, in_test_set: bool | None = None
) -> ClientData:
    """Return the clients whose data are selections of the samples of `data`.

    Args:
        train: The user's object that `data.train` comes from, of which the clients may have Subsets.
        test: The same for `data.test`.
        in_test_set: Whether the clients' test indices refer to the test set, rather than being held out of the training
            set. Subsets override it. With None, only one of the two readings may be possible.

    Raises:
        DataError: An index is invalid or ambiguous, or a sample is used for both training and testing.
    """
    names, size = tuple(client.name for client in clients), len(data.train)
    parts = tuple(_to_indices(client.train, size, f"the training data of client {client.name}") for client in clients)
    selections: dict[str, Any] = {
        f"the test data of client {client.name}": [] if client.test is None else client.test for client in clients
    }
    if other := [owner for owner, each in selections.items() if not is_selection(each, (train, test))]:
        raise DataError(f"{other[0]} must be indices or a Subset, as its training data is.")
    if subsets := [each for each in selections.values() if isinstance(each, Subset)]:
        in_test_set = subsets[0].dataset is test
        if any(each.dataset is not subsets[0].dataset for each in subsets):
            raise DataError(
                "the clients' test data are Subsets of both train and test. Use one of them for all clients."
            )
    elif in_test_set is None:
        in_test_set = _are_in_test_set(data, parts, list(selections.values()), train, test)
    tests = [_to_indices(each, len(data.test) if in_test_set else size, owner) for owner, each in selections.items()]
    if not len(held_out := np.unique(np.concatenate(tests))):
        return ClientData(data, names, parts)
    note = f"the clients' test indices select from the {'test' if in_test_set else 'training'} set"
    data = replace(data, notes=(*data.notes, note))
    if in_test_set:
        return ClientData(data, names, parts, tuple(tests))
    if len(both := np.intersect1d(held_out, np.concatenate(parts))):
        raise DataError(f"sample {both[0]} is both a training sample and a test sample. Remove one of them.")
    own, common = data.train.subset(torch.from_numpy(held_out)), None
    if len(data.test):
        given = own.given and data.test.given and own.given.followed_by(data.test.given)
        own, common = own.followed_by(data.test), len(held_out) + np.arange(len(data.test))
        own.given = given
    return ClientData(replace(data, test=own), names, parts, tuple(np.searchsorted(held_out, t) for t in tests), common)


def _are_in_test_set(
    data: Data, parts: Sequence[Indices], selections: Sequence[Any], train: object, test: object
) -> bool:
    """Return whether test indices select from the test set. Raise `DataError` if they could select from either set."""
    if not len(data.test):
        return False
    trained = np.concatenate(parts)
    held_out = _joined_indices(selections, len(data.train))
    if held_out is None or np.isin(held_out, trained).any():
        return True
    is_same_set = test is not None and test is train
    is_partition = len(np.union1d(trained, held_out)) == len(data.train)
    if not len(held_out) or is_same_set or is_partition or _joined_indices(selections, len(data.test)) is None:
        return False
    if test is None:  # the user has no object of which to take a Subset
        forms = "clients=lambda labels: CLIENTS for the former, or clients=lambda labels, test_labels: CLIENTS"
    else:
        forms = "each as torch.utils.data.Subset(train, indices) for the former, or as Subset(test, indices)"
    raise DataError(
        f"the clients' test indices could select from the training set or from the test set. Pass {forms} for the "
        "latter."
    )


def _joined_indices(selections: Sequence[Any], size: int) -> Indices | None:
    """Return the indices of all selections, or None if one is not a selection from `size` samples."""
    try:
        return np.concatenate([_to_indices(each, size, "") for each in selections])
    except DataError:
        return None


def _to_indices(value: Any, size: int, owner: str) -> Indices:
    """Return the sorted indices of a selection from `size` samples. `owner` names it in error messages."""
    value = on_cpu(value.indices if isinstance(value, Subset) else value)
    numbers = np.array(list(value)) if isinstance(value, set | frozenset) else np.asarray(value)
    if len(numbers) == size > 2 and np.isin(numbers, (0, 1)).all():
        return np.flatnonzero(numbers)
    is_valid = np.isin(numbers, np.arange(size)) if numbers.dtype.kind in "iuf" else np.zeros(len(numbers), np.bool_)
    if not is_valid.all():
        raise DataError(
            f"{owner} contains {numbers[~is_valid][0].item()!r}, which is not an index into the {size:,} samples. Use "
            f"whole numbers from 0 to {size - 1}, or a mask with one entry per sample."
        )
    return np.sort(numbers.astype(np.int64))
