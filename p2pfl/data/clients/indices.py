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
    if isinstance(value, Subset):
        return any(value.dataset is dataset for dataset in datasets)
    return is_flat(value)


def divide_by_indices(
    data: Data, clients: Sequence[Client], train: object, test: object, in_test_set: bool | None = None
) -> ClientData:
    """Return the clients whose data are selections of the samples of `data`.

    Args:
        train: The user's object that `data.train` comes from, of which the clients may have Subsets.
        test: The same for `data.test`.
        in_test_set: Whether the clients' test indices refer to the test set, rather than being held out of the training
            set. Subsets override it. With None, it is inferred from the indices.

    Raises:
        DataError: An index is invalid or ambiguous, or a sample is used for both training and testing.
    """
    names = tuple(client.name for client in clients)
    parts = tuple(
        _to_indices(client.train, len(data.train), f"the training data of client {client.name}") for client in clients
    )
    selections = [_test_selection(client, train, test) for client in clients]
    subsets = [selection for selection in selections if isinstance(selection, Subset)]
    if subsets:
        in_test_set = _common_dataset(subsets) is test
    elif in_test_set is None:
        in_test_set = _are_in_test_set(data, parts, selections, train, test)

    size = len(data.test) if in_test_set else len(data.train)
    test_parts = tuple(
        _to_indices(selection, size, f"the test data of client {name}")
        for name, selection in zip(names, selections, strict=True)
    )
    if all(len(part) == 0 for part in test_parts):
        return ClientData(data, names, parts)
    note = f"the clients' test indices select from the {'test' if in_test_set else 'training'} set"
    data = replace(data, notes=(*data.notes, note))
    if in_test_set:
        return ClientData(data, names, parts, test_parts)
    return _hold_out(ClientData(data, names, parts), test_parts)


def _test_selection(client: Client, train: object, test: object) -> Any:
    """Return a client's test indices, mask or Subset, or [] if it has none. Raise `DataError` for any other form."""
    if client.test is None:
        return []
    if not is_selection(client.test, (train, test)):
        raise DataError(f"the test data of client {client.name} must be indices or a Subset, as its training data is.")
    return client.test


def _common_dataset(subsets: Sequence[Subset[Any]]) -> object:
    """Return the dataset that all the clients' test Subsets select from, or raise `DataError` if they differ."""
    dataset = subsets[0].dataset
    if any(subset.dataset is not dataset for subset in subsets):
        raise DataError("the clients' test data are Subsets of both train and test. Use one of them for all clients.")
    return dataset


def _hold_out(clients: ClientData, held_out_parts: Sequence[Indices]) -> ClientData:
    """Return the clients with samples of the training set as their own test data.

    The new test set starts with those samples. The original test set follows, and remains common to all peers.

    Args:
        held_out_parts: The indices of each client's test samples in the training set.

    Raises:
        DataError: A client trains on one of those samples.
    """
    data = clients.data
    held_out = np.unique(np.concatenate(held_out_parts))
    overlap = np.intersect1d(held_out, np.concatenate(clients.parts))
    if len(overlap):
        raise DataError(f"sample {overlap[0]} is both a training sample and a test sample. Remove one of them.")
    test = data.train.subset(torch.from_numpy(held_out))
    common_test = None
    if len(data.test):
        # `given` has the same samples in the user's original form. It is only kept if both parts have it.
        given = test.given and data.test.given and test.given.followed_by(data.test.given)
        test = test.followed_by(data.test)
        test.given = given
        common_test = len(held_out) + np.arange(len(data.test))
    # `held_out` is sorted, so the search gives each sample's position in it, which is its index in the new test set.
    test_parts = tuple(np.searchsorted(held_out, part) for part in held_out_parts)
    return replace(clients, data=replace(data, test=test), test_parts=test_parts, common_test=common_test)


def _are_in_test_set(
    data: Data, parts: Sequence[Indices], selections: Sequence[Any], train: object, test: object
) -> bool:
    """Return whether the clients' test indices (`selections`) refer to the test set rather than the training set.

    Raises:
        DataError: Both are possible.
    """
    if not len(data.test):
        return False
    trained = np.concatenate(parts)
    held_out = _joined_indices(selections, len(data.train))
    if held_out is None or np.isin(held_out, trained).any():
        return True  # in the training set, these samples do not exist or are used for training
    is_same_set = test is not None and test is train
    if not len(held_out) or is_same_set:
        return False  # both readings select the same samples
    if len(np.union1d(trained, held_out)) == len(data.train):
        return False  # they are exactly the samples that no client trains on
    if _joined_indices(selections, len(data.test)) is None:
        return False  # they do not fit the test set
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
        return np.concatenate([_to_indices(selection, size, description="") for selection in selections])
    except DataError:
        return None


def _to_indices(selection: Any, size: int, description: str) -> Indices:
    """Convert indices, a mask or a Subset that selects from `size` samples to sorted indices.

    Raises:
        DataError: An entry is not a valid index. The message starts with `description`.
    """
    if isinstance(selection, Subset):
        selection = selection.indices
    selection = on_cpu(selection)
    if isinstance(selection, set | frozenset):
        selection = list(selection)
    numbers = np.asarray(selection)
    has_flag_per_sample = len(numbers) == size and np.isin(numbers, (0, 1)).all()
    could_be_indices = size <= 2 and numbers.dtype != np.bool_
    if has_flag_per_sample and not could_be_indices:
        return np.flatnonzero(numbers)
    is_numeric = numbers.dtype.kind in "iuf"  # signed, unsigned or floating-point
    is_valid = np.isin(numbers, np.arange(size)) if is_numeric else np.zeros(len(numbers), np.bool_)
    if not is_valid.all():
        invalid = numbers[~is_valid][0].item()
        raise DataError(
            f"{description} contains {invalid!r}, which is not an index into the {size:,} samples. Use "
            f"whole numbers from 0 to {size - 1}, or a mask with one entry per sample."
        )
    return np.sort(numbers.astype(np.int64))
